//! Tests of node registration, certificates and failure.

use k8s_openapi::{
    ByteString,
    api::{
        apps::v1::DaemonSet,
        certificates::v1::{CertificateSigningRequest, CertificateSigningRequestSpec},
        core::v1::{Node, Pod},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde_json::json;

use super::{Cluster, cached};
use crate::{Options, pods};

#[tokio::test(start_paused = true)]
async fn an_unresponsive_node_is_tainted_and_its_pods_are_evicted() {
    let cluster = Cluster::start().await;
    let ready = json!([{"type": "Ready", "status": "True", "lastHeartbeatTime": "2026-01-01T00:00:00Z"}]);
    for name in ["lost", "well"] {
        let status = json!({"conditions": ready, "nodeInfo": {"kubeletVersion": "v1.36.0"}});
        cluster.create::<Node>(json!({"metadata": {"name": name}, "status": status})).await;
    }
    cluster.create::<Node>(json!({"metadata": {"name": "on-paper"}})).await;
    let client = cluster.client.clone();
    let heart = tokio::spawn(async move {
        for second in 0.. {
            let beat = format!("2026-01-01T{:02}:{:02}:{:02}Z", second / 3600, second / 60 % 60, second % 60);
            let patch = json!({"status": {"conditions": [{"type": "Ready", "status": "True", "lastHeartbeatTime": beat}]}});
            client.all::<Node>().merge_status("well", &patch).await.unwrap();
            tokio::time::sleep(std::time::Duration::from_secs(10)).await;
        }
    });
    for (name, tolerations) in [("leaves", json!([])), ("stays", json!([{"operator": "Exists"}]))] {
        cluster
            .create::<Pod>(json!({
                "metadata": {"name": name, "namespace": "ns"},
                "spec": {"nodeName": "lost", "containers": [], "tolerations": tolerations},
                "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
            }))
            .await;
    }
    cluster
        .wait("the pod to leave", async |c| {
            let leaves = c.api::<Pod>().get("leaves").await.unwrap();
            let stays = c.api::<Pod>().get("stays").await.unwrap();
            let node = c.client.all::<Node>().get("lost").await.unwrap();
            let cidr = node.spec.as_ref()?.pod_cidr.clone()?;
            let taints = node.spec?.taints?.len();
            assert!(stays.metadata.deletion_timestamp.is_none());
            (leaves.metadata.deletion_timestamp.is_some()
                && !pods::is_ready(&cached(&stays))
                && taints == 2
                && cidr.starts_with("10.244."))
            .then_some(())
        })
        .await;
    let well = cluster.client.all::<Node>().get("well").await.unwrap().spec.unwrap();
    assert!(well.taints.unwrap_or_default().is_empty() && well.pod_cidr.is_some());
    let on_paper = cluster.client.all::<Node>().get("on-paper").await.unwrap();
    assert_eq!(on_paper.spec.and_then(|spec| spec.pod_cidr), None);
    heart.abort();
}

#[tokio::test(start_paused = true)]
async fn a_daemon_set_tracks_added_and_removed_nodes() {
    let cluster = Cluster::start().await;
    let spec = json!({"selector": {"matchLabels": {"app": "a"}},
        "template": {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "c", "image": "one"}]}}});
    cluster.add::<DaemonSet>("agent", spec).await;
    for name in ["one", "two"] {
        cluster.create::<Node>(json!({"metadata": {"name": name}})).await;
    }
    let covered = async |c: &Cluster| {
        let mut nodes = Vec::new();
        for pod in c.pods().await {
            let affinity = pod.spec.clone()?.affinity?.node_affinity?;
            let term =
                affinity.required_during_scheduling_ignored_during_execution?.node_selector_terms.remove(0);
            nodes.push(term.match_fields?.remove(0).values?.remove(0));
        }
        nodes.sort();
        (nodes == ["one", "two"]).then_some(())
    };
    cluster.wait("a pod for each node", covered).await;
    cluster.client.all::<Node>().delete("two").await.unwrap();
    cluster.wait("the pod of the lost node to go", async |c| (c.pods().await.len() == 1).then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_gets_its_requested_certificate() {
    let (root_ca, key) = crate::certificates::tests::authority();
    let signing_key = crate::Secret(key);
    let cluster = Cluster::start_with(Options { root_ca, signing_key, ..Options::default() }).await;
    let request = |user: &str, group: &str| CertificateSigningRequest {
        metadata: ObjectMeta { name: Some(user.replace(':', "-")), ..ObjectMeta::default() },
        spec: CertificateSigningRequestSpec {
            request: ByteString(crate::certificates::tests::request(user, group, &[]).into_bytes()),
            signer_name: "kubernetes.io/kube-apiserver-client-kubelet".to_owned(),
            usages: Some(vec!["digital signature".to_owned(), "client auth".to_owned()]),
            username: Some(user.to_owned()),
            ..CertificateSigningRequestSpec::default()
        },
        status: None,
    };
    cluster.create::<Node>(json!({"metadata": {"name": "n1"}})).await;
    cluster.client.create(&request("ann", "dev")).await.unwrap();
    cluster.client.create(&request("system:node:n1", "system:nodes")).await.unwrap();
    let certificate = async |c: &Cluster| {
        let found = c.client.all::<CertificateSigningRequest>().get("system-node-n1").await.unwrap();
        found.status?.certificate
    };
    let certificate = cluster.wait("the certificate", certificate).await;
    assert!(certificate.0.starts_with(b"-----BEGIN CERTIFICATE-----"));
    let other = cluster.client.all::<CertificateSigningRequest>().get("ann").await.unwrap();
    assert!(other.status.is_none_or(|status| status.conditions.is_none()));
}

#[tokio::test(start_paused = true)]
async fn the_pods_of_a_lost_node_are_marked_in_several_batches() {
    let cluster = Cluster::without_leader().await;
    let status = json!({"conditions": [{"type": "Ready", "status": "Unknown"}]});
    cluster.create::<Node>(json!({"metadata": {"name": "lost"}, "status": status})).await;
    for number in 0..=crate::limits::BATCH_WRITES {
        let pod = json!({
            "metadata": {"name": number.to_string(), "namespace": "ns"},
            "spec": {"nodeName": "lost", "containers": [], "tolerations": [{"operator": "Exists"}]},
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
        });
        cluster.create::<Pod>(pod).await;
    }
    cluster.lead(Options::default());
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    assert!(cluster.pods().await.iter().all(|pod| !pods::is_ready(&cached(pod))));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_reports_its_own_failure_keeps_its_pods_ready_unless_it_shuts_down() {
    let status = |status: &str, message: &str| json!({"conditions": [{"type": "Ready", "status": status, "message": message}]});
    for (message, stays_ready) in [("container runtime is down", true), ("node is shutting down", false)] {
        let cluster = Cluster::start().await;
        cluster.create::<Node>(json!({"metadata": {"name": "n"}, "status": status("True", "")})).await;
        cluster.add::<Pod>("p", json!({"nodeName": "n", "containers": []})).await;
        cluster.merge_status::<Pod>("ns", "p", status("True", "")).await;
        cluster.merge_status::<Node>("", "n", status("False", message)).await;
        tokio::time::sleep(std::time::Duration::from_secs(14)).await;
        assert_eq!(pods::is_ready(&cached(&cluster.pods().await[0])), stays_ready, "{message}");
    }
}

impl Cluster {
    async fn set_taints(&self, taints: serde_json::Value) {
        self.client.all::<Node>().merge("n", &json!({"spec": {"taints": taints}})).await.unwrap();
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_taint_marks_terminating_pods_and_reports_canceled_evictions() {
    let cluster = Cluster::start().await;
    cluster.create::<Node>(json!({"metadata": {"name": "n"}})).await;
    for (name, seconds) in [("ending", 0), ("gone", 300), ("stays", 300)] {
        let tolerations = json!([{"operator": "Exists", "tolerationSeconds": seconds}]);
        cluster
            .add::<Pod>(name, json!({"nodeName": "n", "containers": [], "tolerations": tolerations}))
            .await;
    }
    cluster.api::<Pod>().delete("ending").await.unwrap();
    cluster.set_taints(json!([{"key": "spot", "effect": "NoExecute"}])).await;
    let ending = cached(&cluster.api::<Pod>().get("ending").await.unwrap());
    let condition = pods::condition(&ending, "DisruptionTarget").unwrap();
    assert_eq!(condition.reason.as_deref(), Some("DeletionByTaintManager"));

    let at_once = client::typed::DeleteParams::default().grace_period(0);
    cluster.api::<Pod>().delete_with("gone", &at_once).await.unwrap();
    cluster.wait("an event", async |c| c.messages("TaintManagerEviction").await.get(1).cloned()).await;
    cluster.set_taints(json!(null)).await;
    let expected = [
        "Marking for deletion Pod ns/ending",
        "Cancelling deletion of Pod ns/gone",
        "Cancelling deletion of Pod ns/stays",
    ];
    assert_eq!(cluster.messages("TaintManagerEviction").await, expected);
}

#[tokio::test(start_paused = true)]
async fn a_node_gets_the_deprecated_labels_and_events_for_its_arrival_and_removal() {
    let cluster = Cluster::start().await;
    let labels =
        json!({"kubernetes.io/os": "linux", "kubernetes.io/arch": "arm64", "beta.kubernetes.io/arch": "x"});
    let status = json!({"conditions": [{"type": "Ready", "status": "False"}]});
    let node: Node =
        cluster.create(json!({"metadata": {"name": "n", "labels": labels}, "status": status})).await;
    // The node becomes `Unknown`, which is not news for a node that was not ready.
    tokio::time::sleep(std::time::Duration::from_secs(60)).await;
    let labels = cluster.client.all::<Node>().get("n").await.unwrap().metadata.labels.unwrap();
    assert_eq!([&labels["beta.kubernetes.io/os"], &labels["beta.kubernetes.io/arch"]], ["linux", "arm64"]);
    cluster.client.all::<Node>().delete("n").await.unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    let mut events = cluster.client.all::<k8s_openapi::api::core::v1::Event>().list().await.unwrap();
    events.retain(|event| event.involved_object.uid == node.metadata.uid);
    let mut reasons: Vec<String> = events.into_iter().filter_map(|event| event.reason).collect();
    reasons.sort();
    assert_eq!(reasons, ["RegisteredNode", "RemovingNode"]);
}

#[tokio::test(start_paused = true)]
async fn a_terminating_node_gets_no_pod_cidr_and_a_failed_assignment_is_reported() {
    let cluster = Cluster::only("nodeipam").await;
    let status = json!({"nodeInfo": {"kubeletVersion": "v1.37.0"}});
    let leaving = json!({"name": "leaving", "deletionTimestamp": client::clock::time(),
        "finalizers": ["example.com/hold"]});
    cluster.create::<Node>(json!({"metadata": leaving, "status": status})).await;
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    assert_eq!(cluster.client.all::<Node>().get("leaving").await.unwrap().spec, None);
    cluster.create::<Node>(json!({"metadata": {"name": "new"}, "status": status})).await;
    cluster.objects.fail_writes(1, api::Status::internal("unavailable"));
    let event = async |c: &Cluster| {
        c.client.all::<k8s_openapi::api::core::v1::Event>().list().await.unwrap().pop()?.reason
    };
    assert_eq!(cluster.wait("the event", event).await, "CIDRAssignmentFailed");
}

#[tokio::test(start_paused = true)]
async fn a_new_cache_ttl_reaches_nodes_that_have_not_changed() {
    let cluster = Cluster::without_leader().await;
    let _controller = super::restricted::Running::only(&cluster.objects, "ttl");
    for (numbers, seconds) in [(0..1, "0"), (1..101, "15")] {
        for number in numbers {
            cluster.create::<Node>(json!({"metadata": {"name": format!("n{number}")}})).await;
        }
        cluster
            .wait("the first node's TTL", async |c| {
                let annotations = c.client.all::<Node>().get("n0").await.ok()?.metadata.annotations?;
                (annotations.get("node.alpha.kubernetes.io/ttl")? == seconds).then_some(())
            })
            .await;
    }
}
