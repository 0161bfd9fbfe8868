//! Types of a table as OpenAPI schemas, in the dialect of either version.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use super::version_2;
use crate::GroupVersionKind;
use crate::schema::{Field, Format, ListKind, Shape, Table, TypeId};

/// Says that an object may have fields which its schema does not name.
const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";

/// Which version of OpenAPI is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    /// Swagger 2.0: references stand alone, unions are strings.
    V2,
    /// 3.0: references are wrapped so that siblings count, unions are `oneOf`.
    V3,
}

impl Dialect {
    pub(super) fn reference(self, name: &str) -> String {
        match self {
            Self::V2 => format!("#/definitions/{name}"),
            Self::V3 => format!("#/components/schemas/{name}"),
        }
    }
}

/// Collects the schemas that a document needs: what is asked for, and all that refers to.
pub(super) struct Schemas {
    dialect: Dialect,
    done: BTreeMap<String, Value>,
    wanted: BTreeSet<String>,
}

impl Schemas {
    pub(super) fn new(dialect: Dialect) -> Self {
        Self { dialect, done: BTreeMap::new(), wanted: BTreeSet::new() }
    }

    /// The schema of a kind; its name, if the table has it.
    pub(super) fn add_kind(&mut self, table: &Table, gvk: &GroupVersionKind) -> Option<String> {
        let id = table.kind(gvk)?;
        Some(self.add(table, id))
    }

    /// The schema of a list of a custom kind, which no table has.
    pub(super) fn add_custom_list(&mut self, gvk: &GroupVersionKind, item: &str) -> String {
        let name = format!("{item}List");
        let meta = "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta";
        self.add_native(meta);
        let list_gvk = GroupVersionKind::new(&gvk.group, &gvk.version, &format!("{}List", gvk.kind));
        let schema = json!({
            "description": format!("{} is a list of {}", list_gvk.kind, gvk.kind),
            "type": "object",
            "required": ["items"],
            "properties": {
                "apiVersion": {"type": "string"},
                "kind": {"type": "string"},
                "metadata": self.reference(meta),
                "items": {"type": "array", "items": self.reference(item)},
            },
            "x-kubernetes-group-version-kind": [gvk_value(&list_gvk)],
        });
        self.done.insert(name.clone(), schema);
        name
    }

    /// A type of the built-in table, by name.
    pub(super) fn add_native(&mut self, name: &str) {
        if let Some(id) = Table::builtin().by_name(name) {
            self.add(Table::builtin(), id);
        }
    }

    /// The same, for an answer; none when there is no such type.
    pub(super) fn add_named(&mut self, name: &str) -> Option<String> {
        let id = Table::builtin().by_name(name)?;
        Some(self.add(Table::builtin(), id))
    }

    /// All schemas, by name.
    pub(super) fn finish(self) -> Map<String, Value> {
        self.done.into_iter().collect()
    }

    fn add(&mut self, table: &Table, id: TypeId) -> String {
        let name = table.get(id).name.clone();
        self.add_one(table, id);
        // What a custom table calls native is described, with words, in the built-in one.
        while let Some(wanted) = self.wanted.pop_first() {
            let is_native = table.is_custom() && Table::builtin().by_name(&wanted).is_some();
            let from = if is_native { Table::builtin() } else { table };
            if let Some(id) = from.by_name(&wanted) {
                self.add_one(from, id);
            }
        }
        name
    }

    fn add_one(&mut self, table: &Table, id: TypeId) {
        let definition = table.get(id);
        if self.done.contains_key(&definition.name) {
            return;
        }
        let mut schema = match self.declared(table, id) {
            Some(declared) => declared,
            None => self.definition(table, id),
        };
        if self.is_plain(table) && schema.remove(PRESERVE).is_some() {
            // Not even what every object has: kubectl would take it for all that there may be.
            schema = object(json!({"type": "object"}));
        }
        set_text(&mut schema, "description", table.doc(definition.doc));
        let kinds: Vec<Value> =
            table.kinds().filter(|(_, of)| *of == id).map(|(gvk, _)| gvk_value(gvk)).collect();
        if !kinds.is_empty() {
            schema.insert("x-kubernetes-group-version-kind".into(), Value::Array(kinds));
        }
        self.done.insert(definition.name.clone(), Value::Object(schema));
    }

    /// The schema of a custom resource as its author wrote it, with what every object has.
    fn declared(&mut self, table: &Table, id: TypeId) -> Option<Map<String, Value>> {
        let is_kind = table.kinds().any(|(_, of)| of == id);
        let published = table.published().filter(|_| is_kind)?;
        let Ok(Value::Object(mut schema)) = serde_json::from_str(published) else { return None };
        if self.dialect == Dialect::V2 {
            if schema.get("x-kubernetes-preserve-unknown-fields") == Some(&Value::Bool(true)) {
                // A client that is told of some fields refuses the others.
                return Some(object(json!({"type": "object"})));
            }
            version_2::simplify(&mut schema);
        }
        // They are described in the words of a built-in kind, as `kubectl explain` shows them upstream.
        let builtin = Table::builtin();
        let model = builtin.get(builtin.by_name("io.k8s.api.core.v1.ConfigMap")?);
        let Shape::Object { fields, .. } = &model.shape else { return None };
        let properties = schema.entry("properties").or_insert_with(|| json!({}));
        for field in fields.iter().filter(|f| matches!(f.name.as_str(), "apiVersion" | "kind" | "metadata")) {
            properties[&field.name] = self.field(builtin, field);
        }
        Some(schema)
    }

    /// Whether this is for kubectl's check of custom resources, which takes the fields it is told for all there are.
    fn is_plain(&self, table: &Table) -> bool {
        self.dialect == Dialect::V2 && table.is_custom()
    }

    /// A type in full.
    fn definition(&mut self, table: &Table, id: TypeId) -> Map<String, Value> {
        let definition = table.get(id);
        match &definition.shape {
            Shape::Object { fields, preserve_unknown, atomic } => {
                self.object(table, fields, *preserve_unknown, *atomic)
            }
            Shape::Map { value, atomic } => {
                let mut schema =
                    object(json!({"type": "object", "additionalProperties": self.inner(table, *value)}));
                if *atomic {
                    schema.insert("x-kubernetes-map-type".into(), "atomic".into());
                }
                schema
            }
            Shape::List { item, kind } => {
                let mut schema = object(json!({"type": "array", "items": self.inner(table, *item)}));
                list_kind(&mut schema, kind, table.is_custom());
                schema
            }
            shape => self.scalar(shape, &definition.name),
        }
    }

    fn object(
        &mut self,
        table: &Table,
        fields: &[Field],
        preserve: bool,
        atomic: bool,
    ) -> Map<String, Value> {
        if preserve && self.is_plain(table) {
            return object(json!({ PRESERVE: true }));
        }
        let mut schema = object(json!({"type": "object"}));
        let properties: Map<String, Value> =
            fields.iter().map(|field| (field.name.clone(), self.field(table, field))).collect();
        if !properties.is_empty() {
            schema.insert("properties".into(), Value::Object(properties));
        }
        let is_required = |field: &&Field| field.required && !(field.nullable && self.is_plain(table));
        let required: Vec<&str> = fields.iter().filter(is_required).map(|f| f.name.as_str()).collect();
        if !required.is_empty() {
            schema.insert("required".into(), json!(required));
        }
        if atomic {
            schema.insert("x-kubernetes-map-type".into(), "atomic".into());
        }
        if preserve {
            schema.insert(PRESERVE.into(), true.into());
        }
        schema
    }

    fn field(&mut self, table: &Table, field: &Field) -> Value {
        let mut schema = object(self.inner(table, field.ty));
        set_text(&mut schema, "description", table.doc(field.doc));
        if let Some(default) = &field.default {
            schema.insert("default".into(), default.clone());
        }
        if field.nullable && self.is_plain(table) {
            // It has no word for null, so that anything goes.
            schema.retain(|key, _| !matches!(key.as_str(), "type" | "items" | "properties"));
        } else if field.nullable {
            let key = if self.dialect == Dialect::V3 { "nullable" } else { "x-nullable" };
            schema.insert(key.into(), true.into());
        }
        let patch = &field.patch;
        let words = [(patch.merge, "merge"), (patch.replace, "replace"), (patch.retain_keys, "retainKeys")];
        let words: Vec<&str> = words.iter().filter(|(set, _)| *set).map(|(_, word)| *word).collect();
        set_text(&mut schema, "x-kubernetes-patch-strategy", &words.join(","));
        set_text(&mut schema, "x-kubernetes-patch-merge-key", patch.merge_key.as_deref().unwrap_or(""));
        Value::Object(schema)
    }

    /// A type where it is used: named ones by reference.
    fn inner(&mut self, table: &Table, id: TypeId) -> Value {
        let definition = table.get(id);
        if definition.name.is_empty() {
            return Value::Object(self.definition(table, id));
        }
        self.wanted.insert(definition.name.clone());
        self.reference(&definition.name)
    }

    fn reference(&self, name: &str) -> Value {
        let target = self.dialect.reference(name);
        match self.dialect {
            Dialect::V2 => json!({ "$ref": target }),
            Dialect::V3 => json!({"allOf": [{ "$ref": target }]}),
        }
    }

    fn scalar(&self, shape: &Shape, name: &str) -> Map<String, Value> {
        let v3 = self.dialect == Dialect::V3;
        object(match shape {
            Shape::String { format, enum_values } => {
                let mut schema = object(json!({"type": "string"}));
                match format {
                    Some(Format::Time | Format::MicroTime) => set_text(&mut schema, "format", "date-time"),
                    Some(Format::Other(format)) => set_text(&mut schema, "format", format),
                    None => {}
                }
                // Upstream publishes enums in v3 only.
                if v3 && !enum_values.is_empty() {
                    schema.insert("enum".into(), json!(enum_values));
                }
                return schema;
            }
            Shape::Integer { bits } => json!({"type": "integer", "format": format!("int{bits}")}),
            Shape::Number => json!({"type": "number", "format": "double"}),
            Shape::Boolean => json!({"type": "boolean"}),
            Shape::Bytes => json!({"type": "string", "format": "byte"}),
            Shape::IntOrString if v3 => {
                json!({"format": "int-or-string", "oneOf": [{"type": "integer"}, {"type": "string"}]})
            }
            Shape::IntOrString => json!({"type": "string", "format": "int-or-string"}),
            Shape::Quantity if v3 => json!({"oneOf": [{"type": "string"}, {"type": "number"}]}),
            Shape::Quantity => json!({"type": "string"}),
            Shape::Any if name.is_empty() => json!({ PRESERVE: true }),
            Shape::Any if name.ends_with("RawExtension") || name.ends_with("FieldsV1") => {
                json!({"type": "object"})
            }
            Shape::Any => json!({}),
            Shape::Object { .. } | Shape::Map { .. } | Shape::List { .. } => json!({}),
        })
    }
}

/// `{"group", "version", "kind"}`.
pub(super) fn gvk_value(gvk: &GroupVersionKind) -> Value {
    json!({"group": gvk.group, "version": gvk.version, "kind": gvk.kind})
}

fn object(value: Value) -> Map<String, Value> {
    match value {
        Value::Object(map) => map,
        _ => Map::new(),
    }
}

fn set_text(schema: &mut Map<String, Value>, key: &str, text: &str) {
    if !text.is_empty() {
        schema.insert(key.into(), text.into());
    }
}

fn list_kind(schema: &mut Map<String, Value>, kind: &ListKind, custom: bool) {
    let word = match kind {
        ListKind::Atomic if custom => return,
        ListKind::Atomic => "atomic",
        ListKind::Set => "set",
        ListKind::Map { keys } => {
            schema.insert("x-kubernetes-list-map-keys".into(), json!(keys));
            "map"
        }
    };
    schema.insert("x-kubernetes-list-type".into(), word.into());
}
