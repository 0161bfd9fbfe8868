//! The builder's methods that form a cluster of replicas and restore one from a backup.

#[cfg(feature = "rocksdb")]
use std::net::SocketAddr;

#[cfg(feature = "rocksdb")]
use async_recursion::async_recursion as boxed;
#[cfg(feature = "rocksdb")]
use operations::{
    backup::{self, restore::Member},
    join::{self, server::PEER_PORT},
};

use super::{Builder, Storage};
use crate::{Error, Options, Replicas};

impl Builder {
    /// Forms a cluster with identically configured replicas, which may start in any order. A replica that has
    /// lost its data rejoins.
    ///
    /// Requires a data directory, and replaces [`create_cluster`](Self::create_cluster) and
    /// [`join`](Self::join). The server finds itself among the peers by its [`name`](Self::name), which
    /// defaults to the host name.
    ///
    /// ```
    /// use kontiki::{ControlPlane, Peer, Replicas};
    ///
    /// # let secret = "0123456789abcdef".repeat(4);
    /// let peers = ["a", "b", "c"].map(|name| Peer { name: name.into(), url: format!("https://{name}:2380") });
    /// let builder = ControlPlane::builder().data_dir("/var/lib/example").replicas(Replicas::new(peers, secret));
    /// ```
    pub fn replicas(self, replicas: Replicas) -> Self {
        Self { replicas: Some(replicas), ..self }
    }

    /// Restores a backup into the empty data directory. The next start makes this server the only member of
    /// the restored cluster.
    ///
    /// `source` is an archive, or a directory or `s3://` prefix whose newest archive is used. Fails if a
    /// server of the old cluster is still running. With `force`, the restore proceeds even if that check is
    /// inconclusive, or if an explicitly named archive contains objects that cannot be decrypted. Dropping
    /// the future does not cancel the restore.
    #[cfg(feature = "rocksdb")]
    #[boxed]
    pub async fn restore(&self, source: &str, key: &backup::Key, force: bool) -> Result<(), Error> {
        let options = self.settled_options()?;
        if !self.has_store_on_disk(&options) || options.pki_dir.is_some() || self.invitation.is_some() {
            return Err(Error::options(
                "`restore` requires a data directory, and excludes `join`, pkiDir and etcdServers",
            ));
        }
        let member = self.restored_member(&options)?;
        let backups = options.backups(self.backups.clone().unwrap_or_default());
        let (source, key) = (source.to_owned(), key.clone());
        let restore = move || backup::restore_into(&options.data_dir, member, &source, &backups, &key, force);
        let restored = tokio::task::spawn_blocking(restore).await.unwrap_or_else(|why| Err(why.into()));
        restored.map_err(|why| Error::Restore(Box::new(why)))
    }

    pub(super) fn check_replicas(&self, options: &Options) -> Result<(), Error> {
        let has_conflict = self.creates_cluster || self.invitation.is_some() || !options.peers.is_empty();
        if self.replicas.is_some() && (has_conflict || !self.has_store_on_disk(options)) {
            return Err(Error::options(
                "`replicas` requires a data directory, and excludes `create_cluster`, `join`, peers and etcdServers",
            ));
        }
        Ok(())
    }

    pub(super) fn has_store_on_disk(&self, options: &Options) -> bool {
        !matches!(self.storage, Some(Storage::Memory))
            && self.host.is_none()
            && options.etcd_servers.is_empty()
    }

    #[cfg(feature = "rocksdb")]
    fn restored_member(&self, options: &Options) -> Result<Member, Error> {
        let Some(replicas) = &self.replicas else {
            let default = format!("https://{}", SocketAddr::new(options.advertise, PEER_PORT));
            let peer_url = options.operations().peer_url().unwrap_or(default);
            return Ok(Member { name: options.name.clone(), peer_url });
        };
        let is_named = self.name.is_some() || options.name != operations::DEFAULT_SERVER_NAME;
        let own = join::replicas::peer(replicas, if is_named { options.name.as_str() } else { "" })?;
        Ok(Member { name: own.name.clone(), peer_url: own.url.clone() })
    }
}
