//! Maintains a ServiceImport, a derived Service and EndpointSlices for each exported Service.

use std::sync::Arc;

use async_recursion::async_recursion as boxed;
use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, Object, ObjectKey, Queue, clock,
    driver::{After, Reconcile},
    error::chain,
    events::Recorder,
    informer::Change,
    refs,
};
use k8s_openapi::api::core::v1::{Namespace, Service};

use super::{
    cache::Cache,
    delete, derived,
    kinds::{
        ClusterStatus, ExportedMetadata, ImportSpec, SOURCE_CLUSTER, ServiceImport, Verdict, import_of, label,
    },
    limits,
    merge::{self, Export},
};

struct Importer {
    client: Client,
    recorder: Recorder,
    cache: Cache,
    imports: Informer<ServiceImport>,
    namespaces: Informer<Namespace>,
}

pub fn start(context: &Context, cache: Cache) {
    let queue = Queue::default();
    let (imports, namespaces) =
        (context.informers.get::<ServiceImport>(), context.informers.get::<Namespace>());
    cache.follow(context, &queue, &imports);
    let exports = cache.clone();
    let (client, recorder) = (context.client.clone(), context.recorder("service-import-controller"));
    cache
        .controller(context, "service-import", queue)
        .reconciles(&imports)
        .watches(&cache.services, imports_of)
        .watches(&cache.slices, imports_of)
        .watches(&namespaces, move |change| exports.exported_in(&change.key().name))
        .run(Importer { client, recorder, cache, imports, namespaces });
}

fn imports_of<K: Object>(change: &Change<K>) -> Vec<ObjectKey> {
    change.old.iter().chain(&change.new).filter_map(|object| import_of(Object::metadata(&**object))).collect()
}

#[async_trait]
impl Reconcile for Importer {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        if !self.cache.knows_exports() {
            return Ok(After::Delay(limits::STALE_CACHE_RETRY));
        }
        if self.namespaces.by_name(&key.namespace).is_none_or(|namespace| refs::is_terminating(&*namespace)) {
            return Ok(After::Change);
        }
        match self.import(key).await {
            Err(error) if error.is_already_exists() => Ok(After::Delay(limits::STALE_CACHE_RETRY)),
            outcome => outcome,
        }
    }
}

impl Importer {
    #[boxed]
    async fn import(&self, key: &ObjectKey) -> Result<After, Error> {
        let (existing, member) = (self.imports.get(key), &self.cache.member);
        let known = self.cache.ranked(key).zip(member.clusters.get(&member.name));
        if let Some(foreign) = existing.as_deref().filter(|import| !is_ours(*import, key)) {
            if known.is_some_and(|(exports, _)| !exports.is_empty()) {
                let why = "the cluster set exports a Service of this name; delete this object to import it";
                self.recorder.warning(foreign, "NameConflict", why);
            }
            return Ok(After::Change);
        }
        let Some((mut exports, own)) = known else {
            if let Some(import) = existing {
                self.write_slices(key, &import, None).await?;
            }
            return Ok(After::Change);
        };
        let Some((spec, metadata)) = merge::import(&exports, &own) else {
            return self.remove(key, existing).await.map(|()| After::Change);
        };
        let imported = self.reduce(&mut exports);
        let mut import = self.write_import(key, existing, spec, metadata).await?;
        let (written, ready) = match self.write_service(key, &import).await {
            Ok(Ok(service)) => {
                let written = self.write_slices(key, &import, Some(&exports)).await;
                import = self.write_ips(import, Some(&service)).await?;
                (written, imported)
            }
            Ok(Err(refused)) => {
                import = self.write_ips(import, None).await?;
                (self.delete_slices(key).await, (refused, After::Delay(limits::NAME_CONFLICT_RETRY)))
            }
            // Remove stale endpoints even if the Service cannot be updated.
            Err(error) => {
                self.write_slices(key, &import, Some(&exports)).await?;
                (Err(error), imported)
            }
        };
        let (ready, after) = match &written {
            Ok(()) => ready,
            Err(error) if error.is_conflict() || error.is_already_exists() => {
                return Ok(After::Delay(limits::STALE_CACHE_RETRY));
            }
            Err(error) => (Verdict::new(false, "Pending", chain(error)), After::Change),
        };
        self.write_status(import, &exports, ready).await?;
        written.map(|()| after)
    }

    /// Truncates the exports of other members that exceed their total endpoint limit. Returns the `Ready`
    /// condition for the completed import.
    ///
    /// An import that was written before its source member exceeded the endpoint limit is not truncated until
    /// it next changes.
    fn reduce(&self, exports: &mut [Export]) -> (Verdict, After) {
        let (mut message, mut after) = ("the Service is imported".to_owned(), After::Change);
        for export in exports.iter_mut().filter(|export| export.cluster.name != self.cache.member.name) {
            let (name, count_max) = (export.cluster.name.clone(), limits::MEMBER_ENDPOINTS_MAX);
            if self.cache.endpoints_of(&name) > count_max && merge::reduce(export) {
                message +=
                    &format!("; partially imported from {name}, which exports over {count_max} endpoints");
                after = After::Delay(limits::REDUCED_IMPORT_RETRY);
            }
        }
        (Verdict::new(true, "Ready", message), after)
    }

    #[boxed]
    async fn write_import(
        &self,
        key: &ObjectKey,
        existing: Option<Arc<ServiceImport>>,
        spec: ImportSpec,
        exported: ExportedMetadata,
    ) -> Result<ServiceImport, Error> {
        let ExportedMetadata { exported_labels: mut labels, exported_annotations: annotations } = exported;
        labels.extend(derived::labels(&key.name));
        let mut import = existing.as_deref().cloned().unwrap_or_default();
        import.metadata.namespace = Some(key.namespace.clone());
        import.metadata.name = Some(key.name.clone());
        import.metadata.labels = Some(labels);
        import.metadata.annotations = (!annotations.is_empty()).then_some(annotations);
        let keeps_ips = import.spec.type_ == spec.type_ && import.spec.ip_families == spec.ip_families;
        let ips = if keeps_ips { std::mem::take(&mut import.spec.ips) } else { Vec::new() };
        import.spec = ImportSpec { ips, ..spec };
        match existing {
            None => self.client.create(&import).await,
            Some(old) if old.metadata == import.metadata && old.spec == import.spec => Ok(import),
            Some(_) => self.client.update(&import).await,
        }
    }

    /// Writes and returns the derived Service, or returns a false `Ready` condition if it cannot exist.
    #[boxed]
    async fn write_service(
        &self,
        key: &ObjectKey,
        import: &ServiceImport,
    ) -> Result<Result<Service, Verdict>, Error> {
        let name = derived::service_name(&key.name);
        let mut existing = self.cache.services.find(&key.namespace, &name);
        if existing.as_deref().is_some_and(|service| !is_ours(service, key)) {
            let why = format!("the Service {name} exists, and was not derived from this import");
            return Ok(Err(Verdict::new(false, "NameConflict", why)));
        }
        if let Some(unfit) = existing.take_if(|service| !derived::fits(service, &import.spec)) {
            delete(&self.client, &*unfit).await?;
        }
        if import.spec.ip_families.is_empty() {
            let why = "this cluster has none of the IP families of the oldest export";
            return Ok(Err(Verdict::new(false, "IPFamilyNotSupported", why)));
        }
        let service = derived::service(import, existing.as_deref());
        Ok(Ok(match existing {
            None => self.client.create(&service).await?,
            Some(old) if *old == service => service,
            Some(_) => self.client.update(&service).await?,
        }))
    }

    /// Reconciles an import's slices. If `exports` is `None`, the hub's state is unknown and remote slices
    /// are left unchanged.
    #[boxed]
    async fn write_slices(
        &self,
        key: &ObjectKey,
        import: &ServiceImport,
        exports: Option<&[Export]>,
    ) -> Result<(), Error> {
        let (own, local) = (self.cache.member.name.as_str(), self.cache.local(key).and_then(Result::ok));
        let wanted = derived::slices(import, own, local.as_ref(), exports.unwrap_or_default());
        let mut obsolete = self.cache.imported_slices(key);
        obsolete.retain(|slice| {
            !wanted.contains_key(refs::name(&**slice))
                && (exports.is_some() || label(&slice.metadata, SOURCE_CLUSTER) == Some(own))
        });
        // A failed write does not block other slices. New slices are created before old ones are deleted.
        let mut outcome = Ok(());
        for (name, slice) in wanted {
            let written = match self.cache.slices.find(&key.namespace, &name) {
                None => self.client.create(&slice).await.map(drop),
                Some(existing) if !is_ours(&*existing, key) => Err(Error::internal(
                    "import",
                    key.to_string(),
                    format!("the EndpointSlice {name} does not belong to this import"),
                )),
                Some(existing) => match derived::updated(&existing, slice) {
                    Some(slice) => self.client.update(&slice).await.map(drop),
                    None => Ok(()),
                },
            };
            outcome = outcome.and(written);
        }
        for slice in obsolete {
            outcome = outcome.and(delete(&self.client, &*slice).await);
        }
        outcome
    }

    #[boxed]
    async fn write_ips(
        &self,
        mut import: ServiceImport,
        service: Option<&Service>,
    ) -> Result<ServiceImport, Error> {
        let mut ips =
            service.and_then(|service| service.spec.as_ref()?.cluster_ips.clone()).unwrap_or_default();
        ips.retain(|ip| ip != "None");
        if import.spec.ips == ips {
            return Ok(import);
        }
        import.spec.ips = ips;
        self.client.update(&import).await
    }

    #[boxed]
    async fn write_status(
        &self,
        mut import: ServiceImport,
        exports: &[Export],
        ready: Verdict,
    ) -> Result<(), Error> {
        let old = import.status.clone();
        let clusters = exports.iter().map(|export| ClusterStatus { cluster: export.cluster.name.clone() });
        import.status.clusters = clusters.collect();
        ready.record(&mut import.status.conditions, "Ready", &import.metadata, clock::time());
        if import.status != old {
            self.client.update_status(&import).await?;
        }
        Ok(())
    }

    #[boxed]
    async fn remove(&self, key: &ObjectKey, import: Option<Arc<ServiceImport>>) -> Result<(), Error> {
        let service = self.cache.services.find(&key.namespace, &derived::service_name(&key.name));
        if let Some(service) = service.filter(|service| is_ours(&**service, key)) {
            delete(&self.client, &*service).await?;
        }
        self.delete_slices(key).await?;
        match import {
            Some(import) => delete(&self.client, &*import).await,
            None => Ok(()),
        }
    }

    async fn delete_slices(&self, key: &ObjectKey) -> Result<(), Error> {
        for slice in self.cache.imported_slices(key) {
            delete(&self.client, &*slice).await?;
        }
        Ok(())
    }
}

fn is_ours<K: Object>(object: &K, import: &ObjectKey) -> bool {
    import_of(Object::metadata(object)).as_ref() == Some(import)
}
