//! Repeats the requests of sessions and locks when a change of the Raft leader interrupts them.
//!
//! A write with an unknown outcome can be applied at any later time. Repeating it is therefore not enough:
//! the first attempt could recreate a lock's key after its release, and that key would block the queue.
//!
//! Each attempt of such a write requires that the session's *fence key* has not changed since the attempt was
//! sent. Writing the fence key thus disables all earlier attempts. The key is created on first use, and is
//! deleted with the session's lease.

#[cfg(test)]
pub(super) mod faults;
#[cfg(test)]
mod scenarios;

use bytes::Bytes;
use store_client::{
    Compare, Error, KeyRange, LeaseId, Op, OpResult, Order, Revision, Target, Txn, TxnResult,
};
use tokio::time::sleep;

use super::{Handle, LockError};
use crate::limits::FAILOVER_ATTEMPTS;

/// Retries an idempotent request on transient errors. Callers cancel the retries when the session ends.
pub(super) async fn retry<T, E, F>(mut request: impl FnMut() -> F) -> Result<T, LockError>
where
    E: Into<LockError>,
    F: Future<Output = Result<T, E>>,
{
    let mut backoff = retry::FAILOVER.backoff();
    loop {
        let result: Result<T, LockError> = request().await.map_err(Into::into);
        if !matches!(&result, Err(LockError::Store(error)) if error.is_retryable()) {
            return result;
        }
        backoff.wait().await;
    }
}

/// Like [`retry`], for a request that no session limits. Makes at most [`FAILOVER_ATTEMPTS`] attempts.
pub(super) async fn retry_briefly<T, F>(member: &Handle, mut request: impl FnMut() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut attempts = 1;
    loop {
        match request().await {
            Err(error) if error.is_retryable() && attempts < FAILOVER_ATTEMPTS && !member.is_stopped() => {}
            result => return result,
        }
        sleep(retry::REQUEST.delay(attempts)).await;
        attempts += 1;
    }
}

/// Sends an idempotent transaction until it is confirmed. It may be applied more than once, but never after
/// this function has returned, unless the outcome of the returned error is unknown.
///
/// `committed` is any revision that the store has reached. Callers cancel the retries when the session ends.
pub(super) async fn write_fenced<F>(
    lease: LeaseId,
    mut committed: Revision,
    txn: Txn,
    mut send: impl FnMut(Txn) -> F,
) -> Result<TxnResult, Error>
where
    F: Future<Output = Result<TxnResult, Error>>,
{
    // The key contains no slash, so that it is not in the queue of any lock.
    let fence = Bytes::from(format!("kontiki-session-{:x}", lease.0));
    let (mut unknown, mut needs_fence) = (None, false);
    let mut backoff = retry::FAILOVER.backoff();
    loop {
        let request = if needs_fence {
            Txn { success: vec![Op::put_leased(fence.clone(), Bytes::new(), lease)], ..Txn::default() }
        } else {
            let target = Target::ModRevision(Revision(committed.0 + 1));
            let unfenced = Compare { keys: KeyRange::Key(fence.clone()), target, order: Order::Less };
            Txn { compare: vec![unfenced], success: vec![Op::Txn(txn.clone())], failure: vec![] }
        };
        match send(request).await {
            Ok(mut outer) => match outer.results.pop() {
                Some(OpResult::Txn(inner)) => return Ok(TxnResult { revision: outer.revision, ..inner }),
                // This call, or another one of the same session, has written the fence key.
                Some(OpResult::Put { .. } | OpResult::Range(_) | OpResult::Delete { .. }) | None => {
                    (committed, needs_fence) = (outer.revision, false);
                }
            },
            Err(error) if error.is_retryable() => {
                if error.is_outcome_unknown() {
                    (unknown, needs_fence) = (Some(error), true);
                }
                backoff.wait().await;
            }
            Err(Error::LeaseNotFound) => return Err(Error::LeaseNotFound),
            // A refusal says nothing about the earlier attempts.
            Err(refused) => return Err(unknown.unwrap_or(refused)),
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use store_client::{Kv, Outage};

    use super::*;
    use crate::{Options, Server};

    #[derive(Clone, Copy, Debug)]
    enum Fault {
        None,
        NoLeader,
        LostResponse,
        /// The request times out, and arrives after the key was deleted.
        Late,
        NoSpace,
    }

    #[tokio::test(start_paused = true)]
    async fn no_attempt_is_applied_after_a_write_was_confirmed() {
        let server = Server::start(Options::in_memory()).await.unwrap();
        let store = &server.handle();
        let lease = store.lease_grant(LeaseId(0), 600).await.unwrap().id;
        let stale = store.revision();
        let rows: [(&[Fault], Result<(), bool>); 8] = [
            (&[], Ok(())),
            (&[Fault::Late], Ok(())),
            // The first attempt fails its comparison, because the previous row has written the fence key.
            (&[Fault::None, Fault::Late], Ok(())),
            (&[Fault::NoLeader, Fault::None, Fault::LostResponse], Ok(())),
            (&[Fault::None, Fault::Late, Fault::Late, Fault::NoLeader], Ok(())),
            (&[Fault::None, Fault::Late, Fault::None, Fault::Late], Ok(())),
            // An error tells whether the outcome is unknown.
            (&[Fault::NoLeader, Fault::NoSpace], Err(false)),
            (&[Fault::None, Fault::LostResponse, Fault::NoSpace], Err(true)),
        ];
        for (faults, expected) in rows {
            let (mut next, late) = (faults.iter().copied(), &Mutex::new(Vec::new()));
            let send = |txn| {
                let fault = next.next().unwrap_or(Fault::None);
                async move {
                    match fault {
                        Fault::None => return store.txn(txn).await,
                        Fault::NoLeader => return Err(Error::Outage(Outage::NoLeader)),
                        Fault::NoSpace => return Err(Error::NoSpace(String::new())),
                        Fault::LostResponse => drop(store.txn(txn).await),
                        Fault::Late => late.lock().push(txn),
                    }
                    Err(Error::Timeout(String::new()))
                }
            };
            let put = Txn { success: vec![Op::put_leased("lock/a", "", lease)], ..Txn::default() };
            let result = write_fenced(lease, stale, put, send).await;
            assert_eq!(result.map(drop).map_err(|error| error.is_outcome_unknown()), expected, "{faults:?}");
            assert_eq!(store.delete("lock/a").await.unwrap(), expected != Err(false), "{faults:?}");
            let late = std::mem::take(&mut *late.lock());
            for txn in late {
                store.txn(txn).await.unwrap();
            }
            assert_eq!(store.get("lock/a").await.unwrap(), None, "{faults:?}");
        }
        store.lease_revoke(lease).await.unwrap();
        assert_eq!(store.get_prefix("").await.unwrap().kvs, []);
    }
}
