//! Rules that report status conditions set to `False`.

use serde_json::Value;

use super::Context;
use crate::overview::{
    limits::START_GRACE_S,
    object::{age_s, items, text, time},
};

pub(super) fn autoscaler(autoscaler: &Value, context: &Context<'_>) -> Option<String> {
    failing(&autoscaler["status"], &["AbleToScale", "ScalingActive"])
        // `ScalingDisabled` is not a problem: it means that the autoscaler's target was deliberately scaled
        // to zero.
        .filter(|condition| condition["reason"] != "ScalingDisabled")
        .find(|condition| {
            condition["reason"] == "FailedGetScale"
                || text(&condition["message"]).contains("missing request")
                || persists(condition, autoscaler, context)
        })
        .map(cause)
}

pub(super) fn available(service: &Value, context: &Context<'_>) -> Option<String> {
    failing(&service["status"], &["Available"])
        .find(|condition| condition["reason"] == "ServiceNotFound" || persists(condition, service, context))
        .map(cause)
}

pub(super) fn ready(object: &Value, context: &Context<'_>) -> Option<String> {
    failing(&object["status"], &["Ready"]).find(|condition| persists(condition, object, context)).map(cause)
}

pub(super) fn gateway_api(object: &Value, context: &Context<'_>) -> Option<String> {
    let status = &object["status"];
    if let Some(parent) = object["spec"]["parentRefs"][0]["name"].as_str()
        && status["parents"][0].is_null()
    {
        return Some(format!("Its parent {parent} does not exist or has no controller."));
    }
    std::iter::once(status)
        .chain(items(&status["parents"]))
        .chain(items(&status["listeners"]))
        .flat_map(|part| failing(part, &["Accepted", "ResolvedRefs", "Programmed"]))
        .find(|condition| condition["type"] != "Programmed" || persists(condition, object, context))
        .map(cause)
}

fn failing<'a>(status: &'a Value, types: &'static [&'static str]) -> impl Iterator<Item = &'a Value> {
    items(&status["conditions"])
        .filter(move |it| it["status"] == "False" && types.contains(&text(&it["type"])))
}

/// Returns whether a condition has lasted longer than the pod startup grace period.
fn persists(condition: &Value, object: &Value, context: &Context<'_>) -> bool {
    let since = time(&condition["lastTransitionTime"]).or(time(&object["metadata"]["creationTimestamp"]));
    age_s(since, context.now) >= START_GRACE_S
}

fn cause(condition: &Value) -> String {
    let message = text(&condition["message"]);
    String::from(if message.is_empty() { text(&condition["reason"]) } else { message })
}
