//! The objects of one resource with their index. Cheap to clone.

use std::sync::Arc;

use imbl::OrdMap;

use crate::contract::Encoded;

/// The indexed pod field. Thousands of node agents may select pods by this field.
pub(super) const NODE_NAME: &str = "spec.nodeName";

/// Objects keyed by `namespace/name`, or by name if cluster-scoped. The order matches the store's key order.
pub(super) type ByKey = OrdMap<Arc<str>, Arc<Encoded>>;

/// The cached objects of one resource, indexed by key and by node.
#[derive(Clone, Debug, Default)]
pub(super) struct Objects {
    pub(super) by_key: ByKey,
    /// An index by [`NODE_NAME`], if that field is selectable. Unassigned objects are under the empty name.
    pub(super) by_node: OrdMap<Arc<str>, ByKey>,
}

impl Objects {
    /// Inserts an object and returns its previous version.
    pub(super) fn insert(&mut self, key: Arc<str>, object: Arc<Encoded>) -> Option<Arc<Encoded>> {
        // Both maps share one copy of the key.
        let known = self.by_key.get_key_value(&*key).map(|(known, _)| Arc::clone(known));
        let key = known.unwrap_or(key);
        let before = self.by_key.insert(Arc::clone(&key), Arc::clone(&object));
        let node = object.fields.get(NODE_NAME);
        if let Some(left) = before.as_ref().and_then(|before| before.fields.get(NODE_NAME))
            && Some(left) != node
        {
            self.leave(left, &key);
        }
        if let Some(node) = node {
            match self.by_node.get_mut(node) {
                Some(objects) => _ = objects.insert(key, Arc::clone(&object)),
                None => _ = self.by_node.insert(node.into(), ByKey::unit(key, Arc::clone(&object))),
            }
        }
        before
    }

    /// Removes and returns an object.
    pub(super) fn remove(&mut self, key: &str) -> Option<Arc<Encoded>> {
        let before = self.by_key.remove(key)?;
        if let Some(node) = before.fields.get(NODE_NAME) {
            self.leave(node, key);
        }
        Some(before)
    }

    fn leave(&mut self, node: &str, key: &str) {
        let Some(objects) = self.by_node.get_mut(node) else { return };
        objects.remove(key);
        if objects.is_empty() {
            self.by_node.remove(node);
        }
    }
}
