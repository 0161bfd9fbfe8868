//! What a schema says to expressions: the type of a value, how to read it from JSON, and how large it can be.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Type, escape};
use crate::syntax::is_reserved;

/// One node of a schema.
#[derive(Debug, PartialEq)]
pub struct Schema {
    pub(crate) form: Form,
    pub(crate) nullable: bool,
    /// Length of the longest text or list, entries of the largest map. Costs are estimated from it.
    pub(crate) size_max: u64,
    /// Bytes of the smallest value as JSON.
    pub(crate) bytes_min: u64,
}

/// How a value looks in JSON and in an expression.
#[derive(Debug, PartialEq)]
pub(crate) enum Form {
    IntOrString,
    Boolean,
    Number,
    Integer,
    Text,
    Bytes,
    Duration,
    Date,
    DateTime,
    List {
        items: Arc<Schema>,
        kind: ListKind,
    },
    Map {
        values: Arc<Schema>,
    },
    Object(Arc<Object>),
    /// Has no type in the schema. Such values can be compared, but no expression can name them.
    Preserved,
    /// Read as JSON says it; the type is only for the checker.
    Plain(Type),
}

/// `x-kubernetes-list-type`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum ListKind {
    #[default]
    Atomic,
    Set,
    Map(Vec<String>),
}

/// An object with named fields. Two are the same type if they have the same name.
#[derive(Debug)]
pub struct Object {
    pub(crate) name: String,
    pub(crate) fields: BTreeMap<String, Field>,
    /// From the names that expressions use to those in JSON, where they differ.
    escaped: BTreeMap<String, String>,
}

impl PartialEq for Object {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

#[derive(Debug)]
pub(crate) enum Field {
    Known(Arc<Schema>),
    /// A field of a built-in kind, whose types refer to each other in cycles.
    Kind(api::schema::TypeId),
}

impl Object {
    pub(crate) fn new(name: String, fields: BTreeMap<String, Field>) -> Self {
        let differs = |name: &String| Some((escape(name).filter(|escaped| escaped != name)?, name.clone()));
        let escaped = fields.keys().filter_map(differs).collect();
        Self { name, fields, escaped }
    }

    /// The field that an expression calls `name`, if expressions can see it.
    pub fn field(&self, name: &str) -> Option<Arc<Schema>> {
        // `self.namespace` is understood as well as `self.__namespace__`.
        let original = self.escaped.get(name).map_or(name, String::as_str);
        if original == name && !is_reserved(name) && escape(name).as_deref() != Some(name) {
            return None;
        }
        self.original_field(original).filter(|schema| schema.is_visible())
    }

    /// The field that JSON calls `name`.
    pub fn original_field(&self, name: &str) -> Option<Arc<Schema>> {
        match self.fields.get(name)? {
            Field::Known(schema) => Some(schema.clone()),
            Field::Kind(id) => Some(Schema::of_type(*id)),
        }
    }

    /// As [`Self::original_field`], by reference; fields of built-in kinds need none to be read.
    pub fn known_field(&self, name: &str) -> Option<&Schema> {
        match self.fields.get(name)? {
            Field::Known(schema) => Some(schema),
            Field::Kind(_) => None,
        }
    }
}

impl Schema {
    pub(crate) fn plain(of: Type) -> Self {
        Self { form: Form::Plain(of), nullable: true, size_max: u64::MAX, bytes_min: 1 }
    }

    pub(crate) fn record(name: &str, fields: impl IntoIterator<Item = (String, Type)>) -> Self {
        let field = |(name, of)| match of {
            Type::Schema(schema) => (name, Field::Known(schema)),
            of => (name, Field::Known(Arc::new(Self::plain(of)))),
        };
        let object = Object::new(name.to_owned(), fields.into_iter().map(field).collect());
        Self { form: Form::Object(Arc::new(object)), nullable: true, size_max: 0, bytes_min: 2 }
    }

    /// Whether expressions can name such values.
    pub(crate) fn is_visible(&self) -> bool {
        match &self.form {
            Form::Preserved => false,
            Form::List { items, .. } => items.is_visible(),
            Form::Map { values } => values.is_visible(),
            _ => true,
        }
    }

    pub(crate) fn checked_type(&self) -> Type {
        match &self.form {
            Form::IntOrString | Form::Preserved => Type::Dyn,
            Form::Boolean => Type::Bool,
            Form::Number => Type::Double,
            Form::Integer => Type::Int,
            Form::Text => Type::String,
            Form::Bytes => Type::Bytes,
            Form::Duration => Type::Duration,
            Form::Date | Form::DateTime => Type::Timestamp,
            Form::List { items, .. } => Type::list(items.checked_type()),
            Form::Map { values } => Type::map(Type::String, values.checked_type()),
            Form::Object(object) => Type::Object(object.clone()),
            Form::Plain(of) => of.checked(),
        }
    }
}
