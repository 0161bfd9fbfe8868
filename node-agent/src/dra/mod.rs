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
//! | [`prepare`] | preparing and unpreparing |

pub mod claim;
pub mod prepare;
pub mod registration;

use std::path::PathBuf;

use proto::dra::dra_plugin_client::DraPluginClient;
use tokio::sync::watch;
use tonic::transport::Channel;

use self::claim::Claim;
use crate::{
    Options,
    checkpoint::{self, Checkpoints},
    keyed_mutex::KeyedMutex,
    limits,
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
    Fetch(String, #[source] client::Error),
    #[error("pod {pod} ({pod_uid}) is not allowed to use ResourceClaim {name} ({uid})")]
    NotReserved { pod: String, pod_uid: String, name: String, uid: String },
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
    claims: Checkpoints<Vec<Claim>>,
    /// Serializes driver calls per claim UID.
    calling: KeyedMutex<String>,
}

struct Registered {
    name: String,
    /// The registration socket.
    socket: PathBuf,
    client: DraPluginClient<Channel>,
}

impl Drivers {
    /// Restores claims from checkpoints. No drivers are registered yet.
    pub fn load(options: &Options) -> Self {
        Self {
            registered: watch::Sender::new(Vec::new()),
            claims: Checkpoints::load(options.pods_dir(), "claims.json"),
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

    fn find(&self, name: &str) -> Option<DraPluginClient<Channel>> {
        self.registered
            .borrow()
            .iter()
            .rfind(|driver| driver.name == name)
            .map(|driver| driver.client.clone())
    }

    /// Returns a driver's client. Waits for registration, because the driver may still be starting.
    async fn wait_for(&self, name: &str) -> Result<DraPluginClient<Channel>, Error> {
        let mut registered = self.registered.subscribe();
        let is_there = registered.wait_for(|all| all.iter().any(|driver| driver.name == name));
        // A timeout is reported as `NotRegistered` below.
        drop(tokio::time::timeout(limits::DRIVER_WAIT, is_there).await);
        self.find(name).ok_or_else(|| Error::NotRegistered(name.to_owned()))
    }
}
