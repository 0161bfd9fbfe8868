//! Point-in-time consistency of snapshots.
//!
//! With reflink support, pods are frozen while the volume is cloned, and restic reads the clone. A busy
//! volume of moderate size is copied in the same way without reflinks. Otherwise, a warm-up pass uploads the
//! data while the pods run. The pods are then frozen for a second pass that reads the changed files.
//!
//! restic skips files whose timestamps match the parent snapshot. However, a write leaves timestamps
//! unchanged if it occurs in the same clock tick as the previous write, or targets an already dirty
//! memory-mapped page. Each snapshot therefore records a time at which all pages had been written back, and
//! the next pass reads every file modified since shortly before that time.

use std::{io, path::Path, time::Duration};

use client::{error::chain, volume_tasks::Mode};
use jiff::Timestamp;
use tracing::warn;

use super::{
    Error, Transfer,
    restic::{Pass, Session, Snapshot, on_files},
};
use crate::{
    limits,
    sys::{snapshot, tree},
};

/// Safety margin for comparing file timestamps with a snapshot's time. Snapshot times have a resolution of
/// one second, and the snapshot of the final backup pass is dated one second after that of the preceding
/// warm-up pass.
pub(super) const SLACK: Duration = Duration::from_secs(3);

/// Backs up a volume and returns the new snapshot's ID, which old versions of restic abbreviate.
pub(super) async fn back_up(session: &Session<'_>, mode: Mode) -> Result<String, Error> {
    let Transfer { path, writers, .. } = session.transfer;
    // This snapshot time is used only with `Mode::Final`. That mode does not need to flush dirty pages first,
    // because no process has the files mapped.
    let mut time = Timestamp::now();
    let mut parent = session.latest().await?.filter(|parent| parent.time <= Timestamp::now() + SLACK);
    if mode == Mode::Consistent {
        remove_clone(path).await?;
    }
    let freezes = !writers.may_write();
    let probe = move |path: &Path| {
        let has_reflinks = snapshot::has_reflinks(path);
        Ok((has_reflinks || (freezes && should_copy(path))).then_some(has_reflinks))
    };
    if mode == Mode::Consistent
        && let Some(has_reflinks) = on_files("examine the volume", path, probe).await?
    {
        match Box::pin(from_clone(session, parent.as_ref(), has_reflinks)).await {
            // Copying can fail: Btrfs does not clone files that have copy-on-write disabled, and a slow disk
            // may exceed the freeze timeout.
            Err(error @ (Error::Command { command: "cp", .. } | Error::FreezeTimeout { .. })) => {
                warn!(error = chain(&error), "cannot clone a volume; backing it up in place");
            }
            outcome => return outcome,
        }
    }
    if mode != Mode::Final {
        let mut warm = warm_up(session, mode, parent.as_ref()).await?;
        // Many files can change during a long warm-up pass, so run another one to shorten the final pass,
        // during which the pods are frozen.
        if warm.time + limits::FREEZE_TIMEOUT < Timestamp::now() {
            warm = warm_up(session, mode, Some(&warm)).await?;
        }
        if mode == Mode::Live {
            return Ok(warm.id);
        }
        time = warm.time + Duration::from_secs(1);
        parent = Some(warm);
    }
    let last_pass = async {
        invalidate(path, parent.as_ref()).await?;
        let started = Timestamp::now();
        let id = session.back_up(path, Pass::Exact, parent.as_ref(), time).await?;
        check_unchanged(session.transfer, started).await?;
        Ok::<_, Error>(id)
    };
    writers.quiesce(Box::pin(last_pass)).await
}

fn should_copy(path: &Path) -> bool {
    snapshot::usage(path, Timestamp::now() - limits::BACKUP_COPY_WINDOW).is_ok_and(is_worth_copying)
}

/// Removes the temporary copy of a volume, if there is one.
pub(super) async fn remove_clone(path: &Path) -> Result<(), Error> {
    on_files("remove the clone", &snapshot::clone_path(path), tree::remove).await
}

/// Whether backing up from a local copy of the volume would keep the pods frozen for less time, and still
/// leave enough free space to avoid eviction. Copying is at least four times as fast as restic, which would
/// reread every modified file.
pub(super) fn is_worth_copying(usage: snapshot::Usage) -> bool {
    limits::BACKUP_COPY_BYTES.contains(&usage.total)
        && usage.modified >= usage.total / 4
        && usage.available >= usage.capacity / 5 + usage.total * limits::VOLUME_TRANSFERS_MAX as u64
}

async fn warm_up(session: &Session<'_>, mode: Mode, parent: Option<&Snapshot>) -> Result<Snapshot, Error> {
    let (path, time) = (&session.transfer.path, Timestamp::now());
    on_files("sync the volume", path, snapshot::sync).await?;
    invalidate(path, parent).await?;
    // Hash the volume's blocks (the baseline) only after `invalidate`. Otherwise, the delta that completes
    // the volume move would include every file modified since `parent`.
    let id = if mode == Mode::Live {
        Box::pin(session.back_up_with_baseline(parent, time)).await?
    } else {
        session.back_up(path, Pass::WarmUp, parent, time).await?
    };
    Ok(Snapshot { id, time, tags: Vec::new() })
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

/// Backs up a temporary copy of the volume, which is made while the pods are frozen.
async fn from_clone(
    session: &Session<'_>,
    parent: Option<&Snapshot>,
    with_reflinks: bool,
) -> Result<String, Error> {
    let Transfer { path, writers, epoch, .. } = session.transfer;
    let clone = snapshot::clone_path(path);
    on_files("sync the volume", path, snapshot::sync).await?;
    // Use the parent snapshot only with reflinks. Reflinking writes back dirty pages, so any later write
    // updates the file's mtime. A plain copy gives no such guarantee, so restic must read every file.
    let parent = parent.filter(|parent| with_reflinks && parent.tags.contains(&Pass::clone_tag(*epoch)));
    let since = parent.map_or(Timestamp::UNIX_EPOCH, |parent| parent.time - SLACK);
    let take = async {
        let time = Timestamp::now();
        // The volume may have grown since it was measured, for example by a hook.
        if !with_reflinks && !on_files("measure the volume", path, |path| Ok(should_copy(path))).await? {
            return Err(Error::Command { command: "cp", output: "the disk usage has changed".to_owned() });
        }
        session.clone_volume(&clone, with_reflinks).await?;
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
    let outcome = match writers.quiesce(Box::pin(take)).await {
        Ok((time, is_backdated)) => {
            session.back_up(&clone, Pass::Clone, parent.filter(|_| !is_backdated), time).await
        }
        Err(error) => Err(error),
    };
    remove_clone(path).await?;
    outcome
}
