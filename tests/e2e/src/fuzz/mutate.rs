//! Changes objects at random, guided by the schema table. Values without a schema may also change their type.

use std::collections::BTreeMap;

use api::schema::{Format, Shape, Table, TypeId};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use rand::{Rng as _, rngs::StdRng};
use serde_json::{Map, Value, json};

use super::hostile::{self, pick};

/// The source of the table that declares every label and annotation that Kontiki reads.
const KEY_TABLE: &str = include_str!("../../../../control-plane/api/src/protected/key_table.rs");
/// Marks the place of a hostile document, which a `Value` cannot represent.
const DOCUMENT: &str = "<document>";
/// How much more often a string is selected if it contains JSON.
const DOCUMENT_WEIGHT: usize = 16;
/// The depth from which generated objects get no optional fields.
const OPTIONAL_DEPTH_MAX: usize = 3;

/// The material for plausible values.
pub struct Dictionary {
    /// The values in the corpus, by field name and type.
    examples: BTreeMap<(String, Option<TypeId>), Vec<Value>>,
    keys: Vec<String>,
}

impl Dictionary {
    pub fn new(corpus: &[Value]) -> Self {
        let literals = KEY_TABLE.split('"').skip(1).step_by(2);
        let mut keys: Vec<String> = literals.map(|key| key.replace('*', "x")).collect();
        let mut examples = BTreeMap::<_, Vec<Value>>::new();
        for object in corpus {
            for site in Site::root(type_of(object), "").descendants(object) {
                if site.name.contains('/') {
                    keys.push(site.name.clone());
                }
                examples
                    .entry((site.name, site.ty))
                    .or_default()
                    .extend(object.pointer(&site.pointer).cloned());
            }
        }
        Self { examples, keys }
    }
}

/// Returns the type of a built-in object.
pub fn type_of(object: &Value) -> Option<TypeId> {
    let kind =
        api::GroupVersionKind::from_api_version(object["apiVersion"].as_str()?, object["kind"].as_str()?);
    Table::builtin().kind(&kind)
}

fn shape(ty: Option<TypeId>) -> &'static Shape {
    ty.map_or(&Shape::Any, |ty| &Table::builtin().get(ty).shape)
}

fn child_type(ty: Option<TypeId>, name: &str) -> Option<TypeId> {
    match shape(ty) {
        Shape::List { item: child, .. } | Shape::Map { value: child, .. } => Some(*child),
        _ => Some(Table::builtin().field(ty?, name)?.ty),
    }
}

/// A place in an object. A list item has the name of its list.
#[derive(Clone)]
struct Site {
    pointer: String,
    name: String,
    ty: Option<TypeId>,
}

impl Site {
    fn root(ty: Option<TypeId>, name: &str) -> Self {
        Self { pointer: String::new(), name: name.to_owned(), ty }
    }

    /// Lists this site and all below it, each as often as its weight.
    fn descendants(self, value: &Value) -> Vec<Self> {
        let child = |step: &str, name: &str, value| {
            let pointer = format!("{}/{}", self.pointer, step.replace('~', "~0").replace('/', "~1"));
            Self { pointer, name: name.to_owned(), ty: child_type(self.ty, name) }.descendants(value)
        };
        let (weight, mut sites) = match value {
            Value::Object(fields) => (
                if fields.keys().any(|key| embedded(key).is_some()) { DOCUMENT_WEIGHT } else { 2 },
                fields.iter().flat_map(|(name, value)| child(name, name, value)).collect(),
            ),
            // A long list must not attract all changes.
            Value::Array(items) => {
                (1, (0..5).zip(items).flat_map(|(n, item)| child(&n.to_string(), &self.name, item)).collect())
            }
            Value::String(text) if embedded(text).is_some() || embedded(&decoded(text)).is_some() => {
                (DOCUMENT_WEIGHT, Vec::new())
            }
            Value::Number(_) => (3, Vec::new()),
            _ => (1, Vec::new()),
        };
        sites.extend(vec![self; weight]);
        sites
    }
}

/// Splits a string that ends with a JSON document.
fn embedded(text: &str) -> Option<(&str, Value)> {
    let (prefix, json) = text.split_at(text.find(['{', '['])?);
    Some((prefix, api::json::from_str(json).ok()?))
}

/// Decodes base64. Any other string becomes empty.
fn decoded(text: &str) -> String {
    String::from_utf8_lossy(&BASE64_STANDARD.decode(text).unwrap_or_default()).into_owned()
}

pub struct Mutator<'a> {
    pub rng: StdRng,
    pub dictionary: &'a Dictionary,
}

impl Mutator<'_> {
    /// Makes one change to either the status or the rest of an object, and describes it. The object keeps its
    /// identity.
    pub fn mutate(&mut self, object: &mut Value, in_status: bool) -> String {
        let old = object.clone();
        if in_status && object["status"].is_null() {
            object["status"] = json!({});
        }
        let mut sites = Site::root(type_of(object), "").descendants(object);
        sites.retain(|site| {
            site.pointer.starts_with("/status") == in_status
                && !["/apiVersion", "/kind", "/metadata/name"].contains(&site.pointer.as_str())
        });
        let change = self.change_one(&sites, object);
        if !object["metadata"].is_object() {
            *object = old.clone();
        }
        object["apiVersion"] = old["apiVersion"].clone();
        object["kind"] = old["kind"].clone();
        object["metadata"]["name"] = old["metadata"]["name"].clone();
        change
    }

    fn change_one(&mut self, sites: &[Site], root: &mut Value) -> String {
        let Site { pointer, name, ty } = pick(&mut self.rng, sites);
        let value = root.pointer_mut(&pointer).expect("the site was found in this value");
        match value {
            _ if *shape(ty) == Shape::Any && self.rng.random_ratio(1, 5) => *value = self.untyped(),
            Value::Object(fields) => return pointer + &self.change_fields(ty, &name, fields),
            Value::Array(items) => self.change_items(child_type(ty, ""), &name, items),
            _ => *value = self.extreme(ty, &name, value),
        }
        format!("{pointer} = {:.100}", value.to_string())
    }

    fn change_fields(&mut self, ty: Option<TypeId>, name: &str, fields: &mut Map<String, Value>) -> String {
        let present: Vec<String> = fields.keys().cloned().collect();
        let old = if present.is_empty() { "x".into() } else { pick(&mut self.rng, &present) };
        if self.rng.random_ratio(1, 8) {
            fields.remove(&old);
            return format!("/{old:.100} removed");
        }
        let key = match shape(ty) {
            _ if name == "metadata" && self.rng.random() => {
                pick(&mut self.rng, &["annotations", "labels"]).into()
            }
            Shape::Object { fields, .. } if !fields.is_empty() => {
                fields[self.rng.random_range(0..fields.len())].name.clone()
            }
            Shape::Map { .. } if self.rng.random_ratio(3, 4) => self.key(name),
            _ => self.text(&old),
        };
        let ty = child_type(ty, &key);
        let sibling = fields.get(&old).filter(|_| ty.is_none()).cloned();
        let mut value = sibling.unwrap_or_else(|| self.plausible(ty, &key, 0));
        if self.rng.random_ratio(2, 3) {
            self.change_one(&Site::root(ty, &key).descendants(&value), &mut value);
        }
        let change = format!("/{key:.100} = {:.200}", value.to_string());
        fields.insert(key, value);
        change
    }

    fn change_items(&mut self, ty: Option<TypeId>, name: &str, items: &mut Vec<Value>) {
        match (self.rng.random_range(0..5), items.first().cloned()) {
            (0, _) => items.clear(),
            (1, Some(first)) => items.push(first),
            (2, Some(mut item)) => {
                for n in 0..pick(&mut self.rng, &[1, 2, 33, 130]) {
                    if let Some(name) = item.get_mut("name") {
                        *name = json!(format!("x{n}"));
                    }
                    items.push(item.clone());
                }
            }
            _ => items.push(self.plausible(ty, name, 0)),
        }
    }

    /// Returns a key for the map in the field `name`.
    fn key(&mut self, name: &str) -> String {
        if matches!(name, "annotations" | "labels") {
            return pick(&mut self.rng, &self.dictionary.keys);
        }
        pick(&mut self.rng, &["x", "cpu", "memory", "ephemeral-storage", "hugepages-2Mi", "example.com/x"])
            .into()
    }

    /// Generates a value that is likely to be valid.
    fn plausible(&mut self, ty: Option<TypeId>, name: &str, depth: usize) -> Value {
        let examples = self.dictionary.examples.get(&(name.to_owned(), ty));
        match (shape(ty), examples) {
            (Shape::String { enum_values, .. }, _) if !enum_values.is_empty() => {
                json!(pick(&mut self.rng, enum_values))
            }
            (_, Some(examples)) if self.rng.random_ratio(2, 3) => pick(&mut self.rng, examples),
            (Shape::Object { fields, .. }, _) => {
                let mut object = json!({});
                for field in fields {
                    let is_chosen = depth < OPTIONAL_DEPTH_MAX && self.rng.random_range(0..=fields.len()) < 2;
                    if field.required || field.name == "name" || is_chosen {
                        object[&field.name] = self.plausible(Some(field.ty), &field.name, depth + 1);
                    }
                }
                object
            }
            (Shape::List { item, .. }, _) => json!([self.plausible(Some(*item), name, depth)]),
            (Shape::Map { value, .. }, _) => {
                let key = self.key(name);
                let value = self.plausible(Some(*value), &key, depth + 1);
                json!({key: value})
            }
            (Shape::String { format: Some(Format::Time | Format::MicroTime), .. }, _) => {
                self.extreme(ty, name, &Value::Null)
            }
            // The syntax of a label or annotation without an example is unknown.
            (Shape::String { .. }, _) if name.contains('/') => {
                json!(pick(&mut self.rng, &["x", "1", "1s", "true", "[1]", r#"{"x":1}"#]))
            }
            (Shape::String { .. }, _) if name.contains("IP") => json!("192.0.2.8"),
            (Shape::String { .. }, _) => json!("x"),
            (Shape::Integer { .. } | Shape::IntOrString | Shape::Number | Shape::Quantity, _) => json!(1),
            (Shape::Boolean, _) => json!(self.rng.random::<bool>()),
            (Shape::Bytes, _) => json!("e30="),
            (Shape::Any, _) => json!({"x": 1}),
        }
    }

    /// Returns a replacement for a scalar.
    fn extreme(&mut self, ty: Option<TypeId>, name: &str, old: &Value) -> Value {
        let (rng, text) = (&mut self.rng, old.as_str().unwrap_or_default());
        match (shape(ty), old) {
            (Shape::Quantity, _) => json!(pick(rng, hostile::QUANTITIES)),
            (Shape::IntOrString, _) if rng.random() => json!(pick(rng, hostile::PERCENTAGES)),
            (Shape::Integer { bits: 32 } | Shape::IntOrString, _) => json!(pick(rng, hostile::INT32)),
            (Shape::Number, _) => json!(pick(rng, &[0.0, -1.0, f64::MIN_POSITIVE, f64::MAX])),
            (_, Value::Number(_)) => json!(pick(rng, hostile::INT64)),
            (_, Value::Bool(old)) => json!(!old),
            (Shape::String { format: Some(format @ (Format::Time | Format::MicroTime)), .. }, _) => {
                let fraction = if *format == Format::Time { "" } else { ".999999" };
                let zone = pick(rng, &["Z", "Z", "Z", "Z", "+23:59", "-23:59"]);
                json!(format!("{}{fraction}{zone}", pick(rng, hostile::TIMES)))
            }
            (Shape::Bytes, _) => json!(BASE64_STANDARD.encode(self.text(&decoded(text)))),
            (Shape::String { enum_values, .. }, _)
                if rng.random_bool(if enum_values.is_empty() { 0.1 } else { 0.7 }) =>
            {
                self.plausible(ty, name, 0)
            }
            _ => json!(self.text(text)),
        }
    }

    fn untyped(&mut self) -> Value {
        let deep =
            (0..pick(&mut self.rng, &[50, 105, 120])).fold(Value::Null, |inner, _| Value::Array(vec![inner]));
        pick(
            &mut self.rng,
            &[
                Value::Null,
                json!("x"),
                json!(u64::MAX),
                json!(f64::MAX),
                json!(true),
                json!([]),
                json!({}),
                deep,
            ],
        )
    }

    /// Changes a string, or the document that it contains.
    fn text(&mut self, old: &str) -> String {
        let Some((prefix, mut document)) = embedded(old) else { return hostile::text(&mut self.rng, old) };
        let sites = Site::root(None, "").descendants(&document);
        if self.rng.random() {
            self.change_one(&sites, &mut document);
            return format!("{prefix}{document}");
        }
        match document
            .pointer_mut(&pick(&mut self.rng, &sites).pointer)
            .expect("the site was found in this value")
        {
            Value::Object(fields) => _ = fields.insert("x".into(), json!(DOCUMENT)),
            value => *value = json!(DOCUMENT),
        }
        format!("{prefix}{document}").replace(&format!("{DOCUMENT:?}"), &hostile::document(&mut self.rng))
    }
}
