//! Container Storage Interface (CSI) v1 volumes.
//!
//! Drivers run as ordinary pods and register through the `node-driver-registrar` sidecar's socket. Their node
//! information is written to the Node and CSINode for the scheduler and the drivers' controllers. A volume
//! reaches a pod in these steps:
//!
//! ```text
//! PersistentVolume -> attached (VolumeAttachment, by the control plane) -> staged (once for the node) -> published (for the pod)
//! volume in a pod's specification  -------------------------------------------------------------------> published
//! ```
//!
//! The steps are reversed when the pod terminates. All persistent state is in files next to the volumes, so
//! the agent resumes after a crash and repeats any calls that may already have completed.
//!
//! | module | purpose |
//! |---|---|
//! | [`layout`] | directory layout |
//! | [`volume`] | pure: volume parameters for CSI requests |
//! | [`driver`] | calls to a driver |
//! | [`registration`], [`node`] | driver registration, Node and CSINode updates |
//! | [`record`] | on-disk metadata of a pod's volume |
//! | [`attachment`] | waits for volume attachment |
//! | [`mount`], [`unmount`] | publishing and unpublishing |
//! | `unstage` | unstaging, in the background |
//! | [`expansion`] | expansion on the node |
//! | [`maintenance`] | periodic expansion, usage statistics and republishing |

pub mod attachment;
pub mod driver;
mod error;
pub mod expansion;
pub mod layout;
pub mod maintenance;
pub mod mount;
pub mod node;
pub mod record;
pub mod registration;
#[cfg(test)]
mod tests;
pub mod unmount;
mod unstage;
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
use self::{driver::Driver, layout::Layout, maintenance::Usages, record::Record, volume::Volume};
use crate::{keyed_mutex::KeyedMutex, limits};

/// A driver name and volume handle.
type Key = (String, String);

/// The node's CSI drivers and the state of their volumes.
pub struct Drivers {
    layout: Layout,
    pods: PathBuf,
    /// The registrations of each driver, one per socket and never none. The last one is used.
    registered: watch::Sender<BTreeMap<String, Vec<Registered>>>,
    objects: Informer<CSIDriver>,
    /// Serializes CSI calls per volume. Only calls to unpublish it may overlap.
    turns: KeyedMutex<Key, { limits::UNPUBLISH_AT_ONCE_MAX }>,
    /// Serializes writes to the Node and CSINode.
    writing: tokio::sync::Mutex<()>,
    /// The staging paths of the volumes staged by this process. They are staged again after a restart, because
    /// the machine may have rebooted.
    staged: Mutex<HashSet<PathBuf>>,
    /// Staging and target paths that this process was the first to request, without success so far. Only for
    /// these does a final error prove that the driver has nothing to undo.
    unconfirmed: Mutex<HashSet<PathBuf>>,
    /// The target paths that this process has published. The others are published again, which lets a driver
    /// repair its mounts.
    published: Mutex<BTreeMap<PathBuf, Published>>,
    /// The tokens that drivers have requested, by target path.
    tokens: Mutex<BTreeMap<PathBuf, super::token::Tokens>>,
    expansions: Mutex<BTreeMap<Key, expansion::State>>,
    /// Notified when a pod has released a volume.
    released: Notify,
    /// The latest usage of the volumes that the agent measures itself.
    usages: RwLock<Usages>,
    /// The latest usage that drivers have reported, by pod UID and volume name.
    driver_usages: Mutex<BTreeMap<(String, String), Option<maintenance::Usage>>>,
    /// The volumes listed in the Node's `volumesInUse`.
    reported: watch::Sender<Vec<String>>,
    /// Notified when `volumesInUse` needs an update.
    changed: Notify,
}

struct Published {
    /// A block device is held open, so that if it disappears, the kernel cannot give its number, which
    /// containers can still access, to another device.
    device: Option<std::fs::File>,
    /// Whether the driver mounted the target. It may also create a directory, a symlink or a device node.
    is_mount: bool,
}

#[derive(Clone, Debug)]
struct Registered {
    driver: Driver,
    /// The registration socket.
    socket: PathBuf,
}

impl Drivers {
    /// Creates an empty driver registry. `objects` watches CSIDrivers.
    pub fn new(root: &Path, objects: Informer<CSIDriver>) -> Self {
        Self {
            layout: Layout::new(root),
            pods: root.join("pods"),
            registered: watch::Sender::new(BTreeMap::new()),
            objects,
            turns: KeyedMutex::default(),
            writing: tokio::sync::Mutex::default(),
            staged: Mutex::default(),
            unconfirmed: Mutex::default(),
            published: Mutex::default(),
            tokens: Mutex::default(),
            expansions: Mutex::default(),
            released: Notify::new(),
            usages: RwLock::default(),
            driver_usages: Mutex::default(),
            reported: watch::Sender::new(Vec::new()),
            changed: Notify::new(),
        }
    }

    /// Returns the directory layout.
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Returns the latest volume usage statistics.
    pub fn usages(&self) -> Arc<Usages> {
        let mut all = self.usages.read().clone();
        for ((uid, _), usage) in self.driver_usages.lock().iter() {
            all.entry(uid.clone()).or_default().extend(usage.clone());
        }
        Arc::new(all)
    }

    /// Returns the target paths that drivers have published without mounting them.
    pub(super) fn targets_without_mounts(&self) -> BTreeSet<PathBuf> {
        let published = self.published.lock();
        published.iter().filter(|(_, one)| !one.is_mount).map(|(target, _)| target.clone()).collect()
    }

    /// Returns a registered driver.
    fn find(&self, name: &str) -> Result<Driver, Error> {
        let found = self.registered.borrow().get(name).and_then(|all| Some(all.last()?.driver.clone()));
        found.ok_or_else(|| Error::NotRegistered(name.to_owned()))
    }

    /// Returns a driver, waiting for registration because it may still be starting.
    async fn wait_for(&self, name: &str) -> Result<Driver, Error> {
        let mut registered = self.registered.subscribe();
        let is_there = registered.wait_for(|all| all.contains_key(name));
        // A timeout is reported as `NotRegistered` below.
        drop(tokio::time::timeout(limits::DRIVER_WAIT, is_there).await);
        self.find(name)
    }

    /// Returns a driver's CSIDriver object, if it has one.
    async fn object(&self, name: &str) -> Result<Option<Arc<CSIDriver>>, Error> {
        let synced = tokio::time::timeout(limits::REFERENCE_TIMEOUT, self.objects.wait_synced()).await;
        synced.map_err(|_| Error::NotSynced)?;
        Ok(self.objects.by_name(name))
    }

    /// Acquires the volume's lock.
    async fn lock_volume(&self, volume: &Volume) -> OwnedSemaphorePermit {
        self.turns.lock_exclusive(key(volume)).await
    }

    /// Reads the volume records of all pods, each with its pod UID.
    async fn records(&self) -> std::io::Result<Vec<(String, Record)>> {
        let (layout, pods) = (self.layout.clone(), self.pods.clone());
        let read = tokio::task::spawn_blocking(move || record::all(&layout, &pods)).await;
        read.map_err(std::io::Error::other).flatten()
    }

    /// Reads the records of the volumes that may be staged.
    async fn staging_records(&self) -> std::io::Result<Vec<Record>> {
        let layout = self.layout.clone();
        let read = tokio::task::spawn_blocking(move || record::staged(&layout)).await;
        read.map_err(std::io::Error::other).flatten()
    }

    /// Returns the sorted names for the Node's `volumesInUse`, or `None` if the records cannot be read.
    pub async fn in_use(&self) -> Option<Vec<String>> {
        let report = |error: &std::io::Error| warn!(%error, "cannot determine which volumes are in use");
        // A staging record outlives the pods' records, so this order cannot miss a staged volume.
        let published = self.records().await.inspect_err(report).ok()?;
        let staged = self.staging_records().await.inspect_err(report).ok()?;
        let records = published.iter().map(|(_, record)| record).chain(&staged);
        let attached = records.filter(|record| !record.attachment.is_empty());
        let names: BTreeSet<String> = attached.map(Record::node_name).collect();
        Some(names.into_iter().collect())
    }

    /// Records the `volumesInUse` that were written to the Node.
    pub fn record_reported(&self, volumes: Vec<String>) {
        self.reported.send_if_modified(|known| {
            let is_new = *known != volumes;
            *known = volumes;
            is_new
        });
    }

    /// Waits until the Node's `volumesInUse` needs an update.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }
}

fn key(volume: &Volume) -> Key {
    (volume.driver.clone(), volume.handle.clone())
}

impl Record {
    /// Returns the unique volume name used in Node status.
    fn node_name(&self) -> String {
        client::attachments::volume_name(&self.driver, &self.handle)
    }
}
