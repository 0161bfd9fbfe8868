//! Types of built-in kinds, from the schema table.

use std::sync::Arc;

use api::GroupVersionKind;
use api::schema::{Format, Shape, Table, TypeId};

use super::{Field, Form, ListKind, Object, Schema, Type};

impl Schema {
    pub(crate) fn builtin(kind: &GroupVersionKind) -> Option<Arc<Self>> {
        Table::builtin().kind(kind).map(Self::of_type)
    }

    /// Converts a type from the schema table. Fields are resolved lazily, because types can be cyclic.
    pub(crate) fn of_type(id: TypeId) -> Arc<Self> {
        Arc::new(Self { form: form(id), nullable: true, size_max: u64::MAX, bytes_min: 1 })
    }
}

fn form(id: TypeId) -> Form {
    let table = Table::builtin();
    let entry = table.get(id);
    match &entry.shape {
        Shape::Object { fields, preserve_unknown, .. } => {
            if *preserve_unknown && fields.is_empty() {
                return Form::Plain(Type::Dyn);
            }
            let fields = fields.iter().map(|field| (field.name.clone(), Field::Kind(field.ty))).collect();
            Form::Object(Arc::new(Object::new(entry.name.clone(), fields)))
        }
        Shape::Map { value, .. } => Form::Map { values: Schema::of_type(*value) },
        Shape::List { item, kind } => Form::List { items: Schema::of_type(*item), kind: list_kind(kind) },
        Shape::String { format, .. } => match format {
            Some(Format::Time | Format::MicroTime) => Form::DateTime,
            _ => Form::Text,
        },
        Shape::Integer { .. } => Form::Integer,
        Shape::Number => Form::Number,
        Shape::Boolean => Form::Boolean,
        Shape::Bytes => Form::Bytes,
        Shape::IntOrString | Shape::Quantity | Shape::Any => Form::Plain(Type::Dyn),
    }
}

fn list_kind(kind: &api::schema::ListKind) -> ListKind {
    match kind {
        api::schema::ListKind::Atomic => ListKind::Atomic,
        api::schema::ListKind::Set => ListKind::Set,
        api::schema::ListKind::Map { keys } => ListKind::Map(keys.clone()),
    }
}
