//! Carries out the controllers' [requests](client::local_volumes) for [local volumes](crate::volume::local),
//! and empties the trash.
//!
//! The data of a deleted volume stays in a trash directory for a retention period. The elapsed time is the
//! sum of the sleep intervals that this process has completed, and an interval counts only if a linearizable
//! API read succeeds after it. The timer therefore pauses while the node or the control plane is down, and
//! does not depend on the wall clock.

#[cfg(test)]
mod tests;

use std::{io, sync::Arc, time::Duration};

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
    sys::{Kernel, Pressure},
    volume::local::{Directory, Error, State, cluster_id},
};

/// Runs until shutdown.
pub async fn run(shared: Arc<Shared>, shutdown: CancellationToken) {
    let collector = Collector {
        client: shared.client.clone(),
        kernel: Arc::clone(&shared.kernel),
        node: shared.options.node_name.clone(),
        directory: shared.host.local_volumes(&shared.options),
    };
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
            let has_disk_pressure = shared.pressure.read().contains(&Pressure::Disk);
            let period = if has_disk_pressure { period.min(limits::TRASH_UNDER_PRESSURE) } else { period };
            if let Err(error) = Box::pin(collector.sweep(step, period)).await {
                warn!(error = chain(&error), "the trash of local volumes could not be checked");
            }
        }
    };
    shutdown.run_until_cancelled(futures::future::join(orders, trash)).await;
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
                outcome = outcome.and(self.review(entry.name, step, period).await);
            }
        }
        outcome.and(self.on_disk(Directory::erase_marked).await)
    }

    async fn review(&self, name: String, step: Duration, period: Duration) -> Result<(), Error> {
        let cluster = cluster_id(&self.client).await?;
        match self.presence(&name).await? {
            Presence::Present | Presence::Terminating => {
                self.on_disk(move |directory| directory.take_back(&name)).await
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
