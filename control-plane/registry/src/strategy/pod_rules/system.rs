//! Validates `spec.os` and rejects fields specific to the other operating system.

use api::{pointer::Pointer as _, status::Cause};
use serde_json::Value;

use super::{Pod, rules::one_of};

/// Linux-only pod spec fields.
const LINUX_SPEC: [&str; 4] = ["hostIPC", "hostPID", "hostUsers", "shareProcessNamespace"];
/// Linux-only fields of pod and container security contexts.
const LINUX_CONTEXT: [&str; 16] = [
    "allowPrivilegeEscalation",
    "appArmorProfile",
    "capabilities",
    "fsGroup",
    "fsGroupChangePolicy",
    "privileged",
    "procMount",
    "readOnlyRootFilesystem",
    "runAsGroup",
    "runAsUser",
    "seLinuxChangePolicy",
    "seLinuxOptions",
    "seccompProfile",
    "supplementalGroups",
    "supplementalGroupsPolicy",
    "sysctls",
];

pub(super) fn validate(path: &str, pod: &Pod<'_>, causes: &mut Vec<Cause>) {
    host_process(path, pod, causes);
    if pod.spec.get("os").is_none() {
        return;
    }
    let (of_spec, of_context, why): (&[&str], &[&str], _) = match pod.text("/os/name") {
        "" => return causes.push(Cause::required(format!("{path}.os.name"), "")),
        "linux" => (&[], &["windowsOptions"], "windows options cannot be set for a linux pod"),
        "windows" => (&LINUX_SPEC, &LINUX_CONTEXT, "cannot be set for a windows pod"),
        _ => {
            return one_of(&format!("{path}.os"), pod.spec.at("/os/name"), &["linux", "windows"], causes);
        }
    };
    let mut forbid = |path: &str, of: &Value, fields: &[&str]| {
        let present = fields.iter().filter(|field| of.get(**field).is_some());
        causes.extend(present.map(|field| Cause::forbidden(format!("{path}.{field}"), why)));
    };
    forbid(path, pod.spec, of_spec);
    for (path, of) in std::iter::once((path.to_owned(), pod.spec)).chain(pod.containers(path)) {
        forbid(&format!("{path}.securityContext"), &of["securityContext"], of_context);
    }
}

/// Validates that either all or none of the containers are Windows HostProcess containers, which require
/// `hostNetwork`.
fn host_process(path: &str, pod: &Pod<'_>, causes: &mut Vec<Cause>) {
    let flag = |of: &Value| of.at("/securityContext/windowsOptions/hostProcess").and_then(Value::as_bool);
    let (shared, mut all, mut any) = (flag(pod.spec), true, false);
    for (path, container) in pod.containers(path) {
        if let (Some(shared), Some(own)) = (shared, flag(container))
            && shared != own
        {
            let why = format!("pod hostProcess value must be identical if both are specified, was {shared}");
            let path = format!("{path}.securityContext.windowsOptions.hostProcess");
            causes.push(Cause::invalid(path, &own.into(), &why));
        }
        let is_host_process = flag(container).or(shared) == Some(true);
        all &= is_host_process;
        any |= is_host_process;
    }
    if any && !all {
        let why =
            "If pod contains any hostProcess containers then all containers must be HostProcess containers";
        causes.push(Cause::invalid(path, &"".into(), why));
    }
    if any && !pod.is("/hostNetwork") {
        let why = "hostNetwork must be true if pod contains any hostProcess containers";
        causes.push(Cause::invalid(format!("{path}.hostNetwork"), &false.into(), why));
    }
}
