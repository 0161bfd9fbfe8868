//! Maps and objects: JSON with its schema, or maps that an expression has built.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value as Json;

use super::{EvalResult, Failure, Key, Meter, Text, Value, increment_depth, json};
use crate::types::{Form, Object, Schema, escape, unescape};

/// A map or an object.
#[derive(Clone, Debug)]
pub enum Map<'a> {
    /// A JSON object without a schema.
    Plain(&'a serde_json::Map<String, Json>),
    /// A map whose values have a schema.
    Typed(&'a serde_json::Map<String, Json>, &'a Schema),
    /// An object with named fields.
    Object(&'a serde_json::Map<String, Json>, &'a Object),
    /// Built by an expression.
    Built(Entries<'a>),
    /// Precomputed field results. Reading a failed field returns its error.
    Evaluated(Arc<Vec<(String, EvalResult<'a>)>>),
    /// The attributes or capacities of a device, by domain. A missing domain reads as an empty map.
    Domains(Arc<Vec<(String, Map<'a>)>>),
}

/// The entries of a constructed map, each with its original key value. `name` is the type name in `Name{..}`.
#[derive(Clone, Debug)]
pub struct Entries<'a> {
    map: Arc<BTreeMap<Key<'a>, (Value<'a>, Value<'a>)>>,
    depth: u16,
    pub(crate) name: Option<Arc<str>>,
}

impl<'a> Entries<'a> {
    pub(crate) fn new(name: Option<Arc<str>>) -> Self {
        Self { map: Arc::default(), depth: 1, name }
    }

    /// Adds an entry, in place if the map is not shared. Fails on a duplicate key.
    pub(crate) fn insert(
        &mut self,
        key: Value<'a>,
        value: Value<'a>,
        meter: &mut Meter,
    ) -> Result<(), Failure> {
        if !matches!(key, Value::Bool(_) | Value::Int(_) | Value::Uint(_) | Value::String(_)) {
            return Err(Failure::message(format!("unsupported key type: {}", key.type_name())));
        }
        let id = Key::of(&key).ok_or(Failure::Overload)?;
        let copied = if Arc::get_mut(&mut self.map).is_some() { 1 } else { self.map.len() + 1 };
        meter.work(copied * 3 * size_of::<Value<'_>>())?;
        if self.map.contains_key(&id) {
            return Err(Failure::message(format!(
                "insert failed: key {} already exists",
                super::display(&key)
            )));
        }
        self.depth = self.depth.max(increment_depth(value.depth())?);
        Arc::make_mut(&mut self.map).insert(id, (key, value));
        Ok(())
    }
}

impl<'a> Map<'a> {
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Plain(map) | Self::Typed(map, _) | Self::Object(map, _) => map.len(),
            Self::Built(entries) => entries.map.len(),
            Self::Evaluated(fields) => fields.len(),
            Self::Domains(domains) => domains.len(),
        }
    }

    pub(super) fn depth(&self) -> u16 {
        if let Self::Built(entries) = self { entries.depth } else { 0 }
    }

    /// Looks up a key. Null object fields are treated as absent.
    pub(crate) fn find(&self, key: &Value<'a>) -> Result<Option<Value<'a>>, Failure> {
        if let Self::Built(entries) = self {
            let found = Key::of(key).and_then(|key| entries.map.get(&key));
            return Ok(found.map(|(_, value)| value.clone()));
        }
        let Value::String(name) = key else { return Err(Failure::Overload) };
        self.field(name)
    }

    /// Whether the key is one of [`Self::keys`].
    pub(crate) fn contains(&self, key: &Value<'a>) -> Result<bool, Failure> {
        match (self, key) {
            (Self::Domains(domains), Value::String(name)) => {
                Ok(domains.iter().any(|(known, _)| **known == **name))
            }
            _ => Ok(self.find(key)?.is_some()),
        }
    }

    /// Like [`Self::find`], for a string key.
    pub(crate) fn field(&self, name: &str) -> Result<Option<Value<'a>>, Failure> {
        match self {
            Self::Plain(map) => map.get(name).map(json::read_plain).map(Ok).transpose(),
            Self::Typed(map, values) => {
                map.get(name).map(|value| json::read(value, Some(values))).transpose()
            }
            Self::Object(map, object) => {
                let original = if name.contains("__") { unescape(name) } else { None };
                let name = original.as_deref().unwrap_or(name);
                let Some(value) = map.get(name).filter(|value| !value.is_null()) else { return Ok(None) };
                if !object.fields.contains_key(name) {
                    return Ok(None);
                }
                json::read(value, object.known_field(name)).map(Some)
            }
            Self::Built(entries) => {
                let key = Key::String(Text::Shared(name.into()));
                Ok(entries.map.get(&key).map(|(_, value)| value.clone()))
            }
            Self::Evaluated(fields) => {
                fields.iter().find(|(known, _)| known == name).map(|(_, result)| result.clone()).transpose()
            }
            Self::Domains(domains) => {
                let found = domains.iter().find(|(known, _)| known == name).map(|(_, map)| map.clone());
                Ok(Some(Value::Map(found.unwrap_or_else(|| Self::Evaluated(Arc::default())))))
            }
        }
    }

    /// Returns all keys accessible from CEL.
    pub(crate) fn keys(&self) -> Vec<Value<'a>> {
        let text = |name: &'a String| Value::String(Text::Borrowed(name));
        match self {
            Self::Plain(map) | Self::Typed(map, _) => map.keys().map(text).collect(),
            Self::Object(map, object) => {
                let known = map.keys().filter(|name| object.fields.contains_key(*name));
                known.map(|name| Value::text(escape(name).unwrap_or_else(|| name.clone()))).collect()
            }
            Self::Built(entries) => entries.map.values().map(|(key, _)| key.clone()).collect(),
            Self::Evaluated(fields) => fields.iter().map(|(name, _)| Value::text(&**name)).collect(),
            Self::Domains(domains) => domains.iter().map(|(name, _)| Value::text(&**name)).collect(),
        }
    }

    /// Returns the underlying JSON object and its field schemas, if the map is backed by JSON.
    pub(super) fn source(&self) -> Option<(&'a serde_json::Map<String, Json>, Fields<'a>)> {
        match self {
            Self::Plain(map) => Some((*map, Fields::Plain)),
            Self::Typed(map, values) => Some((*map, Fields::All(values))),
            Self::Object(map, object) => Some((*map, Fields::Named(object))),
            Self::Built(_) | Self::Evaluated(_) | Self::Domains(_) => None,
        }
    }
}

/// The schemas of a JSON object's values.
#[derive(Clone, Copy)]
pub(super) enum Fields<'a> {
    Plain,
    All(&'a Schema),
    Named(&'a Object),
}

impl<'a> Fields<'a> {
    /// Converts a field's value. Returns `None` if the schema does not describe the field.
    pub fn read(self, name: &str, value: &'a Json) -> Option<EvalResult<'a>> {
        match self {
            Self::Plain => Some(Ok(json::read_plain(value))),
            Self::All(schema) => Some(json::read(value, Some(schema))),
            Self::Named(object) => {
                let described = object.fields.contains_key(name);
                let schema = object.known_field(name);
                let preserved = schema.is_some_and(|schema| matches!(schema.form, Form::Preserved));
                (described && !preserved).then(|| json::read(value, schema))
            }
        }
    }
}
