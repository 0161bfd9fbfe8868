//! Typed access to objects in the protected data table.

use std::{any::Any, collections::BTreeMap, sync::Arc};

pub use api::protected::*;
use k8s_openapi::api::core::v1::ConfigMap;

use crate::{Client, Error, Informer, Object, informer::Selection, refs};

/// Wraps `object` as [`Protected`] if it belongs to the protected class `row`. The object is neither copied
/// nor serialized. It must have been read from the cluster.
pub fn accept<K: Object>(row: &Row, object: Arc<K>) -> Option<Protected<K>> {
    row.accept_typed(&object, &Typed(&*object))
}

#[doc(hidden)]
impl Client {
    /// Reads the object in the protected class `row`, which must name exactly one object.
    pub async fn protected<K: Object>(&self, row: &Row) -> Result<Option<Protected<K>>, Error> {
        self.find_protected(row, row.namespace, row.name).await
    }

    /// Reads an object from the protected class `row`.
    pub async fn find_protected<K: Object>(
        &self,
        row: &Row,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Protected<K>>, Error> {
        Ok(self.scoped::<K>(namespace).get_opt(name).await?.and_then(|object| accept(row, Arc::new(object))))
    }

    /// Lists the objects in the protected class `row`, which must be limited to one namespace.
    pub async fn list_protected<K: Object>(
        &self,
        row: &Row,
        label_selector: &str,
    ) -> Result<Vec<Protected<K>>, Error> {
        let all = self.scoped::<K>(row.namespace).list_labeled(label_selector).await?;
        Ok(all.into_iter().filter_map(|object| accept(row, Arc::new(object))).collect())
    }
}

#[doc(hidden)]
impl<K: Object> Informer<K> {
    /// Returns the cached object in the protected class `row`, which must name exactly one object.
    pub fn protected(&self, row: &Row) -> Option<Protected<K>> {
        self.find_protected(row, row.namespace, row.name)
    }

    /// Returns a cached object if it belongs to the protected class `row`.
    pub fn find_protected(&self, row: &Row, namespace: &str, name: &str) -> Option<Protected<K>> {
        accept(row, self.find(namespace, name)?)
    }
}

#[doc(hidden)]
impl Selection {
    /// Selects the object in the protected class `row`, which must name exactly one object.
    pub fn of_row(row: &Row) -> Self {
        Self {
            namespace: row.namespace.to_owned(),
            ..Self::of_fields(&format!("metadata.name={}", row.name))
        }
    }
}

struct Typed<'a, K>(&'a K);

impl<K: Object> Selectable for Typed<'_, K> {
    fn is_kind(&self, kind: &str) -> bool {
        K::kind(&()) == kind
    }

    fn namespace(&self) -> &str {
        refs::namespace(self.0)
    }

    fn name(&self) -> &str {
        refs::name(self.0)
    }

    fn has(&self, marker: Marker) -> bool {
        match marker {
            Marker::Label(key, value) => {
                let labels = self.0.metadata().labels.as_ref();
                labels.and_then(|labels| labels.get(key)).is_some_and(|found| found == value)
            }
            Marker::NoData => (self.0 as &dyn Any).downcast_ref::<ConfigMap>().is_some_and(|map| {
                map.data.iter().all(BTreeMap::is_empty) && map.binary_data.iter().all(BTreeMap::is_empty)
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn typed_and_untyped_objects_belong_to_the_same_row() {
        for (namespace, name, left, field, expected) in [
            ("kube-system", "kontiki-cluster-ca", "", "data", Some("cluster-ca")),
            ("kube-system", "kube-scheduler", "", "data", None),
            ("shop", "kontiki-cluster-ca", "", "data", None),
            ("kube-node-lease", "n", "", "unknown", Some("departed-nodes")),
            ("kube-node-lease", "n", "true", "data", Some("departed-nodes")),
            ("kube-node-lease", "n", "false", "data", None),
            ("kube-node-lease", "n", "", "binaryData", None),
        ] {
            let metadata =
                json!({"namespace": namespace, "name": name, "labels": {api::identity::LEFT_LABEL: left}});
            let tree = json!({"kind": "ConfigMap", "metadata": metadata, field: {"k": "YQ=="}});
            let typed = Arc::new(serde_json::from_value::<ConfigMap>(tree.clone()).unwrap());
            for row in TABLE {
                let accepted =
                    [accept(row, typed.clone()).is_some(), row.accept(Arc::new(tree.clone())).is_some()];
                assert_eq!(accepted, [expected == Some(row.id); 2], "{} {tree}", row.id);
            }
        }
    }
}
