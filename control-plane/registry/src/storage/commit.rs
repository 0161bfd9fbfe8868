//! The last step of a write: a compare-and-swap transaction.
//!
//! [`Live`] executes the transaction; [`Dry`] only checks whether it would succeed. Request handlers use both
//! through the same trait.

use api::Status;
use async_trait::async_trait;
use bytes::Bytes;
use store_client::{Compare, KeyRange, KeyValue, LeaseId, Op, OpResult, Order, Range, Revision, Target, Txn};

use super::{author, codec, store::Storage};
use crate::{Caller, admission::Admitted};

/// Additional conditions and operations in a write's transaction, such as address allocations, releases and
/// fences.
#[derive(Clone, Debug, Default)]
pub(crate) struct TxnExtras {
    pub(crate) compare: Vec<Compare>,
    pub(crate) ops: Vec<Op>,
}

impl TxnExtras {
    /// Appends the conditions and operations of `other`.
    pub(crate) fn and(mut self, other: Self) -> Self {
        self.compare.extend(other.compare);
        self.ops.extend(other.ops);
        self
    }
}

/// The outcome of a commit.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The write was committed. `stored` is empty for a deletion.
    Done {
        /// The revision of the write.
        revision: i64,
        /// The stored form.
        stored: Bytes,
    },
    /// The key was modified concurrently. Contains its current value.
    Conflict(Option<KeyValue>),
    /// The object was not modified concurrently, but another condition of the transaction failed, such as an
    /// address allocation or a leader fence.
    SideConflict,
}

/// Performs writes.
#[async_trait]
pub(crate) trait Commit: Send + Sync {
    /// Writes `object` if the key is unchanged since revision `expected`. If `expected` is 0, the key must
    /// not exist.
    async fn put(
        &self,
        key: Bytes,
        expected: i64,
        object: &Admitted,
        lease: i64,
        side: TxnExtras,
    ) -> Result<Outcome, Status>;

    /// Deletes the key if it is unchanged since `expected`.
    async fn delete(&self, key: Bytes, expected: i64, side: TxnExtras) -> Result<Outcome, Status>;
}

/// Commits writes to the store.
pub(crate) struct Live<'a> {
    pub(crate) storage: &'a Storage,
    /// The author to record, if history is enabled.
    pub(crate) author: Option<&'a Caller>,
    /// Whether the store may delay the write to commit it with others.
    pub(crate) is_deferrable: bool,
}

/// Checks a dry-run write's conditions without committing it.
pub(crate) struct Dry<'a>(pub(crate) &'a Storage);

#[async_trait]
impl Commit for Live<'_> {
    async fn put(
        &self,
        key: Bytes,
        expected: i64,
        object: &Admitted,
        lease: i64,
        side: TxnExtras,
    ) -> Result<Outcome, Status> {
        let stored = codec::encode_with(object.object(), object.unparsed())?;
        let put = Op::put_leased(key.clone(), stored.clone(), LeaseId(lease));
        self.run(key, expected, put, side, stored).await
    }

    async fn delete(&self, key: Bytes, expected: i64, side: TxnExtras) -> Result<Outcome, Status> {
        let delete = Op::delete(key.clone());
        self.run(key, expected, delete, side, Bytes::new()).await
    }
}

impl Live<'_> {
    async fn run(
        &self,
        key: Bytes,
        expected: i64,
        op: Op,
        side: TxnExtras,
        stored: Bytes,
    ) -> Result<Outcome, Status> {
        let mut compare = vec![Compare::mod_revision(key.clone(), Revision(expected))];
        compare.extend(side.compare);
        let mut success = vec![op];
        success.extend(side.ops);
        let txn = Txn { compare, success, failure: vec![Op::get(key)] };
        let write = match self.author.map(author::of) {
            author if self.is_deferrable => self.storage.kv.txn_deferrable(txn, author),
            Some(author) => self.storage.kv.txn_by(txn, author),
            None => self.storage.kv.txn(txn),
        };
        let response = self.storage.request(write).await?;
        if response.succeeded {
            return Ok(Outcome::Done { revision: response.revision.0, stored });
        }
        let found = response.results.into_iter().next();
        let Some(OpResult::Range(found)) = found else {
            return Err(Status::internal("the store's transaction response has no read result"));
        };
        Ok(conflict(found.kvs.into_iter().next(), expected))
    }
}

fn conflict(found: Option<KeyValue>, expected: i64) -> Outcome {
    let revision = found.as_ref().map_or(0, |kv| kv.mod_revision.0);
    if revision == expected { Outcome::SideConflict } else { Outcome::Conflict(found) }
}

#[async_trait]
impl Commit for Dry<'_> {
    async fn put(
        &self,
        key: Bytes,
        expected: i64,
        object: &Admitted,
        _: i64,
        side: TxnExtras,
    ) -> Result<Outcome, Status> {
        let stored = codec::encode_with(object.object(), object.unparsed())?;
        self.check_preconditions(key, expected, side, stored).await
    }

    async fn delete(&self, key: Bytes, expected: i64, side: TxnExtras) -> Result<Outcome, Status> {
        self.check_preconditions(key, expected, side, Bytes::new()).await
    }
}

impl Dry<'_> {
    async fn check_preconditions(
        &self,
        key: Bytes,
        expected: i64,
        side: TxnExtras,
        stored: Bytes,
    ) -> Result<Outcome, Status> {
        let found = self.0.query(self.0.kv.range(Range::new(KeyRange::Key(key)))).await?;
        let found = found.kvs.into_iter().next();
        if found.as_ref().map_or(0, |kv| kv.mod_revision.0) != expected {
            return Ok(Outcome::Conflict(found));
        }
        for compare in side.compare {
            let (Target::ModRevision(wanted), Order::Equal) = (&compare.target, compare.order) else {
                continue;
            };
            let found = self.0.query(self.0.kv.range(Range::new(compare.keys))).await?;
            if found.kvs.first().map_or(0, |kv| kv.mod_revision.0) != wanted.0 {
                return Ok(Outcome::SideConflict);
            }
        }
        // An existing object keeps its resource version, and a new one has none.
        Ok(Outcome::Done { revision: expected, stored })
    }
}
