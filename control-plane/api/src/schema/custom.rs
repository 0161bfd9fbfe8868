//! Compiles a custom resource's OpenAPI schema into a separate schema table.

use serde_json::{Map, Value};

use super::builder::{Builder, object};
use super::limits::{CUSTOM_DEPTH_MAX, CUSTOM_TYPES_MAX};
use super::shape::{Field, Format, GoField, ListKind, NullElement, PatchStrategy, Shape};
use super::table::{Doc, Docs, Table, TypeId};
use crate::GroupVersionKind;

/// An error compiling a CRD schema.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{path}: {what}")]
pub struct SchemaError {
    /// The location in the schema, such as `properties[spec]`.
    pub path: String,
    /// The error message.
    pub what: String,
    /// The offending value, if any.
    pub value: String,
}

const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";

impl Table {
    /// Compiles the `openAPIV3Schema` of one CRD version. `apiVersion`, `kind` and `metadata` always get
    /// their standard definitions.
    pub fn custom(gvk: &GroupVersionKind, schema: &Value) -> Result<Self, SchemaError> {
        let mut compiler = Compiler { builder: Builder::default(), docs: vec![String::new()] };
        let root = compiler.compile(schema, false, &mut Vec::new())?;
        let doc = compiler.doc(schema);
        let domain: Vec<&str> = gvk.group.rsplit('.').collect();
        let name = format!("{}.{}.{}", domain.join("."), gvk.version, gvk.kind);
        let preserve = preserves_unknown(schema);
        let mut fields = compiler.builder.take_fields(root);
        fields.retain(|f| !is_standard_field(&f.name));
        fields.append(&mut compiler.common_fields());
        let id = compiler.builder.declare(&name, doc, object(preserve, false));
        compiler.builder.set_fields(id, fields);
        compiler.builder.kind(gvk.clone(), id);
        Ok(compiler.builder.finish(Docs::Plain(compiler.docs), Some(schema.to_string().into())))
    }
}

struct Compiler {
    builder: Builder,
    docs: Vec<String>,
}

impl Compiler {
    fn common_fields(&mut self) -> Vec<Field> {
        let builtin = Table::builtin();
        let meta = builtin.by_name(OBJECT_META).expect("the built-in table has ObjectMeta");
        let meta = self.builder.import(builtin, meta);
        let text = self.builder.anonymous(super::builder::string());
        vec![plain_field("apiVersion", text), plain_field("kind", text), plain_field("metadata", meta)]
    }

    /// Returns the standard fields with the defaults that an embedded resource's `properties` give them.
    fn embedded_fields(&mut self, properties: &Value) -> Vec<Field> {
        let mut fields = self.common_fields();
        for field in &mut fields {
            let property = &properties[&field.name];
            field.default = property.get("default").cloned();
            if field.name == "metadata" {
                field.default.iter_mut().for_each(prune_metadata);
                if property["properties"].is_object() {
                    field.ty = self.embedded_metadata(field.ty, &property["properties"]);
                }
            }
        }
        fields
    }

    /// Returns a copy of the metadata type with the defaults of `properties`, including those of single
    /// labels and annotations.
    fn embedded_metadata(&mut self, ty: TypeId, properties: &Value) -> TypeId {
        let labels = self.defaulted_entries(&properties["labels"]);
        let annotations = self.defaulted_entries(&properties["annotations"]);
        self.builder.with_fields(ty, |field| {
            field.default = properties[&field.name].get("default").cloned();
            field.ty = match field.name.as_str() {
                "labels" => labels.unwrap_or(field.ty),
                "annotations" => annotations.unwrap_or(field.ty),
                _ => field.ty,
            };
        })
    }

    /// Returns an open type whose string fields are the schema's properties with defaults, if it has any.
    fn defaulted_entries(&mut self, schema: &Value) -> Option<TypeId> {
        let properties = schema["properties"].as_object()?;
        let text = self.builder.anonymous(super::builder::string());
        let field = |(name, property): (&String, &Value)| {
            Some(Field { default: Some(property.get("default")?.clone()), ..plain_field(name, text) })
        };
        let mut fields: Vec<Field> = properties.iter().filter_map(field).collect();
        if fields.is_empty() {
            return None;
        }
        fields.sort_by(|a, b| a.name.cmp(&b.name));
        Some(self.builder.anonymous(Shape::Object { fields, preserve_unknown: true, atomic: false }))
    }

    /// `in_open_list` is set for the items of a list that preserves unknown fields, which then do so too.
    fn compile(
        &mut self,
        schema: &Value,
        in_open_list: bool,
        path: &mut Vec<String>,
    ) -> Result<TypeId, SchemaError> {
        if self.builder.len() >= CUSTOM_TYPES_MAX || path.len() >= CUSTOM_DEPTH_MAX {
            return Err(SchemaError::at(path, "the schema is too large"));
        }
        let shape = self.shape(schema, in_open_list || preserves_unknown(schema), path)?;
        let null_element = match schema.get("default") {
            _ if schema["nullable"] == true => NullElement::Kept,
            Some(default) if is_element(path) => {
                NullElement::Defaulted(default_at(path, schema, default, in_open_list))
            }
            _ => NullElement::Pruned,
        };
        Ok(self.builder.element(shape, null_element))
    }

    fn shape(&mut self, schema: &Value, is_open: bool, path: &mut Vec<String>) -> Result<Shape, SchemaError> {
        if schema["x-kubernetes-int-or-string"] == true {
            return Ok(Shape::IntOrString);
        }
        // Without a type, any value is allowed, but declared fields are still pruned and defaulted.
        let implied = [("properties", "object"), ("additionalProperties", "object"), ("items", "array")];
        let implied = implied.into_iter().find(|(key, _)| is_open && schema[*key].is_object());
        Ok(match schema["type"].as_str().or(implied.map(|(_, of)| of)) {
            Some("object") => self.object(schema, is_open, path)?,
            Some("array") => {
                path.push("items".into());
                let item = self.compile(&schema["items"], is_open, path)?;
                path.pop();
                Shape::List { item, kind: list_kind(schema) }
            }
            Some("string") if schema["format"] == "byte" => Shape::Bytes,
            Some("string") => Shape::String {
                format: schema["format"].as_str().map(|f| Format::Other(f.to_owned())),
                enum_values: texts(&schema["enum"]),
            },
            Some("integer") => Shape::Integer { bits: if schema["format"] == "int32" { 32 } else { 64 } },
            Some("number") => Shape::Number,
            Some("boolean") => Shape::Boolean,
            Some(other) => return Err(SchemaError::at(path, &format!("unknown type {other:?}"))),
            None if preserves_unknown(schema) => Shape::Any,
            None => return Err(SchemaError::at(path, "type is required")),
        })
    }

    fn object(
        &mut self,
        schema: &Value,
        is_open: bool,
        path: &mut Vec<String>,
    ) -> Result<Shape, SchemaError> {
        let atomic = schema["x-kubernetes-map-type"] == "atomic";
        if let Some(value @ Value::Object(_)) = schema.get("additionalProperties") {
            path.push("additionalProperties".into());
            let value = self.compile(value, false, path)?;
            path.pop();
            return Ok(Shape::Map { value, atomic });
        }
        // With `additionalProperties: false`, unknown fields are kept so that validation rejects them.
        let open = is_open || schema["additionalProperties"].is_boolean();
        let required = texts(&schema["required"]);
        // An embedded resource has the standard `apiVersion`, `kind` and `metadata` fields.
        let is_embedded = schema["x-kubernetes-embedded-resource"] == true;
        let mut fields = if is_embedded { self.embedded_fields(&schema["properties"]) } else { Vec::new() };
        for (name, property) in schema["properties"].as_object().unwrap_or(&Map::new()) {
            path.push(format!("properties[{name}]"));
            let ty = self.compile(property, false, path)?;
            path.pop();
            if is_embedded && is_standard_field(name) {
                continue;
            }
            fields.push(Field {
                doc: self.doc(property),
                required: required.contains(name),
                nullable: property["nullable"] == true,
                default: property.get("default").map(|default| default_at(path, property, default, false)),
                ..plain_field(name, ty)
            });
        }
        fields.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(Shape::Object { fields, preserve_unknown: open, atomic })
    }

    fn doc(&mut self, schema: &Value) -> Doc {
        let Some(text) = schema["description"].as_str() else { return Doc::default() };
        self.docs.push(text.to_owned());
        Doc(u32::try_from(self.docs.len() - 1).expect("descriptions are bounded by the number of types"))
    }
}

impl SchemaError {
    /// Creates an error at `path`.
    pub(super) fn at(path: &[String], what: &str) -> Self {
        Self { path: path.join("."), what: what.to_owned(), value: String::new() }
    }
}

/// Returns the default to apply. Below a map, its unknown fields are dropped. Elsewhere they are kept, because
/// they make the CRD invalid.
fn default_at(path: &[String], schema: &Value, default: &Value, in_open_list: bool) -> Value {
    let mut default = pruned(schema, default);
    if path.iter().any(|step| step == "additionalProperties") {
        drop_unknown(schema, &mut default, in_open_list);
    }
    default
}

fn drop_unknown(schema: &Value, value: &mut Value, in_open_list: bool) {
    let is_open = in_open_list || preserves_unknown(schema) || schema["additionalProperties"].is_boolean();
    match value {
        Value::Array(items) => {
            items.iter_mut().for_each(|item| drop_unknown(&schema["items"], item, is_open))
        }
        Value::Object(fields) => fields.retain(|name, value| {
            if schema["x-kubernetes-embedded-resource"] == true && is_standard_field(name) {
                return true;
            }
            let of = schema["properties"].get(name).unwrap_or(&schema["additionalProperties"]);
            if of.is_object() {
                drop_unknown(of, value, false);
            }
            of.is_object() || is_open
        }),
        _ => {}
    }
}

/// Returns a canonical default, without the unknown metadata fields of the resources that it embeds.
fn pruned(schema: &Value, default: &Value) -> Value {
    match default {
        Value::Array(items) => items.iter().map(|item| pruned(&schema["items"], item)).collect(),
        Value::Object(fields) => {
            let field = |(name, value): (&String, &Value)| {
                let of = schema["properties"].get(name).unwrap_or(&schema["additionalProperties"]);
                let mut value = pruned(of, value);
                if name == "metadata" && schema["x-kubernetes-embedded-resource"] == true {
                    prune_metadata(&mut value);
                }
                (name.clone(), value)
            };
            fields.iter().map(field).collect()
        }
        _ => {
            let mut scalar = default.clone();
            super::scalar::drop_zero_fractions(&mut scalar);
            scalar
        }
    }
}

fn prune_metadata(metadata: &mut Value) {
    let builtin = Table::builtin();
    let ty = builtin.by_name(OBJECT_META).expect("the built-in table has ObjectMeta");
    // A wrong type is reported when an object that has this default is next written.
    _ = super::check(builtin, ty, metadata, true);
}

fn is_element(path: &[String]) -> bool {
    path.last().is_some_and(|last| last == "items" || last == "additionalProperties")
}

/// Whether this is a standard field that a schema cannot redefine.
fn is_standard_field(field: &str) -> bool {
    matches!(field, "apiVersion" | "kind" | "metadata")
}

fn plain_field(name: &str, ty: TypeId) -> Field {
    Field {
        name: name.to_owned(),
        ty,
        doc: Doc::default(),
        required: false,
        nullable: false,
        default: None,
        rules: Vec::new(),
        patch: PatchStrategy::default(),
        go: GoField { pointer: true, omit_empty: true, ..GoField::default() },
        proto: Vec::new(),
    }
}

fn preserves_unknown(schema: &Value) -> bool {
    schema["x-kubernetes-preserve-unknown-fields"] == true
}

pub(super) fn texts(list: &Value) -> Vec<String> {
    list.as_array().into_iter().flatten().filter_map(|v| v.as_str().map(str::to_owned)).collect()
}

pub(super) fn list_kind(schema: &Value) -> ListKind {
    match schema["x-kubernetes-list-type"].as_str() {
        Some("set") => ListKind::Set,
        Some("map") => ListKind::Map { keys: texts(&schema["x-kubernetes-list-map-keys"]) },
        _ => ListKind::Atomic,
    }
}
