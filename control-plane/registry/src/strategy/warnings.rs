//! API warnings.
//!
//! Reports valid but probably unintended settings in pods, pod templates and volumes, with upstream's
//! messages.

use std::collections::{BTreeMap, HashMap, HashSet};

use api::{names::label_value_errors, pointer::Pointer as _, quantity::Quantity};
use serde_json::Value;

use super::{
    NameRule, pod_rules,
    rules::{entries, items, name_faults, text},
};

/// Deprecated node labels.
const OLD_LABELS: [(&str, &str); 8] = [
    ("beta.kubernetes.io/arch", r#"deprecated since v1.14; use "kubernetes.io/arch" instead"#),
    ("beta.kubernetes.io/os", r#"deprecated since v1.14; use "kubernetes.io/os" instead"#),
    (
        "failure-domain.beta.kubernetes.io/region",
        r#"deprecated since v1.17; use "topology.kubernetes.io/region" instead"#,
    ),
    (
        "failure-domain.beta.kubernetes.io/zone",
        r#"deprecated since v1.17; use "topology.kubernetes.io/zone" instead"#,
    ),
    (
        "beta.kubernetes.io/instance-type",
        r#"deprecated since v1.17; use "node.kubernetes.io/instance-type" instead"#,
    ),
    ("app.kubernetes.io/created-by", "deprecated since v1.9"),
    (
        "scheduler.alpha.kubernetes.io/preferAvoidPods",
        "deprecated since v1.22; use Taints and Tolerations instead",
    ),
    ("node-role.kubernetes.io/master", r#"use "node-role.kubernetes.io/control-plane" instead"#),
];

/// Annotations that no longer do anything.
const OLD_ANNOTATIONS: [(&str, &str); 3] = [
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        r#"non-functional in v1.16+; use the "priorityClassName" field instead"#,
    ),
    ("security.alpha.kubernetes.io/sysctls", r#"non-functional in v1.11+; use the "sysctls" field instead"#),
    (
        "security.alpha.kubernetes.io/unsafe-sysctls",
        r#"non-functional in v1.11+; use the "sysctls" field instead"#,
    ),
];

/// Deprecated and removed volume types.
const OLD_VOLUMES: [(&str, &str); 9] = [
    ("photonPersistentDisk", "deprecated in v1.11, non-functional in v1.16+"),
    ("gitRepo", "deprecated in v1.11, and disabled by default in v1.33+"),
    ("scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
    ("flocker", "deprecated in v1.22, non-functional in v1.25+"),
    ("storageos", "deprecated in v1.22, non-functional in v1.25+"),
    ("quobyte", "deprecated in v1.22, non-functional in v1.25+"),
    ("glusterfs", "deprecated in v1.25, non-functional in v1.26+"),
    ("cephfs", "deprecated in v1.28, non-functional in v1.31+"),
    ("rbd", "deprecated in v1.28, non-functional in v1.31+"),
];

/// Returns warnings for a pod or template. `at` is its path with a trailing dot, such as `spec.template.`, or
/// empty for a pod.
pub(super) fn of_pod(at: &str, pod: &Value) -> Vec<String> {
    let mut messages = Vec::new();
    labels_of_nodes(at, pod, &mut messages);
    messages.extend(of_annotations(at, pod, &OLD_ANNOTATIONS));
    // A pod's profile annotations are checked earlier, before they are copied to its fields.
    if !at.is_empty() {
        pod_rules::annotations::warnings(at, pod, &mut messages);
    }
    let addresses = of_addresses(pod, &["spec.dnsConfig.nameservers.*", "spec.hostAliases.*.ip"]);
    messages.extend(addresses.iter().map(|warning| format!("{at}{warning}")));
    for (index, volume) in items(pod.at("/spec/volumes")).enumerate() {
        let old = OLD_VOLUMES.iter().filter(|(kind, _)| volume.get(kind).is_some());
        messages.extend(old.map(|(kind, why)| format!("{at}spec.volumes[{index}].{kind}: {why}")));
        if let Some(claim) = volume.at("/ephemeral/volumeClaimTemplate/spec") {
            of_claim(
                &format!("{at}spec.volumes[{index}].ephemeral.volumeClaimTemplate.spec"),
                claim,
                &mut messages,
            );
        }
        overlaps(volume, &mut messages);
    }
    duplicates(pod, "hostAliases", "ip", at, &mut messages);
    duplicates(pod, "imagePullSecrets", "name", at, &mut messages);
    for (index, secret) in items(pod.at("/spec/imagePullSecrets")).enumerate() {
        if text(secret, "/name").is_empty() {
            messages.push(format!(r#"{at}spec.imagePullSecrets[{index}].name: invalid empty name """#));
        }
    }
    fractions(&format!("{at}spec.overhead"), pod.at("/spec/overhead"), &mut messages);
    for (path, container) in containers(at, pod) {
        for kind in ["limits", "requests"] {
            let amounts = container["resources"].get(kind);
            fractions(&format!("{path}.resources.{kind}"), amounts, &mut messages);
        }
        variables(&path, container, &mut messages);
    }
    ports(at, pod, &mut messages);
    if pod.at("/spec/terminationGracePeriodSeconds").and_then(Value::as_i64).is_some_and(|s| s < 0) {
        let why = "must be >= 0; negative values are invalid and will be treated as 1";
        messages.push(format!("{at}spec.terminationGracePeriodSeconds: {why}"));
    }
    affinity(at, pod, &mut messages);
    messages
}

/// The legacy annotation replaced by `storageClassName`, and its warning.
pub(super) const CLASS_ANNOTATION: (&str, &str) = (
    "volume.beta.kubernetes.io/storage-class",
    r#"deprecated since v1.8; use "storageClassName" attribute instead"#,
);

/// Returns a warning for each of the `deprecated` annotations on the object.
pub(super) fn of_annotations(at: &str, object: &Value, deprecated: &[(&str, &str)]) -> Vec<String> {
    let present = deprecated.iter().filter(|(name, _)| api::meta::annotation(object, name).is_some());
    present.map(|(name, why)| format!("{at}metadata.annotations[{name}]: {why}")).collect()
}

/// Warns if a name that will be used as a DNS label is not a valid one.
pub(super) fn of_name(used_in: &str, object: &Value) -> Option<String> {
    let faults = name_faults(NameRule::Label, api::meta::name(object)).join(" ");
    (!faults.is_empty()).then(|| {
        format!("metadata.name: this is used in {used_in}, which can result in surprising behavior; a DNS label is recommended: [{faults}]")
    })
}

/// Warnings about the spec of a claim.
pub(super) fn of_claim(path: &str, spec: &Value, messages: &mut Vec<String>) {
    for half in ["requests", "limits"] {
        fractions(&format!("{path}.resources.{half}"), spec["resources"].get(half), messages);
    }
}

/// Warnings about a persistent volume.
pub(super) fn of_volume(volume: &Value) -> Vec<String> {
    const OPTIONS: (&str, &str) = (
        "volume.beta.kubernetes.io/mount-options",
        r#"deprecated since v1.31; use "mountOptions" attribute instead"#,
    );
    let (spec, mut messages) = (&volume["spec"], of_annotations("", volume, &[CLASS_ANNOTATION, OPTIONS]));
    if spec["persistentVolumeReclaimPolicy"] == "Recycle" {
        messages.push("spec.persistentVolumeReclaimPolicy: The Recycle reclaim policy is deprecated. Instead, the recommended approach is to use dynamic provisioning.".to_owned());
    }
    for (index, term) in items(spec.at("/nodeAffinity/required/nodeSelectorTerms")).enumerate() {
        expressions(&format!("spec.nodeAffinity.required.nodeSelectorTerms[{index}]"), term, &mut messages);
    }
    // Upstream warns about Flocker and Quobyte only in pods.
    let old = OLD_VOLUMES
        .iter()
        .filter(|(kind, _)| spec.get(kind).is_some() && !["flocker", "quobyte"].contains(kind));
    messages.extend(old.map(|(kind, why)| format!("spec.{kind}: {why}")));
    messages
}

/// Warns about IPv6 addresses and CIDRs that are not in canonical form, which other software may compare as
/// text. Each path is dotted, and `*` stands for all items of a list.
pub(crate) fn of_addresses(object: &Value, paths: &[&str]) -> Vec<String> {
    let warning = |(path, value): (String, &Value)| {
        let written = value.as_str()?.trim();
        let address = written.split('/').next()?;
        let canonical = address.parse::<std::net::Ipv6Addr>().ok()?.to_string();
        let better = written.replacen(address, &canonical, 1);
        (better != written)
            .then(|| format!("{path}: {written:?} should be in RFC 5952 canonical format ({better:?})"))
    };
    paths.iter().flat_map(|path| values_at(object, path)).filter_map(warning).collect()
}

/// Warns about the addresses in a pod's status. Most status updates keep them, and skip the search.
pub(crate) fn of_pod_addresses(old: &Value, new: &Value) -> Vec<String> {
    if ["podIPs", "hostIPs"].into_iter().all(|field| old["status"][field] == new["status"][field]) {
        return Vec::new();
    }
    of_addresses(new, &["status.podIPs.*.ip", "status.hostIPs.*.ip"])
}

/// Warns about deprecated node labels. Each path, written as for [`of_addresses`], leads to a label key or to
/// a map of labels.
pub(super) fn of_node_labels(object: &Value, paths: &[&str]) -> Vec<String> {
    let mut messages = Vec::new();
    for (path, value) in paths.iter().flat_map(|path| values_at(object, path)) {
        for key in entries(Some(value)).map(|(key, _)| key.as_str()).chain(value.as_str()) {
            messages.extend(old_label(key).map(|why| format!("{path}: {key} is {why}")));
        }
    }
    messages
}

/// Returns the values at a dotted path, each with its field path.
fn values_at<'a>(object: &'a Value, path: &str) -> Vec<(String, &'a Value)> {
    let mut found = vec![(String::new(), object)];
    for step in path.split('.') {
        for (at, value) in std::mem::take(&mut found) {
            if step == "*" {
                found.extend(
                    items(Some(value)).enumerate().map(|(index, item)| (format!("{at}[{index}]"), item)),
                );
            } else if let Some(field) = value.get(step) {
                found.push((if at.is_empty() { step.to_owned() } else { format!("{at}.{step}") }, field));
            }
        }
    }
    found
}

/// Warns about overlapping file paths in a volume. Reports at most one overlap per file.
fn overlaps(volume: &Value, messages: &mut Vec<String>) {
    let name = text(volume, "/name");
    let is_projected = volume.get("projected").is_some();
    let own = (!is_projected).then_some(volume);
    // Keys end with a slash, so a path's descendants sort directly after it.
    let mut seen: BTreeMap<String, (&str, FileSource<'_>)> = BTreeMap::new();
    let show = |(file, origin): (&str, FileSource<'_>)| {
        if is_projected { format!("{file:?} ({origin})") } else { format!("{file:?}") }
    };
    for source in own.into_iter().chain(items(volume.at("/projected/sources"))) {
        if source.as_object().is_some_and(serde_json::Map::is_empty) {
            messages.push(format!("volume {name:?} (Projected) has no sources provided"));
        }
        for (kind, of) in entries(Some(source)) {
            let origin = match kind.as_str() {
                "configMap" => FileSource("ConfigMap", Some(text(of, "/name"))),
                "secret" => {
                    FileSource("Secret", Some(text(of, if is_projected { "/name" } else { "/secretName" })))
                }
                "downwardAPI" => FileSource("DownwardAPI", None),
                "serviceAccountToken" => FileSource("ServiceAccountToken", None),
                "clusterTrustBundle" => {
                    FileSource("ClusterTrustBundle", of["name"].as_str().or(of["signerName"].as_str()))
                }
                "podCertificate" => FileSource("PodCertificate", None),
                _ => continue,
            };
            let is_short = |name: &str| name.len() <= crate::limits::REPEATED_NAME_BYTES_MAX;
            if !origin.1.is_none_or(is_short) {
                continue;
            }
            let own_files =
                ["path", "certificateChainPath", "keyPath", "credentialBundlePath"].map(|field| &of[field]);
            let files =
                items(of.get("items")).map(|item| &item["path"]).chain(own_files).filter_map(Value::as_str);
            for file in files.filter(|file| is_short(file)) {
                let file = file.trim_end_matches('/');
                let key = [file, "/"].concat();
                let below = seen.range(key.clone()..).next().filter(|(other, _)| other.starts_with(&key));
                let above = key.rmatch_indices('/').find_map(|(at, _)| seen.get_key_value(&key[..=at]));
                if let Some((_, other)) = below.or(above) {
                    let kind = if is_projected { "Projected".to_owned() } else { origin.to_string() };
                    let (shown, other) = (show((file, origin)), show(*other));
                    messages
                        .push(format!("volume {name:?} ({kind}): overlapping paths: {shown} with {other}"));
                }
                seen.insert(key, (file, origin));
            }
        }
    }
}

/// The source of a file in a volume, as (kind, name).
#[derive(Clone, Copy)]
struct FileSource<'a>(&'static str, Option<&'a str>);

impl std::fmt::Display for FileSource<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.0)?;
        self.1.map_or(Ok(()), |name| write!(f, " {name:?}"))
    }
}

/// All containers with their paths.
fn containers<'a>(at: &str, pod: &'a Value) -> Vec<(String, &'a Value)> {
    pod_rules::containers(&format!("{at}spec"), &pod["spec"]).collect()
}

fn old_label(name: &str) -> Option<&'static str> {
    OLD_LABELS.iter().find(|(old, _)| *old == name).map(|(_, why)| *why)
}

fn labels_of_nodes(at: &str, pod: &Value, messages: &mut Vec<String>) {
    for (name, _) in entries(pod.at("/spec/nodeSelector")) {
        messages.extend(old_label(name).map(|why| format!("{at}spec.nodeSelector[{name}]: {why}")));
    }
    let affinity = format!("{at}spec.affinity.nodeAffinity");
    let pointer =
        "/spec/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution/nodeSelectorTerms";
    for (index, term) in items(pod.at(pointer)).enumerate() {
        let path =
            format!("{affinity}.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[{index}]");
        expressions(&path, term, messages);
    }
    let pointer = "/spec/affinity/nodeAffinity/preferredDuringSchedulingIgnoredDuringExecution";
    for (index, term) in items(pod.at(pointer)).enumerate() {
        let path = format!("{affinity}.preferredDuringSchedulingIgnoredDuringExecution[{index}].preference");
        expressions(&path, term.get("preference").unwrap_or(&Value::Null), messages);
        for (index, expression) in items(term.at("/preference/matchExpressions")).enumerate() {
            for (at, value) in items(expression.get("values")).enumerate() {
                let (path, shown) =
                    (format!("{path}.matchExpressions[{index}].values[{at}]"), text(value, ""));
                messages.extend(
                    label_value_errors(shown).iter().map(|why| format!("{path}: {shown} is invalid, {why}")),
                );
            }
        }
    }
    for (index, constraint) in items(pod.at("/spec/topologySpreadConstraints")).enumerate() {
        let path = format!("{at}spec.topologySpreadConstraints[{index}]");
        let key = text(constraint, "/topologyKey");
        messages.extend(old_label(key).map(|why| format!("{path}.topologyKey: {key} is {why}")));
        if constraint.get("labelSelector").is_none() {
            messages.push(format!("{path}.labelSelector: a null labelSelector results in matching no pod"));
        }
    }
}

fn expressions(path: &str, term: &Value, messages: &mut Vec<String>) {
    for (index, expression) in items(term.get("matchExpressions")).enumerate() {
        let key = text(expression, "/key");
        messages.extend(
            old_label(key).map(|why| format!("{path}.matchExpressions[{index}].key: {key} is {why}")),
        );
    }
}

/// Warns about list items with duplicate merge keys, which a patch would treat as one item.
fn duplicates(pod: &Value, list: &str, key: &str, at: &str, messages: &mut Vec<String>) {
    let mut seen = HashSet::new();
    for (index, item) in items(pod["spec"].get(list)).enumerate() {
        let value = item.get(key).and_then(Value::as_str).unwrap_or_default();
        if !seen.insert(value) {
            messages.push(format!("{at}spec.{list}[{index}].{key}: duplicate {key} {value:?}"));
        }
    }
}

/// Warns about fractional byte quantities, such as `100m` of memory where `100Mi` was intended.
fn fractions(path: &str, amounts: Option<&Value>, messages: &mut Vec<String>) {
    for (name, amount) in entries(amounts)
        .filter(|(name, _)| matches!(name.as_str(), "memory" | "ephemeral-storage" | "storage"))
    {
        let Some(written) = amount.as_str() else { continue };
        if written.parse::<Quantity>().is_ok_and(|quantity| quantity.millis() % 1000 != 0) {
            messages.push(format!(
                "{path}[{name}]: fractional byte value {written:?} is invalid, must be an integer"
            ));
        }
    }
}

/// Warns about duplicate environment variables, unless the later one references the earlier one.
fn variables(path: &str, container: &Value, messages: &mut Vec<String>) {
    let mut seen = HashSet::with_capacity(items(container.get("env")).count());
    for (index, variable) in items(container.get("env")).enumerate() {
        let name = text(variable, "/name");
        if seen.insert(name) {
            continue;
        }
        let (reference, value) = (format!("$({name})"), text(variable, "/value"));
        let builds_on =
            value.contains(&reference) && value != reference && variable.get("valueFrom").is_none();
        if !builds_on {
            messages.push(format!(
                "{path}.env[{index}]: hides previous definition of {name:?}, which may be dropped when using apply"
            ));
        }
    }
}

/// Warns about duplicate container port numbers and names.
fn ports(at: &str, pod: &Value, messages: &mut Vec<String>) {
    let host = |port: &Value| port.get("hostPort").and_then(Value::as_i64).unwrap_or(0);
    let mut by_number: HashMap<(i64, &str), Vec<(String, &Value)>> = HashMap::new();
    for (path, container) in containers(at, pod) {
        for (index, port) in items(container.get("ports")).enumerate() {
            let path = format!("{path}.ports[{index}]");
            let number = port.get("containerPort").and_then(Value::as_i64).unwrap_or(0);
            if !text(port, "/hostIP").is_empty() && host(port) == 0 {
                let [name, protocol, ip] = ["/name", "/protocol", "/hostIP"].map(|field| text(port, field));
                messages.push(format!(
                    "{path}: hostIP set without hostPort: {{Name:{name} HostPort:0 ContainerPort:{number} Protocol:{protocol} HostIP:{ip}}}"
                ));
            }
            let others = by_number.entry((number, text(port, "/protocol"))).or_default();
            for (other_path, other) in others.iter().take(crate::limits::PORTS_COMPARED_MAX) {
                let (ip, other_ip) = (text(port, "/hostIP"), text(other, "/hostIP"));
                let how = if ip == other_ip && host(port) == host(other) {
                    "duplicate"
                } else if host(port) == 0 || host(other) == 0 {
                    "overlapping"
                } else if host(port) == host(other) && ip.is_empty() != other_ip.is_empty() {
                    "dangerously ambiguous"
                } else {
                    continue;
                };
                messages.push(format!("{path}: {how} port definition with {other_path}"));
            }
            others.push((path, port));
        }
    }
    let mut by_name: HashMap<&str, String> = HashMap::new();
    for (path, container) in containers(at, pod) {
        for (index, port) in items(container.get("ports")).enumerate() {
            let (path, name) = (format!("{path}.ports[{index}]"), text(port, "/name"));
            match by_name.get(name) {
                _ if name.is_empty() => {}
                Some(other) => messages.push(format!(
                    "{path}: duplicate port name {name:?} with {other}, services and probes that select ports by name will use {other}"
                )),
                None => _ = by_name.insert(name, path),
            }
        }
    }
}

/// Warns about pod affinity terms without a label selector, which match no pods.
fn affinity(at: &str, pod: &Value, messages: &mut Vec<String>) {
    let mut check_term = |path: String, term: &Value| {
        if term.get("labelSelector").is_none() {
            messages.push(format!("{path}.labelSelector: a null labelSelector results in matching no pod"));
        }
    };
    for kind in ["podAffinity", "podAntiAffinity"] {
        for (how, inner) in [
            ("requiredDuringSchedulingIgnoredDuringExecution", ""),
            ("preferredDuringSchedulingIgnoredDuringExecution", "podAffinityTerm"),
        ] {
            let terms = items(pod.at(&format!("/spec/affinity/{kind}/{how}")));
            for (index, term) in terms.enumerate() {
                let path = format!("{at}spec.affinity.{kind}.{how}[{index}]");
                match inner {
                    "" => check_term(path, term),
                    inner => check_term(format!("{path}.{inner}"), term.get(inner).unwrap_or(&Value::Null)),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn shadowing_variables_are_reported() {
        let env = json!([{"name": "KEEP", "value": "1"}, {"name": "MODE", "value": "old"}, {"name": "MODE", "value": "new"},
            {"name": "PATH", "value": "/a"}, {"name": "PATH", "value": "$(PATH):/b"}, {"name": "KEEP", "value": "$(KEEP)"}]);
        let template = json!({"spec": {"containers": [{"name": "web", "env": env}]}});
        let hides = |index: usize, name: &str| {
            format!(
                "spec.template.spec.containers[0].env[{index}]: hides previous definition of {name:?}, which may be dropped when using apply"
            )
        };
        assert_eq!(of_pod("spec.template.", &template), [hides(2, "MODE"), hides(5, "KEEP")]);
    }

    #[test]
    fn each_suspicious_field_gets_one_warning() {
        let table = [
            (
                json!({"nodeSelector": {"beta.kubernetes.io/os": "linux"}}),
                "spec.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14; use \"kubernetes.io/os\" instead",
            ),
            (
                json!({"volumes": [{"name": "a"}, {"name": "b", "gitRepo": {}}]}),
                "spec.volumes[1].gitRepo: deprecated in v1.11, and disabled by default in v1.33+",
            ),
            (
                json!({"hostAliases": [{"ip": "1.1.1.1"}, {"ip": "1.1.1.1"}]}),
                "spec.hostAliases[1].ip: duplicate ip \"1.1.1.1\"",
            ),
            (
                json!({"dnsConfig": {"nameservers": ["FD00::1"]}}),
                r#"spec.dnsConfig.nameservers[0]: "FD00::1" should be in RFC 5952 canonical format ("fd00::1")"#,
            ),
            (
                json!({"volumes": [{"name": "v", "projected": {"sources": [
                    {"clusterTrustBundle": {"name": "b", "path": "a"}}, {"podCertificate": {"keyPath": "a/k"}}]}}]}),
                r#"volume "v" (Projected): overlapping paths: "a/k" (PodCertificate) with "a" (ClusterTrustBundle "b")"#,
            ),
            (json!({"imagePullSecrets": [{}]}), "spec.imagePullSecrets[0].name: invalid empty name \"\""),
            (
                json!({"containers": [{"resources": {"limits": {"memory": "100m", "cpu": "100m"}}}]}),
                "spec.containers[0].resources.limits[memory]: fractional byte value \"100m\" is invalid, must be an integer",
            ),
            (
                json!({"containers": [{"ports": [{"containerPort": 80, "protocol": "TCP"}]}, {"ports": [{"containerPort": 80, "protocol": "TCP"}, {"containerPort": 80, "protocol": "UDP"}]}]}),
                "spec.containers[1].ports[0]: duplicate port definition with spec.containers[0].ports[0]",
            ),
            (
                json!({"topologySpreadConstraints": [{"topologyKey": "zone"}]}),
                "spec.topologySpreadConstraints[0].labelSelector: a null labelSelector results in matching no pod",
            ),
            (
                json!({"affinity": {"podAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"podAffinityTerm": {}}]}}}),
                "spec.affinity.podAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].podAffinityTerm.labelSelector: a null labelSelector results in matching no pod",
            ),
        ];
        for (spec, expect) in table {
            assert_eq!(of_pod("", &json!({"spec": spec})), [expect]);
        }
        assert!(
            of_pod(
                "",
                &json!({"spec": {"containers": [{"name": "c", "resources": {"limits": {"memory": "1Gi"}}}]}})
            )
            .is_empty()
        );
    }

    #[test]
    fn a_persistent_volume_has_fewer_deprecated_types_than_a_pod() {
        assert_eq!(["rbd", "flocker"].map(|kind| of_volume(&json!({"spec": {kind: {}}})).len()), [1, 0]);
    }

    #[test]
    fn every_file_below_another_is_reported() {
        let volume = json!({"configMap": {"items": [{"path": "a"}, {"path": "a/b"}, {"path": "a/c"}]}});
        let mut messages = Vec::new();
        overlaps(&volume, &mut messages);
        assert_eq!(messages.len(), 2);
    }

    #[test]
    fn a_long_name_or_path_is_not_repeated_for_every_file() {
        let long = "a/".repeat(200);
        for (name, path, count) in [("a", "a/b", 1), (long.as_str(), "a/b", 0), ("a", long.as_str(), 0)] {
            let volume = json!({"configMap": {"name": name, "items": [{"path": path}, {"path": "a"}]}});
            let mut messages = Vec::new();
            overlaps(&volume, &mut messages);
            assert_eq!(messages.len(), count);
        }
    }
}
