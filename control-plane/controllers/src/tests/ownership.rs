//! Tests of ownership and garbage collection.

use std::time::Duration;

use api::{
    GroupVersionResource,
    discovery::ApiResource,
    objects::{Objects as _, Target, WriteOptions},
};
use client::typed::{DeleteParams, Propagation};
use k8s_openapi::api::{
    admissionregistration::v1::ValidatingWebhookConfiguration,
    apps::v1::{Deployment, ReplicaSet},
    core::v1::{ConfigMap, Namespace, Pod},
    rbac::v1::ClusterRole,
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{Cluster, web};
use crate::{Options, discovery::definitions, limits};

fn boat_definition(plural: &str) -> Value {
    json!({"metadata": {"name": format!("{plural}.example.com")}, "spec": {
        "group": "example.com", "scope": "Namespaced", "names": {"plural": plural, "kind": "Boat"},
        "versions": [{"name": "v1", "served": true, "storage": true}]}})
}

fn boats() -> GroupVersionResource {
    GroupVersionResource::new("example.com", "v1", "boats")
}

impl Cluster {
    /// Starts a cluster in which the ConfigMap `ns/owner` owns the custom resource `ns/boat`, which the
    /// garbage collector cannot list.
    async fn with_unlisted_dependent() -> Self {
        let cluster = Self::without_leader().await;
        cluster.create_untyped(definitions(), "", boat_definition("boats")).await;
        cluster.create_owned_boat().await;
        cluster.objects.fail_conversion(&boats(), true);
        cluster.lead(Options::default());
        cluster
    }

    async fn create_untyped(&self, resource: GroupVersionResource, namespace: &str, object: Value) -> Value {
        let (target, options) = (Target::new(resource, namespace, ""), WriteOptions::default());
        let body = self.objects.create(&target, object.to_string().into(), &options).await.unwrap();
        serde_json::from_slice(&body).unwrap()
    }

    async fn create_owned_boat(&self) {
        let owner = self.create::<ConfigMap>(json!({"metadata": {"name": "owner", "namespace": "ns"}})).await;
        let owner =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": owner.metadata.uid});
        let boat = json!({"metadata": {"name": "boat", "namespace": "ns", "ownerReferences": [owner]}});
        self.create_untyped(boats(), "ns", boat).await;
    }

    async fn delete_owner(&self, namespace: &str, propagation: Propagation) {
        let deletion = DeleteParams::default().propagation(propagation);
        self.client.namespaced::<ConfigMap>(namespace).delete_with("owner", &deletion).await.unwrap();
    }

    async fn boat(&self) -> Option<Value> {
        let body = self.objects.get(&Target::new(boats(), "ns", "boat")).await.ok()?;
        Some(serde_json::from_slice(&body).unwrap())
    }
}

#[tokio::test(start_paused = true)]
async fn an_owner_stays_until_its_custom_resources_can_be_orphaned() {
    let cluster = Cluster::with_unlisted_dependent().await;
    cluster.delete_owner("ns", Propagation::Orphan).await;
    sleep(Duration::from_secs(300)).await;
    assert!(cluster.api::<ConfigMap>().get_opt("owner").await.unwrap().is_some());
    assert!(cluster.messages("FailedOrphan").await[0].contains("boats.example.com"));

    // Deletion is not blocked in a namespace that has no objects of the resource that cannot be listed.
    cluster.create::<ConfigMap>(json!({"metadata": {"name": "owner", "namespace": "other"}})).await;
    cluster.delete_owner("other", Propagation::Orphan).await;
    cluster.gone::<ConfigMap>("other", "owner").await;

    cluster.objects.fail_conversion(&boats(), false);
    cluster.gone::<ConfigMap>("ns", "owner").await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!(cluster.boat().await.unwrap()["metadata"]["ownerReferences"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn a_dependent_that_a_stale_cache_lacks_is_orphaned_too() {
    let cluster = Cluster::with_unlisted_dependent().await;
    // The Boat informer can list but not watch. The other informers keep their existing watches.
    sleep(Duration::from_secs(10)).await;
    cluster.objects.refuse_watches(true);
    cluster.objects.fail_conversion(&boats(), false);
    sleep(Duration::from_secs(10)).await;
    let owners = cluster.boat().await.unwrap()["metadata"]["ownerReferences"].clone();
    let late = json!({"metadata": {"name": "late", "namespace": "ns", "ownerReferences": owners}});
    cluster.create_untyped(boats(), "ns", late).await;

    cluster.delete_owner("ns", Propagation::Orphan).await;
    cluster.gone::<ConfigMap>("ns", "owner").await;
    let late = cluster.objects.get(&Target::new(boats(), "ns", "late")).await.unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&late).unwrap()["metadata"]["ownerReferences"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn a_foreground_deletion_waits_only_a_while_for_custom_resources() {
    let (cluster, started) = (Cluster::with_unlisted_dependent().await, Instant::now());
    cluster.delete_owner("ns", Propagation::Foreground).await;
    cluster.gone::<ConfigMap>("ns", "owner").await;
    assert!(started.elapsed() >= limits::DEPENDENTS_SYNC_TIMEOUT);
    cluster.objects.fail_conversion(&boats(), false);
    cluster.wait("the boat to go", async |c| c.boat().await.is_none().then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_in_another_namespace_is_not_a_replica() {
    let cluster = Cluster::with_web(2).await;
    let mut stranger = cluster.pods().await.remove(0).metadata;
    // The owner reference has an unknown kind, so the collector ignores the pod.
    stranger.owner_references.as_mut().unwrap()[0].api_version = "example.com/v1".into();
    let metadata = json!({"name": "stranger", "namespace": "other", "labels": stranger.labels,
        "ownerReferences": stranger.owner_references});
    cluster.create::<Pod>(json!({"metadata": metadata, "spec": {"containers": []}})).await;
    cluster.patch(json!({"spec": {"replicas": 3}})).await;
    cluster.rolled_out(3, "one").await;
    assert!(cluster.client.namespaced::<Pod>("other").get_opt("stranger").await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn deleting_an_owner_deletes_its_dependents() {
    for propagation in [Propagation::Background, Propagation::Foreground] {
        let cluster = Cluster::with_web(2).await;
        let deletion = DeleteParams::default().propagation(propagation);
        cluster.api::<Deployment>().delete_with("web", &deletion).await.unwrap();
        cluster
            .wait("everything to go", async |c| {
                let sets = c.api::<ReplicaSet>().list().await.unwrap();
                let deployment = c.api::<Deployment>().get_opt("web").await.unwrap();
                (deployment.is_none() && sets.is_empty() && c.pods().await.is_empty()).then_some(())
            })
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn orphaned_children_stay_and_are_adopted_again() {
    let cluster = Cluster::with_web(2).await;
    cluster.api::<Deployment>().delete_with("web", &DeleteParams::orphan()).await.unwrap();
    cluster.gone::<Deployment>("ns", "web").await;
    let sets = cluster.api::<ReplicaSet>().list().await.unwrap();
    assert!(sets.len() == 1 && client::refs::controller_of(&sets[0].metadata).is_none());
    let pods: Vec<_> = cluster.pods().await.into_iter().map(|p| p.metadata.uid).collect();
    cluster.create::<Deployment>(web(2)).await;
    cluster.rolled_out(2, "one").await;
    let after: Vec<_> = cluster.pods().await.into_iter().map(|p| p.metadata.uid).collect();
    assert_eq!(pods, after);
}

#[tokio::test(start_paused = true)]
async fn a_dependent_that_cannot_be_orphaned_does_not_hold_up_the_others() {
    let cluster = Cluster::without_leader().await;
    let owner = cluster.create::<ConfigMap>(json!({"metadata": {"name": "owner", "namespace": "ns"}})).await;
    let owners =
        json!([{"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": owner.metadata.uid}]);
    for name in ["a", "b"] {
        let metadata = json!({"name": name, "namespace": "ns", "ownerReferences": owners});
        cluster.create::<ConfigMap>(json!({"metadata": metadata})).await;
    }
    cluster.delete_owner("ns", Propagation::Orphan).await;
    cluster.objects.fail_writes(1, api::Status::unavailable("denied"));
    let plugins = crate::all(Options::default()).unwrap();
    cluster
        .controllers
        .start(plugins.into_iter().find(|plugin| plugin.name() == "garbagecollector").unwrap());
    cluster.gone::<ConfigMap>("ns", "owner").await;
    let left = cluster.api::<ConfigMap>().list().await.unwrap();
    assert!(client::refs::revision(&left[1].metadata) < client::refs::revision(&left[0].metadata));
}

#[tokio::test(start_paused = true)]
async fn ownership_cycle_is_deleted() {
    let cluster = Cluster::start().await.with_kubelet();
    let mut uids = Vec::new();
    for name in ["a", "b", "c"] {
        let pod = json!({"metadata": {"name": name, "namespace": "ns"}, "spec": {"containers": []}});
        uids.push(cluster.create::<Pod>(pod).await.metadata.uid);
    }
    for (name, owner, uid) in [("a", "c", &uids[2]), ("b", "a", &uids[0]), ("c", "b", &uids[1])] {
        let owner =
            json!({"apiVersion": "v1", "kind": "Pod", "name": owner, "uid": uid, "blockOwnerDeletion": true});
        let patch = json!({"metadata": {"ownerReferences": [owner]}});
        cluster.api::<Pod>().merge(name, &patch).await.unwrap();
    }
    cluster.api::<Pod>().delete_with("a", &DeleteParams::foreground()).await.unwrap();
    cluster.wait("all pods to go", async |c| c.pods().await.is_empty().then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn an_owner_in_another_namespace_does_not_count() {
    let cluster = Cluster::start().await;
    let map = json!({"metadata": {"name": "far", "namespace": "other"}});
    cluster.create::<Namespace>(json!({"metadata": {"name": "other"}})).await;
    let far = cluster.create::<ConfigMap>(map).await;
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "far", "uid": far.metadata.uid});
    let stranger = json!({"metadata": {"name": "stranger", "namespace": "ns", "ownerReferences": [owner]}});
    cluster.create::<ConfigMap>(stranger).await;
    cluster
        .wait("the stranger to go, with a reason", async |c| {
            let gone = c.api::<ConfigMap>().get_opt("stranger").await.unwrap().is_none();
            (gone && c.messages("OwnerRefInvalidNamespace").await.len() == 1).then_some(())
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_webhook_is_deleted_with_its_owning_role() {
    let cluster = Cluster::without_leader().await;
    let webhooks = client::typed::resource_of::<ValidatingWebhookConfiguration>();
    let verbs = ["get", "list", "watch", "delete"];
    cluster.objects.serve(ApiResource::new(webhooks, "ValidatingWebhookConfiguration", false, &verbs));
    cluster.lead(Options::default());
    let role = cluster.create::<ClusterRole>(json!({"metadata": {"name": "policies"}})).await;
    let owner = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "name": "policies", "uid": role.metadata.uid});
    let webhook = json!({"metadata": {"name": "policies", "ownerReferences": [owner]}});
    cluster.create::<ValidatingWebhookConfiguration>(webhook).await;
    cluster.client.all::<ClusterRole>().delete("policies").await.unwrap();
    cluster.gone::<ValidatingWebhookConfiguration>("", "policies").await;
}

#[tokio::test(start_paused = true)]
async fn the_informer_of_a_deleted_definition_stops() {
    let cluster = Cluster::with_unlisted_dependent().await;
    sleep(Duration::from_secs(60)).await;
    let cache = crate::bare::follow(cluster.controllers.informers.as_ref().unwrap(), &boats());
    assert!(!cache.has_stopped());
    let target = Target::new(definitions(), "", "boats.example.com");
    cluster.objects.delete(&target, DeleteParams::default().body(), &WriteOptions::default()).await.unwrap();
    sleep(limits::DISCOVERY_PERIOD * 2).await;
    assert!(cache.has_stopped());
}

impl Cluster {
    /// Starts a cluster in which the ConfigMap `ns/owner` owns `ns/boat`, an object on an aggregated API
    /// server that does not support `deletecollection`.
    async fn with_aggregated_dependent() -> Self {
        let cluster = Self::without_leader().await;
        let mut served =
            ApiResource::new(boats(), "Boat", true, &["get", "list", "watch", "patch", "delete"]);
        served.aggregated = true;
        cluster.objects.serve(served);
        cluster.create_owned_boat().await;
        cluster
    }
}

#[tokio::test(start_paused = true)]
async fn an_unavailable_aggregated_api_blocks_only_its_own_objects() {
    let cluster = Cluster::with_aggregated_dependent().await;
    cluster.objects.fail_discovery("example.com", "v1", true);
    cluster.lead(Options::default());
    cluster.delete_owner("ns", Propagation::Foreground).await;
    cluster.gone::<ConfigMap>("ns", "owner").await;
    assert!(cluster.boat().await.is_some());
    cluster.objects.fail_discovery("example.com", "v1", false);
    cluster.wait("the boat to go", async |c| c.boat().await.is_none().then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn a_namespace_stays_until_all_groups_are_discovered() {
    let cluster = Cluster::with_aggregated_dependent().await;
    cluster.objects.fail_discovery("example.com", "v1", true);
    // Do not run the garbage collector, which would delete the Boat once its owner is deleted.
    let _namespaces = super::restricted::Running::only(&cluster.objects, "namespace");
    cluster.client.all::<Namespace>().delete("ns").await.unwrap();
    cluster.gone::<ConfigMap>("ns", "owner").await;
    sleep(Duration::from_secs(10)).await;
    let status = cluster.client.all::<Namespace>().get("ns").await.unwrap().status.unwrap();
    let condition = status.conditions.unwrap().remove(0);
    assert_eq!((&*condition.type_, &*condition.status), ("NamespaceDeletionDiscoveryFailure", "True"));
    assert!(condition.message.unwrap().contains("example.com/v1"));

    cluster.objects.fail_discovery("example.com", "v1", false);
    cluster.gone::<Namespace>("", "ns").await;
    assert!(cluster.boat().await.is_none());
}

impl Cluster {
    /// Creates the Boat CRD with this plural, and waits until the collector watches it.
    async fn define_boats(&self, plural: &str) {
        self.create_untyped(definitions(), "", boat_definition(plural)).await;
        sleep(Duration::from_secs(1)).await;
    }

    /// Creates the custom resource `ns/boat` and the ConfigMap `ns/cargo` that it owns.
    async fn create_boat_with_cargo(&self, plural: &str) {
        let resource = GroupVersionResource::new("example.com", "v1", plural);
        let boat = json!({"metadata": {"name": "boat", "namespace": "ns"}});
        let uid = self.create_untyped(resource, "ns", boat).await["metadata"]["uid"].clone();
        let owner = json!({"apiVersion": "example.com/v1", "kind": "Boat", "name": "boat", "uid": uid});
        let metadata = json!({"name": "cargo", "namespace": "ns", "ownerReferences": [owner]});
        self.create::<ConfigMap>(json!({"metadata": metadata})).await;
        sleep(Duration::from_secs(1)).await;
    }

    async fn has_cargo(&self) -> bool {
        self.api::<ConfigMap>().get_opt("cargo").await.unwrap().is_some()
    }
}

#[tokio::test(start_paused = true)]
async fn an_owner_is_found_after_its_kind_got_another_plural() {
    let cluster = Cluster::start().await;
    cluster.define_boats("boats").await;
    let old = Target::new(definitions(), "", "boats.example.com");
    cluster.objects.delete(&old, DeleteParams::default().body(), &WriteOptions::default()).await.unwrap();
    cluster.define_boats("ships").await;
    cluster.create_boat_with_cargo("ships").await;
    sleep(limits::DISCOVERY_PERIOD).await;
    assert!(cluster.has_cargo().await);
}

#[tokio::test(start_paused = true)]
async fn owner_deletion_is_detected_while_its_informer_is_stopped() {
    let cluster = Cluster::start().await;
    cluster.define_boats("boats").await;
    cluster.create_boat_with_cargo("boats").await;
    // Stop the informer, as a restart of the quota controller does.
    cluster.controllers.informers.as_ref().unwrap().stop::<crate::bare::BareObject>(&boats());
    sleep(Duration::from_secs(1)).await;
    let boat = Target::new(boats(), "ns", "boat");
    cluster.objects.delete(&boat, DeleteParams::default().body(), &WriteOptions::default()).await.unwrap();
    cluster.wait("the cargo to go", async |c| (!c.has_cargo().await).then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn an_update_that_keeps_the_owners_does_not_delay_collection() {
    let cluster = Cluster::with_unlisted_dependent().await;
    sleep(Duration::from_secs(10)).await;
    cluster.objects.refuse_watches(true);
    cluster.objects.fail_conversion(&boats(), false);
    sleep(Duration::from_secs(60)).await;
    // Keep the cache at the state that it has listed.
    cluster.objects.fail_conversion(&boats(), true);
    let mut boat = cluster.boat().await.unwrap();
    boat["metadata"]["labels"] = json!({"busy": "yes"});
    let target = Target::new(boats(), "ns", "boat");
    cluster.objects.update(&target, boat.to_string().into(), &WriteOptions::default()).await.unwrap();
    cluster.delete_owner("ns", Propagation::Background).await;
    cluster.wait("the boat to go", async |c| c.boat().await.is_none().then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn a_dependent_that_cannot_be_deleted_delays_its_owner_only_if_it_blocks_it() {
    let cluster = Cluster::start().await;
    cluster.define_boats("boats").await;
    cluster.create_owned_boat().await;
    sleep(Duration::from_secs(10)).await;
    cluster.delete_owner("ns", Propagation::Foreground).await;
    cluster.objects.fail_writes(1, api::Status::forbidden(&boats().group_resource(), "boat", "denied"));
    sleep(Duration::from_millis(1)).await;
    assert!(cluster.api::<ConfigMap>().get_opt("owner").await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_lowercase_kind_names_an_owner_and_a_namespaced_owner_of_a_role_is_reported() {
    let cluster = Cluster::start().await;
    let owner = cluster.create::<ConfigMap>(json!({"metadata": {"name": "owner", "namespace": "ns"}})).await;
    let owners =
        json!([{"apiVersion": "v1", "kind": "configmap", "name": "owner", "uid": owner.metadata.uid}]);
    let metadata = json!({"name": "cargo", "namespace": "ns", "ownerReferences": owners});
    cluster.create::<ConfigMap>(json!({"metadata": metadata})).await;
    sleep(Duration::from_secs(1)).await;
    cluster.create::<ClusterRole>(json!({"metadata": {"name": "role", "ownerReferences": owners}})).await;
    let report = async |c: &Cluster| {
        let events = c.client.all::<k8s_openapi::api::core::v1::Event>().list().await.unwrap();
        events.into_iter().find(|event| event.reason.as_deref() == Some("OwnerRefInvalidNamespace"))
    };
    assert_eq!(cluster.wait("an event", report).await.involved_object.name.as_deref(), Some("role"));
    cluster.delete_owner("ns", Propagation::Background).await;
    cluster.gone::<ConfigMap>("ns", "cargo").await;
    cluster.client.all::<ClusterRole>().get("role").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_quota_takes_effect_although_one_of_its_resources_cannot_be_listed() {
    use k8s_openapi::api::core::v1::ResourceQuota;
    let cluster = Cluster::with_unlisted_dependent().await;
    let hard = json!({"count/boats.example.com": "1", "secrets": "5"});
    cluster.add::<ResourceQuota>("q", json!({"hard": hard})).await;
    let status =
        cluster.wait("a status", async |c| c.api::<ResourceQuota>().get("q").await.unwrap().status).await;
    assert_eq!(json!(status), json!({"hard": hard, "used": {"secrets": "0"}}));
}

#[tokio::test(start_paused = true)]
async fn the_deletion_of_an_owner_that_is_not_cached_is_noticed() {
    use k8s_openapi::api::core::v1::Event;

    let cluster = Cluster::only("garbagecollector").await;
    let owner = json!({"metadata": {"name": "owner", "namespace": "ns"}, "involvedObject": {}});
    let owners = [client::refs::controller_reference(&cluster.create::<Event>(owner).await)];
    cluster
        .create::<ConfigMap>(json!({"metadata": {"name": "c", "namespace": "ns", "ownerReferences": owners}}))
        .await;
    sleep(2 * limits::OWNER_RECHECK).await;
    cluster.api::<ConfigMap>().get("c").await.unwrap();
    cluster.api::<Event>().delete("owner").await.unwrap();
    cluster.gone::<ConfigMap>("ns", "c").await;
}
