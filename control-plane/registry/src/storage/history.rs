//! The recent changes of one resource, bounded in count, bytes and age.

use std::{
    collections::{HashMap, VecDeque},
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::Arc,
};

use super::{objects::NODE_NAME, selection::Selection};
use crate::{contract::Encoded, limits};

/// A change to a cached object.
#[derive(Debug)]
pub(crate) struct Change {
    /// The store's revision.
    pub(crate) revision: i64,
    /// The object after the change. For a deletion, its last state at the deletion's revision.
    pub(crate) object: Arc<Encoded>,
    /// The object before the change, or `None` for a creation.
    pub(crate) before: Option<Arc<Encoded>>,
    /// Whether the object was deleted.
    pub(crate) deleted: bool,
}

impl Change {
    pub(super) fn bytes(&self) -> usize {
        // Count delta-compressed objects at their uncompressed size, because the history may be all that
        // keeps their delta bases in memory.
        self.before.as_ref().map_or(0, |before| before.json.len()).max(self.object.json.len())
            + if self.deleted { self.object.json.len() } else { 0 }
            + 128
    }
}

/// A resource's watch history: its changes after the revision `floor`, oldest first.
#[derive(Debug, Default)]
pub(super) struct History {
    changes: VecDeque<Arc<Change>>,
    /// For each change, hashes of the object's name and its old and new node. They let thousands of resuming
    /// watches skip unrelated changes without reading them.
    hashes: VecDeque<[u64; 3]>,
    bytes: usize,
    floor: i64,
    /// For each node, the revision of its last change that was evicted from the history since `nodes_floor`.
    /// An idle node's watch can be at a resource version from a minute ago, which the pod history of a busy
    /// cluster no longer covers. The watch can still resume if no later change for that node was evicted.
    dropped_by_node: HashMap<Box<str>, i64>,
    nodes_floor: i64,
    has_dropped: bool,
    /// The revision of the newest change at the previous call to [`Self::expire`].
    expiring: i64,
}

impl History {
    /// Resets the history to start after `floor`.
    pub(super) fn begin(&mut self, floor: i64) {
        *self = Self { floor, nodes_floor: floor, ..Self::default() };
    }

    pub(super) fn push(&mut self, change: Arc<Change>) {
        self.bytes += change.bytes();
        let node = |object: &Encoded| object.fields.get(NODE_NAME).map_or(0, hash);
        self.hashes.push_back([
            hash(&change.object.name),
            change.before.as_deref().map_or(0, node),
            node(&change.object),
        ]);
        self.changes.push_back(change);
        while self.changes.len() > limits::HISTORY_CHANGES_MAX || self.bytes > limits::HISTORY_BYTES_MAX {
            let Some(_) = self.pop() else { break };
        }
    }

    /// Removes and returns the changes that were already present at the previous call, except the newest `kept`.
    pub(super) fn expire(&mut self, kept: usize) -> Vec<Arc<Change>> {
        let count = self.changes.partition_point(|change| change.revision <= self.expiring);
        let count = count.min(self.changes.len().saturating_sub(kept));
        self.expiring = self.changes.back().map_or(0, |newest| newest.revision);
        (0..count).filter_map(|_| self.pop()).collect()
    }

    fn pop(&mut self) -> Option<Arc<Change>> {
        let oldest = self.changes.pop_front()?;
        self.hashes.pop_front();
        self.bytes -= oldest.bytes();
        self.note_dropped(&oldest);
        Some(oldest)
    }

    fn note_dropped(&mut self, change: &Change) {
        (self.floor, self.has_dropped) = (change.revision, true);
        for node in
            change.before.iter().chain([&change.object]).filter_map(|object| object.fields.get(NODE_NAME))
        {
            match self.dropped_by_node.get_mut(node) {
                Some(last) => *last = change.revision,
                None => _ = self.dropped_by_node.insert(node.into(), change.revision),
            }
        }
        self.bound_nodes();
    }

    fn bound_nodes(&mut self) {
        if self.dropped_by_node.len() > limits::HISTORY_NODES_MAX {
            self.dropped_by_node.clear();
            self.nodes_floor = self.floor;
        }
    }

    /// Returns the revision up to which older changes must be loaded from the store, if that would let a
    /// watch with these selectors resume from `revision`.
    pub(super) fn extensible_floor(&self, revision: i64, selection: &Selection) -> Option<i64> {
        let has_dropped =
            selected_node(selection).map_or(self.has_dropped, |node| self.dropped_by_node.contains_key(node));
        (!has_dropped && revision < self.nodes_floor).then_some(self.nodes_floor)
    }

    /// Prepends the history `older`, which ends at revision `floor`, if `nodes_floor` still equals it.
    /// Changes that exceed the size limits are dropped, but are still recorded in `dropped_by_node`.
    pub(super) fn prepend(&mut self, floor: i64, mut older: Self) {
        if self.nodes_floor != floor {
            return;
        }
        if !self.has_dropped {
            self.changes.drain(..).for_each(|change| older.push(change));
            *self = older;
            return;
        }
        while let Some(change) = older.changes.pop_front() {
            older.note_dropped(&change);
        }
        for (node, last) in older.dropped_by_node {
            self.dropped_by_node.entry(node).or_insert(last);
        }
        self.nodes_floor = older.nodes_floor;
        self.bound_nodes();
    }

    pub(super) fn has_changes(&self, namespace: &str, after: i64, before: i64) -> bool {
        let start = self.changes.partition_point(|change| change.revision <= after);
        self.changes
            .range(start..)
            .take_while(|change| change.revision < before)
            .any(|change| change.object.namespace == namespace)
    }

    /// Returns a superset of the changes after `revision` that match `selection`. If `revision` is too old,
    /// the error contains the oldest available revision.
    pub(super) fn since(
        &self,
        revision: i64,
        selection: &Selection,
    ) -> Result<impl Iterator<Item = &Arc<Change>>, i64> {
        let floor = match selected_node(selection) {
            Some(node) => self.dropped_by_node.get(node).copied().unwrap_or(self.nodes_floor),
            None => self.floor,
        };
        if revision < floor {
            return Err(floor);
        }
        let start = self.changes.partition_point(|change| change.revision <= revision);
        let wanted = selection.required("metadata.name").or(selection.required(NODE_NAME)).map(hash);
        let changes = self.changes.range(start..).zip(self.hashes.range(start..));
        Ok(changes
            .filter(move |(_, hashes)| wanted.is_none_or(|wanted| hashes.contains(&wanted)))
            .map(|(change, _)| change))
    }
}

fn selected_node(selection: &Selection) -> Option<&str> {
    selection.required(NODE_NAME).filter(|node| !node.is_empty())
}

fn hash(text: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Catalog, storage::codec};

    #[test]
    fn a_quiet_node_resumes_from_before_the_history_of_all_pods() {
        let catalog = Catalog::builtin();
        let pods = catalog.get(&api::GroupVersionResource::new("", "v1", "pods")).unwrap();
        let mut history = History::default();
        history.begin(10);
        for revision in (11..).take(limits::HISTORY_CHANGES_MAX + 5) {
            let node = if revision == 11 { "quiet" } else { "busy" };
            let json = format!(r#"{{"metadata":{{"name":"a"}},"spec":{{"nodeName":"{node}"}}}}"#);
            let object =
                codec::with_facts(json.into(), revision, &pods.location.as_ref().unwrap().selectable)
                    .unwrap();
            history.push(Arc::new(Change { revision, object, before: None, deleted: false }));
        }
        let floor = |fields: &str, revision| {
            history.since(revision, &Selection::parse(pods, "", "", fields).unwrap()).err()
        };
        assert_eq!((floor("spec.nodeName=quiet", 11), floor("spec.nodeName=quiet", 10)), (None, Some(11)));
        let count = |fields: &str| {
            history.since(20, &Selection::parse(pods, "", "", fields).unwrap()).unwrap().count()
        };
        assert_eq!((count("spec.nodeName=busy"), count("metadata.name=a")), (count(""), count("")));
        assert_eq!((count("spec.nodeName=quiet"), count("metadata.name=b")), (0, 0));
        assert_eq!((floor("spec.nodeName=empty", 10), floor("spec.nodeName=empty", 9)), (None, Some(10)));
        assert_eq!((floor("spec.nodeName=busy", 11), floor("", 11)), (Some(15), Some(15)));
    }

    #[test]
    fn a_change_expires_after_a_full_period_and_only_watches_that_missed_it_fail() {
        let catalog = Catalog::builtin();
        let pods = catalog.get(&api::GroupVersionResource::new("", "v1", "pods")).unwrap();
        let (all, mut history) = (Selection::parse(pods, "", "", "").unwrap(), History::default());
        history.begin(10);
        for (revision, expired) in [(11, 0), (12, 1)] {
            let json = r#"{"metadata":{"name":"a"}}"#.to_owned();
            let selectable = &pods.location.as_ref().unwrap().selectable;
            let object = codec::with_facts(json.into(), revision, selectable).unwrap();
            history.push(Arc::new(Change { revision, object, before: None, deleted: false }));
            assert_eq!(history.expire(0).len(), expired);
        }
        assert!(history.expire(1).is_empty(), "the newest changes are kept at any age");
        assert_eq!([10, 11].map(|at| history.since(at, &all).map(Iterator::count)), [Err(11), Ok(1)]);
        assert_eq!((history.expire(0).len(), history.bytes), (1, 0));
        assert_eq!([11, 12].map(|at| history.since(at, &all).map(Iterator::count)), [Err(12), Ok(0)]);
    }

    #[test]
    fn a_full_history_is_extended_for_nodes_that_were_quiet() {
        let catalog = Catalog::builtin();
        let pods = catalog.get(&api::GroupVersionResource::new("", "v1", "pods")).unwrap();
        let history = |floor: i64, nodes: &[&str]| {
            let mut history = History::default();
            history.begin(floor);
            for (revision, node) in (floor + 1..).zip(nodes) {
                let json = format!(r#"{{"metadata":{{"name":"a"}},"spec":{{"nodeName":"{node}"}}}}"#);
                let selectable = &pods.location.as_ref().unwrap().selectable;
                let object = codec::with_facts(json.into(), revision, selectable).unwrap();
                history.push(Arc::new(Change { revision, object, before: None, deleted: false }));
            }
            history
        };
        let [all, busy, early, quiet] =
            ["", "spec.nodeName=busy", "spec.nodeName=early", "spec.nodeName=quiet"]
                .map(|fields| Selection::parse(pods, "", "", fields).unwrap());
        let mut newer = history(20, &vec!["busy"; limits::HISTORY_CHANGES_MAX + 1]);
        assert_eq!([&all, &busy, &quiet].map(|one| newer.extensible_floor(17, one)), [None, None, Some(20)]);
        newer.prepend(19, history(10, &[]));
        assert_eq!(newer.since(17, &quiet).err(), Some(20), "that would have left a gap");
        newer.prepend(20, history(17, &["early", "busy", "busy"]));
        let floors = [&all, &busy, &early, &quiet].map(|one| newer.since(17, one).err());
        assert_eq!(floors, [Some(21), Some(21), Some(18), None]);
        assert_eq!(newer.since(16, &quiet).err(), Some(17));
    }
}
