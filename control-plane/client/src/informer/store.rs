//! An informer's object store and indexes. Uses no clock and no I/O.
//!
//! The store and its indexes are sets of objects, ordered by namespace and name. Keys are not stored
//! separately, so each entry costs one pointer. Objects are type-erased so that this code is compiled once
//! for all kinds.

use std::{
    any::Any,
    borrow::Borrow,
    cmp::Ordering,
    collections::{BTreeSet, HashMap},
    ops::Bound,
    sync::Arc,
};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{Cached, ObjectKey};
use crate::isolation::isolated;

/// The built-in index over owners' UIDs.
const OWNER: &str = "owner";

/// Deduplicates memory by making the first object reuse equal parts of the second.
pub(super) type Share = Arc<dyn Fn(&mut dyn Stored, &dyn Stored) + Send + Sync>;

/// See [`super::Informer::decode_with`].
pub(super) type FastDecode =
    Arc<dyn Fn(&str, Option<Arc<dyn Stored>>) -> Option<Arc<dyn Stored>> + Send + Sync>;

/// Returns an object's index values.
pub(super) type Values = Box<dyn Fn(&dyn Stored) -> Vec<String> + Send + Sync>;

/// A cached object of any type.
pub(super) trait Stored: Any + Send + Sync {
    fn stored_meta(&self) -> &ObjectMeta;
}

impl<T: Cached> Stored for T {
    fn stored_meta(&self) -> &ObjectMeta {
        self.meta()
    }
}

/// A type-erased [`super::Change`].
pub(super) struct AnyChange {
    pub(super) old: Option<Arc<dyn Stored>>,
    pub(super) new: Option<Arc<dyn Stored>>,
}

pub(super) struct Store {
    objects: BTreeSet<Entry>,
    /// A list, because a map's first node takes a kilobyte, and a node has an informer per referenced object.
    indexes: Vec<Index>,
    pub(super) share: Option<Share>,
    pub(super) fast_decode: Option<FastDecode>,
    revision: u64,
}

struct Index {
    name: &'static str,
    values: Values,
    entries: HashMap<String, BTreeSet<Entry>>,
}

impl Default for Store {
    fn default() -> Self {
        let mut store = Self {
            objects: BTreeSet::new(),
            indexes: Vec::with_capacity(1),
            share: None,
            fast_decode: None,
            revision: 0,
        };
        store.add_index(OWNER, Box::new(owner_uids));
        store
    }
}

impl Store {
    pub(super) fn find(&self, namespace: &str, name: &str) -> Option<Arc<dyn Stored>> {
        self.objects.get::<dyn Named>(&(namespace, name)).map(Entry::object)
    }

    pub(super) fn get(&self, key: &ObjectKey) -> Option<Arc<dyn Stored>> {
        self.find(&key.namespace, &key.name)
    }

    pub(super) fn all(&self) -> Vec<Arc<dyn Stored>> {
        self.objects.iter().map(Entry::object).collect()
    }

    pub(super) fn in_namespace(&self, namespace: &str) -> Vec<Arc<dyn Stored>> {
        let first: &dyn Named = &(namespace, "");
        let rest = self.objects.range::<dyn Named, _>((Bound::Included(first), Bound::Unbounded));
        rest.take_while(|entry| entry.name().0 == namespace).map(Entry::object).collect()
    }

    pub(super) fn owned_by(&self, uid: &str) -> Vec<Arc<dyn Stored>> {
        self.by_index(OWNER, uid)
    }

    pub(super) fn by_index(&self, index: &str, value: &str) -> Vec<Arc<dyn Stored>> {
        self.indexed(index, value).into_iter().flatten().map(Entry::object).collect()
    }

    pub(super) fn index_len(&self, index: &str, value: &str) -> usize {
        self.indexed(index, value).map_or(0, BTreeSet::len)
    }

    pub(super) fn index_values(&self, index: &str) -> BTreeSet<String> {
        self.index(index).into_iter().flat_map(|index| index.entries.keys()).cloned().collect()
    }

    pub(super) fn len(&self) -> usize {
        self.objects.len()
    }

    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    pub(super) fn advance(&mut self, revision: u64) {
        self.revision = self.revision.max(revision);
    }

    pub(super) fn add_index(&mut self, name: &'static str, values: Values) {
        if self.index(name).is_some() {
            return;
        }
        let mut index = Index { name, values, entries: HashMap::new() };
        index.fill(&self.objects);
        self.indexes.push(index);
    }

    /// Inserts or updates an object. Does nothing if its UID and resource version are unchanged.
    pub(super) fn put(&mut self, mut object: Arc<dyn Stored>) -> Option<AnyChange> {
        self.advance(crate::refs::revision(object.stored_meta()));
        let name: &dyn Named = &name_of(&*object);
        let before =
            self.objects.range::<dyn Named, _>((Bound::Unbounded, Bound::Included(name))).next_back();
        let old = before.filter(|entry| entry.name() == name.name()).map(Entry::object);
        if let Some(old) = &old
            && old.stored_meta().resource_version == object.stored_meta().resource_version
            && old.stored_meta().uid == object.stored_meta().uid
        {
            return None;
        }
        if let Some(share) = &self.share {
            // Try to share memory with the adjacent objects in name order. Objects with the same owner have
            // the same name prefix, so neighbors usually have similar content.
            let after = self.objects.range::<dyn Named, _>((Bound::Excluded(name), Bound::Unbounded)).next();
            for other in [after, before].map(|entry| entry.map(Entry::object)).into_iter().flatten() {
                share_unique(share, &mut object, &*other);
            }
        }
        for index in &mut self.indexes {
            index.put(old.as_ref(), &object);
        }
        self.objects.replace(Entry(object.clone()));
        Some(AnyChange { old, new: Some(object) })
    }

    /// Removes an object that was deleted at `revision`.
    pub(super) fn remove(&mut self, key: &ObjectKey, revision: u64) -> Option<AnyChange> {
        self.advance(revision);
        let Entry(old) = self.objects.take::<dyn Named>(&(key.namespace.as_str(), key.name.as_str()))?;
        for index in &mut self.indexes {
            index.remove(&*old, index.values_of(&*old));
        }
        Some(AnyChange { old: Some(old), new: None })
    }

    /// Replaces the contents with a full list, deleting objects that are not in it.
    pub(super) fn replace(&mut self, objects: Vec<Arc<dyn Stored>>, revision: u64) -> Vec<AnyChange> {
        if self.objects.is_empty() {
            return self.fill(objects, revision);
        }
        let present: BTreeSet<(&str, &str)> = objects.iter().map(|object| name_of(&**object)).collect();
        let gone = self.objects.iter().filter(|entry| !present.contains(&entry.name()));
        let gone: Vec<ObjectKey> = gone.map(|entry| ObjectKey::of(entry.0.stored_meta())).collect();
        let mut changes: Vec<AnyChange> = gone.iter().filter_map(|key| self.remove(key, revision)).collect();
        changes.extend(objects.into_iter().filter_map(|object| self.put(object)));
        // The revision decreases only after a restore from backup.
        self.revision = revision;
        changes
    }

    /// Loads the initial list. Bulk-building a set from sorted objects takes two comparisons per object
    /// instead of dozens.
    fn fill(&mut self, objects: Vec<Arc<dyn Stored>>, revision: u64) -> Vec<AnyChange> {
        self.objects = objects.into_iter().map(Entry).collect();
        for index in &mut self.indexes {
            index.fill(&self.objects);
        }
        self.revision = revision;
        self.objects.iter().map(|entry| AnyChange { old: None, new: Some(entry.object()) }).collect()
    }

    fn index(&self, name: &str) -> Option<&Index> {
        self.indexes.iter().find(|index| index.name == name)
    }

    fn indexed(&self, index: &str, value: &str) -> Option<&BTreeSet<Entry>> {
        self.index(index)?.entries.get(value)
    }
}

impl Index {
    fn values_of(&self, object: &dyn Stored) -> Vec<String> {
        isolated("indexing an object", || (self.values)(object)).unwrap_or_default()
    }

    fn fill(&mut self, objects: &BTreeSet<Entry>) {
        let mut sorted: HashMap<String, Vec<Entry>> = HashMap::new();
        for entry in objects {
            for value in self.values_of(&*entry.0) {
                sorted.entry(value).or_default().push(Entry(entry.object()));
            }
        }
        self.entries = sorted.into_iter().map(|(value, all)| (value, BTreeSet::from_iter(all))).collect();
    }

    fn put(&mut self, old: Option<&Arc<dyn Stored>>, new: &Arc<dyn Stored>) {
        let values = self.values_of(&**new);
        if let Some(before) = old.map(|old| self.values_of(&**old)).filter(|before| *before != values) {
            self.remove(&**new, before);
        }
        for value in values {
            self.entries.entry(value).or_default().replace(Entry(new.clone()));
        }
    }

    fn remove(&mut self, object: &dyn Stored, values: Vec<String>) {
        for value in values {
            if let Some(entries) = self.entries.get_mut(&value) {
                entries.remove::<dyn Named>(&name_of(object));
                if entries.is_empty() {
                    self.entries.remove(&value);
                }
            }
        }
    }
}

fn owner_uids(object: &dyn Stored) -> Vec<String> {
    object.stored_meta().owner_references.iter().flatten().map(|owner| owner.uid.clone()).collect()
}

/// Runs the memory deduplication hook `share` on a newly decoded object, provided that the object has no
/// other references.
pub(super) fn share_unique(share: &Share, object: &mut Arc<dyn Stored>, other: &dyn Stored) {
    if let Some(object) = Arc::get_mut(object) {
        share(object, other);
    }
}

/// An object that compares by namespace and name.
struct Entry(Arc<dyn Stored>);

impl Entry {
    fn object(&self) -> Arc<dyn Stored> {
        self.0.clone()
    }
}

/// A lookup key that provides a namespace and a name.
trait Named {
    fn name(&self) -> (&str, &str);
}

fn name_of(object: &dyn Stored) -> (&str, &str) {
    let meta = object.stored_meta();
    (meta.namespace.as_deref().unwrap_or(""), meta.name.as_deref().unwrap_or(""))
}

impl Named for Entry {
    fn name(&self) -> (&str, &str) {
        name_of(&*self.0)
    }
}

impl Named for (&str, &str) {
    fn name(&self) -> (&str, &str) {
        *self
    }
}

impl<'a> Borrow<dyn Named + 'a> for Entry {
    fn borrow(&self) -> &(dyn Named + 'a) {
        self
    }
}

macro_rules! order_by_name {
    ([$($generics:tt)*] $type:ty) => {
        impl<$($generics)*> Ord for $type {
            fn cmp(&self, other: &Self) -> Ordering {
                self.name().cmp(&other.name())
            }
        }

        impl<$($generics)*> PartialOrd for $type {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl<$($generics)*> PartialEq for $type {
            fn eq(&self, other: &Self) -> bool {
                self.name() == other.name()
            }
        }

        impl<$($generics)*> Eq for $type {}
    };
}

order_by_name!([] Entry);
order_by_name!(['a] dyn Named + 'a);

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;
    use serde_json::json;

    use super::*;

    fn map(namespace: &str, name: &str, version: u64, color: &str) -> Arc<dyn Stored> {
        let metadata = json!({"namespace": namespace, "name": name, "resourceVersion": version.to_string()});
        let map = json!({"metadata": metadata, "data": {"color": color}});
        Arc::new(serde_json::from_value::<ConfigMap>(map).unwrap())
    }

    fn colors(map: &dyn Stored) -> Vec<String> {
        let map = crate::informer::typed_ref::<ConfigMap>(map);
        map.data.iter().flatten().map(|(_, color)| color.clone()).collect()
    }

    fn render(objects: &[Arc<dyn Stored>]) -> Vec<String> {
        let show = |map: &Arc<dyn Stored>| {
            format!("{}@{}", ObjectKey::of(map.stored_meta()), crate::refs::revision(map.stored_meta()))
        };
        objects.iter().map(show).collect()
    }

    #[test]
    fn the_first_list_is_sorted_and_indexed() {
        let mut store = Store::default();
        store.add_index("color", Box::new(colors));
        let listed = vec![map("a-b", "x", 1, "red"), map("a", "y", 2, "blue"), map("a", "x", 3, "red")];
        assert_eq!((store.replace(listed, 7).len(), store.revision()), (3, 7));
        assert_eq!(render(&store.all()), ["a/x@3", "a/y@2", "a-b/x@1"]);
        store.put(map("a", "y", 8, "red"));
        assert_eq!(render(&store.by_index("color", "red")), ["a/x@3", "a/y@8", "a-b/x@1"]);
        assert_eq!(store.index_len("color", "blue"), 0);
    }

    #[test]
    fn an_index_has_the_newest_state_of_each_object_under_its_present_values() {
        let mut store = Store::default();
        store.put(map("b", "x", 1, "red"));
        store.add_index("color", Box::new(colors));
        for (namespace, name, version, color) in
            [("a", "y", 2, "red"), ("a", "x", 3, "blue"), ("b", "x", 4, "red"), ("a", "x", 5, "green")]
        {
            store.put(map(namespace, name, version, color));
        }
        assert!(store.put(map("a", "x", 5, "green")).is_none());
        assert_eq!(render(&store.by_index("color", "red")), ["a/y@2", "b/x@4"]);
        assert_eq!(render(&store.in_namespace("a")), ["a/x@5", "a/y@2"]);
        assert_eq!(Vec::from_iter(store.index_values("color")), ["green", "red"]);

        assert_eq!(store.replace(vec![map("b", "x", 4, "red")], 9).len(), 2);
        assert_eq!((store.index_len("color", "red"), store.index_len("color", "green")), (1, 0));
    }
}
