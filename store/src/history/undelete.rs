//! Restores deleted keys.
//!
//! ```text
//! check for newer keys (fail unless forced) ──► read old values in batches ──► write transactions, each guarded
//!                                                                              against concurrent changes
//! ```
//!
//! An undelete uses a single transaction if all keys fit in one. Keys are restored as new keys without their
//! old lease, which may have expired.

use std::ops::ControlFlow;

use bytes::Bytes;
use store_client::{Compare, KeyRange, KeyValue, Kv, Op, Revision, Txn, validate};
use tokio::sync::mpsc;

use super::{Error, History, PointInTime};
use crate::auth::authorization::Access;
use crate::limits::{UNDELETE_BYTES_PER_TXN, UNDELETE_EXAMPLES, UNDELETE_KEYS_PER_TXN};
use crate::machine::Machine;
use crate::mvcc::Failure;

/// An undelete request.
#[derive(Clone, Debug)]
pub struct Undelete {
    /// The key range to restore.
    pub keys: KeyRange,
    /// The point in time to restore. `None` restores each key to its value before deletion.
    pub at: Option<PointInTime>,
    /// Whether to overwrite newer values.
    pub force: bool,
}

/// The result of an undelete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Undeleted {
    /// The store's revision after the undelete.
    pub revision: Revision,
    /// The number of keys restored.
    pub keys: u64,
    /// The number of transactions used.
    pub transactions: u64,
}

/// A key and the old value to restore.
#[derive(Clone, Debug)]
struct KeyToRestore {
    key: Bytes,
    value: Bytes,
    /// The key's current mod revision, or 0 if it does not exist.
    now: i64,
}

impl History<'_> {
    /// Restores deleted keys, or restores keys to their values at a point in time.
    pub async fn undelete(self, request: Undelete) -> Result<Undeleted, Error> {
        validate::keys(&request.keys)?;
        let at = match request.at {
            Some(moment) => Some(self.resolve(&request.keys, moment).await?),
            None => None,
        };
        self.member.read_index().await?;
        self.member.auth().check_keys(&request.keys, Access::ReadWrite).await?;
        let newer = self.refuse_newer(&request, at).await;
        // Recheck permissions first, because the error lists keys that the caller may no longer be allowed to
        // read.
        self.member.auth().check_keys(&request.keys, Access::ReadWrite).await?;
        newer?;
        let (sender, mut batches) = mpsc::channel(1);
        let (machine, keys) = (self.member.machine().clone(), request.keys.clone());
        let reading = tokio::task::spawn_blocking(move || {
            let mut batch = Batch::default();
            let mut send = |batch: Batch| match sender.blocking_send(batch) {
                Ok(()) => ControlFlow::Continue(()),
                Err(_given_up) => ControlFlow::Break(()),
            };
            visit(&machine, &keys, at, &mut |lost| {
                let full = batch.push(lost);
                full.map_or(ControlFlow::Continue(()), &mut send)
            })?;
            if !batch.lost.is_empty() {
                // The send fails only if an earlier batch could not be written, and the caller receives that
                // write error.
                let _taken_or_not = send(batch);
            }
            Ok(())
        });
        let mut done = Undeleted::default();
        while let Some(batch) = batches.recv().await {
            self.write_back(batch, request.force, &mut done).await?;
        }
        self.member.read_result(reading).await?;
        Ok(done)
    }

    async fn refuse_newer(self, request: &Undelete, at: Option<Revision>) -> Result<(), Error> {
        let (machine, keys) = (self.member.machine().clone(), request.keys.clone());
        let looking = move || {
            let (mut lost, mut newer, mut examples) = (0_u64, 0_u64, Vec::new());
            visit(&machine, &keys, at, &mut |found| {
                lost += 1;
                if found.now > 0 {
                    newer += 1;
                    if examples.len() < UNDELETE_EXAMPLES {
                        examples.push(String::from_utf8_lossy(&found.key).into_owned());
                    }
                }
                ControlFlow::Continue(())
            })?;
            Ok((lost, newer, examples, machine.oldest_of(&keys).all.0))
        };
        let (lost, count, examples, oldest) = self.member.run_read(looking).await?;
        match (lost, count) {
            (0, _) => Err(Error::NothingDeleted { oldest }),
            (_, 1..) if !request.force => Err(Error::Newer { count, examples }),
            (_, _) => Ok(()),
        }
    }

    async fn write_back(self, batch: Batch, force: bool, done: &mut Undeleted) -> Result<(), Error> {
        let changed = Error::Changed { restored: done.keys };
        if !force && batch.lost.iter().any(|lost| lost.now > 0) {
            return Err(changed);
        }
        let compare =
            batch.lost.iter().map(|lost| Compare::mod_revision(lost.key.clone(), Revision(lost.now)));
        let success = batch.lost.iter().map(|lost| Op::put(lost.key.clone(), lost.value.clone()));
        let txn = Txn { compare: compare.collect(), success: success.collect(), failure: Vec::new() };
        let result = self.member.txn(txn).await?;
        if !result.succeeded {
            return Err(changed);
        }
        done.revision = result.revision;
        done.keys += batch.lost.len() as u64;
        done.transactions += 1;
        Ok(())
    }
}

/// Keys for one transaction.
#[derive(Default)]
struct Batch {
    lost: Vec<KeyToRestore>,
    bytes: usize,
}

impl Batch {
    /// Adds a key. Returns the previous batch if it is full.
    fn push(&mut self, lost: KeyToRestore) -> Option<Self> {
        let bytes = lost.key.len() * 2 + lost.value.len();
        let full = self.lost.len() >= UNDELETE_KEYS_PER_TXN
            || (self.bytes + bytes > UNDELETE_BYTES_PER_TXN && !self.lost.is_empty());
        let before = full.then(|| std::mem::take(self));
        self.bytes += bytes;
        self.lost.push(lost);
        before
    }
}

/// Calls `take` for every key that needs to be restored.
fn visit(
    machine: &Machine,
    keys: &KeyRange,
    at: Option<Revision>,
    take: &mut dyn FnMut(KeyToRestore) -> ControlFlow<()>,
) -> Result<(), Failure> {
    let mut lost = |then: KeyValue, now: i64| match then.version {
        // The value was purged.
        0 => ControlFlow::Continue(()),
        _ => take(KeyToRestore { key: then.key, value: then.value, now }),
    };
    match at {
        None => machine.deleted(keys, &mut |then| lost(then, 0)),
        Some(at) => {
            let newest = Revision(machine.revisions().current);
            machine.diff(keys, at, newest, &mut |difference| match (difference.before, difference.after) {
                (Some(then), None) => lost(then, 0),
                // Only the lease differs, so there is nothing to restore.
                (Some(then), Some(now)) if then.value == now.value => ControlFlow::Continue(()),
                (Some(then), Some(now)) => lost(then, now.mod_revision.0),
                (None, _) => ControlFlow::Continue(()),
            })
        }
    }
}
