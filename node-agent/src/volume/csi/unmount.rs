//! Unpublishes and unstages the volumes of terminated pods. Safe to repeat, including after an agent restart.

use std::{fs, path::Path, sync::Arc};

use super::{
    Error,
    driver::Driver,
    key,
    record::{self, Record},
    volume::{Lifecycle, Mode, Volume},
};
use crate::{shared::Shared, volume::ignore_missing};

/// Tears down all CSI volumes of a pod, whose containers must have stopped and whose `subPath` mounts must be
/// gone.
pub async fn all(shared: &Arc<Shared>, pod_uid: &str) -> Result<(), Error> {
    let layout = shared.csi.layout();
    let records = record::of_pod(layout, pod_uid);
    let records = records.map_err(|e| Error::ListRecords(pod_uid.to_owned(), e))?;
    if records.is_empty() {
        return Ok(());
    }
    let mut failed = None;
    for record in records {
        if let Err(why) = unmount_volume(shared, pod_uid, &record).await {
            failed.get_or_insert(Error::TearDown(record.name, Box::new(why)));
        }
    }
    // Update the Node's `volumesInUse`, because the control plane waits for a volume to leave that list
    // before detaching it.
    shared.csi.changed.notify_one();
    failed.map_or(Ok(()), Err)
}

async fn unmount_volume(shared: &Arc<Shared>, pod_uid: &str, record: &Record) -> Result<(), Error> {
    let volume = record.volume();
    let _turn = shared.csi.lock_volume(&volume).await;
    if record.is_asked {
        let driver = shared.csi.find(&volume.driver)?;
        let target = shared.csi.layout().target(pod_uid, &volume);
        let kubelet_path = shared.csi.layout().kubelet_path(&target);
        driver.unpublish(&volume.handle, kubelet_path).await?;
        remove(shared, &target).await?;
        if volume.mode == Mode::Block {
            // Remove the per-volume directory. This fails harmlessly if other pods still use it.
            drop(target.parent().map(fs::remove_dir));
        }
        if volume.lifecycle == Lifecycle::Persistent && !is_used_elsewhere(shared, pod_uid, record)? {
            unstage(shared, &driver, &volume).await.map_err(|why| Error::Unstage(Box::new(why)))?;
        }
    }
    // Remove the record last, so that teardown is retried after a crash.
    Ok(record.remove(shared.csi.layout(), pod_uid)?)
}

fn is_used_elsewhere(shared: &Shared, pod_uid: &str, record: &Record) -> Result<bool, Error> {
    let all = record::all(shared.csi.layout(), &shared.options.pods_dir())?;
    Ok(all.iter().any(|(uid, other)| uid != pod_uid && other.is_asked && other.is_same_volume(record)))
}

async fn unstage(shared: &Shared, driver: &Driver, volume: &Volume) -> Result<(), Error> {
    let staging = shared.csi.layout().staging(volume);
    if driver.capabilities().await?.stage {
        let kubelet_path = shared.csi.layout().kubelet_path(&staging);
        // A call that times out may still take effect, and the next pod would then get an empty directory.
        shared.csi.staged.lock().remove(&key(volume));
        driver.unstage(&volume.handle, kubelet_path).await?;
    }
    remove(shared, &staging).await?;
    // Remove the parent directory too. This fails harmlessly if it holds other volumes.
    drop(staging.parent().map(fs::remove_dir));
    Ok(())
}

/// Removes an unmounted mount point. Never removes data.
async fn remove(shared: &Shared, path: &Path) -> Result<(), Error> {
    let (kernel, path) = (Arc::clone(&shared.kernel), path.to_owned());
    let remove = move || {
        if kernel.is_mount_point(&path)? {
            return Err(std::io::Error::other("still mounted"));
        }
        let is_dir = fs::symlink_metadata(&path).is_ok_and(|meta| meta.is_dir());
        ignore_missing(if is_dir { fs::remove_dir(&path) } else { fs::remove_file(&path) })
    };
    tokio::task::spawn_blocking(remove).await?.map_err(Error::RemoveDir)
}
