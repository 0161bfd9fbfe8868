//! Tests of Service address pools and Gateway API statuses.

use std::{collections::BTreeSet, time::Duration};

use k8s_openapi::api::{
    core::v1::{ConfigMap, Node, Service},
    discovery::v1::EndpointSlice,
};
use routes::gateway::{
    CONTROLLER,
    kinds::{BackendTLSPolicy, Gateway, GatewayClass, HTTPRoute, ListenerSet, TLSRoute, WithStatus},
};

use super::*;

#[tokio::test(start_paused = true)]
async fn pool_addresses_are_unique_and_reused() {
    let cluster = Cluster::start().await;
    let pools = json!({"metadata": {"namespace": "kube-system", "name": "address-pools"}, "data": {"default": "192.0.2.1-192.0.2.4"}});
    cluster.create::<ConfigMap>(pools).await;
    for name in ["a", "b", "c", "d", "e"] {
        let spec = json!({"type": "LoadBalancer", "ports": [{"port": 80}]});
        cluster.add::<Service>(name, spec).await;
    }
    let four = async |c: &Cluster| {
        let services = c.api::<Service>().list().await.unwrap();
        let address = |service: &Service| {
            json!(service.status)["loadBalancer"]["ingress"][0]["ip"].as_str().map(str::to_owned)
        };
        let given: Vec<(String, Service)> =
            services.into_iter().filter_map(|one| Some((address(&one)?, one))).collect();
        assert_eq!(given.iter().map(|(address, _)| address).collect::<BTreeSet<_>>().len(), given.len());
        (given.len() == 4).then_some(given)
    };
    let (freed, service) = cluster.wait("four addresses", four).await.remove(1);
    assert_eq!(json!(service.status)["conditions"][0]["type"], "kontiki.io/Announced");
    cluster.api::<Service>().delete(client::refs::name(&service)).await.unwrap();
    assert!(cluster.wait("the fifth", four).await.iter().any(|(address, _)| *address == freed));
}

#[tokio::test(start_paused = true)]
async fn an_older_service_gets_a_port_only_after_its_release() {
    let cluster = Cluster::start().await;
    cluster.create::<Node>(json!({"metadata": {"name": "n"}})).await;
    let status = json!({"addresses": [{"type": "InternalIP", "address": "10.0.0.1"}], "conditions": [{"type": "Ready", "status": "True"}]});
    cluster.merge_status::<Node>("", "n", status).await;
    let served = async |expect: &[&str]| {
        let are_served = async |c: &Cluster| {
            let mut services = c.api::<Service>().list().await.unwrap();
            assert!(services.iter().all(|service| service.metadata.annotations.is_none()));
            services.retain(|service| !json!(service.status)["loadBalancer"]["ingress"][0].is_null());
            services.iter().map(client::refs::name).eq(expect.iter().copied()).then_some(())
        };
        cluster.wait(&format!("addresses for {expect:?}"), are_served).await;
    };
    for (name, port) in [("a", 8001), ("b", 8002)] {
        let spec = json!({"type": "LoadBalancer", "ports": [{"port": port}]});
        cluster.add::<Service>(name, spec).await;
    }
    served(&["a", "b"]).await;
    cluster.api::<Service>().merge("a", &json!({"spec": {"ports": [{"port": 8002}]}})).await.unwrap();
    served(&["b"]).await;
    cluster.api::<Service>().delete("b").await.unwrap();
    served(&["a"]).await;
}

/// Waits until the status field at `pointer` has the expected value.
async fn wait_for_status<K: client::Object + WithStatus>(
    cluster: &Cluster,
    namespace: &str,
    pointer: &str,
    expect: Value,
) {
    let has = async |c: &Cluster| {
        let object = c.client.scoped::<K>(namespace).get("x").await.unwrap();
        (object.status().pointer(pointer) == Some(&expect)).then_some(())
    };
    cluster.wait(&format!("{expect} at {pointer} of the {}", K::kind(&())), has).await;
}

#[tokio::test(start_paused = true)]
async fn statuses_track_referenced_objects_and_converge() {
    let cluster = Cluster::start().await;
    let listeners =
        |port: u16| json!([{"name": "tls", "protocol": "TLS", "port": port, "tls": {"mode": "Passthrough"}}]);
    cluster
        .create::<GatewayClass>(json!({"metadata": {"name": "x"}, "spec": {"controllerName": CONTROLLER}}))
        .await;
    let gateway = json!({"gatewayClassName": "x", "listeners": listeners(443), "allowedListeners": {"namespaces": {"from": "Same"}}});
    cluster.add::<Gateway>("x", gateway).await;
    cluster.add::<ListenerSet>("x", json!({"parentRef": {"name": "x"}, "listeners": listeners(444)})).await;
    let route = json!({"parentRefs": [{"kind": "ListenerSet", "name": "x"}], "rules": [{"backendRefs": [{"name": "x", "port": 80}]}]});
    cluster.add::<TLSRoute>("x", route).await;
    let validation =
        json!({"hostname": "x.io", "caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": "x"}]});
    let policy =
        json!({"targetRefs": [{"group": "", "kind": "Service", "name": "x"}], "validation": validation});
    cluster.add::<BackendTLSPolicy>("x", policy).await;

    wait_for_status::<GatewayClass>(&cluster, "", "/supportedFeatures/0/name", json!("BackendTLSPolicy"))
        .await;
    wait_for_status::<Gateway>(&cluster, "ns", "/attachedListenerSets", json!(1)).await;
    wait_for_status::<Gateway>(&cluster, "ns", "/conditions/1/reason", json!("AddressNotAssigned")).await;
    wait_for_status::<ListenerSet>(&cluster, "ns", "/listeners/0/attachedRoutes", json!(1)).await;
    wait_for_status::<TLSRoute>(&cluster, "ns", "/parents/0/conditions/1/reason", json!("BackendNotFound"))
        .await;
    cluster.add::<Service>("x", json!({"ports": [{"port": 80}]})).await;
    wait_for_status::<TLSRoute>(&cluster, "ns", "/parents/0/conditions/1/reason", json!("ResolvedRefs"))
        .await;

    const ACCEPTED: &str = "/ancestors/0/conditions/0/reason";
    wait_for_status::<BackendTLSPolicy>(&cluster, "ns", ACCEPTED, json!("NoValidCACertificate")).await;
    let pem = key_pair::self_signed("x.io").unwrap().cert.pem();
    cluster
        .create::<ConfigMap>(json!({"metadata": {"namespace": "ns", "name": "x"}, "data": {"ca.crt": pem}}))
        .await;
    wait_for_status::<BackendTLSPolicy>(&cluster, "ns", ACCEPTED, json!("Accepted")).await;
    cluster.api::<ConfigMap>().merge("x", &json!({"data": {"ca.crt": "?"}})).await.unwrap();
    wait_for_status::<BackendTLSPolicy>(&cluster, "ns", ACCEPTED, json!("NoValidCACertificate")).await;

    // Wait for the controllers to go idle. Tokio's paused clock advances only once they have stopped writing.
    tokio::time::sleep(Duration::from_secs(1)).await;
}

/// Recursively collects the `observedGeneration` of every condition in a status.
fn observed(status: &Value) -> Vec<Value> {
    match status {
        Value::Object(fields) if fields.contains_key("reason") => vec![status["observedGeneration"].clone()],
        Value::Object(fields) => fields.values().flat_map(observed).collect(),
        Value::Array(items) => items.iter().flat_map(observed).collect(),
        _ => Vec::new(),
    }
}

/// Patches the spec of `ns/x`, and waits for `conditions` conditions that all report the new generation.
async fn change<K: client::Object + WithStatus>(cluster: &Cluster, spec: Value, conditions: usize) {
    let before = cluster.api::<K>().get("x").await.unwrap().metadata().generation.unwrap();
    cluster.api::<K>().merge("x", &json!({"spec": spec})).await.unwrap();
    let is_seen = async |c: &Cluster| {
        let object = c.api::<K>().get("x").await.unwrap();
        (observed(object.status()) == vec![json!(before + 1); conditions]).then_some(())
    };
    cluster.wait(&format!("generation {} of the {}", before + 1, K::kind(&())), is_seen).await;
}

#[tokio::test(start_paused = true)]
async fn every_condition_follows_the_generation_of_its_object() {
    let cluster = Cluster::start().await;
    let listener = |port: u16| json!({"name": format!("p{port}"), "protocol": "HTTP", "port": port});
    let validation = |host: &str| json!({"hostname": host, "wellKnownCACertificates": "System"});
    let class = json!({"metadata": {"name": "x"}, "spec": {"controllerName": CONTROLLER}});
    cluster.create::<GatewayClass>(class).await;
    let gateway = json!({"gatewayClassName": "x", "listeners": [listener(80)], "allowedListeners": {"namespaces": {"from": "Same"}}});
    cluster.add::<Gateway>("x", gateway).await;
    let set = json!({"parentRef": {"name": "x"}, "listeners": [listener(90)]});
    cluster.add::<ListenerSet>("x", set).await;
    cluster.add::<Service>("x", json!({"ports": [{"port": 80}]})).await;
    let route =
        json!({"parentRefs": [{"name": "x"}], "rules": [{"backendRefs": [{"name": "x", "port": 80}]}]});
    cluster.add::<HTTPRoute>("x", route).await;
    let policy = json!({"targetRefs": [{"group": "", "kind": "Service", "name": "x"}], "validation": validation("a.io")});
    cluster.add::<BackendTLSPolicy>("x", policy).await;
    wait_for_status::<BackendTLSPolicy>(
        &cluster,
        "ns",
        "/ancestors/0/conditions/0/observedGeneration",
        json!(1),
    )
    .await;

    // For these three changes, only `observedGeneration` differs in the status.
    change::<HTTPRoute>(&cluster, json!({"hostnames": ["a.io"]}), 2).await;
    change::<BackendTLSPolicy>(&cluster, json!({"validation": validation("b.io")}), 2).await;
    change::<Gateway>(&cluster, json!({"allowedListeners": {"namespaces": {"from": "All"}}}), 3 + 4).await;
    // Each listener adds four conditions.
    change::<ListenerSet>(&cluster, json!({"listeners": [listener(90), listener(91)]}), 2 + 2 * 4).await;
    change::<Gateway>(&cluster, json!({"listeners": [listener(80), listener(81)]}), 3 + 2 * 4).await;
    change::<Gateway>(&cluster, json!({"listeners": [listener(81)]}), 3 + 4).await;
    wait_for_status::<Gateway>(&cluster, "ns", "/listeners/0/name", json!("p81")).await;
    wait_for_status::<Gateway>(&cluster, "ns", "/listeners/0/attachedRoutes", json!(1)).await;
}

#[tokio::test(start_paused = true)]
async fn the_second_gateway_on_a_port_gets_a_service_and_then_an_address_of_a_pool() {
    let cluster = Cluster::start().await;
    for (name, controller) in [("ours", CONTROLLER), ("theirs", "example.com/other")] {
        cluster
            .create::<GatewayClass>(
                json!({"metadata": {"name": name}, "spec": {"controllerName": controller}}),
            )
            .await;
    }
    let status = json!({"addresses": [{"type": "InternalIP", "address": "10.0.0.1"}]});
    cluster.create::<Node>(json!({"metadata": {"name": "n"}})).await;
    cluster.merge_status::<Node>("", "n", status).await;
    for name in ["first", "x"] {
        let spec = json!({"gatewayClassName": "ours", "listeners": [{"name": "web", "protocol": "HTTP", "port": 80}]});
        cluster.add::<Gateway>(name, spec).await;
    }
    cluster
        .wait("its Service", async |c: &Cluster| c.api::<Service>().get_opt("x-ours").await.unwrap())
        .await;
    // The in-memory API server does not allocate IPs or ports.
    let port = json!({"name": "tcp-80", "protocol": "TCP", "port": 80, "targetPort": 80, "nodePort": 30_080});
    let allocated = json!({"spec": {"clusterIPs": ["10.96.0.9"], "ipFamilies": ["IPv4"], "ports": [port]}});
    cluster.api::<Service>().merge("x-ours", &allocated).await.unwrap();
    wait_for_status::<Gateway>(&cluster, "ns", "/addresses/0/value", json!("10.96.0.9")).await;
    let slice = async |c: &Cluster| c.api::<EndpointSlice>().get_opt("x-ours-ipv4-0").await.unwrap();
    assert_eq!(json!(cluster.wait("its slice", slice).await)["ports"][0]["port"], 30_080);

    let pools = json!({"metadata": {"namespace": "kube-system", "name": "address-pools"}, "data": {"default": "192.0.2.1"}});
    cluster.create::<ConfigMap>(pools).await;
    wait_for_status::<Gateway>(&cluster, "ns", "/addresses/0/value", json!("192.0.2.1")).await;

    // A restore drops owner references.
    let orphan = json!({"metadata": {"ownerReferences": null}});
    cluster.api::<Service>().merge("x-ours", &orphan).await.unwrap();
    cluster.api::<EndpointSlice>().merge("x-ours-ipv4-0", &orphan).await.unwrap();
    cluster.wait("the slice to be adopted", async |c| slice(c).await?.metadata.owner_references).await;
    assert_eq!(cluster.api::<Service>().list().await.unwrap().len(), 1);

    cluster.api::<Gateway>().merge("x", &json!({"spec": {"gatewayClassName": "theirs"}})).await.unwrap();
    cluster.all_gone::<Service>().await;
}
