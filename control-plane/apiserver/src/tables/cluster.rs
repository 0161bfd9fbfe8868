//! Tables for cluster resources: nodes, namespaces, events, leases, CRDs and others.

use api::quantity::Quantity;
use serde_json::Value;

use super::{
    AGE, CREATED_AT, Column, NAME, Row, Tables,
    cell::{self, entries, items, number, text},
    text as column, wide,
};

pub(super) const TABLES: Tables = &[
    ("", "nodes", NODES),
    ("", "namespaces", NAMESPACES),
    ("", "events", EVENTS),
    ("events.k8s.io", "events", EVENTS),
    ("coordination.k8s.io", "leases", LEASES),
    ("apiextensions.k8s.io", "customresourcedefinitions", DEFINITIONS),
    ("node.k8s.io", "runtimeclasses", RUNTIME_CLASSES),
    ("apiregistration.k8s.io", "apiservices", API_SERVICES),
    ("", "componentstatuses", COMPONENTS),
    ("resource.k8s.io", "resourceclaims", CLAIMS),
    ("resource.k8s.io", "resourceslices", SLICES),
    ("resource.k8s.io", "devicetaintrules", TAINT_RULES),
    ("storagemigration.k8s.io", "storageversionmigrations", MIGRATIONS),
    ("metrics.k8s.io", "nodes", USAGE),
    ("metrics.k8s.io", "pods", USAGE),
];

const DEFINITIONS: &[Column] = &[
    NAME,
    column("Scope", "Cluster or Namespaced.", |row| text(row.object, "/spec/scope").into()),
    column("Versions", "The served versions.", served_versions),
    CREATED_AT,
    wide("Group", "The API group.", |row| text(row.object, "/spec/group").into()),
    wide("Kind", "The kind of the custom resources.", |row| text(row.object, "/spec/names/kind").into()),
    wide("ShortNames", "The short names.", |row| {
        let names: Vec<_> = items(row.object, "/spec/names/shortNames").filter_map(Value::as_str).collect();
        names.join(",").into()
    }),
    Column {
        kind: "boolean",
        ..wide("Established", "Whether the resource is served.", |row| {
            cell::condition(row.object, "Established").into()
        })
    },
];

fn served_versions(row: Row<'_>) -> Value {
    let label = |version: &Value| {
        let suffix = if cell::flag(version, "/storage") { "(storage)" } else { "" };
        format!("{}{suffix}", text(version, "/name"))
    };
    let served = items(row.object, "/spec/versions").filter(|version| cell::flag(version, "/served"));
    let mut labels: Vec<String> = served.map(label).collect();
    labels.sort();
    labels.join(",").into()
}

const TAINT_RULES: &[Column] = &[
    NAME,
    column("Key", "The key of the taint.", |row| text(row.object, "/spec/taint/key").into()),
    column("Value", "The value of the taint.", |row| text(row.object, "/spec/taint/value").into()),
    column("Effect", "The effect of the taint.", |row| text(row.object, "/spec/taint/effect").into()),
    column("TimeAdded", "Time since the taint was added.", |row| {
        cell::since(row, text(row.object, "/spec/taint/timeAdded")).into()
    }),
    AGE,
];

const MIGRATIONS: &[Column] = &[
    Column { format: "", ..NAME },
    column("Resource", "The resource being migrated.", |row| {
        let (resource, group) =
            (text(row.object, "/spec/resource/resource"), text(row.object, "/spec/resource/group"));
        format!("{resource}.{group}").trim_end_matches('.').into()
    }),
    column("Status", "The status of the migration.", |row| {
        let state =
            ["Succeeded", "Failed", "Running"].into_iter().find(|kind| cell::condition(row.object, kind));
        state.unwrap_or("Unknown").into()
    }),
];

/// Resource usage columns, matching metrics-server.
const USAGE: &[Column] = &[
    NAME,
    column("cpu", "CPUs in use.", |row| resource_usage(row.object, "/usage/cpu").into()),
    column("memory", "Memory in use.", |row| resource_usage(row.object, "/usage/memory").into()),
    column("Window", "The measurement window.", |row| text(row.object, "/window").into()),
];

/// Returns the usage of a node, or the sum over a pod's containers.
fn resource_usage(object: &Value, pointer: &str) -> String {
    let parts = std::iter::once(object).chain(items(object, "/containers"));
    let amounts = parts.filter_map(|part| text(part, pointer).parse::<Quantity>().ok());
    amounts.fold(Quantity::default(), Quantity::plus).to_string()
}

const NODES: &[Column] = &[
    NAME,
    column("Status", "The status of the node", node_status),
    column("Roles", "The roles of the node", node_roles),
    AGE,
    column("Version", "Kubelet Version reported by the node.", |row| {
        text(row.object, "/status/nodeInfo/kubeletVersion").into()
    }),
    wide("Internal-IP", "The internal IP address of the node.", |row| address(row, "InternalIP").into()),
    wide("External-IP", "The external IP address of the node.", |row| address(row, "ExternalIP").into()),
    wide("OS-Image", "The operating system image of the node.", |row| node_info_field(row, "osImage").into()),
    wide("Kernel-Version", "The kernel version of the node.", |row| {
        let kernel = node_info_field(row, "kernelVersion");
        match text(row.object, "/status/nodeInfo/architecture") {
            "" => kernel.into(),
            architecture => format!("{kernel} ({architecture})").into(),
        }
    }),
    wide("Container-Runtime", "The container runtime version of the node.", |row| {
        node_info_field(row, "containerRuntimeVersion").into()
    }),
];

fn node_status(row: Row<'_>) -> Value {
    let ready = items(row.object, "/status/conditions").rfind(|c| text(c, "/type") == "Ready");
    let mut status = match ready.map(|c| text(c, "/status")) {
        Some("True") => "Ready".to_owned(),
        Some(_) => "NotReady".to_owned(),
        None => "Unknown".to_owned(),
    };
    if row.object.pointer("/spec/unschedulable").and_then(Value::as_bool) == Some(true) {
        status.push_str(",SchedulingDisabled");
    }
    status.into()
}

fn node_roles(row: Row<'_>) -> Value {
    const PREFIX: &str = "node-role.kubernetes.io/";
    let mut roles: Vec<String> = entries(row.object, "/metadata/labels")
        .filter_map(|(key, value)| match key.strip_prefix(PREFIX) {
            Some(role) if !role.is_empty() => Some(role.to_owned()),
            _ if key == "kubernetes.io/role" => value.as_str().filter(|v| !v.is_empty()).map(str::to_owned),
            _ => None,
        })
        .collect();
    roles.sort_unstable();
    roles.dedup();
    cell::or_none(&roles.join(",")).into()
}

fn address(row: Row<'_>, kind: &str) -> String {
    let found = items(row.object, "/status/addresses").find(|a| text(a, "/type") == kind);
    cell::or_none(found.map_or("", |a| text(a, "/address")))
}

fn node_info_field(row: Row<'_>, field: &str) -> String {
    match text(row.object, &format!("/status/nodeInfo/{field}")) {
        "" => cell::UNKNOWN.into(),
        fact => fact.into(),
    }
}

const NAMESPACES: &[Column] = &[
    NAME,
    column("Status", "The status of the namespace", |row| text(row.object, "/status/phase").into()),
    AGE,
];

const EVENTS: &[Column] = &[
    column("Last Seen", "Time this event was last seen", |row| {
        cell::since(row, last_seen(row.object)).into()
    }),
    column("Type", "Type of this event (Normal, Warning), new types could be added in the future", |row| {
        text(row.object, "/type").into()
    }),
    column(
        "Reason",
        "Short, machine understandable string that gives the reason for the transition",
        |row| text(row.object, "/reason").into(),
    ),
    column("Object", "The object that this event is about", |row| {
        let about = regarding(row.object);
        let kind = text(about, "/kind").to_lowercase();
        match text(about, "/name") {
            "" => kind.into(),
            name => format!("{kind}/{name}").into(),
        }
    }),
    wide("Subobject", "The part of the object that this event is about", |row| {
        text(regarding(row.object), "/fieldPath").into()
    }),
    wide("Source", "The component that reported this event", |row| source(row.object).into()),
    column("Message", "A human-readable description of the status of this operation", |row| {
        let message = text(row.object, "/message");
        if message.is_empty() { text(row.object, "/note").trim().into() } else { message.trim().into() }
    }),
    wide("First Seen", "Time this event was first seen", |row| {
        cell::since(row, first_seen(row.object)).into()
    }),
    wide("Count", "The number of times this event has occurred", |row| occurrences(row.object).into()),
    Column { priority: 1, ..NAME },
];

fn regarding(event: &Value) -> &Value {
    let about =
        ["/involvedObject", "/regarding"].iter().find_map(|p| event.pointer(p).filter(|v| v.is_object()));
    about.unwrap_or(&Value::Null)
}

fn first_of<'a>(event: &'a Value, pointers: &[&str]) -> &'a str {
    pointers.iter().map(|p| text(event, p)).find(|t| !t.is_empty()).unwrap_or_default()
}

fn last_seen(event: &Value) -> &str {
    match first_of(event, &["/series/lastObservedTime", "/lastTimestamp", "/deprecatedLastTimestamp"]) {
        "" => first_seen(event),
        time => time,
    }
}

fn first_seen(event: &Value) -> &str {
    first_of(event, &["/firstTimestamp", "/deprecatedFirstTimestamp", "/eventTime"])
}

fn occurrences(event: &Value) -> i64 {
    let counts = ["/series/count", "/count", "/deprecatedCount"];
    counts.iter().map(|p| number(event, p)).find(|n| *n > 0).unwrap_or(1)
}

fn source(event: &Value) -> String {
    let component = first_of(
        event,
        &["/source/component", "/deprecatedSource/component", "/reportingComponent", "/reportingController"],
    );
    match first_of(event, &["/source/host", "/deprecatedSource/host", "/reportingInstance"]) {
        "" => component.to_owned(),
        host => format!("{component}, {host}"),
    }
}

const LEASES: &[Column] = &[
    NAME,
    column("Holder", "Identity of the current holder", |row| text(row.object, "/spec/holderIdentity").into()),
    AGE,
];

const RUNTIME_CLASSES: &[Column] = &[
    NAME,
    column("Handler", "Runtime and its configuration.", |row| text(row.object, "/handler").into()),
    AGE,
];

const API_SERVICES: &[Column] = &[
    NAME,
    column("Service", "The reference to the service that hosts this API endpoint.", |row| {
        let service = |field: &str| cell::text(row.object, &format!("/spec/service/{field}"));
        match service("name") {
            "" => "Local".into(),
            name => format!("{}/{name}", service("namespace")).into(),
        }
    }),
    column("Available", "Whether this service is available.", |row| {
        let mut conditions = cell::items(row.object, "/status/conditions");
        match conditions.find(|c| cell::text(c, "/type") == "Available") {
            None => "Unknown".into(),
            Some(met) if cell::text(met, "/status") == "True" => "True".into(),
            Some(open) if cell::text(open, "/reason").is_empty() => cell::text(open, "/status").into(),
            Some(open) => format!("{} ({})", cell::text(open, "/status"), cell::text(open, "/reason")).into(),
        }
    }),
    AGE,
];

/// Returns a field of a component's `Healthy` condition.
fn health<'a>(row: Row<'a>, field: &str) -> &'a str {
    let mut conditions = cell::items(row.object, "/conditions");
    conditions.find(|c| cell::text(c, "/type") == "Healthy").map_or("", |c| cell::text(c, field))
}

const COMPONENTS: &[Column] = &[
    NAME,
    column("Status", "Status of the component conditions", |row| match health(row, "/status") {
        "True" => "Healthy".into(),
        "" => "Unknown".into(),
        _ => "Unhealthy".into(),
    }),
    column("Message", "Message of the component conditions", |row| health(row, "/message").into()),
    column("Error", "Error of the component conditions", |row| health(row, "/error").into()),
];

const CLAIMS: &[Column] = &[
    NAME,
    column("State", "The allocation state of the claim.", |row| {
        let mut states = Vec::new();
        if cell::is_deleted(row.object) {
            states.push("deleted");
        }
        if cell::has(row.object, "/status/allocation") {
            states.push("allocated");
        } else if !cell::is_deleted(row.object) {
            states.push("pending");
        }
        if items(row.object, "/status/reservedFor").next().is_some() {
            states.push("reserved");
        }
        states.join(",").into()
    }),
    AGE,
];

const SLICES: &[Column] = &[
    NAME,
    column("Node", "The node, if local.", |row| text(row.object, "/spec/nodeName").into()),
    column("Driver", "The driver that provides the devices.", |row| text(row.object, "/spec/driver").into()),
    column("Pool", "The resource pool of the slice.", |row| text(row.object, "/spec/pool/name").into()),
    AGE,
];
