//! Reads a few fields out of JSON text without building a tree.

use std::borrow::Cow;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use crate::strategy::Selectable;

/// The commonly read fields of an object.
#[derive(Default)]
pub(super) struct IndexedFields {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) labels: Vec<(String, String)>,
    /// Values of the selectable fields, in declaration order.
    pub(super) fields: Vec<String>,
}

static METADATA: [Selectable; 3] = [
    Selectable::text("namespace", &["metadata", "namespace"]),
    Selectable::text("name", &["metadata", "name"]),
    Selectable::text("uid", &["metadata", "uid"]),
];
/// Maximum number of paths, limited by the width of the bitmask that tracks them.
const PATHS_MAX: usize = 32;

struct Paths<'a> {
    paths: Vec<&'a Selectable>,
    values: &'a mut [String],
    labels: &'a mut Vec<(String, String)>,
}

/// A JSON object key, which is copied only if it contains escape sequences.
#[derive(serde::Deserialize)]
#[serde(transparent)]
struct Key<'a>(#[serde(borrow)] Cow<'a, str>);

/// The state of the JSON traversal at one nesting depth. `live` is a bit mask of the paths that match the
/// keys traversed so far.
struct Level<'p, 'a> {
    paths: &'p mut Paths<'a>,
    depth: usize,
    live: u32,
}

impl<'de> DeserializeSeed<'de> for Level<'_, '_> {
    type Value = ();
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl Level<'_, '_> {
    fn set(&mut self, value: &(impl ToString + ?Sized)) {
        for at in 0..self.paths.paths.len() {
            if self.live & (1 << at) != 0 && self.paths.paths[at].key(self.depth).is_none() {
                self.paths.values[at] = value.to_string();
            }
        }
    }

    fn below(&self, key: &str) -> u32 {
        let agrees =
            |at: &usize| self.live & (1 << at) != 0 && self.paths.paths[*at].key(self.depth) == Some(key);
        (0..self.paths.paths.len()).filter(agrees).fold(0, |bits, at| bits | (1 << at))
    }
}

impl<'de> Visitor<'de> for Level<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<(), M::Error> {
        let in_metadata = self.depth == 1 && self.live & 1 != 0;
        while let Some(Key(key)) = map.next_key()? {
            if in_metadata && key == "labels" {
                let labels: Option<std::collections::BTreeMap<String, String>> = map.next_value()?;
                *self.paths.labels = labels.unwrap_or_default().into_iter().collect();
                continue;
            }
            match self.below(&key) {
                0 => _ = map.next_value::<IgnoredAny>()?,
                live => map.next_value_seed(Level { paths: self.paths, depth: self.depth + 1, live })?,
            }
        }
        Ok(())
    }

    fn visit_seq<S: SeqAccess<'de>>(self, mut seq: S) -> Result<(), S::Error> {
        while seq.next_element::<IgnoredAny>()?.is_some() {}
        Ok(())
    }

    fn visit_str<E>(mut self, value: &str) -> Result<(), E> {
        self.set(value);
        Ok(())
    }
    fn visit_bool<E>(mut self, value: bool) -> Result<(), E> {
        self.set(&value);
        Ok(())
    }
    fn visit_i64<E>(mut self, value: i64) -> Result<(), E> {
        self.set(&value);
        Ok(())
    }
    fn visit_u64<E>(mut self, value: u64) -> Result<(), E> {
        self.set(&value);
        Ok(())
    }
    fn visit_f64<E>(mut self, value: f64) -> Result<(), E> {
        self.set(&value);
        Ok(())
    }
    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }
}

/// Extracts an object's identity, labels and selectable fields.
pub(super) fn indexed_fields(
    json: &[u8],
    selectable: &[Selectable],
) -> Result<IndexedFields, serde_json::Error> {
    let mut facts = IndexedFields::default();
    let mut values: [String; PATHS_MAX] = Default::default();
    let paths: Vec<_> = METADATA.iter().chain(selectable).take(PATHS_MAX).collect();
    let live = (1u32 << paths.len()) - 1;
    let mut walk = Paths { paths, values: &mut values, labels: &mut facts.labels };
    let json = std::str::from_utf8(json).map_err(<serde_json::Error as serde::de::Error>::custom)?;
    let mut text = api::json::trusted::Deserializer::from_str(json);
    Level { paths: &mut walk, depth: 0, live }.deserialize(&mut text)?;
    let mut values = values.into_iter();
    let mut next = || values.next().unwrap_or_default();
    (facts.namespace, facts.name, facts.uid) = (next(), next(), next());
    facts.fields = selectable.iter().map(|_| next()).collect();
    for (field, s) in facts.fields.iter_mut().zip(selectable) {
        if field.is_empty() {
            field.push_str(s.default);
        }
    }
    for (at, s) in selectable.iter().enumerate().filter(|(_, s)| s.fallback.is_some()) {
        let other = selectable.iter().position(|other| Some(&*other.name) == s.fallback);
        if let Some(other) = other.filter(|_| facts.fields[at].is_empty()) {
            facts.fields[at] = facts.fields[other].clone();
        }
    }
    Ok(facts)
}
