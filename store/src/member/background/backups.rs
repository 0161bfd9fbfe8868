//! Writes scheduled backups. Each member writes to its own [backup directory](crate::backup::directory).
//!
//! A failed backup is logged and retried at the next interval, or within a minute if the member had not
//! caught up. The member keeps serving.

use std::path::{Path, PathBuf};

use async_recursion::async_recursion as boxed;
use raft::disk::{Disk as _, RealDisk};
use tokio::time::{Duration, Instant, interval_at};

use super::super::Handle;
use crate::Error;
use crate::backup::directory::{BackupSummary, Directory, Retention};
use crate::backup::{Error as BackupError, export::Origin};
use crate::data_dir;
use crate::machine::Machine;

/// Minimum delay before the first backup, so that it does not compete with startup.
const FIRST_AFTER: Duration = Duration::from_secs(60);

/// The backup configuration.
#[derive(Clone, Debug)]
struct Plan {
    directory: PathBuf,
    scratch: PathBuf,
    retention: Retention,
    free_bytes_min: u64,
}

/// Returns the directory for the engine's backup checkpoint. It is accessible only to the owner.
fn scratch(data_dir: &Path) -> PathBuf {
    data_dir.join(data_dir::STATE).join("backup")
}

/// Removes a checkpoint left by a crash, which would otherwise leak disk space.
pub fn remove_unfinished(data_dir: &Path) {
    match std::fs::remove_dir_all(scratch(data_dir)) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            tracing::warn!(%error, "failed to remove an unfinished backup");
        }
        _ => {}
    }
}

/// Writes backups at the configured interval.
#[boxed]
pub async fn run(member: Handle) -> Result<(), Error> {
    let options = member.options().clone();
    let Some(directory) = options.backup_dir.clone() else { return std::future::pending().await };
    let period = Duration::from_secs(options.backup_interval_s.max(1));
    let (backup_dir, now) = (directory.clone(), member.unix_ms());
    let age = tokio::task::spawn_blocking(move || age_of_newest(&backup_dir, now)).await.ok().flatten();
    // Schedule the first backup relative to the newest existing one. Otherwise a member that always restarts
    // within the backup interval would never take a backup.
    let left = age.map_or(Duration::ZERO, |age| period.saturating_sub(age));
    let mut ticks = interval_at(Instant::now() + left.max(period.min(FIRST_AFTER)), period);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let plan = Plan {
        directory,
        scratch: scratch(&options.data_dir),
        retention: options.backup_retention,
        free_bytes_min: options.free_bytes_min,
    };
    loop {
        ticks.tick().await;
        // A replacement member would otherwise prune its predecessor's backups in favor of empty ones.
        if let Err(error) = member.maintenance().catch_up().await {
            tracing::error!(directory = %plan.directory.display(), %error, "backup failed");
            ticks.reset_after(period.min(FIRST_AFTER));
            continue;
        }
        let (plan, machine, origin) = (plan.clone(), member.machine().clone(), member.maintenance().origin());
        let started = Instant::now();
        let directory = plan.directory.clone();
        match tokio::task::spawn_blocking(move || plan.create_backup(&machine, origin)).await {
            Ok(Ok(backup)) => tracing::info!(
                name = backup.name,
                revision = backup.revision,
                bytes = backup.bytes,
                bytes_new = backup.bytes_new,
                removed = backup.removed,
                took_ms = started.elapsed().as_millis(),
                "backup created"
            ),
            Ok(Err(error)) => {
                let error = &error as &dyn std::error::Error;
                tracing::error!(directory = %directory.display(), error, "backup failed");
            }
            Err(error) => tracing::error!(%error, "backup task terminated unexpectedly"),
        }
    }
}

fn age_of_newest(directory: &Path, now_unix_ms: u64) -> Option<Duration> {
    let directory = Directory::open(directory).ok()?;
    let newest = directory.manifest(directory.names().ok()?.last()?).ok()?;
    Some(Duration::from_millis(now_unix_ms.saturating_sub(newest.made_unix_ms)))
}

impl Plan {
    fn create_backup(&self, machine: &Machine, origin: Origin) -> Result<BackupSummary, BackupError> {
        let directory = Directory::open(&self.directory)?;
        // Also prune before writing, because old backups may occupy the space that the new backup needs.
        let removed = directory.retain(self.retention, origin.made_unix_ms).unwrap_or_else(|error| {
            tracing::warn!(error = &error as &dyn std::error::Error, "old backups could not be removed");
            0
        });
        let mut backup =
            directory.back_up(machine, origin, &self.scratch, |bytes| self.check_space(bytes))?;
        backup.removed = removed + directory.retain(self.retention, origin.made_unix_ms)?;
        Ok(backup)
    }

    /// Fails if the backup would fill the disk.
    fn check_space(&self, bytes: u64) -> Result<(), BackupError> {
        let looking = BackupError::file("check the free space of", &self.directory);
        let free = RealDisk.free_bytes(&self.directory).map_err(looking)?;
        if free < bytes.saturating_add(self.free_bytes_min) {
            return Err(BackupError::Refused(format!(
                "{} has {free} bytes free: {bytes} for the backup would leave fewer than {}",
                self.directory.display(),
                self.free_bytes_min
            )));
        }
        Ok(())
    }
}
