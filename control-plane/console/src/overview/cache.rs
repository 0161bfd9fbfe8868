//! Read access to the watch cache during one scan for cluster problems.

use std::{
    cell::{Cell, OnceCell},
    collections::HashMap,
    sync::Arc,
};

use api::GroupVersionResource;
use registry::{Encoded, Registry, Snapshot};

use super::{
    limits::{FILL_POLL, FILL_POLLS_MAX},
    object::text,
    problem::{Kind, Topic},
};

/// The objects that a problem detection rule can look up.
pub(super) trait Objects {
    /// Lists the objects in `namespace`, or in all namespaces if it is empty.
    fn list(&self, kind: Kind, namespace: &str) -> Vec<Arc<Encoded>>;

    fn get(&self, kind: Kind, namespace: &str, name: &str) -> Option<Arc<Encoded>>;

    /// Whether an object is known not to exist. False while its kind cannot be read.
    fn is_missing(&self, kind: Kind, namespace: &str, name: &str) -> bool;
}

/// Events keyed by the involved object's namespace and UID, newest first.
type Events = HashMap<(String, String), Vec<Arc<Encoded>>>;

pub(super) struct Cache<'a> {
    registry: &'a Registry,
    polls_left: Cell<u32>,
    events: OnceCell<Events>,
}

impl<'a> Cache<'a> {
    pub(super) fn new(registry: &'a Registry) -> Self {
        Self { registry, polls_left: Cell::new(FILL_POLLS_MAX), events: OnceCell::new() }
    }

    /// Returns a cache snapshot, blocking briefly while a lazily filled cache syncs, so that the first
    /// response is complete.
    pub(super) fn synced_snapshot(&self, resource: &GroupVersionResource) -> Option<Snapshot> {
        loop {
            if let Some(snapshot) = self.registry.cached(resource) {
                return Some(snapshot);
            }
            self.polls_left.set(self.polls_left.get().checked_sub(1)?);
            std::thread::sleep(FILL_POLL);
        }
    }

    /// Returns the message of the newest Event that matches `topic`. Ignores Events in other namespaces,
    /// because any tenant could have written them.
    pub(super) fn event(&self, namespace: &str, topic: &Topic) -> Option<String> {
        let events = self.events.get_or_init(|| {
            let mut by_object = Events::new();
            for event in self.synced_snapshot(&Kind::EVENT.resource()).iter().flat_map(Snapshot::iter) {
                let field = |name: &str| event.fields.get(name).unwrap_or_default();
                if field("type") == "Warning" {
                    let key = (event.namespace.clone(), field("involvedObject.uid").to_owned());
                    by_object.entry(key).or_default().push(Arc::clone(event));
                }
            }
            by_object.values_mut().for_each(|events| events.sort_by_key(|event| -event.revision));
            by_object
        });
        let events = events.get(&(namespace.to_owned(), topic.uid.clone()))?.iter();
        events
            .filter(|event| event.fields.get("reason") == Some(topic.reason))
            .filter_map(|event| Some(text(&event.tree().ok()?["message"]).to_owned()))
            // All probe failures share one Event reason. Skip readiness probes, which never restart a
            // container.
            .find(|message| !message.contains("Readiness probe"))
    }
}

impl Objects for Cache<'_> {
    fn list(&self, kind: Kind, namespace: &str) -> Vec<Arc<Encoded>> {
        let Some(all) = self.registry.cached(&kind.resource()) else { return Vec::new() };
        all.in_namespace(namespace).cloned().collect()
    }

    fn get(&self, kind: Kind, namespace: &str, name: &str) -> Option<Arc<Encoded>> {
        self.registry.cached(&kind.resource())?.get(namespace, name).cloned()
    }

    fn is_missing(&self, kind: Kind, namespace: &str, name: &str) -> bool {
        self.registry.cached(&kind.resource()).is_some_and(|all| all.get(namespace, name).is_none())
    }
}
