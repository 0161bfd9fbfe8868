//! Container defaulting.

use api::pointer::Pointer as _;
use serde_json::{Value, json};

use super::{
    image,
    rules::{round_up, text},
};
use crate::tree::{items_mut, object_at, set_default};

/// Applies the container defaults shared by pods and pod templates.
pub(super) fn defaults(container: &mut Value) {
    let policy = image::pull_policy(text(container, "/image"));
    set_default(container, &["imagePullPolicy"], policy);
    set_default(container, &["terminationMessagePath"], "/dev/termination-log");
    set_default(container, &["terminationMessagePolicy"], "File");
    set_default(container, &["resources"], json!({}));
    for half in ["/resources/limits", "/resources/requests"] {
        round_up(container.at_mut(half));
    }
    for exposed in items_mut(container, "/ports") {
        set_default(exposed, &["protocol"], "TCP");
    }
    for variable in items_mut(container, "/env") {
        if let Some(source) = variable.at_mut("/valueFrom/fieldRef") {
            set_default(source, &["apiVersion"], "v1");
        }
    }
    for probe in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if let Some(probe) = container.get_mut(probe).filter(|p| p.is_object()) {
            probe_defaults(probe);
        }
    }
    for hook in ["/lifecycle/postStart/httpGet", "/lifecycle/preStop/httpGet"] {
        if let Some(get) = container.at_mut(hook) {
            http_defaults(get);
        }
    }
}

/// Applies the container defaults that are derived from other fields. These apply only to pods, not to pod
/// templates, where editing the source fields would leave the derived ones stale.
pub(super) fn pod_defaults(container: &mut Value, host_network: bool) {
    for exposed in items_mut(container, "/ports") {
        if host_network && let Some(number) = exposed.get("containerPort").cloned() {
            set_default(exposed, &["hostPort"], number);
        }
    }
    requests_from_limits(container);
}

fn probe_defaults(probe: &mut Value) {
    set_default(probe, &["timeoutSeconds"], 1);
    set_default(probe, &["periodSeconds"], 10);
    set_default(probe, &["successThreshold"], 1);
    set_default(probe, &["failureThreshold"], 3);
    if let Some(get) = probe.get_mut("httpGet") {
        http_defaults(get);
    }
    if let Some(grpc) = probe.get_mut("grpc") {
        set_default(grpc, &["service"], "");
    }
}

fn http_defaults(get: &mut Value) {
    set_default(get, &["path"], "/");
    set_default(get, &["scheme"], "HTTP");
}

/// Defaults each missing resource request to its limit.
fn requests_from_limits(container: &mut Value) {
    let Some(limits) = container.at("/resources/limits").and_then(Value::as_object).cloned() else {
        return;
    };
    let Some(requests) = object_at(container, &["resources", "requests"]) else { return };
    for (name, limit) in limits {
        requests.entry(name).or_insert(limit);
    }
}
