//! Finds objects by their labels, and selectors by the labels that they select, without a scan of the namespace.
//!
//! An object has one entry for each label and one for its namespace. A selector has one of these entries, which
//! everything that it selects must have. Both lookups answer candidates: the caller still has to match them.

use std::sync::Arc;

use client::{Informer, informer::Cached, labels::Labels};

/// Name of the index of objects by their selector.
pub(crate) const BY_SELECTOR: &str = "selector";

/// The entries of an object with these labels.
pub(crate) fn entries(namespace: &str, labels: Option<&Labels>) -> Vec<String> {
    let of_labels = labels.into_iter().flatten().map(|label| entry(namespace, label));
    of_labels.chain([namespace.to_owned()]).collect()
}

/// The entry of a selector that requires these labels. The longest is taken, as the most likely to be rare.
pub(crate) fn selector_entry(namespace: &str, required: Option<&Labels>) -> Vec<String> {
    let longest = required.into_iter().flatten().max_by_key(|(_, value)| value.len());
    vec![longest.map_or_else(|| namespace.to_owned(), |label| entry(namespace, label))]
}

/// The objects in an index of [`entries`] that have the rarest of the required labels.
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

/// The objects in the index [`BY_SELECTOR`] whose selector may select these labels.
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
