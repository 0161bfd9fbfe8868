//! Additional authorization checks for ResourceClaim writes. Upstream runs these checks in the registry
//! strategy and reports failures as validation errors. Here they run in admission, because they need the
//! namespace and the authorizer.

use std::collections::BTreeSet;

use api::{Status, pointer::Pointer as _, status::Cause};
use serde_json::Value;

use super::{Operation, Request};
use crate::strategy::rules::{items, same, text};

const GROUP: &str = "resource.k8s.io";
/// The namespace label that permits admin access to devices in use by other pods.
const ADMIN_ACCESS: &str = "resource.kubernetes.io/admin-access";
/// The user extra key that holds the node name of a pod-bound token.
const NODE_OF_TOKEN: &str = "authentication.kubernetes.io/node-name";

/// Checks a write to a ResourceClaim or ResourceClaimTemplate.
pub(super) async fn check(request: &Request<'_>, new: &Value) -> Result<(), Status> {
    if request.resource().group != GROUP {
        return Ok(());
    }
    let is_created = request.operation() == Operation::Create;
    let (mut causes, admin) = match (request.resource().plural.as_str(), request.old_object()) {
        ("resourceclaims", _) if is_created => (Vec::new(), admin_request(&new["spec"])),
        ("resourceclaimtemplates", _) if is_created => (Vec::new(), admin_request(&new["spec"]["spec"])),
        ("resourceclaims", Some(old)) if request.subresource() == "status" => (
            status_permission_errors(request, old, new),
            admin_result(new).filter(|_| admin_result(old).is_none()),
        ),
        _ => return Ok(()),
    };
    if let Some(path) = admin {
        // The label grants a privilege, so a change must apply at once.
        request.catch_up().await?;
        let namespace = request.find("", "namespaces", "", request.namespace()).await?;
        let namespace = namespace.map(|namespace| namespace.tree()).transpose()?;
        if !namespace.is_some_and(|namespace| namespace["metadata"]["labels"][ADMIN_ACCESS] == "true") {
            let why = format!(
                "admin access to devices requires the `{ADMIN_ACCESS}: true` label on the containing namespace"
            );
            causes.push(Cause::forbidden(path, &why));
        }
    }
    if causes.is_empty() {
        Ok(())
    } else {
        Err(Status::invalid(GROUP, &request.resource().kind, request.name(), causes))
    }
}

/// Returns the missing permissions for a claim's status update, to report with its other validation errors.
pub(crate) fn claim_permission_errors(request: &Request<'_>, new: &Value) -> Vec<Cause> {
    let is_status = request.is_for(GROUP, "resourceclaims") && request.subresource() == "status";
    let old = request.old_object().filter(|_| is_status);
    old.map(|old| status_permission_errors(request, old, new)).unwrap_or_default()
}

/// Returns the field path of the first device request that sets `adminAccess`.
fn admin_request(spec: &Value) -> Option<String> {
    let at = items(spec.at("/devices/requests")).position(|one| one["exactly"]["adminAccess"] == true)?;
    Some(format!("spec.devices.requests[{at}].adminAccess"))
}

/// The path of the first device that is allocated with admin access.
fn admin_result(claim: &Value) -> Option<String> {
    let at =
        items(claim.at("/status/allocation/devices/results")).position(|one| one["adminAccess"] == true)?;
    Some(format!("status.allocation.devices.results[{at}].adminAccess"))
}

/// Authorizes a status update. Drivers must not allocate devices or change the device status of other
/// drivers.
fn status_permission_errors(request: &Request<'_>, old: &Value, new: &Value) -> Vec<Cause> {
    // Admission cannot distinguish a patch from an update, so accept permission for either verb.
    let may = |subresource: &str, prefix: &str, namespace: &str, name: &str| {
        let resource = format!("resourceclaims/{subresource}");
        request.user().groups.iter().any(|group| group == "system:masters")
            || ["update", "patch"]
                .iter()
                .any(|verb| request.is_allowed(&format!("{prefix}{verb}"), GROUP, &resource, namespace, name))
    };
    let mut causes = Vec::new();
    // An empty allocation differs from an absent one, because it marks the claim as allocated.
    let keeps_binding = old["status"]["allocation"] == new["status"]["allocation"]
        && same(old.at("/status/reservedFor"), new.at("/status/reservedFor"));
    if !(keeps_binding || may("binding", "", "", "")) {
        let why = "changing status.allocation or status.reservedFor requires resource=\"resourceclaims/binding\", verb=\"update\" permission";
        causes.push(Cause::forbidden("status.allocation", why));
    }
    // Skip the per-driver permission checks if the claim has no allocation. Device status cannot exist
    // without one, and is removed along with it.
    if new["status"]["allocation"].is_null() {
        return causes;
    }
    let is_account = api::identity::service_account_of(&request.user().user).is_some();
    let nodes = request.user().extra.get(NODE_OF_TOKEN).filter(|nodes| is_account && nodes.len() == 1);
    let node = nodes.and_then(|nodes| nodes.first());
    let is_there = node.is_some_and(|node| Some(node.as_str()) == allocated_node(new));
    for driver in changed_drivers(old, new) {
        let may = |prefix| may("driver", prefix, request.namespace(), driver);
        if !(is_there && may("associated-node:") || may("arbitrary-node:")) {
            let verb = if is_there { "associated-node:update" } else { "arbitrary-node:update" };
            let why = format!(
                "changing status.devices requires resource=\"resourceclaims/driver\", verb=\"{verb}\" permission: \
                 resourceclaims.{GROUP} {driver:?} is forbidden: User {:?} cannot {verb} resource \"resourceclaims/driver\" \
                 in API group {GROUP:?} in the namespace {:?}",
                request.user().user,
                request.namespace()
            );
            causes.push(Cause::forbidden("status.devices", &why));
        }
    }
    causes
}

/// Returns the node name if the claim is allocated to exactly one node.
fn allocated_node(claim: &Value) -> Option<&str> {
    let [term] = claim.at("/status/allocation/nodeSelector/nodeSelectorTerms")?.as_array()?.as_slice() else {
        return None;
    };
    let [field] = term["matchFields"].as_array()?.as_slice() else { return None };
    if field["key"] != "metadata.name"
        || field["operator"] != "In"
        || !same(term.get("matchExpressions"), None)
    {
        return None;
    }
    let [name] = field["values"].as_array()?.as_slice() else { return None };
    name.as_str()
}

fn changed_drivers<'a>(old: &'a Value, new: &'a Value) -> BTreeSet<&'a str> {
    let devices = |claim: &'a Value| items(claim.at("/status/devices"));
    let only_in = |one: &'a Value, other: &'a Value| {
        devices(one).filter(move |device| !devices(other).any(|known| known == *device))
    };
    only_in(old, new).chain(only_in(new, old)).map(|device| text(device, "/driver")).collect()
}
