//! Validation rules shared by many kinds, with upstream's messages (k8s.io/apimachinery
//! `pkg/util/validation`).

use std::net::IpAddr;

use api::{GroupVersionKind, names, pointer::Pointer as _, quantity::Quantity, status::Cause};
pub(crate) use api::{pointer::text, quantity::from_json as quantity};
use serde_json::Value;

use super::NameRule;
use crate::limits;

/// The error message for an invalid IP address.
pub(crate) const ADDRESS: &str = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";
/// Upstream's error message for an immutable field.
pub(crate) const IMMUTABLE: &str = "field is immutable";

/// Returns the validation errors of a name.
pub(crate) fn name_faults(rule: NameRule, name: &str) -> Vec<&'static str> {
    match rule {
        NameRule::Subdomain => names::dns_subdomain_errors(name),
        NameRule::Label => names::dns_label_errors(name),
        NameRule::Label1035 => names::dns_1035_label_errors(name),
        NameRule::Path => {
            let mut faults = Vec::new();
            match name {
                "." => faults.push("may not be '.'"),
                ".." => faults.push("may not be '..'"),
                _ => {}
            }
            if name.contains('/') {
                faults.push("may not contain '/'");
            }
            if name.contains('%') {
                faults.push("may not contain '%'");
            }
            faults
        }
        NameRule::Address => match name.parse::<IpAddr>() {
            Err(_) => vec![ADDRESS],
            Ok(IpAddr::V6(ip)) if ip.to_ipv4_mapped().is_some() => {
                vec!["must not be an IPv4-mapped IPv6 address"]
            }
            Ok(ip) if ip.to_string() != name => vec!["must be in canonical form"],
            Ok(_) => Vec::new(),
        },
    }
}

/// Returns the validation errors of a `generateName` prefix, which may end with a dash.
fn prefix_faults(rule: NameRule, prefix: &str) -> Vec<&'static str> {
    let kept = prefix.strip_suffix('-').filter(|kept| !kept.is_empty() && rule != NameRule::Path);
    match kept {
        Some(kept) => name_faults(rule, &format!("{}a", kept.trim_end_matches('-'))),
        None => name_faults(rule, prefix),
    }
}

/// Validates a required DNS label.
pub(crate) fn dns_label(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    match value.as_str().unwrap_or("") {
        "" => causes.push(Cause::required(path, "")),
        _ => validate_name(NameRule::Label, path, value, causes),
    }
}

/// Validates a required DNS subdomain.
pub(crate) fn dns_subdomain(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    match value.as_str().unwrap_or("") {
        "" => causes.push(Cause::required(path, "")),
        _ => validate_name(NameRule::Subdomain, path, value, causes),
    }
}

/// Validates label keys and values.
pub(crate) fn labels(path: &str, labels: Option<&Value>, causes: &mut Vec<Cause>) {
    for (key, value) in entries(labels) {
        qualified_name(path, key, causes);
        label_value(path, value, causes);
    }
}

/// Validates a label value.
pub(crate) fn label_value(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    causes.extend(
        names::label_value_errors(text(value, "")).into_iter().map(|why| Cause::invalid(path, value, why)),
    );
}

/// Validates a label selector's `matchLabels` and `matchExpressions`.
pub(crate) fn selector(path: &str, selector: Option<&Value>, causes: &mut Vec<Cause>) {
    let field = |name: &str| selector.and_then(|selector| selector.get(name));
    labels(&format!("{path}.matchLabels"), field("matchLabels"), causes);
    for (at, expression) in items(field("matchExpressions")).enumerate() {
        let at = |field: &str| format!("{path}.matchExpressions[{at}].{field}");
        let values = expression.get("values");
        let has_values = items(values).next().is_some();
        match (text(expression, "/operator"), has_values) {
            ("In" | "NotIn", true) | ("Exists" | "DoesNotExist", false) => {}
            ("In" | "NotIn", false) => {
                let why = "must be specified when `operator` is 'In' or 'NotIn'";
                causes.push(Cause::required(at("values"), why));
            }
            ("Exists" | "DoesNotExist", true) => {
                let why = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
                causes.push(Cause::forbidden(at("values"), why));
            }
            (other, _) => {
                causes.push(Cause::invalid(at("operator"), &other.into(), "not a valid selector operator"));
            }
        }
        qualified_name(&at("key"), text(expression, "/key"), causes);
        for (n, value) in items(values).enumerate() {
            label_value(&format!("{}[{n}]", at("values")), value, causes);
        }
    }
}

/// Validates a qualified name, such as a label key.
pub(crate) fn qualified_name(path: &str, key: &str, causes: &mut Vec<Cause>) {
    for why in names::qualified_name_errors(key) {
        causes.push(Cause::invalid(path, &key.into(), &why));
    }
}

/// Validates the metadata common to all kinds. With `is_kube`, finalizers other than the standard ones must
/// be domain-qualified.
pub(crate) fn metadata(rule: NameRule, is_kube: bool, object: &Value, causes: &mut Vec<Cause>) {
    let at = |field: &str| object["metadata"].get(field);
    let name = text(object, "/metadata/name");
    let prefix = text(object, "/metadata/generateName");
    for fault in if prefix.is_empty() { Vec::new() } else { prefix_faults(rule, prefix) } {
        causes.push(Cause::invalid("metadata.generateName", &prefix.into(), fault));
    }
    if name.is_empty() {
        causes.push(Cause::required("metadata.name", "name or generateName is required"));
    } else {
        causes.extend(
            name_faults(rule, name).iter().map(|why| Cause::invalid("metadata.name", &name.into(), why)),
        );
    }
    labels("metadata.labels", at("labels"), causes);
    annotations("metadata.annotations", at("annotations"), causes);
    owners(at("ownerReferences"), causes);
    finalizers(at("finalizers"), is_kube, causes);
}

/// Standard finalizers, which predate the requirement for a domain prefix.
pub(super) const OLD_FINALIZERS: [&str; 3] = ["foregroundDeletion", "kubernetes", "orphan"];

fn finalizers(list: Option<&Value>, is_kube: bool, causes: &mut Vec<Cause>) {
    const PATH: &str = "metadata.finalizers";
    let names: Vec<&str> = items(list).map(|name| name.as_str().unwrap_or("")).collect();
    names.iter().for_each(|name| qualified_name(PATH, name, causes));
    if names.contains(&"orphan") && names.contains(&"foregroundDeletion") {
        let why = "finalizer orphan and foregroundDeletion cannot be both set";
        causes.push(Cause::invalid(PATH, list.unwrap_or(&Value::Null), why));
    }
    for (at, name) in names.iter().enumerate().filter(|_| is_kube) {
        if !name.contains('/') && !OLD_FINALIZERS.contains(name) {
            let why = "name is neither a standard finalizer name nor is it fully qualified";
            causes.push(Cause::invalid(format!("{PATH}[{at}]"), &(*name).into(), why));
        }
    }
}

/// Validates annotation keys and their total size.
pub(crate) fn annotations(path: &str, annotations: Option<&Value>, causes: &mut Vec<Cause>) {
    let mut bytes = 0;
    for (key, value) in entries(annotations) {
        for why in names::qualified_name_errors(&key.to_lowercase()) {
            causes.push(Cause::invalid(path, &key.as_str().into(), &why));
        }
        bytes += key.len() + value.as_str().map_or(0, str::len);
    }
    if bytes > limits::ANNOTATION_BYTES_MAX {
        causes.push(Cause::too_long(path, limits::ANNOTATION_BYTES_MAX));
    }
}

fn owners(list: Option<&Value>, causes: &mut Vec<Cause>) {
    const PATH: &str = "metadata.ownerReferences";
    let mut controller: Option<String> = None;
    for owner in items(list) {
        let kind = GroupVersionKind::from_api_version(text(owner, "/apiVersion"), text(owner, "/kind"));
        if kind.version.is_empty() {
            let bad_value = text(owner, "/apiVersion").into();
            causes.push(Cause::invalid(
                format!("{PATH}.apiVersion"),
                &bad_value,
                "version must not be empty",
            ));
        }
        for field in ["kind", "name", "uid"] {
            if text(owner, &format!("/{field}")).is_empty() {
                causes.push(Cause::invalid(format!("{PATH}.{field}"), &"".into(), "must not be empty"));
            }
        }
        // Events cannot be owners because they expire.
        if kind == GroupVersionKind::new("", "v1", "Event") {
            let why = "/v1, Kind=Event is disallowed from being an owner";
            causes.push(Cause::invalid(PATH, owner, why));
        }
        if owner.get("controller") != Some(&Value::Bool(true)) {
            continue;
        }
        let this = format!("{}/{}", kind.kind, text(owner, "/name"));
        match &controller {
            None => controller = Some(this),
            Some(first) => {
                let why = format!(
                    "Only one reference can have Controller set to true. Found \"true\" in references for {first} and {this}"
                );
                causes.push(Cause::invalid(PATH, list.unwrap_or(&Value::Null), &why));
            }
        }
    }
}

/// Reports an error if the field at `pointer` changed.
pub(crate) fn immutable(path: &str, pointer: &str, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    let (before, after) = (old.at(pointer), new.at(pointer));
    if !same(before, after) {
        causes.push(Cause::invalid(path, after.unwrap_or(&Value::Null), IMMUTABLE));
    }
}

/// Compares two values, treating absent, null and empty as equal.
pub(crate) fn same(a: Option<&Value>, b: Option<&Value>) -> bool {
    let blank = |v: Option<&Value>| match v {
        None | Some(Value::Null) => true,
        Some(Value::Object(map)) => map.is_empty(),
        Some(Value::Array(list)) => list.is_empty(),
        Some(Value::String(text)) => text.is_empty(),
        Some(Value::Bool(_) | Value::Number(_)) => false,
    };
    a == b || blank(a) && blank(b)
}

/// Rejects a negative integer.
pub(crate) fn non_negative(path: &str, value: Option<&Value>, causes: &mut Vec<Cause>) {
    if let Some(value) = value
        && value.as_i64().is_some_and(|n| n < 0)
    {
        causes.push(Cause::invalid(path, value, "must be greater than or equal to 0"));
    }
}

/// Validates a port number.
pub(crate) fn port(path: &str, value: Option<&Value>, causes: &mut Vec<Cause>) {
    let value = value.unwrap_or(&Value::Null);
    if !value.as_i64().is_some_and(|n| (1..=65_535).contains(&n)) {
        let bad_value = if value.is_null() { Value::from(0) } else { value.clone() };
        causes.push(Cause::invalid(path, &bad_value, "must be between 1 and 65535, inclusive"));
    }
}

/// Requires an integer in `min..=max`.
pub(crate) fn within(path: &str, value: &Value, min: i64, max: i64, causes: &mut Vec<Cause>) {
    if !value.as_i64().is_some_and(|n| (min..=max).contains(&n)) {
        causes.push(Cause::invalid(path, value, &format!("must be between {min} and {max}, inclusive")));
    }
}

/// Requires an integer greater than zero.
pub(crate) fn positive(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    if value.as_i64().is_none_or(|n| n <= 0) {
        causes.push(Cause::invalid(path, value, "must be greater than zero"));
    }
}

/// Validates an IP address.
pub(crate) fn address(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    match text(value, "").parse::<IpAddr>() {
        Err(_) => causes.push(Cause::invalid(path, value, ADDRESS)),
        Ok(ip) if ip.to_canonical() != ip => {
            causes.push(Cause::invalid(path, value, "must not be an IPv4-mapped IPv6 address"));
        }
        Ok(_) => {}
    }
}

/// Validates a CIDR, rejecting forms that parsers interpret differently.
pub(crate) fn network(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    let (address, length) = text(value, "").split_once('/').unwrap_or_default();
    let why = match text(value, "").parse::<ipnet::IpNet>() {
        Err(_) => "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)",
        Ok(range) if address.parse::<IpAddr>().is_err() || range.prefix_len().to_string() != length => {
            "must not have leading 0s in IP or prefix length"
        }
        Ok(range) if range.addr().to_canonical() != range.addr() => {
            "must not have an IPv4-mapped IPv6 address"
        }
        Ok(range) if range.addr() != range.network() => "must not have bits set beyond the prefix length",
        Ok(_) => return,
    };
    causes.push(Cause::invalid(path, value, why));
}

/// Validates a name against `rule`.
pub(crate) fn validate_name(rule: NameRule, path: &str, value: &Value, causes: &mut Vec<Cause>) {
    causes.extend(name_faults(rule, text(value, "")).into_iter().map(|why| Cause::invalid(path, value, why)));
}

/// Validates a DNS subdomain. An empty value is reported as invalid rather than as required.
pub(crate) fn subdomain(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    validate_name(NameRule::Subdomain, path, value, causes);
}

/// Validates a kind name.
pub(crate) fn kind_name(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    let faults = name_faults(NameRule::Label1035, &text(value, "").to_lowercase());
    if !faults.is_empty() {
        let why = format!("may have mixed case, but should otherwise match: {}", faults.join(","));
        causes.push(Cause::invalid(path, value, &why));
    }
}

/// Validates a domain-prefixed path, such as the controller name `example.com/queue`.
pub(crate) fn domain_prefixed_path(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:".contains(&b);
    match text(value, "").split_once('/') {
        Some((domain, rest)) if !domain.is_empty() && !rest.is_empty() && rest.bytes().all(is_allowed) => {
            subdomain(path, &domain.into(), causes);
        }
        _ => causes.push(Cause::invalid(
            path,
            value,
            "must be a domain-prefixed path (such as \"acme.io/foo\")",
        )),
    }
}

/// Rounds resource quantities up to milli-units, the finest precision that is stored.
pub(crate) fn round_up(amounts: Option<&mut Value>) {
    for value in amounts.and_then(Value::as_object_mut).into_iter().flat_map(|map| map.values_mut()) {
        // Leave quantities unchanged if they are large enough to saturate `millis`.
        if let Some(amount) =
            quantity(value).filter(|amount| amount.millis().unsigned_abs() < i64::MAX.unsigned_abs())
            && Quantity::from_millis(amount.millis()) != amount
        {
            *value = Quantity::from_millis(amount.millis()).to_string().into();
        }
    }
}

/// Validates a DNS subdomain that may contain underscores, as real-world service names do.
pub(crate) fn subdomain_with_underscores(path: &str, name: &str, causes: &mut Vec<Cause>) {
    const SHAPE: &str = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '_', '-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is '_?[a-z0-9]([-_a-z0-9]*[a-z0-9])?(\\._?[a-z0-9]([-_a-z0-9]*[a-z0-9])?)*')";
    let is_right =
        |label: &str| names::has_label_syntax(&label.strip_prefix('_').unwrap_or(label).replace('_', "-"));
    if name.len() > 253 {
        causes.push(Cause::invalid(path, &name.into(), "must be no more than 253 characters"));
    }
    if !name.split('.').all(is_right) {
        causes.push(Cause::invalid(path, &name.into(), SHAPE));
    }
}

/// Validates a reference to a ConfigMap or Secret key.
pub(crate) fn config_key(path: &str, key: &str, causes: &mut Vec<Cause>) {
    if key.is_empty() {
        return causes.push(Cause::required(path, ""));
    }
    causes.extend(config_key_faults(key).into_iter().map(|why| Cause::invalid(path, &key.into(), why)));
}

/// Returns the validation errors of a ConfigMap or Secret key.
pub(crate) fn config_key_faults(key: &str) -> Vec<&'static str> {
    const SHAPE: &str = "a valid config key must consist of alphanumeric characters, '-', '_' or '.' (e.g. 'key.name',  or 'KEY_NAME',  or 'key-name', regex used for validation is '[-._a-zA-Z0-9]+')";
    let mut faults = if key.len() > 253 { vec!["must be no more than 253 characters"] } else { Vec::new() };
    if key.is_empty() || !key.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.')) {
        faults.push(SHAPE);
    }
    match key {
        "." => faults.push("must not be '.'"),
        ".." => faults.push("must not be '..'"),
        key if key.starts_with("..") => faults.push("must not start with '..'"),
        _ => {}
    }
    faults
}

/// Requires the value, if present, to be one of `words`.
pub(crate) fn one_of(path: &str, value: Option<&Value>, words: &[&str], causes: &mut Vec<Cause>) {
    let Some(value) = value else { return };
    if !value.as_str().is_some_and(|text| words.contains(&text)) {
        let mut sorted = words.to_vec();
        sorted.sort_unstable();
        causes.push(Cause::not_supported(path, value, &sorted));
    }
}

/// Validates a map of resource names to non-negative quantities.
pub(crate) fn quantities(path: &str, map: Option<&Value>, causes: &mut Vec<Cause>) {
    for (key, value) in entries(map) {
        let at = format!("{path}[{key}]");
        match quantity(value) {
            Some(amount) if amount.is_negative() => {
                causes.push(Cause::invalid(at, value, "must be greater than or equal to 0"));
            }
            Some(_) => {}
            None => causes.push(Cause::invalid(at, value, &api::quantity::Invalid.to_string())),
        }
    }
}

/// Iterates over the entries of an optional map.
pub(crate) fn entries(map: Option<&Value>) -> impl Iterator<Item = (&String, &Value)> {
    map.and_then(Value::as_object).into_iter().flatten()
}

/// Iterates over the items of an optional list.
pub(crate) fn items(list: Option<&Value>) -> impl Iterator<Item = &Value> {
    list.and_then(Value::as_array).into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn names_follow_their_rule() {
        let long = "a".repeat(64);
        for (rule, name, faults) in [
            (NameRule::Subdomain, "a.b-c", 0),
            (NameRule::Subdomain, "A", 1),
            (NameRule::Label, "a-1", 0),
            (NameRule::Label, "a.b", 1),
            (NameRule::Label, "", 1),
            (NameRule::Label, long.as_str(), 1),
            (NameRule::Label1035, "a1", 0),
            (NameRule::Label1035, "1a", 1),
            (NameRule::Path, "system:node", 0),
            (NameRule::Path, "a/b%", 2),
            (NameRule::Path, "..", 1),
            (NameRule::Address, "10.0.0.1", 0),
            (NameRule::Address, "fe80::42:1dff:fe84:f9e2", 0),
            (NameRule::Address, "FE80::1", 1),
            (NameRule::Address, "::ffff:10.0.0.1", 1),
            (NameRule::Address, "10.0.0.01", 1),
        ] {
            assert_eq!(name_faults(rule, name).len(), faults, "{rule:?} {name:?}");
        }
    }

    #[test]
    fn absent_null_and_empty_are_the_same() {
        for blank in [json!(null), json!({}), json!([]), json!("")] {
            assert!(same(None, Some(&blank)), "{blank}");
        }
        assert!(!same(None, Some(&json!(0))) && !same(Some(&json!(false)), None));
        assert!(same(Some(&json!({"a": 1})), Some(&json!({"a": 1}))));
    }

    #[test]
    fn label_keys_and_values_are_checked() {
        let faults = |map: Value| {
            let mut causes = Vec::new();
            labels("metadata.labels", Some(&map), &mut causes);
            causes.len()
        };
        assert_eq!(faults(json!({"a.io/b": "c", "d": ""})), 0);
        assert_eq!(faults(json!({"/b": "c"})), 1);
        assert_eq!(faults(json!({"a": "-"})), 1);
        assert_eq!(faults(json!({"_": "x", "b": "y".repeat(64)})), 2);
        assert_eq!(faults(json!({"a/b/c": "x"})), 1);
    }

    #[test]
    fn metadata_errors_match_upstream() {
        let faults = |metadata: Value| {
            let mut causes = Vec::new();
            super::metadata(NameRule::Label, true, &json!({ "metadata": metadata }), &mut causes);
            causes.iter().map(|c| format!("{}: {}", c.field, c.message)).collect::<Vec<_>>()
        };
        let owner = |name: &str| json!({"apiVersion": "v1", "kind": "Pod", "name": name, "uid": "u", "controller": true});
        for (metadata, fault) in [
            (json!({"name": "a", "generateName": "a-", "finalizers": ["x.io/a", "orphan"]}), ""),
            (json!({"name": "a.b"}), "metadata.name: Invalid value: \"a.b\": must not contain dots"),
            (
                json!({"name": "a", "finalizers": ["mine"]}),
                "metadata.finalizers[0]: Invalid value: \"mine\": name is neither a standard finalizer name nor is it fully qualified",
            ),
            (
                json!({"name": "a", "ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": "p"}]}),
                "metadata.ownerReferences.uid: Invalid value: \"\": must not be empty",
            ),
            (
                json!({"name": "a", "ownerReferences": [owner("b"), owner("c")]}),
                "references for Pod/b and Pod/c",
            ),
        ] {
            let found = faults(metadata.clone());
            assert_eq!(found.len(), usize::from(!fault.is_empty()), "{metadata}: {found:?}");
            assert!(found.concat().ends_with(fault), "{found:?}");
        }
        assert!(
            faults(json!({"name": "a", "generateName": "A-"}))[0]
                .starts_with("metadata.generateName: Invalid")
        );
    }
}
