//! An index by namespace and label, so that a scheduling cycle does not have to match a selector against
//! every object in a namespace.

use std::{
    collections::{BTreeSet, HashMap},
    hash::{DefaultHasher, Hash, Hasher},
};

use client::labels::Labels;

/// An index key: the hash of a namespace and an optional label. A collision is harmless, because it only adds
/// candidates to match against the selector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Entry(u64);

impl Entry {
    pub(crate) fn new(namespace: &str, label: Option<(&String, &String)>) -> Self {
        let mut hasher = DefaultHasher::new();
        (namespace, label).hash(&mut hasher);
        Self(hasher.finish())
    }

    /// Returns an object's index keys: one per label, plus one for its namespace.
    pub(crate) fn all(namespace: &str, labels: Option<&Labels>) -> impl Iterator<Item = Self> {
        labels.into_iter().flatten().map(Some).chain([None]).map(move |label| Self::new(namespace, label))
    }
}

#[derive(Debug)]
pub(crate) struct LabelIndex<T>(HashMap<Entry, BTreeSet<T>>);

impl<T> Default for LabelIndex<T> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<T: Ord> LabelIndex<T> {
    pub(crate) fn insert(&mut self, entry: Entry, value: T) {
        self.0.entry(entry).or_default().insert(value);
    }

    pub(crate) fn remove(&mut self, entry: Entry, value: &T) {
        if let Some(values) = self.0.get_mut(&entry)
            && values.remove(value)
            && values.is_empty()
        {
            self.0.remove(&entry);
        }
    }

    pub(crate) fn get(&self, entry: Entry) -> impl Iterator<Item = &T> {
        self.0.get(&entry).into_iter().flatten()
    }

    /// Returns the values indexed under the least common of these labels.
    pub(crate) fn rarest<'a>(
        &'a self,
        namespace: &str,
        labels: Option<&Labels>,
    ) -> impl Iterator<Item = &'a T> + use<'a, T> {
        let sets = Entry::all(namespace, labels).map(|entry| self.0.get(&entry));
        sets.min_by_key(|values| values.map_or(0, BTreeSet::len)).flatten().into_iter().flatten()
    }
}
