//! The objects of the cluster at one revision.

use api::meta;
use client::Object;
use serde_json::Value;

/// A consistent snapshot of all objects, which is never stale.
#[derive(Default)]
pub struct State {
    pub(super) objects: chaos::Objects,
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

    /// Returns a namespaced object. Panics like [`list`](Self::list).
    pub fn get<K: Object>(&self, namespace: &str, name: &str) -> Option<K> {
        self.select(|object| meta::namespace(object) == namespace && meta::name(object) == name).pop()
    }

    /// Like [`get`](Self::get), for a cluster-scoped object.
    pub fn by_name<K: Object>(&self, name: &str) -> Option<K> {
        self.get("", name)
    }

    fn select<K: Object>(&self, is_wanted: impl Fn(&Value) -> bool) -> Vec<K> {
        let (kind, group) = (K::kind(&()).into_owned(), K::group(&()).into_owned());
        let mut selected = Vec::new();
        for object in self.objects.iter().filter(|object| object["kind"] == kind) {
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
        selected
    }
}
