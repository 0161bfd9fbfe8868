//! Objects of any kind, for controllers that only ask which exist, who owns them, and whether they end.
//!
//! Kinds with many objects are read from the cache that their own controllers have. A second one would receive, decode and
//! hold each object again.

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

/// All objects of a resource.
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

/// An object of any kind.
pub(crate) trait Bare: Send + Sync {
    /// Its metadata. Labels and annotations may be left out.
    fn bare(&self) -> &ObjectMeta;
}

/// Is called with the metadata before and after a change.
pub(crate) type Handler = Box<dyn Fn(Option<&ObjectMeta>, Option<&ObjectMeta>) + Send + Sync>;

/// An [`Informer`] of any kind.
#[async_trait]
pub(crate) trait BareCache: Send + Sync {
    /// One object.
    fn object(&self, namespace: &str, name: &str) -> Option<Arc<dyn Bare>>;
    /// The objects of a namespace.
    fn keys_in(&self, namespace: &str) -> Vec<ObjectKey>;
    /// The UIDs of all objects.
    fn uids(&self) -> Vec<String>;
    /// The objects that name this UID among their owners.
    fn dependents(&self, uid: &str) -> Vec<ObjectKey>;
    /// As [`Informer::revision`].
    fn seen_revision(&self) -> u64;
    /// As [`Informer::is_stopped`].
    fn has_stopped(&self) -> bool;
    /// As [`Informer::on_change`].
    fn subscribe(&self, handler: Handler);
    /// As [`Informer::wait_synced`].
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

/// The metadata of an object. In a cache it has no labels and no annotations, which are most of its size.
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
