//! Unpublishes the volumes of terminated pods. Safe to repeat, including after an agent restart.

use std::{fs, io, path::Path, sync::Arc};

use futures::future::join_all;

use super::{
    Error, key,
    record::{self, Record},
    volume::{Lifecycle, Mode},
};
use crate::{
    shared::Shared,
    volume::{ignore_missing, persistent},
};

/// Tears down all CSI volumes of a pod, whose containers must have stopped and whose `subPath` mounts must be
/// gone.
pub async fn all(shared: &Arc<Shared>, pod_uid: &str) -> Result<(), Error> {
    let records = record::of_pod(shared.csi.layout(), pod_uid);
    let records = records.map_err(|e| Error::ListRecords(pod_uid.to_owned(), e))?;
    let outcomes = join_all(records.into_iter().map(|record| async move {
        let outcome = unmount_volume(shared, pod_uid, &record).await;
        outcome.map_err(|why| Error::TearDown(record.name, Box::new(why)))
    }));
    outcomes.await.into_iter().collect()
}

async fn unmount_volume(shared: &Shared, pod_uid: &str, record: &Record) -> Result<(), Error> {
    let (layout, volume) = (shared.csi.layout(), record.volume());
    let target = layout.target(pod_uid, &volume);
    // This ends the volume's maintenance, which would otherwise undo a slow or failed call.
    persistent::unlink(&shared.options.pod_dir(pod_uid), &target)?;
    // A pod that has nothing to unpublish must not wait for the calls of other pods.
    let _turn = if record.is_asked { Some(shared.csi.turns.lock(key(&volume)).await) } else { None };
    let device = shared.csi.published.lock().remove(&target).and_then(|published| published.device);
    if let Some(device) = device {
        // The last close of a device waits for its writes.
        tokio::task::spawn_blocking(move || drop(device)).await?;
    }
    if record.is_asked {
        let driver = shared.csi.find(&volume.driver)?;
        driver.unpublish(&volume.handle, layout.kubelet_path(&target)).await?;
        remove(shared, &target).await?;
        shared.csi.unconfirmed.lock().remove(&target);
        // Version 0.1.0 staged volumes without a staging record.
        if volume.lifecycle == Lifecycle::Persistent
            && !record::exists(&layout.staging_record(&volume))
            && !is_absent(&layout.staging(&volume)).await?
        {
            record.save_in(&layout.staging_record(&volume)).map_err(Error::SaveRecord)?;
        }
    }
    shared.csi.tokens.lock().remove(&target);
    if volume.mode == Mode::Block {
        // Remove the per-volume directory. This fails harmlessly if other pods still use it.
        drop(target.parent().map(fs::remove_dir));
        ignore_missing(fs::remove_file(layout.device_link(pod_uid, &volume)))?;
    }
    // Remove the record last, so that teardown is retried after a crash.
    record.remove(layout, pod_uid)?;
    shared.csi.released.notify_one();
    // The control plane waits for a volume to leave the Node's `volumesInUse` before detaching it.
    shared.csi.changed.notify_one();
    let is_last = |all: Vec<(String, Record)>| !all.iter().any(|(_, other)| other.is_same_volume(record));
    if volume.lifecycle == Lifecycle::Persistent && shared.csi.records().await.is_ok_and(is_last) {
        shared.csi.expansions.lock().remove(&key(&volume));
    }
    Ok(())
}

/// Whether `path` certainly does not exist. Uses a blocking thread, because a mount can hang.
pub(super) async fn is_absent(path: &Path) -> Result<bool, Error> {
    let path = path.to_owned();
    let found = tokio::task::spawn_blocking(move || fs::symlink_metadata(path).map(drop)).await?;
    Ok(found.is_err_and(|error| error.kind() == io::ErrorKind::NotFound))
}

/// Removes an unmounted mount point. Never removes data.
pub(super) async fn remove(shared: &Shared, path: &Path) -> Result<(), Error> {
    let (kernel, path) = (Arc::clone(&shared.kernel), path.to_owned());
    let remove = move || {
        if kernel.is_mount_point(&path)? {
            return Err(io::Error::other("still mounted"));
        }
        let is_dir = fs::symlink_metadata(&path).is_ok_and(|meta| meta.is_dir());
        ignore_missing(if is_dir { fs::remove_dir(&path) } else { fs::remove_file(&path) })
    };
    tokio::task::spawn_blocking(remove).await?.map_err(Error::RemoveDir)
}
