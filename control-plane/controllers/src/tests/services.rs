//! Tests of Service endpoints and addresses.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use client::Informers;
use k8s_openapi::api::{
    apps::v1::{Deployment, ReplicaSet},
    core::v1::{ConfigMap, Endpoints, Event, Node, Service},
    discovery::v1::EndpointSlice,
    networking::v1::{Ingress, IngressClass},
};
use serde_json::json;

use super::{Cluster, keep, web};

#[tokio::test(start_paused = true)]
async fn a_service_follows_its_pods() {
    let cluster = Cluster::start().await.with_kubelet();
    cluster.create::<Node>(json!({"metadata": {"name": "node"}})).await;
    let spec = json!({"clusterIP": "10.96.0.9", "selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]});
    cluster.add::<Service>("web", spec).await;
    cluster.create::<Deployment>(web(3)).await;
    let ready = |slices: &[EndpointSlice]| {
        let endpoints = slices.iter().flat_map(|s| s.endpoints.iter().flatten());
        endpoints.filter(|e| e.conditions.as_ref().unwrap().ready == Some(true)).count()
    };
    for replicas in [3, 1] {
        cluster.patch(json!({"spec": {"replicas": replicas}})).await;
        cluster
            .wait("the slices to follow", async |c| {
                let slices =
                    c.api::<EndpointSlice>().list_labeled("kubernetes.io/service-name=web").await.unwrap();
                let endpoints = c.api::<Endpoints>().get_opt("web").await.unwrap()?;
                let legacy =
                    endpoints.subsets.iter().flatten().flat_map(|s| s.addresses.iter().flatten()).count();
                (ready(&slices) == replicas && legacy == replicas && slices.len() == 1).then_some(())
            })
            .await;
    }
    cluster.api::<Service>().delete("web").await.unwrap();
    cluster.all_gone::<EndpointSlice>().await;
}

#[tokio::test(start_paused = true)]
async fn pods_that_start_together_are_reported_together_and_the_last_at_once() {
    let cluster = Cluster::start().await;
    cluster.create::<Node>(json!({"metadata": {"name": "node"}})).await;
    let spec = json!({"clusterIP": "10.96.0.9", "selector": {"app": "web"}, "ports": [{"port": 80}]});
    cluster.add::<Service>("web", spec).await;
    cluster.create::<Deployment>(web(40)).await;
    let pods = cluster.wait("the pods", async |c| Some(c.pods().await).filter(|pods| pods.len() == 40)).await;
    for pod in pods {
        keep(&cluster.client, pod).await;
    }
    let informers = Informers::new(Arc::new(cluster.objects.clone()), cluster.shutdown.clone());
    let (sets, endpoints) = (informers.get::<ReplicaSet>(), informers.get::<Endpoints>());
    tokio::time::sleep(Duration::from_secs(1)).await;
    let writes = Arc::new(AtomicUsize::new(0));
    let (of_sets, of_endpoints) = (writes.clone(), writes.clone());
    sets.on_change(move |_| _ = of_sets.fetch_add(1, Ordering::Relaxed));
    endpoints.on_change(move |_| _ = of_endpoints.fetch_add(1, Ordering::Relaxed));

    for pod in cluster.pods().await {
        keep(&cluster.client, pod).await;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(sets.list()[0].status.as_ref().unwrap().ready_replicas, Some(40));
    let subsets = endpoints.find("ns", "web").unwrap().subsets.clone().unwrap();
    assert_eq!(subsets[0].addresses.as_ref().unwrap().len(), 40);
    assert!(writes.load(Ordering::Relaxed) <= 10, "{writes:?} writes");
}

#[tokio::test(start_paused = true)]
async fn endpoints_without_a_selector_are_mirrored() {
    let cluster = Cluster::start().await;
    let named = json!({"name": "db", "namespace": "ns"});
    cluster.create::<Service>(json!({"metadata": named, "spec": {"ports": [{"port": 80}]}})).await;
    let endpoints = |ip: &str| json!({"subsets": [{"ports": [{"port": 80}], "addresses": [{"ip": ip}]}]});
    let mut first = endpoints("10.1.2.3");
    first["metadata"] = named;
    cluster.create::<Endpoints>(first).await;
    let mirrored = async |expect: &[&str]| {
        let check = async |c: &Cluster| {
            let slices =
                c.api::<EndpointSlice>().list_labeled("kubernetes.io/service-name=db").await.unwrap();
            let all = slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
            let addresses: Vec<&str> = all.map(|endpoint| endpoint.addresses[0].as_str()).collect();
            (addresses == expect).then_some(())
        };
        cluster.wait("the slices to follow", check).await;
    };
    mirrored(&["10.1.2.3"]).await;
    cluster.api::<Endpoints>().merge("db", &endpoints("10.2.3.4")).await.unwrap();
    mirrored(&["10.2.3.4"]).await;

    let slices = cluster.api::<EndpointSlice>();
    let name = slices.list().await.unwrap().remove(0).metadata.name.unwrap();
    slices.merge(&name, &json!({"metadata": {"finalizers": ["example.com/hold"]}})).await.unwrap();
    slices.delete(&name).await.unwrap();
    cluster.api::<Endpoints>().merge("db", &endpoints("10.3.4.5")).await.unwrap();
    mirrored(&["10.3.4.5"]).await;
    slices.merge(&name, &json!({"metadata": {"finalizers": null}})).await.unwrap();
    cluster.api::<Endpoints>().delete("db").await.unwrap();
    mirrored(&[]).await;
}

#[tokio::test(start_paused = true)]
async fn services_and_ingresses_are_reached_at_the_nodes() {
    let cluster = Cluster::start().await;
    cluster.create::<Node>(json!({"metadata": {"name": "n1"}, "status": {
        "addresses": [{"type": "InternalIP", "address": "192.0.2.1"}], "conditions": [{"type": "Ready", "status": "True"}]}}))
    .await;
    let spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.0.9", "ports": [{"port": 8000}]});
    cluster.add::<Service>("web", spec).await;
    let class = json!({"metadata": {"name": "k"}, "spec": {"controller": api::INGRESS_CONTROLLER}});
    cluster.create::<IngressClass>(class).await;
    let backend = json!({"service": {"name": "web", "port": {"number": 8000}}});
    let spec = json!({"ingressClassName": "k", "defaultBackend": backend});
    cluster.add::<Ingress>("web", spec).await;
    cluster
        .wait("both to have the node's address", async |c| {
            let service = c.api::<Service>().get("web").await.unwrap();
            let ingress = c.api::<Ingress>().get("web").await.unwrap();
            let ip = service.status?.load_balancer?.ingress?.pop()?.ip?;
            let same = ingress.status?.load_balancer?.ingress?.pop()?.ip?;
            (ip == "192.0.2.1" && same == ip).then_some(())
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn an_ingress_that_is_not_served_has_an_event_or_no_address() {
    let cluster = Cluster::start().await;
    let status = json!({"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}],
        "conditions": [{"type": "Ready", "status": "True"}]});
    cluster.create::<Node>(json!({"metadata": {"name": "n1"}, "status": status})).await;
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
    let spec = json!({"ingressClassName": "traefik", "rules": [{"host": "a.io", "http": {"paths": paths}}]});
    for namespace in ["ns", "other"] {
        cluster
            .create::<Ingress>(json!({"metadata": {"name": "web", "namespace": namespace}, "spec": spec}))
            .await;
    }
    cluster
        .wait("an event about the class", async |c| {
            let events = c.api::<Event>().list().await.unwrap();
            events.into_iter().filter_map(|event| event.message).find(|text| text.contains("traefik"))
        })
        .await;
    let class = json!({"metadata": {"name": "traefik"}, "spec": {"controller": api::INGRESS_CONTROLLER}});
    cluster.create::<IngressClass>(class).await;
    for (trusted, count) in [("other", 1), ("", 0)] {
        let patch = json!({"data": {"trusted-namespaces": trusted}});
        cluster
            .wait("the table", async |c| {
                c.client.namespaced::<ConfigMap>("kube-system").merge("traffic-claims", &patch).await.ok()
            })
            .await;
        cluster
            .wait("the addresses to follow the setting", async |c| {
                let ingress = c.client.namespaced::<Ingress>("other").get("web").await.unwrap();
                (ingress.status?.load_balancer?.ingress.unwrap_or_default().len() == count).then_some(())
            })
            .await;
    }
}

impl Cluster {
    async fn wait_for_endpoints(&self, count: usize) {
        let matches = async |c: &Self| {
            let slice = c.api::<EndpointSlice>().list().await.unwrap().pop()?;
            (slice.endpoints.iter().flatten().count() == count).then_some(())
        };
        self.wait(&format!("{count} endpoints"), matches).await;
    }
}

#[tokio::test(start_paused = true)]
async fn slices_omit_pods_without_a_node_and_follow_a_terminating_service() {
    let cluster = Cluster::with_web(2).await;
    let metadata = json!({"name": "web", "namespace": "ns", "finalizers": ["example.com/hold"]});
    let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80}]});
    cluster.create::<Service>(json!({"metadata": metadata, "spec": spec})).await;
    cluster.wait_for_endpoints(0).await;
    cluster.create::<Node>(json!({"metadata": {"name": "node"}})).await;
    cluster.wait_for_endpoints(2).await;
    cluster.api::<Service>().delete("web").await.unwrap();
    cluster.patch(json!({"spec": {"replicas": 3}})).await;
    cluster.wait_for_endpoints(3).await;
}

#[tokio::test(start_paused = true)]
async fn failed_writes_and_missing_hints_are_reported() {
    let cluster = Cluster::without_leader().await;
    let annotations = json!({"service.kubernetes.io/topology-mode": "Auto"});
    let metadata = json!({"name": "web", "namespace": "ns", "annotations": annotations});
    cluster.create::<Service>(json!({"metadata": metadata, "spec": {"selector": {"app": "web"}}})).await;
    let resource = client::typed::resource_of::<Endpoints>().group_resource();
    cluster.objects.fail_writes(2, api::Status::forbidden(&resource, "web", "denied"));
    let _slices = super::restricted::Running::only(&cluster.objects, "endpointslice");
    for reason in ["FailedToUpdateEndpointSlices", "FailedToCreateEndpoint", "TopologyAwareHintsDisabled"] {
        cluster.wait(reason, async |c| c.messages(reason).await.pop()).await;
    }
}
