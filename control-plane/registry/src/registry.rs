//! The public registry handle used by the transport layer.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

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

/// Resources cached at startup, because authentication, authorization and admission read them on every
/// request.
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

/// The entry point for all API reads and writes. Cheap to clone.
#[derive(Clone)]
pub struct Registry {
    pub(crate) core: Arc<Core>,
    /// The historical view, or `None` for the current state.
    pub(crate) view: Option<Arc<View>>,
}

/// A weak registry handle, for components that the registry itself owns.
#[derive(Clone)]
pub struct WeakRegistry {
    core: Weak<Core>,
}

impl WeakRegistry {
    /// Returns the registry, unless it has been dropped.
    pub fn upgrade(&self) -> Option<Registry> {
        Some(Registry { core: self.core.upgrade()?, view: None })
    }
}

impl Registry {
    /// Returns a handle that does not keep the registry alive.
    pub fn downgrade(&self) -> WeakRegistry {
        WeakRegistry { core: Arc::downgrade(&self.core) }
    }

    /// Starts watching the store and returns immediately. Use [`Registry::ready`] to wait for the caches.
    #[boxed]
    pub async fn start(
        kv: Arc<dyn Kv>,
        options: Options,
        shutdown: CancellationToken,
    ) -> Result<Self, Status> {
        Self::start_encrypted(kv, options, Encryption::default(), shutdown).await
    }

    /// Like [`Registry::start`], with encryption at rest.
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
        core.storage.tasks.spawn_until_stopped("cache warm-up", keep_complete(Arc::clone(&core)));
        Ok(Self { core, view: None })
    }

    /// Waits until the caches needed for admission and authorization are loaded and the store has a quorum.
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

    /// Returns the Pod Security counters, by metric name and description, and then by labels.
    #[doc(hidden)]
    pub fn pod_security_counts(&self) -> crate::pod_security::Counts {
        crate::admission::Lookup::states(&*self.core).of_type::<crate::pod_security::Metrics>().counts()
    }

    /// Switches to the Kubernetes version that [`Options::version`] currently reports, and returns it.
    /// [`bootstrap::ensure`](crate::bootstrap::ensure) creates that version's default objects.
    pub fn follow_version(&self) -> api::KubernetesVersion {
        self.core.follow_version()
    }

    /// Whether the registry is up to date and may serve clients (invariant C7). The transport layer must
    /// check this, because methods such as `get` and `list` do not.
    pub fn readiness(&self) -> Readiness {
        *self.core.storage.freshness.readiness.borrow()
    }

    /// Whether the store refuses writes for lack of space. Reads and deletions still work.
    pub fn is_store_full(&self) -> bool {
        self.core.storage.encrypted.raw().is_full()
    }

    /// Whether a resource version predates the start of this registry's store watch.
    pub fn is_from_before_start(&self, resource_version: &str) -> bool {
        let first = self.core.storage.first_revision.get().copied().unwrap_or(0);
        resource_version.parse::<i64>().is_ok_and(|revision| (1..=first).contains(&revision))
    }

    /// Waits until [`Registry::readiness`] satisfies a condition.
    #[boxed]
    pub async fn wait_until(&self, condition: fn(Readiness) -> bool) {
        // `wait_for` fails only if the channel's sender is dropped, and the sender lives as long as `self`.
        _ = self.core.storage.freshness.readiness.subscribe().wait_for(|now| condition(*now)).await;
    }

    /// Waits until the catalog and caches reflect every earlier write through any server. Call this before
    /// reporting that a resource does not exist.
    #[boxed]
    pub async fn definitions_current(&self) -> Result<(), Status> {
        custom::current(&self.core).await
    }

    /// Fails with `Conflict` unless the fence is valid, which means that the writer is still the leader
    /// (invariant C4). Used for writes that are stored outside the registry.
    #[boxed]
    pub async fn check_fence(&self, fence: &Fence) -> Result<(), Status> {
        verbs::fence::check(&self.core, fence).await
    }

    /// Every resource that is served now.
    pub fn catalog(&self) -> Arc<Catalog> {
        self.view.as_ref().map_or_else(|| self.core.catalog.load_full(), |view| Arc::clone(&view.catalog))
    }

    /// Waits up to a few seconds until every CRD in the catalog has the `Established` condition.
    #[boxed]
    pub async fn definitions_settled(&self) {
        custom::settled(&self.core).await;
    }

    /// Looks up a resource, waiting briefly if its CRD was just created.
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

    /// Reads an object or subresource. An empty `resource_version` reads the latest version (linearizable),
    /// `"0"` accepts any cached version, and `"N"` requires a state no older than N. A "not found" result is
    /// always linearizable.
    #[boxed]
    pub async fn get(&self, target: &Target, resource_version: &str) -> Result<Bytes, Status> {
        if let Some(view) = &self.view {
            return Box::pin(past::objects::get(&self.core, view, target)).await;
        }
        self.core.idle_leases.record_read(target);
        across_replacement(|| verbs::get::get(&self.core, target, resource_version)).await
    }

    /// Lists objects from a single snapshot.
    #[boxed]
    pub async fn list(&self, scope: &Scope, options: &ListOptions) -> Result<Listed, Status> {
        if let Some(view) = &self.view {
            return Ok(Box::pin(past::objects::list(&self.core, view, scope, options)).await?.0);
        }
        across_replacement(|| verbs::list::list(&self.core, scope, options)).await
    }

    /// Watches objects. The stream ends without an error if the server becomes stale, or if the watched
    /// namespace is deleted.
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

    /// Replaces an object or subresource. Creates a missing object if the kind allows create-on-update.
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

    /// Patches an object or subresource. Retries on conflict unless the patch specifies a resource version.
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

    /// Deletes all matching objects. Returns them and the warnings for the client.
    #[boxed]
    pub async fn delete_collection(
        &self,
        caller: &Caller,
        scope: &Scope,
        options: &ListOptions,
        delete_options: Value,
        write: &WriteOptions,
    ) -> Result<(Listed, Vec<String>), Status> {
        self.check_present()?;
        verbs::delete_collection::delete_collection(&self.core, caller, scope, options, delete_options, write)
            .await
    }

    /// Runs admission for a connect request such as `pods/exec`, before the connection is opened. `options`
    /// is an object of the subresource's kind, such as `PodExecOptions`. Returns the mutated options, with
    /// which the caller must open the connection, and the warnings for the client.
    #[boxed]
    pub async fn admit_connect(
        &self,
        caller: &Caller,
        target: &Target,
        options: Value,
        audit: AuditAnnotations,
    ) -> Result<(Value, Vec<String>), Status> {
        self.check_present()?;
        let write = WriteOptions { audit, ..WriteOptions::default() };
        verbs::unstored_requests::connect(Call { core: &self.core, caller, target, options: &write }, options)
            .await
    }

    /// Runs admission for a TokenRequest to `serviceaccounts/token`, before the token is issued. Returns the
    /// mutated request and the warnings for the client.
    #[boxed]
    pub async fn admit_token_request(
        &self,
        caller: &Caller,
        target: &Target,
        body: Value,
        options: &WriteOptions,
    ) -> Result<(Value, Vec<String>), Status> {
        self.check_present()?;
        verbs::unstored_requests::token_request(Call { core: &self.core, caller, target, options }, body)
            .await
    }

    /// Returns a snapshot of a resource's watch cache without waiting. Returns `None` if the cache is not
    /// loaded or this registry is a historical view. The caches for RBAC, service accounts, Secrets,
    /// namespaces, nodes and pods are loaded at startup.
    pub fn cached(&self, resource: &GroupVersionResource) -> Option<Snapshot> {
        self.check_present().ok()?;
        let row = self.core.catalog.load().get(resource).cloned()?;
        let cache = self.core.cache(&row).ok().filter(|cache| cache.is_filled())?;
        Some(cache.snapshot(self.core.storage.applied_revision()))
    }

    /// Returns the revision of a resource's last change through any server. A watch of the resource is up to
    /// date once it has delivered this revision.
    #[doc(hidden)]
    #[boxed]
    pub async fn last_change(&self, resource: &GroupVersionResource) -> Result<i64, Status> {
        let row = self.core.catalog.load().get(resource).cloned().ok_or_else(Status::no_such_resource)?;
        let cache = self.core.cache(&row)?;
        self.core.storage.wait_current(&cache).await?;
        Ok(cache.snapshot(0).revision())
    }

    /// Repairs Service allocations periodically, and whenever a client writes an IPAddress through this server.
    /// A deleted IPAddress would let two Services get the same address. Never returns.
    #[boxed]
    pub async fn keep_claims_repaired(&self) {
        let mut due = limits::ALLOCATION_REPAIR_INTERVAL;
        loop {
            _ = tokio::time::timeout(due, self.core.repair_requests.notified()).await;
            due = self.repair_claims().await.unwrap_or_else(|why| {
                tracing::debug!(%why, "cannot repair the allocations of Services");
                limits::ALLOCATION_REPAIR_RETRY
            });
            tokio::time::sleep(limits::ALLOCATION_REPAIR_PAUSE).await;
        }
    }

    /// Repairs Service allocations, for example after manual edits: allocates the IPs and ports that Services
    /// use, and releases the rest. Records Events about the affected Services, and returns the time until
    /// the next repair is due.
    #[boxed]
    pub async fn repair_claims(&self) -> Result<Duration, Status> {
        let (events, due) = self.repair_claims_unreported().await?;
        for event in events {
            let events = GroupVersionResource::new("", "v1", "events");
            let target = Target::new(events, api::meta::namespace(&event), "");
            // The Event may exist already, or its namespace may be terminating.
            _ = self.create(&Caller::server(), &target, event, &WriteOptions::default()).await;
        }
        Ok(due)
    }

    /// Returns the Events instead of recording them, so that no admission webhook can delay the caller.
    #[boxed]
    pub(crate) async fn repair_claims_unreported(&self) -> Result<(Vec<Value>, Duration), Status> {
        self.core.repair_claims().await
    }

    /// Whether this is a [generic](crate::Apis::Generic) control plane whose store contains the Services,
    /// nodes or pods of a Kubernetes cluster.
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
    /// Use this during a restore, before the API is served. It skips validation and admission, because
    /// admission webhooks are not reachable yet.
    pub fn edit_restored<'a>(
        &'a self,
        plural: &'a str,
        edit: &'a mut (dyn FnMut(&mut Value) + Send),
    ) -> futures::future::BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move { self.core.storage.edit(&crate::catalog::prefix("", plural), edit).await })
    }

    /// Returns the encryption-at-rest handle.
    pub fn encryption(&self) -> &Encryption {
        self.core.storage.encrypted.encryption()
    }

    /// Reports which keys encrypt which resources. Reads all objects.
    #[boxed]
    pub async fn encryption_overview(&self) -> Result<Overview, Status> {
        self.core.storage.encrypted.overview().await.map_err(|why| store_status(&why))
    }

    /// Re-encrypts up to [`limits::REWRITE_MAX`] objects that do not match the current configuration. `from`
    /// is empty or the continuation token from the previous call.
    #[boxed]
    pub async fn reencrypt(&self, from: &str) -> Result<Rewritten, Status> {
        self.core.storage.encrypted.rewrite(from).await.map_err(|why| store_status(&why))
    }

    /// Returns the options that the registry was started with.
    pub fn options(&self) -> &Options {
        &self.core.options
    }

    /// Installs the authorizer used by admission. Only the first call has an effect.
    pub fn set_authorization(&self, authorization: Arc<dyn Authorization>) {
        _ = self.core.authorization.set(authorization);
    }

    /// Installs the webhook client. Only the first call has an effect.
    pub fn set_webhooks(&self, webhooks: Arc<dyn Webhooks>) {
        _ = self.core.webhooks.set(webhooks);
    }
}

/// Sets `is_complete` once the caches that requests depend on are loaded, at startup and after each reset.
async fn keep_complete(core: Arc<Core>) {
    let freshness = &core.storage.freshness;
    let mut readiness = freshness.readiness.subscribe();
    // Skip Secrets: they are unreadable while a KMS plugin is down, which must not block everything else.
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
    let mut backoff = retry::STARTUP.backoff();
    while readiness.wait_for(|now| !now.is_complete).await.is_ok() {
        match read_all().await {
            // A cache that was loaded may have been reset during the wait for the others. Check all of them
            // again under the lock that a reset also takes.
            Ok(()) => {
                let caches = needed();
                let are_filled = || caches.iter().all(|cache| cache.is_filled());
                freshness.readiness.send_modify(|now| now.is_complete = are_filled());
            }
            Err(_) => backoff.wait().await,
        }
    }
}

/// Retries a read if its cache was replaced concurrently, which happens on every CRD change.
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
