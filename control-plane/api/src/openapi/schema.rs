//! Converts schema table types to OpenAPI v2 or v3 schemas.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use super::version_2;
use crate::GroupVersionKind;
use crate::schema::{Field, Format, ListKind, Shape, Table, TypeId};

/// The extension that allows undeclared fields in an object.
const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";

/// The extension that lists the fields which a field selector may name.
const SELECTABLE: &str = "x-kubernetes-selectable-fields";

/// The OpenAPI version to generate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    /// Swagger 2.0: references are bare `$ref`s, and unions are strings.
    V2,
    /// OpenAPI 3.0: references are wrapped in `allOf` so that sibling keywords apply, and unions are `oneOf`.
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

/// Collects a document's schemas, including transitively referenced ones.
pub(super) struct Schemas {
    dialect: Dialect,
    done: BTreeMap<String, Value>,
    wanted: BTreeSet<String>,
}

impl Schemas {
    pub(super) fn new(dialect: Dialect) -> Self {
        Self { dialect, done: BTreeMap::new(), wanted: BTreeSet::new() }
    }

    /// Adds the schema of a kind and returns its name, or `None` if the table lacks the kind.
    pub(super) fn add_kind(&mut self, table: &Table, gvk: &GroupVersionKind) -> Option<String> {
        let id = table.kind(gvk)?;
        Some(self.add(table, id))
    }

    /// Synthesizes the list schema of a custom kind, since CRD tables do not define one.
    pub(super) fn add_custom_list(&mut self, gvk: &GroupVersionKind, list_kind: &str, item: &str) -> String {
        let name = format!("{}{list_kind}", item.strip_suffix(gvk.kind.as_str()).unwrap_or(item));
        let meta = "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta";
        self.add_named(meta);
        let list_gvk = GroupVersionKind::new(&gvk.group, &gvk.version, list_kind);
        let mut schema = json!({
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
        if let Some(fields) = self.done.get(item).and_then(|item| item.get(SELECTABLE)) {
            schema[SELECTABLE] = fields.clone();
        }
        self.done.insert(name.clone(), schema);
        name
    }

    /// Adds the built-in type `name` and returns its schema name, or `None` if it does not exist.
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
        // Take built-in types referenced by a CRD from the built-in table, which has their descriptions.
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
            // List no properties, not even `apiVersion`, `kind` and `metadata`, because kubectl would treat
            // them as the only allowed fields.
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

    /// Returns the schema as declared in the CRD, plus `apiVersion`, `kind` and `metadata`.
    fn declared(&mut self, table: &Table, id: TypeId) -> Option<Map<String, Value>> {
        let is_kind = table.kinds().any(|(_, of)| of == id);
        let published = table.published().filter(|_| is_kind)?;
        let Ok(Value::Object(mut schema)) = crate::json::trusted::from_str(published) else { return None };
        if self.dialect == Dialect::V2 {
            if schema.get("x-kubernetes-preserve-unknown-fields") == Some(&Value::Bool(true)) {
                // Publish a schema without properties. If any were listed, clients would reject all other
                // fields.
                schema.retain(|key, _| key == SELECTABLE);
                schema.insert("type".into(), "object".into());
                return Some(schema);
            }
            version_2::simplify(&mut schema);
        }
        self.expand(&mut schema);
        self.add_standard_fields(&mut schema)?;
        Some(schema)
    }

    /// Spells out what the extensions of a CRD schema imply, for clients that do not know them.
    fn expand(&mut self, schema: &mut Map<String, Value>) {
        for (key, below) in schema.iter_mut() {
            match (key.as_str(), below) {
                ("properties", Value::Object(all)) => {
                    all.values_mut().filter_map(Value::as_object_mut).for_each(|of| self.expand(of));
                }
                ("items" | "additionalProperties", Value::Object(of)) => self.expand(of),
                _ => {}
            }
        }
        let is_v3 = self.dialect == Dialect::V3;
        let [is_union, is_resource, is_open] =
            ["x-kubernetes-int-or-string", "x-kubernetes-embedded-resource", PRESERVE]
                .map(|key| schema.get(key) == Some(&Value::Bool(true)));
        if is_union && is_v3 {
            let both = json!([{"type": "integer"}, {"type": "string"}]);
            let is_first = schema.get("allOf").is_some_and(|all| all[0]["anyOf"] == both);
            if !is_first
                && *schema.entry("anyOf").or_insert_with(|| both.clone()) != both
                && let Value::Array(all) = schema.entry("allOf").or_insert_with(|| json!([]))
            {
                all.insert(0, json!({ "anyOf": both }));
            }
        }
        if is_resource
            && (is_v3 || !is_open)
            && self.add_standard_fields(schema).is_some()
            && let Value::Array(required) = schema.entry("required").or_insert_with(|| json!([]))
        {
            for name in ["kind", "apiVersion"].map(Value::from) {
                if !required.contains(&name) {
                    required.push(name);
                }
            }
        }
    }

    fn add_standard_fields(&mut self, schema: &mut Map<String, Value>) -> Option<()> {
        // Copy the standard fields from a built-in kind, so that `kubectl explain` shows upstream's
        // descriptions.
        let builtin = Table::builtin();
        let model = builtin.get(builtin.by_name("io.k8s.api.core.v1.ConfigMap")?);
        let Shape::Object { fields, .. } = &model.shape else { return None };
        let properties = schema.entry("properties").or_insert_with(|| json!({}));
        for field in fields.iter().filter(|f| matches!(f.name.as_str(), "apiVersion" | "kind" | "metadata")) {
            properties[&field.name] = self.field(builtin, field);
        }
        Some(())
    }

    /// Whether an OpenAPI v2 schema is being generated for a custom resource. kubectl validates objects
    /// against such a schema and rejects fields that it does not list.
    fn is_plain(&self, table: &Table) -> bool {
        self.dialect == Dialect::V2 && table.is_custom()
    }

    /// Returns the inline definition of a type.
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
            // OpenAPI v2 cannot express `nullable`, so allow any value.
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

    /// Returns a reference for a named type, or the inline definition of an anonymous one.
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
                if !enum_values.is_empty() {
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

/// Converts a kind identifier to a JSON object with `group`, `version` and `kind` fields.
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
