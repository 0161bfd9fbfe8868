//! Strict decoding errors in document order, which matters because clients compare the full message.

use std::collections::HashSet;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::limits::REPORTED_FIELDS_MAX;
use super::path::Path;
use super::shape::Shape;
use super::table::{Table, TypeId};

/// Returns messages such as `unknown field "spec.foo"` for the unknown and duplicate fields of a built-in
/// object. Each is reported once, and children of unknown fields are skipped. JSON syntax errors are not
/// reported.
pub fn strict_errors(table: &Table, ty: TypeId, json: &[u8]) -> Vec<String> {
    let mut found = Vec::new();
    let node = Node { table, ty, path: &Path::Root, found: &mut found };
    // The main decoder reports syntax errors.
    let _outcome = node.deserialize(&mut crate::json::trusted::Deserializer::from_slice(json));
    found
}

struct Node<'a> {
    table: &'a Table,
    ty: TypeId,
    path: &'a Path<'a>,
    found: &'a mut Vec<String>,
}

impl Node<'_> {
    fn report(&mut self, what: &str, path: &Path<'_>) {
        let found = format!("{what} field {:?}", path.to_string());
        if self.found.len() < REPORTED_FIELDS_MAX && !self.found.contains(&found) {
            self.found.push(found);
        }
    }
}

impl<'de> DeserializeSeed<'de> for Node<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        match self.table.get(self.ty).shape {
            Shape::Object { .. } | Shape::Map { .. } | Shape::List { .. } => {
                deserializer.deserialize_any(self)
            }
            _ => deserializer.deserialize_ignored_any(IgnoredAny).map(|_| ()),
        }
    }
}

impl<'de> Visitor<'de> for Node<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or a list")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let Shape::List { item, .. } = self.table.get(self.ty).shape else {
            return Err(serde::de::Error::custom("unexpected list"));
        };
        let mut at = 0;
        loop {
            let path = self.path.index(at);
            let node = Node { table: self.table, ty: item, path: &path, found: &mut *self.found };
            if items.next_element_seed(node)?.is_none() {
                return Ok(());
            }
            at += 1;
        }
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<(), A::Error> {
        let table = self.table;
        let mut seen = HashSet::new();
        while let Some(key) = entries.next_key::<String>()? {
            let path = self.path.key(&key);
            let ty = match &table.get(self.ty).shape {
                Shape::Map { value, .. } => Some(*value),
                _ => table.field(self.ty, &key).map(|field| field.ty),
            };
            let Some(ty) = ty else {
                self.report("unknown", &path);
                entries.next_value::<IgnoredAny>()?;
                continue;
            };
            if seen.contains(&key) {
                self.report("duplicate", &path);
            }
            entries.next_value_seed(Node { table, ty, path: &path, found: &mut *self.found })?;
            seen.insert(key);
        }
        Ok(())
    }
}
