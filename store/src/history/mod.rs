//! Reads the store as it was at a revision or at a time, compares two moments, and brings back deleted keys.
//!
//! Every revision can be read here until the window of history is over. That holds also for revisions that clients have
//! compacted, and that etcd's API therefore refuses: Kubernetes compacts what is older than five minutes. Revisions are
//! removed sooner if the disk becomes full, or if a client compacts with `physical`. Keys with a rule of
//! [retention](crate::Options::history_retention) are kept longer, and a range can be read as far back as all its keys.
//!
//! The leader records once a second which revision is the newest (less often with a very long window), see
//! [`times`](crate::mvcc::times). These records are replicated, so each member can answer for any time within the
//! window. The state "at a time" is the one at that time or up to a second before. If the clock of the leader jumps
//! by more than the window, ahead or back, history is removed too early; nothing else depends on clocks.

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
pub use time::Moment;
pub use undelete::{Undelete, Undeleted};

/// What differs between two revisions, as it is found.
#[derive(Debug)]
pub struct Diff {
    /// The revision on the one side.
    pub from: Revision,
    /// The revision on the other.
    pub to: Revision,
    /// Differences in key order; ends after an error.
    pub pieces: mpsc::Receiver<Result<Vec<Difference>, Refusal>>,
}

/// The past of the store, and bringing it back.
#[derive(Clone, Copy)]
pub struct History<'a> {
    member: &'a Handle,
}

impl Handle {
    /// The past of the store, and bringing it back.
    pub fn history(&self) -> History<'_> {
        History { member: self }
    }
}

impl History<'_> {
    /// The revision that was the newest at a time, given in milliseconds since 1970 UTC, and when that was recorded.
    pub async fn revision_at(self, unix_ms: u64) -> Result<RevisionTime, Error> {
        let oldest = self.member.machine().oldest_of(&KeyRange::From(bytes::Bytes::new()));
        self.revision_since(unix_ms, oldest.any).await
    }

    /// The same, unless that is before `oldest`.
    async fn revision_since(self, unix_ms: u64, oldest: Revision) -> Result<RevisionTime, Error> {
        self.member.read_index().await?;
        let now = self.member.unix_ms();
        if unix_ms >= now {
            return Ok(RevisionTime { unix_ms: now, revision: self.member.revision().0 });
        }
        let machine = self.member.machine().clone();
        let found = self.member.run_read(move || Ok(machine.revision_at_time(unix_ms, oldest.0)?)).await?;
        found.map_err(|oldest| Error::Before { asked_unix_ms: unix_ms, oldest })
    }

    /// The revision of a moment. It may be one that cannot be read any more.
    async fn resolve(self, keys: &KeyRange, moment: Moment) -> Result<Revision, Error> {
        match moment {
            Moment::Revision(0) => Ok(self.member.read_revision().await?),
            Moment::Revision(revision) => Ok(Revision(revision)),
            Moment::UnixMs(time) => {
                let oldest = self.member.machine().oldest_of(keys).all;
                Ok(Revision(self.revision_since(time, oldest).await?.revision))
            }
        }
    }

    /// Reads a range as it was at a moment.
    pub async fn range(self, range: Range, moment: Moment) -> Result<RangeResult, Error> {
        let revision = self.resolve(&range.keys, moment).await?;
        let range = Range { revision, ..range };
        validate::range(&range)?;
        self.member.read_index().await?;
        Ok(retry_if_auth_changes!(self.member, |member| {
            let (machine, caller, range) = (member.machine().clone(), member.caller().clone(), range.clone());
            member.run_large_read(move |taken| machine.past_range(&caller, &range, taken)).await
        })?)
    }

    /// Compares a range at two moments. The differences are found as they are read; dropping them ends the work.
    pub async fn diff(self, keys: KeyRange, from: Moment, to: Moment) -> Result<Diff, Error> {
        validate::keys(&keys)?;
        let (from, to) = (self.resolve(&keys, from).await?, self.resolve(&keys, to).await?);
        self.member.read_index().await?;
        let permit = self
            .member
            .permit_diff()
            .ok_or_else(|| Refusal::Unavailable(format!("{DIFFS_MAX} comparisons are under way already")))?;
        let machine = self.member.machine().clone();
        self.member.auth().check_keys(&keys, Access::Read).await?;
        // These are checked again below. Here the caller sees the error at once, and not in place of the first piece.
        machine.check_past(&keys, from)?;
        machine.check_past(&keys, to)?;
        let (sender, pieces) = mpsc::channel(DIFF_PIECES_IN_FLIGHT);
        let member = self.member.clone();
        tokio::task::spawn_blocking(move || {
            let _until_it_ends = permit;
            let mut batcher =
                Batcher { member: &member, keys: &keys, sender: &sender, piece: Vec::new(), bytes: 0 };
            let result = machine.diff(&keys, from, to, &mut |difference| batcher.push(difference));
            match result.map_err(|failure| member.read_error(failure)) {
                Ok(()) => drop(batcher.flush()),
                // It does not matter if nobody reads any more.
                Err(error) => {
                    let _nobody_reads = member.send_or_give_up(&sender, Err(error));
                }
            }
        });
        Ok(Diff { from, to, pieces })
    }
}

/// Sends differences in pieces of bounded size.
struct Batcher<'a> {
    member: &'a Handle,
    keys: &'a KeyRange,
    sender: &'a mpsc::Sender<Piece>,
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
        // The caller may have lost the right to read these keys while they were read.
        if let Err(denied) = self.member.auth().check_keys_once(self.keys, Access::Read) {
            let _nobody_reads = self.member.send_or_give_up(self.sender, Err(denied));
            return ControlFlow::Break(());
        }
        if piece.is_empty() || self.member.send_or_give_up(self.sender, Ok(piece)).is_continue() {
            return ControlFlow::Continue(());
        }
        ControlFlow::Break(())
    }
}

type Piece = Result<Vec<Difference>, Refusal>;
