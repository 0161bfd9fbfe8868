//! A node joins and leaves.
//!
//! | in the data directory | what |
//! |---|---|
//! | `joined.json` | its name and address, and what it knows of the cluster |
//! | `address.json` | whether that address was given or detected |
//! | `pki/` | the CA's certificate, and its own two certificates with their keys |
//! | `options.json` | what the agent was last started with, so that `kontiki leave` needs no flags |
//! | `agent.lock` | locked while the agent runs |
//! | `left` | the node has left, or is leaving: the agent ends, and does not start again |

use std::{
    fs::{File, TryLockError},
    net::IpAddr,
    path::Path,
    time::Duration,
};

use api::{identity::LEAVING, status::CauseType};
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
    read_json,
    signing::{self, Usage},
    spare,
};
use crate::{
    NodeOptions,
    files::{FileError, remove, write_json, write_private},
    identity::{self, Ownership},
};

const OPTIONS: &str = "options.json";
const LOCK: &str = "agent.lock";
const LEFT: &str = "left";
/// The flag that gives the address of a node.
const FLAG: &str = "--address";
/// Longest wait for the agent to end, and for the Node to be deleted.
const LEAVE_PATIENCE: Duration = Duration::from_secs(60);
/// How often either is looked at.
const LEAVE_POLL: Duration = Duration::from_millis(100);

/// What a node remembers of joining.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Joined {
    name: String,
    address: IpAddr,
    /// The settings of its cluster.
    pub cluster: Settings,
    /// The URL of a server that has answered this node. It stays in use until a server of a newer list has answered, so a wrong list
    /// cannot cut the node off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) last_working: Option<String>,
}

impl Joined {
    /// Returns `None` unless the directory is that of a node that has joined.
    pub fn read(data_dir: &Path) -> Result<Option<Self>, Error> {
        read_json(&data_dir.join(JOINED))
    }

    pub(super) fn write(&self, data_dir: &Path) -> Result<(), Error> {
        Ok(write_json(&data_dir.join(JOINED), self)?)
    }

    /// The node whose data directory this was read from.
    pub fn options(&self, data_dir: &Path) -> NodeOptions {
        NodeOptions { servers: self.urls(), ..NodeOptions::new(&self.name, self.address, data_dir) }
    }

    /// Whether the cluster's list includes the server that is known to work.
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

/// Checks that the agent can start in a cluster, before the cluster learns of the node.
pub type Validate = dyn Fn(&Joined) -> Result<(), Error> + Sync;

/// Joins unless the node has joined before, and obtains missing certificates. Returns `None` for a node that is configured by hand.
///
/// A name that is empty stands for the machine's, and a loopback address for the one from which it reaches the cluster.
#[boxed]
pub async fn prepare(
    options: &NodeOptions,
    invitation: Option<Invitation>,
    validate: &Validate,
) -> Result<Option<Joined>, Error> {
    let dir = options.data_dir.clone();
    let mut joined = match (Joined::read(&dir)?, &invitation) {
        (None, None) if options.join_address.is_some() => return Err(Error::NoToken),
        (None, None) => return Ok(None),
        _ if has_left(&dir) => return Err(left(&dir)),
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
    // An address that was detected is certified while the agent runs: its pods must not wait for a server.
    let is_missing = !options.server_certificate.exists();
    if is_missing && given.is_none() {
        Box::pin(Usage::Serving.renew(&options)).await?;
    } else if is_missing || has_moved && given.is_some() {
        let mut session = signing::session(&options)?;
        if has_moved && options.join_address.as_deref().is_some_and(|join| join.starts_with("127.")) {
            // The server on this machine has moved along. It approves a request that comes from the new address, not from loopback.
            session.servers.insert(0, std::net::SocketAddr::new(address, joined.cluster.port).to_string());
        }
        Usage::Serving.obtain(&options, &session).await?;
    }
    if has_moved {
        joined.write(&dir)?;
    }
    Ok(Some(joined))
}

/// Makes sure that this machine is the node, and has its client certificate. This comes before a new address is recorded or certified.
async fn establish_identity(options: NodeOptions, invitation: Option<Invitation>) -> Result<(), Error> {
    let ownership = identity::check(&options.data_dir)?;
    spare::select(&options, Timestamp::now())?;
    if let (true, Some(invitation)) = (Usage::Client.is_due(&options, Timestamp::now())?, &invitation) {
        // A machine that was switched off for a year cannot renew by itself. Its key still has the right to its name.
        let renewed = async { Usage::Client.obtain(&options, &invitation.accept().await?.0).await };
        if let Err(why) = renewed.await {
            info!(%why, "the token does not renew the node's certificate");
        }
    }
    if ownership != Ownership::Owner {
        identity::take_over(&connect(&options).await?, &options.data_dir, &options.name, ownership).await?;
    }
    Ok(())
}

/// Connects to a server that is ready to answer the node.
async fn connect(options: &NodeOptions) -> Result<client::Client, Error> {
    let (session, name) = (signing::session(options)?, options.name.as_str());
    let attempt = |api: client::Client| async move { api.find::<Node>("", name).await.map(|_| api.clone()) };
    Ok(session.call(attempt).await?)
}

/// Whether another machine may be this node. If no server answers, only the data directory decides.
async fn is_copy(options: &NodeOptions) -> bool {
    let verified =
        async { identity::verify(&connect(options).await?, &options.data_dir, &options.name).await };
    identity::is_from_another_machine(&options.data_dir)
        || matches!(Box::pin(verified).await, Err(Error::Identity(_)))
}

async fn join(options: &NodeOptions, invitation: &Invitation, validate: &Validate) -> Result<Joined, Error> {
    let name = if options.name.is_empty() { super::hostname() } else { options.name.clone() };
    let (session, cluster) = invitation.accept().await?;
    let address = match options.address {
        given if given.is_loopback() => invitation.own_address(&cluster, FLAG).await?,
        given => given,
    };
    let mut joined = Joined { name, address, cluster, last_working: None };
    let options = joined.configure(options);
    validate(&joined)?;
    identity::reset(&options.data_dir)?;
    write_private(&options.ca, joined.cluster.ca.as_bytes())?;
    Usage::Client.obtain(&options, &session).await?;
    // A certificate from before the join may be for another name.
    remove(&spare::path(&options))?;
    // A server that was just restored lists the lost ones in its first moments.
    if let Ok((_, current)) = Box::pin(invitation.accept()).await {
        joined.cluster.servers = current.servers;
    }
    joined.write(&options.data_dir)?;
    info!(node = joined.name, %address, "joined the cluster");
    Ok(joined)
}

/// The address that the agent with these prepared options watches; `None` for a node that has not joined.
pub fn own_address(options: &NodeOptions) -> Result<Option<OwnAddress>, Error> {
    let Some(joined) = Joined::read(&options.data_dir)? else { return Ok(None) };
    OwnAddress::read(&options.data_dir, options.address, joined.cluster.network(), FLAG)
}

/// Records the options with which the agent starts. On a full disk the previous ones stay, because only a running agent can free space.
pub fn save_agent_options(data_dir: &Path, options: &impl Serialize) -> Result<(), Error> {
    match write_json(&data_dir.join(OPTIONS), options) {
        Err(why) if why.is_disk_full() => {
            warn!(%why, "the disk is full; starting anyway");
            Ok(())
        }
        written => Ok(written?),
    }
}

/// Reads what [`save_agent_options`] has recorded.
pub fn agent_options<T: DeserializeOwned>(data_dir: &Path) -> Result<Option<T>, Error> {
    read_json(&data_dir.join(OPTIONS))
}

/// Ends the agent, runs `clean_up` for its containers, has the Node deleted, and removes the node's certificates. Volumes stay,
/// and so do the keys, by which the cluster knows the machine if it joins again. If this fails it can be done again.
#[boxed]
pub async fn leave(
    options: NodeOptions,
    clean_up: BoxFuture<'static, Result<(), Error>>,
    progress: &(dyn Fn(&str) + Sync),
) -> Result<(), Error> {
    let (dir, name) = (&options.data_dir, &options.name);
    write_private(&dir.join(LEFT), b"")?;
    progress("stopping the agent");
    let deadline = Instant::now() + LEAVE_PATIENCE;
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
    remove(&spare::path(&options))?;
    Ok(remove(&options.server_certificate)?)
}

/// A node may not delete its Node, but may ask the controllers to.
pub(super) async fn delete_node(options: &NodeOptions) -> Result<(), Error> {
    let (session, name) = (signing::session(options)?, options.name.as_str());
    let patch = &json!({"metadata": {"annotations": {LEAVING: "true"}}});
    let mut answer = session.call(|api| async move { api.merge::<Node>("", name, patch).await }).await;
    let deadline = Instant::now() + LEAVE_PATIENCE;
    while Instant::now() < deadline {
        match answer {
            Ok(_) => tokio::time::sleep(LEAVE_POLL).await,
            // Once its departure is recorded the node may not even read, and the deletion follows.
            Err(why) if why.is(404) || why.has_cause(CauseType::NodeDeparted) => return Ok(()),
            Err(why) => return Err(why.into()),
        }
        answer = session.call(|api| async move { api.get("", name).await }).await;
    }
    Err(Error::DeletionTimeout)
}

/// Whether `kontiki leave` was run on this directory.
pub(super) fn has_left(data_dir: &Path) -> bool {
    data_dir.join(LEFT).exists()
}

/// Why the agent does not run then. A service manager starts it again and again, perhaps with a token that is still valid.
pub(super) fn left(data_dir: &Path) -> Error {
    Error::Left(data_dir.join(LEFT))
}

/// The lock that the agent holds while it runs; `None` if another process has it.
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
