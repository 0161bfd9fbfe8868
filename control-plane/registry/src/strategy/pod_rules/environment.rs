//! Validates container environment variables and downward API references.

use api::{pointer::Pointer as _, status::Cause};
use serde_json::Value;

use super::{
    Pod,
    rules::{self, dns_label, items, quantity, text},
    volumes::no_parent_segments,
};
use crate::strategy::NameRule;

/// Where a downward API reference is used.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reference {
    Variable,
    File,
}

const VARIABLE_FIELDS: [&str; 9] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
const FILE_FIELDS: [&str; 5] =
    ["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"];
const RESOURCES: [&str; 6] = [
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];
const DIVISORS: [&str; 13] =
    ["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];

/// Validates a container's `env` and `envFrom`.
pub(super) fn validate(path: &str, container: &Value, causes: &mut Vec<Cause>) {
    for (at, variable) in items(container.get("env")).enumerate() {
        let path = subpath!(path, ".env[{at}]");
        match text(variable, "/name") {
            "" => causes.push(Cause::required(format!("{path}.name"), "")),
            name => name_of(&subpath!(path, ".name"), name, causes),
        }
        if let Some(from) = variable.get("valueFrom").filter(|from| from.is_object()) {
            source(&subpath!(path, ".valueFrom"), text(variable, "/value"), from, causes);
        }
    }
    let list = subpath!(path, ".envFrom");
    for (at, from) in items(container.get("envFrom")).enumerate() {
        let path = subpath!(list, "[{at}]");
        let prefix = text(from, "/prefix");
        if !prefix.is_empty() {
            name_of(&subpath!(path, ".prefix"), prefix, causes);
        }
        let sources = ["configMapRef", "secretRef"].into_iter().filter(|kind| from.get(*kind).is_some());
        let sources: Vec<&str> = sources.collect();
        for kind in &sources {
            let path = subpath!(path, ".{kind}.name");
            match text(&from[*kind], "/name") {
                "" => causes.push(Cause::required(path, "")),
                name => object_name(&path, name, causes),
            }
        }
        let why = match sources.len() {
            0 => "must specify one of: `configMapRef` or `secretRef`",
            1 => continue,
            _ => "may not have more than one field specified at a time",
        };
        causes.push(Cause::invalid(list.as_str(), &"".into(), why));
    }
}

fn name_of(path: &str, name: &str, causes: &mut Vec<Cause>) {
    if name.contains('=') || !name.bytes().all(|b| (b' '..=b'~').contains(&b)) {
        let why = "a valid environment variable name must consist only of printable ASCII characters other than '='";
        causes.push(Cause::invalid(path, &name.into(), why));
    }
}

fn object_name(path: &str, name: &str, causes: &mut Vec<Cause>) {
    for why in rules::name_faults(NameRule::Subdomain, name) {
        causes.push(Cause::invalid(path, &name.into(), why));
    }
}

fn source(path: &str, value: &str, from: &Value, causes: &mut Vec<Cause>) {
    let mut count = 0;
    for kind in ["fieldRef", "resourceFieldRef", "configMapKeyRef", "secretKeyRef", "fileKeyRef"] {
        let Some(of) = from.get(kind) else { continue };
        count += 1;
        let path = subpath!(path, ".{kind}");
        match kind {
            "fieldRef" => field(&path, of, Reference::Variable, causes),
            "resourceFieldRef" => resource(&path, of, Reference::Variable, causes),
            "fileKeyRef" => file_key(&path, of, causes),
            _ => {
                object_name(&subpath!(path, ".name"), text(of, "/name"), causes);
                rules::config_key(&subpath!(path, ".key"), text(of, "/key"), causes);
            }
        }
    }
    let why = match count {
        0 => {
            "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`"
        }
        _ if !value.is_empty() => "may not be specified when `value` is not empty",
        1 => return,
        _ => "may not have more than one field specified at a time",
    };
    causes.push(Cause::invalid(path, &"".into(), why));
}

fn file_key(path: &str, of: &Value, causes: &mut Vec<Cause>) {
    match text(of, "/key") {
        "" => causes.push(Cause::required(format!("{path}.key"), "")),
        key => name_of(&subpath!(path, ".key"), key, causes),
    }
    dns_label(&subpath!(path, ".volumeName"), of.get("volumeName").unwrap_or(&Value::Null), causes);
    match text(of, "/path") {
        "" => causes.push(Cause::required(format!("{path}.path"), "")),
        target => no_parent_segments(&subpath!(path, ".path"), target, causes),
    }
}

/// Validates that each `fileKeyRef` refers to an emptyDir volume of the pod.
pub(super) fn file_volumes(path: &str, pod: &Pod<'_>, causes: &mut Vec<Cause>) {
    for (path, container) in pod.containers(path) {
        for (at, variable) in items(container.get("env")).enumerate() {
            let Some(name) = variable.at("/valueFrom/fileKeyRef/volumeName") else { continue };
            let path = subpath!(path, ".env[{at}].valueFrom.fileKeyRef.volumeName");
            match items(pod.spec.get("volumes")).find(|volume| volume.get("name") == Some(name)) {
                None => causes.push(Cause::not_found(path, name)),
                Some(volume) if volume.get("emptyDir").is_none() => {
                    causes.push(Cause::invalid(path, name, "referenced volume must be of type emptyDir"));
                }
                Some(_) => {}
            }
        }
    }
}

/// Validates a downward API `fieldRef`.
pub(super) fn field(path: &str, of: &Value, read: Reference, causes: &mut Vec<Cause>) {
    let name = text(of, "/fieldPath");
    let at = subpath!(path, ".fieldPath");
    if text(of, "/apiVersion").is_empty() {
        return causes.push(Cause::required(format!("{path}.apiVersion"), ""));
    }
    if name.is_empty() {
        return causes.push(Cause::required(at, ""));
    }
    if text(of, "/apiVersion") != "v1" {
        let why = format!("error converting fieldPath: unsupported pod version: {}", text(of, "/apiVersion"));
        return causes.push(Cause::invalid(at, &name.into(), &why));
    }
    // `spec.host` is a legacy alias of `spec.nodeName` that upstream still accepts.
    let name = if name == "spec.host" { "spec.nodeName" } else { name };
    let subscript = name.strip_suffix("']").and_then(|name| name.split_once("['"));
    let known = || VARIABLE_FIELDS.contains(&name) || FILE_FIELDS.contains(&name);
    let allowed: &[&str] = if read == Reference::File { &FILE_FIELDS } else { &VARIABLE_FIELDS };
    match subscript {
        Some(("metadata.annotations", key)) => rules::qualified_name(path, &key.to_lowercase(), causes),
        Some(("metadata.labels", key)) => rules::qualified_name(path, key, causes),
        Some((other, _)) if known() || VARIABLE_FIELDS.contains(&other) => {
            causes.push(Cause::invalid(path, &other.into(), "does not support subscript"));
        }
        None if allowed.contains(&name) => {}
        None if known() => causes.push(Cause::not_supported(at, &name.into(), allowed)),
        _ => {
            let why = format!("error converting fieldPath: field label not supported: {name}");
            causes.push(Cause::invalid(at, &name.into(), &why));
        }
    }
}

/// Validates a downward API `resourceFieldRef`.
pub(super) fn resource(path: &str, of: &Value, read: Reference, causes: &mut Vec<Cause>) {
    let name = text(of, "/resource");
    let is_huge = name.starts_with("requests.hugepages-") || name.starts_with("limits.hugepages-");
    if read == Reference::File && text(of, "/containerName").is_empty() {
        causes.push(Cause::required(format!("{path}.containerName"), ""));
    } else if name.is_empty() {
        causes.push(Cause::required(format!("{path}.resource"), ""));
    } else if !RESOURCES.contains(&name) && !is_huge {
        causes.push(Cause::not_supported(format!("{path}.resource"), &name.into(), &RESOURCES));
    }
    let Some(divisor) = of.get("divisor").and_then(quantity).filter(|divisor| !divisor.is_zero()) else {
        return;
    };
    let (allowed, list, what): (&[&str], _, _) = match name.split_once('.').map_or("", |(_, what)| what) {
        "cpu" => (&["1m", "1"], "1m and 1", "cpu"),
        "memory" => (&DIVISORS, "", "memory"),
        "ephemeral-storage" => (&DIVISORS, "", "local ephemeral storage"),
        _ if is_huge => (&DIVISORS, "", "hugepages"),
        _ => return,
    };
    if !allowed.contains(&divisor.to_string().as_str()) {
        let all = allowed.join(", ");
        let list = if list.is_empty() { &all } else { list };
        let why = format!("only divisor's values {list} are supported with the {what} resource");
        causes.push(Cause::invalid(format!("{path}.divisor"), &name.into(), &why));
    }
}
