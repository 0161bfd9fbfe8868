//! Label and field selectors, parsed once and matched often.
//!
//! The grammar follows k8s.io/apimachinery `pkg/labels` and `pkg/fields`: `a=b`, `a==b`, `a!=b`,
//! `a in (b,c)`, `a notin (b,c)`, `a`, `!a`, `a>1` and `a<1`, separated by commas. Field selectors support
//! only the first three.

use serde_json::Value;

use crate::{
    Invalid,
    names::{is_label_value, is_qualified_name},
    pointer::text,
};

/// Maximum selector length in bytes. It bounds the cost of matching every object in a list.
const TEXT_BYTES_MAX: usize = 64 * 1024;

/// The operator in a label selector or node selector requirement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operator {
    /// The label has one of the values.
    In,
    /// The label is absent, or has none of the values.
    NotIn,
    /// The label is present.
    Exists,
    /// The label is absent.
    DoesNotExist,
    /// The label is an integer greater than the single value.
    Gt,
    /// The label is an integer less than the single value.
    Lt,
}

impl Operator {
    /// Parses an operator name as used in `matchExpressions`.
    #[inline]
    pub fn parse(name: &str) -> Option<Self> {
        match name {
            "In" => Some(Self::In),
            "NotIn" => Some(Self::NotIn),
            "Exists" => Some(Self::Exists),
            "DoesNotExist" => Some(Self::DoesNotExist),
            "Gt" => Some(Self::Gt),
            "Lt" => Some(Self::Lt),
            _ => None,
        }
    }

    /// Whether a label value (`None` if absent) satisfies the requirement. The scheduler calls this for every
    /// node.
    #[inline]
    pub fn matches(self, values: &[String], label: Option<&str>) -> bool {
        let is_listed = || label.is_some_and(|label| values.iter().any(|value| value == label));
        let numbers = || match values {
            [bound] => label?.parse::<i64>().ok().zip(bound.parse::<i64>().ok()),
            _ => None,
        };
        match self {
            Self::In => is_listed(),
            Self::NotIn => !is_listed(),
            Self::Exists => label.is_some(),
            Self::DoesNotExist => label.is_none(),
            Self::Gt => numbers().is_some_and(|(label, bound)| label > bound),
            Self::Lt => numbers().is_some_and(|(label, bound)| label < bound),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Requirement {
    key: String,
    operator: Operator,
    values: Vec<String>,
}

impl Requirement {
    fn equal(key: &str, value: &str) -> Self {
        Self { key: key.to_owned(), operator: Operator::In, values: vec![value.to_owned()] }
    }
}

/// A conjunction of requirements on labels. The empty selector matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LabelSelector {
    requirements: Vec<Requirement>,
}

impl LabelSelector {
    /// Parses the text form, as in `kubectl -l` or `?labelSelector=`.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(Invalid(format!("selector is longer than {TEXT_BYTES_MAX} bytes")));
        }
        let mut parser = Parser { rest: text.trim() };
        let mut requirements = Vec::new();
        while !parser.rest.is_empty() {
            requirements.push(
                parser.requirement().map_err(|why| Invalid(format!("unable to parse requirement: {why}")))?,
            );
            if parser.rest.is_empty() {
                break;
            }
            parser.expect(',').map_err(|why| Invalid(format!("unable to parse requirement: {why}")))?;
            if parser.rest.is_empty() {
                return Err(Invalid(
                    "unable to parse requirement: found '', expected: identifier after ','".into(),
                ));
            }
        }
        Ok(Self { requirements })
    }

    /// Reads the structured form (`matchLabels`, `matchExpressions`) of an object's `spec.selector`.
    pub fn from_object(selector: &Value) -> Result<Self, Invalid> {
        let mut requirements = Vec::new();
        for (key, value) in selector.get("matchLabels").and_then(Value::as_object).into_iter().flatten() {
            let value =
                value.as_str().ok_or_else(|| Invalid(format!("value of label {key:?} is not a string")))?;
            requirements.push(Requirement::equal(key, value));
        }
        for expression in selector.get("matchExpressions").and_then(Value::as_array).into_iter().flatten() {
            let key = expression.get("key").and_then(Value::as_str).unwrap_or_default().to_owned();
            let operator = expression.get("operator").and_then(Value::as_str).unwrap_or_default();
            let values = crate::pointer::items(expression, "/values").filter_map(Value::as_str);
            let values: Vec<String> = values.map(str::to_owned).collect();
            requirements.push(Requirement { key, operator: checked_operator(operator, &values)?, values });
        }
        Ok(Self { requirements })
    }

    /// Creates a selector that requires all of `labels`, as in a Service or ReplicationController.
    pub fn from_map<'a>(labels: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        Self { requirements: labels.into_iter().map(|(key, value)| Requirement::equal(key, value)).collect() }
    }

    /// Whether the selector has no requirements and therefore matches everything.
    pub fn is_empty(&self) -> bool {
        self.requirements.is_empty()
    }

    /// Returns the key, operator and values of each requirement.
    pub fn requirements(&self) -> impl Iterator<Item = (&str, Operator, &[String])> {
        self.requirements.iter().map(|r| (r.key.as_str(), r.operator, r.values.as_slice()))
    }

    /// Whether labels, looked up by `get`, satisfy every requirement.
    pub fn matches_with<'a>(&self, get: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.requirements.iter().all(|r| r.operator.matches(&r.values, get(&r.key)))
    }

    /// Whether `labels` satisfy every requirement. The labels must be sorted by key.
    pub fn matches(&self, labels: &[(String, String)]) -> bool {
        self.matches_with(|key| {
            labels.binary_search_by(|(k, _)| k.as_str().cmp(key)).ok().map(|at| labels[at].1.as_str())
        })
    }

    /// Whether `labels`, the JSON value of `metadata.labels` or null, satisfies every requirement.
    pub fn matches_value(&self, labels: &Value) -> bool {
        self.matches_with(|key| labels.get(key).and_then(Value::as_str))
    }
}

/// Formats a structured selector (`matchLabels`, `matchExpressions`) in `kubectl -l` syntax.
pub fn selector_text(selector: &impl serde::Serialize) -> String {
    terms(&serde_json::to_value(selector).unwrap_or_default()).join(",")
}

/// Formats each requirement of a structured selector as text, without validation. Keys and value sets are
/// sorted, as in Kubernetes.
pub fn terms(selector: &Value) -> Vec<String> {
    let labels = selector["matchLabels"].as_object().into_iter().flatten();
    let labels = labels.map(|(key, value)| format!("{key}={}", text(value, "")));
    let expressions = selector["matchExpressions"].as_array().into_iter().flatten().map(|term| {
        let mut values: Vec<_> =
            term["values"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        values.sort_unstable();
        let (key, values) = (text(term, "/key"), values.join(","));
        match text(term, "/operator") {
            "In" => format!("{key} in ({values})"),
            "NotIn" => format!("{key} notin ({values})"),
            "DoesNotExist" => format!("!{key}"),
            _ => key.to_owned(),
        }
    });
    let mut terms: Vec<String> = labels.chain(expressions).collect();
    terms.sort_by_cached_key(|term| term.trim_start_matches('!').split(['=', ' ']).next().map(str::to_owned));
    terms
}

fn checked_operator(name: &str, values: &[String]) -> Result<Operator, Invalid> {
    let operator = Operator::parse(name)
        .ok_or_else(|| Invalid(format!("{name:?} is not a valid label selector operator")))?;
    let (is_valid, why) = match operator {
        Operator::In | Operator::NotIn => {
            (!values.is_empty(), "for 'in', 'notin' operators, values set can't be empty")
        }
        Operator::Exists | Operator::DoesNotExist => {
            (values.is_empty(), "values set must be empty for exists and does not exist")
        }
        Operator::Gt | Operator::Lt => (
            matches!(values, [bound] if bound.parse::<i64>().is_ok()),
            "for 'Gt', 'Lt' operators, exactly one value is required and it must be an integer",
        ),
    };
    if is_valid { Ok(operator) } else { Err(Invalid(why.into())) }
}

struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn skip_space(&mut self) {
        self.rest = self.rest.trim_start();
    }

    fn expect(&mut self, c: char) -> Result<(), String> {
        self.skip_space();
        match self.rest.strip_prefix(c) {
            Some(rest) => {
                self.rest = rest.trim_start();
                Ok(())
            }
            None => Err(format!("found '{}', expected: '{c}'", self.rest)),
        }
    }

    fn eat(&mut self, token: &str) -> bool {
        self.skip_space();
        let Some(rest) = self.rest.strip_prefix(token) else { return false };
        self.rest = rest;
        true
    }

    fn word(&mut self) -> &'a str {
        self.skip_space();
        let end =
            self.rest.find(|c: char| c.is_whitespace() || "=!(),<>".contains(c)).unwrap_or(self.rest.len());
        let (word, rest) = self.rest.split_at(end);
        self.rest = rest;
        self.skip_space();
        word
    }

    fn requirement(&mut self) -> Result<Requirement, String> {
        if self.eat("!") {
            let key = self.key()?;
            return Ok(Requirement { key, operator: Operator::DoesNotExist, values: Vec::new() });
        }
        let key = self.key()?;
        let (operator, values) = if self.rest.is_empty() || self.rest.starts_with(',') {
            (Operator::Exists, Vec::new())
        } else if self.eat("!=") {
            (Operator::NotIn, vec![self.value()?])
        } else if self.eat("==") || self.eat("=") {
            (Operator::In, vec![self.value()?])
        } else if self.eat(">") {
            (Operator::Gt, vec![self.integer()?.to_string()])
        } else if self.eat("<") {
            (Operator::Lt, vec![self.integer()?.to_string()])
        } else {
            match self.word() {
                "in" => (Operator::In, self.values()?),
                "notin" => (Operator::NotIn, self.values()?),
                other => return Err(format!("found '{other}', expected: in, notin, =, ==, !=, gt, lt")),
            }
        };
        Ok(Requirement { key, operator, values })
    }

    fn key(&mut self) -> Result<String, String> {
        let key = self.word();
        if !is_qualified_name(key) {
            return Err(format!("invalid label key {key:?}: must be a qualified name"));
        }
        Ok(key.to_owned())
    }

    fn value(&mut self) -> Result<String, String> {
        let value = self.word();
        if !is_label_value(value) {
            return Err(format!("invalid label value: {value:?}"));
        }
        Ok(value.to_owned())
    }

    fn integer(&mut self) -> Result<i64, String> {
        let word = self.word();
        word.parse()
            .map_err(|_| format!("for 'Gt', 'Lt' operators, the value must be an integer, found '{word}'"))
    }

    fn values(&mut self) -> Result<Vec<String>, String> {
        self.expect('(')?;
        let mut values = Vec::new();
        loop {
            values.push(self.value()?);
            if self.eat(")") {
                self.skip_space();
                return Ok(values);
            }
            self.expect(',')?;
        }
    }
}

/// A conjunction of equalities on fields. The empty selector matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSelector {
    terms: Vec<Term>,
}

/// A single comparison in a field selector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Term {
    /// Path of the field, such as `status.phase`.
    pub field: String,
    /// The value to compare the field with.
    pub value: String,
    /// `true` for `=`, and `false` for `!=`.
    pub equal: bool,
}

impl FieldSelector {
    /// Parses the text form, as in `kubectl --field-selector`. Values may escape `\`, `,` and `=`.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(Invalid(format!("selector is longer than {TEXT_BYTES_MAX} bytes")));
        }
        let invalid = |part: &str| Invalid(format!("invalid selector: '{text}'; can't understand '{part}'"));
        let parts = split_unescaped(text).into_iter().filter(|part| !part.is_empty());
        let terms = parts.map(|part| field_term(part).ok_or_else(|| invalid(part)));
        Ok(Self { terms: terms.collect::<Result<_, _>>()? })
    }

    /// Whether the selector has no terms and therefore matches everything.
    pub fn is_empty(&self) -> bool {
        self.terms.is_empty()
    }

    /// The comparisons.
    pub fn terms(&self) -> &[Term] {
        &self.terms
    }

    /// Renames the fields for which `name` returns a replacement.
    pub fn renamed(mut self, name: impl Fn(&str) -> Option<String>) -> Self {
        for term in &mut self.terms {
            if let Some(other) = name(&term.field) {
                term.field = other;
            }
        }
        self
    }

    /// Returns the value that `field` must equal, if any, so that the caller can use an index.
    pub fn required(&self, field: &str) -> Option<&str> {
        self.terms.iter().find(|t| t.equal && t.field == field).map(|t| t.value.as_str())
    }

    /// Whether the fields satisfy every term. `get` looks up a field and returns an empty string if it is
    /// missing.
    pub fn matches_with<'a>(&self, get: impl Fn(&str) -> &'a str) -> bool {
        self.terms.iter().all(|t| (get(&t.field) == t.value) == t.equal)
    }
}

fn split_unescaped(text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let (mut start, mut escaped) = (0, false);
    for (at, c) in text.char_indices() {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            ',' => {
                parts.push(&text[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    parts.push(&text[start..]);
    parts
}

fn field_term(part: &str) -> Option<Term> {
    let at = part.find(['=', '!'])?;
    let (field, operator) = part.split_at(at);
    let (value, equal) = if let Some(value) = operator.strip_prefix("!=") {
        (value, false)
    } else if let Some(value) = operator.strip_prefix("==") {
        (value, true)
    } else {
        (operator.strip_prefix('=')?, true)
    };
    let mut unescaped = String::with_capacity(value.len());
    let mut chars = value.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => unescaped.push(chars.next().filter(|c| matches!(c, '\\' | ',' | '='))?),
            '=' => return None,
            c => unescaped.push(c),
        }
    }
    Some(Term { field: field.to_owned(), value: unescaped, equal })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn matches(selector: &str, labels: &[(&str, &str)]) -> bool {
        let mut labels: Vec<_> = labels.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        labels.sort();
        LabelSelector::parse(selector).unwrap().matches(&labels)
    }

    #[test]
    fn every_operator_of_a_label_selector_selects() {
        let web = [("app", "web"), ("tier", "front"), ("n", "5")];
        for selector in [
            "",
            "app=web",
            "app==web",
            "app!=db",
            "app in (db, web)",
            "app notin (db)",
            "tier",
            "!gone",
            "n>4",
            "n<6",
            "app=web,tier in (front),!x",
            "absent!=x",
            "app.kubernetes.io/name notin (x)",
            " app = web ",
        ] {
            assert!(matches(selector, &web), "{selector:?}");
        }
        for selector in
            ["app=db", "app!=web", "app notin (web,db)", "!tier", "gone", "n>5", "app=web,x=y", "app="]
        {
            assert!(!matches(selector, &web), "{selector:?}");
        }
    }

    #[test]
    fn invalid_selectors_are_rejected() {
        for text in [
            "app=web,", "=x", "a in", "a in (", "a in (b", "a ~ b", "a>b", "-a=b", "a=b=c", "a/b/c=d",
            "a=b c",
        ] {
            assert!(LabelSelector::parse(text).is_err(), "{text:?}");
        }
        for text in ["status.phase", "a=b=c", "a~b", "a=\\x"] {
            assert!(FieldSelector::parse(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn structured_selectors_equal_their_text() {
        let object = json!({"matchLabels": {"app": "web"}, "matchExpressions": [
            {"key": "tier", "operator": "NotIn", "values": ["back"]}, {"key": "old", "operator": "DoesNotExist"}]});
        let selector = LabelSelector::from_object(&object).unwrap();
        assert!(selector.matches_value(&json!({"app": "web", "tier": "front"})));
        assert!(!selector.matches_value(&json!({"app": "web", "tier": "back"})));
        assert!(!selector.matches_value(&json!({"app": "web", "old": ""})));
        assert!(!selector.matches_value(&Value::Null));
        let bad = json!({"matchExpressions": [{"key": "a", "operator": "Sometimes"}]});
        assert!(LabelSelector::from_object(&bad).is_err());
    }

    #[test]
    fn field_selectors_compare_and_unescape() {
        let selector = FieldSelector::parse("status.phase!=Running,metadata.name=a\\,b").unwrap();
        let get = |field: &str| if field == "metadata.name" { "a,b" } else { "Pending" };
        assert!(selector.matches_with(get));
        assert_eq!(selector.required("metadata.name"), Some("a,b"));
        assert_eq!(selector.required("status.phase"), None);
    }

    #[test]
    fn the_text_form_has_every_requirement() {
        let selector = json!({"matchLabels": {"a": "1"}, "matchExpressions": [
            {"key": "b", "operator": "In", "values": ["1", "2"]}, {"key": "c", "operator": "NotIn", "values": ["3"]},
            {"key": "d", "operator": "Exists"}, {"key": "e", "operator": "DoesNotExist"}]});
        assert_eq!(selector_text(&selector), "a=1,b in (1,2),c notin (3),d,!e");
    }
}
