//! Validation of a pod's status. It must not read the spec fields that status updates leave unparsed.

use std::collections::BTreeSet;

use api::{names, status::Cause};
use serde_json::Value;

use super::{count, non_empty_field};
use crate::strategy::{
    fields::checks::unique_by,
    rules::{address, items, qualified_name, subdomain, text},
};

const NEGATIVE: &str = "must be a non-negative integer";

pub(crate) fn validate(old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    let status = &new["status"];
    for (at, condition) in items(status.get("conditions")).enumerate() {
        let path = |field: &str| format!("status.conditions[{at}].{field}");
        if count(condition, "observedGeneration") < 0 {
            causes.push(Cause::invalid(
                path("observedGeneration"),
                &condition["observedGeneration"],
                NEGATIVE,
            ));
        }
        if !names::is_qualified_name(text(condition, "/type")) {
            qualified_name(&path("Type"), text(condition, "/type"), causes);
        }
    }
    if let Some(node) = non_empty_field(status, "nominatedNodeName")
        && *node != old["status"]["nominatedNodeName"]
    {
        subdomain("status.nominatedNodeName", node, causes);
        if non_empty_field(&old["spec"], "nodeName").is_some() {
            let why = "may not be set on pods that are already bound to a node";
            causes.push(Cause::forbidden("status.nominatedNodeName", why));
        }
    }
    if count(status, "observedGeneration") < 0 {
        causes.push(Cause::invalid("status.observedGeneration", &status["observedGeneration"], NEGATIVE));
    }
    claims(new, causes);
    // Upstream validates `podIP` as the first entry of `podIPs`.
    if let Some(ip) = non_empty_field(status, "podIP").filter(|ip| **ip != status["podIPs"][0]["ip"]) {
        address("status.podIPs[0]", ip, causes);
    }
    if let Some(first) = status["hostIPs"][0].get("ip").filter(|first| **first != status["hostIP"]) {
        causes.push(Cause::invalid("status.hostIPs[0].ip", first, "must be equal to `hostIP`"));
    }
    for field in ["podIPs", "hostIPs"] {
        for (at, entry) in items(status.get(field)).enumerate() {
            address(&format!("status.{field}[{at}]"), &entry["ip"], causes);
        }
        let (list, is_v6) = (&status[field], |entry: &Value| text(entry, "/ip").contains(':'));
        if list.get(2).is_some() || list.get(1).is_some_and(|second| is_v6(second) == is_v6(&list[0])) {
            let why = "may specify no more than one IP for each IP family";
            causes.push(Cause::invalid(format!("status.{field}"), list, why));
        }
    }
}

fn claims(pod: &Value, causes: &mut Vec<Cause>) {
    const PATH: &str = "status.resourceClaimStatuses";
    let Some(list) = pod["status"].get("resourceClaimStatuses") else { return };
    let declared: BTreeSet<&str> =
        items(pod["spec"].get("resourceClaims")).map(|claim| text(claim, "/name")).collect();
    unique_by("/name", PATH, list, causes);
    for (at, claim) in items(Some(list)).enumerate() {
        if !declared.contains(text(claim, "/name")) {
            let why = "must match the name of an entry in `spec.resourceClaims`";
            causes.push(Cause::invalid(format!("{PATH}[{at}].name"), &claim["name"], why));
        }
        if let Some(name) = claim.get("resourceClaimName") {
            subdomain(&format!("{PATH}[{at}].resourceClaimName"), name, causes);
        }
    }
}
