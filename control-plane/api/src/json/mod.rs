//! JSON helpers whose output is independent of the enabled `serde_json` features.
//!
//! Any crate in a binary can enable `preserve_order`, which keeps keys in insertion order, or
//! `arbitrary_precision`, which keeps numbers as text. JSON that is stored, hashed or compared as text must
//! be the same with and without them.

mod untrusted;

use std::sync::LazyLock;

use serde::{
    Serialize, Serializer,
    de::{Error as _, MapAccess},
};
use serde_json::{Map, Number, Value};

pub(crate) use untrusted::check_key;
pub use untrusted::{from_slice, from_str, from_tree, from_value, repaired};

/// Parsers that skip the check for reserved keys, so that hot paths do not scan a document twice.
///
/// Use them only for a document that has been checked, such as an object from this cluster's registry, or
/// that Kontiki serialized from checked data. A document inside one of its strings has not been checked.
pub mod trusted {
    pub use serde_json::{Deserializer, from_slice, from_str, from_value};

    /// Like [`from_value`], but borrows the tree.
    pub fn from_tree<'a, T: serde::Deserialize<'a>>(tree: &'a serde_json::Value) -> serde_json::Result<T> {
        T::deserialize(tree)
    }
}

/// With `arbitrary_precision`, a visitor receives a floating-point number as a map with this key and the
/// number's text.
pub(crate) const NUMBER_KEY: &str = "$serde_json::private::Number";

/// Serializes a value with sorted keys and 64-bit numbers, in any format.
#[derive(Clone, Copy, Debug)]
pub struct Canonical<'a>(pub &'a Value);

impl Serialize for Canonical<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Object(map) => {
                serializer.collect_map(sorted(map).map(|(key, value)| (key, Canonical(value))))
            }
            Value::Array(items) => serializer.collect_seq(items.iter().map(Canonical)),
            Value::Number(number) => match (number.as_i64(), number.as_u64(), number.as_f64()) {
                (Some(signed), _, _) => serializer.serialize_i64(signed),
                (_, Some(unsigned), _) => serializer.serialize_u64(unsigned),
                (_, _, Some(float)) => serializer.serialize_f64(float),
                _ => number.serialize(serializer),
            },
            Value::Null | Value::Bool(_) | Value::String(_) => self.0.serialize(serializer),
        }
    }
}

/// Serializes a value as compact JSON in [`Canonical`] form.
pub fn canonical(value: &Value) -> String {
    serde_json::to_string(&Canonical(value)).expect("the keys of a value are strings")
}

/// Appends `text` as the content of a JSON string, escaped as `serde_json` does.
pub(crate) fn push_escaped(out: &mut String, mut text: &str) {
    while let Some(at) = text.bytes().position(|byte| matches!(byte, b'"' | b'\\' | 0..=0x1f)) {
        out.push_str(&text[..at]);
        match &text[at..=at] {
            "\"" => out.push_str("\\\""),
            other => out.push_str(Value::from(other).to_string().trim_matches('"')),
        }
        text = &text[at + 1..];
    }
    out.push_str(text);
}

/// Iterates over a map in key order. Allocates only if the map is not sorted.
pub fn sorted(map: &Map<String, Value>) -> impl Iterator<Item = (&String, &Value)> {
    static PRESERVES_ORDER: LazyLock<bool> =
        LazyLock::new(|| serde_json::json!({"b": 0, "a": 0}).to_string().starts_with("{\"b\""));
    let mut entries = map.iter();
    let mut reordered: Vec<(&String, &Value)> = Vec::new();
    if *PRESERVES_ORDER && !map.keys().is_sorted() {
        reordered.extend(entries.by_ref());
        reordered.sort_unstable_by_key(|entry| entry.0);
    }
    entries.chain(reordered)
}

/// Decodes `map` as a number if its first key, `key`, is the marker that `serde_json` uses for
/// `arbitrary_precision` numbers.
pub(crate) fn number_in<'de, A: MapAccess<'de>>(key: &str, map: &mut A) -> Result<Option<f64>, A::Error> {
    static HAS_ARBITRARY_PRECISION: LazyLock<bool> = LazyLock::new(|| "1e999".parse::<Number>().is_ok());
    if key != NUMBER_KEY || !*HAS_ARBITRARY_PRECISION {
        return Ok(None);
    }
    map.next_value::<String>()?.parse::<f64>().map(Some).map_err(A::Error::custom)
}
