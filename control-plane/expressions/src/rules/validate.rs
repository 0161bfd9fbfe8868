//! Applies rules to an object.

use api::schema::{CAUSES_MAX, reported_key};
use api::status::{Cause, CauseType};
use serde_json::{Value as Json, json};

use super::ratcheting::{Elements, EqualityCache, Pair};
use super::{Node, Outcome, Rule};
use crate::limits::MESSAGE_BYTES_MAX;
use crate::value::read;
use crate::{Bindings, Budget, EvaluationError, Expression};

pub(super) fn validate(root: &Node, new: &Json, old: Option<&Json>, budget: &mut Budget) -> Outcome {
    let mut run =
        Run { budget, compared: EqualityCache::default(), outcome: Outcome::default(), stopped: false };
    run.node(root, String::new(), new, old, Pair::root(new, old, &root.schema));
    run.outcome
}

struct Run<'b> {
    budget: &'b mut Budget,
    compared: EqualityCache,
    outcome: Outcome,
    /// Whether a cost limit was reached, after which no more rules run.
    stopped: bool,
}

/// The inputs for evaluating the rules of one node.
struct Values<'v> {
    path: &'v str,
    new: &'v Json,
    old: Option<&'v Json>,
    pair: Pair<'v>,
}

impl Run<'_> {
    fn node<'v>(
        &mut self,
        node: &'v Node,
        path: String,
        new: &'v Json,
        old: Option<&'v Json>,
        pair: Pair<'v>,
    ) {
        // Rules do not apply to null values.
        if new.is_null() || self.stopped || self.outcome.causes.len() >= CAUSES_MAX {
            return;
        }
        if node.is_untyped {
            let why =
                "rule compiler initialization error: failed to convert to declType for CEL validation rules";
            return self.outcome.causes.push(Cause::invalid(path, &json!(node.kind), why));
        }
        let old = old.filter(|old| !old.is_null());
        let values = Values { path: &path, new, old, pair };
        for rule in &node.rules {
            self.rule(node, rule, &values);
            if self.stopped {
                return;
            }
        }
        for part in &node.all_of {
            self.node(part, path.clone(), new, old, pair.compare_ancestor_only());
        }
        match new {
            Json::Array(list) => self.elements(node, &path, list, old, pair),
            Json::Object(map) => self.fields(node, &path, map, old, pair),
            _ => {}
        }
    }

    fn elements<'v>(
        &mut self,
        node: &'v Node,
        path: &str,
        list: &'v [Json],
        old: Option<&'v Json>,
        pair: Pair<'v>,
    ) {
        let Some(inner) = &node.inner else { return };
        let before = old.and_then(|old| Elements::of(old, &node.schema));
        for (at, element) in list.iter().enumerate() {
            let old = before.as_ref().and_then(|before| before.find(element));
            self.node(inner, format!("{path}[{at}]"), element, old, pair.element(element, old));
        }
    }

    fn fields<'v>(
        &mut self,
        node: &'v Node,
        path: &str,
        map: &'v serde_json::Map<String, Json>,
        old: Option<&'v Json>,
        pair: Pair<'v>,
    ) {
        if let Some(inner) = node.inner.as_ref().filter(|inner| !inner.is_untyped) {
            for (name, value) in map {
                let old = old.and_then(|old| old.get(name));
                self.node(inner, format!("{path}[{}]", reported_key(name)), value, old, pair.field(name));
            }
        }
        for (name, field) in &node.fields {
            if let Some(value) = map.get(name) {
                let old = old.and_then(|old| old.get(name));
                self.node(field, child(path, name), value, old, pair.field(name));
            }
        }
    }

    fn rule<'v>(&mut self, node: &'v Node, rule: &'v Rule, values: &Values<'v>) {
        let path = display(values.path);
        let invalid = |detail: &str| Cause::invalid(path, &json!(node.kind), detail);
        let expression = match &rule.compiled {
            Ok(expression) => expression,
            Err(fault) => return self.outcome.causes.push(invalid(&format!("rule compile error: {fault}"))),
        };
        let reads_old = rule.reads_old();
        if reads_old && values.old.is_none() && !rule.optional_old {
            return;
        }
        let bindings = bind(node, rule, values);
        match expression.evaluate(&bindings, self.budget) {
            Ok(result) if result.as_bool() == Some(true) => {}
            Ok(_) => self.report_violation(node, rule, values, &bindings),
            Err(error) => {
                let rule = rule.display();
                self.stopped = !matches!(error, EvaluationError::NoOverload | EvaluationError::Failed(_));
                self.outcome.causes.push(invalid(&match error {
                    EvaluationError::OutOfBudget => {
                        "validation failed due to running out of cost budget, no further validation rules will be run"
                            .to_owned()
                    }
                    EvaluationError::CostLimit => format!(
                        "'{error}': no further validation rules will be run due to call cost exceeds limit for rule: {rule}"
                    ),
                    EvaluationError::NoOverload => format!(
                        "'{error}': call arguments did not match a supported operator, function or macro signature for \
                         rule: {rule}"
                    ),
                    EvaluationError::Failed(what) => format!("{what} evaluating rule: {rule}"),
                }));
            }
        }
    }

    /// Reports a violated validation rule. If the update leaves the value unchanged, the violation is only a
    /// warning.
    fn report_violation<'v>(
        &mut self,
        node: &'v Node,
        rule: &'v Rule,
        values: &Values<'v>,
        bindings: &Bindings<'v>,
    ) {
        let path = if rule.field_path.is_empty() {
            display(values.path).to_owned()
        } else {
            child(values.path, &rule.field_path)
        };
        let message = match &rule.message_expression {
            None => Ok(None),
            Some((text, expression)) => self.message(text, expression, bindings),
        };
        let cause = match message {
            Err(fault) => {
                self.stopped = true;
                Cause::invalid(path, &json!(node.kind), &fault)
            }
            Ok(message) => {
                let detail = message.unwrap_or_else(|| match rule.message.trim() {
                    "" => format!("failed rule: {}", rule.text.trim()),
                    message => message.to_owned(),
                });
                cause(path, values.new, &detail, &rule.reason)
            }
        };
        if !rule.reads_old() && values.pair.is_unchanged(&self.compared) {
            self.outcome.warnings.push(format!("{}: {}", cause.field, cause.message));
        } else {
            self.outcome.causes.push(cause);
        }
    }

    /// Evaluates a `messageExpression`. Returns `None` if it yields no valid message, and an error if it
    /// exceeds a cost limit.
    fn message<'v>(
        &mut self,
        text: &str,
        expression: &'v Expression,
        bindings: &Bindings<'v>,
    ) -> Result<Option<String>, String> {
        match expression.evaluate(bindings, self.budget) {
            Ok(result) => {
                let message = result.as_str().unwrap_or_default().trim();
                let usable =
                    !message.is_empty() && message.len() <= MESSAGE_BYTES_MAX && !message.contains('\n');
                Ok(usable.then(|| message.to_owned()))
            }
            Err(EvaluationError::NoOverload | EvaluationError::Failed(_)) => Ok(None),
            Err(EvaluationError::OutOfBudget) => {
                Err("messageExpression evaluation failed due to running out of cost \
                                                      budget, no further validation rules will be run"
                    .to_owned())
            }
            Err(EvaluationError::CostLimit) => Err(format!(
                "no further validation rules will be run due to call cost exceeds limit for messageExpression: {text:?}"
            )),
        }
    }
}

fn bind<'v>(node: &'v Node, rule: &'v Rule, values: &Values<'v>) -> Bindings<'v> {
    let bindings = Bindings::new().json("self", values.new);
    if rule.optional_old {
        let old = values.old.and_then(|old| read(old, Some(&node.schema)).ok());
        return bindings.optional("oldSelf", old);
    }
    match values.old {
        Some(old) => bindings.json("oldSelf", old),
        None => bindings,
    }
}

/// Formats a path for errors. As upstream, the root is `<nil>`.
fn display(path: &str) -> &str {
    if path.is_empty() { "<nil>" } else { path }
}

fn child(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
}

fn cause(path: String, value: &Json, detail: &str, reason: &str) -> Cause {
    let composite = value.is_object() || value.is_array();
    match reason {
        "FieldValueForbidden" => Cause::forbidden(path, detail),
        "FieldValueRequired" => Cause::required(path, detail),
        "FieldValueDuplicate" if composite => {
            Cause { kind: CauseType::FieldValueDuplicate, message: "Duplicate value".to_owned(), field: path }
        }
        "FieldValueDuplicate" => Cause::duplicate(path, value),
        _ if composite => Cause {
            kind: CauseType::FieldValueInvalid,
            message: format!("Invalid value: {detail}"),
            field: path,
        },
        _ => Cause::invalid(path, value, detail),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::Rules;

    #[test]
    fn errors_below_a_long_key_are_bounded() {
        let items = json!({"type": "integer", "x-kubernetes-validations": [{"rule": "self > 1"}]});
        let list = json!({"type": "array", "items": items});
        let map = json!({"type": "object", "additionalProperties": list});
        let schema = json!({"type": "object", "properties": {"a": map}});
        let object = json!({"a": {"k".repeat(5_000): vec![1; 2 * CAUSES_MAX]}});
        let causes = Rules::of_stored(&schema).validate(&object, None, &mut Budget::new(Budget::OBJECT));
        assert_eq!(causes.len(), CAUSES_MAX);
        assert!(causes[0].field.len() < 1_000);
    }

    #[test]
    fn rules_on_the_items_of_an_object_reject_only_a_list() {
        let items = json!({"type": "integer", "x-kubernetes-validations": [{"rule": "self > 1"}]});
        let schema = json!({"type": "object", "properties": {"a": {"type": "object", "items": items}}});
        let rules = Rules::compile(&schema).unwrap();
        for (object, errors) in [(json!({"a": [2]}), 1), (json!({"a": {"b": 0}}), 0)] {
            assert_eq!(rules.validate(&object, None, &mut Budget::new(Budget::OBJECT)).len(), errors);
        }
    }
}
