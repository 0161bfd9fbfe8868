//! The keys of objects in the store.
//!
//! In this module, an object's "name" means its store key without `/registry/`, such as
//! `apps/deployments/default/web`.

use api::GroupResource;
use store_client::KeyRange;

use crate::catalog;

/// The key prefix of all objects.
pub(super) const OBJECTS: &str = "/registry/";

/// Returns the key range of a resource in `namespace`, or in all namespaces if `namespace` is empty.
pub(super) fn keys_in(resource: &GroupResource, namespace: &str) -> KeyRange {
    let prefix = catalog::prefix(&resource.group, &resource.resource);
    KeyRange::prefix(if namespace.is_empty() { prefix } else { format!("{prefix}{namespace}/") })
}

/// Returns the exclusive range end for a prefix that ends with a slash.
pub(super) fn end_of(prefix: &str) -> String {
    format!("{}0", prefix.strip_suffix('/').unwrap_or(prefix))
}

pub(super) fn interval(start: String, end: String) -> KeyRange {
    KeyRange::Interval { start: start.into(), end: end.into() }
}

/// Strips `/registry/` from a key. Returns `None` if it is not an object key.
pub(super) fn name_of(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(key).ok()?.strip_prefix(OBJECTS)
}

/// Splits a stripped key into resource, namespace and name.
pub(super) fn split(name: &str) -> Option<(GroupResource, &str, &str)> {
    let (group, rest) = name.split_once('/')?;
    let (resource, rest) = rest.split_once('/')?;
    let (namespace, name) = rest.split_once('/').unwrap_or(("", rest));
    let group = if group == "core" { "" } else { group };
    Some((GroupResource { group: group.to_owned(), resource: resource.to_owned() }, namespace, name))
}
