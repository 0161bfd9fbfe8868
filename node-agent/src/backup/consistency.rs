//! Point-in-time consistency of snapshots.
//!
//! With reflink support, pods are frozen while the volume is cloned, and restic reads the clone. Otherwise, a
//! warm-up pass uploads the data while the pods run. The pods are then frozen for a second pass that reads
//! the changed files.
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

/// Safety margin for comparisons with a snapshot's time. It allows for the one-second resolution of
/// timestamps, and for the last pass's snapshot time being set to one second after that of its warm-up pass.
pub(super) const SLACK: Duration = Duration::from_secs(3);

/// Returns the ID of the new snapshot, which old versions of restic abbreviate.
pub(super) async fn back_up(session: &Session<'_>, mode: Mode) -> Result<String, Error> {
    let Transfer { path, writers, .. } = session.transfer;
    // This snapshot time is used only with `Mode::Final`. That mode does not need to flush dirty pages first,
    // because no process has the files mapped.
    let mut time = Timestamp::now();
    let mut parent = session.latest().await?.filter(|parent| parent.time <= Timestamp::now() + SLACK);
    if mode == Mode::Consistent
        && on_files("test for reflinks", path, |path| Ok(snapshot::has_reflinks(path))).await?
    {
        match Box::pin(from_clone(session, parent.as_ref())).await {
            // Btrfs, for example, does not clone files that have copy-on-write disabled.
            Err(error @ Error::Command { command: "cp", .. }) => {
                warn!(error = chain(&error), "cannot clone a volume; backing it up in place");
            }
            outcome => return outcome,
        }
    }
    if mode != Mode::Final {
        let mut warm = warm_up(session, mode, parent.as_ref()).await?;
        // A long pass accumulates more changes, so warm up again to shorten the freeze.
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
        let began = Timestamp::now();
        let id = session.back_up(path, Pass::Exact, parent.as_ref(), time).await?;
        check_unchanged(session.transfer, began).await?;
        Ok::<_, Error>(id)
    };
    writers.quiesce(Box::pin(last_pass)).await
}

async fn warm_up(session: &Session<'_>, mode: Mode, parent: Option<&Snapshot>) -> Result<Snapshot, Error> {
    let (path, time) = (&session.transfer.path, Timestamp::now());
    on_files("sync the volume", path, snapshot::sync).await?;
    invalidate(path, parent).await?;
    // The baseline must be taken after `invalidate`. Otherwise, the delta would include every file modified
    // since `parent`.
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

/// Detects writers that were not frozen, such as a pod that has just started.
pub(super) async fn check_unchanged(transfer: &Transfer, since: Timestamp) -> Result<(), Error> {
    let is_changed =
        move |path: &Path| snapshot::any(path, |_, changed| since < changed && changed <= Timestamp::now());
    if !transfer.writers.may_write() && on_files("scan the volume", &transfer.path, is_changed).await? {
        return Err(Error::Modified);
    }
    Ok(())
}

/// Backs up a reflink clone of the volume. Cloning writes back all dirty pages, so any later write updates
/// the file's mtime.
async fn from_clone(session: &Session<'_>, parent: Option<&Snapshot>) -> Result<String, Error> {
    let Transfer { path, writers, epoch, .. } = session.transfer;
    let clone = snapshot::clone_path(path);
    on_files("remove an old clone", &clone, tree::remove).await?;
    on_files("sync the volume", path, snapshot::sync).await?;
    let parent = parent.filter(|parent| parent.tags.contains(&Pass::clone_tag(*epoch)));
    let since = parent.map_or(Timestamp::UNIX_EPOCH, |parent| parent.time - SLACK);
    let take = async {
        let time = Timestamp::now();
        session.clone_volume(&clone).await?;
        check_unchanged(session.transfer, time).await?;
        // The next write must fall into a later tick of the kernel's clock.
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
    on_files("remove the clone", &clone, tree::remove).await?;
    outcome
}
