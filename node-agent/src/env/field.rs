//! Resolves pod and container resource fields for downward API variables and files.

use std::collections::BTreeMap;

use api::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, Pod, ResourceFieldSelector};

use super::{Error, Facts};
use crate::{manifest, resources, spec};

/// The node's allocatable resources, reported as the limits of containers that set none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Allocatable {
    /// CPU in millicores.
    pub cpu_millis: i64,
    /// Memory in bytes.
    pub memory_bytes: i64,
    /// Ephemeral storage in bytes.
    pub disk_bytes: i64,
}

/// The value of a field path such as `metadata.labels['app']`.
pub fn of_pod(facts: &Facts<'_>, path: &str) -> Result<String, Error> {
    let pod = facts.pod;
    let first = |ips: &[String]| ips.first().cloned().unwrap_or_default();
    if let Some((map, key)) = subscript(path) {
        let entries = match map {
            "metadata.labels" => spec::labels(&pod.metadata),
            "metadata.annotations" => &annotations(pod),
            _ => return Err(Error::FieldPath(path.to_owned())),
        };
        return Ok(entries.get(key).cloned().unwrap_or_default());
    }
    match path {
        "metadata.name" => Ok(spec::name(pod).to_owned()),
        "metadata.namespace" => Ok(spec::namespace(pod).to_owned()),
        "metadata.uid" => Ok(spec::uid(pod).to_owned()),
        "metadata.labels" => Ok(format_map(spec::labels(&pod.metadata))),
        "metadata.annotations" => Ok(format_map(&annotations(pod))),
        "spec.nodeName" | "spec.host" => Ok(spec::of(pod).node_name.clone().unwrap_or_default()),
        "spec.serviceAccountName" => Ok(spec::of(pod).service_account_name.clone().unwrap_or_default()),
        "status.hostIP" => Ok(first(facts.host_ips)),
        "status.hostIPs" => Ok(facts.host_ips.join(",")),
        "status.podIP" => Ok(first(facts.pod_ips)),
        "status.podIPs" => Ok(facts.pod_ips.join(",")),
        _ => Err(Error::FieldPath(path.to_owned())),
    }
}

/// Returns a pod's annotations with the two that a kubelet adds. The time is that of the pod's creation, so
/// that it does not change when the agent restarts.
pub(crate) fn annotations(pod: &Pod) -> BTreeMap<String, String> {
    let mut all = spec::annotations(&pod.metadata).clone();
    if !spec::is_static(pod) {
        all.insert(manifest::SOURCE.into(), "api".into());
    }
    if let Some(created) = &pod.metadata.creation_timestamp {
        all.insert(manifest::SEEN.into(), format!("{:.9}", created.0));
    }
    all
}

/// Splits a path such as `metadata.labels['app']` into the map and the key.
fn subscript(path: &str) -> Option<(&str, &str)> {
    let (map, rest) = path.split_once("['")?;
    Some((map, rest.strip_suffix("']")?))
}

/// Formats a map as sorted `key="value"` lines with Go-style quoting.
fn format_map(map: &BTreeMap<String, String>) -> String {
    map.iter().map(|(key, value)| format!("{key}=\"{}\"", escape(value))).collect::<Vec<_>>().join("\n")
}

/// Escapes text so that Go's `strconv.Unquote` restores it.
fn escape(text: &str) -> String {
    // Rust and Go agree on what is printable, except that Rust escapes a combining mark that comes first.
    let is_printable = |c: char| format!(" {c}").escape_debug().count() == 2;
    let one = |c: char| match c {
        '"' | '\\' | '\n' | '\r' | '\t' => c.escape_default().to_string(),
        '\x07' => r"\a".to_owned(),
        '\x08' => r"\b".to_owned(),
        '\x0b' => r"\v".to_owned(),
        '\x0c' => r"\f".to_owned(),
        _ if c == '\'' || is_printable(c) => c.to_string(),
        '\0'..='\x7f' => format!(r"\x{:02x}", u32::from(c)),
        '\u{80}'..='\u{ffff}' => format!(r"\u{:04x}", u32::from(c)),
        _ => format!(r"\U{:08x}", u32::from(c)),
    };
    text.chars().map(one).collect()
}

/// Returns a container's resource request or limit in units of the divisor, rounded up.
pub fn of_resources(
    facts: &Facts<'_>,
    container: &Container,
    selector: &ResourceFieldSelector,
) -> Result<String, Error> {
    let other = selector.container_name.as_deref().filter(|name| !name.is_empty());
    let found = other
        .map(|name| spec::container(facts.pod, name).ok_or_else(|| Error::UnknownContainer(name.to_owned())));
    let found = found.transpose()?;
    let container = found.as_ref().map_or(container, |(_, other)| other);
    let divisor = match selector.divisor.as_ref().map(|q| q.0.as_str()) {
        None | Some("" | "0") => Quantity::from_units(1),
        Some(text) => text.parse().map_err(|_| Error::Divisor(text.to_owned()))?,
    };
    let unsupported = || Error::Resource(selector.resource.clone());
    let (kind, resource) = selector.resource.split_once('.').ok_or_else(unsupported)?;
    let value = match kind {
        "limits" if resource.starts_with(resources::HUGE_PAGES) => {
            Some(spec::limit(container, resource).unwrap_or_default())
        }
        "limits" => resources::limit(facts.pod, container, resource),
        "requests" => Some(spec::request(container, resource).unwrap_or(Quantity::from_units(0))),
        _ => return Err(unsupported()),
    };
    let value = match value {
        Some(value) => value,
        None => whole_node(facts.allocatable, resource).ok_or_else(unsupported)?,
    };
    let (value, divisor) =
        if resource == "cpu" { (value.millis(), divisor.millis()) } else { (value.units(), divisor.units()) };
    let divisor = divisor.max(1);
    Ok((value / divisor + i64::from(value % divisor > 0)).to_string())
}

fn whole_node(allocatable: &Allocatable, resource: &str) -> Option<Quantity> {
    match resource {
        "cpu" => Some(Quantity::from_millis(allocatable.cpu_millis)),
        "memory" => Some(Quantity::from_bytes(allocatable.memory_bytes)),
        "ephemeral-storage" => Some(Quantity::from_bytes(allocatable.disk_bytes)),
        _ => None,
    }
}
