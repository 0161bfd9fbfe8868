//! Tests of namespace defaults, quotas and deletion.

use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{ConfigMap, Namespace, Pod, ResourceQuota, Secret, ServiceAccount},
};
use serde_json::{Value, json};

use super::{Cluster, web};

#[tokio::test(start_paused = true)]
async fn a_namespace_gets_a_service_account_and_is_deleted_with_its_content() {
    let cluster = Cluster::start().await.with_kubelet();
    cluster
        .wait("account and certificate", async |c| {
            c.api::<ServiceAccount>().get_opt("default").await.unwrap()?;
            let bundle = c.api::<ConfigMap>().get_opt("kube-root-ca.crt").await.unwrap()?;
            (bundle.data?["ca.crt"] == "PEM").then_some(())
        })
        .await;
    cluster.create::<Deployment>(web(2)).await;
    cluster.rolled_out(2, "one").await;
    cluster.client.all::<Namespace>().delete("ns").await.unwrap();
    cluster.gone::<Namespace>("", "ns").await;
    assert!(cluster.pods().await.is_empty());
    assert!(cluster.api::<Deployment>().list().await.unwrap().is_empty());
}

/// For a typical manifest, `kubectl delete -f` deletes the namespace first and then the objects in it.
#[tokio::test(start_paused = true)]
async fn namespace_content_is_deleted_after_a_delay() {
    let cluster = Cluster::start().await;
    cluster.create::<ConfigMap>(json!({"metadata": {"name": "settings", "namespace": "ns"}})).await;
    cluster.client.all::<Namespace>().delete("ns").await.unwrap();
    cluster
        .client
        .all::<Namespace>()
        .merge("ns", &json!({"metadata": {"labels": {"a": "b"}}}))
        .await
        .unwrap();
    tokio::time::sleep(std::time::Duration::from_millis(4900)).await;
    cluster.api::<ConfigMap>().get("settings").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn terminating_namespace_deletes_pods_first() {
    let cluster = Cluster::start().await;
    cluster
        .create::<Pod>(json!({
            "metadata": {"name": "held", "namespace": "ns", "finalizers": ["example.com/hold"]}, "spec": {"containers": []}
        }))
        .await;
    cluster.create::<ConfigMap>(json!({"metadata": {"name": "settings", "namespace": "ns"}})).await;
    cluster.client.all::<Namespace>().delete("ns").await.unwrap();
    cluster
        .wait("the namespace to say what it waits for", async |c| {
            let conditions = c.client.all::<Namespace>().get("ns").await.unwrap().status?.conditions?;
            let held = conditions.iter().find(|c| c.type_ == "NamespaceFinalizersRemaining")?;
            (held.status == "True").then_some(())
        })
        .await;
    assert!(cluster.api::<ConfigMap>().get_opt("settings").await.unwrap().is_some());
    cluster.api::<Pod>().merge("held", &json!({"metadata": {"finalizers": null}})).await.unwrap();
    cluster.gone::<Namespace>("", "ns").await;
}

#[tokio::test(start_paused = true)]
async fn quota_status_reports_usage() {
    let cluster = Cluster::start().await;
    let secret = |name: &str| json!({"metadata": {"name": name, "namespace": "ns"}});
    let pod = |name: &str| {
        let resources = json!({"requests": {"cpu": "500m"}});
        json!({"metadata": {"name": name, "namespace": "ns"},
               "spec": {"containers": [{"name": "c", "resources": resources}]}})
    };
    for name in ["a", "b"] {
        cluster.create::<Secret>(secret(name)).await;
        cluster.create::<Pod>(pod(name)).await;
    }
    let hard = json!({"secrets": "5", "cpu": "2", "resourcequotas": "1", "count/unknown.example.com": "1"});
    let quota = json!({"metadata": {"name": "q", "namespace": "ns"}, "spec": {"hard": hard}});
    cluster.create::<ResourceQuota>(quota).await;
    let used = async |expect: Value| {
        let what = format!("the quota to say {expect}");
        let check = async |c: &Cluster| {
            let status = c.api::<ResourceQuota>().get("q").await.unwrap().status?;
            let is_settled = serde_json::to_value(&status.hard).unwrap()["cpu"] == "2";
            (is_settled && serde_json::to_value(&status.used).unwrap() == expect).then_some(())
        };
        cluster.wait(&what, check).await;
    };
    used(json!({"secrets": "2", "cpu": "1", "resourcequotas": "1"})).await;
    cluster.api::<Secret>().delete("a").await.unwrap();
    used(json!({"secrets": "1", "cpu": "1", "resourcequotas": "1"})).await;
    cluster.merge_status::<Pod>("ns", "a", json!({"phase": "Succeeded"})).await;
    used(json!({"secrets": "1", "cpu": "500m", "resourcequotas": "1"})).await;
    // A manual status edit is reverted.
    cluster.merge_status::<ResourceQuota>("ns", "q", json!({"hard": {"cpu": "9"}})).await;
    used(json!({"secrets": "1", "cpu": "500m", "resourcequotas": "1"})).await;
}

#[tokio::test(start_paused = true)]
async fn a_namespace_that_another_finalizer_keeps_is_emptied_and_says_so() {
    for finalizers in [json!(["kubernetes", "example.com/hold"]), json!(["example.com/hold"])] {
        let cluster = Cluster::without_leader().await;
        let mut namespace = cluster.client.all::<Namespace>().get("ns").await.unwrap();
        namespace.spec = serde_json::from_value(json!({"finalizers": finalizers})).unwrap();
        cluster.client.replace(&namespace, "finalize").await.unwrap();
        cluster.create::<ConfigMap>(json!({"metadata": {"name": "settings", "namespace": "ns"}})).await;
        cluster.client.all::<Namespace>().delete("ns").await.unwrap();
        // The server refuses to delete the collection, so each object is deleted separately.
        let maps = client::typed::resource_of::<ConfigMap>().group_resource();
        cluster.objects.fail_writes(1, api::Status::method_not_allowed(&maps, "deletecollection"));
        let _namespaces = super::restricted::Running::only(&cluster.objects, "namespace");
        let reported =
            async |c: &Cluster| c.client.all::<Namespace>().get("ns").await.unwrap().status?.conditions;
        assert!(
            cluster.wait("conditions", reported).await.iter().all(|condition| condition.status == "False")
        );
        assert!(cluster.api::<ConfigMap>().list().await.unwrap().is_empty());
    }
}
