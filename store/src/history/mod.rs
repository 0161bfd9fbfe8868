//! Reads the store at a past revision or time, diffs two points in time, and restores deleted keys.
//!
//! Every revision within the history window is readable here. This includes revisions that clients have
//! compacted and that the etcd API therefore rejects (Kubernetes compacts after five minutes). Revisions are
//! removed earlier if the disk fills up or a client compacts with `physical`. Keys with a
//! [retention](crate::Options::history_retention) rule are kept longer, and a range is readable as far back
//! as all of its keys are.
//!
//! The leader records the current revision once per second (less often with a very long window); see
//! [`times`](crate::mvcc::times). These records are replicated, so every member can resolve any time within
//! the window. The state returned for a time may be up to a second older. If the leader's clock jumps in
//! either direction by more than the window, history is removed too early. Nothing else depends on clocks.

mod error;
mod past;
pub mod time;
mod undelete;

use std::ops::ControlFlow;

use store_client::{Error as Refusal, KeyRange, Kv, Range, RangeResult, Revision, validate};
use tokio::sync::mpsc;

use crate::auth::authorization::Access;
use crate::limits::{DIFF_BYTES_PER_PIECE, DIFF_PIECES_IN_FLIGHT, DIFFS_MAX};
use crate::member::{Handle, retry_if_auth_changes};
use crate::mvcc::diff::Difference;
use crate::mvcc::times::RevisionTime;
pub use error::Error;
pub use time::PointInTime;
pub use undelete::{Undelete, Undeleted};

/// A stream of the differences between two revisions.
#[derive(Debug)]
pub struct Diff {
    /// The base revision.
    pub from: Revision,
    /// The revision compared against the base.
    pub to: Revision,
    /// Batches of differences in key order. The channel closes after an error.
    pub pieces: mpsc::Receiver<Result<Vec<Difference>, Refusal>>,
}

/// Historical reads and undelete.
#[derive(Clone, Copy)]
pub struct History<'a> {
    member: &'a Handle,
}

impl Handle {
    /// Returns the API for historical reads and undelete.
    #[doc(hidden)]
    pub fn history(&self) -> History<'_> {
        History { member: self }
    }
}

impl History<'_> {
    /// Returns the revision that was current at `unix_ms`, and the time at which it was recorded.
    pub async fn revision_at(self, unix_ms: u64) -> Result<RevisionTime, Error> {
        let oldest = self.member.machine().oldest_of(&KeyRange::From(bytes::Bytes::new()));
        self.revision_since(unix_ms, oldest.any).await
    }

    /// Like `revision_at`, but fails if the revision is older than `oldest`.
    async fn revision_since(self, unix_ms: u64, oldest: Revision) -> Result<RevisionTime, Error> {
        self.member.read_index().await?;
        let now = self.member.unix_ms();
        if unix_ms >= now {
            return Ok(RevisionTime { unix_ms: now, revision: self.member.revision().0 });
        }
        let machine = self.member.machine().clone();
        let found = self.member.run_read(move || Ok(machine.revision_at_time(unix_ms, oldest.0)?)).await?;
        found.map_err(|oldest| Error::Before { requested_unix_ms: unix_ms, oldest })
    }

    /// Resolves a point in time to a revision, which may no longer be readable.
    async fn resolve(self, keys: &KeyRange, moment: PointInTime) -> Result<Revision, Error> {
        match moment {
            PointInTime::Revision(0) => Ok(self.member.read_revision().await?),
            PointInTime::Revision(revision) => Ok(Revision(revision)),
            PointInTime::UnixMs(time) => {
                let oldest = self.member.machine().oldest_of(keys).all;
                Ok(Revision(self.revision_since(time, oldest).await?.revision))
            }
        }
    }

    /// Reads a range at a point in time.
    pub async fn range(self, range: Range, moment: PointInTime) -> Result<RangeResult, Error> {
        let revision = self.resolve(&range.keys, moment).await?;
        let range = range.configure(|it| it.revision = revision);
        validate::range(&range)?;
        self.member.read_index().await?;
        Ok(retry_if_auth_changes!(self.member, |member| {
            let (machine, caller, range) = (member.machine().clone(), member.caller().clone(), range.clone());
            member.run_large_read(move |taken| machine.past_range(&caller, &range, taken)).await
        })?)
    }

    /// Compares a range at two points in time. Differences are computed on demand, and dropping the stream
    /// cancels the work.
    pub async fn diff(self, keys: KeyRange, from: PointInTime, to: PointInTime) -> Result<Diff, Error> {
        validate::keys(&keys)?;
        let (from, to) = (self.resolve(&keys, from).await?, self.resolve(&keys, to).await?);
        self.member.read_index().await?;
        let permit = self
            .member
            .permit_diff()
            .ok_or_else(|| Refusal::Unavailable(format!("{DIFFS_MAX} diffs are already in progress")))?;
        let machine = self.member.machine().clone();
        self.member.auth().check_keys(&keys, Access::Read).await?;
        // The background scan also checks that both revisions are readable. Checking here returns the error
        // directly instead of through the stream.
        machine.check_past(&keys, from)?;
        machine.check_past(&keys, to)?;
        let (sender, pieces) = mpsc::channel(DIFF_PIECES_IN_FLIGHT);
        let member = self.member.clone();
        tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let mut batcher =
                Batcher { member: &member, keys: &keys, sender: &sender, piece: Vec::new(), bytes: 0 };
            let result = machine.diff(&keys, from, to, &mut |difference| batcher.push(difference));
            match result.map_err(|failure| member.read_error(failure)) {
                Ok(()) => drop(batcher.flush()),
                // Ignore a closed receiver.
                Err(error) => {
                    let _receiver_closed = member.send_or_give_up(&sender, Err(error));
                }
            }
        });
        Ok(Diff { from, to, pieces })
    }
}

/// Sends differences in batches of bounded size.
struct Batcher<'a> {
    member: &'a Handle,
    keys: &'a KeyRange,
    sender: &'a mpsc::Sender<DiffChunk>,
    piece: Vec<Difference>,
    bytes: usize,
}

impl Batcher<'_> {
    fn push(&mut self, difference: Difference) -> ControlFlow<()> {
        let sides = [&difference.before, &difference.after];
        self.bytes += sides.into_iter().flatten().map(|kv| kv.key.len() + kv.value.len() + 64).sum::<usize>();
        self.piece.push(difference);
        if self.bytes < DIFF_BYTES_PER_PIECE { ControlFlow::Continue(()) } else { self.flush() }
    }

    fn flush(&mut self) -> ControlFlow<()> {
        self.bytes = 0;
        let piece = std::mem::take(&mut self.piece);
        // The caller may have lost read permission during the scan.
        if let Err(denied) = self.member.auth().check_keys_once(self.keys, Access::Read) {
            let _receiver_closed = self.member.send_or_give_up(self.sender, Err(denied));
            return ControlFlow::Break(());
        }
        if piece.is_empty() || self.member.send_or_give_up(self.sender, Ok(piece)).is_continue() {
            return ControlFlow::Continue(());
        }
        ControlFlow::Break(())
    }
}

type DiffChunk = Result<Vec<Difference>, Refusal>;
