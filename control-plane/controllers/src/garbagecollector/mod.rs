//! The garbage collector.
//!
//! Objects whose owners are gone, and owners that wait for what they own.
//!
//! Owns nothing; deletes dependents whose owners are all absent (by UID), removes references to absent owners
//! where others remain, and carries out foreground and orphan deletion through the finalizers
//! `foregroundDeletion` and `orphan`. An owner is absent only if the API says so, never because a cache does
//! not have it. Owners that wait for each other in a circle all go.
//!
//! It learns the resources from discovery. An aggregated API server that is down holds up only the objects that own or are owned by its own.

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
    Client, Context, Error, Informers, ObjectKey, Queue, Rights,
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

/// Everything that is followed, by resource.
#[derive(Clone, Default)]
struct Graph {
    /// All that are served. An owner may be of a kind that is not followed.
    kinds: Arc<RwLock<Vec<Arc<ApiResource>>>>,
    followed: Arc<RwLock<BTreeMap<GroupVersionResource, Arc<dyn BareCache>>>>,
}

struct Controller {
    client: Client,
    recorder: Recorder,
    graph: Graph,
    /// Set once the caches of custom resources have been waited for.
    synced: OnceCell<()>,
    timed_out: orphan::TimedOut,
}

pub(crate) fn rights() -> Rights {
    Rights::new().allow(READ, "*", &["*"]).allow(&["patch", "delete"], "*", &["*"])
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
        // After the first discovery, so that the workers wait for the caches of the built-in resources.
        if let Some(controller) = controller.take() {
            own.controller_with_queue("garbagecollector", queue.clone()).run(controller);
        }
    }));
}

impl Graph {
    /// Follows these resources and no others.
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
        // No cache reports an owner that was deleted between the end of one and the first list of the next.
        owners.iter().flat_map(|uid| self.dependents(uid)).for_each(|dependent| queue.add(dependent));
        // Only now, or every object that is cached already would seem to lack its owner.
        for (resource, cache) in added {
            let (graph, queue) = (self.clone(), queue.clone());
            cache.subscribe(Box::new(move |old, new| graph.note(&resource, old, new, &queue)));
        }
    }

    /// The resource of an owner's kind; any version of a group will do.
    fn kind_of(&self, owner: &OwnerReference) -> Option<Arc<ApiResource>> {
        let group = discovery::group_of(&owner.api_version);
        let kinds = self.kinds.read();
        let found = kinds
            .iter()
            .find(|one| one.kind == owner.kind && one.resource.group == group && one.supports("get"));
        found.cloned()
    }

    /// Puts what a change concerns into the queue: the object itself if it has owners or ends, its dependents
    /// if it is gone or ends, and its owners that may wait for it.
    fn note(
        &self,
        resource: &GroupVersionResource,
        old: Option<&ObjectMeta>,
        new: Option<&ObjectMeta>,
        queue: &Queue<Item>,
    ) {
        // Most changes are statuses of pods and renewals of Leases.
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

    /// Whether all its owners are known to exist and to stay. Then it needs no pass until one of them changes.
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

    /// Whether an object that is being deleted waits, over its dependents and theirs, for the owner with this
    /// UID. If that owner waits for it in turn, nobody would ever go.
    fn waits_for(&self, dependent: &Item, owner_uid: &str) -> bool {
        let (mut open, mut seen) = (vec![dependent.clone()], BTreeSet::new());
        while let Some(item) = open.pop() {
            let waits = |o: &Arc<dyn Bare>| plan::waits_for_dependents(o.bare());
            let Some(object) = self.get(&item).filter(waits) else { continue };
            let uid = object.bare().uid.as_deref().unwrap_or("");
            if uid == owner_uid {
                return true;
            }
            if seen.len() < limits::CIRCLE_OBJECTS && seen.insert(item) {
                let blocks = |i: &Item| self.get(i).is_some_and(|o| plan::blocks(o.bare(), uid));
                open.extend(self.dependents(uid).into_iter().filter(blocks));
            }
        }
        false
    }

    /// Whether an owner that a reference does not find in its own namespace is in another one.
    fn is_elsewhere(&self, kind: &ApiResource, name: &str, uid: &str) -> bool {
        let followed = self.followed.read();
        let namespaces = followed.get(&client::typed::resource_of::<Namespace>()).map(|all| all.keys_in(""));
        let Some(informer) = followed.get(&kind.resource).filter(|_| kind.namespaced) else { return false };
        namespaces.into_iter().flatten().any(|namespace| {
            informer.object(&namespace.name, name).is_some_and(|o| o.bare().uid.as_deref() == Some(uid))
        })
    }

    /// Whether the cache of a resource has every write up to this revision.
    fn has_reached(&self, resource: &GroupVersionResource, revision: u64) -> bool {
        self.followed.read().get(resource).is_some_and(|cache| cache.seen_revision() >= revision.max(1))
    }

    fn get(&self, item: &Item) -> Option<Arc<dyn Bare>> {
        self.followed.read().get(&item.resource)?.object(&item.key.namespace, &item.key.name)
    }

    /// Everything that names this UID among its owners.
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

    /// The object a reference means, if it is in the cache under that UID.
    fn find_uid(&self, owner: plan::OwnerKey<'_>) -> Option<Item> {
        let followed = self.followed.read();
        let group = discovery::group_of(owner.api_version);
        followed.iter().filter(|(resource, _)| resource.group == group).find_map(|(resource, informer)| {
            let places = [ObjectKey::new(owner.namespace, owner.name), ObjectKey::new("", owner.name)];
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
