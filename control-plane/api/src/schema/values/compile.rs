//! Compiles a JSON schema into [`Node`]s.

use std::cell::RefCell;

use serde_json::Value;

use super::{Node, Type, Validator, formats};
use crate::pattern::Patterns;
use crate::schema::{
    custom::{SchemaError, list_kind, texts},
    limits::CUSTOM_DEPTH_MAX,
};

impl Validator {
    /// Compiles an `openAPIV3Schema`.
    pub fn new(schema: &Value) -> Result<Self, SchemaError> {
        Self::compile(schema, Patterns::new(false))
    }

    /// Like [`new`](Self::new), for a CRD that was already accepted. The cost of its patterns is not limited.
    pub fn of_stored(schema: &Value) -> Result<Self, SchemaError> {
        Self::compile(schema, Patterns::new(true))
    }

    fn compile(schema: &Value, patterns: Patterns) -> Result<Self, SchemaError> {
        let root = node(schema, &mut Vec::new(), &RefCell::new(patterns))?;
        Ok(Self { root })
    }
}

fn node(schema: &Value, path: &mut Vec<String>, patterns: &RefCell<Patterns>) -> Result<Node, SchemaError> {
    if path.len() >= CUSTOM_DEPTH_MAX {
        return Err(SchemaError::at(path, "the schema is nested too deeply"));
    }
    let number = |key: &str| schema[key].as_f64();
    let count = |key: &str| schema[key].as_i64();
    let flag = |key: &str| schema[key] == true;
    let types = types(schema);
    let format = schema["format"].as_str().filter(|format| match types.as_slice() {
        [Type::Integer] => *format == "int32",
        [Type::Number] => *format == "float",
        _ => formats::is_known(format),
    });
    let pattern = schema["pattern"].as_str().filter(|pattern| !pattern.is_empty());
    let compile = |text: &str| match patterns.borrow_mut().compile(text) {
        Ok(compiled) => Ok((text.to_owned(), compiled)),
        Err(why) => {
            let mut fault =
                SchemaError::at(path, &format!("must be a valid regular expression, but isn't: {why}"));
            fault.path.push_str(if path.is_empty() { "pattern" } else { ".pattern" });
            fault.value = text.into();
            Err(fault)
        }
    };
    let pattern = pattern.map(compile).transpose()?;
    let mut properties = Vec::new();
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        properties.push((name.clone(), inner(property, &format!("properties[{name}]"), path, patterns)?));
    }
    properties.sort_by(|(a, _), (b, _)| a.cmp(b));
    let single = |key: &str, path: &mut Vec<String>| match &schema[key] {
        of @ Value::Object(_) => Ok(Some(Box::new(inner(of, key, path, patterns)?))),
        _ => Ok(None),
    };
    let several = |key: &str, path: &mut Vec<String>| -> Result<Vec<Node>, SchemaError> {
        let all = schema[key].as_array().into_iter().flatten().enumerate();
        all.map(|(at, of)| inner(of, &format!("{key}[{at}]"), path, patterns)).collect()
    };
    Ok(Node {
        nullable: flag("nullable"),
        format: format.map(str::to_owned),
        pattern,
        min_length: count("minLength"),
        max_length: count("maxLength"),
        minimum: number("minimum"),
        exclusive_minimum: flag("exclusiveMinimum"),
        maximum: number("maximum"),
        exclusive_maximum: flag("exclusiveMaximum"),
        multiple_of: number("multipleOf"),
        min_items: count("minItems"),
        max_items: count("maxItems"),
        min_properties: count("minProperties"),
        max_properties: count("maxProperties"),
        one_of_values: schema["enum"].as_array().cloned().unwrap_or_default(),
        required: texts(&schema["required"]),
        properties,
        additional: single("additionalProperties", path)?,
        is_closed: schema["additionalProperties"] == false,
        items: single("items", path)?,
        all_of: several("allOf", path)?,
        any_of: several("anyOf", path)?,
        one_of: several("oneOf", path)?,
        not: single("not", path)?,
        list: schema["x-kubernetes-list-type"].is_string().then(|| list_kind(schema)),
        embedded: flag("x-kubernetes-embedded-resource"),
        types,
    })
}

fn inner(
    schema: &Value,
    name: &str,
    path: &mut Vec<String>,
    patterns: &RefCell<Patterns>,
) -> Result<Node, SchemaError> {
    path.push(name.to_owned());
    let node = node(schema, path, patterns);
    path.pop();
    node
}

fn types(schema: &Value) -> Vec<Type> {
    if schema["x-kubernetes-int-or-string"] == true {
        return vec![Type::Integer, Type::String];
    }
    let named = match schema["type"].as_str() {
        Some("object") => Type::Object,
        Some("array") => Type::Array,
        Some("string") => Type::String,
        Some("integer") => Type::Integer,
        Some("number") => Type::Number,
        Some("boolean") => Type::Boolean,
        _ => return Vec::new(),
    };
    vec![named]
}
