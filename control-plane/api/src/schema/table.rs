//! The schema table and its lookups.

use std::collections::{BTreeMap, HashMap};
use std::sync::{LazyLock, OnceLock};

use super::shape::{Field, Shape, Type};
use crate::{GroupVersionKind, KubernetesVersion};

/// Maximum field count for which lookups use a linear search. `PodSpec` has fewer fields.
const LINEAR_SEARCH_FIELDS_MAX: usize = 48;

/// The index of a type in its table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TypeId(pub u32);

/// The index of a description in its table. Index 0 is the empty description.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Doc(pub u32);

/// The schema types for all built-in kinds, or for a single custom resource.
#[derive(Debug)]
pub struct Table {
    types: Vec<Type>,
    names: HashMap<String, TypeId>,
    kinds: BTreeMap<GroupVersionKind, TypeId>,
    docs: Docs,
    /// The original CRD schema, or `None` for the built-in table.
    published: Option<Box<str>>,
}

/// A table's descriptions, either plain or compressed until first use.
#[derive(Debug)]
pub(super) enum Docs {
    /// Uncompressed.
    Plain(Vec<String>),
    /// Deflate-compressed, NUL-separated descriptions.
    Packed(&'static [u8], OnceLock<Vec<String>>),
}

impl Table {
    /// The table of all built-in kinds, loaded on first use (a few milliseconds).
    pub fn builtin() -> &'static Self {
        static TABLE: LazyLock<Table> = LazyLock::new(|| super::load::builtin(KubernetesVersion::NEWEST));
        &TABLE
    }

    /// The built-in table without fields added after `version`. [`TypeId`]s are the same for all versions.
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

    /// Looks up the type for a kind.
    pub fn kind(&self, gvk: &GroupVersionKind) -> Option<TypeId> {
        self.kinds.get(gvk).copied()
    }

    /// Looks up a type by name, such as `io.k8s.api.core.v1.PodSpec`.
    pub fn by_name(&self, name: &str) -> Option<TypeId> {
        self.names.get(name).copied()
    }

    /// Returns the type with the given ID, which must come from this table.
    pub fn get(&self, id: TypeId) -> &Type {
        &self.types[id.0 as usize]
    }

    /// Returns all kinds, sorted by group, version and kind.
    pub fn kinds(&self) -> impl Iterator<Item = (&GroupVersionKind, TypeId)> {
        self.kinds.iter().map(|(gvk, id)| (gvk, *id))
    }

    /// All types.
    pub fn types(&self) -> impl Iterator<Item = (TypeId, &Type)> {
        (0..).map(TypeId).zip(&self.types)
    }

    /// Looks up a field by name. Returns `None` if the field does not exist or the type is not an object.
    pub fn field(&self, id: TypeId, name: &str) -> Option<&Field> {
        let Shape::Object { fields, .. } = &self.get(id).shape else { return None };
        // Search small types linearly. Few field names have the same length, so this needs fewer string
        // comparisons than a binary search. Binary search is used for large schemas, which can have thousands
        // of fields.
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

    /// Returns the text of a description.
    pub fn doc(&self, doc: Doc) -> &str {
        let texts = match &self.docs {
            Docs::Plain(texts) => texts,
            Docs::Packed(bytes, texts) => texts.get_or_init(|| super::load::unpack(bytes)),
        };
        texts.get(doc.0 as usize).map_or("", String::as_str)
    }

    /// Whether this table describes a custom resource. If so, decoding preserves nulls and zero values, and
    /// leaves type errors to the [`Validator`](super::Validator).
    pub fn is_custom(&self) -> bool {
        self.published.is_some()
    }

    /// Returns the original CRD schema as JSON, or `None` for the built-in table.
    pub fn published(&self) -> Option<&str> {
        self.published.as_deref()
    }
}
