//! Validates custom resources against the `openAPIV3Schema` of their CRD.
//!
//! [`Validator::new`] compiles a schema once, and [`Validator::validate`] checks an object against it. The
//! errors, their order and their wording match apiextensions-apiserver (k8s.io/kube-openapi pkg/validation),
//! because users and tools depend on them. The schema [`Table`](super::Table) uses the same schema only for
//! decoding, pruning, defaulting and merging.
//!
//! **Ratcheting**: an update does not revalidate unchanged values, so an object stored under a looser schema
//! can still have its other fields changed.

mod compile;
mod formats;
mod lists;

use serde_json::Value;

use super::{
    limits::CAUSES_MAX,
    path::{Path, reported_key},
    scalar::is_whole,
    shape::ListKind,
};
use crate::status::{Cause, CauseType};

pub use formats::is_known as is_known_format;

/// Compiled constraints of one schema.
#[derive(Debug)]
pub struct Validator {
    root: Node,
}

/// The constraints on a single schema node.
#[derive(Debug, Default)]
struct Node {
    /// The allowed types. An empty list allows any type.
    types: Vec<Type>,
    nullable: bool,
    format: Option<String>,
    /// The pattern's source text and compiled form.
    pattern: Option<(String, crate::pattern::Regex)>,
    min_length: Option<i64>,
    max_length: Option<i64>,
    minimum: Option<f64>,
    exclusive_minimum: bool,
    maximum: Option<f64>,
    exclusive_maximum: bool,
    multiple_of: Option<f64>,
    min_items: Option<i64>,
    max_items: Option<i64>,
    min_properties: Option<i64>,
    max_properties: Option<i64>,
    one_of_values: Vec<Value>,
    required: Vec<String>,
    /// Sorted by name.
    properties: Vec<(String, Node)>,
    additional: Option<Box<Node>>,
    /// Whether `additionalProperties` is false.
    is_closed: bool,
    items: Option<Box<Node>>,
    all_of: Vec<Node>,
    any_of: Vec<Node>,
    one_of: Vec<Node>,
    not: Option<Box<Node>>,
    list: Option<ListKind>,
    /// Whether `x-kubernetes-embedded-resource` is set.
    embedded: bool,
}

/// A JSON Schema type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Type {
    Object,
    Array,
    String,
    Integer,
    Number,
    Boolean,
}

impl Type {
    fn of(value: &Value) -> Option<Self> {
        Some(match value {
            Value::Null => return None,
            Value::Bool(_) => Self::Boolean,
            Value::Number(number) if !number.is_i64() => Self::Number,
            Value::Number(_) => Self::Integer,
            Value::String(_) => Self::String,
            Value::Array(_) => Self::Array,
            Value::Object(_) => Self::Object,
        })
    }

    fn name(self) -> &'static str {
        match self {
            Self::Object => "object",
            Self::Array => "array",
            Self::String => "string",
            Self::Integer => "integer",
            Self::Number => "number",
            Self::Boolean => "boolean",
        }
    }
}

/// The validation errors for a value, and the number of checks that passed. If all `anyOf` or `oneOf`
/// alternatives fail, the errors of the one that passed the most checks are reported.
#[derive(Default)]
struct Findings {
    causes: Vec<Cause>,
    passed: usize,
}

impl Findings {
    fn add(&mut self, cause: Cause) {
        if self.causes.len() < CAUSES_MAX && !self.causes.contains(&cause) {
            self.causes.push(cause);
        }
    }

    fn merge(&mut self, other: Self) {
        self.passed += other.passed;
        other.causes.into_iter().for_each(|cause| self.add(cause));
    }

    fn is_valid(&self) -> bool {
        self.causes.is_empty()
    }
}

impl Validator {
    /// Validates an object. For an update, `old` is the previous object.
    pub fn validate(&self, new: &Value, old: Option<&Value>) -> Vec<Cause> {
        let mut findings = Findings::default();
        walk(&self.root, new, old, &Path::Root, &mut findings);
        let mut causes = findings.causes;
        lists::validate_embedded(&self.root, new, &Path::Root, &mut causes);
        causes.extend(self.new_duplicates(new, old));
        causes
    }

    /// Validates a write to the status subresource.
    pub fn validate_status(&self, new: &Value, old: Option<&Value>) -> Vec<Cause> {
        const STATUS: &str = "status";
        let mut findings = Findings::default();
        let before = old.and_then(|old| old.get(STATUS));
        if let (Some(node), Some(new)) = (self.root.property(STATUS), new.get(STATUS))
            && !before.is_some_and(|before| is_unchanged(node, new, before))
        {
            // Messages name fields relative to the status.
            walk(node, new, before, &Path::Root, &mut findings);
        }
        let mut causes = findings.causes;
        for cause in &mut causes {
            cause.field = match cause.field.as_str() {
                "" | "<nil>" => STATUS.to_owned(),
                field => format!("{STATUS}.{field}"),
            };
        }
        causes.extend(self.new_duplicates(new, old));
        causes
    }

    /// Reports duplicate items in lists of type `set` or `map`, unless the old object already had duplicates.
    fn new_duplicates(&self, new: &Value, old: Option<&Value>) -> Vec<Cause> {
        let duplicates = |object: &Value| {
            let mut causes = Vec::new();
            lists::duplicates(&self.root, object, &Path::Root, &mut causes);
            causes
        };
        let found = duplicates(new);
        if found.is_empty() || old.is_some_and(|old| !duplicates(old).is_empty()) {
            Vec::new()
        } else {
            found
        }
    }
}

impl Node {
    fn property(&self, name: &str) -> Option<&Self> {
        let at = self.properties.binary_search_by(|(known, _)| known.as_str().cmp(name)).ok()?;
        Some(&self.properties[at].1)
    }
}

/// Whether `causes` contains an error after which upstream skips the CEL rules.
pub fn blocks_rules(causes: &[Cause]) -> bool {
    use CauseType::{
        FieldValueNotSupported, FieldValueRequired, FieldValueTooLong, FieldValueTooMany,
        FieldValueTypeInvalid,
    };
    causes.iter().any(|cause| {
        matches!(
            cause.kind,
            FieldValueNotSupported
                | FieldValueRequired
                | FieldValueTooLong
                | FieldValueTooMany
                | FieldValueTypeInvalid
        )
    })
}

fn walk(node: &Node, new: &Value, old: Option<&Value>, path: &Path<'_>, found: &mut Findings) {
    // As upstream, the object as a whole is never ratcheted.
    if !matches!(path, Path::Root) && old.is_some_and(|old| is_unchanged(node, new, old)) {
        return;
    }
    found.passed += 1;
    if !has_type(node, new, path, found) {
        return;
    }
    found.passed += 1;
    junctors(node, new, path, found);
    match new {
        Value::String(text) => string(node, text, new, path, found),
        Value::Number(number) => numbers(node, number.as_f64().unwrap_or(0.0), new, path, found),
        Value::Array(list) => items(node, list, old, path, found),
        _ => {}
    }
    if !node.one_of_values.is_empty() && !node.one_of_values.iter().any(|allowed| is_equal(allowed, new)) {
        let allowed: Vec<String> = node.one_of_values.iter().map(text_of).collect();
        let allowed: Vec<&str> = allowed.iter().map(String::as_str).collect();
        found.add(Cause::not_supported(path.to_string(), new, &allowed));
    } else {
        found.passed += 1;
    }
    if let Value::Object(map) = new {
        properties(node, map, old, path, found);
    }
}

/// Compares a value with its previous state, ignoring the order of lists of type `map`.
fn is_unchanged(node: &Node, new: &Value, old: &Value) -> bool {
    match (new, old, &node.items) {
        (Value::Object(new), Value::Object(old), _) => {
            new.len() == old.len()
                && new.iter().all(|(key, new)| {
                    match (old.get(key), node.property(key).or(node.additional.as_deref())) {
                        (Some(old), Some(of)) => is_unchanged(of, new, old),
                        (old, _) => old == Some(new),
                    }
                })
        }
        (Value::Array(new), Value::Array(list), Some(of))
            if matches!(node.list, Some(ListKind::Map { .. })) =>
        {
            let before = lists::OldItems::new(node, Some(old));
            let is_kept = |(at, item)| before.of(at, item).is_some_and(|old| is_unchanged(of, item, old));
            new.len() == list.len() && new.iter().enumerate().all(is_kept)
        }
        _ => new == old,
    }
}

/// Compares JSON values. Numbers are compared numerically, so `1` equals `1.0`.
fn is_equal(a: &Value, b: &Value) -> bool {
    a == b || a.is_number() && b.is_number() && a.as_f64() == b.as_f64()
}

fn text_of(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn type_invalid(path: &Path<'_>, wanted: &str, value: &Value, found: &str) -> Cause {
    let rendered = value.as_str().map_or_else(|| value.to_string(), |text| format!("{text:?}"));
    let message = format!("Invalid value: {rendered}: {path} in body must be of type {wanted}: {found:?}");
    Cause { kind: CauseType::FieldValueTypeInvalid, message, field: path.to_string() }
}

fn has_type(node: &Node, value: &Value, path: &Path<'_>, found: &mut Findings) -> bool {
    let wanted = || node.types.iter().map(|of| of.name()).collect::<Vec<_>>().join(",");
    let Some(is) = Type::of(value) else {
        if !node.types.is_empty() && !node.nullable {
            found.add(type_invalid(path, &wanted(), &"null".into(), "null"));
        }
        // The remaining checks do not apply to a null value.
        return false;
    };
    let whole = |value: &Value| value.as_f64().is_some_and(is_whole);
    let fits = node.types.is_empty()
        || node.types.iter().any(|of| match (of, is) {
            (Type::Number, Type::Integer) => true,
            (Type::Integer, Type::Number) => whole(value),
            (of, is) => *of == is,
        });
    if !fits {
        found.add(type_invalid(path, &wanted(), &is.name().into(), is.name()));
    }
    fits
}

/// Checks `allOf`, `anyOf`, `oneOf` and `not`. As in Kubernetes, the errors reported for these keywords
/// themselves have no field path.
fn junctors(node: &Node, value: &Value, path: &Path<'_>, found: &mut Findings) {
    let fault = |found: &mut Findings, what: String| {
        let why = format!("{:?} must {what}", path.to_string());
        found.add(Cause::invalid("<nil>", &"".into(), &why));
    };
    let evaluate = |node: &Node| {
        let mut findings = Findings::default();
        walk(node, value, None, path, &mut findings);
        findings
    };
    if !node.any_of.is_empty() {
        match best_alternative(node.any_of.iter().map(evaluate)) {
            (0, best) => {
                fault(found, "validate at least one schema (anyOf)".into());
                found.merge(best);
            }
            (_, passed) => found.passed += passed.passed,
        }
    }
    if !node.one_of.is_empty() {
        match best_alternative(node.one_of.iter().map(evaluate)) {
            (1, passed) => found.passed += passed.passed,
            (0, best) => {
                fault(found, "validate one and only one schema (oneOf). Found none valid".into());
                found.merge(best);
            }
            (n, _) => fault(
                found,
                format!("validate one and only one schema (oneOf). Found {n} valid alternatives"),
            ),
        }
    }
    if !node.all_of.is_empty() {
        let all: Vec<Findings> = node.all_of.iter().map(evaluate).collect();
        let valid = all.iter().filter(|findings| findings.is_valid()).count();
        let is_valid = valid == all.len();
        all.into_iter().for_each(|findings| found.merge(findings));
        if !is_valid {
            let none = if valid == 0 { ". None validated" } else { "" };
            fault(found, format!("validate all the schemas (allOf){none}"));
        }
    }
    if node.not.as_ref().is_some_and(|not| evaluate(not).is_valid()) {
        fault(found, "not validate the schema (not)".into());
    }
}

/// Returns the number of valid alternatives and the findings of the first valid alternative. If none is
/// valid, returns the findings of the alternative that passed the most checks.
fn best_alternative(all: impl Iterator<Item = Findings>) -> (usize, Findings) {
    let (mut valid, mut best) = (0, None::<Findings>);
    for findings in all {
        let is_better = match &best {
            None => true,
            Some(_) if findings.is_valid() => valid == 0,
            Some(best) => valid == 0 && findings.passed > best.passed,
        };
        valid += usize::from(findings.is_valid());
        if is_better {
            best = Some(findings);
        }
    }
    (valid, best.unwrap_or_default())
}

/// Validates a string. Only the first length or pattern error is reported.
fn string(node: &Node, text: &str, value: &Value, path: &Path<'_>, found: &mut Findings) {
    let length = || text.chars().count() as i64;
    let invalid = |why: String| Cause::invalid(path.to_string(), value, &format!("{path} in body {why}"));
    if let Some(max) = node.max_length.filter(|max| length() > *max) {
        found.add(Cause::too_long(path.to_string(), bound(max)));
    } else if let Some(min) = node.min_length.filter(|min| length() < *min) {
        found.add(invalid(format!("should be at least {min} chars long")));
    } else if let Some((written, _)) = node.pattern.as_ref().filter(|(_, pattern)| !pattern.is_match(text)) {
        found.add(invalid(format!("should match '{written}'")));
    } else {
        found.passed += 1;
    }
    if let Some(format) = node.format.as_deref().filter(|format| !formats::matches(format, text)) {
        found.add(type_invalid(path, format, value, text));
    }
}

fn numbers(node: &Node, n: f64, value: &Value, path: &Path<'_>, found: &mut Findings) {
    let mut fault = |why: String| {
        found.add(Cause::invalid(path.to_string(), value, &format!("{path} in body {why}")));
    };
    if node.format.as_deref() == Some("int32") && !(f64::from(i32::MIN)..=f64::from(i32::MAX)).contains(&n) {
        fault(format!("Checked value must be of type integer with format int32 in {path}"));
    }
    if node.format.as_deref() == Some("float") && (n as f32).is_infinite() {
        fault(format!("Checked value must be of type number with format float in {path}"));
    }
    if let Some(of) = node.multiple_of.filter(|of| *of > 0.0 && !is_multiple(value, *of)) {
        fault(format!("should be a multiple of {of}"));
    }
    match node.maximum {
        Some(max) if node.exclusive_maximum && n >= max => fault(format!("should be less than {max}")),
        Some(max) if n > max => fault(format!("should be less than or equal to {max}")),
        _ => {}
    }
    match node.minimum {
        Some(min) if node.exclusive_minimum && n <= min => fault(format!("should be greater than {min}")),
        Some(min) if n < min => fault(format!("should be greater than or equal to {min}")),
        _ => {}
    }
}

fn is_multiple(value: &Value, of: f64) -> bool {
    match value.as_i64() {
        Some(whole) if of.fract() == 0.0 => whole % (of as i64) == 0,
        _ => value.as_f64().is_some_and(|number| {
            // Decimal fractions are inexact: 0.3 / 0.1 is slightly less than 3.
            let times = number / of;
            (times - times.round()).abs() <= 1e-9 * times.round().abs()
        }),
    }
}

fn items(node: &Node, list: &[Value], old: Option<&Value>, path: &Path<'_>, found: &mut Findings) {
    if let Some(of) = &node.items {
        let before = lists::OldItems::new(node, old);
        for (at, item) in list.iter().enumerate() {
            walk(of, item, before.of(at, item), &path.index(at), found);
        }
    }
    let n = list.len() as i64;
    if let Some(min) = node.min_items.filter(|min| n < *min) {
        let why = format!("{path} in body should have at least {min} items");
        found.add(Cause::invalid(path.to_string(), &n.into(), &why));
    }
    if let Some(max) = node.max_items.filter(|max| n > *max) {
        found.add(Cause::too_many(path.to_string(), list.len(), bound(max)));
    }
}

fn properties(
    node: &Node,
    map: &serde_json::Map<String, Value>,
    old: Option<&Value>,
    path: &Path<'_>,
    found: &mut Findings,
) {
    let n = map.len() as i64;
    if let Some(min) = node.min_properties.filter(|min| n < *min) {
        let why = format!("{path} in body should have at least {min} properties");
        found.add(Cause::invalid(path.to_string(), &n.into(), &why));
    }
    if let Some(max) = node.max_properties.filter(|max| n > *max) {
        found.add(Cause::too_many(path.to_string(), map.len(), bound(max)));
    }
    // The old object was converted to the requested version, so its type says nothing about earlier writes.
    let is_type = |key: &str| matches!((path, key), (Path::Root, "apiVersion" | "kind"));
    let before = |key: &str| old.filter(|_| !is_type(key)).and_then(|old| old.get(key));
    for (key, value) in map {
        let of = node.property(key).or(node.additional.as_deref());
        if let Some(of) = of {
            walk(of, value, before(key), &path.key(key), found);
        } else if node.is_closed {
            let why = format!("{} in body is a forbidden property", path.key(key));
            found.add(Cause::invalid(path.to_string(), &reported_key(key).into(), &why));
        }
    }
    for key in node.required.iter().filter(|key| !map.contains_key(*key)) {
        found.add(Cause::required(path.key(key).to_string(), ""));
    }
}

/// Returns a maximum for an error message. A negative one, which rejects every value, is shown as 0.
fn bound(max: i64) -> usize {
    usize::try_from(max).unwrap_or(0)
}

#[cfg(test)]
mod tests;
