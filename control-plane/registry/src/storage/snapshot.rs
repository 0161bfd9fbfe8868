//! Point-in-time snapshots of a watch cache.

use std::{ops::Bound, sync::Arc};

use super::{
    objects::{ByKey, NODE_NAME, Objects},
    selection::Selection,
};
use crate::contract::Encoded;

/// A consistent snapshot of one resource's watch cache. Cheap to take and to hold briefly.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub(super) revision: i64,
    pub(super) objects: Objects,
}

impl Snapshot {
    /// The store revision of the snapshot.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns an object. `namespace` is empty for cluster-scoped resources.
    pub fn get(&self, namespace: &str, name: &str) -> Option<&Arc<Encoded>> {
        self.objects.by_key.get(key(namespace, name).as_str())
    }

    /// Returns the number of objects.
    pub fn len(&self) -> usize {
        self.objects.by_key.len()
    }

    /// Whether the snapshot has no objects.
    pub fn is_empty(&self) -> bool {
        self.objects.by_key.is_empty()
    }

    /// Every object, by namespace and name.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Encoded>> {
        self.objects.by_key.values()
    }

    /// The objects of one namespace, by name.
    pub fn in_namespace<'a>(&'a self, namespace: &str) -> impl Iterator<Item = &'a Arc<Encoded>> + use<'a> {
        self.after(namespace, "").map(|(_, object)| object)
    }

    /// Returns the objects whose `spec.nodeName` is `node`. Uses an index, so it stays fast in large
    /// clusters.
    #[must_use]
    pub fn on_node(&self, node: &str) -> Self {
        self.only(self.objects.by_node.get(node).cloned().unwrap_or_default())
    }

    /// Uses the name or node index to narrow the snapshot for a request's field selector. The result contains
    /// every matching object, and possibly others.
    pub(crate) fn narrowed(&self, selection: &Selection) -> Self {
        let has_namespaces = || self.iter().next().is_some_and(|object| !object.namespace.is_empty());
        let name = selection.required("metadata.name");
        if let Some(name) = name.filter(|_| !selection.namespace.is_empty() || !has_namespaces()) {
            let found = self.objects.by_key.get_key_value(key(&selection.namespace, name).as_str());
            let found = found.map(|(key, object)| ByKey::unit(Arc::clone(key), Arc::clone(object)));
            return self.only(found.unwrap_or_default());
        }
        match selection.required(NODE_NAME) {
            Some(node) if !self.objects.by_node.is_empty() => self.on_node(node),
            _ => self.clone(),
        }
    }

    fn only(&self, by_key: ByKey) -> Self {
        Self { revision: self.revision, objects: Objects { by_key, ..Objects::default() } }
    }

    /// Iterates over the objects with keys at or after `start`, in `namespace` or, if that is empty, in all
    /// namespaces.
    pub(crate) fn after<'a>(
        &'a self,
        namespace: &str,
        start: &str,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a Arc<Encoded>)> + use<'a> {
        let (mut from, to) = if namespace.is_empty() {
            (String::new(), None)
        } else {
            (format!("{namespace}/"), Some(format!("{namespace}0")))
        };
        if from.as_str() < start {
            from = start.to_owned();
        }
        let empty = to.as_ref().is_some_and(|to| from >= *to);
        let upper = match &to {
            Some(to) => Bound::Excluded(to.as_str()),
            None => Bound::Unbounded,
        };
        let bounds = (Bound::Included(from.as_str()), upper);
        let bounds = if empty { (Bound::Excluded("\u{10ffff}"), Bound::Unbounded) } else { bounds };
        self.objects.by_key.range::<_, str>(bounds)
    }
}

/// The key of an object within its resource.
pub(crate) fn key(namespace: &str, name: &str) -> String {
    if namespace.is_empty() { name.to_owned() } else { format!("{namespace}/{name}") }
}
