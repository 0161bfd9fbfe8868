//! Ingresses and NetworkPolicies.
//!
//! Validation rules and messages follow upstream's `pkg/apis/networking/validation` (v1.36).

use api::status::Cause;
use ipnet::IpNet;
use serde_json::{Value, json};

use super::{
    Context, NameRule, Strategy, pod_rules,
    rules::{self, items, name_faults, one_of, text},
};
use crate::tree::{items_mut, set, set_default};

/// The Ingress strategy.
pub(crate) struct Ingress;
/// The NetworkPolicy strategy.
pub(crate) struct NetworkPolicy;

/// The legacy annotation replaced by `ingressClassName`.
const CLASS: &str = "kubernetes.io/ingress.class";

impl Strategy for Ingress {
    fn prepare_create(&self, _: Context<'_>, object: &mut Value) {
        set(object, &["status"], json!({"loadBalancer": {}}));
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let at = |field: &str| object.pointer(&format!("/spec/{field}"));
        if items(at("rules")).next().is_none() && at("defaultBackend").is_none() {
            let why = "either `defaultBackend` or `rules` must be specified";
            causes.push(Cause::invalid("spec", &Value::Null, why));
        }
        if let Some(service) = at("defaultBackend") {
            backend("spec.defaultBackend", service, causes);
        }
        for (at, rule) in items(at("rules")).enumerate() {
            let path = format!("spec.rules[{at}]");
            let name = text(rule, "/host");
            if name.parse::<std::net::IpAddr>().is_ok() {
                let why = "must be a DNS name, not an IP address";
                causes.push(Cause::invalid(format!("{path}.host"), &name.into(), why));
            }
            if !name.is_empty() {
                host(&format!("{path}.host"), name, causes);
            }
            let Some(http) = rule.get("http") else { continue };
            if items(http.get("paths")).next().is_none() {
                causes.push(Cause::required(format!("{path}.http.paths"), ""));
            }
            for (at, one) in items(http.get("paths")).enumerate() {
                validate_http_path(&format!("{path}.http.paths[{at}]"), one, causes);
            }
        }
        for (at, tls) in items(at("tls")).enumerate() {
            for (index, name) in items(tls.get("hosts")).enumerate() {
                let path = format!("spec.tls[{at}].hosts[{index}]");
                host(&path, name.as_str().unwrap_or(""), causes);
            }
            if let Some(name) = tls.get("secretName").filter(|name| name.as_str() != Some("")) {
                rules::subdomain(&format!("spec.tls[{at}].secretName"), name, causes);
            }
        }
        if let Some(class) = at("ingressClassName") {
            rules::subdomain("spec.ingressClassName", class, causes);
        }
    }

    fn warnings(&self, old: Option<&Value>, new: &Value) -> Vec<String> {
        let is_by_annotation =
            api::meta::annotation(new, CLASS).is_some() && new["spec"]["ingressClassName"].is_null();
        let warning =
            || format!("annotation {CLASS:?} is deprecated, please use 'spec.ingressClassName' instead");
        (old.is_none() && is_by_annotation).then(warning).into_iter().collect()
    }

    fn validate_create(&self, object: &Value, causes: &mut Vec<Cause>) {
        let class = object.pointer("/spec/ingressClassName").and_then(Value::as_str);
        if let (Some(old), Some(new)) = (api::meta::annotation(object, CLASS), class)
            && old != new
        {
            let why = "must match `ingressClassName` when both are specified";
            causes.push(Cause::invalid(format!("annotations.{CLASS}"), &old.into(), why));
        }
    }
}

/// Validates a hostname, which may start with a `*.` wildcard.
fn host(path: &str, name: &str, causes: &mut Vec<Cause>) {
    if !name.contains('*') {
        return rules::subdomain(path, &name.into(), causes);
    }
    if name.strip_prefix("*.").is_none_or(|rest| !name_faults(NameRule::Subdomain, rest).is_empty()) {
        let why = "a wildcard DNS-1123 subdomain must start with '*.', followed by a valid DNS subdomain, which must consist of lower case alphanumeric characters, '-' or '.' and end with an alphanumeric character (e.g. '*.example.com', regex used for validation is '\\*\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";
        causes.push(Cause::invalid(path, &name.into(), why));
    }
}

fn validate_http_path(path: &str, one: &Value, causes: &mut Vec<Cause>) {
    const INSIDE: [&str; 5] = ["//", "/./", "/../", "%2f", "%2F"];
    const AT_THE_END: [&str; 2] = ["/..", "/."];
    let (target, kind) = (text(one, "/path"), text(one, "/pathType"));
    let mut invalid = |why: &str| causes.push(Cause::invalid(format!("{path}.path"), &target.into(), why));
    match kind {
        "" => return causes.push(Cause::required(format!("{path}.pathType"), "pathType must be specified")),
        "Exact" | "Prefix" => {
            if !target.starts_with('/') {
                invalid("must be an absolute path");
            }
            for part in INSIDE.iter().filter(|part| target.contains(**part)) {
                invalid(&format!("must not contain '{part}'"));
            }
            for end in AT_THE_END.iter().filter(|end| target.ends_with(**end)) {
                invalid(&format!("cannot end with '{end}'"));
            }
        }
        "ImplementationSpecific" => {
            if !target.is_empty() && !target.starts_with('/') {
                invalid("must be an absolute path");
            }
        }
        _ => {
            let kinds = ["Exact", "ImplementationSpecific", "Prefix"];
            one_of(&format!("{path}.pathType"), one.get("pathType"), &kinds, causes);
        }
    }
    backend(&format!("{path}.backend"), one.get("backend").unwrap_or(&Value::Null), causes);
}

fn backend(path: &str, backend: &Value, causes: &mut Vec<Cause>) {
    let invalid = |why: &str| Cause::invalid(path, &"".into(), why);
    match (backend.get("resource"), backend.get("service")) {
        (Some(_), Some(_)) => causes.push(invalid("cannot set both resource and service backends")),
        (None, None) => causes.push(invalid("resource or service backend is required")),
        (Some(_), None) => {}
        (None, Some(service)) => {
            let name = service.get("name").unwrap_or(&Value::Null);
            rules::dns_label(&format!("{path}.service.name"), name, causes);
            let (name, number) = (text(service, "/port/name"), service.pointer("/port/number"));
            match (name.is_empty(), number.filter(|number| number.as_i64() != Some(0))) {
                (false, Some(_)) => causes.push(invalid("cannot set both port name & port number")),
                (true, None) => causes.push(Cause::required(path, "port name or number is required")),
                (false, None) => {
                    pod_rules::port_name(&format!("{path}.service.port.name"), &name.into(), causes);
                }
                (true, number) => rules::port(&format!("{path}.service.port.number"), number, causes),
            }
        }
    }
}

const SIDES: [(&str, &str); 2] = [("ingress", "from"), ("egress", "to")];

impl Strategy for NetworkPolicy {
    fn warnings(&self, _: Option<&Value>, new: &Value) -> Vec<String> {
        const BLOCKS: [&str; 4] = [
            "spec.ingress.*.from.*.ipBlock.cidr",
            "spec.ingress.*.from.*.ipBlock.except.*",
            "spec.egress.*.to.*.ipBlock.cidr",
            "spec.egress.*.to.*.ipBlock.except.*",
        ];
        super::warnings::of_addresses(new, &BLOCKS)
    }

    fn defaults(&self, object: &mut Value) {
        if items(object.pointer("/spec/policyTypes")).next().is_none()
            && object.get("spec").is_some_and(Value::is_object)
        {
            let has_egress = items(object.pointer("/spec/egress")).next().is_some();
            let types = if has_egress { json!(["Ingress", "Egress"]) } else { json!(["Ingress"]) };
            set(object, &["spec", "policyTypes"], types);
        }
        for (side, _) in SIDES {
            for rule in items_mut(object, &format!("/spec/{side}")) {
                items_mut(rule, "/ports").for_each(|port| set_default(port, &["protocol"], "TCP"));
            }
        }
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let at = |field: &str| object.pointer(&format!("/spec/{field}"));
        rules::selector("spec.podSelector", at("podSelector"), causes);
        for (side, peers) in SIDES {
            for (at, rule) in items(at(side)).enumerate() {
                let path = format!("spec.{side}[{at}]");
                for (at, port) in items(rule.get("ports")).enumerate() {
                    policy_port(&format!("{path}.ports[{at}]"), port, causes);
                }
                for (at, one) in items(rule.get(peers)).enumerate() {
                    peer(&format!("{path}.{peers}[{at}]"), one, causes);
                }
            }
        }
        let types = at("policyTypes");
        if items(types).count() > 2 {
            let why = "may not specify more than two policyTypes";
            return causes.push(Cause::invalid("spec.policyTypes", types.unwrap_or(&Value::Null), why));
        }
        for (at, kind) in items(types).enumerate().filter(|(_, kind)| *kind != "Ingress" && *kind != "Egress")
        {
            causes.push(Cause::not_supported(
                format!("spec.policyTypes[{at}]"),
                kind,
                &["Ingress", "Egress"],
            ));
        }
    }
}

fn policy_port(path: &str, of: &Value, causes: &mut Vec<Cause>) {
    let protocols = ["TCP", "UDP", "SCTP"];
    if let Some(protocol) = of.get("protocol").filter(|given| !protocols.iter().any(|known| *given == known))
    {
        causes.push(Cause::not_supported(format!("{path}.protocol"), protocol, &protocols));
    }
    let (port, end, last) = (of.get("port"), of.get("endPort"), format!("{path}.endPort"));
    let why = match port {
        None => "may not be specified when `port` is not specified",
        Some(Value::String(_)) => "may not be specified when `port` is non-numeric",
        Some(_) => "",
    };
    if let Some(port) = port {
        pod_rules::number_or_name(&format!("{path}.port"), port, causes);
    }
    let Some(end) = end else { return };
    if !why.is_empty() {
        return causes.push(Cause::invalid(last, end, why));
    }
    if end.as_i64() < port.and_then(Value::as_i64) {
        let why = "must be greater than or equal to `port`";
        causes.push(Cause::invalid(last.as_str(), port.unwrap_or(&Value::Null), why));
    }
    rules::port(&last, Some(end), causes);
}

fn peer(path: &str, peer: &Value, causes: &mut Vec<Cause>) {
    let selectors = ["podSelector", "namespaceSelector"];
    for field in selectors {
        rules::selector(&format!("{path}.{field}"), peer.get(field), causes);
    }
    let selects = selectors.iter().any(|field| peer.get(*field).is_some());
    let Some(block) = peer.get("ipBlock") else {
        if !selects {
            causes.push(Cause::required(path, "must specify a peer"));
        }
        return;
    };
    let path_of = |field: &str| format!("{path}.ipBlock.{field}");
    match text(block, "/cidr") {
        "" => causes.push(Cause::required(path_of("cidr"), "")),
        range => {
            rules::network(&path_of("cidr"), &range.into(), causes);
            let all = range.parse::<IpNet>().ok();
            for (at, except) in items(block.get("except")).enumerate() {
                let path = format!("{}[{at}]", path_of("except"));
                rules::network(&path, except, causes);
                let part = except.as_str().and_then(|part| part.parse::<IpNet>().ok());
                if let (Some(all), Some(part)) = (all, part)
                    && (!all.contains(&part) || all.prefix_len() >= part.prefix_len())
                {
                    causes.push(Cause::invalid(path, except, "must be a strict subset of `cidr`"));
                }
            }
        }
    }
    if selects {
        causes.push(Cause::forbidden(path, "may not specify both ipBlock and another peer"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported(strategy: &dyn Strategy, mut object: Value) -> String {
        let mut causes = Vec::new();
        strategy.defaults(&mut object);
        strategy.validate(&object, &mut causes);
        causes.iter().map(|c| format!("{}: {}", c.field, c.message)).collect::<Vec<_>>().join("; ")
    }

    #[test]
    fn ingress_rules_and_backends_are_validated() {
        let rule =
            |host: &str, path: Value| json!({"spec": {"rules": [{"host": host, "http": {"paths": [path]}}]}});
        let path = |path: &str, kind: &str| {
            json!({"path": path, "pathType": kind,
            "backend": {"service": {"name": "s", "port": {"number": 80}}}})
        };
        for (object, fault) in [
            (rule("*.example.com", path("/", "Prefix")), ""),
            (
                rule("1.2.3.4", path("/", "Prefix")),
                "spec.rules[0].host: Invalid value: \"1.2.3.4\": must be a DNS name, not an IP address",
            ),
            (
                rule("a", path("/a//b", "Exact")),
                "spec.rules[0].http.paths[0].path: Invalid value: \"/a//b\": must not contain '//'",
            ),
            (rule("a", path("", "ImplementationSpecific")), ""),
            (
                json!({"spec": {"defaultBackend": {"service": {"name": "s", "port": {}}}}}),
                "spec.defaultBackend: Required value: port name or number is required",
            ),
            (
                json!({"spec": {}}),
                "spec: Invalid value: null: either `defaultBackend` or `rules` must be specified",
            ),
        ] {
            assert_eq!(reported(&Ingress, object), fault);
        }
    }

    #[test]
    fn a_network_policy_names_peers_and_ports() {
        let from = |peer: Value| json!({"spec": {"podSelector": {}, "ingress": [{"from": [peer]}]}});
        let port = |port: Value| json!({"spec": {"podSelector": {}, "egress": [{"ports": [port]}]}});
        for (object, fault) in [
            (from(json!({"podSelector": {}, "namespaceSelector": {}})), ""),
            (from(json!({})), "spec.ingress[0].from[0]: Required value: must specify a peer"),
            (
                from(json!({"ipBlock": {"cidr": "10.0.0.0/8", "except": ["11.0.0.0/16"]}})),
                "spec.ingress[0].from[0].ipBlock.except[0]: Invalid value: \"11.0.0.0/16\": must be a strict subset of `cidr`",
            ),
            (port(json!({"port": 1, "endPort": 5})), ""),
            (
                port(json!({"port": "http", "endPort": 5})),
                "spec.egress[0].ports[0].endPort: Invalid value: 5: may not be specified when `port` is non-numeric",
            ),
        ] {
            assert_eq!(reported(&NetworkPolicy, object), fault);
        }
        let mut policy = port(json!({"port": 1}));
        NetworkPolicy.defaults(&mut policy);
        assert_eq!(policy["spec"]["policyTypes"], json!(["Ingress", "Egress"]));
        assert_eq!(policy["spec"]["egress"][0]["ports"][0]["protocol"], "TCP");
    }
}
