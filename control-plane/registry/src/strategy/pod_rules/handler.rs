//! Validates container probes and lifecycle hooks.

use api::status::Cause;
use serde_json::Value;

use super::{
    Pod, container,
    rules::{self, items, non_negative, one_of, text},
};

const MORE: &str = "may not specify more than 1 handler type";
const WINDOWS_SIGNALS: [&str; 2] = ["SIGKILL", "SIGTERM"];

/// Validates a container's liveness, readiness and startup probes.
pub(super) fn probes(path: &str, container: &Value, pod: &Pod<'_>, causes: &mut Vec<Cause>) {
    for kind in ["livenessProbe", "readinessProbe", "startupProbe"] {
        let Some(probe) = container.get(kind).filter(|probe| probe.is_object()) else { continue };
        let path = subpath!(path, ".{kind}");
        handler(&path, probe, pod, causes);
        for field in
            ["initialDelaySeconds", "timeoutSeconds", "periodSeconds", "successThreshold", "failureThreshold"]
        {
            non_negative(&subpath!(path, ".{field}"), probe.get(field), causes);
        }
        let grace = probe.get("terminationGracePeriodSeconds");
        let at = subpath!(path, ".terminationGracePeriodSeconds");
        if let Some(grace) = grace.filter(|grace| grace.as_i64().is_some_and(|seconds| seconds <= 0)) {
            causes.push(Cause::invalid(at.as_str(), grace, "must be greater than 0"));
        }
        if kind == "readinessProbe" {
            if let Some(grace) = grace {
                causes.push(Cause::invalid(at, grace, "must not be set for readinessProbes"));
            }
        } else if probe.get("successThreshold").is_some_and(|n| n.as_i64() != Some(1)) {
            let at = subpath!(path, ".successThreshold");
            causes.push(Cause::invalid(at, &probe["successThreshold"], "must be 1"));
        }
    }
}

/// Validates a container's lifecycle hooks and stop signal.
pub(super) fn lifecycle(path: &str, container: &Value, pod: &Pod<'_>, causes: &mut Vec<Cause>) {
    let Some(lifecycle) = container.get("lifecycle").filter(|lifecycle| lifecycle.is_object()) else {
        return;
    };
    let path = subpath!(path, ".lifecycle");
    for hook in ["postStart", "preStop"] {
        if let Some(of) = lifecycle.get(hook) {
            handler(&subpath!(path, ".{hook}"), of, pod, causes);
        }
    }
    let Some(signal) = lifecycle.get("stopSignal") else { return };
    let path = subpath!(path, ".stopSignal");
    match pod.text("/os/name") {
        "" => {
            let why = "may not be set for containers with empty `spec.os.name`";
            causes.push(Cause::forbidden(path, why));
        }
        "windows" => one_of(&path, Some(signal), &WINDOWS_SIGNALS, causes),
        _ => {}
    }
}

fn handler(path: &str, of: &Value, pod: &Pod<'_>, causes: &mut Vec<Cause>) {
    let mut present =
        ["exec", "httpGet", "tcpSocket", "grpc", "sleep"].into_iter().filter(|kind| of.get(*kind).is_some());
    let Some(kind) = present.next() else {
        return causes.push(Cause::required(path, "must specify a handler type"));
    };
    let (at, how) = (subpath!(path, ".{kind}"), &of[kind]);
    let port = || how.get("port").unwrap_or(&Value::Null);
    match kind {
        "exec" if items(how.get("command")).next().is_none() => {
            causes.push(Cause::required(format!("{at}.command"), ""));
        }
        "httpGet" => {
            if text(how, "/path").is_empty() {
                causes.push(Cause::required(format!("{at}.path"), ""));
            }
            number_or_name(&subpath!(at, ".port"), port(), causes);
            one_of(&subpath!(at, ".scheme"), how.get("scheme"), &["HTTP", "HTTPS"], causes);
            for name in items(how.get("httpHeaders")).map(|header| text(header, "/name")) {
                if name.is_empty() || !name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-') {
                    let why = "a valid HTTP header must consist of alphanumeric characters or '-' (e.g. 'X-Header-Name', regex used for validation is '[-A-Za-z0-9]+')";
                    causes.push(Cause::invalid(format!("{at}.httpHeaders"), &name.into(), why));
                }
            }
        }
        "tcpSocket" => number_or_name(&subpath!(at, ".port"), port(), causes),
        "grpc" => rules::port(&subpath!(at, ".port"), how.get("port"), causes),
        "sleep" => {
            let seconds = how.get("seconds").and_then(Value::as_i64).unwrap_or(0);
            if let Some(grace_s) = pod.grace_s().filter(|grace_s| seconds < 0 || seconds > *grace_s) {
                let why =
                    format!("must be non-negative and less than terminationGracePeriodSeconds ({grace_s})");
                causes.push(Cause::invalid(at, &seconds.into(), &why));
            }
        }
        _ => {}
    }
    for other in present {
        causes.push(Cause::forbidden(format!("{path}.{other}"), MORE));
    }
}

/// Validates a port number or named container port.
pub(in crate::strategy) fn number_or_name(path: &str, port: &Value, causes: &mut Vec<Cause>) {
    match port {
        Value::String(_) => container::port_name(path, port, causes),
        _ => rules::port(path, Some(port), causes),
    }
}
