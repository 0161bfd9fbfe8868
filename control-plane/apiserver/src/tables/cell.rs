//! Cell formatting functions shared by the tables of several kinds.

use api::pointer::Pointer as _;
pub use api::pointer::{items, text};
use jiff::Timestamp;
use serde_json::Value;

use super::{Row, age::human_duration};

/// The placeholder for an empty value.
pub const NONE: &str = "<none>";
/// The placeholder for an optional field that is absent.
pub const UNSET: &str = "<unset>";
/// The placeholder for an unknown time.
pub const UNKNOWN: &str = "<unknown>";

/// Maximum list items shown in one cell.
pub const SHOWN_MAX: usize = 3;

/// The integer at a JSON pointer, or 0.
pub fn number(value: &Value, pointer: &str) -> i64 {
    value.at(pointer).and_then(Value::as_i64).unwrap_or(0)
}

/// Returns the boolean at a JSON pointer, or `false` if there is none.
pub fn flag(value: &Value, pointer: &str) -> bool {
    value.at(pointer).and_then(Value::as_bool).unwrap_or(false)
}

/// Counts the items as an `i64`.
pub fn count<T>(items: impl Iterator<Item = T>) -> i64 {
    i64::try_from(items.count()).unwrap_or(i64::MAX)
}

/// Iterates over the object at a JSON pointer, if any.
pub fn entries<'a>(
    value: &'a Value,
    pointer: &str,
) -> impl Iterator<Item = (&'a String, &'a Value)> + use<'a> {
    value.at(pointer).and_then(Value::as_object).into_iter().flatten()
}

/// Whether the value at a JSON pointer exists and is not null.
pub fn has(value: &Value, pointer: &str) -> bool {
    value.at(pointer).is_some_and(|v| !v.is_null())
}

/// Returns `text`, or `<none>` if it is empty.
pub fn or_none(text: &str) -> String {
    if text.is_empty() { NONE.into() } else { text.into() }
}

/// The object's `metadata.name`.
pub fn name(row: Row<'_>) -> Value {
    text(row.object, "/metadata/name").into()
}

/// The name of a class, marked if one of the `annotations` makes it the default.
pub fn class_name(row: Row<'_>, annotations: &[&str]) -> Value {
    let name = text(row.object, "/metadata/name");
    let is_default = annotations.iter().any(|key| api::meta::annotation(row.object, key) == Some("true"));
    if is_default { format!("{name} (default)").into() } else { name.into() }
}

/// Time since creation.
pub fn age(row: Row<'_>) -> Value {
    since(row, text(row.object, "/metadata/creationTimestamp")).into()
}

/// Time of creation.
pub fn created_at(row: Row<'_>) -> Value {
    text(row.object, "/metadata/creationTimestamp").into()
}

/// Time since a timestamp, or `<unknown>`.
pub fn since(row: Row<'_>, timestamp: &str) -> String {
    elapsed(timestamp.parse().ok(), row.now)
}

/// Time from `then` to `now`, or `<unknown>`.
pub fn elapsed(then: Option<Timestamp>, now: Timestamp) -> String {
    then.map_or_else(|| UNKNOWN.into(), |then| human_duration(now.as_second() - then.as_second()))
}

/// Formats a value as unquoted text. Null and missing values are empty.
pub fn plain(value: Option<&Value>) -> String {
    match value {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    }
}

/// Returns the string at a JSON pointer, even an empty one, or `<unset>` if there is none.
pub fn or_unset(value: &Value, pointer: &str) -> Value {
    value.at(pointer).and_then(Value::as_str).unwrap_or(UNSET).into()
}

/// Joins and truncates a list, as in `a,b,c + 2 more...`.
pub fn join_truncated(list: &[String]) -> String {
    join_first(list, SHOWN_MAX, ",")
}

/// Joins the first `max` items of a list, and counts the others.
pub fn join_first(list: &[String], max: usize, separator: &str) -> String {
    match list.len() {
        n if n <= max => list.join(separator),
        n => format!("{} + {} more...", list[..max].join(separator), n - max),
    }
}

/// Returns a pod template's container names, separated by commas.
pub fn containers(spec: &Value) -> String {
    items(spec, "/containers").map(|c| text(c, "/name")).collect::<Vec<_>>().join(",")
}

/// Returns a pod template's container images, separated by commas.
pub fn images(spec: &Value) -> String {
    items(spec, "/containers").map(|c| text(c, "/image")).collect::<Vec<_>>().join(",")
}

/// A map of labels as `a=b,c=d`, or `<none>`.
pub fn labels(map: Option<&Value>) -> String {
    let mut pairs: Vec<String> = map
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
        .map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()))
        .collect();
    pairs.sort_unstable();
    if pairs.is_empty() { NONE.into() } else { pairs.join(",") }
}

/// A label selector as kubectl writes it: `a=b,c in (x,y),!d`, or `<none>`.
pub fn selector(selector: Option<&Value>) -> String {
    let terms = selector.map(api::selector::terms).unwrap_or_default();
    if terms.is_empty() { NONE.into() } else { terms.join(",") }
}

/// Whether a condition has status `True`.
pub fn condition(object: &Value, kind: &str) -> bool {
    items(object, "/status/conditions").any(|c| text(c, "/type") == kind && text(c, "/status") == "True")
}

/// Whether the object has a deletion timestamp.
pub fn is_deleted(object: &Value) -> bool {
    has(object, "/metadata/deletionTimestamp")
}

/// Formats access modes as abbreviations, such as `RWO`.
pub fn access_modes(list: Option<&Value>) -> String {
    const SHORT: [(&str, &str); 4] = [
        ("ReadWriteOnce", "RWO"),
        ("ReadOnlyMany", "ROX"),
        ("ReadWriteMany", "RWX"),
        ("ReadWriteOncePod", "RWOP"),
    ];
    let given: Vec<&str> =
        list.and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str).collect();
    let presented = SHORT.iter().filter(|(long, _)| given.contains(long)).map(|(_, short)| *short);
    presented.collect::<Vec<_>>().join(",")
}
