//! The handle that transports hold.

use std::sync::{Arc, Weak};

use api::{
    GroupVersionResource, Status,
    objects::{Fence, Scope, Target},
};
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use serde_json::Value;
use store_client::Kv;
use tokio_util::sync::CancellationToken;

use crate::{
    AuditAnnotations, Catalog, Deletion, ListOptions, Listed, Options, PatchBody, Readiness, Resource,
    Snapshot, WatchOptions, WatchStream, WriteOptions, Written,
    contract::Caller,
    custom, limits,
    outbound::{Authorization, Webhooks},
    past,
    past_state::View,
    storage::{
        Storage,
        encryption::{Encryption, Overview, Rewritten},
        replaced, store_status,
    },
    verbs::{self, Call, Core},
};

/// What admission, authorization and authentication look at with every request.
const WARM: [(&str, &str, &str); 29] = [
    ("", "v1", "namespaces"),
    ("", "v1", "serviceaccounts"),
    ("", "v1", "secrets"),
    ("", "v1", "nodes"),
    ("", "v1", "pods"),
    ("", "v1", "limitranges"),
    ("", "v1", "persistentvolumes"),
    ("storage.k8s.io", "v1", "volumeattachments"),
    ("resource.k8s.io", "v1", "resourceslices"),
    ("networking.k8s.io", "v1", "ingresses"),
    ("networking.k8s.io", "v1", "ingressclasses"),
    ("apiregistration.k8s.io", "v1", "apiservices"),
    ("apiextensions.k8s.io", "v1", "customresourcedefinitions"),
    ("", "v1", "configmaps"),
    ("", "v1", "resourcequotas"),
    ("networking.k8s.io", "v1", "ipaddresses"),
    ("networking.k8s.io", "v1", "servicecidrs"),
    ("coordination.k8s.io", "v1", "leases"),
    ("admissionregistration.k8s.io", "v1", "mutatingwebhookconfigurations"),
    ("admissionregistration.k8s.io", "v1", "validatingwebhookconfigurations"),
    ("admissionregistration.k8s.io", "v1", "mutatingadmissionpolicies"),
    ("admissionregistration.k8s.io", "v1", "mutatingadmissionpolicybindings"),
    ("admissionregistration.k8s.io", "v1", "validatingadmissionpolicies"),
    ("admissionregistration.k8s.io", "v1", "validatingadmissionpolicybindings"),
    ("scheduling.k8s.io", "v1", "priorityclasses"),
    ("rbac.authorization.k8s.io", "v1", "roles"),
    ("rbac.authorization.k8s.io", "v1", "rolebindings"),
    ("rbac.authorization.k8s.io", "v1", "clusterroles"),
    ("rbac.authorization.k8s.io", "v1", "clusterrolebindings"),
];

/// The one write path, and the reads. Cheap to clone.
#[derive(Clone)]
pub struct Registry {
    pub(crate) core: Arc<Core>,
    /// The moment that it shows, unless that is the present.
    pub(crate) view: Option<Arc<View>>,
}

/// A handle that does not keep the registry: for what the registry itself holds.
#[derive(Clone)]
pub struct WeakRegistry {
    core: Weak<Core>,
}

impl WeakRegistry {
    /// The registry, while anybody else holds it.
    pub fn upgrade(&self) -> Option<Registry> {
        Some(Registry { core: self.core.upgrade()?, view: None })
    }
}

impl Registry {
    /// A handle that does not keep the registry.
    pub fn downgrade(&self) -> WeakRegistry {
        WeakRegistry { core: Arc::downgrade(&self.core) }
    }

    /// Begins to follow the store. Returns at once; [`Registry::ready`] waits.
    #[boxed]
    pub async fn start(
        kv: Arc<dyn Kv>,
        options: Options,
        shutdown: CancellationToken,
    ) -> Result<Self, Status> {
        Self::start_encrypted(kv, options, Encryption::default(), shutdown).await
    }

    /// The same, with values encrypted as a configuration says.
    #[boxed]
    pub async fn start_encrypted(
        kv: Arc<dyn Kv>,
        options: Options,
        encryption: Encryption,
        shutdown: CancellationToken,
    ) -> Result<Self, Status> {
        options.validate().map_err(Status::internal)?;
        let core = Core::new(Storage::start(kv, encryption, shutdown), options);
        for (group, version, plural) in WARM {
            core.cache_of(group, version, plural);
        }
        core.ports();
        let core = Arc::new(core);
        custom::follow(&core);
        core.storage.spawn(keep_complete(Arc::clone(&core)));
        Ok(Self { core, view: None })
    }

    /// Waits until the caches that admission and authorization need are filled, and a majority of the store answers.
    #[boxed]
    pub async fn ready(&self) -> Result<(), Status> {
        for (group, version, plural) in WARM {
            if let Some(cache) = self.core.cache_of(group, version, plural) {
                cache.wait_filled(limits::CACHE_FILL_MAX).await?;
            }
        }
        self.core.ports().wait_filled(limits::CACHE_FILL_MAX).await?;
        self.core.storage.catch_up().await?;
        self.core.follow_version();
        Ok(())
    }

    /// Serves the version of Kubernetes that [`Options::version`] names now, and returns it. Its default objects are made by
    /// [`bootstrap::ensure`](crate::bootstrap::ensure).
    pub fn follow_version(&self) -> api::KubernetesVersion {
        self.core.follow_version()
    }

    /// Whether clients may be served now (invariant C7). Transports ask; the verbs do not.
    pub fn readiness(&self) -> Readiness {
        *self.core.storage.freshness.readiness.borrow()
    }

    /// Whether the store refuses writes for lack of space. Reads and deletions still work.
    pub fn is_store_full(&self) -> bool {
        self.core.storage.encrypted.raw().is_full()
    }

    /// Whether a resource version is from before this registry began to follow the store.
    pub fn is_from_before_start(&self, resource_version: &str) -> bool {
        let first = self.core.storage.first_revision.get().copied().unwrap_or(0);
        resource_version.parse::<i64>().is_ok_and(|revision| (1..=first).contains(&revision))
    }

    /// Waits until [`Registry::readiness`] fulfils a condition.
    #[boxed]
    pub async fn wait_until(&self, condition: fn(Readiness) -> bool) {
        // The sender lives as long as `self`.
        _ = self.core.storage.freshness.readiness.subscribe().wait_for(|now| condition(*now)).await;
    }

    /// Waits until the catalog and the caches have all that was stored before the call, through any server. To be called before a
    /// client is told that a resource does not exist.
    #[boxed]
    pub async fn definitions_current(&self) -> Result<(), Status> {
        custom::current(&self.core).await
    }

    /// Fails with `Conflict` unless the fence holds now. For writes that are stored elsewhere (invariant C4).
    #[boxed]
    pub async fn check_fence(&self, fence: &Fence) -> Result<(), Status> {
        verbs::fence::check(&self.core, fence).await
    }

    /// Every resource that is served now.
    pub fn catalog(&self) -> Arc<Catalog> {
        self.view.as_ref().map_or_else(|| self.core.catalog.load_full(), |view| Arc::clone(&view.catalog))
    }

    /// Waits, for some seconds at most, until every definition whose resource is in the catalog says that it is established.
    #[boxed]
    pub async fn definitions_settled(&self) {
        custom::settled(&self.core).await;
    }

    /// The row of a resource. One that was just defined may take a moment.
    #[boxed]
    pub async fn resource(&self, name: &GroupVersionResource) -> Option<Arc<Resource>> {
        if let Some(view) = &self.view {
            return view.catalog.get(name).cloned();
        }
        let find = || self.core.catalog.load().get(name).cloned();
        match find() {
            None if name.group.contains('.') => {
                custom::settled(&self.core).await;
                find()
            }
            found => found,
        }
    }

    /// Reads one object or subresource. `resource_version`: empty for the newest (linearizable), `"0"` for
    /// whatever the cache has, `"N"` for something at least as new. "Not found" is always linearizable.
    #[boxed]
    pub async fn get(&self, target: &Target, resource_version: &str) -> Result<Bytes, Status> {
        if let Some(view) = &self.view {
            return Box::pin(past::objects::get(&self.core, view, target)).await;
        }
        self.core.idle_leases.record_read(target);
        across_replacement(|| verbs::get::get(&self.core, target, resource_version)).await
    }

    /// Reads many from one snapshot.
    #[boxed]
    pub async fn list(&self, scope: &Scope, options: &ListOptions) -> Result<Listed, Status> {
        if let Some(view) = &self.view {
            return Ok(Box::pin(past::objects::list(&self.core, view, scope, options)).await?.0);
        }
        across_replacement(|| verbs::list::list(&self.core, scope, options)).await
    }

    /// Watches many. The stream ends without an error when the server becomes stale.
    #[boxed]
    pub async fn watch(&self, scope: &Scope, options: &WatchOptions) -> Result<WatchStream, Status> {
        if self.view.is_some() {
            return Box::pin(past::objects::watch(self, scope, options)).await;
        }
        across_replacement(|| verbs::watch::watch(&self.core, scope, options)).await
    }

    /// Creates an object, or posts to a subresource (`binding`, `eviction`).
    #[boxed]
    pub async fn create(
        &self,
        caller: &Caller,
        target: &Target,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Written, Status> {
        self.check_present()?;
        verbs::create::create(Call { core: &self.core, caller, target, options }, body).await
    }

    /// Replaces an object or a subresource; creates it where the kind allows that.
    #[boxed]
    pub async fn update(
        &self,
        caller: &Caller,
        target: &Target,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Written, Status> {
        self.check_present()?;
        verbs::update::update(Call { core: &self.core, caller, target, options }, body).await
    }

    /// Patches an object or a subresource. Tries again on conflict unless the patch names a resource version.
    #[boxed]
    pub async fn patch(
        &self,
        caller: &Caller,
        target: &Target,
        patch: PatchBody,
        options: &WriteOptions,
    ) -> Result<Written, Status> {
        self.check_present()?;
        verbs::patch::patch(Call { core: &self.core, caller, target, options }, patch).await
    }

    /// Deletes an object. `delete_options` is a `DeleteOptions` as JSON, or null.
    #[boxed]
    pub async fn delete(
        &self,
        caller: &Caller,
        target: &Target,
        delete_options: Value,
        options: &WriteOptions,
    ) -> Result<Deletion, Status> {
        self.check_present()?;
        verbs::delete::delete(Call { core: &self.core, caller, target, options }, delete_options).await
    }

    /// Deletes everything that matches; answers what was there.
    #[boxed]
    pub async fn delete_collection(
        &self,
        caller: &Caller,
        scope: &Scope,
        options: &ListOptions,
        delete_options: Value,
        write: &WriteOptions,
    ) -> Result<Listed, Status> {
        self.check_present()?;
        verbs::delete_collection::delete_collection(&self.core, caller, scope, options, delete_options, write)
            .await
    }

    /// Asks admission about a connection through an object, such as `pods/exec`, before it is made. `options` is what the caller says about it,
    /// as an object of the subresource's kind.
    #[boxed]
    pub async fn admit_connect(
        &self,
        caller: &Caller,
        target: &Target,
        options: Value,
        audit: AuditAnnotations,
    ) -> Result<(), Status> {
        self.check_present()?;
        let write = WriteOptions { audit, ..WriteOptions::default() };
        verbs::posted::connect(Call { core: &self.core, caller, target, options: &write }, options).await
    }

    /// The watch cache of a resource, without waiting. `None` while it was never filled; the caches of RBAC,
    /// service accounts, secrets, namespaces, nodes and pods are filled from the start. The past has none.
    pub fn cached(&self, resource: &GroupVersionResource) -> Option<Snapshot> {
        self.check_present().ok()?;
        let row = self.core.catalog.load().get(resource).cloned()?;
        let cache = self.core.cache(&row).ok().filter(|cache| cache.is_filled())?;
        Some(cache.snapshot(self.core.storage.reached()))
    }

    /// Takes for Services what they say they hold, and gives back what no Service holds: after somebody
    /// edited addresses by hand.
    #[boxed]
    pub async fn repair_claims(&self) -> Result<(), Status> {
        self.core.repair_claims().await
    }

    /// Whether the store holds Services, nodes or pods although they are not served: it is that of a Kubernetes cluster, and this is a
    /// [generic](crate::Apis::Generic) control plane.
    #[boxed]
    pub async fn has_unserved_objects(&self) -> Result<bool, Status> {
        if self.core.options.apis == crate::Apis::Kubernetes {
            return Ok(false);
        }
        for plural in ["services", "nodes", "pods"] {
            if self.core.storage.has_keys(&crate::catalog::prefix("", plural)).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Calls `edit` with every object of a resource in the core group, and stores those that it changes.
    ///
    /// This is a step of a restore, for use before the API is served. It skips validation and admission, whose webhooks cannot be reached yet.
    pub fn edit_restored<'a>(
        &'a self,
        plural: &'a str,
        edit: &'a mut (dyn FnMut(&mut Value) + Send),
    ) -> futures::future::BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move { self.core.storage.edit(&crate::catalog::prefix("", plural), edit).await })
    }

    /// What encrypts the stored values.
    pub fn encryption(&self) -> &Encryption {
        self.core.storage.encrypted.encryption()
    }

    /// What is encrypted with what. Reads all objects.
    #[boxed]
    pub async fn encryption_overview(&self) -> Result<Overview, Status> {
        self.core.storage.encrypted.overview().await.map_err(|why| store_status(&why))
    }

    /// Writes objects anew that are not encrypted as the configuration says, up to [`limits::REWRITE_MAX`]. `from` is empty, or where the last
    /// call said to go on.
    #[boxed]
    pub async fn encrypt_anew(&self, from: &str) -> Result<Rewritten, Status> {
        self.core.storage.encrypted.rewrite(from).await.map_err(|why| store_status(&why))
    }

    /// The options it was started with.
    pub fn options(&self) -> &Options {
        &self.core.options
    }

    /// Lends the decisions about what callers may do, for admission policies that ask; what was lent first stays.
    pub fn lend_authorization(&self, authorization: Arc<dyn Authorization>) {
        _ = self.core.authorization.set(authorization);
    }

    /// Lends the means to call webhooks; what was lent first stays.
    pub fn lend(&self, webhooks: Arc<dyn Webhooks>) {
        _ = self.core.webhooks.set(webhooks);
    }
}

/// Says when all is read that requests depend on: at the start, and whenever the caches had to be emptied.
async fn keep_complete(core: Arc<Core>) {
    let freshness = &core.storage.freshness;
    let mut readiness = freshness.readiness.subscribe();
    // Secrets cannot be read while a key service is down, and that must not stop everything else.
    let needed = || {
        let rows = WARM.into_iter().filter(|(group, _, plural)| !api::protected::is_secret(group, plural));
        rows.filter_map(|(group, version, plural)| core.cache_of(group, version, plural)).collect::<Vec<_>>()
    };
    let read_all = || async {
        for cache in needed() {
            cache.wait_filled(limits::CACHE_FILL_MAX).await?;
        }
        custom::current(&core).await
    };
    while readiness.wait_for(|now| !now.is_complete).await.is_ok() {
        match read_all().await {
            // The first caches may have been emptied while the last were waited for. The check shares the lock with whoever says so.
            Ok(()) => {
                let caches = needed();
                let are_filled = || caches.iter().all(|cache| cache.is_filled());
                freshness.readiness.send_modify(|now| now.is_complete = are_filled());
            }
            Err(_) => tokio::time::sleep(limits::DEFINITIONS_RETRY).await,
        }
    }
}

/// Reads again when the cache was replaced meanwhile, as it is by each change of a definition.
async fn across_replacement<T, F>(read: impl Fn() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    for _ in 0..limits::READ_ATTEMPTS_MAX {
        match read().await {
            Err(status) if status.code == 429 && status == replaced() => {}
            outcome => return outcome,
        }
    }
    Err(replaced())
}
