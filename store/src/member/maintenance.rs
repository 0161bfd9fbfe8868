//! Snapshots and hashes of the state, and removing compacted revisions at once. Alarms are in
//! [`alarms`](super::alarms).

use std::sync::Arc;

use bytes::Bytes;
use store_client::{Error, Revision};
use tokio::sync::{Semaphore, mpsc};

use super::Handle;
use crate::backup::{self, etcd, export};
use crate::data_dir::Identity;
use crate::engine::Reader;
use crate::limits::{IMAGE_PIECES_IN_FLIGHT, IMAGES_MAX};

/// What a member has for this part.
pub(super) struct State {
    /// The right to make a snapshot. Each keeps deleted files on the disk until it is done.
    snapshots: Arc<Semaphore>,
}

impl Default for State {
    fn default() -> Self {
        Self { snapshots: Arc::new(Semaphore::new(IMAGES_MAX)) }
    }
}

/// Some bytes of a snapshot, and how many follow; or why there are no more.
pub type SnapshotPiece = Result<(Bytes, u64), Error>;

/// Snapshots, hashes and alarms.
#[derive(Clone, Copy)]
pub struct Maintenance<'a> {
    pub(super) member: &'a Handle,
}

impl<'a> Maintenance<'a> {
    pub(super) fn of(member: &'a Handle) -> Self {
        Self { member }
    }

    /// Hash of everything that can be read at a revision (0 for the newest); equal on all members (S5). Returns the
    /// hash, the compacted revision and the revision that was hashed.
    pub async fn hash(self, revision: Revision) -> Result<(u32, Revision, Revision), Error> {
        let machine = self.member.machine().clone();
        let (hash, revisions) = self.member.run_read(move || machine.hash(revision)).await?;
        Ok((hash, Revision(revisions.compacted), Revision(revisions.current)))
    }

    /// A snapshot of this member's state as an [image](crate::backup::image). It is made while it is read; dropping the
    /// receiver ends it.
    pub fn image(self) -> Result<mpsc::Receiver<SnapshotPiece>, Error> {
        let origin = self.origin();
        self.snapshot(move |reader, sink| export::export(reader, origin, sink).map(drop))
    }

    /// A snapshot in the format of etcd, which etcdutl restores. It has no times of revisions, and etcd accepts only
    /// those passwords that were set in etcd.
    pub fn etcd_snapshot(self) -> Result<mpsc::Receiver<SnapshotPiece>, Error> {
        self.snapshot(etcd::write::write)
    }

    fn snapshot(
        self,
        write: impl FnOnce(&dyn Reader, &mut export::Sink<'_>) -> Result<(), backup::Error> + Send + 'static,
    ) -> Result<mpsc::Receiver<SnapshotPiece>, Error> {
        self.member.check_running()?;
        let member = self.member.clone();
        let permit = member.shared.maintenance.snapshots.clone().try_acquire_owned().map_err(|_| {
            Error::Unavailable(format!(
                "{IMAGES_MAX} images of {} are being made already",
                member.member_id()
            ))
        })?;
        let (pieces, receiver) = mpsc::channel(IMAGE_PIECES_IN_FLIGHT);
        tokio::task::spawn_blocking(move || {
            let _until_it_ends = permit;
            let mut sink = |bytes, left| member.send_or_give_up(&pieces, Ok((bytes, left)));
            if let Err(error) = write(member.machine().engine().reader().as_ref(), &mut sink) {
                let told = match error {
                    backup::Error::State(error) => member.stop_unreadable(error),
                    other => Error::Internal(other.to_string()),
                };
                // It does not matter if nobody reads any more.
                let _nobody_reads = member.send_or_give_up(&pieces, Err(told));
            }
        });
        Ok(receiver)
    }

    /// What a snapshot or backup says about where it comes from.
    pub(crate) fn origin(self) -> export::Origin {
        let Identity { id, cluster_id } = self.member.identity();
        export::Origin { cluster_id, member_id: id.0, made_unix_ms: self.member.unix_ms() }
    }

    /// Removes the revisions that are compacted up to this one from the disk of this member, although they are still
    /// within the window of [history](crate::history). Returns once they are gone.
    pub async fn remove_compacted(self, revision: Revision) -> Result<(), Error> {
        self.member.until_stopped(self.member.machine().gc().collect(revision.0)).await
    }
}
