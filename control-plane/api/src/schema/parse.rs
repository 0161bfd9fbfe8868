//! Parses JSON into a tree while recording duplicate keys.

use std::fmt;

use serde::de::{Deserialize, DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value, map::Entry};

use super::bounds::check_key;
use super::limits::{DOCUMENT_OBJECTS_MAX, REPORTED_FIELDS_MAX};
use super::path::Path;

/// A parsed document and its duplicate keys.
#[derive(Clone, Debug, PartialEq)]
pub struct Decoded {
    /// The parsed value. For duplicate keys, the last one wins.
    pub value: Value,
    /// Paths of duplicate keys, such as `spec.replicas`. The number of entries is capped.
    pub duplicates: Vec<String>,
}

/// The JSON input is malformed, would be too large once parsed, or is nested more than 128 levels deep.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ParseError(#[from] serde_json::Error);

/// An untrusted document in any serde format. Deserialize this instead of [`Value`], which enforces no
/// limits.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Tree(pub Value);

impl<'de> Deserialize<'de> for Tree {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Node { path: &Path::Root, duplicates: &mut Vec::new(), objects: &mut 0 }
            .deserialize(deserializer)
            .map(Self)
    }
}

/// Parses a JSON document.
pub fn parse_json(bytes: &[u8]) -> Result<Decoded, ParseError> {
    // Validating UTF-8 once is faster than once per string. For invalid input, let the parser report the
    // position.
    match std::str::from_utf8(bytes) {
        Ok(text) => parse(serde_json::Deserializer::from_str(text)),
        Err(_) => parse(serde_json::Deserializer::from_slice(bytes)),
    }
}

fn parse<'de, R: serde_json::de::Read<'de>>(
    mut deserializer: serde_json::Deserializer<R>,
) -> Result<Decoded, ParseError> {
    let mut duplicates = Vec::new();
    let node = Node { path: &Path::Root, duplicates: &mut duplicates, objects: &mut 0 };
    let value = node.deserialize(&mut deserializer)?;
    deserializer.end()?;
    Ok(Decoded { value, duplicates })
}

/// Decodes the value at `path`.
struct Node<'a> {
    path: &'a Path<'a>,
    duplicates: &'a mut Vec<String>,
    /// Number of non-empty objects parsed so far.
    objects: &'a mut usize,
}

impl<'de> DeserializeSeed<'de> for Node<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Node<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    // As in Go, a YAML integer that does not fit in 64 bits is a float.
    fn visit_i128<E: serde::de::Error>(self, value: i128) -> Result<Value, E> {
        self.visit_f64(value as f64)
    }

    fn visit_u128<E: serde::de::Error>(self, value: u128) -> Result<Value, E> {
        self.visit_f64(value as f64)
    }

    fn visit_f64<E: serde::de::Error>(self, value: f64) -> Result<Value, E> {
        Number::from_f64(value).map(Value::Number).ok_or_else(|| E::custom("number out of range"))
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(Value::String(value.to_owned()))
    }

    fn visit_string<E>(self, value: String) -> Result<Value, E> {
        Ok(Value::String(value))
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        loop {
            let path = self.path.index(list.len());
            let node = Node { path: &path, duplicates: self.duplicates, objects: self.objects };
            match items.next_element_seed(node)? {
                Some(item) => list.push(item),
                None => return Ok(Value::Array(list)),
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some(key) = entries.next_key::<String>()? {
            if map.is_empty()
                && let Some(number) = crate::json::number_in(&key, &mut entries)?
            {
                return self.visit_f64(number);
            }
            check_key(&key).map_err(A::Error::custom)?;
            *self.objects += usize::from(map.is_empty());
            if *self.objects > DOCUMENT_OBJECTS_MAX {
                return Err(A::Error::custom(format!(
                    "more than {DOCUMENT_OBJECTS_MAX} objects in one document"
                )));
            }
            let path = self.path.key(&key);
            let value = entries.next_value_seed(Node {
                path: &path,
                duplicates: self.duplicates,
                objects: self.objects,
            })?;
            match map.entry(key) {
                Entry::Vacant(place) => _ = place.insert(value),
                Entry::Occupied(mut place) => {
                    if self.duplicates.len() < REPORTED_FIELDS_MAX {
                        self.duplicates.push(self.path.key(place.key()).to_string());
                    }
                    place.insert(value);
                }
            }
        }
        // Does nothing unless the binary enables `serde_json/preserve_order`.
        map.sort_keys();
        Ok(Value::Object(map))
    }
}
