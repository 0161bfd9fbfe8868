//! Indexes that avoid scanning a namespace. One finds the objects that have given labels, and the other finds
//! the selectors that match given labels.
//!
//! An object has one index entry per label and one for its namespace. A selector is indexed under one entry
//! that every matching object must have. Both lookups return candidates, which the caller must still match.

use std::sync::Arc;

use client::{Informer, informer::Cached, labels::Labels};

/// Name of the index of objects by their selector.
pub(crate) const BY_SELECTOR: &str = "selector";

/// Returns the index entries for an object with these labels.
pub(crate) fn entries(namespace: &str, labels: Option<&Labels>) -> Vec<String> {
    let of_labels = labels.into_iter().flatten().map(|label| entry(namespace, label));
    of_labels.chain([namespace.to_owned()]).collect()
}

/// Returns the index entry for a selector that requires these labels. Uses the longest value, which is likely
/// the most selective.
pub(crate) fn selector_entry(namespace: &str, required: Option<&Labels>) -> Vec<String> {
    let longest = required.into_iter().flatten().max_by_key(|(_, value)| value.len());
    vec![longest.map_or_else(|| namespace.to_owned(), |label| entry(namespace, label))]
}

/// Returns the objects that have the least common of the required labels. `index` must be built from
/// [`entries`].
pub(crate) fn labeled<K: Cached>(
    informer: &Informer<K>,
    index: &'static str,
    namespace: &str,
    required: Option<&Labels>,
) -> Vec<Arc<K>> {
    let rarest =
        entries(namespace, required).into_iter().min_by_key(|entry| informer.index_len(index, entry));
    rarest.map(|entry| informer.by_index(index, &entry)).unwrap_or_default()
}

/// Returns the objects whose selector may match these labels, using the [`BY_SELECTOR`] index.
pub(crate) fn selecting<K: Cached>(
    informer: &Informer<K>,
    namespace: &str,
    labels: Option<&Labels>,
) -> Vec<Arc<K>> {
    entries(namespace, labels).iter().flat_map(|entry| informer.by_index(BY_SELECTOR, entry)).collect()
}

fn entry(namespace: &str, (key, value): (&String, &String)) -> String {
    [namespace, "/", key.as_str(), "=", value.as_str()].concat()
}
