//! The garbage collector.
//!
//! Handles objects whose owners are gone, and owners that wait for their dependents.
//!
//! Deletes dependents whose owners are all absent (by UID), removes dangling owner references if other owners
//! remain, and implements foreground and orphan deletion through the `foregroundDeletion` and `orphan`
//! finalizers. It owns no objects. An owner counts as absent only if the API confirms it, never because of a
//! cache miss. Owners that wait for each other in a cycle are all deleted.
//!
//! Resources come from discovery. An unavailable aggregated API server blocks only the owners and dependents
//! of its own objects.

mod apply;
mod orphan;
mod plan;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use api::{GroupVersionResource, discovery::ApiResource};
use async_trait::async_trait;
use client::{
    Client, Context, Error, Informers, ObjectKey, Permissions, Queue,
    driver::{After, Reconcile},
    events::Recorder,
};
use k8s_openapi::{
    api::core::v1::Namespace,
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};
use parking_lot::RwLock;
use tokio::sync::OnceCell;

use crate::{
    Options,
    bare::{Bare, BareCache},
    catalog::READ,
    discovery, limits,
};

/// One object of any resource.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Item {
    resource: GroupVersionResource,
    key: ObjectKey,
}

/// The caches of all watched resources.
#[derive(Clone, Default)]
struct Graph {
    /// All served resources. An owner's resource is not necessarily watched.
    kinds: Arc<RwLock<Vec<Arc<ApiResource>>>>,
    followed: Arc<RwLock<BTreeMap<GroupVersionResource, Arc<dyn BareCache>>>>,
}

struct Controller {
    client: Client,
    recorder: Recorder,
    graph: Graph,
    /// Set once the wait for custom resource caches has finished.
    synced: OnceCell<()>,
    timed_out: orphan::TimedOut,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new().allow(READ, "*", &["*"]).allow(&["patch", "delete"], "*", &["*"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    if context.shutdown.is_cancelled() {
        return discovery::warm_up(context.client.clone(), context.informers.clone());
    }
    let (graph, queue) = (Graph::default(), Queue::default());
    let mut controller = Some(Controller {
        client: context.client.clone(),
        recorder: context.recorder("garbage-collector-controller"),
        graph: graph.clone(),
        synced: OnceCell::new(),
        timed_out: orphan::TimedOut::default(),
    });
    let own = context.clone();
    context.spawn(discovery::follow(context.client.clone(), context.informers.clone(), move |kinds| {
        graph.update(kinds, &own.informers, &queue);
        // Start the workers only after the first discovery has created the informers, so that they wait for
        // the caches of the built-in resources to sync.
        if let Some(controller) = controller.take() {
            own.controller_with_queue("garbagecollector", queue.clone()).run(controller);
        }
    }));
}

impl Graph {
    /// Replaces the set of watched resources.
    fn update(&self, kinds: &[Arc<ApiResource>], informers: &Informers, queue: &Queue<Item>) {
        *self.kinds.write() = kinds.to_vec();
        let before = self.followed.read().clone();
        let (mut followed, mut added) = (BTreeMap::new(), Vec::new());
        for kind in kinds.iter().filter(|kind| discovery::is_followed(kind)) {
            let running = before.get(&kind.resource).filter(|cache| !cache.has_stopped()).cloned();
            let cache = running.unwrap_or_else(|| {
                let cache = discovery::cache(informers, kind);
                added.push((kind.resource.clone(), cache.clone()));
                cache
            });
            followed.insert(kind.resource.clone(), cache);
        }
        let ended = before
            .iter()
            .filter(|&(resource, cache)| !followed.get(resource).is_some_and(|now| Arc::ptr_eq(now, cache)));
        let owners: Vec<String> = ended.flat_map(|(_, cache)| cache.uids()).collect();
        *self.followed.write() = followed;
        // Recheck the dependents of all objects in the stopped caches. There is no notification for an owner
        // that is deleted after its cache stops and before the replacement cache is filled.
        owners.iter().flat_map(|uid| self.dependents(uid)).for_each(|dependent| queue.add(dependent));
        // Register the change handlers only after all caches have been added. Otherwise, the owners of cached
        // objects would appear to be missing.
        for (resource, cache) in added {
            let (graph, queue) = (self.clone(), queue.clone());
            cache.subscribe(Box::new(move |old, new| graph.enqueue_affected(&resource, old, new, &queue)));
        }
    }

    /// Looks up the API resource for an owner reference by group and kind, ignoring the version. As in
    /// Kubernetes, the kind may be in lowercase.
    fn kind_of(&self, owner: &OwnerReference) -> Option<Arc<ApiResource>> {
        let group = discovery::group_of(&owner.api_version);
        let kinds = self.kinds.read();
        let is_named = |kind: &str| {
            kind == owner.kind || kind.bytes().map(|byte| byte.to_ascii_lowercase()).eq(owner.kind.bytes())
        };
        let found = kinds
            .iter()
            .find(|one| one.resource.group == group && is_named(&one.kind) && one.supports("get"));
        found.cloned()
    }

    /// Enqueues the objects affected by a change: the object itself if it has owners or is terminating, its
    /// dependents if it is deleted or terminating, and owners that may be waiting for it.
    fn enqueue_affected(
        &self,
        resource: &GroupVersionResource,
        old: Option<&ObjectMeta>,
        new: Option<&ObjectMeta>,
        queue: &Queue<Item>,
    ) {
        // Skip changes that do not affect ownership. Most changes are pod status updates and Lease renewals.
        if old.map(plan::ownership) == new.map(plan::ownership) {
            return;
        }
        if let Some(new) = new
            && plan::needs_attention(new)
            && (new.deletion_timestamp.is_some() || !self.has_all_owners(new))
        {
            queue.add(Item { resource: resource.clone(), key: ObjectKey::of(new) });
        }
        let replaced = old.filter(|old| new.is_none_or(|new| new.uid != old.uid));
        for meta in replaced.into_iter().chain(new.filter(|new| new.deletion_timestamp.is_some())) {
            for dependent in self.dependents(meta.uid.as_deref().unwrap_or("")) {
                queue.add(dependent);
            }
        }
        for owner in plan::freed_owners(old, new) {
            if let Some(item) = self.find_uid(owner) {
                queue.add(item);
            }
        }
    }

    /// Returns whether all owners are cached and not terminating. If so, the object needs no reconcile until
    /// an owner changes.
    fn has_all_owners(&self, meta: &ObjectMeta) -> bool {
        meta.owner_references.iter().flatten().all(|owner| {
            let found = self.kind_of(owner).and_then(|kind| {
                let namespace = meta.namespace.as_deref().filter(|_| kind.namespaced).unwrap_or("");
                self.followed.read().get(&kind.resource)?.object(namespace, &owner.name)
            });
            found.is_some_and(|o| {
                o.bare().uid.as_ref() == Some(&owner.uid) && o.bare().deletion_timestamp.is_none()
            })
        })
    }

    /// Returns whether a terminating dependent transitively waits for the owner with this UID. Such a cycle
    /// would deadlock foreground deletion.
    fn waits_for(&self, dependent: &Item, owner_uid: &str) -> bool {
        let (mut open, mut seen) = (vec![dependent.clone()], BTreeSet::new());
        while let Some(item) = open.pop() {
            let waits = |o: &Arc<dyn Bare>| plan::waits_for_dependents(o.bare());
            let Some(object) = self.get(&item).filter(waits) else { continue };
            let uid = object.bare().uid.as_deref().unwrap_or("");
            if uid == owner_uid {
                return true;
            }
            if seen.len() < limits::CYCLE_OBJECTS_MAX && seen.insert(item) {
                let blocks = |i: &Item| self.get(i).is_some_and(|o| plan::blocks(o.bare(), uid));
                open.extend(self.dependents(uid).into_iter().filter(blocks));
            }
        }
        false
    }

    /// Returns whether a missing owner exists in another namespace.
    fn is_elsewhere(&self, kind: &ApiResource, name: &str, uid: &str) -> bool {
        let followed = self.followed.read();
        let namespaces = followed.get(&client::typed::resource_of::<Namespace>()).map(|all| all.keys_in(""));
        let Some(informer) = followed.get(&kind.resource).filter(|_| kind.namespaced) else { return false };
        namespaces.into_iter().flatten().any(|namespace| {
            informer.object(&namespace.name, name).is_some_and(|o| o.bare().uid.as_deref() == Some(uid))
        })
    }

    /// Returns whether the resource's cache has caught up to `revision`.
    fn has_reached(&self, resource: &GroupVersionResource, revision: u64) -> bool {
        self.followed.read().get(resource).is_some_and(|cache| cache.seen_revision() >= revision.max(1))
    }

    fn get(&self, item: &Item) -> Option<Arc<dyn Bare>> {
        self.followed.read().get(&item.resource)?.object(&item.key.namespace, &item.key.name)
    }

    /// Returns all objects with an owner reference to this UID.
    fn dependents(&self, uid: &str) -> Vec<Item> {
        if uid.is_empty() {
            return Vec::new();
        }
        let followed = self.followed.read();
        let items = followed.iter().flat_map(|(resource, informer)| {
            informer.dependents(uid).into_iter().map(|key| Item { resource: resource.clone(), key })
        });
        items.collect()
    }

    /// Finds the referenced owner in the caches. The UID must match.
    fn find_uid(&self, owner: plan::OwnerKey<'_>) -> Option<Item> {
        let followed = self.followed.read();
        let group = discovery::group_of(owner.api_version);
        followed.iter().filter(|(resource, _)| resource.group == group).find_map(|(resource, informer)| {
            let places = [ObjectKey::new(owner.namespace, owner.name), ObjectKey::cluster(owner.name)];
            let fits = |key: &ObjectKey| {
                informer
                    .object(&key.namespace, &key.name)
                    .is_some_and(|o| o.bare().uid.as_deref() == Some(owner.uid))
            };
            places.into_iter().find(fits).map(|key| Item { resource: resource.clone(), key })
        })
    }
}

#[async_trait]
impl Reconcile for Controller {
    type Key = Item;

    async fn reconcile(&self, item: &Item) -> Result<After, Error> {
        match self.graph.get(item) {
            Some(object) => self.apply(item, object.bare()).await,
            None => Ok(After::Change),
        }
    }
}
