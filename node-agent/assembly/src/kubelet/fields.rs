//! Checks a configuration file against the table of all `KubeletConfiguration` fields. The book includes the same
//! table.

use serde_json::{Map, Value, json};

use crate::{Error, Options};

/// A Markdown table with the columns of [`Row`]. Names and JSON values are in backticks.
const TABLE: &str = include_str!("fields.md");

/// Fields that are treated alike.
#[derive(Clone, Copy)]
struct Row {
    /// The names of the fields. A nested field has a dotted path.
    fields: &'static str,
    /// `Any` for the keys of [`Options`]. Otherwise, the values that describe the node's fixed behavior, or `None`.
    accepted: &'static str,
    note: &'static str,
}

impl Options {
    /// Parses the keys of a configuration file. Unlike plain deserialization, this recognizes all fields of the
    /// kubelet's `KubeletConfiguration`, and explains why one is not supported.
    pub fn from_settings(settings: Map<String, Value>) -> Result<Self, Error> {
        let (mut own, mut faults) = (Map::new(), Vec::new());
        for (key, value) in settings {
            let row = rows().find(|row| row.covers(&key));
            if row.is_some() && selects_default(&key, &value) {
                continue;
            }
            if row.is_some_and(|row| !row.is_supported()) {
                check(&key, &value, &mut faults);
            } else if let Err(why) = api::json::from_value::<Self>(json!({ &key: &value })) {
                // serde's error does not name the key.
                faults.push(format!("{key}: {why}"));
            } else {
                own.insert(key, value);
            }
        }
        if !faults.is_empty() {
            return Err(Error::Options(faults.join("\n")));
        }
        api::json::from_value(Value::Object(own)).map_err(Error::options)
    }
}

impl Row {
    fn is_supported(self) -> bool {
        self.accepted == "Any"
    }

    /// Whether the row has this top-level key or one of its nested fields.
    fn covers(self, key: &str) -> bool {
        quoted(self.fields).any(|path| path.split('.').next() == Some(key))
    }

    fn accepts(self, value: &Value) -> bool {
        quoted(self.accepted).any(|text| api::json::from_str::<Value>(text).is_ok_and(|one| one == *value))
    }
}

/// Whether the kubelet treats this value of a field as unset. Generated configurations are full of such values.
fn selects_default(key: &str, value: &Value) -> bool {
    match (key, value) {
        // For these, an empty string means "none".
        ("resolvConf" | "staticPodPath" | "clusterDomain", Value::String(_)) => false,
        // A wildcard is a listen address, and must not become the node IP.
        ("address", Value::String(text)) => ["", "0.0.0.0", "::"].contains(&text.as_str()),
        (_, Value::String(text)) => text.is_empty(),
        ("evictionMaxPodGracePeriod", Value::Number(seconds)) => {
            seconds.as_i64().is_some_and(i64::is_negative)
        }
        ("maxPods", Value::Number(count)) => count.as_u64() == Some(0),
        _ => value.is_null(),
    }
}

/// Records why the node cannot honor this value of a field that it does not implement.
fn check(path: &str, value: &Value, faults: &mut Vec<String>) {
    // Generated kubelet configurations contain these for fields that are not set.
    if [Value::Null, json!(""), json!("0s"), json!({}), json!([])].contains(value) {
        return;
    }
    match (rows().find(|row| quoted(row.fields).any(|field| field == path)), value) {
        (Some(row), _) if row.accepts(value) => {}
        (Some(Row { accepted: "None", note, .. }), _) => {
            faults.push(format!("the kubelet setting {path} is not supported. {note}"));
        }
        (Some(Row { accepted, note, .. }), _) => {
            faults.push(format!("the kubelet setting {path} is not supported, except as {accepted}. {note}"));
        }
        (None, Value::Object(fields)) => {
            for (key, value) in fields {
                check(&format!("{path}.{key}"), value, faults);
            }
        }
        (None, _) => faults.push(format!("{path}: unknown field")),
    }
}

fn rows() -> impl Iterator<Item = Row> {
    TABLE.lines().skip(2).filter_map(|line| {
        let mut cells = line.split('|').skip(1).map(str::trim);
        Some(Row { fields: cells.next()?, accepted: cells.next()?, note: cells.next()? })
    })
}

fn quoted(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::{Value, json};

    use super::{Options, TABLE, quoted, rows};

    #[test]
    fn the_table_in_the_book_matches_the_options() {
        let book = std::env::var("CARGO_MANIFEST_DIR").unwrap() + "/../../docs/settings.md";
        assert!(std::fs::read_to_string(book).unwrap().contains("assembly/src/kubelet/fields.md}}"));
        assert_eq!(rows().count(), TABLE.lines().count() - 2);
        let mut seen = BTreeSet::new();
        for row in rows() {
            assert!(
                quoted(row.accepted).all(|text| serde_json::from_str::<Value>(text).is_ok()),
                "{}",
                row.fields
            );
            for path in quoted(row.fields) {
                assert!(seen.insert(path), "{path} is listed twice");
                let key = path.split('.').next().unwrap();
                let parsed = serde_json::from_value::<Options>(json!({ key: null }));
                let is_known = !parsed.is_err_and(|why| why.to_string().starts_with("unknown field"));
                assert_eq!(is_known, row.is_supported(), "update {path} in fields.md");
            }
        }
        // The fields of Kubernetes v1.36, with `apiVersion` and `kind`.
        let keys: BTreeSet<_> = seen.iter().map(|path| path.split('.').next()).collect();
        assert_eq!(keys.len(), 127);
    }

    #[test]
    fn empty_values_select_the_defaults() {
        let settings = json!({
            "containerRuntimeEndpoint": "", "cpuManagerPolicy": "", "evictionHard": null, "maxPods": 0,
            "imagePullCredentialsVerificationPolicy": "", "providerID": "", "clusterDNS": null,
            "address": "0.0.0.0", "evictionMaxPodGracePeriod": -1,
        });
        let parsed = Options::from_settings(settings.as_object().unwrap().clone()).unwrap();
        assert_eq!(json!(parsed), json!(Options::default()));
    }

    #[test]
    fn an_unsupported_setting_is_explained_unless_it_changes_nothing() {
        for (settings, expected) in [
            (json!({"kind": "KubeletConfiguration", "readOnlyPort": 0, "syncFrequency": "0s"}), ""),
            (json!({"authentication": {"anonymous": {"enabled": false}, "webhook": {"cacheTTL": "0s"}}}), ""),
            (
                json!({"readOnlyPort": 10255}),
                "the kubelet setting readOnlyPort is not supported, except as `0`. ",
            ),
            (
                json!({"featureGates": {"A": true}}),
                "featureGates is not supported. There are no feature gates.",
            ),
            (
                json!({"authentication": {"anonymous": {"enabled": true}}}),
                "anonymous.enabled is not supported",
            ),
            (json!({"authentication": {"anonymus": {"enabled": false}}}), "anonymus.enabled: unknown field"),
            (json!({"maxPod": 1}), "maxPod: unknown field"),
        ] {
            let parsed = Options::from_settings(settings.as_object().unwrap().clone());
            let message = parsed.err().map(|why| why.to_string()).unwrap_or_default();
            assert!(
                message.contains(expected) && message.is_empty() == expected.is_empty(),
                "{settings}: {message}"
            );
        }
    }
}
