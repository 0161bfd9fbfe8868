//! Unstages the volumes that no pod on the node needs.
//!
//! Unstaging runs in the background, so a driver that fails to unstage a volume does not block the deletion of
//! its last pod. The volume stays in the Node's `volumesInUse`, and therefore attached, until it is unstaged.

use std::{collections::HashSet, fs, io, path::Path, sync::Arc};

use client::error::chain;
use futures::{StreamExt, stream::FuturesUnordered};
use tracing::warn;

use super::{
    Error,
    record::{self, Record},
    unmount,
    volume::{Mode, Volume},
};
use crate::{limits, shared::Shared, sys::tree};

/// Unstages unused volumes concurrently, including those left by an earlier agent. Never returns.
pub(super) async fn run(shared: &Shared) {
    let (mut running, mut busy) = (FuturesUnordered::new(), HashSet::new());
    loop {
        let found = unused(shared).await;
        let found = found.inspect_err(|error| warn!(%error, "cannot list the staged CSI volumes"));
        let has_failed = found.is_err();
        for record in found.unwrap_or_default() {
            let path = shared.csi.layout().staging(&record.volume());
            if busy.insert(path.clone()) {
                running.push(async move {
                    Box::pin(release(shared, &record)).await;
                    path
                });
            }
        }
        tokio::select! {
            () = shared.csi.released.notified() => {}
            Some(path) = running.next() => {
                busy.remove(&path);
            }
            () = tokio::time::sleep(limits::VOLUME_UPKEEP), if has_failed => {}
        }
    }
}

/// Removes the staging directory and the record of a volume that is not staged.
pub(super) async fn forget(shared: &Shared, volume: &Volume) -> Result<(), Error> {
    let staging = shared.csi.layout().staging(volume);
    if volume.mode == Mode::Block {
        // The directory holds none of a block volume's data, and drivers leave their own files in it.
        let kernel = Arc::clone(&shared.kernel);
        let remove = move || {
            if kernel.mounts_below(&staging)?.is_empty() {
                tree::remove(&staging)
            } else {
                Err(io::Error::other("still mounted"))
            }
        };
        tokio::task::spawn_blocking(remove).await?.map_err(Error::RemoveDir)?;
    } else {
        unmount::remove(shared, &staging).await?;
    }
    let dir = shared.csi.layout().staging_record(volume);
    record::remove_file(&dir)?;
    // A directory that still holds a driver's files is harmless.
    drop(fs::remove_dir(&dir));
    if volume.mode == Mode::Block {
        drop(dir.parent().map(fs::remove_dir));
    }
    Ok(())
}

/// Returns the staged volumes that no pod uses or waits for.
async fn unused(shared: &Shared) -> io::Result<Vec<Record>> {
    let mut staged = shared.csi.staging_records().await?;
    if !staged.is_empty() {
        let wanted = shared.csi.records().await?;
        staged.retain(|record| !wanted.iter().any(|(_, other)| other.is_same_volume(record)));
    }
    Ok(staged)
}

/// Retries until the volume is unstaged or needed again.
async fn release(shared: &Shared, record: &Record) {
    let mut backoff = limits::UNSTAGE_RETRY.backoff();
    loop {
        let attempt = Box::pin(unstage(shared, record));
        let measured = shared.measurements.storage_operation("unmount_device", "kubernetes.io/csi", attempt);
        let Err(error) = measured.await else { break };
        warn!(volume = record.name, error = chain(&error), "cannot unstage a CSI volume");
        backoff.wait().await;
    }
    shared.csi.changed.notify_one();
}

async fn unstage(shared: &Shared, record: &Record) -> Result<(), Error> {
    let volume = record.volume();
    let driver = shared.csi.wait_for(&volume.driver).await?;
    let _turn = shared.csi.lock_volume(&volume).await;
    if !unused(shared).await?.contains(record) {
        return Ok(());
    }
    let staging = shared.csi.layout().staging(&volume);
    let table = tokio::fs::read("/proc/self/mountinfo").await.unwrap_or_default();
    if let Some(point) = foreign_mount(&String::from_utf8_lossy(&table), &staging) {
        return Err(Error::MountedElsewhere(point.to_owned()));
    }
    // A call that times out may still take effect, and the next pod would then get an empty directory.
    shared.csi.staged.lock().remove(&staging);
    shared.csi.unconfirmed.lock().remove(&staging);
    if driver.capabilities().await?.stage {
        driver.unstage(&volume.handle, shared.csi.layout().kubelet_path(&staging)).await?;
    }
    forget(shared, &volume).await
}

/// Returns another mount of the directory that is mounted at `staging`, which would break if the volume were
/// detached. The mounts of drivers and pods do not count, because several volumes may use the same file share.
fn foreign_mount<'a>(table: &'a str, staging: &Path) -> Option<&'a str> {
    // The table has canonical paths, so compare only the part that names the volume.
    let own = staging.strip_prefix(staging.ancestors().nth(3)?).ok()?;
    let mut mounts = table.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(2);
        Some(((fields.next()?, fields.next()?), fields.next()?))
    });
    let (source, _) = mounts.clone().find(|(_, point)| Path::new(point).ends_with(own))?;
    let is_ours = |point: &str| ["/plugins/", "/pods/"].iter().any(|part| point.contains(*part));
    mounts.find(|(other, point)| *other == source && !is_ours(point)).map(|(_, point)| point)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_foreign_mount_of_the_same_directory_delays_unstaging() {
        let staging = Path::new("/agent/plugins/csi/d/a/globalmount");
        for (other, expected) in [
            ("8:1 / /mnt", Some("/mnt")),
            ("8:2 / /mnt", None),
            ("8:1 /sub /mnt", None),
            ("8:1 / /kubelet/plugins/csi/d/b/globalmount", None),
        ] {
            let table = format!("2 1 8:1 / /kubelet/plugins/csi/d/a/globalmount rw\n3 1 {other} rw\n");
            assert_eq!(foreign_mount(&table, staging), expected, "{other}");
        }
    }
}
