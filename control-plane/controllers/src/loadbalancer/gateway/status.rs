//! Builds the status JSON of Gateway API objects.

use std::net::IpAddr;

use client::Object;
use routes::gateway::{
    CONTROLLER, Condition, ParentStatus, Summary, features,
    kinds::{GROUP, Gateway, GatewayClass, WithStatus},
};
use serde_json::{Value, json};

/// The maximum length of a Gateway's `status.addresses`.
const ADDRESSES_MAX: usize = 16;

pub(super) fn of_class(class: &GatewayClass, is_experimental: bool) -> Value {
    json!({
        "conditions": conditions(&[class.accepted()], &class.status, class),
        "supportedFeatures": features(is_experimental).map(|name| json!({"name": name})).collect::<Vec<_>>(),
    })
}

/// Builds a Gateway's status. `reached` has its addresses and the resulting `Programmed` condition, or is
/// `None` if the Gateway was rejected.
pub(super) fn of_gateway(
    gateway: &Gateway,
    summary: &Summary,
    reached: Option<(Vec<String>, Condition)>,
) -> Value {
    let (addresses, programmed) = reached.unzip();
    let mut summary = summary.clone();
    let of_listeners_alone = summary.conditions.iter_mut().find(|one| one.kind == "Programmed" && one.holds);
    if let Some((condition, programmed)) = of_listeners_alone.zip(programmed) {
        *condition = programmed;
    }
    let mut status = of_listeners(gateway, &summary);
    let entry = |address: &String| json!({"type": if address.parse::<IpAddr>().is_ok() { "IPAddress" } else { "Hostname" }, "value": address});
    status["addresses"] = addresses.iter().flatten().take(ADDRESSES_MAX).map(entry).collect();
    status["attachedListenerSets"] = summary.attached_sets.into();
    status
}

/// The status of a ListenerSet, or the listeners' part of a Gateway's status.
pub(super) fn of_listeners<K: Object + WithStatus>(object: &K, summary: &Summary) -> Value {
    let listeners = summary.listeners.iter().map(|listener| {
        let before = items(&object.status()["listeners"]).find(|one| one["name"] == listener.name);
        json!({
            "name": listener.name,
            "supportedKinds": listener.kinds.iter().map(|kind| json!({"group": GROUP, "kind": kind})).collect::<Vec<_>>(),
            "attachedRoutes": listener.attached,
            "conditions": conditions(&listener.conditions, before.unwrap_or(&Value::Null), object),
        })
    });
    json!({
        "conditions": conditions(&summary.conditions, object.status(), object),
        "listeners": listeners.collect::<Vec<_>>(),
    })
}

/// Builds the status of a route or policy, preserving other controllers' entries. `list` and `field` name the
/// entry list and its reference field, which differ between routes and policies.
pub(super) fn of_parents<K: Object + WithStatus>(
    object: &K,
    [list, field]: [&str; 2],
    parents: Option<&Vec<ParentStatus>>,
) -> Value {
    let before = || items(&object.status()[list]);
    let ours = parents.into_iter().flatten().map(|parent| {
        let reference = json!(parent.parent);
        let known = before().find(|one| one[field] == reference && one["controllerName"] == CONTROLLER);
        let conditions = conditions(&parent.conditions, known.unwrap_or(&Value::Null), object);
        json!({field: reference, "controllerName": CONTROLLER, "conditions": conditions})
    });
    let ours: Vec<Value> = ours.collect();
    if before().filter(|one| one["controllerName"] == CONTROLLER).eq(&ours) {
        return json!({});
    }
    let others = before().filter(|one| one["controllerName"] != CONTROLLER).cloned();
    json!({list: others.chain(ours).collect::<Vec<_>>()})
}

/// Serializes conditions. A condition whose status is unchanged from `before` keeps its transition time.
fn conditions<K: Object>(now: &[Condition], before: &Value, about: &K) -> Vec<Value> {
    let written = |condition: &Condition| {
        let status = if condition.holds { "True" } else { "False" };
        let same =
            items(&before["conditions"]).find(|one| one["type"] == condition.kind && one["status"] == status);
        json!({
            "type": condition.kind,
            "status": status,
            "reason": condition.reason,
            "message": condition.message,
            "observedGeneration": about.metadata().generation.unwrap_or_default(),
            "lastTransitionTime": same.map_or_else(|| json!(client::clock::time()), |same| same["lastTransitionTime"].clone()),
        })
    };
    now.iter().map(written).collect()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_has_the_observed_generation_and_keeps_its_transition_time() {
        let before = json!({"type": "Accepted", "status": "True", "observedGeneration": 1, "lastTransitionTime": "then"});
        let class = json!({"metadata": {"generation": 2}, "status": {"conditions": [before]}});
        let now = &of_class(&serde_json::from_value(class).unwrap(), false)["conditions"][0];
        assert_eq!(json!([now["observedGeneration"], now["lastTransitionTime"]]), json!([2, "then"]));
    }
}
