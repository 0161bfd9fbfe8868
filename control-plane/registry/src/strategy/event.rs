//! Events, which expire after a TTL and are served by both `v1` and `events.k8s.io/v1`.

use api::status::Cause;
use serde_json::Value;

use super::{
    Context, NameRule, Selectable, Strategy,
    rules::{immutable, qualified_name, same, text},
};
use crate::{
    Options,
    tree::{set_default, take},
};

/// The Event strategy. Events are stored as core `v1`.
pub(crate) struct Event {
    /// Whether the request uses `events.k8s.io`, which validates more strictly than `v1`.
    pub(crate) is_strict: bool,
}

const FIELDS: &[Selectable] = &[
    Selectable::text("involvedObject.kind", &["involvedObject", "kind"]),
    Selectable::text("involvedObject.namespace", &["involvedObject", "namespace"]),
    Selectable::text("involvedObject.name", &["involvedObject", "name"]),
    Selectable::text("involvedObject.uid", &["involvedObject", "uid"]),
    Selectable::text("involvedObject.apiVersion", &["involvedObject", "apiVersion"]),
    Selectable::text("involvedObject.resourceVersion", &["involvedObject", "resourceVersion"]),
    Selectable::text("involvedObject.fieldPath", &["involvedObject", "fieldPath"]),
    Selectable::text("reason", &["reason"]),
    Selectable::text("reportingComponent", &["reportingComponent"]),
    Selectable::text("source", &["source", "component"]).or_field("reportingComponent"),
    Selectable::text("type", &["type"]),
];

impl Strategy for Event {
    /// Returns the rule for Event names. The core `v1` API allows any valid path segment, because an Event is
    /// named after its involved object, which may be a role such as `system:node`.
    fn name_rule(&self) -> NameRule {
        if self.is_strict { NameRule::Subdomain } else { NameRule::Path }
    }

    fn selectable(&self) -> &'static [Selectable] {
        FIELDS
    }

    fn prepare_create(&self, _: Context<'_>, object: &mut Value) {
        set_default(object, &["reportingComponent"], "");
        set_default(object, &["reportingInstance"], "");
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let (own, about) = (api::meta::namespace(object), text(object, "/involvedObject/namespace"));
        // Events with an `eventTime` use the newer format and get additional validation.
        let is_timed = !object["eventTime"].is_null();
        let fits = if about.is_empty() {
            matches!(own, "default" | "") || is_timed && own == "kube-system"
        } else {
            own == about || is_timed
        };
        if !fits {
            let bad_value = Value::from(about);
            causes.push(Cause::invalid(
                "involvedObject.namespace",
                &bad_value,
                "does not match event.namespace",
            ));
        }
        if !is_timed {
            return;
        }
        qualified_name("reportingComponent", text(object, "/reportingComponent"), causes);
        for (field, max) in [("reportingInstance", 128), ("action", 128), ("reason", 128), ("message", 1024)]
        {
            let length = text(&object[field], "").len();
            if length == 0 && field != "message" {
                causes.push(Cause::required(field, ""));
            } else if length > max {
                causes.push(Cause::invalid(field, &"".into(), &format!("can have at most {max} characters")));
            }
        }
    }

    fn validate_create(&self, object: &Value, causes: &mut Vec<Cause>) {
        if !self.is_strict {
            return;
        }
        series(object, causes);
        if object["eventTime"].is_null() {
            causes.push(Cause::required("eventTime", ""));
        }
        let kind = text(object, "/type");
        if !matches!(kind, "Normal" | "Warning") {
            causes.push(Cause::invalid("type", &"".into(), &format!("has invalid value: {kind}")));
        }
        for field in ["firstTimestamp", "lastTimestamp", "count", "source"] {
            if !same(object.get(field), None) {
                causes.push(Cause::invalid(field, &"".into(), "needs to be unset"));
            }
        }
    }

    /// In `events.k8s.io`, only an event's `series` is mutable.
    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        if !self.is_strict {
            return;
        }
        if old["series"] != new["series"] {
            series(new, causes);
        }
        let renamed = FIELD_NAMES.into_iter().chain([COUNT]).map(|(core, _)| core);
        for field in renamed.chain(["action", "eventTime", "reason", "related", "reportingInstance", "type"])
        {
            immutable(field, &format!("/{field}"), old, new, causes);
        }
    }

    fn ttl_s(&self, options: &Options) -> Option<i64> {
        Some(options.event_ttl_s)
    }
}

fn series(event: &Value, causes: &mut Vec<Cause>) {
    let Some(series) = event.get("series") else { return };
    if series["count"].as_i64().unwrap_or(0) < 2 {
        causes.push(Cause::invalid("series.count", &"".into(), "should be at least 2"));
    }
    if series["lastObservedTime"].is_null() {
        causes.push(Cause::required("series.lastObservedTime", ""));
    }
}

/// Fields that were renamed, as (`v1` name, `events.k8s.io/v1` name).
const FIELD_NAMES: [(&str, &str); 6] = [
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("reportingComponent", "reportingController"),
    ("source", "deprecatedSource"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
];
const COUNT: (&str, &str) = ("count", "deprecatedCount");

/// Returns the `v1` name of an `events.k8s.io/v1` selectable field, if it differs.
pub(crate) fn core_field(field: &str) -> Option<String> {
    let (first, rest) = field.split_at(field.find('.').unwrap_or(field.len()));
    let (core, _) = FIELD_NAMES.iter().find(|(_, events)| *events == first)?;
    Some(format!("{core}{rest}"))
}

/// Converts from `v1` to `events.k8s.io/v1`, leaving `apiVersion` unchanged.
pub(crate) fn to_events(object: &mut Value) {
    for (core, events) in FIELD_NAMES.into_iter().chain([COUNT]) {
        rename(object, core, events);
    }
}

/// Converts from `events.k8s.io/v1` to `v1`, leaving `apiVersion` unchanged.
pub(crate) fn to_core(object: &mut Value) {
    for (core, events) in FIELD_NAMES.into_iter().chain([COUNT]) {
        rename(object, events, core);
    }
}

fn rename(object: &mut Value, from: &str, to: &str) {
    if let Some(value) = take(object, &[from])
        && let Some(fields) = object.as_object_mut()
    {
        fields.insert(to.to_owned(), value);
    }
}
