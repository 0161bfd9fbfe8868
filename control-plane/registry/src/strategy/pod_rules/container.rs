//! Validates regular, init and ephemeral containers.

use std::collections::BTreeSet;

use api::{pointer::Pointer as _, status::Cause};
use serde_json::Value;

use super::{
    Pod, environment, handler, resources,
    rules::{self, dns_label, items, one_of, text},
    security,
    volumes::descending,
};

/// Fields that are forbidden in ephemeral containers.
const NOT_EPHEMERAL: [&str; 9] = [
    "lifecycle",
    "livenessProbe",
    "ports",
    "readinessProbe",
    "resizePolicy",
    "resources",
    "restartPolicy",
    "restartPolicyRules",
    "startupProbe",
];
const RULES_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;

/// Checks all containers.
pub(super) fn validate(path: &str, pod: &Pod<'_>, causes: &mut Vec<Cause>) {
    let list = subpath!(path, ".containers");
    let containers = || items(pod.spec.get("containers"));
    if containers().next().is_none() {
        causes.push(Cause::required(list.as_str(), ""));
    }
    let mut names = BTreeSet::new();
    for (at, container) in containers().enumerate() {
        let path = subpath!(list, "[{at}]");
        common(&path, container, pod, causes);
        unique(&path, container, &mut names, causes);
        handler::lifecycle(&path, container, pod, causes);
        handler::probes(&path, container, pod, causes);
        restart(&path, container, causes);
    }
    host_ports(&list, containers(), causes);
    let list = subpath!(path, ".initContainers");
    for (at, container) in items(pod.spec.get("initContainers")).enumerate() {
        let path = subpath!(list, "[{at}]");
        common(&path, container, pod, causes);
        restart(&path, container, causes);
        unique(&path, container, &mut names, causes);
        host_ports(&list, std::iter::once(container), causes);
        init_container(&path, container, pod, causes);
    }
    let others = names.clone();
    for (at, container) in items(pod.spec.get("ephemeralContainers")).enumerate() {
        let path = subpath!(path, ".ephemeralContainers[{at}]");
        common(&path, container, pod, causes);
        validate_image_whitespace(&path, container, causes);
        unique(&path, container, &mut names, causes);
        ephemeral(&path, container, &others, causes);
    }
}

fn unique<'a>(path: &str, container: &'a Value, names: &mut BTreeSet<&'a str>, causes: &mut Vec<Cause>) {
    let name = text(container, "/name");
    if !names.insert(name) {
        causes.push(Cause::duplicate(format!("{path}.name"), &name.into()));
    }
}

fn common(path: &str, container: &Value, pod: &Pod<'_>, causes: &mut Vec<Cause>) {
    let at = |field: &str| subpath!(path, ".{field}");
    dns_label(&at("name"), container.get("name").unwrap_or(&Value::Null), causes);
    if text(container, "/image").is_empty() {
        causes.push(Cause::required(at("image"), ""));
    }
    let policy = container.get("terminationMessagePolicy");
    one_of(&at("terminationMessagePolicy"), policy, &["File", "FallbackToLogsOnError"], causes);
    ports(&at("ports"), container, causes);
    environment::validate(path, container, causes);
    mounts(&at("volumeMounts"), container, pod, causes);
    devices(&at("volumeDevices"), container, pod, causes);
    let policy = container.get("imagePullPolicy");
    one_of(&at("imagePullPolicy"), policy, &["Always", "IfNotPresent", "Never"], causes);
    resources::validate(&at("resources"), container.get("resources"), pod, false, causes);
    resize(&at("resizePolicy"), container, pod, causes);
    security::of_container(&at("securityContext"), container, pod, causes);
}

fn ports(path: &str, container: &Value, causes: &mut Vec<Cause>) {
    let mut names = BTreeSet::new();
    for (at, exposed) in items(container.get("ports")).enumerate() {
        let (path, before) = (subpath!(path, "[{at}]"), causes.len());
        if let Some(name) = exposed.get("name").filter(|name| name.as_str().is_some_and(|n| !n.is_empty())) {
            port_name(&subpath!(path, ".name"), name, causes);
            if causes.len() == before && !names.insert(name.as_str()) {
                causes.push(Cause::duplicate(format!("{path}.name"), name));
            }
        }
        match exposed.get("containerPort").filter(|port| port.as_i64() != Some(0)) {
            None => causes.push(Cause::required(format!("{path}.containerPort"), "")),
            number => rules::port(&subpath!(path, ".containerPort"), number, causes),
        }
        if let Some(number) = exposed.get("hostPort").filter(|port| port.as_i64() != Some(0)) {
            rules::port(&subpath!(path, ".hostPort"), Some(number), causes);
        }
        one_of(&subpath!(path, ".protocol"), exposed.get("protocol"), &["SCTP", "TCP", "UDP"], causes);
    }
}

/// Validates an IANA service name: at most 15 characters, including at least one letter.
pub(in crate::strategy) fn port_name(path: &str, name: &Value, causes: &mut Vec<Cause>) {
    let text = name.as_str().unwrap_or("");
    let mut fault = |why| causes.push(Cause::invalid(path, name, why));
    if text.len() > 15 {
        fault("must be no more than 15 characters");
    }
    if text.is_empty() || !text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-') {
        fault("must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)");
    }
    if !text.bytes().any(|b| b.is_ascii_lowercase()) {
        fault("must contain at least one letter (a-z)");
    }
    if text.contains("--") {
        fault("must not contain consecutive hyphens");
    }
    if text.starts_with('-') || text.ends_with('-') {
        fault("must not begin or end with a hyphen");
    }
}

fn host_ports<'a>(path: &str, containers: impl Iterator<Item = &'a Value>, causes: &mut Vec<Cause>) {
    let mut taken = BTreeSet::new();
    for (at, container) in containers.enumerate() {
        for (index, exposed) in items(container.get("ports")).enumerate() {
            let Some(port) = exposed.get("hostPort").and_then(Value::as_i64).filter(|port| *port != 0) else {
                continue;
            };
            let key = format!("{}/{}/{port}", text(exposed, "/protocol"), text(exposed, "/hostIP"));
            if !taken.insert(key.clone()) {
                causes.push(Cause::duplicate(format!("{path}[{at}].ports[{index}].hostPort"), &key.into()));
            }
        }
    }
}

fn mounts(path: &str, container: &Value, pod: &Pod<'_>, causes: &mut Vec<Cause>) {
    let mut targets = BTreeSet::new();
    let devices = || items(container.get("volumeDevices"));
    for (at, mount) in items(container.get("volumeMounts")).enumerate() {
        let of = |field: &str| subpath!(path, "[{at}].{field}");
        let (name, target) = (text(mount, "/name"), text(mount, "/mountPath"));
        if name.is_empty() {
            causes.push(Cause::required(of("name"), ""));
        }
        if !pod.volumes.contains_key(name) {
            causes.push(Cause::not_found(of("name"), &name.into()));
        }
        if target.is_empty() {
            causes.push(Cause::required(of("mountPath"), ""));
        }
        if !targets.insert(target) {
            causes.push(Cause::invalid(of("mountPath"), &target.into(), "must be unique"));
        }
        if devices().any(|device| text(device, "/name") == name) {
            let why = "must not already exist in volumeDevices";
            causes.push(Cause::invalid(of("name"), &name.into(), why));
        }
        if devices().any(|device| text(device, "/devicePath") == target) {
            let why = "must not already exist as a path in volumeDevices";
            causes.push(Cause::invalid(of("mountPath"), &target.into(), why));
        }
        // Upstream reports these errors on the list path, without the mount's index.
        let (sub, expression) = (text(mount, "/subPath"), text(mount, "/subPathExpr"));
        descending(&subpath!(path, ".subPath"), sub, causes);
        if !expression.is_empty() && !sub.is_empty() {
            let why = "subPathExpr and subPath are mutually exclusive";
            causes.push(Cause::invalid(of("subPathExpr"), &expression.into(), why));
        }
        descending(&subpath!(path, ".subPathExpr"), expression, causes);
        propagation(path, container, mount, causes);
    }
}

fn propagation(path: &str, container: &Value, mount: &Value, causes: &mut Vec<Cause>) {
    let at = subpath!(path, ".mountPropagation");
    let wanted = text(mount, "/mountPropagation");
    one_of(&at, mount.get("mountPropagation"), &["Bidirectional", "HostToContainer", "None"], causes);
    let is_privileged = container.at("/securityContext/privileged") == Some(&Value::Bool(true));
    if wanted == "Bidirectional" && !is_privileged {
        let why = "Bidirectional mount propagation is available only to privileged containers";
        causes.push(Cause::forbidden(at, why));
    }
    let at = subpath!(path, ".recursiveReadOnly");
    let recursive = mount.get("recursiveReadOnly");
    one_of(&at, recursive, &["Disabled", "Enabled", "IfPossible"], causes);
    if !matches!(text(mount, "/recursiveReadOnly"), "Enabled" | "IfPossible") {
        return;
    }
    if mount.get("readOnly") != Some(&Value::Bool(true)) {
        causes.push(Cause::forbidden(at.as_str(), "may only be specified when readOnly is true"));
    }
    if !matches!(wanted, "" | "None") {
        let why = "may only be specified when mountPropagation is None or not specified";
        causes.push(Cause::forbidden(at, why));
    }
}

fn devices(path: &str, container: &Value, pod: &Pod<'_>, causes: &mut Vec<Cause>) {
    let (mut names, mut paths) = (BTreeSet::new(), BTreeSet::new());
    for (at, device) in items(container.get("volumeDevices")).enumerate() {
        let of = |field: &str| subpath!(path, "[{at}].{field}");
        let (name, target) = (text(device, "/name"), text(device, "/devicePath"));
        let mut invalid = |field: &str, bad_value: &str, why: &str| {
            causes.push(Cause::invalid(of(field), &bad_value.into(), why));
        };
        if !names.insert(name) {
            invalid("name", name, "must be unique");
        }
        if !paths.insert(target) {
            invalid("devicePath", target, "must be unique");
        }
        if target.split('/').any(|part| part == "..") {
            invalid("devicePath", target, "can not contain backsteps ('..')");
        }
        match pod.volumes.get(name) {
            Some(volume) if !is_claim(volume) => invalid(
                "name",
                name,
                "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode",
            ),
            Some(_) => {}
            None => causes.push(Cause::not_found(of("name"), &name.into())),
        }
        for (field, value) in [("name", name), ("devicePath", target)] {
            if value.is_empty() {
                causes.push(Cause::required(of(field), ""));
            }
        }
    }
}

/// Whether the volume is backed by a PersistentVolumeClaim, directly or as an ephemeral volume.
fn is_claim(volume: &Value) -> bool {
    volume.get("persistentVolumeClaim").is_some() || volume.get("ephemeral").is_some()
}

fn resize(path: &str, container: &Value, pod: &Pod<'_>, causes: &mut Vec<Cause>) {
    let mut seen = BTreeSet::new();
    for (at, policy) in items(container.get("resizePolicy")).enumerate() {
        let name = text(policy, "/resourceName");
        if !seen.insert(name) {
            causes.push(Cause::duplicate(format!("{path}[{at}]"), &name.into()));
        }
        for (field, words) in
            [("resourceName", ["cpu", "memory"]), ("restartPolicy", ["NotRequired", "RestartContainer"])]
        {
            match text(policy, &format!("/{field}")) {
                "" => causes.push(Cause::required(path, "")),
                word if !words.contains(&word) => {
                    causes.push(Cause::not_supported(path, &word.into(), &words));
                }
                _ => {}
            }
        }
        let restart = text(policy, "/restartPolicy");
        if pod.text("/restartPolicy") == "Never" && restart != "NotRequired" {
            let why = "must be 'NotRequired' when pod `restartPolicy` is 'Never'";
            causes.push(Cause::invalid(path, &restart.into(), why));
        }
    }
}

/// Validates a container's own `restartPolicy` and `restartPolicyRules`.
fn restart(path: &str, container: &Value, causes: &mut Vec<Cause>) {
    let (policy, all) = (container.get("restartPolicy"), container.get("restartPolicyRules"));
    let at = subpath!(path, ".restartPolicy");
    let count = items(all).count();
    if policy.is_none() && count > 0 {
        causes.push(Cause::required(at, "must specify restartPolicy when restart rules are used"));
    } else {
        one_of(&at, policy, &["Always", "Never", "OnFailure"], causes);
    }
    if count > RULES_MAX {
        causes.push(Cause::too_many(format!("{path}.restartPolicyRules"), count, RULES_MAX));
    }
    for (at, rule) in items(all).enumerate() {
        let path = subpath!(path, ".restartPolicyRules[{at}]");
        one_of(&subpath!(path, ".action"), rule.get("action"), &["Restart", "RestartAllContainers"], causes);
        let Some(codes) = rule.get("exitCodes") else {
            causes.push(Cause::required(format!("{path}.exitCodes"), "must be specified"));
            continue;
        };
        one_of(&subpath!(path, ".exitCodes.operator"), codes.get("operator"), &["In", "NotIn"], causes);
        let count = items(codes.get("values")).count();
        if count > EXIT_CODES_MAX {
            causes.push(Cause::too_many(format!("{path}.exitCodes.values"), count, EXIT_CODES_MAX));
        }
    }
}

/// Validates an init container. Only sidecars (`restartPolicy: Always`) may have probes and lifecycle hooks.
fn init_container(path: &str, container: &Value, pod: &Pod<'_>, causes: &mut Vec<Cause>) {
    if text(container, "/restartPolicy") == "Always" {
        handler::lifecycle(path, container, pod, causes);
        handler::probes(path, container, pod, causes);
        return;
    }
    for field in ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"] {
        if container.get(field).is_some() {
            let why = "may not be set for init containers without restartPolicy=Always";
            causes.push(Cause::forbidden(format!("{path}.{field}"), why));
        }
    }
    for (at, policy) in items(container.get("resizePolicy")).enumerate() {
        if text(policy, "/restartPolicy") == "RestartContainer" {
            let why = "must not be set to 'RestartContainer' for non-sidecar initContainers";
            let path = subpath!(path, ".resizePolicy[{at}].restartPolicy");
            causes.push(Cause::invalid(path, &policy["restartPolicy"], why));
        }
    }
}

fn ephemeral(path: &str, container: &Value, others: &BTreeSet<&str>, causes: &mut Vec<Cause>) {
    const WHY: &str = "cannot be set for an Ephemeral Container";
    let target = text(container, "/targetContainerName");
    if !target.is_empty() && !others.contains(target) {
        causes.push(Cause::not_found(format!("{path}.targetContainerName"), &target.into()));
    }
    let is_set = |field: &&&str| container.get(**field).is_some_and(|value| !rules::same(None, Some(value)));
    for field in NOT_EPHEMERAL.iter().filter(is_set) {
        causes.push(Cause::forbidden(format!("{path}.{field}"), WHY));
    }
    for (at, mount) in items(container.get("volumeMounts")).enumerate() {
        for field in
            ["subPath", "subPathExpr"].iter().filter(|field| !text(mount, &format!("/{field}")).is_empty())
        {
            causes.push(Cause::forbidden(format!("{path}.volumeMounts[{at}].{field}"), WHY));
        }
    }
}

fn validate_image_whitespace(path: &str, container: &Value, causes: &mut Vec<Cause>) {
    let image = text(container, "/image");
    if image.trim() != image {
        let why = "must not have leading or trailing whitespace";
        causes.push(Cause::invalid(format!("{path}.image"), &image.into(), why));
    }
}

/// Rejects whitespace around image names. Pod templates are exempt, because templates that were stored before
/// this rule existed must stay valid.
pub(super) fn trimmed_images(spec: &Value, causes: &mut Vec<Cause>) {
    for list in ["containers", "initContainers"] {
        for (at, container) in items(spec.get(list)).enumerate() {
            validate_image_whitespace(&format!("spec.{list}[{at}]"), container, causes);
        }
    }
}

/// Rejects adding or removing containers. Returns whether update validation should continue.
pub(in crate::strategy) fn changed_images(old: &Value, new: &Value, causes: &mut Vec<Cause>) -> bool {
    for list in ["containers", "initContainers"] {
        if items(old.get(list)).count() != items(new.get(list)).count() {
            let why = "pod updates may not add or remove containers";
            causes.push(Cause::forbidden(format!("spec.{list}"), why));
            return false;
        }
    }
    true
}
