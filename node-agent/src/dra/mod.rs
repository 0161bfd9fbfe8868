//! The node's side of dynamic resource allocation: drivers prepare the devices of a pod's ResourceClaims before it has a sandbox, and unprepare them
//! when the last pod of the node that uses a claim has ended.
//!
//! ```text
//! ResourceClaim, allocated and reserved for the pod ──▶ checkpoint ──▶ NodePrepareResources ──▶ CDI names ──▶ containers
//! ```
//!
//! A claim is in the pod's checkpoint before a driver is asked for it, and until the driver has said that nothing is left. So whoever comes after a
//! crash unprepares it, also if the API has forgotten pod and claim by then. Until that is done the pod is not reported as ended: its devices would
//! go to another pod.
//!
//! | module | is |
//! |---|---|
//! | [`claim`] | pure: which claims a pod uses, and which of their devices a container gets |
//! | [`registration`] | drivers that come and go |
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

/// The DRA drivers of this node, and the claims that they were asked for.
pub struct Drivers {
    /// The oldest first. A driver is there twice while a new version takes over.
    registered: watch::Sender<Vec<Registered>>,
    claims: Checkpoints<Vec<Claim>>,
    /// One call at a time for each claim, by UID.
    calling: KeyedMutex<String>,
}

struct Registered {
    name: String,
    /// By which it registered.
    socket: PathBuf,
    client: DraPluginClient<Channel>,
}

impl Drivers {
    /// No drivers yet, and the claims that the last agent left.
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

    /// Whether there are any.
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

    /// A driver that has registered, or does so soon: drivers start with the node, too.
    async fn wait_for(&self, name: &str) -> Result<DraPluginClient<Channel>, Error> {
        let mut registered = self.registered.subscribe();
        let is_there = registered.wait_for(|all| all.iter().any(|driver| driver.name == name));
        // Whether it came or the time is over shows now.
        drop(tokio::time::timeout(limits::DRIVER_WAIT, is_there).await);
        self.find(name).ok_or_else(|| Error::NotRegistered(name.to_owned()))
    }
}
