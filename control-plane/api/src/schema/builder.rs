//! Builds a schema table, deduplicating anonymous types.

use std::collections::HashMap;

use super::shape::{Field, ListKind, NullElement, Shape, Type};
use super::table::{Doc, Docs, Table, TypeId};
use crate::GroupVersionKind;

/// Builds a schema table.
#[derive(Default)]
pub(super) struct Builder {
    types: Vec<Type>,
    names: HashMap<String, TypeId>,
    kinds: Vec<(GroupVersionKind, TypeId)>,
}

impl Builder {
    /// Reserves an ID for a named object type whose fields are set later.
    pub(super) fn declare(&mut self, name: &str, doc: Doc, shape: Shape) -> TypeId {
        let id = self.push(Type { name: name.to_owned(), doc, shape, null_element: NullElement::Kept });
        self.names.insert(name.to_owned(), id);
        id
    }

    /// Adds an anonymous type.
    pub(super) fn anonymous(&mut self, shape: Shape) -> TypeId {
        self.element(shape, NullElement::Kept)
    }

    /// Adds an anonymous type for map values or list items.
    pub(super) fn element(&mut self, shape: Shape, null_element: NullElement) -> TypeId {
        self.push(Type { name: String::new(), doc: Doc::default(), shape, null_element })
    }

    /// Sets the fields of a declared object.
    pub(super) fn set_fields(&mut self, id: TypeId, mut new: Vec<Field>) {
        new.sort_by(|a, b| a.name.cmp(&b.name));
        if let Shape::Object { fields, .. } = &mut self.types[id.0 as usize].shape {
            *fields = new;
        }
    }

    /// Adds a copy of an object type with changed fields. Its name still finds the original.
    pub(super) fn with_fields(&mut self, id: TypeId, change: impl FnMut(&mut Field)) -> TypeId {
        let mut copy = self.types[id.0 as usize].clone();
        if let Shape::Object { fields, .. } = &mut copy.shape {
            fields.iter_mut().for_each(change);
        }
        self.push(copy)
    }

    /// Removes and returns an object's fields. Returns an empty list for other shapes.
    pub(super) fn take_fields(&mut self, id: TypeId) -> Vec<Field> {
        match &mut self.types[id.0 as usize].shape {
            Shape::Object { fields, .. } => std::mem::take(fields),
            _ => Vec::new(),
        }
    }

    /// Registers `id` as the type of a kind.
    pub(super) fn kind(&mut self, gvk: GroupVersionKind, id: TypeId) {
        self.kinds.push((gvk, id));
    }

    /// Looks up a declared type by name.
    pub(super) fn type_by_name(&self, name: &str) -> Option<TypeId> {
        self.names.get(name).copied()
    }

    pub(super) fn len(&self) -> usize {
        self.types.len()
    }

    /// Copies a type and all types it references from another table, omitting documentation.
    pub(super) fn import(&mut self, from: &Table, id: TypeId) -> TypeId {
        let source = from.get(id);
        if let Some(done) = self.type_by_name(&source.name).filter(|_| !source.name.is_empty()) {
            return done;
        }
        let mut shape = source.shape.clone();
        let mut fields = Vec::new();
        match &mut shape {
            Shape::Object { fields: theirs, .. } => fields = std::mem::take(theirs),
            Shape::List { item, .. } => *item = self.import(from, *item),
            Shape::Map { value, .. } => *value = self.import(from, *value),
            _ => {}
        }
        let new = match source.name.as_str() {
            "" => self.anonymous(shape),
            name => self.declare(name, Doc::default(), shape),
        };
        for field in &mut fields {
            field.ty = self.import(from, field.ty);
            field.doc = Doc::default();
            field.rules.clear();
        }
        self.set_fields(new, fields);
        new
    }

    pub(super) fn finish(self, docs: Docs, published: Option<Box<str>>) -> Table {
        Table::new(self.types, self.names, self.kinds.into_iter().collect(), docs, published)
    }

    fn push(&mut self, ty: Type) -> TypeId {
        let id = u32::try_from(self.types.len()).expect("tables are bounded far below 2^32 types");
        self.types.push(ty);
        TypeId(id)
    }
}

/// Returns an object shape with an empty field list.
pub(super) fn object(preserve_unknown: bool, atomic: bool) -> Shape {
    Shape::Object { fields: Vec::new(), preserve_unknown, atomic }
}

/// A plain string.
pub(super) fn string() -> Shape {
    Shape::String { format: None, enum_values: Vec::new() }
}

/// Parses a list kind from the table file: empty (atomic), `set`, or the map keys.
pub(super) fn list_kind(text: &str) -> ListKind {
    match text {
        "" => ListKind::Atomic,
        "set" => ListKind::Set,
        keys => ListKind::Map { keys: keys.split(',').map(str::to_owned).collect() },
    }
}
