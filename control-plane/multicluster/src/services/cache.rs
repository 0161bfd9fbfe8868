//! The informers shared by the exporter and importer, indexed by Service.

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

/// Index of slices and hub exports by the Service's `namespace/name`.
const BY_SERVICE: &str = "clusterset-service";
/// Index of hub exports by the Service's namespace.
const BY_NAMESPACE: &str = "clusterset-namespace";
/// Index of imported slices by the import's `namespace/name`.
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

    /// When a member cluster changes, enqueues the Services that depend on that cluster. Also enqueues every
    /// object in `local` once the hub's exports have been listed.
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

    /// Returns this cluster's export of the Service, if any, or the reason that it is invalid.
    pub fn local(&self, key: &ObjectKey) -> Option<Result<LocalExport, Verdict>> {
        self.exports.get(key).filter(|export| !refs::is_terminating(&**export))?;
        let spec = export::spec(self.services.get(key).as_deref());
        Some(
            spec.map(|spec| LocalExport { spec, slices: self.slices.by_index(BY_SERVICE, &key.to_string()) }),
        )
    }

    /// Returns all members' exports, [ranked](merge::ranked), or `None` until they have been listed from the
    /// hub.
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

    /// Returns the Services in a namespace that any member exports.
    pub fn exported_in(&self, namespace: &str) -> Vec<ObjectKey> {
        self.published
            .by_index(BY_NAMESPACE, namespace)
            .iter()
            .filter_map(|export| export.service())
            .collect()
    }

    /// Counts the endpoints in all of a member's exports.
    pub fn endpoints_of(&self, member: &str) -> usize {
        let exports = self.published.in_namespace(&crate::names::namespace_of(member));
        exports.iter().flat_map(|export| &export.spec.slices).map(|slice| slice.endpoints.len()).sum()
    }

    /// Returns whether the local exports have been listed. Until then, a missing export must not be treated
    /// as deleted.
    pub fn knows_exports(&self) -> bool {
        self.exports.revision() > 0
    }

    pub fn imported_slices(&self, key: &ObjectKey) -> Vec<Arc<EndpointSlice>> {
        self.slices.by_index(BY_IMPORT, &key.to_string())
    }

    /// Returns whether the hub's exports have been listed. Checks the revision, because an informer also
    /// counts as synced while a starting hub does not serve its resource.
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
