//! Dynamic resource allocation on the node. Drivers prepare a pod's ResourceClaims before its sandbox is
//! created, and unprepare a claim when the last pod on the node that uses it terminates.
//!
//! ```text
//! ResourceClaim, allocated and reserved for the pod ──▶ checkpoint ──▶ NodePrepareResources ──▶ CDI names ──▶ containers
//! ```
//!
//! A claim is checkpointed before its driver is called, and stays in the checkpoint until the driver confirms
//! that it is unprepared. It can therefore be unprepared after a crash, even if the pod and the claim have
//! been deleted. The pod is reported as terminated only after that confirmation, because reporting it allows
//! its devices to be allocated to another pod.
//!
//! | module | purpose |
//! |---|---|
//! | [`claim`] | pure: which claims a pod uses, and which of their devices a container gets |
//! | [`registration`] | driver registration and deregistration |
//! | [`client`] | calls to a driver |
//! | [`prepare`] | preparing and unpreparing |
//! | [`monitor`] | follows running drivers, and deletes the ResourceSlices of stopped ones |
//! | [`health`] | pure: the device health that a driver reports |

pub mod claim;
pub mod client;
pub mod health;
pub mod monitor;
pub mod prepare;
pub mod registration;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::atomic::AtomicU64,
};

use k8s_openapi::api::core::v1::{Pod, ResourceStatus};
use parking_lot::Mutex;
use tokio::sync::watch;

use self::{claim::Claim, client::Client};
use crate::{
    Options,
    checkpoint::{self, Checkpoints},
    keyed_mutex::KeyedMutex,
    limits, spec,
    sys::socket::CallError,
};

/// Why the ResourceClaims of a pod cannot be prepared, used or unprepared.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("the pod has no resource claim {0:?}")]
    UnknownClaim(String),
    #[error("the ResourceClaim for {0:?} is not created yet")]
    NotCreated(String),
    #[error("fetch ResourceClaim {0}")]
    Fetch(String, #[source] ::client::Error),
    #[error("pod {pod} ({pod_uid}) is not allowed to use ResourceClaim {name} ({uid})")]
    NotReserved { pod: String, pod_uid: String, name: String, uid: String },
    #[error("ResourceClaim {0} was not created for this pod (the pod is not its owner)")]
    NotOwned(String),
    #[error("an old ResourceClaim with the name {0} and the UID {1} is still prepared for another pod")]
    Replaced(String, String),
    #[error("ResourceClaim {0}: not allocated")]
    NotAllocated(String),
    #[error("ResourceClaim {0} is not prepared")]
    NotPrepared(String),
    #[error("DRA driver {0} is not registered")]
    NotRegistered(String),
    #[error("{0} skipped ResourceClaim {1}")]
    Skipped(&'static str, String),
    #[error("{0} failed for ResourceClaim {1}: {2}")]
    Refused(&'static str, String, String),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Checkpoint(#[from] checkpoint::Error),
}

/// The node's DRA drivers, and the ResourceClaims that they have been asked to prepare.
pub struct Drivers {
    /// The registered DRA drivers, oldest first. A driver appears twice during a rolling update.
    registered: watch::Sender<Vec<Registered>>,
    /// The number of registrations so far.
    registrations: AtomicU64,
    claims: Checkpoints<Vec<Claim>>,
    /// The claims that have been prepared since the agent started, by UID.
    prepared: Mutex<BTreeMap<String, Claim>>,
    /// Serializes driver calls per claim UID.
    calling: KeyedMutex<String>,
}

/// One instance of a driver.
pub struct Registered {
    /// Increases with each registration, starting at 1.
    id: u64,
    name: String,
    /// The registration socket.
    socket: PathBuf,
    client: Client,
    /// Whether the driver accepted a connection at the last check.
    is_running: bool,
    health: health::Devices,
}

impl Drivers {
    /// Restores claims from checkpoints. No drivers are registered yet.
    pub fn load(options: &Options) -> Self {
        Self {
            registered: watch::Sender::new(Vec::new()),
            claims: Checkpoints::load(options.pods_dir(), "claims.json"),
            registrations: AtomicU64::new(0),
            prepared: Mutex::default(),
            calling: KeyedMutex::default(),
        }
    }

    /// The claims that are, or may be, prepared for a pod.
    pub fn claims(&self, uid: &str) -> Vec<Claim> {
        self.claims.get(uid).unwrap_or_default()
    }

    /// Whether a pod has checkpointed claims.
    pub fn holds(&self, uid: &str) -> bool {
        self.claims.contains(uid)
    }

    /// Subscribes to changes in the drivers and in the health of their devices.
    pub fn changes(&self) -> watch::Receiver<Vec<Registered>> {
        self.registered.subscribe()
    }

    /// Returns the health of a regular container's devices, for its status.
    pub fn health(&self, pod: &Pod, container: &str) -> Vec<ResourceStatus> {
        let Some(container) = spec::regular(pod).iter().find(|c| c.name == container) else {
            return Vec::new();
        };
        claim::statuses(pod, container, &self.claims(spec::uid(pod)), |used| {
            let (all, key) = (self.registered.borrow(), (used.device.pool.clone(), used.device.name.clone()));
            let mut instances = all.iter().rev().filter(|driver| driver.name == used.driver);
            instances.find_map(|driver| driver.health.get(&key).cloned())
        })
    }

    /// Returns the names of the drivers that have a running instance.
    fn running(&self) -> BTreeSet<String> {
        let all = self.registered.borrow();
        all.iter().filter(|driver| driver.is_running).map(|driver| driver.name.clone()).collect()
    }

    /// Returns the newest instance of a driver, preferably a running one.
    fn find(&self, name: &str) -> Option<Client> {
        let all = self.registered.borrow();
        let instances = all.iter().filter(|driver| driver.name == name);
        instances.max_by_key(|driver| (driver.is_running, driver.id)).map(|driver| driver.client.clone())
    }

    /// Returns a driver's client. Waits for registration, because the driver may still be starting.
    async fn wait_for(&self, name: &str) -> Result<Client, Error> {
        let mut registered = self.registered.subscribe();
        let is_there = registered.wait_for(|all| all.iter().any(|driver| driver.name == name));
        // A timeout is reported as `NotRegistered` below.
        drop(tokio::time::timeout(limits::DRIVER_WAIT, is_there).await);
        self.find(name).ok_or_else(|| Error::NotRegistered(name.to_owned()))
    }
}
