//! Remembers namespace names for a short time, to decide when a plugin must not rely on a lagging cache.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits::{RECENT_NAMESPACE_TTL, RECENT_NAMESPACES_MAX};

/// A bounded set of names that expire.
#[derive(Default)]
pub(super) struct Recent(Mutex<BTreeMap<String, Instant>>);

impl Recent {
    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.lock().get(name).is_some_and(|added| added.elapsed() < RECENT_NAMESPACE_TTL)
    }

    pub(super) fn insert(&self, name: &str) {
        let mut names = self.0.lock();
        if names.len() >= RECENT_NAMESPACES_MAX {
            names.retain(|_, added| added.elapsed() < RECENT_NAMESPACE_TTL);
        }
        if names.len() >= RECENT_NAMESPACES_MAX {
            names.pop_first();
        }
        names.insert(name.to_owned(), Instant::now());
    }
}
