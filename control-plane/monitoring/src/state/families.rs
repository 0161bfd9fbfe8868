//! Defines the `kube_*` metric families used by kubernetes-mixin and other common dashboards. Only
//! `kube_pod_info` has a `uid` label.

use api::quantity::Quantity;
use prometheus_text::Labels;
use serde_json::Value;

use super::render::{
    Series,
    Source::{self, Computed, Info, Number, States, Time},
    Table, at, items, number, text,
};

type Row = (&'static str, Source);

const CREATED: Row = ("created", Time("metadata.creationTimestamp"));
const GENERATION: Row = ("metadata_generation", Number("metadata.generation"));
const OBSERVED: Row = ("status_observed_generation", Number("status.observedGeneration"));
const OWNER: Row = ("owner", Computed("Always 1; the labels name an owner, or are empty.", owners));
const CONDITION: Row = ("status_condition", Computed("Whether a condition has this status.", conditions));
const LABELS: Row = ("labels", Computed("Always 1; has the object's well-known labels.", labels));

/// The object labels that are exported. Exporting all labels would let any user create arbitrary series.
const EXPORTED_LABELS: [(&str, &str); 5] = [
    ("app", "label_app"),
    ("app.kubernetes.io/name", "label_app_kubernetes_io_name"),
    ("app.kubernetes.io/instance", "label_app_kubernetes_io_instance"),
    ("app.kubernetes.io/component", "label_app_kubernetes_io_component"),
    ("excluded_from_alerts", "label_excluded_from_alerts"),
];

const fn table(
    group: &'static str,
    resource: &'static str,
    kind: &'static str,
    families: &'static [Row],
) -> Table {
    Table { group, version: "v1", resource, kind, label: kind, families }
}

pub(super) static TABLES: [Table; 14] = [
    table("", "pods", "pod", POD),
    table("", "nodes", "node", NODE),
    table("", "namespaces", "namespace", NAMESPACE),
    table("", "persistentvolumes", "persistentvolume", VOLUME),
    table("", "persistentvolumeclaims", "persistentvolumeclaim", CLAIM),
    table("", "resourcequotas", "resourcequota", QUOTA),
    table("apps", "deployments", "deployment", DEPLOYMENT),
    table("apps", "replicasets", "replicaset", REPLICA_SET),
    table("apps", "statefulsets", "statefulset", STATEFUL_SET),
    table("apps", "daemonsets", "daemonset", DAEMON_SET),
    // The scraper reserves the `job` label.
    Table { label: "job_name", ..table("batch", "jobs", "job", JOB) },
    table("batch", "cronjobs", "cronjob", CRON_JOB),
    Table {
        version: "v2",
        ..table("autoscaling", "horizontalpodautoscalers", "horizontalpodautoscaler", AUTOSCALER)
    },
    table("policy", "poddisruptionbudgets", "poddisruptionbudget", BUDGET),
];

const POD: &[Row] = &[
    CREATED,
    OWNER,
    LABELS,
    ("info", Computed("Always 1; the labels describe the pod.", pod_info)),
    ("start_time", Time("status.startTime")),
    ("deletion_timestamp", Time("metadata.deletionTimestamp")),
    (
        "status_phase",
        States("phase", "status.phase", &["Pending", "Running", "Succeeded", "Failed", "Unknown"]),
    ),
    (
        "status_ready",
        Computed("Whether the condition Ready has this status.", |pod, to| condition(pod, "Ready", to)),
    ),
    (
        "status_reason",
        Computed("Always 1; why the pod is in its phase.", |pod, to| {
            named(pod, "status.reason", "reason", to)
        }),
    ),
    ("container_info", Computed("Always 1; the labels describe a container.", container_info)),
    (
        "container_resource_requests",
        Computed("The resource requests of a container.", |pod, to| {
            container_resources(pod, "resources.requests", to)
        }),
    ),
    (
        "container_resource_limits",
        Computed("The resource limits of a container.", |pod, to| {
            container_resources(pod, "resources.limits", to)
        }),
    ),
    (
        "container_status_ready",
        Computed("Whether a container is ready.", |pod, to| per_container(pod, "ready", to)),
    ),
    (
        "container_status_restarts_total",
        Computed("Restarts of a container.", |pod, to| per_container(pod, "restartCount", to)),
    ),
    (
        "container_status_waiting_reason",
        Computed("Always 1; why a container is waiting.", |pod, to| reasons(pod, CONTAINERS, WAITING, to)),
    ),
    (
        "container_status_terminated_reason",
        Computed("Always 1; why a container terminated.", |pod, to| {
            reasons(pod, CONTAINERS, "state.terminated.reason", to)
        }),
    ),
    (
        "container_status_last_terminated_reason",
        Computed("Always 1; why a container last terminated.", |pod, to| {
            reasons(pod, CONTAINERS, "lastState.terminated.reason", to)
        }),
    ),
    (
        "init_container_status_waiting_reason",
        Computed("Always 1; why an init container is waiting.", |pod, to| {
            reasons(pod, "status.initContainerStatuses", WAITING, to)
        }),
    ),
];

const NODE: &[Row] = &[
    CREATED,
    CONDITION,
    (
        "info",
        Info(&[
            ("kernel_version", "status.nodeInfo.kernelVersion"),
            ("os_image", "status.nodeInfo.osImage"),
            ("container_runtime_version", "status.nodeInfo.containerRuntimeVersion"),
            ("kubelet_version", "status.nodeInfo.kubeletVersion"),
            ("provider_id", "spec.providerID"),
            ("pod_cidr", "spec.podCIDR"),
        ]),
    ),
    ("role", Computed("Always 1; a role of the node.", roles)),
    ("spec_taint", Computed("Always 1; a taint of the node.", taints)),
    ("spec_unschedulable", Number("spec.unschedulable")),
    (
        "status_allocatable",
        Computed("The allocatable resources of the node.", |node, to| {
            resources(at(node, "status.allocatable"), &[], to)
        }),
    ),
    (
        "status_capacity",
        Computed("The resource capacity of the node.", |node, to| {
            resources(at(node, "status.capacity"), &[], to)
        }),
    ),
];

const NAMESPACE: &[Row] =
    &[CREATED, ("status_phase", States("phase", "status.phase", &["Active", "Terminating"]))];

const VOLUME: &[Row] = &[
    ("info", Info(&[("storageclass", "spec.storageClassName")])),
    ("capacity_bytes", Computed("The size of the volume.", |one, to| size(one, "spec.capacity.storage", to))),
    (
        "status_phase",
        States("phase", "status.phase", &["Pending", "Available", "Bound", "Released", "Failed"]),
    ),
];

const CLAIM: &[Row] = &[
    LABELS,
    ("info", Info(&[("storageclass", "spec.storageClassName"), ("volumename", "spec.volumeName")])),
    ("access_mode", Computed("Always 1; an access mode of the claim.", access_modes)),
    (
        "resource_requests_storage_bytes",
        Computed("The requested storage size.", |one, to| size(one, "spec.resources.requests.storage", to)),
    ),
    ("status_phase", States("phase", "status.phase", &["Pending", "Bound", "Lost"])),
];

const QUOTA: &[Row] = &[("", Computed("The hard limits and usage of a quota.", quota))];

const DEPLOYMENT: &[Row] = &[
    CREATED,
    GENERATION,
    OBSERVED,
    CONDITION,
    ("spec_replicas", Number("spec.replicas")),
    ("spec_paused", Number("spec.paused")),
    ("status_replicas", Number("status.replicas")),
    ("status_replicas_ready", Number("status.readyReplicas")),
    ("status_replicas_available", Number("status.availableReplicas")),
    ("status_replicas_unavailable", Number("status.unavailableReplicas")),
    ("status_replicas_updated", Number("status.updatedReplicas")),
];

const REPLICA_SET: &[Row] = &[
    OWNER,
    ("spec_replicas", Number("spec.replicas")),
    ("status_replicas", Number("status.replicas")),
    ("status_ready_replicas", Number("status.readyReplicas")),
];

const STATEFUL_SET: &[Row] = &[
    CREATED,
    GENERATION,
    OBSERVED,
    ("replicas", Number("spec.replicas")),
    ("status_replicas", Number("status.replicas")),
    ("status_replicas_ready", Number("status.readyReplicas")),
    ("status_replicas_updated", Number("status.updatedReplicas")),
    ("status_current_revision", Info(&[("revision", "status.currentRevision")])),
    ("status_update_revision", Info(&[("revision", "status.updateRevision")])),
];

const DAEMON_SET: &[Row] = &[
    CREATED,
    GENERATION,
    OBSERVED,
    ("status_current_number_scheduled", Number("status.currentNumberScheduled")),
    ("status_desired_number_scheduled", Number("status.desiredNumberScheduled")),
    ("status_updated_number_scheduled", Number("status.updatedNumberScheduled")),
    ("status_number_available", Number("status.numberAvailable")),
    ("status_number_ready", Number("status.numberReady")),
    ("status_number_misscheduled", Number("status.numberMisscheduled")),
];

const JOB: &[Row] = &[
    OWNER,
    (
        "complete",
        Computed("Whether the condition Complete has this status.", |job, to| condition(job, "Complete", to)),
    ),
    (
        "failed",
        Computed("Whether the condition Failed has this status.", |job, to| condition(job, "Failed", to)),
    ),
    ("status_active", Number("status.active")),
    ("status_succeeded", Number("status.succeeded")),
    ("status_failed", Number("status.failed")),
    ("status_start_time", Time("status.startTime")),
    ("status_completion_time", Time("status.completionTime")),
];

const CRON_JOB: &[Row] = &[
    ("info", Info(&[("schedule", "spec.schedule"), ("concurrency_policy", "spec.concurrencyPolicy")])),
    ("spec_suspend", Number("spec.suspend")),
    (
        "status_active",
        Computed("The number of active Jobs.", |one, to| {
            to.add(&[], items(one, "status.active").len() as f64)
        }),
    ),
    ("status_last_schedule_time", Time("status.lastScheduleTime")),
    ("status_last_successful_time", Time("status.lastSuccessfulTime")),
];

const AUTOSCALER: &[Row] = &[
    CONDITION,
    ("spec_min_replicas", Number("spec.minReplicas")),
    ("spec_max_replicas", Number("spec.maxReplicas")),
    ("status_current_replicas", Number("status.currentReplicas")),
    ("status_desired_replicas", Number("status.desiredReplicas")),
];

const BUDGET: &[Row] = &[
    ("status_current_healthy", Number("status.currentHealthy")),
    ("status_desired_healthy", Number("status.desiredHealthy")),
    ("status_pod_disruptions_allowed", Number("status.disruptionsAllowed")),
];

const CONTAINERS: &str = "status.containerStatuses";
const WAITING: &str = "state.waiting.reason";
const STATUSES: [&str; 3] = ["true", "false", "unknown"];

fn bool_label(value: &Value) -> &'static str {
    if value.as_bool() == Some(true) { "true" } else { "false" }
}

fn owners(object: &Value, to: &mut Series<'_, '_>) {
    let all = items(object, "metadata.ownerReferences");
    if all.is_empty() {
        to.add(&[("owner_kind", ""), ("owner_name", ""), ("owner_is_controller", "")], 1.0);
    }
    for owner in all {
        let (kind, name) = (text(owner, "kind"), text(owner, "name"));
        to.add(
            &[
                ("owner_kind", kind),
                ("owner_name", name),
                ("owner_is_controller", bool_label(&owner["controller"])),
            ],
            1.0,
        );
    }
}

fn labels(object: &Value, to: &mut Series<'_, '_>) {
    let all = at(object, "metadata.labels");
    let shown: Vec<(&str, &str)> =
        EXPORTED_LABELS.iter().filter_map(|(key, label)| Some((*label, all[*key].as_str()?))).collect();
    to.add(&shown, 1.0);
}

fn conditions(object: &Value, to: &mut Series<'_, '_>) {
    for one in items(object, "status.conditions") {
        for status in STATUSES {
            to.flag(
                &[("condition", text(one, "type")), ("status", status)],
                text(one, "status").eq_ignore_ascii_case(status),
            );
        }
    }
}

fn condition(object: &Value, kind: &str, to: &mut Series<'_, '_>) {
    if let Some(one) = items(object, "status.conditions").iter().find(|one| text(one, "type") == kind) {
        for status in STATUSES {
            to.flag(&[("condition", status)], text(one, "status").eq_ignore_ascii_case(status));
        }
    }
}

fn named(object: &Value, path: &str, label: &str, to: &mut Series<'_, '_>) {
    if let Some(name) = at(object, path).as_str() {
        to.add(&[(label, name)], 1.0);
    }
}

fn pod_info(pod: &Value, to: &mut Series<'_, '_>) {
    let creator =
        items(pod, "metadata.ownerReferences").iter().find(|one| one["controller"].as_bool() == Some(true));
    let of_creator = |field: &str| creator.map_or("", |creator| text(creator, field));
    let labels = [
        ("uid", text(pod, "metadata.uid")),
        ("node", text(pod, "spec.nodeName")),
        ("host_ip", text(pod, "status.hostIP")),
        ("pod_ip", text(pod, "status.podIP")),
        ("created_by_kind", of_creator("kind")),
        ("created_by_name", of_creator("name")),
        ("priority_class", text(pod, "spec.priorityClassName")),
        ("host_network", bool_label(at(pod, "spec.hostNetwork"))),
    ];
    to.add(&labels, 1.0);
}

fn container_info(pod: &Value, to: &mut Series<'_, '_>) {
    for one in items(pod, "spec.containers") {
        to.add(&[("container", text(one, "name")), ("image", text(one, "image"))], 1.0);
    }
}

fn per_container(pod: &Value, field: &str, to: &mut Series<'_, '_>) {
    for one in items(pod, CONTAINERS) {
        to.add(&[("container", text(one, "name"))], number(one, field));
    }
}

fn reasons(pod: &Value, list: &str, path: &str, to: &mut Series<'_, '_>) {
    for one in items(pod, list) {
        if let Some(reason) = at(one, path).as_str() {
            to.add(&[("container", text(one, "name")), ("reason", reason)], 1.0);
        }
    }
}

fn container_resources(pod: &Value, path: &str, to: &mut Series<'_, '_>) {
    for one in items(pod, "spec.containers") {
        resources(
            at(one, path),
            &[("container", text(one, "name")), ("node", text(pod, "spec.nodeName"))],
            to,
        );
    }
}

fn amount(value: &Value) -> Option<f64> {
    value.as_f64().or_else(|| Some(value.as_str()?.parse::<Quantity>().ok()?.approximate()))
}

fn amounts(all: &Value) -> impl Iterator<Item = (&str, f64)> {
    all.as_object().into_iter().flatten().filter_map(|(name, value)| Some((name.as_str(), amount(value)?)))
}

fn resources(all: &Value, labels: Labels<'_>, to: &mut Series<'_, '_>) {
    for (name, amount) in amounts(all) {
        let unit = match name {
            "cpu" => "core",
            "memory" | "storage" | "ephemeral-storage" => "byte",
            _ if name.starts_with("hugepages-") => "byte",
            _ => "integer",
        };
        let name = name.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
        let own = [("resource", name.as_str()), ("unit", unit)];
        to.add(&[labels, own.as_slice()].concat(), amount);
    }
}

fn size(object: &Value, path: &str, to: &mut Series<'_, '_>) {
    if let Some(bytes) = amount(at(object, path)) {
        to.add(&[], bytes);
    }
}

fn quota(quota: &Value, to: &mut Series<'_, '_>) {
    for kind in ["hard", "used"] {
        for (name, amount) in amounts(&quota["status"][kind]) {
            to.add(&[("resource", name), ("type", kind)], amount);
        }
    }
}

fn roles(node: &Value, to: &mut Series<'_, '_>) {
    let keys = at(node, "metadata.labels").as_object().into_iter().flat_map(|labels| labels.keys());
    for role in keys.filter_map(|key| key.strip_prefix("node-role.kubernetes.io/")) {
        to.add(&[("role", role)], 1.0);
    }
}

fn taints(node: &Value, to: &mut Series<'_, '_>) {
    for taint in items(node, "spec.taints") {
        to.add(&["key", "value", "effect"].map(|field| (field, text(taint, field))), 1.0);
    }
}

fn access_modes(claim: &Value, to: &mut Series<'_, '_>) {
    for mode in items(claim, "spec.accessModes").iter().filter_map(Value::as_str) {
        to.add(&[("access_mode", mode)], 1.0);
    }
}
