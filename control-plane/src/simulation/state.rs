//! The objects of the cluster at one revision.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
};

use api::meta;
use bytes::Bytes;
use client::Object;
use serde_json::Value;
use store_client::KeyValue;

use super::engine::Failure;

/// The registry stores an object as this tag, a four-byte offset and JSON.
const OBJECT_TAG: &[u8] = b"KTJ1";

/// A consistent snapshot of all objects, which is never stale.
#[derive(Default)]
pub struct State {
    /// Objects by store key.
    objects: BTreeMap<Bytes, Stored>,
    kinds_read: RefCell<BTreeSet<String>>,
}

struct Stored {
    kind: String,
    object: Value,
}

impl State {
    /// Returns all objects of a kind, in all namespaces.
    ///
    /// # Panics
    ///
    /// Panics if an object cannot be decoded, or if `K` is not the version in which it is stored.
    pub fn list<K: Object>(&self) -> Vec<K> {
        self.select(|_| true)
    }

    /// Returns one object. The namespace of a cluster-scoped object is empty. Panics like
    /// [`list`](Self::list).
    pub fn get<K: Object>(&self, namespace: &str, name: &str) -> Option<K> {
        self.select(|object| meta::namespace(object) == namespace && meta::name(object) == name).pop()
    }

    fn select<K: Object>(&self, is_wanted: impl Fn(&Value) -> bool) -> Vec<K> {
        let (kind, group) = (K::kind(&()).into_owned(), K::group(&()).into_owned());
        let mut selected = Vec::new();
        for Stored { object, .. } in self.objects.values().filter(|stored| stored.kind == kind) {
            let api_version = object["apiVersion"].as_str().unwrap_or_default();
            if api_version.split_once('/').map_or("", |(group, _)| group) == group && is_wanted(object) {
                assert_eq!(
                    api_version,
                    &*K::api_version(&()),
                    "checks must use the storage version of {kind}"
                );
                let decoded = client::typed::decode::<K>(object.to_string().as_bytes());
                selected.push(decoded.unwrap_or_else(|why| panic!("{}", client::error::chain(&why))));
            }
        }
        self.kinds_read.borrow_mut().insert(kind);
        selected
    }

    pub(super) fn was_read(&self, kind: &str) -> bool {
        self.kinds_read.borrow().contains(kind)
    }

    /// Applies a store change. If the change creates or deletes an object, returns the object's kind and a
    /// description.
    pub(super) fn apply(&mut self, change: &KeyValue) -> Result<Option<(String, String)>, Failure> {
        let before = self.objects.remove(&change.key);
        // Skip changes that hold no API object: deletions, which have no value, and the store's internal
        // records.
        let Some(json) = change.value.strip_prefix(OBJECT_TAG).and_then(|rest| rest.get(4..)) else {
            return Ok(before.map(|stored| stored.describe("is gone")));
        };
        let mut object: Value =
            api::json::trusted::from_slice(json).map_err(|why| Failure::new("observer", why))?;
        object["metadata"]["resourceVersion"] = change.mod_revision.0.to_string().into();
        let stored = Stored { kind: object["kind"].as_str().unwrap_or_default().to_owned(), object };
        let event = match before {
            None => Some(stored.describe("exists")),
            Some(before) => (meta::is_terminating(&stored.object) && !meta::is_terminating(&before.object))
                .then(|| stored.describe("is terminating")),
        };
        self.objects.insert(change.key.clone(), stored);
        Ok(event)
    }
}

impl Stored {
    fn describe(&self, what: &str) -> (String, String) {
        let name = format!("{}/{}", meta::namespace(&self.object), meta::name(&self.object));
        (self.kind.clone(), format!("{} {} {what}", self.kind, name.trim_start_matches('/')))
    }
}
