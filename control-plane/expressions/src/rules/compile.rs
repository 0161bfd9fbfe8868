//! Compiles the validation rules of a schema and collects all errors.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::status::{Cause, CauseType};
use serde_json::{Value as Json, json};

use super::cost::{self, Total};
use super::{Node, Rule, field_path};
use crate::limits::SCHEMA_DEPTH_MAX;
use crate::types::{Form, Schema};
use crate::{CompileError, Environment, Expression, Type};

const ROOT: &str = "openAPIV3Schema";
const REASONS: [&str; 4] =
    ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];

/// Compiles a schema's validation rules, and returns them with all errors. `stored` means that the CRD was
/// already accepted, in which case the rules are compiled despite errors.
pub(super) fn compile(schema: &Json, stored: bool) -> (Node, Vec<Cause>) {
    let mut compiler = Compiler { stored, ..Compiler::default() };
    let of = Arc::new(Schema::structural(schema, true));
    let place = SchemaPosition {
        path: ROOT.to_owned(),
        cardinality: Some(1),
        uncorrelatable: None,
        counts: true,
        is_below_rules: false,
        depth: 0,
    };
    let node = compiler.visit(schema, schema, &of, &place);
    let Compiler { mut schema_faults, faults, total, .. } = compiler;
    schema_faults.extend(faults);
    schema_faults.extend(total.faults(ROOT));
    (node, schema_faults)
}

#[derive(Default)]
struct Compiler {
    stored: bool,
    /// Errors in rule definitions that are found without compiling the CEL expression. Rules on the affected
    /// schema node and its ancestors are not compiled, because their errors would be misleading.
    schema_faults: Vec<Cause>,
    faults: Vec<Cause>,
    total: Total,
}

/// The position of a node in the schema.
#[derive(Clone)]
struct SchemaPosition {
    path: String,
    /// The maximum occurrences of this node in one object, if bounded.
    cardinality: Option<u64>,
    /// The path of an ancestor list whose elements cannot be correlated with the old object.
    uncorrelatable: Option<String>,
    /// Whether the errors and costs of rules at this position can make the CRD invalid. False inside `allOf`,
    /// whose rules take effect only when an object is written.
    counts: bool,
    /// Whether an ancestor has rules.
    is_below_rules: bool,
    depth: usize,
}

impl SchemaPosition {
    fn child(&self, schema: &Json, path: String) -> Self {
        Self {
            path,
            cardinality: cost::child_cardinality(self.cardinality, schema),
            is_below_rules: self.is_below_rules || schema["x-kubernetes-validations"][0].is_object(),
            depth: self.depth + 1,
            ..self.clone()
        }
    }
}

impl Compiler {
    /// Compiles the rules in `validation` for the values that `node` describes. The two differ only inside
    /// `allOf`.
    fn visit(
        &mut self,
        validation: &Json,
        node: &Json,
        schema: &Arc<Schema>,
        place: &SchemaPosition,
    ) -> Node {
        let before = self.schema_faults.len();
        let mut compiled = Node {
            schema: schema.clone(),
            kind: node["type"].as_str().unwrap_or_default().to_owned(),
            rules: Vec::new(),
            is_untyped: false,
            inner: None,
            fields: BTreeMap::new(),
            all_of: Vec::new(),
        };
        if place.depth > SCHEMA_DEPTH_MAX {
            return compiled;
        }
        compiled.inner = self.inner(validation, node, schema, place);
        compiled.fields = self.fields(validation, node, schema, place);
        for (at, part) in validation["allOf"].as_array().into_iter().flatten().enumerate() {
            let path = format!("{}.allOf[{at}]", place.path);
            let place = SchemaPosition { path, counts: false, depth: place.depth + 1, ..place.clone() };
            let part = self.visit(part, node, schema, &place);
            compiled.all_of.extend(Some(part).filter(|part| !part.is_empty()));
        }
        let rules = validation["x-kubernetes-validations"].as_array().map_or(&[][..], Vec::as_slice);
        for (at, rule) in rules.iter().enumerate() {
            let path = format!("{}.x-kubernetes-validations[{at}]", place.path);
            self.schema_faults.extend(schema_faults(rule, &path, node));
        }
        if self.stored || self.schema_faults.len() == before {
            compiled.rules = self.rules(rules, node, schema, place);
        }
        compiled
    }

    fn inner(
        &mut self,
        validation: &Json,
        node: &Json,
        schema: &Schema,
        place: &SchemaPosition,
    ) -> Option<Box<Node>> {
        let (name, of) = match &schema.form {
            Form::List { items, .. } => ("items", items),
            Form::Map { values } => ("additionalProperties", values),
            _ if validation["items"].is_object() => {
                let of = Arc::new(Schema::structural(&node["items"], false));
                let below = place.child(node, format!("{}.items", place.path));
                let inner = self.visit(&validation["items"], &node["items"], &of, &below);
                return (!inner.rules.is_empty()).then(|| Box::new(Node { is_untyped: true, ..inner }));
            }
            _ => return None,
        };
        if !validation[name].is_object() {
            return None;
        }
        let mut below = place.child(node, format!("{}.{name}", place.path));
        if name == "items" && node["x-kubernetes-list-type"] != "map" {
            below.uncorrelatable.get_or_insert_with(|| place.path.clone());
        }
        let inner = self.visit(&validation[name], &node[name], of, &below);
        Some(Box::new(inner)).filter(|inner| !inner.is_empty())
    }

    fn fields(
        &mut self,
        validation: &Json,
        node: &Json,
        schema: &Schema,
        place: &SchemaPosition,
    ) -> BTreeMap<String, Node> {
        let mut fields = BTreeMap::new();
        let object = if let Form::Object(object) = &schema.form { Some(object) } else { None };
        for (name, property) in validation["properties"].as_object().into_iter().flatten() {
            let Some(declared) = node["properties"].get(name) else { continue };
            // The rules of a field that its parent's type omits must be valid, although they never run.
            let known = object.and_then(|object| object.original_field(name));
            let is_resource = declared["x-kubernetes-embedded-resource"] == true;
            let mut of = known.clone().unwrap_or_else(|| Arc::new(Schema::structural(declared, is_resource)));
            let below = place.child(node, format!("{}.properties[{name}]", place.path));
            // In a resource's type, `kind`, `apiVersion` and the names are unbounded. As upstream, their
            // declared bounds count only if no rule above them needs that type.
            if of.form == Form::Text && !below.is_below_rules {
                let own = Schema::structural(declared, false);
                if own.form == Form::Text {
                    of = Arc::new(own);
                }
            }
            let field = self.visit(property, declared, &of, &below);
            if known.is_some() && !field.is_empty() {
                fields.insert(name.clone(), field);
            }
        }
        fields
    }

    fn rules(
        &mut self,
        rules: &[Json],
        node: &Json,
        schema: &Arc<Schema>,
        place: &SchemaPosition,
    ) -> Vec<Rule> {
        if rules.is_empty() {
            return Vec::new();
        }
        if !schema.is_visible() {
            if place.counts {
                let path = format!("{}.x-kubernetes-validations", place.path);
                let message = "Internal error: internal error: failed to construct type information for \
                               x-kubernetes-validations rules: unable to convert structural schema to CEL declarations";
                let message = message.to_owned();
                self.faults.push(Cause { kind: CauseType::InternalError, message, field: path });
            }
            return Vec::new();
        }
        let of = Type::Schema(schema.clone());
        let environment = Environment::new().stored(self.stored).variable("self", of.clone());
        let plain = environment.clone().variable("oldSelf", of.clone());
        let optional = environment.variable("oldSelf", Type::optional(of.checked()));
        let compile = |(at, rule): (usize, &Json)| {
            let environment = if rule["optionalOldSelf"] == true { &optional } else { &plain };
            let path = format!("{}.x-kubernetes-validations[{at}]", place.path);
            self.rule(rule, &path, node, environment, place)
        };
        rules.iter().enumerate().map(compile).collect()
    }

    fn rule(
        &mut self,
        json: &Json,
        path: &str,
        node: &Json,
        environment: &Environment,
        place: &SchemaPosition,
    ) -> Rule {
        let text = |name: &str| json[name].as_str().unwrap_or_default().to_owned();
        let compiled = Expression::compile(&text("rule"), environment, &Type::Bool);
        let mut rule = Rule {
            text: text("rule"),
            message: text("message"),
            reason: text("reason"),
            field_path: field_path::normalize(&text("fieldPath"), node).unwrap_or_default(),
            optional_old: json["optionalOldSelf"] == true,
            compiled: compiled
                .map_err(|error| error_message(&error, "cel expression must evaluate to a bool", "")),
            message_expression: None,
        };
        let mut faults = Vec::new();
        if let Ok(expression) = &rule.compiled {
            let count = cost::cardinality(place.cardinality, schema_bytes(environment));
            let cost = expression.cost().saturating_mul(count);
            let path = format!("{path}.rule");
            faults.extend(cost::expression_error(&path, "estimated rule cost", cost));
            if place.counts {
                self.total.add(path, cost);
            }
        }
        if let Err(message) = &rule.compiled {
            faults.push(Cause::invalid(format!("{path}.rule"), &display(json), message));
        } else if !text("messageExpression").is_empty() {
            let at = format!("{path}.messageExpression");
            match Expression::compile(&text("messageExpression"), environment, &Type::String) {
                Ok(expression) => {
                    faults.extend(cost::expression_error(
                        &at,
                        "estimated messageExpression cost",
                        expression.cost(),
                    ));
                    if place.counts {
                        self.total.add(at, expression.cost());
                    }
                    rule.message_expression = Some((text("messageExpression"), expression));
                }
                Err(error) => {
                    let message = error_message(
                        &error,
                        "messageExpression must evaluate to a string",
                        "messageExpression ",
                    );
                    faults.push(Cause::invalid(at, &display(json), &message));
                }
            }
        }
        faults.extend(old_fault(&rule, json, path, place));
        if place.counts {
            self.faults.extend(faults);
        }
        rule
    }
}

/// Returns the minimum size in bytes of the JSON for the CEL variable `self`.
fn schema_bytes(environment: &Environment) -> u64 {
    match environment.variables.first() {
        Some((_, Type::Schema(schema))) => schema.bytes_min,
        _ => 1,
    }
}

/// Validates the use of `oldSelf`, which requires a value that can be correlated with the old object.
fn old_fault(rule: &Rule, json: &Json, path: &str, place: &SchemaPosition) -> Option<Cause> {
    if rule.reads_old() {
        let above = place.uncorrelatable.as_ref()?;
        let message =
            format!("oldSelf cannot be used on the uncorrelatable portion of the schema within {above}");
        return Some(Cause::invalid(format!("{path}.rule"), &json["rule"], &message));
    }
    let optional = json.get("optionalOldSelf").filter(|optional| !optional.is_null())?;
    let message = "may not be set if oldSelf is not used in rule";
    Some(Cause::invalid(format!("{path}.optionalOldSelf"), optional, message))
}

/// Formats a compile error like upstream. `wrong_type` is the message for a wrong result type.
fn error_message(error: &CompileError, wrong_type: &str, prefix: &str) -> String {
    match error {
        CompileError::ResultType { .. } => wrong_type.to_owned(),
        CompileError::Constant(what) if !prefix.is_empty() => format!("{prefix}instantiation failed: {what}"),
        other => format!("{prefix}{other}"),
    }
}

/// Renders a rule for error messages, with the field names of upstream's Go struct.
fn display(rule: &Json) -> Json {
    let text = |name: &str| rule[name].as_str().unwrap_or_default();
    let display = [
        ("Rule", json!(text("rule"))),
        ("Message", json!(text("message"))),
        ("MessageExpression", json!(text("messageExpression"))),
        ("Reason", rule["reason"].clone()),
        ("FieldPath", json!(text("fieldPath"))),
        ("OptionalOldSelf", rule["optionalOldSelf"].clone()),
    ];
    Json::Object(display.into_iter().map(|(name, value)| (name.to_owned(), value)).collect())
}

/// Returns the errors in a rule that can be found without compiling it.
fn schema_faults(rule: &Json, path: &str, node: &Json) -> Vec<Cause> {
    let text = |name: &str| rule[name].as_str().unwrap_or_default();
    let at = |name: &str| format!("{path}.{name}");
    let broken = |text: &str| text.contains(['\n', '\r']);
    let (trimmed, message) = (text("rule").trim(), text("message").trim());
    let mut faults = Vec::new();
    if trimmed.is_empty() {
        faults.push(Cause::required(at("rule"), "rule is not specified"));
    } else if !text("message").is_empty() && message.is_empty() {
        faults.push(Cause::invalid(at("message"), &rule["message"], "must be non-empty if specified"));
    } else if broken(message) {
        faults.push(Cause::invalid(at("message"), &rule["message"], "must not contain line breaks"));
    } else if broken(trimmed) && message.is_empty() {
        faults.push(Cause::required(at("message"), "message must be specified if rule contains line breaks"));
    }
    if !text("messageExpression").is_empty() && text("messageExpression").trim().is_empty() {
        let detail = "messageExpression must be non-empty if specified";
        faults.push(Cause::required(at("messageExpression"), detail));
    }
    if rule["reason"].as_str().is_some_and(|reason| !REASONS.contains(&reason)) {
        faults.push(Cause::not_supported(at("reason"), &rule["reason"], &REASONS));
    }
    let field_path = text("fieldPath");
    if !field_path.is_empty() {
        let fault = |detail| Cause::invalid(at("fieldPath"), &rule["fieldPath"], detail);
        faults.extend(field_path.trim().is_empty().then(|| fault("must be non-empty if specified")));
        faults.extend(broken(field_path).then(|| fault("must not contain line breaks")));
        faults
            .extend(field_path::normalize(field_path, node).is_none().then(|| fault("must be a valid path")));
    }
    faults
}
