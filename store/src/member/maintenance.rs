//! Snapshots, state hashes and physical compaction. Alarms are in [`alarms`](super::alarms).

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use store_client::{Error, KeyRange, KeyValue, Range, Revision};
use tokio::sync::{Semaphore, mpsc};

use super::Handle;
use crate::backup::{self, etcd, export, file, image::Format};
use crate::data_dir::Identity;
use crate::engine::{Blocking, Reader};
use crate::limits::{IMAGE_PIECES_IN_FLIGHT, IMAGES_MAX, IMAGES_WAITING_MAX};

/// The member's maintenance state.
pub(super) struct State {
    /// Limits concurrent snapshots, each of which pins deleted files until it finishes.
    snapshots: Arc<Semaphore>,
    /// Limits the snapshots that are running or waiting for their turn.
    admitted: Arc<Semaphore>,
}

impl Default for State {
    fn default() -> Self {
        Self {
            snapshots: Arc::new(Semaphore::new(IMAGES_MAX)),
            admitted: Arc::new(Semaphore::new(IMAGES_MAX + IMAGES_WAITING_MAX)),
        }
    }
}

/// A snapshot chunk with the number of bytes remaining, or the error that ended the stream.
pub type SnapshotPiece = Result<(Bytes, u64), Error>;

impl Handle {
    /// Writes a backup to the file `path`, like `kontiki snapshot save`, and returns its revision. An existing
    /// file is replaced only once the new one is verified and durable. [`Restore`](crate::Restore) reads it.
    ///
    /// The backup contains every write that was acknowledged before this call. A voter that cannot reach a
    /// quorum instead saves its own state after the read timeout, and logs a warning. Dropping the future may
    /// not cancel the backup.
    pub async fn backup(&self, path: impl AsRef<Path>) -> Result<Revision, backup::Error> {
        let (path, mut pieces) = (path.as_ref().to_owned(), self.maintenance().image().await?);
        let save = move || {
            let mut draft = file::Draft::create(&path)?;
            while let Some(piece) = pieces.blocking_recv() {
                draft.write(&piece?.0)?;
            }
            let header = file::verify(draft.temporary_path(), |_, _| Ok(()))?;
            draft.finish().map(|()| Revision(header.revision))
        };
        tokio::task::spawn_blocking(save).await?
    }
}

/// Maintenance operations: snapshots, hashes and alarms.
#[derive(Clone, Copy)]
pub struct Maintenance<'a> {
    pub(super) member: &'a Handle,
}

impl<'a> Maintenance<'a> {
    pub(super) fn of(member: &'a Handle) -> Self {
        Self { member }
    }

    /// Hashes all data readable at `revision` (0 for the latest). The hash is the same on all members
    /// (invariant S5). Returns the hash, the compacted revision and the hashed revision.
    pub async fn hash(self, revision: Revision) -> Result<(u32, Revision, Revision), Error> {
        let machine = self.member.machine().clone();
        let (hash, revisions) = self.member.run_read(move || machine.hash(revision)).await?;
        Ok((hash, Revision(revisions.compacted), Revision(revisions.current)))
    }

    /// Reads a key from this member's database, even if the member is not [ready](Handle::ready). Use it only
    /// to examine the member itself, because the database may be empty or outdated.
    pub async fn inspect(self, key: Bytes) -> Result<Option<KeyValue>, Error> {
        let (machine, caller) = (self.member.machine().clone(), self.member.caller().clone());
        let range = Range::new(KeyRange::Key(key));
        let read =
            self.member.run_large_read(move |taken| machine.range(&caller, &range, Blocking::Allowed, taken));
        Ok(read.await?.kvs.pop())
    }

    /// Catches up with the cluster, then streams this member's state as an [image](crate::backup::image).
    /// If other exports are running, the stream may have to wait for them. Dropping the receiver cancels the
    /// export.
    ///
    /// Recovery from the loss of quorum needs a snapshot, so a voter that cannot reach a quorum streams its
    /// own state after the read timeout. That state may be stale.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if the member did not catch up in time and is still joining or applying its
    /// log, or if too many snapshots are waiting.
    pub async fn image(self) -> Result<mpsc::Receiver<SnapshotPiece>, Error> {
        self.catch_up().await?;
        self.image_without_catching_up()
    }

    /// Like [`image`](Self::image), for callers that have already confirmed that this member is up to date. On
    /// a member that has just joined, the image is valid but empty.
    pub fn image_without_catching_up(self) -> Result<mpsc::Receiver<SnapshotPiece>, Error> {
        self.image_in(Format::at(self.member.level()))
    }

    /// Like [`image`](Self::image), for clients that cannot read compressed images.
    pub(crate) async fn plain_image(self) -> Result<mpsc::Receiver<SnapshotPiece>, Error> {
        self.catch_up().await?;
        self.image_in(Format::Plain)
    }

    fn image_in(self, format: Format) -> Result<mpsc::Receiver<SnapshotPiece>, Error> {
        let member = self.member.clone();
        self.snapshot(move |reader, sink| {
            export::export(reader, member.maintenance().origin(), format, sink).map(drop)
        })
    }

    /// Like [`image`](Self::image), but in etcd's format, which etcdutl can restore. It has no revision
    /// timestamps, and etcd accepts only passwords that were originally set in etcd.
    pub async fn etcd_snapshot(self) -> Result<mpsc::Receiver<SnapshotPiece>, Error> {
        self.catch_up().await?;
        self.snapshot(etcd::write::write)
    }

    /// Waits until this member has applied all acknowledged writes. Without a quorum, succeeds only on a
    /// voter that has applied its whole committed log.
    pub(crate) async fn catch_up(self) -> Result<(), Error> {
        let Err(error) = self.member.read_index().await else { return Ok(()) };
        self.member.check_running()?;
        let status = self.member.raft().status();
        let is_voter = status.members.get(&status.id).is_some_and(|(_, voter)| *voter);
        if !is_voter || status.applied.0 == 0 || status.applied < status.committed {
            return Err(Error::Unavailable(format!(
                "member {} has not caught up with the cluster; retry, or take the snapshot from another member",
                status.id
            )));
        }
        tracing::warn!(%error, "cannot confirm that this member is up to date; the snapshot may be stale");
        Ok(())
    }

    fn snapshot(
        self,
        write: impl FnOnce(&dyn Reader, &mut export::Sink<'_>) -> Result<(), backup::Error> + Send + 'static,
    ) -> Result<mpsc::Receiver<SnapshotPiece>, Error> {
        self.member.check_running()?;
        let member = self.member.clone();
        let admitted = member.shared.maintenance.admitted.clone().try_acquire_owned().map_err(|_| {
            Error::Unavailable(format!(
                "too many snapshots of {} are already in progress",
                member.member_id()
            ))
        })?;
        let (pieces, receiver) = mpsc::channel(IMAGE_PIECES_IN_FLIGHT);
        let export = move |member: Handle, pieces, turn| {
            let _permits = (admitted, turn);
            let mut sink = |bytes, left| member.send_or_give_up(&pieces, Ok((bytes, left)));
            if let Err(error) = write(member.machine().engine().reader().as_ref(), &mut sink) {
                let client_error = match error {
                    backup::Error::State(error) => member.stop_unreadable(error),
                    other => Error::Internal(other.to_string()),
                };
                // Ignore a closed receiver.
                let _receiver_closed = member.send_or_give_up(&pieces, Err(client_error));
            }
        };
        // Start before the caller does, which could otherwise wait for pieces on the last blocking thread.
        if let Ok(turn) = member.shared.maintenance.snapshots.clone().try_acquire_owned() {
            tokio::task::spawn_blocking(move || export(member, pieces, Ok(turn)));
            return Ok(receiver);
        }
        tasks::detach_on(&self.member.shared.runtime, "snapshot", async move {
            let turn = tokio::select! {
                biased;
                () = pieces.closed() => return,
                turn = member.until_stopped(member.shared.maintenance.snapshots.clone().acquire_owned()) => turn,
            };
            match turn {
                Ok(turn) => drop(tokio::task::spawn_blocking(move || export(member, pieces, turn))),
                Err(stopped) => drop(pieces.send(Err(stopped)).await),
            }
        });
        Ok(receiver)
    }

    /// Returns the source metadata for a snapshot or backup.
    pub(crate) fn origin(self) -> export::Origin {
        let Identity { id, cluster_id } = self.member.identity();
        export::Origin { cluster_id, member_id: id.0, made_unix_ms: self.member.unix_ms() }
    }

    /// Removes compacted revisions up to `revision` from this member's disk, even within the
    /// [history](crate::history) window, and waits for completion.
    pub async fn remove_compacted(self, revision: Revision) -> Result<(), Error> {
        self.member.until_stopped(self.member.machine().gc().collect(revision.0)).await
    }
}
