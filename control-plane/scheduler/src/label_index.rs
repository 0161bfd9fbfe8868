//! An index by namespace and label, so that a scheduling cycle does not have to match a selector against
//! every object in a namespace.

use std::{
    collections::{BTreeSet, HashMap},
    hash::{DefaultHasher, Hash, Hasher},
};

use client::labels::Labels;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

/// An index key: the hash of a namespace and an optional label. A collision is harmless, because it only adds
/// candidates to match against the selector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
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

    /// Returns the requirements of a selector as sets of keys. A matching object has exactly one key of each set.
    /// The last set is the namespace alone.
    pub(crate) fn required(
        namespace: &str,
        selector: &LabelSelector,
    ) -> impl Iterator<Item = BTreeSet<Self>> {
        let sets =
            selector.match_expressions.iter().flatten().filter(|one| one.operator == "In").map(move |one| {
                one.values
                    .iter()
                    .flatten()
                    .map(|value| Self::new(namespace, Some((&one.key, value))))
                    .collect()
            });
        sets.chain(Self::all(namespace, selector.match_labels.as_ref()).map(|entry| BTreeSet::from([entry])))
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

    /// Returns the values that meet the most selective requirement of `selector`.
    pub(crate) fn rarest<'a>(
        &'a self,
        namespace: &str,
        selector: &LabelSelector,
    ) -> impl Iterator<Item = &'a T> + use<'a, T> {
        let rarest = Entry::required(namespace, selector).min_by_key(|entries| self.count(entries));
        rarest.into_iter().flatten().flat_map(|entry| self.get(entry))
    }

    pub(crate) fn count(&self, entries: &BTreeSet<Entry>) -> usize {
        entries.iter().filter_map(|entry| self.0.get(entry)).map(BTreeSet::len).sum()
    }
}
