//! Point-in-time consistency of snapshots.
//!
//! If the file system has reflinks, or if the volume is busy and a copy fits on the disk, the pods are frozen
//! while the volume is cloned, and restic reads the clone. Otherwise, restic reads the volume in place while
//! the pods run, and the pods are frozen while it rereads the files that have changed. The choice is made
//! before the freeze, so a backup freezes its pods at most once.
//!
//! restic skips files whose timestamps match the parent snapshot. However, a write leaves timestamps
//! unchanged if it occurs in the same clock tick as the previous write, or targets an already dirty
//! memory-mapped page. Each snapshot therefore records a time at which all pages had been written back, and
//! the next pass reads every file modified since shortly before that time.

use std::{io, path::Path, time::Duration};

use client::volume_tasks::Mode;
use jiff::Timestamp;
use tokio::{
    sync::SemaphorePermit,
    time::{Instant, timeout},
};

use super::{
    Error, Transfer,
    process::on_files,
    restic::{Pass, Session, Snapshot},
};
use crate::{
    limits,
    sys::{
        snapshot::{self, Usage},
        tree,
    },
};

/// Safety margin for comparing file timestamps with a snapshot's time. Snapshot times have a resolution of
/// one second, and the snapshot of the final backup pass is dated one second after that of the preceding
/// warm-up pass.
pub(super) const SLACK: Duration = Duration::from_secs(3);

/// Backs up a volume and returns the new snapshot's ID, which old versions of restic abbreviate.
pub(super) async fn back_up(session: &Session<'_>, mode: Mode) -> Result<String, Error> {
    let Transfer { path, reserve, .. } = session.transfer;
    let parent = session.latest().await?.filter(|parent| parent.time <= Timestamp::now() + SLACK);
    match mode {
        Mode::Live => {
            // Hash the blocks afterwards, or the delta would include every file modified since `parent`.
            let time = write_back(path, parent.as_ref()).await?;
            return Box::pin(session.back_up_with_baseline(parent.as_ref(), time)).await;
        }
        // No process has the files mapped, so dirty pages need not be written back first.
        Mode::Final => return last_pass(session, parent.as_ref(), Timestamp::now()).await,
        Mode::Consistent => remove_clone(path).await?,
    }
    let has_reflinks = on_files("examine the volume", path, |path| Ok(snapshot::has_reflinks(path))).await?;
    let copying = if has_reflinks { None } else { Box::pin(prepare_copy(session)).await? };
    if !(has_reflinks || copying.is_some()) || reserve.bytes_available(path) == 0 {
        drop(copying);
        return Box::pin(in_place(session, parent)).await;
    }
    // Even a clone with reflinks takes more space as the pods overwrite the original.
    let outcome = reserve.guard(path, Box::pin(from_clone(session, parent.as_ref(), copying))).await;
    remove_clone(path).await?;
    outcome
}

/// Removes the clone of a volume, if there is one.
pub(super) async fn remove_clone(path: &Path) -> Result<(), Error> {
    on_files("remove the clone", &snapshot::clone_path(path), tree::remove).await
}

/// Whether a clone without reflinks would shorten the freeze, and fits with room to grow. Copying is at least
/// four times as fast as restic, which would reread every modified file.
pub(super) fn is_worth_copying(usage: Usage, bytes_available: u64) -> bool {
    usage.modified >= (usage.allocated / 4).max(limits::BACKUP_COPY_BYTES_MIN)
        && bytes_available >= usage.allocated + usage.allocated / 10
}

/// Returns a permit to clone the volume without reflinks, or `None` if it is better read in place.
async fn prepare_copy<'a>(session: &Session<'a>) -> Result<Option<SemaphorePermit<'a>>, Error> {
    let Transfer { path, writers, reserve, .. } = session.transfer;
    let measure = |since| on_files("measure the volume", path, move |path| snapshot::usage(path, since));
    let usage = measure(Timestamp::now() - limits::BACKUP_COPY_WINDOW).await?;
    if writers.may_write() || snapshot::is_mount_point(path) || !is_worth_copying(usage, u64::MAX) {
        return Ok(None);
    }
    let permit = session.restic.copying.acquire().await.ok();
    if !is_worth_copying(usage, reserve.bytes_available(path)) {
        return Ok(None);
    }
    let Some(limit) = writers.freeze_timeout() else { return Ok(permit) };
    let started = Timestamp::now();
    match estimate_copy(session, usage.allocated).await? {
        needed if needed <= limit => Ok(permit),
        // restic would be even slower, unless the writes have stopped.
        needed if is_worth_copying(measure(started).await?, u64::MAX) => {
            Err(Error::TooSlow { needed, limit })
        }
        _ => Ok(None),
    }
}

/// Estimates the time to copy a volume of `bytes` from a short trial, during which the pods run.
async fn estimate_copy(session: &Session<'_>, bytes: u64) -> Result<Duration, Error> {
    let Transfer { path, reserve, .. } = session.transfer;
    on_files("sync the volume", path, snapshot::sync).await?;
    let started = Instant::now();
    // The trial fails if a pod deletes a file meanwhile, which does not matter.
    drop(timeout(limits::BACKUP_COPY_TRIAL, reserve.guard(path, Box::pin(session.clone_volume()))).await);
    let (elapsed, clone) = (started.elapsed(), snapshot::clone_path(path));
    let copied = on_files("measure the clone", &clone, |clone| Ok(tree::measure(clone).0)).await?;
    remove_clone(path).await?;
    // A trial that has met only small files says little about the large ones.
    let is_partial = elapsed >= limits::BACKUP_COPY_TRIAL && copied >= limits::BACKUP_COPY_BYTES_MIN;
    Ok(if is_partial { elapsed.mul_f64(bytes as f64 / copied as f64) } else { elapsed })
}

async fn in_place(session: &Session<'_>, parent: Option<Snapshot>) -> Result<String, Error> {
    let writers = &session.transfer.writers;
    let limit = writers.freeze_timeout().unwrap_or(Duration::MAX);
    let (mut warm, mut needed) = warm_up(session, parent.as_ref()).await?;
    // Many files can change during a long pass. Repeating it shortens the last pass, and predicts its length.
    for _ in 1..limits::BACKUP_WARM_UPS_MAX {
        if needed > limit.min(limits::FREEZE_TIMEOUT) {
            (warm, needed) = warm_up(session, Some(&warm)).await?;
        }
    }
    if needed > limit {
        return Err(Error::TooSlow { needed, limit });
    }
    writers.quiesce(Box::pin(last_pass(session, Some(&warm), warm.time + Duration::from_secs(1)))).await
}

/// Backs up the volume while the pods run. Also returns how long restic took.
async fn warm_up(session: &Session<'_>, parent: Option<&Snapshot>) -> Result<(Snapshot, Duration), Error> {
    let path = &session.transfer.path;
    let time = write_back(path, parent).await?;
    let started = Instant::now();
    let id = session.back_up(path, Pass::WarmUp, parent, time).await?;
    Ok((Snapshot { id, time, tags: Vec::new() }, started.elapsed()))
}

/// Prepares a volume that is in use for a pass, and returns the time of that pass's snapshot.
async fn write_back(path: &Path, parent: Option<&Snapshot>) -> Result<Timestamp, Error> {
    let time = Timestamp::now();
    on_files("sync the volume", path, snapshot::sync).await?;
    invalidate(path, parent).await?;
    Ok(time)
}

/// Backs up a volume that is frozen or unused.
async fn last_pass(
    session: &Session<'_>,
    parent: Option<&Snapshot>,
    time: Timestamp,
) -> Result<String, Error> {
    let path = &session.transfer.path;
    invalidate(path, parent).await?;
    let started = Timestamp::now();
    let id = session.back_up(path, Pass::Exact, parent, time).await?;
    check_unchanged(session.transfer, started).await?;
    Ok(id)
}

/// Forces restic to reread files that may have changed since `parent` without a timestamp update.
async fn invalidate(path: &Path, parent: Option<&Snapshot>) -> Result<(), Error> {
    let Some(since) = parent.map(|parent| parent.time - SLACK) else { return Ok(()) };
    on_files("mark recently modified files", path, move |path| snapshot::touch_modified(path, since)).await
}

/// Checks that the volume has not changed since `since`. This detects writers that were not frozen, such as a
/// pod that has just started.
pub(super) async fn check_unchanged(transfer: &Transfer, since: Timestamp) -> Result<(), Error> {
    let is_changed =
        move |path: &Path| snapshot::any(path, |_, changed| since < changed && changed <= Timestamp::now());
    if !transfer.writers.may_write() && on_files("scan the volume", &transfer.path, is_changed).await? {
        return Err(Error::Modified);
    }
    Ok(())
}

/// Backs up a clone that is made while the pods are frozen. A clone without reflinks needs `copying`.
async fn from_clone(
    session: &Session<'_>,
    parent: Option<&Snapshot>,
    copying: Option<SemaphorePermit<'_>>,
) -> Result<String, Error> {
    let Transfer { path, writers, epoch, .. } = session.transfer;
    let (clone, has_reflinks) = (snapshot::clone_path(path), copying.is_none());
    on_files("sync the volume", path, snapshot::sync).await?;
    // Use the parent snapshot only with reflinks. Reflinking writes back dirty pages, so any later write
    // updates the file's mtime. A plain copy gives no such guarantee, so restic must read every file.
    let parent = parent.filter(|parent| has_reflinks && parent.tags.contains(&Pass::clone_tag(*epoch)));
    let since = parent.map_or(Timestamp::UNIX_EPOCH, |parent| parent.time - SLACK);
    let take = async {
        let time = Timestamp::now();
        session.clone_volume().await?;
        drop(copying);
        check_unchanged(session.transfer, time).await?;
        // Wait for the kernel's clock to tick, so that the next write gets a newer timestamp.
        tokio::time::sleep(Duration::from_millis(20)).await;
        // In a clone, restic detects changes only by size and modification time, and a rename or `cp -p` may
        // preserve both. If any file has a recent ctime but an old mtime, back up without a parent snapshot.
        let scan = move |path: &Path| -> io::Result<bool> {
            snapshot::any(path, |modified, changed| changed >= since && modified < since)
        };
        Ok::<_, Error>((time, on_files("scan the volume", path, scan).await?))
    };
    let (time, is_backdated) = writers.quiesce(Box::pin(take)).await?;
    session.back_up(&clone, Pass::Clone { has_reflinks }, parent.filter(|_| !is_backdated), time).await
}
