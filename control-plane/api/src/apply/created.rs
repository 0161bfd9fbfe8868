//! Writes the `fieldsV1` of a new object directly as text.
//!
//! Writing `fieldsV1` directly gives the same result as serializing the diff against an empty object, but
//! avoids building a [`Set`] with one node per field.

use serde_json::Value;

use super::{
    set::{Element, Set},
    walk::{Walk, by_identity, field_type, implicit_value, subtree_fields, walk},
};
use crate::{
    json::{push_escaped, sorted},
    schema::{Table, TypeId},
};

/// Returns the fields that the creator of `object` owns, or `None` if there are none.
pub(super) fn fields(table: &Table, ty: TypeId, object: &Value) -> Option<String> {
    let Walk::Fields(ty) = walk(table, Some(ty)) else { return None };
    let object = object.as_object()?;
    let mut writer = Writer { table, out: String::with_capacity(4096) };
    let has_fields = writer.set(false, |writer| {
        for (name, value) in sorted(object) {
            match name.as_str() {
                "apiVersion" | "kind" => {}
                "metadata" => writer.metadata(field_type(table, ty, name).0, value),
                _ => writer.field(ty, name, value, false),
            }
        }
    });
    has_fields.then_some(writer.out)
}

/// Serializes field sets. A `here` parameter specifies whether the current path is itself a member of the
/// set, as in [`Set`]. Methods that write a set return whether the set is non-empty.
struct Writer<'a> {
    table: &'a Table,
    out: String,
}

impl Writer<'_> {
    fn metadata(&mut self, ty: Option<TypeId>, value: &Value) {
        let mut root = Set::default();
        root.insert(Element::Field("metadata".to_owned()), subtree_fields(self.table, ty, value));
        root.strip_identity();
        for set in root.below.values() {
            self.member("f:", "metadata", |writer| writer.serialize(set));
        }
    }

    /// Writes the field set of `value`.
    fn value(&mut self, ty: Option<TypeId>, value: &Value, here: bool) -> bool {
        let table = self.table;
        match (walk(table, ty), value) {
            (Walk::Fields(id), Value::Object(map)) => self.set(here, |writer| {
                sorted(map).for_each(|(name, value)| writer.field(id, name, value, here));
            }),
            (Walk::Items { item, keys }, Value::Array(list)) => self.set(here, |writer| {
                let prefix = if keys.is_some() { "k:" } else { "v:" };
                for (id, items) in by_identity(table, item, keys, list) {
                    let (Element::Key(id) | Element::Item(id)) = id else { continue };
                    // Items that share a key are written as one leaf.
                    let value = if let [only] = items[..] { only } else { &Value::Null };
                    writer.member(prefix, &id, |writer| writer.value(Some(item), value, true));
                }
            }),
            _ => {
                self.out.push_str("{}");
                true
            }
        }
    }

    /// Writes a field of `parent`. `is_added` tells whether the parent is absent from an empty object.
    fn field(&mut self, parent: Option<TypeId>, name: &str, value: &Value, is_added: bool) {
        // A scalar value is a leaf regardless of its schema type.
        let is_scalar = !value.is_object() && !value.is_array();
        let ty = if is_scalar { None } else { field_type(self.table, parent, name).0 };
        let here = is_added || is_scalar || implicit_value(self.table, parent, name).is_none();
        self.member("f:", name, |writer| writer.value(ty, value, here));
    }

    fn set(&mut self, here: bool, write_members: impl FnOnce(&mut Self)) -> bool {
        self.out.push('{');
        let start = self.out.len();
        if here {
            self.out.push_str("\".\":{},");
        }
        let first_member = self.out.len();
        write_members(self);
        let has_members = self.out.len() > first_member;
        // Remove the trailing comma. For a leaf, remove the `.` entry instead.
        self.out.truncate(if has_members { self.out.len() - 1 } else { start });
        self.out.push('}');
        here || has_members
    }

    /// Writes a `fieldsV1` key, its nested field set and a comma. Writes nothing if the nested set is empty.
    fn member(&mut self, prefix: &str, name: &str, write_set: impl FnOnce(&mut Self) -> bool) {
        let start = self.out.len();
        self.out.push('"');
        self.out.push_str(prefix);
        push_escaped(&mut self.out, name);
        self.out.push_str("\":");
        if write_set(self) {
            self.out.push(',');
        } else {
            self.out.truncate(start);
        }
    }

    fn serialize(&mut self, set: &Set) -> bool {
        self.out.push_str(&serde_json::to_string(set).expect("the keys of a set are strings"));
        !set.is_empty()
    }
}
