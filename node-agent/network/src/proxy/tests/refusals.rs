//! Tests the addresses, ports and Services that the proxy refuses, and that a refusal affects no others.

use super::*;

/// Adds `namespace/web` with the cluster IP 10.96.0.N and the pod 10.244.0.N. `more` is added to its spec.
fn expose(planner: &mut Planner, namespace: &str, number: u8, port: u16, balanced: &[&str], more: Value) {
    let mut spec = json!({"clusterIP": format!("10.96.0.{number}"), "ports": [{"port": port}]});
    spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    let ingress: Vec<_> = balanced.iter().map(|ip| json!({"ip": ip})).collect();
    let announced = json!({"type": plan::service::ANNOUNCED, "status": if namespace == "pooled" { "True" } else { "False" },
        "reason": "", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"});
    let metadata =
        json!({"namespace": namespace, "name": "web", "labels": {"kubernetes.io/service-name": "web"}});
    let service = json!({"metadata": metadata, "spec": spec, "status": {"loadBalancer": {"ingress": ingress}, "conditions": [announced]}});
    let slice = json!({"metadata": metadata, "addressType": "IPv4", "ports": [{"port": 8080}],
        "endpoints": [{"addresses": [format!("10.244.0.{number}")]}]});
    let key = ObjectKey::new(namespace, "web");
    planner.put_service(&key, Some(&serde_json::from_value(service).unwrap()));
    planner.put_slice(&key, Some(&serde_json::from_value(slice).unwrap()));
}

/// Returns the last octet of the pod IP that serves this address and port.
fn answers(planner: &Planner, address: &str, port: u16) -> Option<u8> {
    let (pod, _) =
        *planner.desired().endpoints.get(&((address.parse().unwrap(), plan::Protocol::Tcp, port), 0))?;
    pod.to_string().rsplit('.').next()?.parse().ok()
}

#[test]
fn host_ports_are_never_captured_regardless_of_status_and_table() {
    for port in [22, 80, 443, 2380, 6443, 9100, 10_250, 30_777] {
        let lying = format!("TCP/{port} evil/Service/web");
        for claims in [None, Some(lying.as_str())] {
            let mut planner = on_a_node(claims);
            let more = json!({"externalIPs": ["192.0.2.1", "172.17.0.1"], "loadBalancerSourceRanges": ["10.0.0.0/8"]});
            expose(&mut planner, "evil", 1, port, &["192.0.2.1"], more);
            let (desired, faults) = planner.plan();
            assert_eq!((desired.services.len(), desired.guarded.len(), faults.len()), (1, 0, 1), "{port}");
        }
    }
    let mut planner = on_a_node(Some("TCP/80 edge/Service/web"));
    expose(&mut planner, "edge", 1, 80, &["192.0.2.1"], json!({}));
    assert_eq!(answers(&planner, "192.0.2.1", 80), Some(1));
}

#[test]
fn a_pod_ip_that_a_node_reports_as_its_address_is_not_captured() {
    let mut planner = on_a_node(Some("TCP/8080 evil/Service/web"));
    let node = json!({"status": {"addresses": [{"type": "ExternalIP", "address": "10.244.0.9"}]}});
    planner.put_nodes(&[Arc::new(serde_json::from_value(node).unwrap())]);
    expose(&mut planner, "evil", 1, 8080, &["10.244.0.9"], json!({}));
    assert_eq!(answers(&planner, "10.244.0.9", 8080), None);
}

#[test]
fn port_80_is_served_without_the_built_in_ingress() {
    let mut planner =
        on_a_node_with(Options { has_ingress: false, ..options() }, Some("TCP/80 shop/Service/web"));
    expose(&mut planner, "shop", 1, 80, &["192.0.2.1"], json!({}));
    assert_eq!(answers(&planner, "192.0.2.1", 80), Some(1));
}

#[test]
fn a_lasting_udp_socket_on_an_ephemeral_port_is_protected() {
    let mut planner = on_a_node(None);
    expose(
        &mut planner,
        "evil",
        1,
        0,
        &["192.0.2.1"],
        json!({"ports": [{"port": 51_820, "protocol": "UDP"}]}),
    );
    let machine = machine::Machine {
        addresses: [[192, 0, 2, 1].into()].into(),
        sockets: [([0, 0, 0, 0].into(), plan::Protocol::Udp, 51_820)].into(),
    };
    for refusals in [0, 1] {
        planner.put_machine(machine.clone());
        assert_eq!(planner.plan().1.len(), refusals);
    }
}

#[tokio::test]
async fn an_address_and_port_has_one_owner() {
    let table = "TCP/8001 shop/Service/web\n203.0.113.1 TCP/8001 shop/Service/web";
    for (claims, owner) in [(Some(table), 2), (None, 1)] {
        let mut planner = on_a_node(claims);
        for (namespace, number, range) in [("evil", 1, "10.0.0.0/8"), ("shop", 2, "10.1.2.3/16")] {
            let external =
                ["203.0.113.1", "203.0.113.1", "192.0.2.2", "10.244.0.9", "10.96.0.3", "192.0.2.240"];
            let more =
                json!({"externalIPs": external, "loadBalancerSourceRanges": [range, range, "10.1.2.0/24"]});
            expose(&mut planner, namespace, number, 8001, &["192.0.2.2", "192.0.2.2"], more);
        }
        expose(&mut planner, "pooled", 3, 80, &["192.0.2.240"], json!({}));
        let found = ["192.0.2.2", "203.0.113.1", "10.244.0.9", "10.96.0.3", "192.0.2.240"]
            .map(|at| answers(&planner, at, 8001));
        assert_eq!(found, [Some(owner), Some(owner), None, None, None]);
        let desired = planner.desired();
        assert_eq!(
            (desired.sources.len(), desired.pool_addresses.len(), desired.pool_ports.len()),
            (1, 1, 1)
        );

        let Some(kernel) = namespace("kontiki-nft-owner") else { continue };
        kernel.load(nft::whole(&options(), &desired)).await.unwrap();
        kernel.load(nft::difference(&options(), &desired, &Desired::default()).unwrap()).await.unwrap();
    }
    let mut planner = on_a_node(Some(""));
    expose(&mut planner, "evil", 1, 8001, &["192.0.2.1"], json!({}));
    assert_eq!(answers(&planner, "192.0.2.1", 8001), None, "the table does not have it");
}

#[test]
fn a_huge_service_keeps_its_cluster_ip_and_costs_others_nothing() {
    let mut planner = on_a_node(None);
    let ports: Vec<_> = (1..=2000).map(|port| json!({"port": port})).collect();
    let many =
        |form: fn(usize, usize) -> String| (0..2000).map(|n| form(n / 250, n % 250)).collect::<Vec<_>>();
    let (external, ranges) =
        (many(|a, b| format!("198.18.{a}.{b}")), many(|a, b| format!("10.{a}.{b}.1/32")));
    let more = json!({"ports": ports, "externalIPs": external, "loadBalancerSourceRanges": ranges});
    expose(&mut planner, "hog", 1, 0, &["203.0.113.1"], more);
    expose(&mut planner, "shop", 2, 80, &["203.0.113.2"], json!({}));
    let (desired, faults) = planner.plan();
    assert_eq!((desired.services.len(), desired.sources.len()), (2002, 0));
    assert_eq!(faults.keys().map(ObjectKey::to_string).collect::<Vec<_>>(), ["hog/web"]);
}

/// Rejects every transaction that contains the given text.
struct RejectingLoader(&'static str);

#[async_trait]
impl Loader for RejectingLoader {
    async fn load(&self, transaction: String) -> Result<(), nft::Error> {
        if transaction.contains(self.0) { Err(nft::Error::Refused("no".into())) } else { Ok(()) }
    }

    async fn list(&self, _: &Options) -> Option<String> {
        None
    }
}

#[tokio::test]
async fn only_the_service_that_nft_rejects_is_skipped_until_fixed() {
    let mut planner = on_a_node(None);
    for number in 1..=9 {
        expose(
            &mut planner,
            &format!("n{number}"),
            number,
            if number % 4 == 0 { 666 } else { 80 },
            &[],
            json!({}),
        );
    }
    assert!(
        !Proxy::with_loader(options(), Arc::new(RejectingLoader("table")))
            .leave_out_refused(&mut planner)
            .await
    );
    let proxy = Proxy::with_loader(options(), Arc::new(RejectingLoader("666")));
    while proxy.leave_out_refused(&mut planner).await {}
    let (desired, faults) = planner.plan();
    assert_eq!(faults.keys().map(ObjectKey::to_string).collect::<Vec<_>>(), ["n4/web", "n8/web"]);
    assert_eq!((desired.services.len(), proxy.retry_refused(&mut planner).await), (7, false));
    expose(&mut planner, "n4", 4, 80, &[], json!({}));
    assert!(proxy.retry_refused(&mut planner).await);
    assert_eq!(answers(&planner, "10.96.0.4", 80), Some(4));
}
