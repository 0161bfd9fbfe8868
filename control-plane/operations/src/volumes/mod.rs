//! Backups, snapshots, moves and recovery of local volumes.
//!
//! ```text
//!   request, schedule, VolumeSnapshot, taint ──► Controller ──► VolumeTask ──► node agent ──► restic
//!                                                    │ catalog, retention                       │ REST protocol
//!                                                    └──────► LOCATION/volumes/NAME/ ◄──── API server
//! ```
//!
//! Each volume has its own restic repository and [password](crate::backup::Key::volume_password).
//!
//! 1. A volume switches to a new copy in one update of its PersistentVolume, after that copy is complete. An
//!    earlier failure leaves the old copy in use.
//! 2. A node can access a volume's restic repository only while it has a VolumeTask for that repository, and
//!    cannot delete or overwrite a backup.
//! 3. Only snapshots in the repository's catalog are restored. The catalog also records which copy of the
//!    volume is valid, so a cluster that was restored to an older state can be corrected.
//!
//! The repository of a deleted volume is never removed.

pub mod admin;
mod controller;
mod endpoint;
mod error;
mod metrics;
mod plan;
mod repositories;
mod snapshots;
mod steps;
mod storage;
mod summary;
mod tasks;
#[cfg(test)]
mod tests;

use std::{path::Path, sync::Arc, time::Duration};

pub use controller::Controller;
pub use error::Error;
pub use repositories::Repositories;
pub use summary::{Summary, list};

use crate::backup;

/// The backup interval used if neither the claim nor the StorageClass sets one.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(15 * 60);

/// Serves the repositories and the backup age metric, and returns the plugin for the caller to run. If
/// `is_scheduled` is false, only the claims of classes that set an interval get scheduled backups.
pub fn serve(
    api: &apiserver::Handle,
    options: &backup::Options,
    pki_dir: &Path,
    is_scheduled: bool,
) -> Controller {
    let storage = Arc::new(storage::Storage::new(options.clone(), pki_dir.to_owned()));
    let access = api.access();
    api.add_report(Arc::new(metrics::BackupAges(access.registry().clone())));
    access
        .serve("volumes", Arc::new(endpoint::Endpoint { access: access.clone(), storage: storage.clone() }));
    Controller::new(storage, if is_scheduled { DEFAULT_INTERVAL } else { Duration::ZERO })
}
