//! Objects of any kind, for controllers that only ask which exist, who owns them, and whether they end.

use api::GroupVersionResource;
use client::{
    Informer, Informers,
    informer::{Cached, Selection},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;

/// The metadata of an object. In a cache it has no labels and no annotations, which are most of its size.
#[derive(Debug, Deserialize)]
pub(crate) struct BareObject {
    #[serde(default)]
    pub(crate) metadata: ObjectMeta,
}

/// All objects of a resource.
pub(crate) fn follow(informers: &Informers, resource: &GroupVersionResource) -> Informer<BareObject> {
    informers.custom(resource, Selection::default())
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
