//! Service defaulting and validation.

mod allocate;
mod dual_stack;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};

use allocate::ServiceClaims;
use api::status::Cause;
use serde_json::{Value, json};

use super::{
    Context, NameRule, Selectable, Strategy,
    claims::Claims,
    endpoints, pod_rules,
    rules::{dns_label, dns_subdomain, items, labels, network, one_of, port, qualified_name, text},
};
use crate::tree::{copy, items_mut, set, set_default, take};

/// The Service strategy.
pub(crate) struct Service;

const NONE: &str = "None";
const RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const TOPOLOGY_MODE: &str = "service.kubernetes.io/topology-mode";
/// The deprecated name of the topology mode annotation.
const TOPOLOGY_HINTS: &str = "service.kubernetes.io/topology-aware-hints";

/// The selectable fields. kube-proxy and the kubelet use `spec.clusterIP` to exclude headless Services.
const FIELDS: &[Selectable] = &[
    Selectable::text("spec.clusterIP", &["spec", "clusterIP"]),
    Selectable::text("spec.type", &["spec", "type"]),
];

impl Strategy for Service {
    fn selectable(&self) -> &'static [Selectable] {
        FIELDS
    }

    fn name_rule(&self) -> NameRule {
        NameRule::Label
    }

    fn defaults(&self, object: &mut Value) {
        set_default(object, &["spec", "sessionAffinity"], "None");
        set_default(object, &["spec", "type"], "ClusterIP");
        match text(object, "/spec/sessionAffinity") {
            "ClientIP" => {
                set_default(object, &["spec", "sessionAffinityConfig", "clientIP", "timeoutSeconds"], 10_800);
            }
            "None" => _ = take(object, &["spec", "sessionAffinityConfig"]),
            _ => {}
        }
        for exposed in items_mut(object, "/spec/ports") {
            set_default(exposed, &["protocol"], "TCP");
            if exposed.get("targetPort").is_none_or(|t| t.as_i64() == Some(0) || t.as_str() == Some(""))
                && let Some(number) = exposed.get("port").cloned()
            {
                set(exposed, &["targetPort"], number);
            }
        }
        if text(object, "/spec/type") != "ExternalName" {
            set_default(object, &["spec", "internalTrafficPolicy"], "Cluster");
        } else if matches!(text(object, "/spec/internalTrafficPolicy"), "Cluster" | "Local") {
            take(object, &["spec", "internalTrafficPolicy"]);
        }
        if is_reachable(object) {
            set_default(object, &["spec", "externalTrafficPolicy"], "Cluster");
        }
        if text(object, "/spec/type") == "LoadBalancer" {
            set_default(object, &["spec", "allocateLoadBalancerNodePorts"], true);
        }
    }

    fn prepare_create(&self, _: Context<'_>, object: &mut Value) {
        set(object, &["status"], json!({"loadBalancer": {}}));
        mirror_addresses(object);
    }

    fn prepare_update(&self, context: Context<'_>, old: &Value, new: &mut Value) {
        drop_type_specific_fields(old, new);
        if text(new, "/spec/type") == "ExternalName" {
            // Copy a remaining `clusterIP` into `clusterIPs`, because that is the field under which
            // validation reports it.
            mirror_addresses(new);
            return;
        }
        if text(old, "/spec/type") != "ExternalName" {
            let omits_families = new.pointer("/spec/ipFamilies").is_none();
            let omits_policy = new.pointer("/spec/ipFamilyPolicy").is_none();
            dual_stack::prepare_update(old, new);
            // A `PreferDualStack` Service gains a family that was added to the cluster, unless the update
            // repeats its families and policy.
            if (omits_families || omits_policy)
                && dual_stack::policy(new) == dual_stack::PREFER_DUAL_STACK
                && dual_stack::is_unchanged(old, new)
            {
                _ = allocate::families(context.options, new);
            }
            // No address determines the families of a headless Service, so they return to their defaults. If the
            // cluster lacks a family, the allocation reports it.
            if omits_families && text(new, "/spec/clusterIP") == NONE {
                take(new, &["spec", "ipFamilies"]);
                _ = allocate::families(context.options, new);
            }
        }
        if has_health_check(new) && new.pointer("/spec/healthCheckNodePort").is_none() {
            copy(old, new, &["spec", "healthCheckNodePort"]);
        }
        keep_node_ports(old, new);
        mirror_addresses(new);
    }

    fn status_defaults(&self, object: &mut Value) {
        for ingress in items_mut(object, "/status/loadBalancer/ingress") {
            if !text(ingress, "/ip").is_empty() {
                set_default(ingress, &["ipMode"], "VIP");
            }
        }
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        validate(object, causes);
    }

    /// In a new Service, protocols may share a node port only if they also share the port.
    fn validate_create(&self, object: &Value, causes: &mut Vec<Cause>) {
        let mut first = BTreeMap::new();
        for (at, exposed) in items(object.pointer("/spec/ports")).enumerate() {
            let Some(number) = node_port(exposed) else { continue };
            let other = *first.entry(number).or_insert(exposed);
            if other["port"] != exposed["port"] && other["protocol"] != exposed["protocol"] {
                let path = format!("spec.ports[{at}].nodePort");
                causes.push(Cause::invalid(path, &number.into(), "provided port is already allocated"));
            }
        }
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        let (before, after) = (text(old, "/spec/type"), text(new, "/spec/type"));
        if before != "ExternalName" && after != "ExternalName" {
            dual_stack::validate_update(old, new, causes);
        }
        let [port_before, port] = [old, new].map(|service| service.pointer("/spec/healthCheckNodePort"));
        if port_before.is_some() && port.is_some() && port_before != port {
            causes.push(Cause::forbidden("spec.healthCheckNodePort", "field is immutable"));
        }
        let class = |object: &Value| object.pointer("/spec/loadBalancerClass").cloned();
        if before == "LoadBalancer" && after == "LoadBalancer" && class(old) != class(new) {
            let bad_value = class(new).unwrap_or_default();
            causes.push(Cause::invalid("spec.loadBalancerClass", &bad_value, "may not change once set"));
        }
    }

    fn warnings(&self, _: Option<&Value>, new: &Value) -> Vec<String> {
        warnings::of(new)
    }

    fn claims(&self) -> Option<&'static dyn Claims> {
        Some(&ServiceClaims)
    }
}

fn is_external(object: &Value) -> bool {
    matches!(text(object, "/spec/type"), "NodePort" | "LoadBalancer")
}

/// Whether the Service needs a `healthCheckNodePort`.
fn has_health_check(object: &Value) -> bool {
    text(object, "/spec/type") == "LoadBalancer" && text(object, "/spec/externalTrafficPolicy") == "Local"
}

/// Whether every port of the Service gets a node port, even if it requests none.
fn allocates_node_ports(object: &Value) -> bool {
    is_external(object) && object["spec"]["allocateLoadBalancerNodePorts"] != false
}

/// Whether the Service is accessible from outside the cluster.
fn is_reachable(object: &Value) -> bool {
    let has_own = || items(object.pointer("/spec/externalIPs")).next().is_some();
    is_external(object) || text(object, "/spec/type") == "ClusterIP" && has_own()
}

/// Derives `clusterIPs` from `clusterIP`. A client that sets the list must set both.
fn mirror_addresses(object: &mut Value) {
    let single = object.pointer("/spec/clusterIP").filter(|ip| ip.as_str() != Some("")).cloned();
    if let Some(single) = single.filter(|_| object.pointer("/spec/clusterIPs/0").is_none()) {
        set(object, &["spec", "clusterIPs"], json!([single]));
    }
}

/// Clears fields that no longer apply after a type change. Fields that the client also modified are kept, so
/// that validation reports them.
fn drop_type_specific_fields(old: &Value, new: &mut Value) {
    const ADDRESSES: &[&str] =
        &["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy", "internalTrafficPolicy"];
    const POLICY: &[&str] = &["externalTrafficPolicy"];
    const BALANCED: &[&str] = &["allocateLoadBalancerNodePorts", "loadBalancerClass", "healthCheckNodePort"];
    let kind = text(new, "/spec/type").to_owned();
    let useless = [
        (kind == "ExternalName", ADDRESSES),
        (!is_reachable(new), POLICY),
        (kind != "LoadBalancer", BALANCED),
    ];
    for field in useless.into_iter().filter(|(is_useless, _)| *is_useless).flat_map(|(_, fields)| fields) {
        let pointer = format!("/spec/{field}");
        if new.pointer(&pointer) == old.pointer(&pointer) {
            take(new, &["spec", field]);
        }
    }
    let is_local = |service: &Value| text(service, "/spec/externalTrafficPolicy") == "Local";
    let health = "/spec/healthCheckNodePort";
    if is_local(old) && !is_local(new) && new.pointer(health) == old.pointer(health) {
        take(new, &["spec", "healthCheckNodePort"]);
    }
    let numbers = |service: &Value| -> BTreeSet<i64> {
        items(service.pointer("/spec/ports")).filter_map(node_port).collect()
    };
    if is_external(old) && !is_external(new) && numbers(new).is_subset(&numbers(old)) {
        items_mut(new, "/spec/ports").for_each(|exposed| _ = take(exposed, &["nodePort"]));
    }
    if kind != "LoadBalancer" {
        set(new, &["status", "loadBalancer"], json!({}));
    }
}

fn node_port(exposed: &Value) -> Option<i64> {
    exposed.get("nodePort").and_then(Value::as_i64).filter(|number| *number != 0)
}

/// Fills in an omitted node port from the old port with the same name, unless the update assigns it to
/// another port.
fn keep_node_ports(old: &Value, new: &mut Value) {
    if !allocates_node_ports(old) || !allocates_node_ports(new) {
        return;
    }
    let taken: BTreeSet<i64> = items(new.pointer("/spec/ports")).filter_map(node_port).collect();
    for exposed in items_mut(new, "/spec/ports").filter(|exposed| node_port(exposed).is_none()) {
        let mut before = items(old.pointer("/spec/ports"));
        let before = before.find(|other| text(other, "/name") == text(exposed, "/name"));
        if let Some(number) = before.and_then(node_port).filter(|number| !taken.contains(number)) {
            set(exposed, &["nodePort"], number);
        }
    }
}

fn validate(object: &Value, causes: &mut Vec<Cause>) {
    let kind = text(object, "/spec/type");
    let at = |field: &str| object.pointer(&format!("/spec/{field}"));
    let headless = text(object, "/spec/clusterIP") == NONE;
    if items(at("ports")).next().is_none() && !headless && kind != "ExternalName" {
        causes.push(Cause::required("spec.ports", ""));
    }
    if headless && is_external(object) {
        let why = format!("may not be set to 'None' for {kind} services");
        causes.push(Cause::invalid("spec.clusterIPs[0]", &NONE.into(), &why));
    }
    if kind == "ExternalName" {
        external_name(object, causes);
    }
    ports(object, causes);
    labels("spec.selector", at("selector"), causes);
    one_of("spec.sessionAffinity", at("sessionAffinity"), &["ClientIP", "None"], causes);
    if text(object, "/spec/sessionAffinity") == "ClientIP" {
        let timeout = at("sessionAffinityConfig/clientIP/timeoutSeconds").unwrap_or(&Value::Null);
        if !timeout.as_i64().is_some_and(|seconds| (1..=AFFINITY_SECONDS_MAX).contains(&seconds)) {
            let why = format!("must be greater than 0 and less than {AFFINITY_SECONDS_MAX}");
            causes.push(Cause::invalid("spec.sessionAffinityConfig.clientIP.timeoutSeconds", timeout, &why));
        }
    }
    if kind != "ExternalName" {
        let known = causes.len();
        addresses(object, causes);
        if causes.len() == known {
            dual_stack::validate(object, causes);
        }
    }
    for (at, address) in items(at("externalIPs")).enumerate() {
        if let Some(why) = endpoints::address_error(address.as_str().unwrap_or("")) {
            causes.push(Cause::invalid(format!("spec.externalIPs[{at}]"), address, why));
        }
    }
    one_of("spec.type", at("type"), &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"], causes);
    unique_ports(object, kind, causes);
    balancer(object, kind, causes);
    policies(object, causes);
}

/// Maximum session affinity timeout in seconds (one day).
const AFFINITY_SECONDS_MAX: i64 = 86_400;

fn external_name(object: &Value, causes: &mut Vec<Cause>) {
    for field in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
        if object["spec"].get(field).is_some() {
            let why = "may not be set for ExternalName services";
            causes.push(Cause::forbidden(format!("spec.{field}"), why));
        }
    }
    let name = text(object, "/spec/externalName");
    dns_subdomain("spec.externalName", &name.strip_suffix('.').unwrap_or(name).into(), causes);
}

fn addresses(object: &Value, causes: &mut Vec<Cause>) {
    const PATH: &str = "spec.clusterIPs";
    let list = object.pointer("/spec/clusterIPs").unwrap_or(&Value::Null);
    let all: Vec<&str> = items(Some(list)).map(|address| address.as_str().unwrap_or("")).collect();
    let first = text(object, "/spec/clusterIP");
    match all.first() {
        None if !first.is_empty() => causes.push(Cause::required(PATH, "")),
        Some(_) if first.is_empty() => {
            causes.push(Cause::invalid(PATH, list, "must be empty when `clusterIP` is not specified"));
        }
        Some(other) if *other != first => {
            causes.push(Cause::invalid(PATH, list, "first value must match `clusterIP`"));
        }
        _ => {}
    }
    let families: Vec<&str> = items(object.pointer("/spec/ipFamilies")).filter_map(Value::as_str).collect();
    for (at, family) in families.iter().enumerate() {
        let path = format!("spec.ipFamilies[{at}]");
        one_of(&path, Some(&(*family).into()), &["IPv4", "IPv6"], causes);
        if families[..at].contains(family) {
            causes.push(Cause::duplicate(path, &(*family).into()));
        }
    }
    let policies = ["PreferDualStack", "RequireDualStack", "SingleStack"];
    one_of("spec.ipFamilyPolicy", object.pointer("/spec/ipFamilyPolicy"), &policies, causes);
    let before = causes.len();
    if all.len() > 1 && all[0] == NONE {
        causes.push(Cause::invalid(PATH, list, "'None' must be the first and only value"));
    }
    let given = || all.iter().enumerate().filter(|(at, address)| *at > 0 || **address != NONE);
    for (at, address) in given() {
        super::rules::address(&format!("{PATH}[{at}]"), &(*address).into(), causes);
    }
    let is_wrong = causes.len() > before;
    if all.len() > 2 {
        causes.push(Cause::invalid(PATH, list, "may only hold up to 2 values"));
    }
    if is_wrong {
        return;
    }
    let is_v6 = |address: &str| address.contains(':');
    if all.len() > 1 && is_v6(all[0]) == is_v6(all[1]) {
        causes.push(Cause::invalid(PATH, list, "may specify no more than one IP for each IP family"));
    }
    for ((at, address), family) in given().zip(&families) {
        if (*family == "IPv6") != is_v6(address) {
            let why = format!("expected an {family} value as indicated by `ipFamilies[{at}]`");
            causes.push(Cause::invalid(format!("{PATH}[{at}]"), &(*address).into(), &why));
        }
    }
}

fn ports(object: &Value, causes: &mut Vec<Cause>) {
    let all: Vec<_> = items(object.pointer("/spec/ports")).collect();
    let mut names = BTreeSet::new();
    for (at, exposed) in all.iter().enumerate() {
        let path = format!("spec.ports[{at}]");
        let name = exposed.get("name").unwrap_or(&Value::Null);
        match name.as_str().unwrap_or("") {
            "" if all.len() > 1 => causes.push(Cause::required(format!("{path}.name"), "")),
            "" => {}
            text => {
                dns_label(&format!("{path}.name"), name, causes);
                if !names.insert(text) {
                    causes.push(Cause::duplicate(format!("{path}.name"), name));
                }
            }
        }
        port(&format!("{path}.port"), exposed.get("port"), causes);
        one_of(&format!("{path}.protocol"), exposed.get("protocol"), &["SCTP", "TCP", "UDP"], causes);
        let target = exposed.get("targetPort").unwrap_or(&Value::Null);
        pod_rules::number_or_name(&format!("{path}.targetPort"), target, causes);
        if let Some(protocol) = exposed.get("appProtocol").and_then(Value::as_str) {
            qualified_name(&format!("{path}.appProtocol"), protocol, causes);
        }
    }
}

fn unique_ports(object: &Value, kind: &str, causes: &mut Vec<Cause>) {
    let all = || items(object.pointer("/spec/ports")).enumerate();
    for (at, _) in all().filter(|(_, exposed)| kind == "ClusterIP" && node_port(exposed).is_some()) {
        let why = "may not be used when `type` is 'ClusterIP'";
        causes.push(Cause::forbidden(format!("spec.ports[{at}].nodePort"), why));
    }
    let mut taken = BTreeSet::new();
    for (at, exposed) in all() {
        if let Some(number) = node_port(exposed)
            && !taken.insert((text(exposed, "/protocol"), number))
        {
            causes.push(Cause::duplicate(format!("spec.ports[{at}].nodePort"), &number.into()));
        }
    }
    let mut taken = BTreeSet::new();
    for (at, exposed) in all() {
        let (protocol, number) = (text(exposed, "/protocol"), exposed.get("port").and_then(Value::as_i64));
        if !taken.insert((protocol, number)) {
            let bad_value = json!({"port": exposed["port"], "protocol": protocol});
            causes.push(Cause::duplicate(format!("spec.ports[{at}]"), &bad_value));
        }
    }
}

fn balancer(object: &Value, kind: &str, causes: &mut Vec<Cause>) {
    const RANGES: &str = "spec.LoadBalancerSourceRanges";
    const ONLY: &str = "may only be used when `type` is 'LoadBalancer'";
    let at = |field: &str| object.pointer(&format!("/spec/{field}"));
    let is_balanced = kind == "LoadBalancer";
    let ranges = at("loadBalancerSourceRanges");
    if !is_balanced && items(ranges).next().is_some() {
        causes.push(Cause::forbidden(RANGES, ONLY));
    }
    for (at, range) in items(ranges).enumerate() {
        network(&format!("{RANGES}[{at}]"), &range.as_str().unwrap_or("").trim().into(), causes);
    }
    if let Some(listed) = api::meta::annotation(object, RANGES_ANNOTATION).filter(|_| ranges.is_none()) {
        let path = format!("metadata.annotations[{RANGES_ANNOTATION}]");
        if !is_balanced {
            causes.push(Cause::forbidden(path.as_str(), ONLY));
        }
        for range in listed.split(',').filter(|_| !listed.trim().is_empty()) {
            network(&path, &range.trim().into(), causes);
        }
    }
    if !is_balanced && at("allocateLoadBalancerNodePorts").is_some() {
        causes.push(Cause::forbidden("spec.allocateLoadBalancerNodePorts", ONLY));
    }
    match at("loadBalancerClass").and_then(Value::as_str) {
        Some(class) if is_balanced => qualified_name("spec.loadBalancerClass", class, causes),
        Some(_) => causes.push(Cause::forbidden("spec.loadBalancerClass", ONLY)),
        None => {}
    }
}

fn policies(object: &Value, causes: &mut Vec<Cause>) {
    let at = |field: &str| object.pointer(&format!("/spec/{field}"));
    match at("externalTrafficPolicy") {
        Some(policy) if !is_reachable(object) => {
            let why = "may only be set for externally-accessible services";
            causes.push(Cause::invalid("spec.externalTrafficPolicy", policy, why));
        }
        policy => one_of("spec.externalTrafficPolicy", policy, &["Cluster", "Local"], causes),
    }
    if let Some(number) = at("healthCheckNodePort").filter(|number| number.as_i64() != Some(0)) {
        if has_health_check(object) {
            port("spec.healthCheckNodePort", Some(number), causes);
        } else {
            let why = "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'";
            causes.push(Cause::invalid("spec.healthCheckNodePort", number, why));
        }
    }
    if let [Some(mode), Some(hints)] =
        [TOPOLOGY_MODE, TOPOLOGY_HINTS].map(|key| api::meta::annotation(object, key))
        && mode != hints
    {
        let why = format!("must match annotations[{TOPOLOGY_HINTS}] when both are specified");
        causes.push(Cause::invalid(format!("metadata.annotations[{TOPOLOGY_MODE}]"), &mode.into(), &why));
    }
    one_of("spec.internalTrafficPolicy", at("internalTrafficPolicy"), &["Cluster", "Local"], causes);
    let distributions = ["PreferClose", "PreferSameZone", "PreferSameNode"];
    if let Some(wanted) = at("trafficDistribution").filter(|w| !distributions.iter().any(|d| *w == d)) {
        causes.push(Cause::not_supported("spec.trafficDistribution", wanted, &distributions));
    }
}
