//! Computes the field-level diff between two states of an object. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::{
    limits,
    wire::{Field, Fields},
};

/// Fields excluded from diffs because every write changes them or because they duplicate other fields. The
/// last-applied annotation would also expose the values of a Secret. The hub of a cluster set updates its
/// annotations right after a user's change, so they would otherwise be the last change that a rollback reverts.
const BOOKKEEPING: [&str; 8] = [
    "metadata.resourceVersion",
    "metadata.generation",
    "metadata.managedFields",
    "metadata.creationTimestamp",
    r#"metadata.annotations["deployment.kubernetes.io/revision"]"#,
    r#"metadata.annotations["kubectl.kubernetes.io/last-applied-configuration"]"#,
    r#"metadata.annotations["multicluster.kontiki.io/local-replicas"]"#,
    r#"metadata.annotations["multicluster.kontiki.io/placed-by"]"#,
];

/// Comparison options.
#[derive(Clone, Copy, Default)]
pub struct View {
    /// Whether to compare `status`.
    pub with_status: bool,
    /// Whether to omit values and report only the changed paths.
    pub hides_values: bool,
}

pub fn compare(old: &Value, new: &Value, view: View) -> Fields {
    let mut walk = Walk { view, found: Fields::default(), bytes: 0 };
    walk.visit("", Some(old), Some(new));
    walk.found
}

struct Walk {
    view: View,
    found: Fields,
    bytes: usize,
}

impl Walk {
    fn visit(&mut self, path: &str, old: Option<&Value>, new: Option<&Value>) {
        if old == new || BOOKKEEPING.contains(&path) || (path == "status" && !self.view.with_status) {
            return;
        }
        // Every child copies the path. Keep just enough for `cut` to see that it is too long.
        let path = &path[..path.ceil_char_boundary(limits::VALUE_BYTES_MAX + 1)];
        match (old, new) {
            (Some(Value::Object(old)), Some(Value::Object(new))) => {
                for key in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
                    self.visit(&join(path, key), old.get(key), new.get(key));
                }
            }
            (Some(Value::Object(only)), None) | (None, Some(Value::Object(only))) if !only.is_empty() => {
                for (key, value) in only {
                    self.visit(&join(path, key), old.map(|_| value), new.map(|_| value));
                }
            }
            (Some(Value::Array(before)), Some(Value::Array(after))) => {
                if let Some(pairs) = by_name(before, after) {
                    for (name, old, new) in pairs {
                        let path = format!("{path}[{name}]");
                        if old.is_some() && new.is_some() {
                            self.visit(&path, old, new);
                        } else {
                            self.record(&path, old, new);
                        }
                    }
                } else if before.len() == after.len() && before.iter().all(Value::is_object) {
                    for (at, (old, new)) in before.iter().zip(after).enumerate() {
                        self.visit(&format!("{path}[{at}]"), Some(old), Some(new));
                    }
                } else {
                    self.record(path, old, new);
                }
            }
            _ => self.record(path, old, new),
        }
    }

    fn record(&mut self, path: &str, old: Option<&Value>, new: Option<&Value>) {
        if self.found.changes.len() >= limits::FIELDS_MAX || self.bytes >= limits::FIELDS_BYTES_MAX {
            self.found.omitted += 1;
            return;
        }
        let hidden = self.view.hides_values;
        let (old, new) = if hidden { (None, None) } else { truncate_pair(old, new) };
        let path = truncate(path);
        self.bytes += path.len() + old.iter().chain(&new).map(|value| value.to_string().len()).sum::<usize>();
        self.found.changes.push(Field { path, old, new, hidden });
    }
}

fn join(path: &str, key: &str) -> String {
    let is_plain = !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_');
    match (is_plain, path) {
        (true, "") => key.to_owned(),
        (true, _) => format!("{path}.{key}"),
        (false, _) => format!("{path}[{key:?}]"),
    }
}

type Pair<'a> = (&'a str, Option<&'a Value>, Option<&'a Value>);

/// Pairs the items of two lists by name. Returns `None` if a name is missing or duplicated, or if the common
/// items were reordered.
fn by_name<'a>(old: &'a [Value], new: &'a [Value]) -> Option<Vec<Pair<'a>>> {
    let names = |list: &'a [Value]| list.iter().map(|item| item["name"].as_str()).collect::<Option<Vec<_>>>();
    let (old_names, new_names) = (names(old)?, names(new)?);
    let before: BTreeMap<&str, &Value> = old_names.iter().copied().zip(old).collect();
    let after: BTreeMap<&str, &Value> = new_names.iter().copied().zip(new).collect();
    let kept = old_names.iter().filter(|name| after.contains_key(**name));
    let is_in_order = kept.eq(new_names.iter().filter(|name| before.contains_key(**name)));
    if before.len() < old.len() || after.len() < new.len() || !is_in_order {
        return None;
    }
    let added = new_names.iter().filter(|name| !before.contains_key(**name));
    let all = old_names.iter().chain(added);
    Some(all.map(|name| (*name, before.get(*name).copied(), after.get(*name).copied())).collect())
}

/// Truncates both values to the size limit. Long strings start at the first line that differs.
fn truncate_pair(old: Option<&Value>, new: Option<&Value>) -> (Option<Value>, Option<Value>) {
    if let (Some(Value::String(old)), Some(Value::String(new))) = (old, new)
        && old.len().max(new.len()) > limits::VALUE_BYTES_MAX
    {
        let lines = old.split_inclusive('\n').zip(new.split_inclusive('\n'));
        let same: usize = lines.take_while(|(old, new)| old == new).map(|(line, _)| line.len()).sum();
        let mark = if same > 0 { "…" } else { "" };
        let rest = |text: &str| Some(Value::from(format!("{mark}{}", truncate(&text[same..]))));
        return (rest(old), rest(new));
    }
    let short = |value: &Value| {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        if text.len() > limits::VALUE_BYTES_MAX { Value::from(truncate(&text)) } else { value.clone() }
    };
    (old.map(short), new.map(short))
}

fn truncate(text: &str) -> String {
    if text.len() <= limits::VALUE_BYTES_MAX {
        return text.to_owned();
    }
    format!("{}…", &text[..text.floor_char_boundary(limits::VALUE_BYTES_MAX)])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn lines(old: Value, new: Value, view: View) -> Vec<String> {
        let text = |value: Option<Value>| value.map_or("-".to_owned(), |value| value.to_string());
        let all = compare(&old, &new, view).changes.into_iter();
        all.map(|field| format!("{} {} {}", field.path, text(field.old), text(field.new))).collect()
    }

    #[test]
    fn items_are_matched_by_name_unless_they_have_moved() {
        let of = |old: Value, new: Value| lines(json!({"c": old}), json!({"c": new}), View::default());
        let (a, b) = (json!({"name": "a", "image": "1"}), json!({"name": "b"}));
        assert_eq!(
            of(json!([a]), json!([b, {"name": "a", "image": "2"}])),
            [r#"c[a].image "1" "2""#, r#"c[b] - {"name":"b"}"#]
        );
        assert!(!of(json!([a, b]), json!([b, a])).is_empty());
        assert_eq!(of(json!([{"port": 1}]), json!([{"port": 2}])), ["c[0].port 1 2"]);
        assert_eq!(of(json!(["x"]), json!(["y"])), [r#"c ["x"] ["y"]"#]);
    }

    #[test]
    fn status_and_bookkeeping_are_noise() {
        let old = json!({"metadata": {"resourceVersion": "1"}, "status": {"ready": 0}});
        let new = json!({"metadata": {"resourceVersion": "2", "annotations": {"deployment.kubernetes.io/revision": "2"}},
            "status": {"ready": 1}});
        assert!(lines(old.clone(), new.clone(), View::default()).is_empty());
        assert_eq!(lines(old, new, View { with_status: true, ..View::default() }), ["status.ready 0 1"]);
    }

    #[test]
    fn hidden_values_leave_only_their_paths() {
        let view = View { hides_values: true, ..View::default() };
        assert_eq!(lines(json!({}), json!({"data": {"tls.key": "x"}}), view), [r#"data["tls.key"] - -"#]);
    }

    #[test]
    fn diff_output_is_bounded() {
        let many: Value = (0..1000).map(|number| (format!("k{number}"), number)).collect();
        let found = compare(&json!({}), &many, View::default());
        assert_eq!((found.changes.len(), found.omitted), (limits::FIELDS_MAX, 1000 - limits::FIELDS_MAX));
        let text = |end: &str| json!({"t": format!("{}{end}", "same\n".repeat(1000))});
        assert_eq!(lines(text("a"), text("b"), View::default()), [r#"t "…a" "…b""#]);
        let long = lines(json!({}), json!({"t": "€".repeat(9000)}), View::default());
        assert!(long[0].len() < limits::VALUE_BYTES_MAX + 20 && long[0].ends_with("…\""));
    }

    #[test]
    fn a_long_path_is_not_copied_for_each_child() {
        let name = "€".repeat(10_000_000);
        let mut item: Value = (0..100_000).map(|number| (format!("k{number}"), number)).collect();
        item["name"] = json!(name);
        let found = compare(&json!([{"name": name}]), &Value::Array(vec![item]), View::default());
        assert_eq!(found.changes.len() + found.omitted, 100_000);
        assert_eq!(found.changes[0].path, truncate(&format!("[{name}]")));
    }
}
