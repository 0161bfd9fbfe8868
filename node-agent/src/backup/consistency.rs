//! Makes a snapshot show a single point in time.
//!
//! With reflinks, the pods are frozen while the volume is cloned, and restic reads the clone. Otherwise a warm-up pass uploads the data
//! while they run, and they are frozen for a second pass that reads the files that have changed.
//!
//! restic skips files whose timestamps match the parent snapshot. But a write changes no timestamp if it falls into the same clock tick
//! as the previous one, or goes to a memory-mapped page that is already dirty. So a snapshot carries a time at which all pages were
//! written back, and the next pass reads every file that was modified since shortly before that time.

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

/// Covers timestamps with a resolution of one second, and the second by which a last pass is dated after its warm-up.
pub(super) const SLACK: Duration = Duration::from_secs(3);

/// Returns the ID of the new snapshot, which old versions of restic abbreviate.
pub(super) async fn back_up(session: &Session<'_>, mode: Mode) -> Result<String, Error> {
    let Transfer { path, writers, .. } = session.transfer;
    // This dates a final pass, which needs no sync because no process has the files mapped.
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
        // The longer a pass takes, the more it leaves for the next.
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
    // A baseline must follow `invalidate`, or the delta would include every file that was modified since `parent`.
    let id = if mode == Mode::Live {
        Box::pin(session.back_up_with_baseline(parent, time)).await?
    } else {
        session.back_up(path, Pass::WarmUp, parent, time).await?
    };
    Ok(Snapshot { id, time, tags: Vec::new() })
}

/// Makes restic read the files that may have changed without a trace since `parent`.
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

/// Cloning writes all pages back, so any later write changes its file's modification time.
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
        // In a clone, restic can only compare sizes and modification times. A rename or `cp -p` may preserve both.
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
