//! The client interface of the revisioned key-value store.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! The API server's registry layer accesses storage through [`Kv`]. `store::Handle` implements it in process
//! without serialization, [`remote`] implements it over the etcd v3 gRPC API, and [`memory`] implements it
//! for tests.
//!
//! This crate deals with keys, values, revisions and leases. It must not depend on Raft, storage engines or
//! Kubernetes.

use std::pin::Pin;

use async_trait::async_trait;
use bytes::Bytes;
use futures::Stream;

mod compare;
mod denial;
mod error;
pub mod limits;
pub mod memory;
pub mod past;
pub mod remote;
pub mod shaping;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod validate;

pub use denial::Denial;
pub use error::{Error, Outage};

/// A counter incremented by each mutating transaction. In requests, 0 means the latest revision. As in etcd,
/// the first write has revision 2.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision(pub i64);

/// Identifier of a lease; 0 means none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub i64);

/// A key-value pair at a specific revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The value. Empty for deletions and keys-only reads.
    pub value: Bytes,
    /// The revision at which the key was most recently created.
    pub create_revision: Revision,
    /// Revision of the last change.
    pub mod_revision: Revision,
    /// Number of changes since creation; 0 marks a deletion.
    pub version: i64,
    /// The lease the key is attached to.
    pub lease: LeaseId,
}

/// A key selection: a single key, a half-open interval, or all keys from a start key onward.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyRange {
    /// Exactly this key.
    Key(Bytes),
    /// `start <= key < end`.
    Interval {
        /// First key.
        start: Bytes,
        /// The exclusive end of the interval.
        end: Bytes,
    },
    /// All keys greater than or equal to the given key. An empty key selects all keys.
    From(Bytes),
}

impl KeyRange {
    /// All keys that begin with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start: Bytes = prefix.into();
        let mut end = start.to_vec();
        while let Some(last) = end.last_mut() {
            if *last < 0xff {
                *last += 1;
                return Self::Interval { start, end: end.into() };
            }
            end.pop();
        }
        Self::From(start)
    }

    /// Whether the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::Key(only) => only == key,
            Self::Interval { start, end } => start.as_ref() <= key && key < end.as_ref(),
            Self::From(start) => start.as_ref() <= key,
        }
    }
}

/// A read of a range of keys in key order.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Range {
    /// The keys to read.
    pub keys: KeyRange,
    /// The revision to read at, or `Revision(0)` for the latest.
    pub revision: Revision,
    /// The maximum number of keys to return, or 0 for no limit.
    pub limit: usize,
    /// Leave values empty.
    pub keys_only: bool,
    /// Return only the count.
    pub count_only: bool,
    /// Read from the local member without quorum confirmation. The result may be stale.
    pub serializable: bool,
    /// What the caller will apply to the result of a read without a limit. A store may omit the keys that this
    /// would discard, or ignore it. It is neither replicated nor sent to a remote store.
    #[doc(hidden)]
    pub shaping: Option<Box<shaping::Shaping>>,
}

impl Range {
    /// A linearizable read of everything in `keys`.
    pub fn new(keys: KeyRange) -> Self {
        Self {
            keys,
            revision: Revision(0),
            limit: 0,
            keys_only: false,
            count_only: false,
            serializable: false,
            shaping: None,
        }
    }

    /// Applies `change` and returns the result, to set fields within an expression.
    #[must_use]
    pub fn configure(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }
}

/// The response to a [`Range`].
#[derive(Clone, Debug, Default)]
pub struct RangeResult {
    /// The store's revision when the read was served.
    pub revision: Revision,
    /// The matching key-value pairs.
    pub kvs: Vec<KeyValue>,
    /// Whether the limit truncated the result.
    pub more: bool,
    /// The total number of keys in the range, regardless of the limit.
    pub count: i64,
}

/// The field that a [`Compare`] checks, and the value to compare it with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// Number of changes since creation; 0 when the key does not exist.
    Version(i64),
    /// Revision of creation; 0 when the key does not exist.
    CreateRevision(Revision),
    /// Revision of the last change; 0 when the key does not exist.
    ModRevision(Revision),
    /// The value. The comparison always fails for a missing key.
    Value(Bytes),
    /// The lease.
    Lease(LeaseId),
}

/// How a [`Compare`] compares the key's field with its target: `field <order> target`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Equal.
    Equal,
    /// Not equal.
    NotEqual,
    /// The key's field is less than the target.
    Less,
    /// The key's field is greater than the target.
    Greater,
}

/// A transaction condition. For a key range, the condition must hold for every existing key.
#[derive(Clone, Debug)]
pub struct Compare {
    /// The keys to check.
    pub keys: KeyRange,
    /// The field and the value to compare it with.
    pub target: Target,
    /// The comparison operator.
    pub order: Order,
}

impl Compare {
    /// Requires the key's last modification to be at `revision`, or the key to be absent if it is 0.
    pub fn mod_revision(key: impl Into<Bytes>, revision: Revision) -> Self {
        Self { keys: KeyRange::Key(key.into()), target: Target::ModRevision(revision), order: Order::Equal }
    }
}

/// One operation of a transaction.
#[derive(Clone, Debug)]
pub enum Op {
    /// Read a range, including the transaction's earlier writes.
    Range(Range),
    /// Write one key.
    Put {
        /// The key.
        key: Bytes,
        /// The new value. Ignored if `ignore_value` is set.
        value: Bytes,
        /// The lease to attach to; 0 for none.
        lease: LeaseId,
        /// Return the previous key-value pair.
        prev_kv: bool,
        /// Keep the current value; the key must exist.
        ignore_value: bool,
        /// Keep the current lease; the key must exist.
        ignore_lease: bool,
    },
    /// Delete every key of a range.
    Delete {
        /// The keys to delete.
        keys: KeyRange,
        /// Return the deleted key-value pairs.
        prev_kv: bool,
    },
    /// A nested transaction.
    Txn(Txn),
}

impl Op {
    /// A plain write.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::put_leased(key, value, LeaseId(0))
    }

    /// A put that attaches the key to a lease.
    pub fn put_leased(key: impl Into<Bytes>, value: impl Into<Bytes>, lease: LeaseId) -> Self {
        let (key, value) = (key.into(), value.into());
        Self::Put { key, value, lease, prev_kv: false, ignore_value: false, ignore_lease: false }
    }

    /// A plain delete of one key.
    pub fn delete(key: impl Into<Bytes>) -> Self {
        Self::Delete { keys: KeyRange::Key(key.into()), prev_kv: false }
    }

    /// A plain read of one key.
    pub fn get(key: impl Into<Bytes>) -> Self {
        Self::Range(Range::new(KeyRange::Key(key.into())))
    }
}

/// Runs `success` if all conditions in `compare` hold, and `failure` otherwise. All writes are atomic and
/// share one revision.
#[derive(Clone, Debug, Default)]
pub struct Txn {
    /// The conditions.
    pub compare: Vec<Compare>,
    /// The operations to run if all conditions hold.
    pub success: Vec<Op>,
    /// The operations to run if any condition fails.
    pub failure: Vec<Op>,
}

impl Txn {
    /// Whether both branches are read-only.
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| match op {
            Op::Range(_) => true,
            Op::Put { .. } | Op::Delete { .. } => false,
            Op::Txn(nested) => nested.is_read_only(),
        })
    }
}

/// The result of one operation.
#[derive(Clone, Debug)]
pub enum OpResult {
    /// The result of a read.
    Range(RangeResult),
    /// The result of a put.
    Put {
        /// The previous key-value pair, if requested.
        prev_kv: Option<KeyValue>,
    },
    /// The result of a delete.
    Delete {
        /// How many keys were deleted.
        deleted: i64,
        /// The deleted key-value pairs, if requested.
        prev_kvs: Vec<KeyValue>,
    },
    /// The result of a nested transaction.
    Txn(TxnResult),
}

/// The response to a [`Txn`].
#[derive(Clone, Debug)]
pub struct TxnResult {
    /// The store's revision after the transaction.
    pub revision: Revision,
    /// Whether the `success` branch ran.
    pub succeeded: bool,
    /// One result per operation of the branch that ran.
    pub results: Vec<OpResult>,
}

/// The type of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// The key was created or updated.
    Put,
    /// The key was deleted.
    Delete,
}

/// A change to a single key.
#[derive(Clone, Debug)]
pub struct Change {
    /// The type of the change.
    pub kind: ChangeKind,
    /// The key after the change; for a deletion only `key` and `mod_revision` are set.
    pub kv: KeyValue,
    /// The previous key-value pair, if requested and not compacted.
    pub prev_kv: Option<KeyValue>,
}

/// A message on a watch stream. All changes of one revision arrive in one message.
#[derive(Clone, Debug)]
pub enum WatchMessage {
    /// The watch is established, and changes after this revision will be delivered.
    Created {
        /// The store's revision when the watch was registered.
        revision: Revision,
    },
    /// Changes in revision order.
    Changes {
        /// Everything up to this revision has been delivered.
        revision: Revision,
        /// The changes.
        changes: Vec<Change>,
    },
    /// A progress notification: there are no further matching changes up to this revision.
    Progress {
        /// Everything up to this revision has been delivered.
        revision: Revision,
    },
}

/// A request to watch.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Watch {
    /// The keys to watch.
    pub keys: KeyRange,
    /// First revision to deliver; `Revision(0)` for the next change.
    pub start: Revision,
    /// Deliver the value before each change.
    pub prev_kv: bool,
    /// Periodically deliver [`WatchMessage::Progress`] while the watch is idle.
    pub progress: bool,
}

impl Watch {
    /// A watch of `keys` from revision `start`, or from the next change if `start` is 0.
    pub fn new(keys: KeyRange, start: Revision) -> Self {
        Self { keys, start, prev_kv: false, progress: false }
    }

    /// Applies `change` and returns the result, to set fields within an expression.
    #[must_use]
    pub fn configure(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }
}

/// A watch stream. It ends after an error: [`Error::Compacted`] if the required history is gone,
/// [`Error::Slow`] if the consumer fell too far behind, or [`Error::Unavailable`] if the connection was lost.
/// Dropping it cancels the watch.
pub type WatchStream = Pin<Box<dyn Stream<Item = Result<WatchMessage, Error>> + Send>>;

/// The state of a lease.
#[derive(Clone, Debug)]
pub struct Lease {
    /// The lease ID.
    pub id: LeaseId,
    /// The granted TTL in seconds.
    pub granted_ttl_s: i64,
    /// Time left, in seconds; -1 when expired or unknown.
    pub ttl_s: i64,
    /// The attached keys, if requested.
    pub keys: Vec<Bytes>,
}

/// A revisioned key-value store with transactions, watches and leases.
///
/// All methods are cancel-safe. A canceled write is either applied completely or not at all.
#[async_trait]
pub trait Kv: Send + Sync + 'static {
    /// Reads a range. Linearizable unless `serializable` (invariant S4).
    async fn range(&self, range: Range) -> Result<RangeResult, Error>;

    /// Reads one page of a range. Unlike [`Kv::range`], it need not count the keys beyond the limit, which
    /// would make pagination quadratic. `count` is unspecified, and `more` may be set on a short page, but
    /// never on an empty one.
    async fn page(&self, range: Range) -> Result<RangeResult, Error> {
        self.range(range).await
    }

    /// Runs a transaction. On success, it is durable on a quorum (invariant S2).
    async fn txn(&self, txn: Txn) -> Result<TxnResult, Error>;

    /// Runs a transaction and records its author for [`Past::changes`](past::Past::changes). Stores without
    /// history ignore the author.
    async fn txn_by(&self, txn: Txn, _author: past::Author) -> Result<TxnResult, Error> {
        self.txn(txn).await
    }

    /// Runs a transaction whose latency does not matter. The store may delay it by up to 200 ms, so that it shares
    /// a commit with others.
    #[doc(hidden)]
    async fn txn_deferrable(&self, txn: Txn, author: Option<past::Author>) -> Result<TxnResult, Error> {
        match author {
            Some(author) => self.txn_by(txn, author).await,
            None => self.txn(txn).await,
        }
    }

    /// Returns the store's history API, or `None` if it retains nothing from before the last compaction.
    fn past(&self) -> Option<&dyn past::Past> {
        None
    }

    /// Whether the store is known to be rejecting puts with [`Error::NoSpace`]. A remote store always returns
    /// `false`.
    fn is_full(&self) -> bool {
        false
    }

    /// Watches a range. Changes are delivered in revision order, without gaps or duplicates (invariant S3).
    async fn watch(&self, watch: Watch) -> Result<WatchStream, Error>;

    /// Returns a revision that includes every write acknowledged before the call. Costs one round trip to a
    /// quorum, which concurrent calls share.
    async fn read_revision(&self) -> Result<Revision, Error>;

    /// Grants a lease. If `id` is 0, the store assigns an ID.
    async fn lease_grant(&self, id: LeaseId, ttl_s: i64) -> Result<Lease, Error>;

    /// Revokes a lease and deletes its keys.
    async fn lease_revoke(&self, id: LeaseId) -> Result<Revision, Error>;

    /// Renews a lease. The returned `ttl_s` is the new TTL.
    async fn lease_keep_alive(&self, id: LeaseId) -> Result<Lease, Error>;

    /// Returns a lease's remaining TTL, and its attached keys if `keys` is true.
    async fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Result<Lease, Error>;

    /// Discards history before `revision`.
    async fn compact(&self, revision: Revision) -> Result<(), Error>;
}
