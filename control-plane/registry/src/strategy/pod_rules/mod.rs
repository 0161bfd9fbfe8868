//! Validation of pod specs.
//!
//! Applies to both pods and pod templates.
//!
//! Rules, their order and their messages follow `pkg/apis/core/validation` (v1.36). Single-field rules are in
//! `fields`.

/// Formats the path of a field below `parent`. If `parent` is empty, returns an empty string without
/// allocating; see [`check`].
macro_rules! subpath {
    ($parent:ident, $rest:literal) => {
        if $parent.is_empty() { String::new() } else { format!("{}{}", $parent, format_args!($rest)) }
    };
}

pub(super) mod annotations;
mod container;
mod environment;
mod handler;
mod placement;
mod resources;
mod security;
mod system;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use api::{pointer::Pointer as _, status::Cause};
use serde_json::Value;

use super::rules::{self, dns_label, dns_subdomain, items, text};

pub(super) use container::{changed_images, port_name};
pub(super) use handler::number_or_name;
pub(super) use placement::{node_selector, tolerations};
pub(super) use resources::{container_resource, may_overcommit, overhead};
pub(super) use volumes::{descending, no_parent_segments};

/// Pod-wide context for validating the parts of a spec.
struct Pod<'a> {
    spec: &'a Value,
    /// The valid volumes, by name.
    volumes: BTreeMap<&'a str, &'a Value>,
    /// The names in `spec.resourceClaims`.
    claims: BTreeSet<&'a str>,
    /// Whether this is a pod rather than a template.
    is_pod: bool,
}

impl<'a> Pod<'a> {
    fn text(&self, pointer: &str) -> &'a str {
        text(self.spec, pointer)
    }

    fn is(&self, pointer: &str) -> bool {
        self.spec.at(pointer) == Some(&Value::Bool(true))
    }

    /// Whether the pod runs in the host user namespace.
    fn has_host_users(&self) -> bool {
        self.spec.get("hostUsers") != Some(&Value::Bool(false))
    }

    fn grace_s(&self) -> Option<i64> {
        self.spec.get("terminationGracePeriodSeconds").and_then(Value::as_i64)
    }

    /// All containers with their paths.
    fn containers(&self, path: &str) -> impl Iterator<Item = (String, &'a Value)> {
        containers(path, self.spec)
    }
}

/// All containers of the spec at `path`, with their paths.
pub(super) fn containers<'a>(path: &str, spec: &'a Value) -> impl Iterator<Item = (String, &'a Value)> {
    super::pod_spec::CONTAINERS.into_iter().flat_map(move |list| {
        items(spec.get(list)).enumerate().map(move |(at, one)| (subpath!(path, ".{list}[{at}]"), one))
    })
}

/// Validates a pod's spec and pod-specific annotations.
pub(super) fn validate_pod(object: &Value, causes: &mut Vec<Cause>) {
    let metadata = object.get("metadata");
    annotations::validate("metadata.annotations", object, causes);
    let Some(spec) = check("spec", object.get("spec"), metadata, true, causes) else { return };
    if text(spec, "/serviceAccountName").is_empty() {
        for (at, volume) in items(spec.get("volumes")).enumerate() {
            for (index, source) in items(volume.at("/projected/sources")).enumerate() {
                if source.get("serviceAccountToken").is_some() {
                    let path = format!("spec.volumes[{at}].projected.sources[{index}].serviceAccountToken");
                    let why = "must not be specified when serviceAccountName is not set";
                    causes.push(Cause::forbidden(path, why));
                }
            }
        }
    }
    for (at, volume) in items(spec.get("volumes")).enumerate() {
        if volume.get("image").is_some_and(|image| text(image, "/reference").is_empty()) {
            causes.push(Cause::required(format!("spec.volumes[{at}].image.reference"), ""));
        }
    }
    container::trimmed_images(spec, causes);
}

/// Validates a pod template.
pub(super) fn validate_template(path: &str, template: &Value, causes: &mut Vec<Cause>) {
    let [at_annotations, at_spec] = ["annotations", "spec"].map(|field| subpath!(path, ".{field}"));
    rules::labels(&subpath!(path, ".labels"), template.at("/metadata/labels"), causes);
    rules::annotations(&at_annotations, template.at("/metadata/annotations"), causes);
    annotations::validate(&at_annotations, template, causes);
    check(&at_spec, template.get("spec"), None, false, causes);
    annotations::agree_with_fields(&at_spec, template, causes);
    if items(template.at("/spec/ephemeralContainers")).next().is_some() {
        let why = "ephemeral containers not allowed in pod template";
        causes.push(Cause::forbidden(format!("{at_spec}.ephemeralContainers"), why));
    }
}

/// Runs the rules without field paths, and reruns them with paths only if there is an error. Formatting paths
/// is half the cost of validation, and a valid spec needs none. A rule's result must not depend on its path.
fn check<'a>(
    path: &str,
    spec: Option<&'a Value>,
    metadata: Option<&Value>,
    is_pod: bool,
    causes: &mut Vec<Cause>,
) -> Option<&'a Value> {
    let Some(spec) = spec.filter(|spec| spec.is_object()) else {
        causes.push(Cause::required(path, ""));
        return None;
    };
    let name = metadata.map_or("", |metadata| text(metadata, "/name"));
    let mut unlocated = Vec::new();
    check_spec("", spec, name, is_pod, &mut unlocated);
    if !unlocated.is_empty() {
        check_spec(path, spec, name, is_pod, causes);
    }
    Some(spec)
}

fn check_spec(path: &str, spec: &Value, name: &str, is_pod: bool, causes: &mut Vec<Cause>) {
    let volumes = volumes::validate(&subpath!(path, ".volumes"), spec, name, causes);
    let claims = resources::claims(&subpath!(path, ".resourceClaims"), spec, causes);
    let pod = Pod { spec, volumes, claims, is_pod };
    container::validate(path, &pod, causes);
    resources::of_pod(path, &pod, causes);
    host_network(path, &pod, causes);
    validate_enums(path, spec, causes);
    rules::labels(&subpath!(path, ".nodeSelector"), spec.get("nodeSelector"), causes);
    security::of_pod(path, &pod, causes);
    placement::affinity(&subpath!(path, ".affinity"), spec.get("affinity"), causes);
    dns(&subpath!(path, ".dnsConfig"), spec, causes);
    for (at, gate) in items(spec.get("readinessGates")).enumerate() {
        let path = subpath!(path, ".readinessGates[{at}].conditionType");
        rules::qualified_name(&path, text(gate, "/conditionType"), causes);
    }
    let mut gates = BTreeSet::new();
    for (at, gate) in items(spec.get("schedulingGates")).enumerate() {
        let (path, name) = (subpath!(path, ".schedulingGates[{at}]"), text(gate, "/name"));
        rules::qualified_name(&path, name, causes);
        if !gates.insert(name) {
            causes.push(Cause::duplicate(path, &name.into()));
        }
    }
    placement::spread(&subpath!(path, ".topologySpreadConstraints"), spec, causes);
    security::host_users(path, &pod, causes);
    names(path, &pod, causes);
    placement::tolerations(&subpath!(path, ".tolerations"), spec.get("tolerations"), causes);
    host_aliases(&subpath!(path, ".hostAliases"), spec, causes);
    preemption(path, spec, causes);
    resources::overhead(&subpath!(path, ".overhead"), spec.get("overhead"), causes);
    system::validate(path, &pod, causes);
    environment::file_volumes(path, &pod, causes);
}

fn validate_enums(path: &str, spec: &Value, causes: &mut Vec<Cause>) {
    const WORDS: [(&str, &[&str]); 2] = [
        ("restartPolicy", &["Always", "OnFailure", "Never"]),
        ("dnsPolicy", &["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"]),
    ];
    for (field, words) in WORDS {
        let path = subpath!(path, ".{field}");
        match text(spec, &format!("/{field}")) {
            "" => causes.push(Cause::required(path, "")),
            word if !words.contains(&word) => {
                causes.push(Cause::not_supported(path, &word.into(), words));
            }
            _ => {}
        }
    }
}

/// Validates that `hostPort` matches `containerPort` when `hostNetwork` is set.
fn host_network(path: &str, pod: &Pod<'_>, causes: &mut Vec<Cause>) {
    if !pod.is("/hostNetwork") {
        return;
    }
    for (at, container) in items(pod.spec.get("containers")).enumerate() {
        for (index, port) in items(container.get("ports")).enumerate() {
            let number = |field: &str| port.get(field).and_then(Value::as_i64).unwrap_or(0);
            let (host, own) = (number("hostPort"), number("containerPort"));
            if (pod.is_pod || host != 0) && host != own {
                let path = subpath!(path, ".containers[{at}].ports[{index}].hostPort");
                let why = "must match `containerPort` when `hostNetwork` is true";
                causes.push(Cause::invalid(path, &host.into(), why));
            }
        }
    }
}

fn names(path: &str, pod: &Pod<'_>, causes: &mut Vec<Cause>) {
    let spec = pod.spec;
    if let Some(name) = spec.get("hostnameOverride").and_then(Value::as_str) {
        let path = subpath!(path, ".hostnameOverride");
        for (field, is_set) in
            [("setHostnameAsFQDN", pod.is("/setHostnameAsFQDN")), ("hostNetwork", pod.is("/hostNetwork"))]
        {
            if is_set {
                let why = format!("may not be specified when {field} is true");
                causes.push(Cause::forbidden(path.as_str(), &why));
            }
        }
        if name.len() > 64 {
            causes.push(Cause::too_long(path.as_str(), 64));
        }
        dns_subdomain(&path, &name.into(), causes);
    }
    type Rule = fn(&str, &Value, &mut Vec<Cause>);
    const RULES: [(&str, Rule); 5] = [
        ("serviceAccountName", dns_subdomain),
        ("nodeName", dns_subdomain),
        ("hostname", dns_label),
        ("subdomain", dns_label),
        ("priorityClassName", dns_subdomain),
    ];
    for (field, rule) in RULES {
        if let Some(value) = spec.get(field).filter(|value| value.as_str().is_some_and(|v| !v.is_empty())) {
            rule(&subpath!(path, ".{field}"), value, causes);
        }
        if field == "nodeName" {
            deadline(path, spec, causes);
        }
    }
}

fn deadline(path: &str, spec: &Value, causes: &mut Vec<Cause>) {
    if let Some(seconds) = spec.get("activeDeadlineSeconds") {
        rules::within(&subpath!(path, ".activeDeadlineSeconds"), seconds, 1, i64::from(i32::MAX), causes);
    }
}

fn dns(path: &str, spec: &Value, causes: &mut Vec<Cause>) {
    const SERVERS_MAX: usize = 3;
    const SEARCHES_MAX: usize = 32;
    const SEARCH_CHARACTERS_MAX: usize = 2048;
    let config = spec.get("dnsConfig").filter(|config| config.is_object());
    if text(spec, "/dnsPolicy") == "None" {
        let Some(config) = config else {
            let why = "must provide `dnsConfig` when `dnsPolicy` is None";
            return causes.push(Cause::required(path, why));
        };
        if items(config.get("nameservers")).next().is_none() {
            let why = "must provide at least one DNS nameserver when `dnsPolicy` is None";
            return causes.push(Cause::required(format!("{path}.nameservers"), why));
        }
    }
    let Some(config) = config else { return };
    let (servers, searches) = (config.get("nameservers"), config.get("searches"));
    let mut limit = |field: &str, list: Option<&Value>, is_over: bool, max: usize, what: &str| {
        if is_over {
            let why = format!("must not have more than {max} {what}");
            causes.push(Cause::invalid(format!("{path}.{field}"), list.unwrap_or(&Value::Null), &why));
        }
    };
    limit("nameservers", servers, items(servers).count() > SERVERS_MAX, SERVERS_MAX, "nameservers");
    limit("searches", searches, items(searches).count() > SEARCHES_MAX, SEARCHES_MAX, "search paths");
    let length: usize = items(searches).map(|search| search.as_str().map_or(0, str::len) + 1).sum();
    let what = "characters (including spaces) in the search list";
    limit("searches", searches, length > SEARCH_CHARACTERS_MAX + 1, SEARCH_CHARACTERS_MAX, what);
    for (at, server) in items(servers).enumerate() {
        rules::address(&subpath!(path, ".nameservers[{at}]"), server, causes);
    }
    for (at, search) in items(searches).enumerate() {
        let name = search.as_str().unwrap_or("");
        if name != "." {
            let name = name.strip_suffix('.').unwrap_or(name);
            rules::subdomain_with_underscores(&subpath!(path, ".searches[{at}]"), name, causes);
        }
    }
    for (at, _) in items(config.get("options")).enumerate().filter(|(_, o)| text(o, "/name").is_empty()) {
        causes.push(Cause::required(format!("{path}.options[{at}]"), "must not be empty"));
    }
}

fn host_aliases(path: &str, spec: &Value, causes: &mut Vec<Cause>) {
    for (at, alias) in items(spec.get("hostAliases")).enumerate() {
        rules::address(&subpath!(path, "[{at}].ip"), alias.get("ip").unwrap_or(&Value::Null), causes);
        for (index, name) in items(alias.get("hostnames")).enumerate() {
            rules::subdomain(&subpath!(path, "[{at}].hostnames[{index}]"), name, causes);
        }
    }
}

fn preemption(path: &str, spec: &Value, causes: &mut Vec<Cause>) {
    let words = ["PreemptLowerPriority", "Never"];
    if let Some(policy) = spec.get("preemptionPolicy").filter(|policy| !policy.is_null()) {
        match policy.as_str().unwrap_or("") {
            "" => causes.push(Cause::required(format!("{path}.preemptionPolicy"), "")),
            word if !words.contains(&word) => {
                causes.push(Cause::not_supported(format!("{path}.preemptionPolicy"), policy, &words));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests;
