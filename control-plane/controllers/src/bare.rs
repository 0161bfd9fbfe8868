//! Metadata-only access to objects of any kind, for controllers that need only existence, ownership and
//! deletion state.
//!
//! For kinds with many objects, this module reuses the informer cache of the kind's own controller. A second
//! cache would receive, decode and store each object again.

use std::sync::Arc;

use api::GroupVersionResource;
use async_trait::async_trait;
use client::{
    Informer, Informers, ObjectKey,
    informer::{Cached, Selection},
};
use k8s_openapi::{
    api::{
        apps::v1::{Deployment, ReplicaSet},
        batch::v1::Job,
        coordination::v1::Lease,
        core::v1::{Endpoints, Node, PersistentVolume, PersistentVolumeClaim, Service},
        discovery::v1::EndpointSlice,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde::Deserialize;

use crate::{packed, pods};

/// Returns a cache of all objects of a resource.
pub(crate) fn follow(informers: &Informers, resource: &GroupVersionResource) -> Arc<dyn BareCache> {
    match (resource.group.as_str(), resource.resource.as_str()) {
        ("", "pods") => Arc::new(pods::follow(informers)),
        ("", "nodes") => Arc::new(informers.get::<Node>()),
        ("", "services") => Arc::new(informers.get::<Service>()),
        ("", "endpoints") => Arc::new(informers.get::<Endpoints>()),
        ("", "persistentvolumes") => Arc::new(informers.get::<PersistentVolume>()),
        ("", "persistentvolumeclaims") => Arc::new(informers.get::<PersistentVolumeClaim>()),
        ("apps", "deployments") => Arc::new(packed::follow::<Deployment>(informers)),
        ("apps", "replicasets") => Arc::new(packed::follow::<ReplicaSet>(informers)),
        ("batch", "jobs") => Arc::new(informers.get::<Job>()),
        ("coordination.k8s.io", "leases") => Arc::new(informers.get::<Lease>()),
        ("discovery.k8s.io", "endpointslices") => Arc::new(informers.get::<EndpointSlice>()),
        _ => Arc::new(informers.custom::<BareObject>(resource, Selection::default())),
    }
}

/// Type-erased access to an object's metadata.
pub(crate) trait Bare: Send + Sync {
    /// Returns the metadata. Labels and annotations may be omitted.
    fn bare(&self) -> &ObjectMeta;
}

/// A callback that receives the metadata before and after a change.
pub(crate) type Handler = Box<dyn Fn(Option<&ObjectMeta>, Option<&ObjectMeta>) + Send + Sync>;

/// A type-erased [`Informer`].
#[async_trait]
pub(crate) trait BareCache: Send + Sync {
    /// Looks up an object by namespace and name.
    fn object(&self, namespace: &str, name: &str) -> Option<Arc<dyn Bare>>;
    /// Returns the keys of the objects in a namespace.
    fn keys_in(&self, namespace: &str) -> Vec<ObjectKey>;
    /// The UIDs of all objects.
    fn uids(&self) -> Vec<String>;
    /// Returns the keys of the objects with an owner reference to this UID.
    fn dependents(&self, uid: &str) -> Vec<ObjectKey>;
    /// See [`Informer::revision`].
    fn seen_revision(&self) -> u64;
    /// See [`Informer::is_stopped`].
    fn has_stopped(&self) -> bool;
    /// See [`Informer::on_change`].
    fn subscribe(&self, handler: Handler);
    /// See [`Informer::wait_synced`].
    async fn synced(&self);
}

impl<K: Cached> Bare for K {
    fn bare(&self) -> &ObjectMeta {
        self.meta()
    }
}

#[async_trait]
impl<K: Cached> BareCache for Informer<K> {
    fn object(&self, namespace: &str, name: &str) -> Option<Arc<dyn Bare>> {
        self.find(namespace, name).map(|object| object as Arc<dyn Bare>)
    }

    fn keys_in(&self, namespace: &str) -> Vec<ObjectKey> {
        self.in_namespace(namespace).iter().map(|object| ObjectKey::of(object.meta())).collect()
    }

    fn uids(&self) -> Vec<String> {
        self.list().iter().filter_map(|object| object.meta().uid.clone()).collect()
    }

    fn dependents(&self, uid: &str) -> Vec<ObjectKey> {
        self.owned_by(uid).iter().map(|object| ObjectKey::of(object.meta())).collect()
    }

    fn seen_revision(&self) -> u64 {
        self.revision()
    }

    fn has_stopped(&self) -> bool {
        self.is_stopped()
    }

    fn subscribe(&self, handler: Handler) {
        self.on_change(move |change| {
            handler(change.old.as_deref().map(K::meta), change.new.as_deref().map(K::meta));
        });
    }

    async fn synced(&self) {
        self.wait_synced().await;
    }
}

/// An object reduced to its metadata. The cache also drops labels and annotations, which account for most of
/// the size.
#[derive(Debug, Deserialize)]
pub(crate) struct BareObject {
    #[serde(default)]
    pub(crate) metadata: ObjectMeta,
}

impl Cached for BareObject {
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }

    fn compacted(self) -> Self {
        let mut metadata = ObjectMeta { labels: None, annotations: None, ..self.metadata };
        metadata.owner_references.iter_mut().for_each(Vec::shrink_to_fit);
        Self { metadata }
    }
}
