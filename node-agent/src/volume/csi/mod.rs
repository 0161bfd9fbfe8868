//! Volumes of storage drivers that speak CSI v1, the Container Storage Interface.
//!
//! Drivers are pods like others. The sidecar `node-driver-registrar` makes them known through a socket; what they answer is written on the
//! Node and its CSINode, where the scheduler and the drivers' controllers read it. Then pods get volumes:
//!
//! ```text
//! PersistentVolume -> attached (VolumeAttachment, by the control plane) -> staged (once for the node) -> published (for the pod)
//! volume in a pod's specification  -------------------------------------------------------------------> published
//! ```
//!
//! The same backwards when the pod has ended. Nothing is remembered but in files beside the volumes, so an agent that comes after a crash
//! goes on where the last one was, and asks drivers again for what they may have done already.
//!
//! | module | is |
//! |---|---|
//! | [`layout`] | where everything is |
//! | [`volume`] | pure: what drivers are told of a volume |
//! | [`driver`] | calls to a driver |
//! | [`registration`], [`node`] | drivers that come and go, and who hears of it |
//! | [`record`] | what is written down of a pod's volume |
//! | [`attachment`] | waiting until a volume is at the node |
//! | [`mount`], [`unmount`] | giving volumes to pods and taking them away |
//! | [`upkeep`] | what they need meanwhile |

pub mod attachment;
pub mod driver;
mod error;
pub mod layout;
pub mod mount;
pub mod node;
pub mod record;
pub mod registration;
#[cfg(test)]
mod tests;
pub mod unmount;
pub mod upkeep;
pub mod volume;

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    path::{Path, PathBuf},
    sync::Arc,
};

use client::Informer;
use k8s_openapi::api::storage::v1::CSIDriver;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, OwnedSemaphorePermit, watch};
use tracing::warn;

pub use self::error::Error;
use self::{driver::Driver, layout::Layout, record::Record, upkeep::Usages, volume::Volume};
use crate::{keyed_mutex::KeyedMutex, limits};

/// A driver and what it calls a volume.
type Key = (String, String);

/// The drivers of this node, and the volumes that they are busy with.
pub struct Drivers {
    layout: Layout,
    pods: PathBuf,
    registered: watch::Sender<BTreeMap<String, Registered>>,
    objects: Informer<CSIDriver>,
    /// One call at a time for each volume.
    turns: KeyedMutex<Key>,
    /// One writes to Node and CSINode at a time.
    writing: tokio::sync::Mutex<()>,
    /// Volumes that this agent has had staged. The next one asks again: the machine may have started anew.
    staged: Mutex<HashSet<Key>>,
    /// How full volumes were at the last look.
    usages: RwLock<Arc<Usages>>,
    /// Volumes that the Node says are in use.
    reported: watch::Sender<Vec<String>>,
    /// Rings when that is no longer true.
    changed: Notify,
}

#[derive(Clone, Debug)]
struct Registered {
    driver: Driver,
    /// By which it registered.
    socket: PathBuf,
}

impl Drivers {
    /// None yet. `objects` is what the API says of drivers.
    pub fn new(root: &Path, objects: Informer<CSIDriver>) -> Self {
        Self {
            layout: Layout::new(root),
            pods: root.join("pods"),
            registered: watch::Sender::new(BTreeMap::new()),
            objects,
            turns: KeyedMutex::default(),
            writing: tokio::sync::Mutex::default(),
            staged: Mutex::default(),
            usages: RwLock::default(),
            reported: watch::Sender::new(Vec::new()),
            changed: Notify::new(),
        }
    }

    /// Where everything is.
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// How full the volumes of pods were at the last look.
    pub fn usages(&self) -> Arc<Usages> {
        Arc::clone(&self.usages.read())
    }

    /// A driver that has registered.
    fn find(&self, name: &str) -> Result<Driver, Error> {
        let found = self.registered.borrow().get(name).map(|registered| registered.driver.clone());
        found.ok_or_else(|| Error::NotRegistered(name.to_owned()))
    }

    /// The same for a pod that starts: drivers start with the node, too.
    async fn wait_for(&self, name: &str) -> Result<Driver, Error> {
        let mut registered = self.registered.subscribe();
        let is_there = registered.wait_for(|all| all.contains_key(name));
        // Whether it came or the time is over shows now.
        drop(tokio::time::timeout(limits::DRIVER_WAIT, is_there).await);
        self.find(name)
    }

    /// What the API says of a driver.
    async fn object(&self, name: &str) -> Result<Option<Arc<CSIDriver>>, Error> {
        let synced = tokio::time::timeout(limits::REFERENCE_TIMEOUT, self.objects.wait_synced()).await;
        synced.map_err(|_| Error::NotSynced)?;
        Ok(self.objects.find("", name))
    }

    /// Waits until nobody else is busy with a volume.
    async fn turn(&self, volume: &Volume) -> OwnedSemaphorePermit {
        self.turns.lock(key(volume)).await
    }

    /// What is written down of the volumes of all pods, with the UID of each one's pod.
    async fn records(&self) -> std::io::Result<Vec<(String, Record)>> {
        let (layout, pods) = (self.layout.clone(), self.pods.clone());
        let read = tokio::task::spawn_blocking(move || record::all(&layout, &pods)).await;
        read.map_err(std::io::Error::other).flatten()
    }

    /// The volumes of this node that must stay attached, as its Node names them, in order. Nothing if that cannot be told.
    pub async fn in_use(&self) -> Option<Vec<String>> {
        let records = self.records().await;
        let records =
            records.inspect_err(|error| warn!(%error, "cannot tell which volumes are in use")).ok()?;
        let attached = records.iter().filter(|(_, record)| !record.attachment.is_empty());
        let names: BTreeSet<String> = attached.map(|(_, record)| record.node_name()).collect();
        Some(names.into_iter().collect())
    }

    /// The API knows that these volumes are in use.
    pub fn note_reported(&self, volumes: Vec<String>) {
        self.reported.send_if_modified(|known| {
            let is_new = *known != volumes;
            *known = volumes;
            is_new
        });
    }

    /// Waits until the Node should be looked at again.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }
}

fn key(volume: &Volume) -> Key {
    (volume.driver.clone(), volume.handle.clone())
}

impl Record {
    /// As the Node calls it.
    fn node_name(&self) -> String {
        client::attachments::volume_name(&self.driver, &self.handle)
    }
}
