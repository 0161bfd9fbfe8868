//! Typed values: a [`Collection`] stores one serde type under a key prefix, and a [`Cache`] mirrors it locally.
//!
//! ```
//! use kontiki_store::typed::Collection;
//! use kontiki_store::{Options, Server};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct Account {
//!     balance: u64,
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let server = Server::start(Options::in_memory()).await?;
//!     let accounts = Collection::<Account>::new(server.handle(), "accounts/");
//!     let mut cache = accounts.cache().await?;
//!     accounts.put("ann", &Account { balance: 100 }).await?;
//!
//!     // The closure runs again if another writer gets in between, so only one withdrawal succeeds.
//!     let withdraw = |account: Option<Account>| Some(Account { balance: account?.balance.checked_sub(70)? });
//!     let (one, other) = tokio::try_join!(accounts.update("ann", withdraw), accounts.update("ann", withdraw))?;
//!     let written = one.xor(other).expect("the balance covers exactly one withdrawal");
//!
//!     // A cache lags behind the store. To read your own write, wait for its revision.
//!     let snapshot = cache.wait_for(|snapshot| snapshot.revision() >= written.revision).await?;
//!     assert_eq!(snapshot.get("ann").map(|ann| ann.value.balance), Some(30));
//!     Ok(server.stop().await?)
//! }
//! ```
//!
//! Values are plain JSON, so `etcdctl` and other languages can read them. This module uses only [`Kv`], so it
//! works with a [`Handle`](crate::Handle) and with a remote store.
//!
//! If untrusted clients can write under the prefix, keep `serde_json::Value` out of the type: crafted input can
//! bypass its nesting limit and overflow the stack.
//!
//! # Retries and unknown outcomes
//!
//! A request that fails without effect, as during an election, is repeated a few times. A write that times out
//! may still be applied, so it is repeated only if a revision check lets at most one attempt succeed. **No call
//! applies its write twice.** If a call cannot determine whether its write was applied, it fails with an error
//! whose [outcome is unknown](Error::is_outcome_unknown). The same uncertainty applies to a canceled call.
//!
//! To call again after that, make the change idempotent: for example, record a request ID in the value, and
//! return `None` from the closure of [`update`](Collection::update) if the ID is already there.

mod cache;
mod error;

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use store_client::{
    Compare, Error as StoreError, KeyRange, KeyValue, Kv, LeaseId, Op, OpResult, Range, Revision, Txn,
    TxnResult,
};

use crate::limits::{TYPED_CONFLICTS_MAX, TYPED_REQUEST_ATTEMPTS};
pub use cache::{Cache, Snapshot};
pub use error::Error;

/// The values of type `T` under a key prefix. Cheap to clone. See the [module's example](self).
///
/// All methods take keys without the prefix. Reads are linearizable.
pub struct Collection<T> {
    kv: Arc<dyn Kv>,
    prefix: Arc<str>,
    lease: LeaseId,
    value: PhantomData<fn() -> T>,
}

/// A value and the revision of its last change.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry<T> {
    /// The decoded value.
    pub value: T,
    /// The revision that wrote the value. [`Collection::compare_and_swap`] expects it.
    pub revision: Revision,
}

impl<T: Serialize + DeserializeOwned> Collection<T> {
    /// Creates a view of the keys that begin with `prefix`. End the prefix with a separator: `job` would
    /// include the keys of `jobs/`.
    pub fn new(kv: impl Kv, prefix: impl AsRef<str>) -> Self {
        Self { kv: Arc::new(kv), prefix: prefix.as_ref().into(), lease: LeaseId(0), value: PhantomData }
    }

    /// Attaches the keys that this view writes to a lease, such as [a session's](crate::Session::lease). They
    /// are deleted when the lease ends.
    #[must_use]
    pub fn with_lease(self, lease: LeaseId) -> Self {
        Self { lease, ..self }
    }

    /// Reads a value. Fails with [`Error::Decode`] if it is not a valid `T`.
    pub async fn get(&self, key: &str) -> Result<Option<Entry<T>>, Error> {
        let range = Range::new(KeyRange::Key(self.full_key(key)));
        let found = with_retries(StoreError::is_retryable, || self.kv.range(range.clone())).await?;
        found.kvs.first().map(decode).transpose()
    }

    /// Writes a value unconditionally, and returns its revision. This also replaces the key's lease.
    pub async fn put(&self, key: &str, value: &T) -> Result<Revision, Error> {
        let put = Op::put_leased(self.full_key(key), self.encode(key, value)?, self.lease);
        Ok(self.write_once(Txn { success: vec![put], ..Txn::default() }).await?.revision)
    }

    /// Deletes a key unconditionally, and returns whether it existed.
    pub async fn delete(&self, key: &str) -> Result<bool, Error> {
        let delete = Txn { success: vec![Op::delete(self.full_key(key))], ..Txn::default() };
        Ok(matches!(self.write_once(delete).await?.results[..], [OpResult::Delete { deleted: 1.., .. }]))
    }

    /// Writes a value and returns its revision, or returns `None` if the key exists.
    pub async fn create(&self, key: &str, value: &T) -> Result<Option<Revision>, Error> {
        self.compare_and_swap(key, Revision(0), Some(value)).await
    }

    /// Writes `new`, or deletes the key if `new` is `None`, provided that the key was last changed at
    /// `expected`. `Revision(0)` expects an absent key. The key keeps its lease, unless this view
    /// [has one](Self::with_lease).
    ///
    /// Returns the new revision, or `None` if the expectation was wrong and nothing was written.
    pub async fn compare_and_swap(
        &self,
        key: &str,
        expected: Revision,
        new: Option<&T>,
    ) -> Result<Option<Revision>, Error> {
        let exists = expected != Revision(0);
        let write = match new {
            Some(value) => Op::Put {
                key: self.full_key(key),
                value: self.encode(key, value)?,
                lease: self.lease,
                prev_kv: false,
                ignore_value: false,
                ignore_lease: exists && self.lease == LeaseId(0),
            },
            None => Op::delete(self.full_key(key)),
        };
        let unchanged = Compare::mod_revision(self.full_key(key), expected);
        let txn = Txn { compare: vec![unchanged], success: vec![write], failure: vec![] };
        match self.write_once(txn.clone()).await {
            Ok(result) => Ok(result.succeeded.then_some(result.revision)),
            // A key never returns to a revision, so at most one attempt succeeds. It can become absent again,
            // so a repeated creation could succeed twice.
            Err(unknown) if exists && unknown.is_outcome_unknown() => {
                match with_retries(StoreError::is_retryable, || self.kv.txn(txn.clone())).await {
                    Ok(result) if result.succeeded => Ok(Some(result.revision)),
                    // An earlier attempt may have changed the key. Comparing values cannot tell, because
                    // another writer may have written the same one.
                    Ok(_) | Err(_) => Err(unknown.into()),
                }
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Reads a value, passes it to `change`, and writes the result unless the key has changed in between, in
    /// which case it starts over. `change` may thus run several times, but at most one result is written.
    ///
    /// `change` receives `None` for an absent key, and returns `None` to write nothing. Returns the entry that
    /// was written.
    ///
    /// # Errors
    ///
    /// Fails with [`Error::Contended`] after 32 conflicts, and with [`Error::Decode`] instead of overwriting a
    /// value that is not a valid `T`. The outcome of an [`Error::Store`] may be
    /// [unknown](self#retries-and-unknown-outcomes).
    pub async fn update(
        &self,
        key: &str,
        mut change: impl FnMut(Option<T>) -> Option<T>,
    ) -> Result<Option<Entry<T>>, Error> {
        let mut backoff = retry::FAILOVER.backoff();
        for _ in 0..TYPED_CONFLICTS_MAX {
            let current = self.get(key).await?;
            let expected = current.as_ref().map_or(Revision(0), |entry| entry.revision);
            let Some(value) = change(current.map(|entry| entry.value)) else { return Ok(None) };
            if let Some(revision) = self.compare_and_swap(key, expected, Some(&value)).await? {
                return Ok(Some(Entry { value, revision }));
            }
            backoff.wait().await;
        }
        Err(Error::Contended { key: self.full_key(key) })
    }

    /// Sends a transaction, and repeats it only after failures that had no effect.
    async fn write_once(&self, txn: Txn) -> Result<TxnResult, StoreError> {
        let had_no_effect = |error: &StoreError| error.is_retryable() && !error.is_outcome_unknown();
        with_retries(had_no_effect, || self.kv.txn(txn.clone())).await
    }

    fn encode(&self, key: &str, value: &T) -> Result<Bytes, Error> {
        let error = |source| Error::Encode { key: self.full_key(key), source: Arc::new(source) };
        let json = serde_json::to_vec(value).map_err(error)?;
        // Some values do not survive the round trip. For example, NaN becomes `null`, which every read of the
        // key would then reject.
        serde_json::from_slice::<T>(&json).map_err(error)?;
        Ok(json.into())
    }

    fn full_key(&self, key: &str) -> Bytes {
        format!("{}{key}", self.prefix).into()
    }
}

impl<T> Clone for Collection<T> {
    fn clone(&self) -> Self {
        Self { kv: self.kv.clone(), prefix: self.prefix.clone(), lease: self.lease, value: PhantomData }
    }
}

impl<T> fmt::Debug for Collection<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Collection").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}

fn decode<T: DeserializeOwned>(kv: &KeyValue) -> Result<Entry<T>, Error> {
    let value = serde_json::from_slice(&kv.value).map_err(|source| Error::decode(kv, source))?;
    Ok(Entry { value, revision: kv.mod_revision })
}

/// Makes up to [`TYPED_REQUEST_ATTEMPTS`] attempts, for as long as `may_repeat` accepts their errors.
async fn with_retries<R, F>(
    may_repeat: fn(&StoreError) -> bool,
    mut request: impl FnMut() -> F,
) -> Result<R, StoreError>
where
    F: Future<Output = Result<R, StoreError>>,
{
    let mut backoff = retry::BRIEF.backoff();
    loop {
        match request().await {
            Err(error) if may_repeat(&error) && backoff.failures() + 1 < TYPED_REQUEST_ATTEMPTS => {}
            result => return result,
        }
        backoff.wait().await;
    }
}
