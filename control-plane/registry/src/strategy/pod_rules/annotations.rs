//! Well-known pod annotations, including the legacy seccomp and AppArmor annotations that were replaced by
//! fields.

use std::collections::BTreeSet;

use api::{meta::annotation, pointer::Pointer as _, status::Cause};
use serde_json::{Value, json};

use super::{
    containers, placement,
    rules::{entries, text},
    volumes::descending,
};
use crate::{
    strategy::pod_spec::CONTAINERS,
    tree::{items_mut, set_default},
};

const MIRROR: &str = "kubernetes.io/config.mirror";
const TOLERATIONS: &str = "scheduler.alpha.kubernetes.io/tolerations";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
const POD_SECCOMP: &str = "seccomp.security.alpha.kubernetes.io/pod";
/// The seccomp annotation prefix. Like the AppArmor prefix, it is followed by a container name.
const SECCOMP: &str = "container.seccomp.security.alpha.kubernetes.io/";
const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";

/// Converts an annotation value to the equivalent security context profile.
fn profile(value: &str) -> Option<Value> {
    match value {
        "unconfined" => Some(json!({"type": "Unconfined"})),
        "runtime/default" => Some(json!({"type": "RuntimeDefault"})),
        _ => Some(json!({"type": "Localhost", "localhostProfile": value.strip_prefix("localhost/")?})),
    }
}

fn seccomp_profile(value: &str) -> Option<Value> {
    profile(if value == "docker/default" { "runtime/default" } else { value })
}

/// Checks the annotations of a pod or a template, which are at `path`.
pub(super) fn validate(path: &str, pod: &Value, causes: &mut Vec<Cause>) {
    let names = std::cell::LazyCell::new(|| {
        let all = containers("", &pod["spec"]).map(|(_, container)| text(container, "/name"));
        all.collect::<BTreeSet<_>>()
    });
    for (key, raw_value) in entries(pod.at("/metadata/annotations")) {
        let value = text(raw_value, "");
        let invalid = |why: &str| Cause::invalid(format!("{path}[{key}]"), raw_value, why);
        if key == MIRROR && text(pod, "/spec/nodeName").is_empty() {
            causes.push(invalid("must set spec.nodeName if mirror pod annotation is set"));
        } else if key == DELETION_COST {
            let is_plain = value == "0" || !value.starts_with(['+', '0']);
            if !is_plain || value.parse::<i32>().is_err() {
                causes.push(invalid("must be a 32bit integer"));
            }
        } else if key == TOLERATIONS && !value.is_empty() {
            match api::json::from_str::<Option<Vec<Value>>>(value) {
                Ok(list) => placement::tolerations(&format!("{path}.{key}"), Some(&json!(list)), causes),
                Err(why) => causes.push(Cause::invalid(path, &TOLERATIONS.into(), &why.to_string())),
            }
        } else if key == POD_SECCOMP || key.starts_with(SECCOMP) {
            let path = format!("{path}.{key}");
            match seccomp_profile(value) {
                Some(profile) => descending(&path, text(&profile, "/localhostProfile"), causes),
                None => causes.push(Cause::invalid(path, raw_value, "must be a valid seccomp profile")),
            }
        } else if let Some(name) = key.strip_prefix(APP_ARMOR) {
            if !names.contains(name) {
                causes.push(Cause::invalid(format!("{path}[{key}]"), &name.into(), "container not found"));
            }
            if !value.is_empty() && profile(value).is_none() {
                causes.push(invalid(&format!("invalid AppArmor profile name: {value:?}")));
            }
        }
    }
}

/// Validates that profile annotations match the corresponding fields. `path` is the path of the spec.
pub(in crate::strategy) fn agree_with_fields(path: &str, pod: &Value, causes: &mut Vec<Cause>) {
    if pod.at("/metadata/annotations").is_none() {
        return;
    }
    let spec = &pod["spec"];
    let mut compare = |path: &str, field: &str, given: Option<&Value>, key: &str| {
        let (Some(given), Some(value)) = (given, annotation(pod, key)) else { return };
        let (name, named) = match field {
            "seccompProfile" => ("seccomp", seccomp_profile(value)),
            _ => ("apparmor", profile(value)),
        };
        let named = named.unwrap_or_default();
        let parts = [("type", "type"), ("localhostProfile", "profile")];
        if let Some((part, word)) = parts.into_iter().find(|(part, _)| named[part] != given[part]) {
            let why = format!("{name} {word} in annotation and field must match");
            causes.push(Cause::forbidden(format!("{path}.securityContext.{field}.{part}"), &why));
        }
    };
    compare(path, "seccompProfile", spec.at("/securityContext/seccompProfile"), POD_SECCOMP);
    let mut names = BTreeSet::new();
    for (path, container) in containers(path, spec) {
        let name = text(container, "/name");
        if !names.insert(name) {
            continue;
        }
        let given = container.at("/securityContext/seccompProfile");
        compare(&path, "seccompProfile", given, &format!("{SECCOMP}{name}"));
        let given = [container, spec].into_iter().find_map(|of| of.at("/securityContext/appArmorProfile"));
        compare(&path, "appArmorProfile", given, &format!("{APP_ARMOR}{name}"));
    }
}

/// Copies a new pod's AppArmor annotations into the fields that nodes read.
pub(in crate::strategy) fn copy_to_fields(pod: &mut Value) {
    let mut named: serde_json::Map<String, Value> = entries(pod.at("/metadata/annotations"))
        .filter_map(|(key, value)| Some((key.strip_prefix(APP_ARMOR)?.to_owned(), profile(text(value, ""))?)))
        .filter(|(_, profile)| profile["localhostProfile"] != "")
        .filter(|(_, profile)| pod.at("/spec/securityContext/appArmorProfile") != Some(profile))
        .collect();
    if named.is_empty() || text(pod, "/spec/os/name") == "windows" {
        return;
    }
    for list in CONTAINERS {
        for container in items_mut(pod, &format!("/spec/{list}")) {
            // Use `remove` so that each AppArmor profile is copied only once. The pod is not validated yet,
            // so repeated container names could otherwise multiply an arbitrarily large value.
            if let Some(profile) = named.remove(text(container, "/name")) {
                set_default(container, &["securityContext", "appArmorProfile"], profile);
            }
        }
    }
}

/// Rejects changes to the mirror pod and AppArmor annotations.
pub(in crate::strategy) fn validate_change(old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    let keys = |pod| entries(Value::pointer(pod, "/metadata/annotations")).map(|(key, _)| key);
    let added = keys(new).filter(|key| annotation(old, key).is_none()).map(|key| (key, "add"));
    let changed = keys(old).filter(|key| annotation(old, key) != annotation(new, key));
    for (key, verb) in changed.map(|key| (key, "remove or update")).chain(added) {
        let what = match key.as_str() {
            MIRROR => "mirror pod annotation",
            key if key.starts_with(APP_ARMOR) => "AppArmor annotations",
            _ => continue,
        };
        causes.push(Cause::forbidden(
            format!("metadata.annotations[{key}]"),
            &format!("may not {verb} {what}"),
        ));
    }
}

/// Warns about annotations that are used instead of the equivalent fields. `at` is the field path of a pod
/// template, or empty for a pod.
pub(in crate::strategy) fn warnings(at: &str, pod: &Value, messages: &mut Vec<String>) {
    const NO_EFFECT: &str = r#"non-functional in v1.27+; use the "seccompProfile" field instead"#;
    const DEPRECATED: &str = r#"deprecated since v1.30; use the "appArmorProfile" field instead"#;
    if pod.at("/metadata/annotations").is_none() {
        return;
    }
    let spec = &pod["spec"];
    let mut warn = |key: &str, why: &str| messages.push(format!("{at}metadata.annotations[{key}]: {why}"));
    let lacks_seccomp = |of: &Value| of.at("/securityContext/seccompProfile").is_none();
    if lacks_seccomp(spec) && annotation(pod, POD_SECCOMP).is_some() {
        warn(POD_SECCOMP, NO_EFFECT);
    }
    let shared = spec.at("/securityContext/appArmorProfile");
    for (_, container) in containers("", spec) {
        let [seccomp, app_armor] =
            [SECCOMP, APP_ARMOR].map(|key| format!("{key}{}", text(container, "/name")));
        if lacks_seccomp(container) && annotation(pod, &seccomp).is_some() {
            warn(&seccomp, NO_EFFECT);
        }
        if let Some(value) = annotation(pod, &app_armor)
            && container.at("/securityContext/appArmorProfile").is_none()
            && (shared.is_none() || shared != profile(value).as_ref())
        {
            warn(&app_armor, DEPRECATED);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_is_copied_once_however_many_containers_have_the_name() {
        let key = format!("{APP_ARMOR}c");
        let mut pod = json!({"metadata": {"annotations": {key: "localhost/a"}},
            "spec": {"containers": [{"name": "c"}, {"name": "c"}]}});
        copy_to_fields(&mut pod);
        let containers = &pod["spec"]["containers"];
        assert_eq!(containers[0]["securityContext"]["appArmorProfile"]["localhostProfile"], "a");
        assert_eq!(containers[1], json!({"name": "c"}));
    }

    #[test]
    fn the_causes_of_the_tolerations_annotation_are_bounded() {
        let list = json!(vec![json!({}); 3 * api::schema::CAUSES_MAX]).to_string();
        let mut causes = Vec::new();
        validate("", &json!({"metadata": {"annotations": {TOLERATIONS: list}}}), &mut causes);
        assert_eq!(causes.len(), api::schema::CAUSES_MAX);
    }
}
