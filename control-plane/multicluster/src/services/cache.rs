//! The informers that exporter and importer share, read by the name of a Service.

use std::sync::Arc;

use client::{Context, Controller, Informer, Informers, Object, ObjectKey, Queue, refs};
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};

use super::{
    derived::LocalExport,
    export,
    kinds::{ExportedService, SERVICE_NAME, ServiceExport, Verdict, import_of, label},
    limits,
    merge::{self, Export},
};
use crate::Member;

/// Slices and the exports at the hub, by `namespace/name` of their Service.
const BY_SERVICE: &str = "clusterset-service";
/// The exports at the hub, by the namespace of their Service.
const BY_NAMESPACE: &str = "clusterset-namespace";
/// Imported slices, by `namespace/name` of their import.
const BY_IMPORT: &str = "clusterset-import";

#[derive(Clone)]
pub struct Cache {
    pub member: Member,
    pub exports: Informer<ServiceExport>,
    pub services: Informer<Service>,
    pub slices: Informer<EndpointSlice>,
    pub published: Informer<ExportedService>,
}

impl Cache {
    pub fn new(informers: &Informers, member: Member) -> Self {
        let (slices, published) =
            (informers.get::<EndpointSlice>(), member.hub_informers.get::<ExportedService>());
        slices.add_index(BY_SERVICE, |slice| texts(service_of(slice)));
        slices.add_index(BY_IMPORT, |slice| texts(import_of(&slice.metadata)));
        published.add_index(BY_SERVICE, |export| texts(export.service()));
        published.add_index(BY_NAMESPACE, |export| {
            export.service().map(|key| key.namespace).into_iter().collect()
        });
        Self { member, exports: informers.get(), services: informers.get(), slices, published }
    }

    /// Builds a controller that reconciles a Service when one of its exports changes, here or at the hub.
    pub fn controller(&self, context: &Context, name: &'static str, queue: Queue<ObjectKey>) -> Controller {
        let (for_services, for_slices) = (self.exports.clone(), self.exports.clone());
        context
            .controller_with_queue(name, queue)
            .watches(&self.exports, |change| vec![change.key()])
            .watches(&self.services, move |change| {
                Some(change.key()).into_iter().filter(|key| for_services.get(key).is_some()).collect()
            })
            .watches(&self.slices, move |change| {
                let services = change.old.iter().chain(&change.new).filter_map(|slice| service_of(slice));
                services.filter(|key| for_slices.get(key).is_some()).collect()
            })
            .watches(&self.published, |change| change.object().service().into_iter().collect())
    }

    /// Queues the Services that depend on a cluster when it changes, and all of `local` once the hub has answered.
    pub fn follow<K: Object>(&self, context: &Context, queue: &Queue<ObjectKey>, local: &Informer<K>) {
        let (cache, queued) = (self.clone(), queue.clone());
        self.member.clusters.on_change(move |name| {
            // Every import depends on the pod CIDRs of this cluster.
            let exports = match name == cache.member.name {
                true => cache.published.list(),
                false => cache.published.in_namespace(&crate::names::namespace_of(name)),
            };
            exports.iter().filter_map(|export| export.service()).for_each(|key| queued.add(key));
        });
        let (cache, queued, local) = (self.clone(), queue.clone(), local.clone());
        context.spawn(async move {
            while !cache.knows_hub() {
                tokio::time::sleep(limits::HUB_LIST_POLL).await;
            }
            local.list().iter().for_each(|object| queued.add(ObjectKey::of(Object::metadata(&**object))));
        });
    }

    /// The export of this cluster, if it has one: what it exports, or why it is not valid.
    pub fn local(&self, key: &ObjectKey) -> Option<Result<LocalExport, Verdict>> {
        self.exports.get(key).filter(|export| !refs::is_terminating(&**export))?;
        let spec = export::spec(self.services.get(key).as_deref());
        Some(
            spec.map(|spec| LocalExport { spec, slices: self.slices.by_index(BY_SERVICE, &key.to_string()) }),
        )
    }

    /// The exports of all members, [ranked](merge::ranked). Nothing is known until the hub has answered.
    pub fn ranked(&self, key: &ObjectKey) -> Option<Vec<Export>> {
        self.knows_hub().then(|| {
            let all =
                self.published.by_index(BY_SERVICE, &key.to_string()).into_iter().filter_map(|object| {
                    let cluster = self.member.clusters.writer_of(refs::namespace(&*object))?;
                    Some(Export { cluster, object })
                });
            merge::ranked(all.collect())
        })
    }

    /// The Services of a namespace that some member exports.
    pub fn exported_in(&self, namespace: &str) -> Vec<ObjectKey> {
        self.published
            .by_index(BY_NAMESPACE, namespace)
            .iter()
            .filter_map(|export| export.service())
            .collect()
    }

    /// The endpoints of all exports of a member.
    pub fn endpoints_of(&self, member: &str) -> usize {
        let exports = self.published.in_namespace(&crate::names::namespace_of(member));
        exports.iter().flat_map(|export| &export.spec.slices).map(|slice| slice.endpoints.len()).sum()
    }

    /// Whether the exports of this cluster have been listed. Until then a missing one has not been withdrawn.
    pub fn knows_exports(&self) -> bool {
        self.exports.revision() > 0
    }

    pub fn imported_slices(&self, key: &ObjectKey) -> Vec<Arc<EndpointSlice>> {
        self.slices.by_index(BY_IMPORT, &key.to_string())
    }

    /// An informer also counts as synced when its resource is not served, as by a hub that is starting. Only a list has a revision.
    fn knows_hub(&self) -> bool {
        self.published.revision() > 0
    }
}

fn service_of(slice: &EndpointSlice) -> Option<ObjectKey> {
    Some(ObjectKey::new(refs::namespace(slice), label(&slice.metadata, SERVICE_NAME)?))
}

fn texts(key: Option<ObjectKey>) -> Vec<String> {
    key.iter().map(ObjectKey::to_string).collect()
}
