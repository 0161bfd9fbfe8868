//! Cluster administration, shared by embedders and the `kontiki` command.

use std::path::PathBuf;

use apiserver::membership;
use async_recursion::async_recursion as boxed;
use http::Method;

use crate::join::{
    Admin, Error,
    server::{RemoveResponse, Servers},
};
#[cfg(feature = "backups")]
use crate::{backup, join::LocalServer};

/// The user name in the audit log.
const USER: &str = "kontiki-admin";

/// Manages the join tokens, members and backups of a cluster through a server on this machine.
///
/// Each call reads the cluster's keys and opens a connection, so a handle stays valid across key rotations.
///
/// `kontiki::admin` has an example.
///
/// # Errors
///
/// Calls fail if the keys are unreadable, the server is down, or the cluster has no quorum. After a timeout or
/// a lost connection, a change may still take effect: list the members or tokens before you retry it.
#[derive(Clone, Debug)]
pub struct ClusterAdmin {
    data_dir: PathBuf,
    port: Option<u16>,
}

impl ClusterAdmin {
    /// Creates a handle for the server running in `data_dir`, possibly in another process. `port` overrides
    /// the API port recorded in that directory.
    pub fn new(data_dir: impl Into<PathBuf>, port: Option<u16>) -> Self {
        Self { data_dir: data_dir.into(), port }
    }

    /// Lists the members, including those that are down. Requires a quorum.
    #[boxed]
    pub async fn members(&self) -> Result<Servers, Error> {
        Ok(self.connect()?.request_json(Method::GET, membership::PATH).await?)
    }

    /// Removes a member by name or peer URL. A running member stops within seconds. The last voter cannot be
    /// removed.
    #[boxed]
    pub async fn remove_member(&self, name: &str) -> Result<(), Error> {
        // With an empty name, the endpoint would remove this server.
        if name.is_empty() {
            return Err(Error::EmptyName);
        }
        self.remove(name).await.map(drop)
    }

    /// Removes this server from the cluster and returns its name. The server stops within seconds.
    #[boxed]
    pub async fn leave(&self) -> Result<String, Error> {
        self.remove("").await
    }

    /// Writes a backup to the server's backup location, and verifies it. Requires a quorum.
    #[cfg(feature = "backups")]
    #[boxed]
    pub async fn backup(&self) -> Result<backup::CompletedBackup, backup::Error> {
        backup::now(&self.data_dir).await
    }

    /// Reads the key that decrypts the cluster's backups. The server need not be running.
    #[cfg(feature = "backups")]
    pub fn backup_key(&self) -> Result<backup::Key, backup::Error> {
        backup::Key::of_cluster(&LocalServer::pki_dir(&self.data_dir))
    }

    /// Prepares requests to the server as the cluster's administrator.
    #[doc(hidden)]
    pub fn connect(&self) -> Result<Admin, Error> {
        Admin::of(&self.data_dir, self.port, USER)
    }

    async fn remove(&self, name: &str) -> Result<String, Error> {
        Ok(self
            .connect()?
            .request_json::<RemoveResponse>(Method::DELETE, &membership::path(name, None))
            .await?
            .name)
    }
}
