//! The table of types and how to find one.

use std::collections::{BTreeMap, HashMap};
use std::sync::{LazyLock, OnceLock};

use super::shape::{Field, Shape, Type};
use crate::{GroupVersionKind, KubernetesVersion};

/// Fields of a type up to which one is found by a linear search; `PodSpec` has fewer.
const LINEAR_SEARCH_FIELDS_MAX: usize = 48;

/// A type within one table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TypeId(pub u32);

/// A piece of documentation within one table; 0 is the empty one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Doc(pub u32);

/// All types of the built-in kinds, or those of one custom resource.
#[derive(Debug)]
pub struct Table {
    types: Vec<Type>,
    names: HashMap<String, TypeId>,
    kinds: BTreeMap<GroupVersionKind, TypeId>,
    docs: Docs,
    /// The schema of a custom resource as its author wrote it; `None` for the built-in table.
    published: Option<Box<str>>,
}

/// Texts by number: given as such, or deflated until the first one is asked for.
#[derive(Debug)]
pub(super) enum Docs {
    /// In memory.
    Plain(Vec<String>),
    /// Deflated and separated by NUL.
    Packed(&'static [u8], OnceLock<Vec<String>>),
}

impl Table {
    /// The table of all built-in kinds, loaded on first use (a few milliseconds).
    pub fn builtin() -> &'static Self {
        static TABLE: LazyLock<Table> = LazyLock::new(|| super::load::builtin(KubernetesVersion::NEWEST));
        &TABLE
    }

    /// The built-in table without the fields that came after `version`. A [`TypeId`] means the same in all of these tables.
    pub fn builtin_at(version: KubernetesVersion) -> &'static Self {
        static EMULATED: LazyLock<Table> = LazyLock::new(|| super::load::builtin(KubernetesVersion::OLDEST));
        if version == KubernetesVersion::NEWEST { Self::builtin() } else { &EMULATED }
    }

    pub(super) fn new(
        types: Vec<Type>,
        names: HashMap<String, TypeId>,
        kinds: BTreeMap<GroupVersionKind, TypeId>,
        docs: Docs,
        published: Option<Box<str>>,
    ) -> Self {
        Self { types, names, kinds, docs, published }
    }

    /// The type of a kind.
    pub fn kind(&self, gvk: &GroupVersionKind) -> Option<TypeId> {
        self.kinds.get(gvk).copied()
    }

    /// The type of this name, such as `io.k8s.api.core.v1.PodSpec`.
    pub fn by_name(&self, name: &str) -> Option<TypeId> {
        self.names.get(name).copied()
    }

    /// The type of an id that came from this table.
    pub fn get(&self, id: TypeId) -> &Type {
        &self.types[id.0 as usize]
    }

    /// All kinds, in order of group, version, kind.
    pub fn kinds(&self) -> impl Iterator<Item = (&GroupVersionKind, TypeId)> {
        self.kinds.iter().map(|(gvk, id)| (gvk, *id))
    }

    /// All types.
    pub fn types(&self) -> impl Iterator<Item = (TypeId, &Type)> {
        (0..).map(TypeId).zip(&self.types)
    }

    /// A field of an object type; `None` for other shapes.
    pub fn field(&self, id: TypeId, name: &str) -> Option<&Field> {
        let Shape::Object { fields, .. } = &self.get(id).shape else { return None };
        // Few names have the same length, so this compares fewer texts than a binary search. A schema may have thousands of fields.
        if fields.len() <= LINEAR_SEARCH_FIELDS_MAX {
            return fields.iter().find(|field| {
                field.name.len() == name.len()
                    && field.name.bytes().next() == name.bytes().next()
                    && field.name == name
            });
        }
        let at = fields.binary_search_by(|f| f.name.as_str().cmp(name)).ok()?;
        Some(&fields[at])
    }

    /// The text of a piece of documentation.
    pub fn doc(&self, doc: Doc) -> &str {
        let texts = match &self.docs {
            Docs::Plain(texts) => texts,
            Docs::Packed(bytes, texts) => texts.get_or_init(|| super::load::unpack(bytes)),
        };
        texts.get(doc.0 as usize).map_or("", String::as_str)
    }

    /// Whether this is the table of a custom resource: nulls and zero values stay, and wrong types are a matter
    /// of a [`Validator`](super::Validator) rather than of decoding.
    pub fn is_custom(&self) -> bool {
        self.published.is_some()
    }

    /// The schema of a custom resource as its author wrote it: JSON.
    pub fn published(&self) -> Option<&str> {
        self.published.as_deref()
    }
}
