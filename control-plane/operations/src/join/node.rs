//! Joining and leaving a cluster as a node.
//!
//! | path in the data directory | content |
//! |---|---|
//! | `joined.json` | the node's name and address, and the cluster settings |
//! | `address.json` | whether the address was configured or detected |
//! | `pki/` | the CA certificate, and the node's client and serving certificates with their keys |
//! | `options.json` | the agent's last options, so that `kontiki leave` needs no flags |
//! | `agent.lock` | locked while the agent runs |
//! | `left` | the node has left or is leaving: the agent exits and refuses to restart |

use std::{
    fs::{File, TryLockError},
    net::IpAddr,
    path::Path,
    time::Duration,
};

use api::{identity::LEAVING, status::CauseType};
use apiserver::pki::is_issued_by;
use async_recursion::async_recursion as boxed;
use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::json;
use tokio::time::Instant;
use tracing::{info, warn};

use super::{
    Error, Invitation, JOINED,
    address::OwnAddress,
    cluster_info::Settings,
    previous_certificate,
    signing::{self, Usage},
};
use crate::{
    NodeOptions,
    files::{FileError, read_json, read_or_empty, remove, write_json, write_private},
    identity::{self, Ownership},
};

const OPTIONS: &str = "options.json";
const LOCK: &str = "agent.lock";
const LEFT: &str = "left";
/// The flag that sets a node's address.
const FLAG: &str = "--address";
/// Timeout for the agent to exit, and for the Node to be deleted.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(60);
/// Poll interval while leaving.
const LEAVE_POLL: Duration = Duration::from_millis(100);

/// A node's persisted join state.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JoinState {
    name: String,
    address: IpAddr,
    /// Cluster settings.
    pub cluster: Settings,
    /// URL of the last server known to work. It stays in use until a server from a newer list responds, so
    /// that a wrong list cannot isolate the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) last_working: Option<String>,
    /// The restore generation in which `cluster` was last read. Both are written together, so an agent that
    /// crashes or is off during a restore reads the settings at its next start.
    #[serde(default)]
    pub(super) generation: i64,
}

impl JoinState {
    /// Reads the join state, or returns `None` if no node has joined from `data_dir`.
    pub fn read(data_dir: &Path) -> Result<Option<Self>, Error> {
        Ok(read_json(&data_dir.join(JOINED))?)
    }

    pub(super) fn write(&self, data_dir: &Path) -> Result<(), Error> {
        Ok(write_json(&data_dir.join(JOINED), self)?)
    }

    /// Returns the options of the joined node in `data_dir`.
    pub fn options(&self, data_dir: &Path) -> NodeOptions {
        NodeOptions { servers: self.urls(), ..NodeOptions::new(&self.name, self.address, data_dir) }
    }

    /// Returns whether the cluster's server list includes the last known working server.
    pub(super) fn is_list_confirmed(&self) -> bool {
        self.last_working.as_ref().is_some_and(|url| self.cluster.urls().contains(url))
    }

    pub(super) fn urls(&self) -> Vec<String> {
        let mut urls = self.cluster.urls();
        urls.extend(self.last_working.clone().filter(|_| !self.is_list_confirmed()));
        urls
    }

    pub(super) fn configure(&self, given: &NodeOptions) -> NodeOptions {
        NodeOptions { join_address: given.join_address.clone(), ..self.options(&given.data_dir) }
    }
}

/// Checks that the agent can start with the cluster's settings, before the node registers.
pub type Validate = dyn Fn(&JoinState) -> Result<(), Error> + Sync;

/// Joins unless the node has already joined, and obtains missing certificates. Returns `None` for a manually
/// configured node.
///
/// An empty name defaults to the host name, and a loopback address to the source address of the route to the
/// cluster.
#[boxed]
pub async fn prepare(
    options: &NodeOptions,
    invitation: Option<Invitation>,
    validate: &Validate,
) -> Result<Option<JoinState>, Error> {
    let dir = options.data_dir.clone();
    let mut joined = match (JoinState::read(&dir)?, &invitation) {
        (None, None) if options.join_address.is_some() => return Err(Error::NoToken),
        (None, None) => return Ok(None),
        _ if has_left(&dir) => return Err(left_cluster_error(&dir)),
        (Some(joined), _) => joined,
        (None, Some(invitation)) => join(options, invitation, validate).await?,
    };
    if !options.name.is_empty() && options.name != joined.name {
        return Err(Error::OtherNode(dir, joined.name, options.name.clone()));
    }
    Box::pin(establish_identity(joined.configure(options), invitation)).await?;
    let given = Some(options.address).filter(|address| !address.is_loopback());
    let address = OwnAddress::settle(&dir, given, joined.address, joined.cluster.network(), FLAG)?.get();
    let has_moved = std::mem::replace(&mut joined.address, address) != address;
    let options = joined.configure(options);
    // The certificate for a newly detected address is obtained after the agent starts, so that pods do not
    // wait for a server.
    let is_missing = !options.server_certificate.exists();
    if is_missing && given.is_none() {
        Box::pin(Usage::Serving.renew(&options)).await?;
    } else if is_missing || has_moved && given.is_some() {
        let mut session = signing::session(&options)?;
        if has_moved && options.join_address.as_deref().is_some_and(|join| join.starts_with("127.")) {
            // The server on this machine has also changed its address. It approves the certificate request
            // only if the request comes from the new address rather than from loopback.
            session.servers.insert(0, std::net::SocketAddr::new(address, joined.cluster.port).to_string());
        }
        Usage::Serving.obtain(&options, &session).await?;
    }
    if has_moved {
        joined.write(&dir)?;
    }
    Ok(Some(joined))
}

/// Verifies that this machine owns the node identity and has a client certificate. Must run before a new
/// address is recorded or certified.
async fn establish_identity(options: NodeOptions, invitation: Option<Invitation>) -> Result<(), Error> {
    let ownership = identity::check(&options.data_dir)?;
    previous_certificate::select(&options, Timestamp::now())?;
    if let (true, Some(invitation)) = (Usage::Client.is_due(&options, Timestamp::now())?, &invitation) {
        // After a year offline, the client certificate has expired and cannot authenticate its own renewal,
        // so use the join token. The node name is still reserved for this node's key.
        let renewed = async { Usage::Client.obtain(&options, &invitation.accept().await?.0).await };
        if let Err(why) = renewed.await {
            info!(%why, "cannot renew the node's certificate with the token");
        }
    }
    if ownership != Ownership::Owner {
        identity::take_over(&connect(&options).await?, &options.data_dir, &options.name, ownership).await?;
    }
    Ok(())
}

/// Connects to a server that is ready to serve the node.
async fn connect(options: &NodeOptions) -> Result<client::Client, Error> {
    let (session, name) = (signing::session(options)?, options.name.as_str());
    let attempt =
        |api: client::Client| async move { api.all::<Node>().get_opt(name).await.map(|_| api.clone()) };
    Ok(session.call(attempt).await?)
}

/// Whether another machine may own this node identity. If no server responds, only the data directory is
/// checked.
async fn is_copy(options: &NodeOptions) -> bool {
    let verified =
        async { identity::verify(&connect(options).await?, &options.data_dir, &options.name).await };
    identity::is_from_another_machine(&options.data_dir)
        || matches!(Box::pin(verified).await, Err(Error::Identity(_)))
}

async fn join(
    options: &NodeOptions,
    invitation: &Invitation,
    validate: &Validate,
) -> Result<JoinState, Error> {
    let name = if options.name.is_empty() { super::hostname() } else { options.name.clone() };
    let (session, cluster) = invitation.accept().await?;
    let address = match options.address {
        given if given.is_loopback() => invitation.own_address(&cluster, FLAG).await?,
        given => given,
    };
    let mut joined = JoinState { name, address, cluster, last_working: None, generation: 0 };
    let options = joined.configure(options);
    validate(&joined)?;
    identity::reset(&options.data_dir)?;
    write_private(&options.ca, joined.cluster.ca.as_bytes())?;
    Usage::Client.obtain(&options, &session).await?;
    // A certificate left over from before the join may have been issued for another node name.
    remove(&previous_certificate::path(&options))?;
    if !is_issued_by(&read_or_empty(&options.server_certificate)?, &joined.cluster.ca) {
        remove(&options.server_certificate)?;
    }
    // Refresh the server list, because a newly restored server briefly still lists the servers that were
    // lost.
    if let Ok((_, current)) = Box::pin(invitation.accept()).await {
        joined.cluster.servers = current.servers;
    }
    joined.write(&options.data_dir)?;
    info!(node = joined.name, %address, "joined the cluster");
    Ok(joined)
}

/// Whether the invitation leads to a cluster with a CA that this node has since replaced, as after a restore
/// from before a rotation. The cross certificates in the node's serving certificate link it to those CAs.
///
/// Only an administrator's command may act on the result, because the CA may have been rotated after a leak.
#[boxed]
pub async fn has_earlier_ca(server_certificate: &Path, invitation: &Invitation) -> Result<bool, Error> {
    let chain = read_or_empty(server_certificate)?;
    let cross: Vec<String> = api::pem::certificate_blocks(&chain).skip(1).collect();
    if cross.is_empty() {
        return Ok(false);
    }
    let (_, cluster) = invitation.accept().await?;
    let ca = super::pinning::pinned_authority(&invitation.token.authority, &cluster.ca);
    Ok(cross.iter().any(|certificate| is_issued_by(certificate, &ca)))
}

/// Returns the address to monitor for changes, or `None` if the node has not joined. `options` must reflect
/// the result of `prepare`.
pub fn own_address(options: &NodeOptions) -> Result<Option<OwnAddress>, Error> {
    let Some(joined) = JoinState::read(&options.data_dir)? else { return Ok(None) };
    OwnAddress::read(&options.data_dir, options.address, joined.cluster.network(), FLAG)
}

/// Saves the agent's startup options. If the disk is full, keeps the previous options instead of failing,
/// because only a running agent can free space.
pub fn save_agent_options(data_dir: &Path, options: &impl Serialize) -> Result<(), Error> {
    match write_json(&data_dir.join(OPTIONS), options) {
        Err(why) if why.is_disk_full() => {
            warn!(%why, "the disk is full; starting anyway");
            Ok(())
        }
        written => Ok(written?),
    }
}

/// Reads the options recorded by [`save_agent_options`].
pub fn agent_options<T: DeserializeOwned>(data_dir: &Path) -> Result<Option<T>, Error> {
    Ok(read_json(&data_dir.join(OPTIONS))?)
}

/// Stops the agent, runs `clean_up` for its containers, requests deletion of the Node, and removes the node's
/// certificates. Volumes are preserved, as are the keys, which identify the machine if it rejoins. Safe to
/// retry after a failure.
#[boxed]
pub async fn leave(
    options: NodeOptions,
    clean_up: BoxFuture<'static, Result<(), Error>>,
    progress: &(dyn Fn(&str) + Sync),
) -> Result<(), Error> {
    let (dir, name) = (&options.data_dir, &options.name);
    write_private(&dir.join(LEFT), b"")?;
    progress("stopping the agent");
    let deadline = Instant::now() + LEAVE_TIMEOUT;
    let _lock = loop {
        match lock(dir)? {
            Some(lock) => break lock,
            None if Instant::now() > deadline => {
                return Err(Error::AgentRunning);
            }
            None => tokio::time::sleep(LEAVE_POLL).await,
        }
    };
    progress("removing containers and networks");
    clean_up.await?;
    if is_copy(&options).await {
        progress(&format!("the node {name} is not deleted: it belongs to another machine"));
    } else {
        progress(&format!("deleting the node {name}"));
        delete_node(&options).await.map_err(|why| Error::NodeRemains(name.clone(), Box::new(why)))?;
    }
    remove(&dir.join(JOINED))?;
    remove(&options.client_certificate)?;
    remove(&previous_certificate::path(&options))?;
    Ok(remove(&options.server_certificate)?)
}

/// Requests deletion of the Node from the controllers and waits for it. A node is not permitted to delete its
/// own Node.
pub(super) async fn delete_node(options: &NodeOptions) -> Result<(), Error> {
    let (session, name) = (signing::session(options)?, options.name.as_str());
    let patch = &json!({"metadata": {"annotations": {LEAVING: "true"}}});
    let mut response = session.call(|api| async move { api.all::<Node>().merge(name, patch).await }).await;
    let deadline = Instant::now() + LEAVE_TIMEOUT;
    while Instant::now() < deadline {
        match response {
            Ok(_) => tokio::time::sleep(LEAVE_POLL).await,
            // Once the controllers have recorded the node's departure, the node can no longer read its Node.
            // Treat that as success, because they delete the Node next.
            Err(why) if why.is(404) || why.has_cause(CauseType::NodeDeparted) => return Ok(()),
            Err(why) => return Err(why.into()),
        }
        response = session.call(|api| async move { api.all().get(name).await }).await;
    }
    Err(Error::DeletionTimeout)
}

/// Whether `kontiki leave` was run on this directory.
pub(super) fn has_left(data_dir: &Path) -> bool {
    data_dir.join(LEFT).exists()
}

/// Returns the error that stops the agent once the node has left the cluster. Without it, an agent restarted
/// by the service manager could rejoin with a token that is still valid.
pub(super) fn left_cluster_error(data_dir: &Path) -> Error {
    Error::Left(data_dir.join(LEFT))
}

/// Acquires the lock that the agent holds while running. Returns `None` if another process holds it.
pub(super) fn lock(data_dir: &Path) -> Result<Option<File>, Error> {
    let path = data_dir.join(LOCK);
    let failed = |source| FileError { action: "lock", path: path.clone(), source };
    let file = File::create(&path).map_err(failed)?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(source)) => Err(failed(source).into()),
    }
}
