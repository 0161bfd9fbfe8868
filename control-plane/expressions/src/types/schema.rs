//! The schema information that expressions need: a value's type, JSON representation and size limits.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Type, escape};
use crate::syntax::is_reserved;

/// One node of a schema.
#[derive(Debug, PartialEq)]
pub struct Schema {
    pub(crate) form: Form,
    pub(crate) nullable: bool,
    /// The maximum length of a string, list or map. Used for cost estimation.
    pub(crate) size_max: u64,
    /// The minimum size of a value as JSON, in bytes.
    pub(crate) bytes_min: u64,
}

/// How a JSON value maps to a CEL value.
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
    /// A value without a schema type. It takes part in comparisons, but expressions cannot access it.
    Preserved,
    /// A value decoded by its JSON type. The declared type is used only for type checking.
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

/// An object type with named fields. Object types are equal if their names are.
#[derive(Debug)]
pub struct Object {
    pub(crate) name: String,
    pub(crate) fields: BTreeMap<String, Field>,
    /// Maps escaped field names to their JSON names, where they differ.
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
    /// A field of a built-in kind, resolved lazily because those types can be cyclic.
    Kind(api::schema::TypeId),
}

impl Object {
    pub(crate) fn new(name: String, fields: BTreeMap<String, Field>) -> Self {
        let differs = |name: &String| Some((escape(name).filter(|escaped| escaped != name)?, name.clone()));
        let escaped = fields.keys().filter_map(differs).collect();
        Self { name, fields, escaped }
    }

    /// Looks up an accessible field by its escaped name.
    pub fn field(&self, name: &str) -> Option<Arc<Schema>> {
        // Both `self.namespace` and `self.__namespace__` are accepted.
        let original = self.escaped.get(name).map_or(name, String::as_str);
        if original == name && !is_reserved(name) && escape(name).as_deref() != Some(name) {
            return None;
        }
        self.original_field(original).filter(|schema| schema.is_visible())
    }

    /// Looks up a field by its JSON name.
    pub fn original_field(&self, name: &str) -> Option<Arc<Schema>> {
        match self.fields.get(name)? {
            Field::Known(schema) => Some(schema.clone()),
            Field::Kind(id) => Some(Schema::of_type(*id)),
        }
    }

    /// Like [`Self::original_field`], but borrows. Returns `None` for fields of built-in kinds, which are
    /// read without a schema.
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

    /// Whether values of this schema are accessible from CEL.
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
