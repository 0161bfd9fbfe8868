//! Backups, snapshots, moves and recovery of local volumes.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! ```text
//!   timer, VolumeSnapshot, taint ──► schedule ──► VolumeOperation ◄── kontiki volume, kubectl
//!                                                       │
//!   BackupLocation, VolumeBackup ◄── location ◄──── operation ──► VolumeTask ──► node agent ──► restic
//!                                       │ catalog, checks, retention                              │ REST
//!                                       └──────────► LOCATION/volumes/NAME/ ◄──────────────── API server
//! ```
//!
//! Each volume has its own restic repository and [password](operations::backup::Key::volume_password).
//!
//! 1. A volume switches to a new copy in one update of its PersistentVolume, after that copy is complete. An
//!    earlier failure leaves the old copy in use.
//! 2. A node can access a volume's restic repository only while it has a VolumeTask for that repository, and
//!    cannot delete or overwrite a backup. It is trusted with the contents of the backups that it adds, but
//!    those do not influence retention, and a prune never keeps a false copy of earlier data.
//! 3. Only snapshots in the repository's catalog are restored. The catalog also records which copy of the
//!    volume is valid, so a cluster that was restored to an older state can be corrected.
//!
//! The repository of a deleted volume is never removed.

pub mod admin;
mod catalog;
mod controller;
mod endpoint;
mod error;
mod location;
mod metrics;
mod objects;
mod operation;
mod placement;
mod policy;
mod quota;
mod repositories;
pub mod resources;
mod schedule;
mod snapshots;
mod storage;
mod summary;
mod tasks;
#[cfg(test)]
mod tests;
mod users;

use std::{sync::Arc, time::Duration};

pub use catalog::{Backup, Catalog};
pub use controller::Controller;
pub use error::Error;
pub use location::{CHECK_PERIOD, SAMPLE_PERIOD_S};
pub use operation::mark_restored;
use operations::{ServerOptions, backup};
pub use placement::Placement;
pub use repositories::{Files, Probe, Repositories};
pub use summary::{Report, Summary, list};

/// The backup interval used if neither the claim nor the StorageClass sets one.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(15 * 60);

/// Serves the repositories and the backup age metric. Returns the plugin, and an endless task that every server
/// must run. Unless the administrator has configured a location, only the claims of classes that set an interval
/// get scheduled backups.
pub fn serve(
    api: &apiserver::Handle,
    options: &backup::Options,
    server: &ServerOptions,
    placement: Arc<dyn Placement>,
    has_location: bool,
) -> (Controller, futures::future::BoxFuture<'static, ()>) {
    let ServerOptions { name, data_dir, pki_dir, .. } = server.clone();
    let server = storage::Server { name, data_dir, pki_dir, has_location };
    let storage = Arc::new(storage::Storage::new(options.clone(), server));
    let (access, quotas) = (api.access(), quota::Quotas::default());
    api.add_report(Arc::new(metrics::BackupAges(access.registry().clone())));
    access.serve(
        "volumes",
        Arc::new(endpoint::Endpoint { access: access.clone(), storage: storage.clone(), quotas }),
    );
    let interval = if has_location { DEFAULT_INTERVAL } else { Duration::ZERO };
    let controller = Controller::new(storage.clone(), placement, interval);
    let awaiting = storage.clone().await_share(access.registry().clone());
    let task = async move {
        futures::future::join(awaiting, storage.maintain()).await;
    };
    (controller, Box::pin(task))
}
