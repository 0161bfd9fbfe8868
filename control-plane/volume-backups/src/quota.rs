//! Enforces a catalog's limits while a node uploads.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Error, Repositories as _, storage::Storage};

/// How long the allowance of a task is kept before it is computed again.
const LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// The least that a file counts, because it occupies a block.
const FILE_BYTES_MIN: u64 = 4096;

/// The allowance of the latest backup task of each volume.
#[derive(Default)]
pub(super) struct Quotas(Mutex<BTreeMap<String, Allowance>>);

struct Allowance {
    task: String,
    created: Instant,
    namespace: String,
    room_bytes: u64,
    reserve_bytes: u64,
    refusal: String,
}

impl Quotas {
    /// Accounts for an upload, or fails with [`Error::Full`] or [`Error::OverQuota`].
    pub(super) async fn charge(
        &self,
        storage: &Storage,
        volume: &str,
        task: &str,
        bytes: u64,
    ) -> Result<(), Error> {
        let is_current = |allowance: &Allowance| allowance.task == task;
        if !self.0.lock().get(volume).is_some_and(is_current) {
            let (catalog, _) = storage.read_catalog(volume).await?.ok_or(Error::NoCatalog)?;
            let used: u64 = storage.files(volume).await?.values().sum();
            let mut all = self.0.lock();
            all.retain(|name, old| old.created.elapsed() < LIFETIME && (name != volume || is_current(old)));
            all.entry(volume.to_owned()).or_insert_with(|| Allowance {
                task: task.to_owned(),
                created: Instant::now(),
                namespace: catalog.namespace().to_owned(),
                room_bytes: catalog.bytes_max.unwrap_or(u64::MAX).saturating_sub(used),
                reserve_bytes: catalog.reserve_bytes,
                refusal: String::new(),
            });
        }
        let (bytes, available) = (bytes.max(FILE_BYTES_MIN), storage.available_bytes().await?);
        let mut all = self.0.lock();
        let Some(own) = all.get_mut(volume) else { return Ok(()) };
        let namespace = own.namespace.clone();
        let is_full = available.is_some_and(|available| available.saturating_sub(own.reserve_bytes) < bytes);
        if is_full || own.room_bytes < bytes {
            let error = if is_full { Error::Full } else { Error::OverQuota(namespace) };
            own.refusal = error.to_string();
            return Err(error);
        }
        // Each of a namespace's concurrent backups was offered all of its room.
        for allowance in all.values_mut().filter(|allowance| allowance.namespace == namespace) {
            allowance.room_bytes = allowance.room_bytes.saturating_sub(bytes);
        }
        Ok(())
    }

    /// Returns why an upload of the task was refused, or an empty string.
    pub(super) fn refusal(&self, volume: &str, task: &str) -> String {
        self.0
            .lock()
            .get(volume)
            .filter(|own| own.task == task)
            .map(|own| own.refusal.clone())
            .unwrap_or_default()
    }
}
