//! The objects of one resource with their index. Cheap to clone.

use std::sync::Arc;

use imbl::OrdMap;

use crate::contract::Encoded;

/// The field of pods that thousands of agents select by.
pub(super) const NODE_NAME: &str = "spec.nodeName";

/// Objects by `namespace/name`, or by name where there are no namespaces; the order of the store's keys.
pub(super) type ByKey = OrdMap<Arc<str>, Arc<Encoded>>;

/// See the module.
#[derive(Clone, Debug, Default)]
pub(super) struct Objects {
    pub(super) by_key: ByKey,
    /// The same objects by [`NODE_NAME`], where that can be selected by. Those without a node are under the empty name.
    pub(super) by_node: OrdMap<Arc<str>, ByKey>,
}

impl Objects {
    /// Answers what was there before.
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

    /// Answers what was there.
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
