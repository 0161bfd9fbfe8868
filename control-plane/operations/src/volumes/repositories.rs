//! The controller's access to the repositories.

use std::{io, process::Stdio, time::Duration};

use async_trait::async_trait;
use aws_lc_rs::constant_time::verify_slices_are_equal;
use client::volume_backups::Catalog;
use serde_json::Value;
use tokio::io::AsyncReadExt as _;

use super::{Error, storage::Storage};

pub(super) const CATALOG: &str = "kontiki.json";
/// The maximum age of a restic repository lock that is still in use. restic renews its lock every five
/// minutes, so an older lock belongs to a dead process.
const LOCK_SECONDS_MAX: i64 = 15 * 60;
/// Timeout for pruning a repository. The volume's backups are blocked during a prune.
const PRUNE_TIMEOUT: Duration = Duration::from_secs(3600);
/// How much of restic's error output is reported.
const MESSAGE_BYTES_MAX: u64 = 900;

/// The restic repositories in the backup location, keyed by volume name.
#[async_trait]
pub trait Repositories: Send + Sync {
    /// Reads a catalog. `None` means that the repository does not exist.
    async fn catalog(&self, volume: &str) -> Result<Option<Catalog>, Error>;
    /// Replaces a catalog atomically.
    async fn set_catalog(&self, volume: &str, catalog: &Catalog) -> Result<(), Error>;
    /// Lists the IDs of all snapshots, including those that are not in the catalog.
    async fn snapshots(&self, volume: &str) -> Result<Vec<String>, Error>;
    /// Deletes a snapshot, but not its data.
    async fn forget(&self, volume: &str, snapshot: &str) -> Result<(), Error>;
    /// Removes the locks that were stale when the catalog was last written.
    async fn unlock(&self, volume: &str) -> Result<(), Error>;
    /// Deletes the data that no snapshot refers to.
    async fn prune(&self, volume: &str) -> Result<(), Error>;
}

#[async_trait]
impl Repositories for Storage {
    async fn catalog(&self, volume: &str) -> Result<Option<Catalog>, Error> {
        if let Some(json) = self.read(&format!("{volume}/{CATALOG}")).await? {
            // Parse the catalog as untyped JSON, so that the MAC check also covers fields that this version
            // does not know (invariant C10).
            let file: Value = api::json::from_slice(&json)?;
            let catalog = file["catalog"].to_string();
            let expected = self.key().await?.catalog_mac(volume, &catalog);
            verify_slices_are_equal(expected.as_bytes(), file["mac"].as_str().unwrap_or_default().as_bytes())
                .map_err(|_| Error::ForgedCatalog)?;
            return Ok(Some(api::json::from_str(&catalog)?));
        }
        // Fail if snapshots exist without a catalog. Starting a new catalog would cause all of them to be
        // deleted as expired (invariant D2).
        if self.snapshots(volume).await?.is_empty() { Ok(None) } else { Err(Error::NoCatalog) }
    }

    async fn set_catalog(&self, volume: &str, catalog: &Catalog) -> Result<(), Error> {
        let catalog = serde_json::to_value(catalog)?;
        let mac = self.key().await?.catalog_mac(volume, &catalog.to_string());
        let file = serde_json::json!({"catalog": catalog, "mac": mac});
        self.write(&format!("{volume}/{CATALOG}"), serde_json::to_vec_pretty(&file)?.into()).await
    }

    async fn snapshots(&self, volume: &str) -> Result<Vec<String>, Error> {
        Ok(self.list(&format!("{volume}/snapshots")).await?.into_iter().map(|entry| entry.name).collect())
    }

    async fn forget(&self, volume: &str, snapshot: &str) -> Result<(), Error> {
        self.delete(&format!("{volume}/snapshots/{snapshot}")).await
    }

    async fn unlock(&self, volume: &str) -> Result<(), Error> {
        // Use the catalog file's modification time as the current time. Lock timestamps come from the backup
        // location's clock, which may differ from this server's.
        let Some((_, now)) = self.stat(&format!("{volume}/{CATALOG}")).await? else { return Ok(()) };
        for lock in self.list(&format!("{volume}/locks")).await? {
            if now - lock.modified_s > LOCK_SECONDS_MAX {
                self.delete(&format!("{volume}/locks/{}", lock.name)).await?;
            }
        }
        Ok(())
    }

    async fn prune(&self, volume: &str) -> Result<(), Error> {
        let mut command = self.restic(volume).await?;
        command.arg("prune").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut message = Vec::new();
        let run = async {
            let mut child = command.spawn()?;
            if let Some(mut output) = child.stderr.take() {
                (&mut output).take(MESSAGE_BYTES_MAX).read_to_end(&mut message).await?;
                tokio::io::copy(&mut output, &mut tokio::io::sink()).await?;
            }
            child.wait().await
        };
        let status = tokio::time::timeout(PRUNE_TIMEOUT, run).await.map_err(io::Error::from).flatten();
        if status.map_err(Error::Restic)?.success() {
            return Ok(());
        }
        Err(Error::Prune(String::from_utf8_lossy(&message).trim().to_owned()))
    }
}
