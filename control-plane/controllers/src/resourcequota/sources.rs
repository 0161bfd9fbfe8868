//! Caches of the resources that quotas limit, started when the first quota appears.
//!
//! For pods, Services and claims, only the quota cost is cached. Other resources are just counted, using the
//! garbage collector's metadata caches.

use std::{collections::BTreeMap, marker::PhantomData, sync::Arc};

use api::{
    GroupResource, GroupVersionResource,
    discovery::ApiResource,
    quota::{self, Amounts, Cost, Quota},
};
use async_trait::async_trait;
use client::{
    Context, Informer, Informers, ObjectKey, Queue,
    informer::{Cached, Selection},
    typed::resource_of,
};
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        core::v1::{PersistentVolumeClaim, Pod, ResourceQuota, Service},
        resource::v1::ResourceClaim,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use parking_lot::RwLock;
use serde::{Deserialize, Deserializer, de::Error as _};
use serde_json::Value;
use tokio::sync::{Notify, watch};

use super::Item;
use crate::{bare::BareCache, discovery};

/// Measured usage, and the next time at which part of it expires.
pub(super) struct MeasuredUsage {
    pub(super) amounts: Amounts,
    pub(super) ends: Option<Timestamp>,
}

/// A cache that measures the quota usage of one resource.
#[async_trait]
pub(super) trait Source: Send + Sync {
    /// Returns the revision that the cache has reached.
    fn revision(&self) -> u64;
    /// Measures a namespace's usage of a quota.
    fn measure(&self, quota: &Quota, namespace: &str, now: Timestamp) -> MeasuredUsage;
    /// Waits for the initial list.
    async fn wait_synced(&self);
    /// Returns whether this source's informer has stopped.
    fn has_stopped(&self) -> bool {
        false
    }
}

/// Like [`Source::measure`], for freshly listed objects.
pub(super) fn measure(
    quota: &Quota,
    resource: &GroupResource,
    objects: &[Value],
    now: Timestamp,
) -> MeasuredUsage {
    let costs: Vec<Cost> = objects.iter().map(|object| Cost::of(resource, object)).collect();
    of_costs(quota, resource, costs.iter(), now)
}

fn of_costs<'a>(
    quota: &Quota,
    resource: &GroupResource,
    costs: impl Iterator<Item = &'a Cost> + Clone,
    now: Timestamp,
) -> MeasuredUsage {
    let ends = costs.clone().filter_map(Cost::expires_at).filter(|at| *at >= now).min();
    MeasuredUsage { amounts: quota.measure(resource, costs, now), ends }
}

/// An object reduced to its identity and quota cost.
struct ObjectCost<K> {
    metadata: ObjectMeta,
    cost: Cost,
    kind: PhantomData<fn() -> K>,
}

impl<'de, K: client::Object> Deserialize<'de> for ObjectCost<K> {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        let object = Value::deserialize(source)?;
        let cost = Cost::of(&resource_of::<K>().group_resource(), &object);
        let all = object.get("metadata").ok_or_else(|| D::Error::missing_field("metadata"))?;
        let all = api::json::trusted::from_tree::<ObjectMeta>(all).map_err(D::Error::custom)?;
        let metadata = ObjectMeta {
            name: all.name,
            namespace: all.namespace,
            uid: all.uid,
            resource_version: all.resource_version,
            ..ObjectMeta::default()
        };
        Ok(Self { metadata, cost, kind: PhantomData })
    }
}

impl<K: client::Object> Cached for ObjectCost<K> {
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

#[async_trait]
impl<K: client::Object> Source for Informer<ObjectCost<K>> {
    fn revision(&self) -> u64 {
        Informer::revision(self)
    }

    fn measure(&self, quota: &Quota, namespace: &str, now: Timestamp) -> MeasuredUsage {
        let objects = self.in_namespace(namespace);
        let resource = resource_of::<K>().group_resource();
        of_costs(quota, &resource, objects.iter().map(|object| &object.cost), now)
    }

    async fn wait_synced(&self) {
        Informer::wait_synced(self).await;
    }
}

/// A source for resources that are limited only by object count.
struct CountSource {
    resource: GroupResource,
    informer: Arc<dyn BareCache>,
    is_aggregated: bool,
}

#[async_trait]
impl Source for CountSource {
    fn revision(&self) -> u64 {
        // An aggregated API server's resource versions are not comparable with the quota's.
        if self.is_aggregated { 0 } else { self.informer.seen_revision() }
    }

    fn has_stopped(&self) -> bool {
        self.informer.has_stopped()
    }

    fn measure(&self, quota: &Quota, namespace: &str, now: Timestamp) -> MeasuredUsage {
        let count = self.informer.keys_in(namespace).len();
        let one = Cost::of(&self.resource, &Value::Null);
        of_costs(quota, &self.resource, std::iter::repeat_n(&one, count), now)
    }

    async fn wait_synced(&self) {
        self.informer.synced().await;
    }
}

/// The caches that measure quota usage, one per watched resource. Cheap to clone.
#[derive(Clone)]
pub(super) struct Sources {
    shared: Arc<Shared>,
}

struct Shared {
    informers: Informers,
    quotas: Informer<ResourceQuota>,
    queue: Queue<Item>,
    wanted: Notify,
    discovered: watch::Sender<bool>,
    followed: RwLock<BTreeMap<GroupVersionResource, Arc<dyn Source>>>,
}

impl Sources {
    pub(super) fn new(context: &Context, quotas: Informer<ResourceQuota>, queue: Queue<Item>) -> Self {
        let shared = Shared {
            // Use a separate group of informers, so that a usage calculation waits only for the cache of the
            // resource that it measures.
            informers: context.informers.separate(),
            quotas,
            queue,
            wanted: Notify::new(),
            discovered: watch::Sender::new(false),
            followed: RwLock::default(),
        };
        let sources = Self { shared: Arc::new(shared) };
        let (own, client) = (sources.clone(), context.client.clone());
        context.spawn(async move {
            own.shared.wanted.notified().await;
            let informers = own.shared.informers.clone();
            discovery::follow(client, informers, move |kinds| own.update(kinds)).await;
        });
        sources
    }

    /// Starts watching all resources. Idempotent.
    pub(super) fn start(&self) {
        self.shared.wanted.notify_one();
    }

    /// Waits for the first discovery.
    pub(super) async fn wait_discovered(&self) {
        let mut discovered = self.shared.discovered.subscribe();
        let _ = discovered.wait_for(|discovered| *discovered).await;
    }

    /// Replaces the set of watched resources.
    fn update(&self, kinds: &[Arc<ApiResource>]) {
        self.shared.followed.write().retain(|resource, source| {
            !source.has_stopped() && kinds.iter().any(|kind| kind.resource == *resource)
        });
        for kind in kinds.iter().filter(|kind| kind.namespaced && discovery::is_followed(kind)) {
            if self.shared.followed.read().contains_key(&kind.resource) {
                continue;
            }
            let resource = kind.resource.clone();
            match (kind.resource.group.as_str(), kind.resource.resource.as_str()) {
                ("", "pods") => self.price::<Pod>(resource),
                ("", "services") => self.price::<Service>(resource),
                ("", "persistentvolumeclaims") => self.price::<PersistentVolumeClaim>(resource),
                ("resource.k8s.io", "resourceclaims") => self.price::<ResourceClaim>(resource),
                _ => self.count(kind),
            }
        }
        self.shared.discovered.send_replace(true);
    }

    /// Returns the watched resources that a quota limits, optionally restricted to `only`.
    pub(super) fn limited_by(
        &self,
        quota: &Quota,
        only: Option<&GroupVersionResource>,
    ) -> Vec<(GroupVersionResource, Arc<dyn Source>)> {
        // A quota with changed limits is recalculated in full.
        let only = only.filter(|_| quota.is_settled());
        let followed = self.shared.followed.read();
        let chosen = followed.iter().filter(|(resource, _)| {
            let group_resource = resource.group_resource();
            only.is_none_or(|only| only == *resource)
                && quota.spec_hard().names().any(|name| quota::is_limited(&group_resource, name))
        });
        chosen.map(|(resource, source)| (resource.clone(), Arc::clone(source))).collect()
    }

    fn price<K: client::Object>(&self, resource: GroupVersionResource) {
        let informer = self.shared.informers.custom::<ObjectCost<K>>(&resource, Selection::default());
        self.shared.followed.write().insert(resource.clone(), Arc::new(informer.clone()));
        let sources = self.clone();
        informer.on_change(move |change| {
            // New objects were already charged by admission.
            if let Some(old) = &change.old
                && change.new.as_ref().is_none_or(|new| new.cost != old.cost)
            {
                sources.replenish(&resource, &change.key().namespace);
            }
        });
    }

    fn count(&self, kind: &ApiResource) {
        let (resource, informer) = (kind.resource.clone(), discovery::cache(&self.shared.informers, kind));
        let counted = CountSource {
            resource: resource.group_resource(),
            informer: informer.clone(),
            is_aggregated: kind.aggregated,
        };
        self.shared.followed.write().insert(resource.clone(), Arc::new(counted));
        self.measure_first(&resource);
        let sources = self.clone();
        informer.subscribe(Box::new(move |old, new| {
            if let (Some(old), None) = (old, new) {
                sources.replenish(&resource, old.namespace.as_deref().unwrap_or(""));
            }
        }));
    }

    /// Enqueues the namespace's quotas after the usage of a resource dropped.
    fn replenish(&self, resource: &GroupVersionResource, namespace: &str) {
        for quota in self.shared.quotas.in_namespace(namespace) {
            self.enqueue(&quota, resource, |_| true);
        }
    }

    /// Enqueues the quotas that have no recorded usage for `resource` yet, for example because its CRD was
    /// not installed.
    fn measure_first(&self, resource: &GroupVersionResource) {
        for quota in self.shared.quotas.list() {
            let used = quota.status.as_ref().and_then(|status| status.used.as_ref());
            self.enqueue(&quota, resource, |name| used.is_none_or(|used| !used.contains_key(name)));
        }
    }

    fn enqueue(
        &self,
        quota: &ResourceQuota,
        resource: &GroupVersionResource,
        matters: impl Fn(&str) -> bool,
    ) {
        let group_resource = resource.group_resource();
        let hard = quota.spec.as_ref().and_then(|spec| spec.hard.as_ref());
        let mut names = hard.into_iter().flatten().map(|(name, _)| name);
        let is_claims = *resource == resource_of::<ResourceClaim>();
        let counts =
            |name: &str| quota::is_limited(&group_resource, name) || is_claims && quota::is_extended(name);
        if names.any(|name| counts(name) && matters(name)) {
            let quota = ObjectKey::of(&quota.metadata);
            self.shared.queue.add(Item { quota, resource: Some(resource.clone()) });
        }
    }
}
