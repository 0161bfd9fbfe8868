//! Writes the `fieldsV1` of a new object directly as text.
//!
//! Writing `fieldsV1` directly gives the same result as serializing the diff against an empty object, but
//! avoids building a [`Set`] with one node per field.

use serde_json::{Map, Value};

use super::{
    set::{Element, Set},
    walk::{Walk, field_type, identity, is_empty_container, named, subtree_fields, walk},
};
use crate::{
    json::{push_escaped, sorted},
    schema::{Shape, Table, TypeId},
};

/// Returns the fields that the creator of `object` owns, or `None` if there are none.
pub(super) fn fields(table: &Table, ty: TypeId, object: &Value) -> Option<String> {
    let Walk::Fields(ty) = walk(table, Some(ty)) else { return None };
    let object = object.as_object()?;
    let mut writer = Writer { table, out: String::with_capacity(4096) };
    let has_fields = writer.set(false, |writer| {
        for (name, value) in sorted(object) {
            let ty = field_type(table, ty, name).0;
            match name.as_str() {
                "apiVersion" | "kind" => {}
                "metadata" => writer.metadata(ty, value),
                _ => {
                    let is_struct = ty.is_some_and(|id| matches!(table.get(id).shape, Shape::Object { .. }));
                    let here = !is_struct || is_empty_container(value);
                    writer.member("f:", name, |writer| writer.value(ty, value, here, true));
                }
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

    /// Writes the field set of `value`. If `marks_maps` is true, the path of each map is included in the set,
    /// in addition to the map's entries. This applies only to maps outside of lists.
    fn value(&mut self, ty: Option<TypeId>, value: &Value, here: bool, marks_maps: bool) -> bool {
        let table = self.table;
        match (walk(table, ty), value) {
            (Walk::Fields(id), Value::Object(map)) => {
                let is_map = id.is_none_or(|id| matches!(table.get(id).shape, Shape::Map { .. }));
                self.set(here || (marks_maps && is_map), |writer| writer.fields(id, map, marks_maps))
            }
            (Walk::Items { item, keys }, Value::Array(list)) => {
                let mut items: Vec<(String, &Value)> = Vec::with_capacity(list.len());
                for value in list {
                    if let Some(Element::Key(id) | Element::Item(id)) = identity(table, item, keys, value) {
                        items.push((id, value));
                    }
                }
                items.sort_unstable_by(|a, b| a.0.cmp(&b.0));
                if items.windows(2).any(|pair| pair[0].0 == pair[1].0) {
                    // List items with the same merge key share one entry, so their field sets must be merged.
                    return self.serialize(&Set { here, ..named(table, ty, value) });
                }
                let prefix = if keys.is_some() { "k:" } else { "v:" };
                self.set(here, |writer| {
                    for (id, value) in items {
                        writer.member(prefix, &id, |writer| writer.value(Some(item), value, true, false));
                    }
                })
            }
            _ => {
                self.out.push_str("{}");
                true
            }
        }
    }

    fn fields(&mut self, ty: Option<TypeId>, map: &Map<String, Value>, marks_maps: bool) {
        for (name, value) in sorted(map) {
            // A scalar value is a leaf regardless of its schema type.
            let is_scalar = !value.is_object() && !value.is_array();
            let (ty, declared) = if is_scalar { (None, false) } else { field_type(self.table, ty, name) };
            let here = !declared || is_empty_container(value);
            self.member("f:", name, |writer| writer.value(ty, value, here, marks_maps));
        }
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
