//! Security contexts.
//!
//! Validates user and group IDs, security profiles and user namespace settings.

use api::{pointer::Pointer as _, status::Cause};
use serde_json::Value;

use super::{
    Pod,
    rules::{self, items, one_of, text},
    volumes::descending,
};
use crate::strategy::sysctl;

const PROFILES: [&str; 3] = ["Localhost", "RuntimeDefault", "Unconfined"];
/// Maximum length of a localhost profile in bytes, excluding the NUL terminator.
const PROFILE_BYTES_MAX: usize = 4095;

fn ids(path: &str, context: &Value, fields: &[&str], causes: &mut Vec<Cause>) {
    for field in fields {
        if let Some(id) = context.get(*field) {
            rules::within(&subpath!(path, ".{field}"), id, 0, i64::from(i32::MAX), causes);
        }
    }
}

/// Validates a pod's `securityContext`.
pub(super) fn of_pod(path: &str, pod: &Pod<'_>, causes: &mut Vec<Cause>) {
    if pod.is("/shareProcessNamespace") && pod.is("/hostPID") {
        let why = "ShareProcessNamespace and HostPID cannot both be enabled";
        let at = subpath!(path, ".securityContext.shareProcessNamespace");
        causes.push(Cause::invalid(at, &true.into(), why));
    }
    let Some(context) = pod.spec.get("securityContext").filter(|context| context.is_object()) else { return };
    let spec = path;
    let path = subpath!(path, ".securityContext");
    ids(&path, context, &["fsGroup", "runAsUser", "runAsGroup"], causes);
    for (at, group) in items(context.get("supplementalGroups")).enumerate() {
        rules::within(&subpath!(path, ".supplementalGroups[{at}]"), group, 0, i64::from(i32::MAX), causes);
    }
    sysctl::validate(spec, pod.spec, causes);
    let at = |field: &str| subpath!(path, ".{field}");
    one_of(
        &at("fsGroupChangePolicy"),
        context.get("fsGroupChangePolicy"),
        &["Always", "OnRootMismatch"],
        causes,
    );
    profiles(&path, context, causes);
    let policy = context.get("supplementalGroupsPolicy");
    one_of(&at("supplementalGroupsPolicy"), policy, &["Merge", "Strict"], causes);
    one_of(
        &at("seLinuxChangePolicy"),
        context.get("seLinuxChangePolicy"),
        &["MountOption", "Recursive"],
        causes,
    );
}

/// Validates a container's `securityContext`.
pub(super) fn of_container(path: &str, container: &Value, pod: &Pod<'_>, causes: &mut Vec<Cause>) {
    let Some(context) = container.get("securityContext").filter(|context| context.is_object()) else {
        return;
    };
    let is_privileged = context.get("privileged") == Some(&Value::Bool(true));
    ids(path, context, &["runAsUser", "runAsGroup"], causes);
    let at = subpath!(path, ".procMount");
    one_of(&at, context.get("procMount"), &["Default", "Unmasked"], causes);
    if text(context, "/procMount") == "Unmasked" && pod.has_host_users() {
        let why = "`hostUsers` must be false to use `Unmasked`";
        causes.push(Cause::invalid(at, &context["procMount"], why));
    }
    if context.get("allowPrivilegeEscalation") == Some(&Value::Bool(false)) {
        let mut refuse = |what: &str| {
            let why = format!("cannot set `allowPrivilegeEscalation` to false and {what}");
            causes.push(Cause::invalid(path, context, &why));
        };
        if is_privileged {
            refuse("`privileged` to true");
        }
        if items(context.at("/capabilities/add")).any(|capability| capability == "CAP_SYS_ADMIN") {
            refuse("`capabilities.Add` CAP_SYS_ADMIN");
        }
    }
    profiles(path, context, causes);
}

/// Validates the seccomp and AppArmor profiles.
fn profiles(path: &str, context: &Value, causes: &mut Vec<Cause>) {
    for (field, name) in [("seccompProfile", "seccomp"), ("appArmorProfile", "AppArmor")] {
        let Some(profile) = context.get(field).filter(|profile| profile.is_object()) else { continue };
        let (path, kind) = (subpath!(path, ".{field}"), text(profile, "/type"));
        match kind {
            "" => {
                let why = format!("type is required when {field} is set");
                causes.push(Cause::required(format!("{path}.type"), &why));
            }
            kind if !PROFILES.contains(&kind) => {
                causes.push(Cause::not_supported(format!("{path}.type"), &kind.into(), &PROFILES));
            }
            _ => {}
        }
        let (path, file) = (subpath!(path, ".localhostProfile"), profile.get("localhostProfile"));
        match (kind, file.map(|file| file.as_str().unwrap_or(""))) {
            ("Localhost", None) => {
                causes.push(Cause::required(path, &format!("must be set when {name} type is Localhost")));
            }
            ("Localhost", Some(file)) if name == "seccomp" => descending(&path, file, causes),
            ("Localhost", Some(file)) if file.trim() != file => {
                causes.push(Cause::invalid(path, &file.into(), "must not be padded with whitespace"));
            }
            ("Localhost", Some("")) => {
                causes.push(Cause::required(path, "must be set when AppArmor type is Localhost"));
            }
            ("Localhost", Some(file)) if file.len() > PROFILE_BYTES_MAX => {
                causes.push(Cause::too_long(path, PROFILE_BYTES_MAX));
            }
            ("Localhost", Some(_)) | (_, None) => {}
            (_, Some(_)) => {
                let shown = if name == "seccomp" { profile } else { &profile["localhostProfile"] };
                let why = format!("can only be set when {name} type is Localhost");
                causes.push(Cause::invalid(path, shown, &why));
            }
        }
    }
}

/// Forbids host namespaces and raw block devices in a pod with a user namespace.
pub(super) fn host_users(path: &str, pod: &Pod<'_>, causes: &mut Vec<Cause>) {
    const WHY: &str = "when `hostUsers` is false";
    if pod.has_host_users() {
        return;
    }
    for (field, shown) in [("hostNetwork", "hostNetwork"), ("hostPID", "HostPID"), ("hostIPC", "HostIPC")] {
        if pod.is(&format!("/{field}")) {
            causes.push(Cause::forbidden(format!("{path}.{shown}"), WHY));
        }
    }
    for (path, container) in pod.containers(path) {
        if items(container.get("volumeDevices")).next().is_some() {
            causes.push(Cause::forbidden(format!("{path}.volumeDevices"), WHY));
        }
    }
}
