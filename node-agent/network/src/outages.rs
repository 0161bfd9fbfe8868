//! Tracks rules and routes that are missing from the kernel. The node's health checks fail while any are
//! missing.

use std::{collections::BTreeSet, sync::Arc};

use parking_lot::Mutex;

/// The rules and routes that are currently not applied on this node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Outages(Arc<Mutex<BTreeSet<&'static str>>>);

impl Outages {
    /// Returns a message that lists the outages, or `None` if there are none.
    pub fn describe(&self) -> Option<String> {
        let names: Vec<&str> = self.0.lock().iter().copied().collect();
        (!names.is_empty()).then(|| format!("not applied: {}", names.join(", ")))
    }

    pub(crate) fn begin(&self, name: &'static str) {
        self.0.lock().insert(name);
    }

    pub(crate) fn end(&self, name: &'static str) {
        self.0.lock().remove(name);
    }
}
