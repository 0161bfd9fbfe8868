//! Tables for Services and other networking resources.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{
    AGE, Column, NAME, Row, Tables,
    cell::{self, items, number, text},
    text as column, wide,
};

pub(super) const TABLES: Tables = &[
    ("", "services", SERVICES),
    ("", "endpoints", ENDPOINTS),
    ("discovery.k8s.io", "endpointslices", ENDPOINT_SLICES),
    ("networking.k8s.io", "ingresses", INGRESSES),
    ("networking.k8s.io", "ingressclasses", INGRESS_CLASSES),
    ("networking.k8s.io", "networkpolicies", NETWORK_POLICIES),
    ("networking.k8s.io", "ipaddresses", IP_ADDRESSES),
    ("networking.k8s.io", "servicecidrs", SERVICE_CIDRS),
];

const SERVICES: &[Column] = &[
    NAME,
    column("Type", "How the service is exposed.", |row| text(row.object, "/spec/type").into()),
    column("Cluster-IP", "The address inside the cluster.", |row| {
        let first = text(row.object, "/spec/clusterIPs/0");
        cell::or_none(if first.is_empty() { text(row.object, "/spec/clusterIP") } else { first }).into()
    }),
    column("External-IP", "The external addresses.", |row| external_ip(row.object).into()),
    column("Port(s)", "Ports, with their node ports.", |row| ports(row.object).into()),
    AGE,
    wide("Selector", "Labels of the pods behind the service.", |row| {
        cell::labels(row.object.pointer("/spec/selector")).into()
    }),
];

fn external_ip(service: &Value) -> String {
    let external: Vec<&str> = items(service, "/spec/externalIPs").filter_map(Value::as_str).collect();
    match text(service, "/spec/type") {
        "ExternalName" => text(service, "/spec/externalName").to_owned(),
        "LoadBalancer" => {
            let mut all = load_balancer_addresses(service);
            all.extend(external);
            if all.is_empty() { "<pending>".into() } else { all.join(",") }
        }
        _ if external.is_empty() => cell::NONE.into(),
        _ => external.join(","),
    }
}

/// Returns the IP address or else the host name of each load balancer, sorted and without duplicates.
fn load_balancer_addresses(object: &Value) -> Vec<&str> {
    let addresses = items(object, "/status/loadBalancer/ingress").filter_map(|entry| {
        [text(entry, "/ip"), text(entry, "/hostname")].into_iter().find(|a| !a.is_empty())
    });
    addresses.collect::<BTreeSet<_>>().into_iter().collect()
}

fn ports(service: &Value) -> String {
    let port = |port: &Value| {
        let (number, node) = (number(port, "/port"), number(port, "/nodePort"));
        let protocol = text(port, "/protocol");
        if node > 0 { format!("{number}:{node}/{protocol}") } else { format!("{number}/{protocol}") }
    };
    let all: Vec<String> = items(service, "/spec/ports").map(port).collect();
    if all.is_empty() { cell::NONE.into() } else { all.join(",") }
}

const ENDPOINTS: &[Column] =
    &[NAME, column("Endpoints", "Addresses with their ports.", |row| endpoints(row.object).into()), AGE];

fn endpoints(object: &Value) -> String {
    if items(object, "/subsets").next().is_none() {
        return cell::NONE.into();
    }
    let mut all = Vec::new();
    for subset in items(object, "/subsets") {
        let addresses = || items(subset, "/addresses").map(|a| text(a, "/ip"));
        if items(subset, "/ports").next().is_none() {
            all.extend(addresses().map(str::to_owned));
        }
        for port in items(subset, "/ports") {
            all.extend(addresses().map(|ip| join_host_port(ip, number(port, "/port"))));
        }
    }
    cell::join_truncated(&all)
}

fn join_host_port(ip: &str, port: i64) -> String {
    if ip.contains(':') { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") }
}

const ENDPOINT_SLICES: &[Column] = &[
    NAME,
    column("AddressType", "Family of the addresses.", |row| text(row.object, "/addressType").into()),
    column("Ports", "Ports of every endpoint.", |row| {
        let port = |p: &Value| match p.get("port").filter(|n| !n.is_null()) {
            Some(number) => number.to_string(),
            None => text(p, "/name").to_owned(),
        };
        let all: Vec<String> = items(row.object, "/ports").map(port).collect();
        truncated_or_unset(&all)
    }),
    column("Endpoints", "Addresses.", |row| {
        let all = items(row.object, "/endpoints").flat_map(|e| items(e, "/addresses"));
        let all: Vec<String> = all.filter_map(Value::as_str).map(str::to_owned).collect();
        truncated_or_unset(&all)
    }),
    AGE,
];

fn truncated_or_unset(list: &[String]) -> Value {
    let joined = cell::join_truncated(list);
    if joined.is_empty() { cell::UNSET.into() } else { joined.into() }
}

const INGRESSES: &[Column] = &[
    NAME,
    column("Class", "The IngressClass.", |row| {
        cell::or_none(text(row.object, "/spec/ingressClassName")).into()
    }),
    column("Hosts", "Hosts the rules are for.", |row| hosts(row.object).into()),
    column("Address", "The load balancer addresses.", |row| {
        load_balancer_addresses(row.object).join(",").into()
    }),
    column("Ports", "The ports of the Ingress.", |row| match items(row.object, "/spec/tls").next() {
        Some(_) => "80, 443".into(),
        None => "80".into(),
    }),
    AGE,
];

/// Returns the first hosts of an Ingress. The count of the others includes rules without a host.
fn hosts(ingress: &Value) -> String {
    let mut rules = items(ingress, "/spec/rules");
    let count = rules.len();
    let named = rules.by_ref().map(|rule| text(rule, "/host")).filter(|host| !host.is_empty());
    let shown = named.take(cell::SHOWN_MAX).collect::<Vec<_>>().join(",");
    match rules.next() {
        Some(_) => format!("{shown} + {} more...", count - cell::SHOWN_MAX),
        None if shown.is_empty() => "*".into(),
        None => shown,
    }
}

const INGRESS_CLASSES: &[Column] = &[
    Column { cell: |row| cell::class_name(row, &["ingressclass.kubernetes.io/is-default-class"]), ..NAME },
    column("Controller", "The controller that implements this class.", |row| {
        text(row.object, "/spec/controller").into()
    }),
    column("Parameters", "A reference to additional controller configuration.", |row| {
        let of = |field: &str| text(row.object, &format!("/spec/parameters/{field}")).to_owned();
        let (group, kind, name) = (of("apiGroup"), of("kind"), of("name"));
        match (name.is_empty(), group.is_empty()) {
            (true, _) => cell::NONE.into(),
            (false, true) => format!("{kind}/{name}").into(),
            (false, false) => format!("{kind}.{group}/{name}").into(),
        }
    }),
    AGE,
];

const NETWORK_POLICIES: &[Column] = &[
    NAME,
    column("Pod-Selector", "The pods that the policy applies to.", |row| {
        cell::selector(row.object.pointer("/spec/podSelector")).into()
    }),
    AGE,
];

const IP_ADDRESSES: &[Column] = &[
    NAME,
    column("ParentRef", "The object that owns the address.", |row: Row<'_>| {
        let of = |field: &str| text(row.object, &format!("/spec/parentRef/{field}")).to_owned();
        let (group, resource, namespace, name) = (of("group"), of("resource"), of("namespace"), of("name"));
        let resource = if group.is_empty() { resource } else { format!("{resource}.{group}") };
        let place = if namespace.is_empty() { name } else { format!("{namespace}/{name}") };
        format!("{}/{place}", resource.to_lowercase()).into()
    }),
];

const SERVICE_CIDRS: &[Column] = &[
    NAME,
    column("CIDRs", "The IP ranges for Services.", |row| {
        items(row.object, "/spec/cidrs").filter_map(Value::as_str).collect::<Vec<_>>().join(",").into()
    }),
    AGE,
];
