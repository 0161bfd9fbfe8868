//! Deployments, ReplicaSets and ReplicationControllers as the caches keep them: encoded.
//!
//! Decoded, each takes some 8 kB, most of it for the fields that its pod template does not have. They are many, and one
//! is read only when it is reconciled.

use std::marker::PhantomData;

use client::{
    Error, Informer, Informers, Object,
    informer::{Cached, Selection},
    labels::Labels,
    typed,
};
use k8s_openapi::{
    api::{
        apps::v1::{Deployment, ReplicaSet},
        core::v1::ReplicationController,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde::{Deserialize, Deserializer, de::Error as _};

/// A kind with a size and a selector.
pub(crate) trait Workload: Object + k8s_openapi::Resource {
    /// `spec.replicas`.
    fn replicas(&self) -> Option<i32>;
    /// The labels that its selector requires.
    fn required_labels(&self) -> Option<&Labels>;
}

/// One object, with the few fields that are read for the changes of others.
pub(crate) struct Packed<K> {
    /// Without labels and annotations.
    pub(crate) metadata: ObjectMeta,
    pub(crate) replicas: Option<i32>,
    required_labels: Box<[(String, String)]>,
    encoded: Box<[u8]>,
    kind: PhantomData<fn() -> K>,
}

/// All objects of a kind.
pub(crate) fn follow<K: Workload>(informers: &Informers) -> Informer<Packed<K>> {
    informers.custom(&typed::resource_of::<K>(), Selection::default())
}

impl<K: Workload> Packed<K> {
    /// The whole object.
    pub(crate) fn unpack(&self) -> Result<K, Error> {
        typed::decode(&self.encoded)
    }

    /// Whether the labels are all that its selector requires. Its expressions may still refuse them.
    pub(crate) fn may_select(&self, labels: Option<&Labels>) -> bool {
        self.required_labels.iter().all(|(key, value)| labels.and_then(|all| all.get(key)) == Some(value))
    }
}

impl<'de, K: Workload> Deserialize<'de> for Packed<K> {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        let mut whole = K::deserialize(source)?;
        whole.metadata_mut().managed_fields = None;
        let encoded = serde_json::to_vec(&whole).map_err(D::Error::custom)?.as_slice().into();
        let required_labels = whole.required_labels().cloned().into_iter().flatten().collect();
        let mut metadata =
            ObjectMeta { labels: None, annotations: None, ..std::mem::take(whole.metadata_mut()) };
        metadata.owner_references.iter_mut().for_each(Vec::shrink_to_fit);
        Ok(Self { metadata, replicas: whole.replicas(), required_labels, encoded, kind: PhantomData })
    }
}

impl<K: Workload> Cached for Packed<K> {
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl Workload for Deployment {
    fn replicas(&self) -> Option<i32> {
        self.spec.replicas
    }

    fn required_labels(&self) -> Option<&Labels> {
        self.spec.selector.match_labels.as_ref()
    }
}

impl Workload for ReplicaSet {
    fn replicas(&self) -> Option<i32> {
        self.spec.replicas
    }

    fn required_labels(&self) -> Option<&Labels> {
        self.spec.selector.match_labels.as_ref()
    }
}

impl Workload for ReplicationController {
    fn replicas(&self) -> Option<i32> {
        self.spec.as_ref()?.replicas
    }

    fn required_labels(&self) -> Option<&Labels> {
        self.spec.as_ref()?.selector.as_ref()
    }
}
