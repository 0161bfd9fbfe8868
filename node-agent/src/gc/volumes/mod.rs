//! Carries out the controllers' [requests](client::local_volumes) for [local volumes](crate::volume::local),
//! and empties the trash.
//!
//! The data of a deleted volume stays in a trash directory for a retention period. The elapsed time is the
//! sum of the sleep intervals that this process has completed, and an interval counts only if a linearizable
//! API read succeeds after it. The timer therefore pauses while the node or the control plane is down, and
//! does not depend on the wall clock.
//!
//! No quota covers the trash, so it competes with pods when the disk is full.

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use api::quantity::Quantity;
use client::{
    Client,
    error::chain,
    local_volumes::{self, GROWN, MISSING, REMOVED},
    refs, volume_tasks,
};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::{
    limits,
    shared::Shared,
    sys::{Kernel, tree},
    volume::local::{Directory, Entry, Error, State, cluster_id},
};

/// Runs until shutdown.
pub async fn run(shared: Arc<Shared>, shutdown: CancellationToken) {
    let collector = Collector::new(&shared);
    let period = Duration::from_secs(shared.options.local_volume_trash_seconds);
    let step = Duration::from_secs(period.as_secs().div_ceil(4).max(1)).min(limits::TRASH_STEP_MAX);
    let orders = async {
        loop {
            tokio::time::sleep(limits::VOLUME_GC.min(step)).await;
            if shared.own_node.by_name(&collector.node).is_some_and(|node| !orders_of(&node).is_empty())
                && let Err(error) = Box::pin(collector.execute_orders()).await
            {
                warn!(error = chain(&error), "local volumes could not be updated");
            }
        }
    };
    let trash = async {
        loop {
            tokio::time::sleep(step).await;
            if let Err(error) = Box::pin(collector.sweep(step, period)).await {
                warn!(error = chain(&error), "the trash of local volumes could not be checked");
            }
        }
    };
    shutdown.run_until_cancelled(futures::future::join(orders, trash)).await;
}

/// The deleted volumes that will expire, and their use of a disk.
pub(crate) struct Trash {
    collector: Collector,
    volumes: Vec<(Entry, u64)>,
}

impl Trash {
    /// Measures the trash in bytes or in inodes. Returns `None` if it is empty or unreadable.
    pub(crate) async fn measure(shared: &Shared, in_inodes: bool) -> Option<Self> {
        Collector::new(shared).measure(in_inodes).await
    }

    /// Erases volumes early to free up to `needed`, and returns whether it erased any.
    ///
    /// `pod_usage` is the most that the pods of any one namespace use. Only a namespace whose trash uses more
    /// loses volumes, its oldest first. Pods that use more than a tenant's trash are evicted instead. The
    /// newest volume of each namespace stays for [`limits::TRASH_NEWEST_MIN`].
    pub(crate) async fn shrink(self, needed: u64, pod_usage: u64) -> bool {
        let Self { collector, volumes } = self;
        let mut has_erased = false;
        for name in erasure_order(volumes, needed, pod_usage) {
            // Eviction must not wait for the API server, whose store may be on the full disk.
            let review = Box::pin(collector.review(name, Duration::ZERO, Duration::ZERO));
            match tokio::time::timeout(limits::EVICTION_CHECK, review).await {
                Ok(Ok(is_marked)) => has_erased |= is_marked,
                Ok(Err(_)) | Err(_) => break,
            }
        }
        has_erased && collector.on_disk(Directory::erase_marked).await.is_ok()
    }
}

/// Chooses the volumes for [`Trash::shrink`].
fn erasure_order(mut volumes: Vec<(Entry, u64)>, mut needed: u64, pod_usage: u64) -> Vec<String> {
    volumes.sort_by_key(|(entry, _)| entry.state.waited());
    let mut namespaces = BTreeMap::<&str, (u64, Vec<_>)>::new();
    for (entry, used) in &volumes {
        let namespace = entry.claim.as_deref().and_then(|claim| claim.split('/').next());
        let namespace = namespace.unwrap_or_default();
        let is_newest = !namespaces.contains_key(namespace);
        let (total, entries) = namespaces.entry(namespace).or_default();
        if is_newest && entry.state.waited() < Some(limits::TRASH_NEWEST_MIN) {
            continue;
        }
        *total += used;
        entries.push((&entry.name, *used));
    }
    let mut chosen = Vec::new();
    while needed > 0
        && let Some((total, entries)) = namespaces.values_mut().max_by_key(|(total, _)| *total)
        && *total > pod_usage
        && let Some((name, used)) = entries.pop()
    {
        (*total, needed) = (*total - used, needed.saturating_sub(used));
        chosen.push(name.clone());
    }
    chosen
}

struct Collector {
    client: Client,
    kernel: Arc<dyn Kernel>,
    node: String,
    /// The directory of local volumes, or `None` on a simulated node that has no disk.
    directory: Option<Directory>,
}

/// A pending action, read from a Node annotation.
enum Order {
    Grow {
        bytes: u64,
    },
    Remove {
        claim_uid: String,
    },
    /// Clear the report that a volume's data is missing if the PersistentVolume is gone or the data is back.
    RecheckMissing,
}

/// Whether a PersistentVolume exists in the API.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    Present,
    Terminating,
    Absent,
}

fn orders_of(node: &Node) -> Vec<(String, Order)> {
    let bytes =
        |size: &str| size.parse::<Quantity>().map_or(0, |size| u64::try_from(size.units()).unwrap_or(0));
    let grown = local_volumes::grown(node).map(|(name, size)| (name, Order::Grow { bytes: bytes(size) }));
    let removed =
        local_volumes::removed(node).map(|(name, uid)| (name, Order::Remove { claim_uid: uid.to_owned() }));
    let missing = local_volumes::missing(node).map(|name| (name, Order::RecheckMissing));
    grown.chain(removed).chain(missing).map(|(name, order)| (name.to_owned(), order)).collect()
}

impl Collector {
    fn new(shared: &Shared) -> Self {
        Self {
            client: shared.client.clone(),
            kernel: Arc::clone(&shared.kernel),
            node: shared.options.node_name.clone(),
            directory: shared.host.local_volumes(&shared.options),
        }
    }

    async fn measure(self, in_inodes: bool) -> Option<Trash> {
        let measure = move |entry: Entry| {
            let (bytes, inodes) = tree::measure(&entry.path);
            (entry, if in_inodes { inodes } else { bytes })
        };
        let volumes = self.on_disk(move |directory| {
            let expiring = directory.list()?.into_iter().filter(|entry| entry.state.waited().is_some());
            Ok(expiring.map(measure).collect::<Vec<_>>())
        });
        let volumes = volumes.await.ok().filter(|volumes| !volumes.is_empty())?;
        Some(Trash { collector: self, volumes })
    }

    async fn execute_orders(&self) -> Result<(), Error> {
        let orders = orders_of(&self.client.all::<Node>().get(&self.node).await?);
        let mut outcome = Ok(());
        for (name, order) in orders {
            outcome = outcome.and(self.execute(&name, order).await);
        }
        outcome.and(self.on_disk(Directory::erase_marked).await)
    }

    async fn execute(&self, name: &str, order: Order) -> Result<(), Error> {
        let has_files = self.directory.as_ref().is_some_and(|directory| directory.path(name).is_ok());
        let (prefix, is_done) = match order {
            Order::Grow { bytes } => (GROWN, !has_files || self.grow(name, bytes).await.map(|()| true)?),
            Order::Remove { claim_uid } => (REMOVED, !has_files || self.remove(name, claim_uid).await?),
            Order::RecheckMissing => match self.is_missing(name).await {
                // This node is no longer authorized to read the PersistentVolume, because the volume was
                // restored on another node.
                Err(Error::Api(error)) if error.is(api::Reason::Forbidden) => (MISSING, true),
                is_missing => (MISSING, !is_missing?),
            },
        };
        if is_done {
            local_volumes::annotate(&self.client, &self.node, prefix, name, None).await?;
        }
        Ok(())
    }

    /// A disk can return together with the mounts of its pods, so that no new mount withdraws the report.
    async fn is_missing(&self, name: &str) -> Result<bool, Error> {
        let Some(volume) = self.client.all::<PersistentVolume>().get_opt(name).await? else {
            return Ok(false);
        };
        let (name, epoch) = (name.to_owned(), volume_tasks::epoch(&volume));
        Ok(!self.on_disk(move |directory| Ok(directory.live_copy(&name, epoch).is_ok())).await?)
    }

    async fn grow(&self, name: &str, bytes: u64) -> Result<(), Error> {
        let (kernel, name) = (Arc::clone(&self.kernel), name.to_owned());
        self.on_disk(move |directory| {
            let path = directory.path(&name)?;
            match kernel.limit(&path, bytes) {
                // Ignore `NotFound`: a volume whose directory does not exist yet gets its size limit when it
                // is mounted.
                Err(source) if source.kind() != io::ErrorKind::NotFound => {
                    Err(Error::File { action: "expand", path, source })
                }
                _ => Ok(()),
            }
        })
        .await
    }

    /// Handles a volume removal request. Returns whether the request is complete or obsolete.
    async fn remove(&self, name: &str, claim_uid: String) -> Result<bool, Error> {
        match self.presence(name).await? {
            Presence::Present => Ok(true),
            Presence::Terminating => Ok(false),
            Presence::Absent => {
                let (cluster, name) = (cluster_id(&self.client).await?, name.to_owned());
                self.on_disk(move |directory| directory.discard(&name, &cluster, &claim_uid)).await
            }
        }
    }

    /// Adds `step` to the age of each deleted volume in the trash, and removes those whose retention `period`
    /// has expired. At least `step` must have passed since the last sweep.
    async fn sweep(&self, step: Duration, period: Duration) -> Result<(), Error> {
        let mut outcome = Ok(());
        for entry in self.on_disk(Directory::list).await? {
            if entry.state != State::Live {
                outcome = outcome.and(self.review(entry.name, step, period).await.map(drop));
            }
        }
        outcome.and(self.on_disk(Directory::erase_marked).await)
    }

    /// Returns whether the volume was marked for erasure.
    async fn review(&self, name: String, step: Duration, period: Duration) -> Result<bool, Error> {
        let cluster = cluster_id(&self.client).await?;
        match self.presence(&name).await? {
            Presence::Present | Presence::Terminating => {
                self.on_disk(move |directory| directory.take_back(&name).map(|()| false)).await
            }
            Presence::Absent => {
                self.on_disk(move |directory| directory.age(&name, &cluster, step, period)).await
            }
        }
    }

    /// Checks whether the PersistentVolume exists. The read has no resource version, so it is linearizable.
    async fn presence(&self, name: &str) -> Result<Presence, Error> {
        Ok(match self.client.all::<PersistentVolume>().get_opt(name).await? {
            Some(volume) if refs::is_terminating(&volume) => Presence::Terminating,
            Some(_) => Presence::Present,
            None => Presence::Absent,
        })
    }

    async fn on_disk<T: Default + Send + 'static>(
        &self,
        work: impl FnOnce(&Directory) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let Some(directory) = self.directory.clone() else { return Ok(T::default()) };
        tokio::task::spawn_blocking(move || work(&directory)).await?
    }
}
