//! Table-driven planning tests, and integration tests with two members and an in-memory hub.

use std::{sync::Arc, time::Duration};

use client::{Client, Context, Informers, Object, fake};
use k8s_openapi::api::{
    core::v1::{Namespace, Service},
    discovery::v1::EndpointSlice,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    Services,
    derived::{self, LocalExport},
    export,
    kinds::{ExportedService, FALLBACK, IMPORTED, SOURCE_CLUSTER, ServiceExport, ServiceImport, label},
    limits,
    merge::{self, Export},
};
use crate::{Cluster, ClusterProfile, Clusters, Member, Part, names, profile};

fn read<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

/// Cluster `a` has 10.1.0.0/16, `b` has 10.2.0.0/16, and so on.
fn cluster(name: &str) -> Cluster {
    let cidr = format!("10.{}.0.0/16", name.as_bytes()[0] - b'a' + 1).parse().unwrap();
    Cluster { name: name.into(), pod_cidrs: vec![cidr], is_healthy: true, ..Cluster::default() }
}

fn port(name: &str, number: i32) -> Value {
    json!({"name": name, "protocol": "TCP", "port": number})
}

/// An export with the port `http` and one endpoint, changed by a merge patch.
fn export_of(name: &str, second: u8, patch: Value) -> Export {
    let cluster = cluster(name);
    let endpoint = json!({"address": cluster.pod_cidrs[0].hosts().next(), "state": "Ready"});
    let mut spec = json!({
        "service": {"ports": [port("http", 80)], "ipFamilies": ["IPv4"]},
        "slices": [{"addressType": "IPv4", "ports": [port("http", 8080)], "endpoints": [endpoint]}],
    });
    json_patch::merge(&mut spec, &patch);
    let metadata = json!({"name": "shop.web", "creationTimestamp": format!("2026-01-01T00:00:{second:02}Z")});
    Export { cluster, object: Arc::new(read(json!({"metadata": metadata, "spec": spec}))) }
}

fn import_in(own: &str, exports: &[Export]) -> ServiceImport {
    let (spec, _) = merge::import(exports, &cluster(own)).unwrap();
    ServiceImport { metadata: read(json!({"namespace": "shop", "name": "web"})), spec, ..Default::default() }
}

/// Formats a slice like `a http:8080 10.1.0.1 !10.1.0.2`, where `!` marks an unready endpoint.
fn render(slice: &EndpointSlice) -> String {
    let mut words = vec![label(&slice.metadata, SOURCE_CLUSTER).unwrap().to_owned()];
    words.extend(label(&slice.metadata, FALLBACK).map(|_| "fallback".to_owned()));
    for port in slice.ports.iter().flatten() {
        words.push(format!("{}:{}", port.name.as_ref().unwrap(), port.port.unwrap()));
    }
    for one in slice.endpoints.iter().flatten() {
        let is_ready = one.conditions.as_ref().is_none_or(|conditions| conditions.ready != Some(false));
        words.push(format!("{}{}", if is_ready { "" } else { "!" }, one.addresses[0]));
    }
    words.join(" ")
}

/// Returns the slices that cluster `z`, which exports nothing, derives from the exports.
fn slices(exports: Vec<Export>) -> Vec<String> {
    let exports = merge::ranked(exports);
    derived::slices(&import_in("z", &exports), "z", None, &exports).values().map(render).collect()
}

fn local_slice(endpoints: Value) -> EndpointSlice {
    let metadata =
        json!({"namespace": "shop", "name": "web-1", "labels": {"kubernetes.io/service-name": "web"}});
    read(
        json!({"metadata": metadata, "addressType": "IPv4", "ports": [port("http", 8080)], "endpoints": endpoints}),
    )
}

#[test]
fn the_oldest_export_wins_each_conflict() {
    let affinity =
        json!({"sessionAffinity": "ClientIP", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 9}}});
    for (patch, reason) in [
        (json!({}), "NoConflicts"),
        (json!({"service": {"ports": [port("http", 81)]}}), "PortConflict"),
        (json!({"service": {"type": "Headless"}}), "TypeConflict"),
        (json!({"service": affinity}), "SessionAffinityConflict,SessionAffinityConfigConflict"),
        (json!({"service": {"internalTrafficPolicy": "Local"}}), "InternalTrafficPolicyConflict"),
        (json!({"service": {"trafficDistribution": "PreferClose"}}), "TrafficDistributionConflict"),
        (json!({"service": {"ipFamilies": ["IPv6"]}}), "IPFamilyConflict"),
        (json!({"exported": {"exportedLabels": {"x": "y"}}}), "LabelsConflict"),
        (json!({"exported": {"exportedAnnotations": {"x": "y"}}}), "AnnotationsConflict"),
    ] {
        let oldest = export_of("b", 1, json!({}));
        let exports = merge::ranked(vec![export_of("a", 2, patch), oldest.clone()]);
        let conflict = merge::conflict(&exports);
        assert_eq!((conflict.reason.as_str(), conflict.holds), (reason, reason != "NoConflicts"));
        assert_eq!(
            merge::import(&exports, &cluster("z")),
            merge::import(&[oldest], &cluster("z")),
            "{reason}"
        );
    }
}

#[test]
fn ports_are_united_and_lead_only_to_the_clusters_that_have_them() {
    let with = |name: &str, number| {
        let mut export = export_of("b", 2, json!({"service": {"ports": [port(name, number)]}}));
        Arc::make_mut(&mut export.object).spec.slices[0].ports = vec![read(port(name, 9090))];
        slices(vec![export_of("a", 1, json!({})), export])
    };
    assert_eq!(with("admin", 81), ["a http:8080 10.1.0.1", "b admin:9090 10.2.0.1"]);
    assert_eq!(with("http", 81), ["a http:8080 10.1.0.1", "b 10.2.0.1"]);
    assert_eq!(with("www", 80), ["a http:8080 10.1.0.1", "b http:9090 10.2.0.1"]);
    assert_eq!(with("", 81), ["a http:8080 10.1.0.1", "b unnamed:9090 10.2.0.1"]);
}

#[test]
fn an_unhealthy_cluster_serves_only_as_a_last_resort() {
    let unhealthy = |patch| {
        let mut export = export_of("b", 2, patch);
        export.cluster.is_healthy = false;
        export
    };
    let healthy = |patch| export_of("a", 1, patch);
    assert_eq!(slices(vec![healthy(json!({})), unhealthy(json!({}))])[1], "b http:8080 !10.2.0.1");
    assert_eq!(slices(vec![healthy(json!({"slices": []})), unhealthy(json!({}))]), ["b http:8080 10.2.0.1"]);
    let other_port = json!({"service": {"ports": [port("admin", 81)]}});
    assert_eq!(slices(vec![healthy(other_port), unhealthy(json!({}))])[1], "b http:8080 10.2.0.1");
}

#[test]
fn other_clusters_are_the_fallback_of_a_service_that_prefers_near_endpoints() {
    let near = json!({"service": {"trafficDistribution": "PreferSameZone"}});
    let exports = [export_of("a", 1, near.clone()), export_of("b", 2, near)];
    let slices = vec![Arc::new(local_slice(json!([{"addresses": ["10.2.0.7"]}])))];
    let local = LocalExport { spec: exports[1].object.spec.service.clone(), slices };
    let planned = derived::slices(&import_in("b", &exports), "b", Some(&local), &exports);
    let planned: Vec<String> = planned.values().map(render).collect();
    assert_eq!(planned, ["a fallback http:8080 10.1.0.1", "b http:8080 10.2.0.7"]);
}

#[test]
fn a_hostile_member_gets_no_foreign_address_in_and_breaks_no_import() {
    let endpoints = ["10.2.0.9", "10.1.0.9", "169.254.169.254", "::ffff:10.2.0.8"]
        .map(|address| json!({"address": address, "state": "Ready"}));
    let greedy = json!({"slices": [{"addressType": "IPv4", "endpoints": endpoints}]});
    assert_eq!(slices(vec![export_of("b", 1, greedy)]), ["b 10.2.0.9"]);
    let named = json!([{"address": "10.2.0.9", "state": "Ready", "hostname": "db-0.a"}]);
    for malformed in [
        json!({"service": {"ports": []}}),
        json!({"service": {"ports": [port("No Label", 81)]}}),
        json!({"service": {"ports": [port("zero", 0)]}}),
        json!({"service": {"trafficDistribution": "Mine"}}),
        json!({"service": {"sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 9}}}}),
        json!({"slices": [{"addressType": "IPv4", "endpoints": named}]}),
    ] {
        let exports = vec![export_of("b", 1, malformed.clone()), export_of("a", 2, json!({}))];
        assert_eq!(slices(exports), ["a http:8080 10.1.0.1"], "{malformed}");
    }
}

#[test]
fn reserved_and_malformed_labels_do_not_cross_clusters() {
    let labels = json!({"team": "x", "app.kubernetes.io/name": "x", "mykontiki.io/a": "x", IMPORTED: "no",
        "kubernetes.io/a": "x", "applyset.kubernetes.io/part-of": "x", "bad key": "x", "value": "a b"});
    let exports = [export_of("a", 1, json!({"exported": {"exportedLabels": labels}}))];
    let (_, metadata) = merge::import(&exports, &cluster("z")).unwrap();
    let keys: Vec<&str> = metadata.exported_labels.keys().map(String::as_str).collect();
    assert_eq!(keys, ["app.kubernetes.io/name", "mykontiki.io/a", "team"]);
}

#[test]
fn an_export_has_ready_pods_first_and_no_other_addresses() {
    let endpoint = |n: usize| json!({"addresses": [format!("10.1.{}.{}", n / 256, n % 256)], "conditions": {"ready": n > 0}});
    let mut endpoints: Vec<Value> = (0..=limits::SLICE_ENDPOINTS_MAX).map(endpoint).collect();
    endpoints.extend([endpoint(1), json!({"addresses": ["192.0.2.1"]})]);
    let (slices, left_out) = export::slices(&cluster("a"), &[Arc::new(local_slice(endpoints.into()))]);
    assert_eq!((slices[0].endpoints.len(), left_out), (limits::SLICE_ENDPOINTS_MAX, 2));
    assert!(slices[0].endpoints.iter().all(|one| one.address.to_string() != "10.1.0.0"));
}

/// A member with the namespace `shop`.
struct Running {
    name: &'static str,
    objects: fake::Objects,
    client: Client,
    stop: Option<DropGuard>,
}

impl Running {
    async fn new(name: &'static str, hub: &fake::Objects) -> Self {
        let objects = fake::Objects::new();
        let mut member = Self { name, client: Client::new(Arc::new(objects.clone())), objects, stop: None };
        member.create::<Namespace>(json!({"metadata": {"name": "shop"}})).await;
        for name in ["a", "b"] {
            let metadata = json!({"namespace": names::NAMESPACE, "name": name});
            let mut created: ClusterProfile = member.create(json!({"metadata": metadata})).await;
            let cidrs = json!({"name": profile::POD_CIDRS, "value": cluster(name).pod_cidrs[0]});
            let healthy = json!({"type": profile::HEALTHY, "status": "True", "reason": "x", "message": "",
                "lastTransitionTime": "2026-01-01T00:00:00Z"});
            created.status = read(json!({"properties": [cidrs], "conditions": [healthy]}));
            member.client.update_status(&created).await.unwrap();
        }
        member.restart(hub).await;
        member
    }

    async fn restart(&mut self, hub: &fake::Objects) {
        let (stop, hub) = (CancellationToken::new(), Arc::new(hub.clone()));
        self.stop = Some(stop.clone().drop_guard());
        let context = Context::new(Arc::new(self.objects.clone()), "test", stop.clone());
        let member = Member {
            name: self.name.into(),
            namespace: names::namespace_of(self.name),
            is_hub: false,
            hub: Client::new(hub.clone()),
            hub_informers: Informers::new(hub, stop),
            clusters: Clusters::new(&context.informers),
        };
        Services.run_member(context, member).await.unwrap();
    }

    async fn create<K: Object>(&self, object: Value) -> K {
        self.client.create(&read::<K>(object)).await.unwrap()
    }

    async fn export(&self, address: &str) {
        let metadata = json!({"namespace": "shop", "name": "web"});
        let spec = json!({"ports": [port("http", 80)], "ipFamilies": ["IPv4"]});
        self.create::<Service>(json!({"metadata": metadata, "spec": spec})).await;
        self.client.create(&local_slice(json!([{"addresses": [address]}]))).await.unwrap();
        self.create::<ServiceExport>(json!({"metadata": metadata})).await;
    }

    /// Returns the imported slices. Time is paused, so the controllers are idle after the sleep.
    async fn imported(&self) -> Vec<String> {
        tokio::time::sleep(Duration::from_secs(120)).await;
        self.client
            .namespaced::<EndpointSlice>("shop")
            .list_labeled(IMPORTED)
            .await
            .unwrap()
            .iter()
            .map(render)
            .collect()
    }

    async fn conditions(&self) -> Vec<String> {
        let export: ServiceExport = self.client.namespaced("shop").get("web").await.unwrap();
        export.status.conditions.into_iter().map(|one| one.reason).collect()
    }
}

async fn hub() -> fake::Objects {
    let hub = fake::Objects::new();
    for name in ["a", "b"] {
        let namespace: Namespace = read(json!({"metadata": {"name": names::namespace_of(name)}}));
        Client::new(Arc::new(hub.clone())).create(&namespace).await.unwrap();
    }
    hub
}

#[tokio::test(start_paused = true)]
async fn an_import_lasts_while_any_member_exports() {
    let hub = hub().await;
    let (a, b) = (Running::new("a", &hub).await, Running::new("b", &hub).await);
    a.export("10.1.0.5").await;
    b.export("10.2.0.5").await;
    assert_eq!(b.imported().await, ["a http:8080 10.1.0.5", "b http:8080 10.2.0.5"]);
    assert_eq!(a.conditions().await, ["Valid", "Exported", "NoConflicts"]);
    a.client.namespaced::<Service>("shop").delete("web").await.unwrap();
    assert_eq!(a.imported().await, ["b http:8080 10.2.0.5"]);
    assert_eq!(a.conditions().await, ["NoService", "Failed"]);
    b.client.namespaced::<ServiceExport>("shop").delete("web").await.unwrap();
    assert!(a.imported().await.is_empty());
    assert!(a.client.all::<Service>().list().await.unwrap().is_empty());
    assert!(a.client.all::<ServiceImport>().list().await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn without_the_hub_imports_stay_and_own_endpoints_are_current() {
    let hub = hub().await;
    let (a, mut b) = (Running::new("a", &hub).await, Running::new("b", &hub).await);
    a.export("10.1.0.5").await;
    b.export("10.2.0.5").await;
    b.imported().await;
    hub.fail_conversion(&client::typed::resource_of::<ExportedService>(), true);
    b.restart(&hub).await;
    let moved = json!({"endpoints": [{"addresses": ["10.2.0.6"]}]});
    b.client.namespaced::<EndpointSlice>("shop").merge("web-1", &moved).await.unwrap();
    assert_eq!(b.imported().await, ["a http:8080 10.1.0.5", "b http:8080 10.2.0.6"]);
    assert_eq!(b.conditions().await, ["Valid", "Exported", "NoConflicts"]);
    b.stop = None;
    Services.leave(&b.client).await.unwrap();
    assert!(b.imported().await.is_empty());
    assert_eq!(b.client.all::<Service>().list().await.unwrap().len(), 1, "its own Service stays");
}

#[tokio::test(start_paused = true)]
async fn import_does_not_overwrite_unrelated_objects() {
    let hub = hub().await;
    let (a, b) = (Running::new("a", &hub).await, Running::new("b", &hub).await);
    let name = derived::service_name("web");
    let theirs: Service = b.create(json!({"metadata": {"namespace": "shop", "name": name}})).await;
    a.export("10.1.0.5").await;
    assert!(b.imported().await.is_empty());
    let import: ServiceImport = b.client.namespaced("shop").get("web").await.unwrap();
    assert_eq!(import.status.conditions[0].reason, "NameConflict");
    a.client.namespaced::<ServiceExport>("shop").delete("web").await.unwrap();
    b.imported().await;
    assert_eq!(b.client.namespaced::<Service>("shop").get(&name).await.unwrap(), theirs);
}

#[tokio::test(start_paused = true)]
async fn a_namespace_gets_its_imports_when_it_is_created() {
    let hub = hub().await;
    let b = Running::new("b", &hub).await;
    let mut export = Arc::unwrap_or_clone(export_of("a", 1, json!({})).object);
    export.metadata = read(json!({"namespace": names::namespace_of("a"), "name": "late.web"}));
    Client::new(Arc::new(hub)).create(&export).await.unwrap();
    b.imported().await;
    assert!(b.client.all::<ServiceImport>().list().await.unwrap().is_empty());
    b.create::<Namespace>(json!({"metadata": {"name": "late"}})).await;
    b.imported().await;
    assert_eq!(b.client.namespaced::<EndpointSlice>("late").list_labeled(IMPORTED).await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_member_with_too_many_endpoints_is_imported_in_part() {
    let hub = hub().await;
    let at_hub = Client::new(Arc::new(hub.clone()));
    let endpoint = |n: usize| json!({"address": format!("10.1.{}.{}", n / 256, n % 256), "state": "Ready"});
    let endpoints: Vec<Value> = (0..limits::SLICE_ENDPOINTS_MAX).map(endpoint).collect();
    let large = export_of("a", 1, json!({"slices": [{"addressType": "IPv4", "endpoints": endpoints}]}));
    let others =
        (0..limits::MEMBER_ENDPOINTS_MAX / limits::SLICE_ENDPOINTS_MAX).map(|n| format!("other.s{n}"));
    for name in others.chain(["shop.web".to_owned()]) {
        let metadata = read(json!({"namespace": names::namespace_of("a"), "name": name}));
        at_hub.create(&ExportedService { metadata, spec: large.object.spec.clone() }).await.unwrap();
    }
    let b = Running::new("b", &hub).await;
    let count = |slices: Vec<String>| slices[0].matches("10.1.").count();
    assert_eq!(count(b.imported().await), limits::REDUCED_SLICE_ENDPOINTS_MAX);
    at_hub.namespaced::<ExportedService>("clusterset-a").delete("other.s0").await.unwrap();
    assert_eq!(count(b.imported().await), limits::SLICE_ENDPOINTS_MAX);
}
