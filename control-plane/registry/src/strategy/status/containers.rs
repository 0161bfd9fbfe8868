//! Validation of the parts of a pod's status that refer to its containers.
//!
//! These rules read spec fields that status updates usually leave unparsed, so they run only if
//! [`is_checked`] returns `true`.

use std::collections::{BTreeMap, BTreeSet};

use api::{pointer::Pointer as _, status::Cause};
use serde_json::Value;

use crate::{
    Caller,
    strategy::{
        fields::checks::{bytes_max, each, unique_by},
        rules::{dns_label, dns_subdomain, items, one_of, same, text, within},
    },
};

/// The lists of container statuses, each with its list in the spec.
const LISTS: [(&str, &str); 3] = [
    ("containerStatuses", "containers"),
    ("initContainerStatuses", "initContainers"),
    ("ephemeralContainerStatuses", "ephemeralContainers"),
];
const EXTENDED_CLAIM: &str = "extendedResourceClaimStatus";
const HEALTH_MESSAGE_BYTES_MAX: usize = 1024;

/// Whether these rules apply to a status update. Nodes are exempt: they report what has already happened,
/// and rejecting a report would freeze the pod's status.
pub(crate) fn is_checked(caller: &Caller, old: &Value, new: &Value) -> bool {
    let mut fields = LISTS.into_iter().map(|(field, _)| field).chain([EXTENDED_CLAIM]);
    api::identity::node_of(&caller.user, &caller.groups).is_none()
        && fields.any(|field| is_changed(field, old, new))
}

fn is_changed(field: &str, old: &Value, new: &Value) -> bool {
    new["status"].get(field).is_some_and(|value| *value != old["status"][field])
}

pub(in crate::strategy) fn validate(old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    let spec = &new["spec"];
    for (field, list) in LISTS.into_iter().filter(|(field, _)| is_changed(field, old, new)) {
        let is_ephemeral = list == "ephemeralContainers";
        let ends: BTreeMap<&str, &Value> = items(old["status"].get(field))
            .filter_map(|status| Some((text(status, "/name"), status.at("/state/terminated")?)))
            .collect();
        for (at, status) in items(new["status"].get(field)).enumerate() {
            let path = format!("status.{field}[{at}]");
            let container =
                items(spec.get(list)).find(|one| one["name"] == status["name"]).unwrap_or(&Value::Null);
            if let Some(end) = ends.get(text(status, "/name"))
                && !status["state"]["terminated"].is_object()
                && (is_ephemeral || !may_restart(spec, container, end["exitCode"].as_i64().unwrap_or(0)))
            {
                let why = "may not be transitioned to non-terminated state";
                causes.push(Cause::forbidden(format!("{path}.state"), why));
            }
            if let Some(user) = status.at("/user/linux") {
                linux_user(&format!("{path}.user.linux"), user, spec, causes);
            }
            let path = format!("{path}.allocatedResourcesStatus");
            for (at, allocated) in items(status.get("allocatedResourcesStatus")).enumerate() {
                if is_ephemeral {
                    causes.push(Cause::forbidden(&path, "must not be specified in container status"));
                    break;
                }
                resource_health(&format!("{path}[{at}]"), allocated, container, causes);
            }
        }
    }
    if is_changed(EXTENDED_CLAIM, old, new) {
        extended_claim(&new["status"][EXTENDED_CLAIM], spec, causes);
    }
}

fn containers(spec: &Value) -> impl Iterator<Item = &Value> {
    items(spec.get("containers")).chain(items(spec.get("initContainers")))
}

fn may_restart(spec: &Value, container: &Value, exit_code: i64) -> bool {
    let mut all_rules = containers(spec).flat_map(|one| items(one.get("restartPolicyRules")));
    let is_matched = |rule: &Value| {
        let is_listed = items(rule.at("/exitCodes/values")).any(|code| *code == exit_code);
        is_listed == (rule["exitCodes"]["operator"] == "In")
    };
    let policy = container.get("restartPolicy").unwrap_or(&spec["restartPolicy"]);
    let is_allowed = policy == "Always" || policy == "OnFailure" && exit_code != 0;
    all_rules.any(|rule| rule["action"] == "RestartAllContainers")
        || items(container.get("restartPolicyRules")).any(is_matched)
        || is_allowed && !container.is_null()
}

fn linux_user(path: &str, user: &Value, spec: &Value, causes: &mut Vec<Cause>) {
    fn id(path: &str, value: &Value, causes: &mut Vec<Cause>) {
        if !value.is_null() {
            within(path, value, 0, i32::MAX.into(), causes);
        }
    }
    if spec["os"]["name"] == "windows" {
        return causes.push(Cause::forbidden(path, "cannot be set for a windows pod"));
    }
    id(&format!("{path}.uid"), &user["uid"], causes);
    id(&format!("{path}.gid"), &user["gid"], causes);
    each(&format!("{path}.supplementalGroups"), &user["supplementalGroups"], id, causes);
}

fn resource_health(path: &str, allocated: &Value, container: &Value, causes: &mut Vec<Cause>) {
    let (name, resources) = (text(allocated, "/name"), &container["resources"]);
    let is_used = match name.strip_prefix("claim:") {
        Some(claim) => {
            let used = claim.split_once('/').unwrap_or((claim, ""));
            items(resources.get("claims")).any(|one| (text(one, "/name"), text(one, "/request")) == used)
        }
        None => resources["requests"].get(name).is_some(),
    };
    if !is_used && !container.is_null() {
        let why = "must match one of the container's resource requests or resource claims";
        causes.push(Cause::invalid(format!("{path}.name"), &name.into(), why));
    }
    unique_by("/resourceID", &format!("{path}.resources"), &allocated["resources"], causes);
    for (at, device) in items(allocated.get("resources")).enumerate() {
        let path = |field: &str| format!("{path}.resources[{at}].{field}");
        one_of(&path("health"), Some(&device["health"]), &["Healthy", "Unhealthy", "Unknown"], causes);
        bytes_max::<HEALTH_MESSAGE_BYTES_MAX>(&path("message"), &device["message"], causes);
        if device["message"] == "" {
            causes.push(Cause::required(path("message"), "must be non-empty if specified"));
        }
    }
}

fn extended_claim(status: &Value, spec: &Value, causes: &mut Vec<Cause>) {
    let path = format!("status.{EXTENDED_CLAIM}");
    dns_subdomain(&format!("{path}.resourceClaimName"), &status["resourceClaimName"], causes);
    let path = format!("{path}.requestMappings");
    if same(status.get("requestMappings"), None) {
        causes.push(Cause::required(&path, "at least one request mapping is required"));
    }
    let mut seen = BTreeSet::new();
    for (at, mapping) in items(status.get("requestMappings")).enumerate() {
        let path = |field: &str| format!("{path}[{at}].{field}");
        let (name, resource) = (text(mapping, "/containerName"), text(mapping, "/resourceName"));
        match containers(spec).find(|container| container["name"] == name) {
            Some(container) if container["resources"]["requests"].get(resource).is_some() => {}
            Some(_) => {
                let why = "must match the name of an extended resource that the container requests";
                causes.push(Cause::invalid(path("resourceName"), &resource.into(), why));
            }
            None => {
                let why = "must match the name of a container or init container";
                causes.push(Cause::invalid(path("containerName"), &name.into(), why));
            }
        }
        dns_label(&path("requestName"), &mapping["requestName"], causes);
        if !seen.insert((name, resource, text(mapping, "/requestName"))) {
            causes.push(Cause::duplicate(path("requestName"), &mapping["requestName"]));
        }
    }
}
