//! The state shared by all verbs.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use api::{
    GroupVersionKind, GroupVersionResource, KubernetesVersion, Reason, Status,
    objects::{Scope, Target},
};
use arc_swap::ArcSwap;
use async_trait::async_trait;
use serde_json::Value;
use tokio::{sync::watch, time::Instant};

use super::{conversions::Conversions, quota::Ledgers, ttl::Leases};
use crate::{
    Catalog, Options, Resource,
    admission::{self, Lookup, States},
    catalog::{self, StorageLocation},
    contract::{Caller, Encoded},
    idle_leases::IdleLeases,
    limits,
    outbound::{Authorization, Webhooks},
    past_state,
    storage::{Cache, Commit, Dry, Live, Snapshot, Storage},
};

/// The storage, catalog and options shared by all verbs.
pub(crate) struct Core {
    pub(crate) storage: Storage,
    pub(crate) options: Options,
    started: Instant,
    pub(crate) catalog: ArcSwap<Catalog>,
    pub(super) leases: Leases,
    pub(crate) idle_leases: IdleLeases,
    pub(super) ledgers: Ledgers,
    pub(super) conversions: Conversions,
    /// The webhook client, installed by the transport layer at startup.
    pub(crate) webhooks: OnceLock<Arc<dyn Webhooks>>,
    /// The authorizer, installed by the transport layer at startup.
    pub(crate) authorization: OnceLock<Arc<dyn Authorization>>,
    plugin_states: States,
    pub(crate) past: past_state::Shared,
    /// The revision up to which CRD changes are reflected in the catalog, or -1 before the initial sync.
    pub(crate) followed: watch::Sender<i64>,
    /// Wakes the repair of Service allocations.
    pub(crate) repair_requests: tokio::sync::Notify,
}

/// Returns the storage location of node port allocations.
pub(crate) fn ports_location() -> StorageLocation {
    let kind = api::GroupVersionKind::new("ranges", "v1", "NodePort");
    StorageLocation::new(kind, catalog::prefix("ranges", "nodeports"), Arc::default())
}

impl Core {
    pub(crate) fn new(storage: Storage, options: Options) -> Self {
        let catalog = ArcSwap::from_pointee(Catalog::of(options.apis, options.version.now()));
        Self {
            storage,
            options,
            started: Instant::now(),
            catalog,
            leases: Leases::default(),
            idle_leases: IdleLeases::default(),
            ledgers: Ledgers::default(),
            conversions: Conversions::default(),
            webhooks: OnceLock::new(),
            authorization: OnceLock::new(),
            plugin_states: States::default(),
            past: past_state::Shared::default(),
            followed: watch::Sender::new(-1),
            repair_requests: Default::default(),
        }
    }

    /// Updates the built-in resources to the currently configured Kubernetes version, and returns it.
    pub(crate) fn follow_version(&self) -> KubernetesVersion {
        if self.catalog.load().version() != self.options.version.now() {
            self.catalog.rcu(|catalog| {
                let custom = catalog.rows().iter().filter(|row| row.is_custom()).cloned();
                Catalog::of(self.options.apis, self.options.version.now()).with_custom(custom)
            });
        }
        self.catalog.load().version()
    }

    /// Returns the authorizer, if installed.
    pub(crate) fn authorizer(&self) -> Option<&dyn Authorization> {
        self.authorization.get().map(|authorization| &**authorization)
    }

    /// Returns the webhook client. Fails if none is installed.
    pub(crate) fn webhooks(&self) -> Result<&dyn Webhooks, Status> {
        let installed = self.webhooks.get().map(|webhooks| &**webhooks);
        installed.ok_or_else(|| Status::internal("no webhook client is available"))
    }

    /// Returns the time until the next tick of a timer with the given period, advanced by `phase_ms`.
    pub(super) fn until_tick(&self, period: Duration, phase_ms: u64) -> Duration {
        let passed = self.started.elapsed().as_nanos() + u128::from(phase_ms) * 1_000_000;
        period - Duration::from_nanos(u64::try_from(passed % period.as_nanos()).unwrap_or(0))
    }

    /// Looks up a resource. Fails if it is not served.
    pub(crate) fn row(&self, scope: &Scope) -> Result<Arc<Resource>, Status> {
        self.catalog.load().get(&scope.resource).cloned().ok_or_else(Status::no_such_resource)
    }

    /// Returns a resource's watch cache. Fails for resources without storage.
    pub(crate) fn cache(&self, row: &Resource) -> Result<Arc<Cache>, Status> {
        let location = row
            .location
            .as_ref()
            .ok_or_else(|| Status::method_not_allowed(&row.group_resource(), "this verb"))?;
        Ok(self.storage.cache(location))
    }

    /// Like `cache`, but does not start loading the Event cache. Use this for requests that can read from the
    /// store instead. Events outnumber pods five to one and are rarely read, so they are cached only for a
    /// watch or a very large list.
    pub(super) fn cache_on_demand(&self, row: &Resource) -> Result<Arc<Cache>, Status> {
        match &row.location {
            Some(location) if row.strategy.ttl_s(&self.options).is_some() => {
                Ok(self.storage.cache_without_loading(location))
            }
            _ => self.cache(row),
        }
    }

    /// The cache of a built-in resource.
    pub(crate) fn cache_of(&self, group: &str, version: &str, plural: &str) -> Option<Arc<Cache>> {
        let row = self.catalog.load().get(&GroupVersionResource::new(group, version, plural)).cloned()?;
        self.cache(&row).ok()
    }

    /// Returns the cache of node port allocations.
    pub(crate) fn ports(&self) -> Arc<Cache> {
        self.storage.cache(&ports_location())
    }

    /// Returns the committer for a real or dry-run write.
    pub(crate) fn writer<'a>(
        &'a self,
        caller: &'a Caller,
        dry_run: bool,
        is_deferrable: bool,
    ) -> Box<dyn Commit + 'a> {
        let author = self.options.history.enabled.then_some(caller);
        if dry_run {
            Box::new(Dry(&self.storage))
        } else {
            Box::new(Live { storage: &self.storage, author, is_deferrable })
        }
    }
}

#[async_trait]
impl Lookup for Core {
    async fn find(
        &self,
        group: &str,
        plural: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Encoded>>, Status> {
        let Some(cache) = self.cache_of(group, "v1", plural) else { return Ok(None) };
        let cached = if cache.is_filled() { cache.get(namespace, name) } else { None };
        match cached {
            Some(found) => Ok(Some(found)),
            None => self.storage.read(&cache, namespace, name).await,
        }
    }

    async fn catch_up(&self) -> Result<(), Status> {
        self.storage.catch_up().await
    }

    fn cached(&self, group: &str, plural: &str, namespace: &str, name: &str) -> Option<Arc<Encoded>> {
        self.cache_of(group, "v1", plural)?.get(namespace, name)
    }

    fn list(&self, group: &str, plural: &str, namespace: &str) -> Vec<Arc<Encoded>> {
        let Some(cache) = self.cache_of(group, "v1", plural) else { return Vec::new() };
        cache.snapshot(self.storage.applied_revision()).in_namespace(namespace).cloned().collect()
    }

    fn row_named(&self, resource: &GroupVersionResource) -> Option<Arc<Resource>> {
        self.catalog.load().get(resource).cloned()
    }

    async fn object(&self, target: &Target) -> Result<Option<Value>, Status> {
        match super::get::get(self, target, "0").await {
            Ok(json) => api::json::trusted::from_slice(&json)
                .map(crate::storage::without_nulls)
                .map(Some)
                .map_err(Status::internal),
            Err(status) if status.is(Reason::NotFound) => Ok(None),
            Err(status) => Err(status),
        }
    }

    fn row_of(&self, kind: &GroupVersionKind) -> Option<Arc<Resource>> {
        self.catalog.load().by_kind(kind).cloned()
    }

    async fn objects(&self, row: &Resource, namespace: &str) -> Result<Vec<Value>, Status> {
        let cache = self.cache(row)?;
        cache.wait_filled(limits::CACHE_FILL_MAX).await?;
        let snapshot = cache.snapshot(self.storage.applied_revision());
        let found = self.served(row, snapshot.in_namespace(namespace).cloned().collect()).await?;
        found.iter().map(|object| object.tree()).collect()
    }

    async fn present(&self, group: &str, plural: &str, wait: bool) -> Result<Option<Snapshot>, Status> {
        let Some(cache) = self.cache_of(group, "v1", plural) else { return Ok(None) };
        let present = cache.present();
        if present.is_some() || !wait {
            return Ok(present);
        }
        cache.wait_filled(limits::CACHE_FILL_MAX).await?;
        let present = cache.present();
        present.map(Some).ok_or_else(|| Status::unavailable("not yet ready to handle request"))
    }

    fn states(&self) -> &States {
        &self.plugin_states
    }

    fn equivalents(&self, row: &Resource, subresource: &str) -> Vec<Arc<Resource>> {
        let Some(location) = &row.location else { return Vec::new() };
        let is_same = |other: &Resource| {
            other.location.as_ref().is_some_and(|other| other.prefix == location.prefix)
                && (other.version != row.version || other.group != row.group)
                && (subresource.is_empty() || other.subresource(subresource).is_some())
        };
        self.catalog
            .load()
            .rows()
            .iter()
            .chain(&row.unserved)
            .filter(|other| is_same(other))
            .cloned()
            .collect()
    }

    async fn view(
        &self,
        request: &admission::Request<'_>,
        through: &Resource,
        object: &Value,
    ) -> Result<Value, Status> {
        self.view_of(request, through, object).await
    }

    async fn merge_view(
        &self,
        request: &admission::Request<'_>,
        through: &Resource,
        before: &Value,
        viewed: Value,
    ) -> Result<Value, Status> {
        self.merged_view(request, through, before, viewed).await
    }
}

/// Checks that the request's namespace is consistent with the resource's scope.
pub(crate) fn check_scope(row: &Resource, namespace: &str, needs_namespace: bool) -> Result<(), Status> {
    match (row.namespaced, namespace.is_empty()) {
        (false, false) => Err(Status::no_such_resource()),
        (true, true) if needs_namespace => {
            Err(Status::bad_request("an empty namespace may not be set when a resource name is provided"))
        }
        _ => Ok(()),
    }
}
