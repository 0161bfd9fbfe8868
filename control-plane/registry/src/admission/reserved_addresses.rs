//! ReservedAddresses: prevents workloads from intercepting traffic to the API server or a node agent.
//!
//! A Service that lists the address of an API server or node agent in `externalIPs`, or a pod that uses the
//! port of either as a `hostPort`, would receive that component's traffic, including client credentials.
//! Upstream relies on Pod Security and DenyServiceExternalIPs, which are off by default. This plugin rejects
//! only these address and port combinations. [`api::traffic_claims`] decides whether an admitted address is
//! actually served.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use api::{
    Status,
    listeners::{self, Listener, Scope},
    pointer::Pointer as _,
    protected::SERVERS,
    traffic_claims::EXTERNAL_PORTS_MAX,
};
use serde_json::Value;

use super::{Operation, Request};
use crate::strategy::{
    rules::{items, same, text},
    service_cidr,
};

/// Rejects a Service or pod that claims a reserved address or port.
pub(super) async fn check(request: &Request<'_>, object: &Value) -> Result<(), Status> {
    let refused = if request.is_for("", "services") && request.subresource().is_empty() {
        service(request, object).await?
    } else if request.is("", "pods", Operation::Create) {
        pod(request, object, text(object, "/spec/nodeName")).await?
    } else if request.is_for("", "pods") && request.subresource() == "binding"
        || request.is_for("", "bindings")
    {
        binding(request, object).await?
    } else {
        None
    };
    refused.map_or(Ok(()), |why| Err(request.forbid(&why)))
}

async fn service(request: &Request<'_>, service: &Value) -> Result<Option<String>, Status> {
    let kept = |field: &str| request.old_object().is_some_and(|old| same(old.at(field), service.at(field)));
    let (ips, ports) = taken_by_service(service);
    if ips.is_empty() || kept("/spec/externalIPs") && kept("/spec/ports") {
        return Ok(None);
    }
    if ips.len().saturating_mul(items(service.at("/spec/ports")).count()) > EXTERNAL_PORTS_MAX {
        request.warn(&format!(
            "spec.externalIPs: ignored because there are more than {EXTERNAL_PORTS_MAX} address and \
             port combinations"
        ));
    }
    let mut ranges = request.server_options().service_cidrs.clone();
    for cidr in request.list_cached("networking.k8s.io", "servicecidrs", "") {
        ranges.extend(service_cidr::ranges(&cidr.tree()?));
    }
    let inside = ranges.iter().find_map(|range| ips.range(range.network()..=range.broadcast()).next());
    if let Some(ip) = inside {
        return Ok(Some(format!("externalIPs: {ip} is in the cluster's Service CIDR")));
    }
    let servers = servers(request).await?;
    if let Some((ip, port)) = servers.iter().find(|(ip, port)| ips.contains(ip) && ports.contains(port)) {
        return Ok(Some(format!("externalIPs: the API server listens on port {port} of {ip}")));
    }
    let written: BTreeSet<String> = ips.iter().map(IpAddr::to_string).collect();
    for node in request.list_cached("", "nodes", "") {
        // Skip parsing nodes whose JSON does not contain any of the addresses.
        let json = node.json.bytes();
        let json = std::str::from_utf8(&json).unwrap_or("");
        if !json.split('"').any(|word| written.contains(word)) {
            continue;
        }
        let tree = node.tree()?;
        let port = agent_port(&tree).filter(|port| ports.contains(port));
        if let Some((ip, port)) = addresses(&tree).find(|own| ips.contains(own)).zip(port) {
            return Ok(Some(format!("externalIPs: node {:?} listens on port {port} of {ip}", node.name)));
        }
    }
    Ok(None)
}

/// Returns a Service's external IPs and TCP ports as separate sets, because there could be millions of pairs.
fn taken_by_service(service: &Value) -> (BTreeSet<IpAddr>, BTreeSet<u64>) {
    let ips = items(service.at("/spec/externalIPs")).filter_map(|ip| ip.as_str()?.parse().ok());
    let ports = items(service.at("/spec/ports")).filter(|port| is_tcp(port));
    (ips.collect(), ports.filter_map(|port| port.get("port")?.as_u64()).collect())
}

fn is_tcp(port: &Value) -> bool {
    matches!(text(port, "/protocol"), "" | "TCP")
}

/// Checks the host ports of the stored pod, which are immutable, against the binding's target node.
async fn binding(request: &Request<'_>, binding: &Value) -> Result<Option<String>, Status> {
    let resource = || api::GroupResource { group: String::new(), resource: "pods".into() };
    let Some(stored) = request.find("", "pods", request.namespace(), request.name()).await? else {
        return Err(Status::not_found(&resource(), request.name()));
    };
    // The cache may still hold an earlier pod with the same name but different ports.
    let uid = api::meta::uid(binding);
    if !uid.is_empty() && uid != stored.uid {
        let why =
            format!("Precondition failed: UID in precondition: {uid}, UID in object meta: {}", stored.uid);
        return Err(Status::conflict(&resource(), request.name(), &why));
    }
    // Skip parsing in the common case of a pod without host ports.
    if std::str::from_utf8(&stored.json.bytes()).is_ok_and(|json| !json.contains("\"hostPort\"")) {
        return Ok(None);
    }
    pod(request, &stored.tree()?, text(binding, "/target/name")).await
}

/// Checks a pod's host ports. Skipped until the node is known, because reserved ports differ between nodes.
async fn pod(request: &Request<'_>, pod: &Value, node: &str) -> Result<Option<String>, Status> {
    let ports = taken_by_pod(pod, "TCP");
    if (ports.is_empty() && taken_by_pod(pod, "UDP").is_empty()) || node.is_empty() {
        return Ok(None);
    }
    let Some(found) = request.find("", "nodes", "", node).await? else { return Ok(None) };
    let tree = found.tree()?;
    if let Some(port) = agent_port(&tree).filter(|port| ports.contains(port)) {
        return Ok(Some(format!("hostPort: node {node:?} listens on port {port}")));
    }
    let servers = servers(request).await?;
    let here: Vec<_> = servers.iter().filter(|(ip, _)| addresses(&tree).any(|own| own == *ip)).collect();
    if let Some((_, port)) = here.iter().find(|(_, port)| ports.contains(port)) {
        return Ok(Some(format!("hostPort: the API server listens on port {port} of node {node:?}")));
    }
    Ok(shadowed_listener(pod, !here.is_empty()).map(|Listener { port, purpose, .. }| {
        format!("hostPort: port {port} of node {node:?} is used for {purpose}")
    }))
}

/// Returns the cluster component's listener, if any, whose traffic the pod would intercept through a host
/// port.
fn shadowed_listener(pod: &Value, is_server: bool) -> Option<&'static Listener> {
    listeners::ALL.iter().find(|listener| {
        let is_here = match listener.scope {
            Scope::Nodes => true,
            Scope::Servers => is_server,
            Scope::Host => false,
        };
        is_here && taken_by_pod(pod, listener.protocol).contains(&u64::from(listener.port))
    })
}

/// Returns the host ports that are forwarded to a pod. Empty for a pod that uses the host network.
fn taken_by_pod(pod: &Value, protocol: &str) -> Vec<u64> {
    if pod.at("/spec/hostNetwork") == Some(&Value::Bool(true)) {
        return Vec::new();
    }
    let containers =
        ["/spec/initContainers", "/spec/containers"].into_iter().flat_map(|list| items(pod.at(list)));
    let ports = containers.flat_map(|container| items(container.get("ports")));
    let ports = ports
        .filter(|port| if is_tcp(port) { protocol == "TCP" } else { text(port, "/protocol") == protocol });
    ports.filter_map(|port| port.get("hostPort")?.as_u64()).filter(|port| *port != 0).collect()
}

/// Returns the addresses and ports of the API servers.
async fn servers(request: &Request<'_>) -> Result<Vec<(IpAddr, u64)>, Status> {
    let found = request.find("discovery.k8s.io", "endpointslices", "default", "kubernetes").await?;
    let Some(slice) = found.map(|slice| slice.tree()).transpose()? else { return Ok(Vec::new()) };
    let ips = items(slice.get("endpoints")).flat_map(|endpoint| items(endpoint.get("addresses")));
    let ips = ips.filter_map(|ip| ip.as_str()?.parse::<IpAddr>().ok());
    // The server Leases list additional addresses, such as the virtual IP.
    let leases = request.list_cached("coordination.k8s.io", "leases", "kube-system");
    let leases = leases.iter().map(|lease| lease.tree()).collect::<Result<Vec<_>, _>>()?;
    let leases: Vec<_> = leases.into_iter().filter_map(|lease| SERVERS.accept(Arc::new(lease))).collect();
    let certified =
        leases.iter().filter_map(|lease| api::meta::annotation(lease, "kontiki.io/certified-addresses"));
    let ips = ips.chain(certified.flat_map(|all| all.split(',')).filter_map(|ip| ip.parse().ok()));
    let ports: Vec<u64> = items(slice.get("ports")).filter_map(|port| port.get("port")?.as_u64()).collect();
    Ok(ips.flat_map(|ip| ports.iter().map(move |port| (ip, *port))).collect())
}

/// Returns the port that the node agent listens on.
fn agent_port(node: &Value) -> Option<u64> {
    node.at("/status/daemonEndpoints/kubeletEndpoint/Port")?.as_u64()
}

fn addresses(node: &Value) -> impl Iterator<Item = IpAddr> {
    items(node.at("/status/addresses")).filter_map(|address| text(address, "/address").parse().ok())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_forwarded_tcp_ports_count_as_claimed() {
        let service = json!({"spec": {"externalIPs": ["10.0.0.1", "fd00::1"], "ports": [
            {"port": 6443}, {"port": 53, "protocol": "UDP"}]}});
        let (v4, v6) = ("10.0.0.1".parse().unwrap(), "fd00::1".parse().unwrap());
        assert_eq!(taken_by_service(&service), ([v4, v6].into(), [6443].into()));
        let mut pod = json!({"spec": {"containers": [{"ports": [
            {"containerPort": 80, "hostPort": 10250}, {"containerPort": 81}, {"hostPort": 53, "protocol": "UDP"}]}]}});
        assert_eq!(taken_by_pod(&pod, "TCP"), [10250]);
        pod["spec"]["hostNetwork"] = json!(true);
        assert!(taken_by_pod(&pod, "TCP").is_empty());
    }

    #[test]
    fn a_host_port_cannot_shadow_a_listener_of_its_machine() {
        for (protocol, port, on_agent_and_server) in [
            ("UDP", 4789, [true, true]),
            ("UDP", 51_822, [true, true]),
            ("TCP", 51_822, [false, false]),
            ("TCP", 2380, [false, true]),
            ("TCP", 22, [false, false]),
        ] {
            let pod =
                json!({"spec": {"containers": [{"ports": [{"hostPort": port, "protocol": protocol}]}]}});
            let refused = [false, true].map(|is_server| shadowed_listener(&pod, is_server).is_some());
            assert_eq!(refused, on_agent_and_server, "{protocol}/{port}");
        }
    }
}
