//! Reading, writing and watching keys.
//!
//! A linearizable read first [waits](Handle::read_index) until this member has applied all previously
//! acknowledged writes (invariant S4). A write is acknowledged only after a quorum has it on disk (invariant
//! S2). Serializable reads and watches wait only until the member is [ready](Handle::ready) (invariant S11).

use async_trait::async_trait;
use futures::{StreamExt as _, stream};
use raft::Urgency;
use store_client::past::{Author, Past};
use store_client::{
    Error, KeyRange, Kv, Lease, LeaseId, Op, Outage, Range, RangeResult, Revision, Txn, TxnResult, Watch,
    WatchStream, validate,
};

use super::Handle;
use super::auth_retry::retry_if_auth_changes;
use super::proposals::unexpected;
use crate::auth::Caller;
use crate::auth::authorization::Permissions;
use crate::engine::Blocking;
use crate::machine::{command::Command, response::Response};
use crate::metrics::request_context::hold;
use crate::watch::Subscription;

#[async_trait]
impl Kv for Handle {
    async fn range(&self, range: Range) -> Result<RangeResult, Error> {
        validate::range(&range)?;
        match self.caller() {
            Caller::Trusted | Caller::Anonymous => self.range_once(range).await,
            Caller::User(_) => retry_if_auth_changes!(self, |member| member.range_once(range.clone()).await),
        }
    }

    async fn page(&self, mut range: Range) -> Result<RangeResult, Error> {
        if range.count_only {
            return self.range(range).await;
        }
        if range.limit == 0 {
            range.limit = usize::MAX;
        }
        // An applied revision is identical on all members, so no quorum read is needed.
        range.serializable |= (1..=self.revision().0).contains(&range.revision.0);
        self.range_page(range).await
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResult, Error> {
        self.run_txn(txn, None, Urgency::Immediate).await
    }

    async fn txn_by(&self, txn: Txn, author: Author) -> Result<TxnResult, Error> {
        self.run_txn(txn, Some(author), Urgency::Immediate).await
    }

    async fn txn_deferrable(&self, txn: Txn, author: Option<Author>) -> Result<TxnResult, Error> {
        self.run_txn(txn, author, Urgency::Deferrable).await
    }

    fn past(&self) -> Option<&dyn Past> {
        Some(self)
    }

    fn is_full(&self) -> bool {
        self.maintenance().no_space()
    }

    async fn watch(&self, watch: Watch) -> Result<WatchStream, Error> {
        let subscription = self.subscribe(watch).await?;
        if subscription.wants_prev_kv() {
            let batches = stream::unfold(subscription, |mut subscription| async move {
                subscription
                    .messages_with_prev_kvs()
                    .await
                    .map(|messages| (stream::iter(messages), subscription))
            });
            return Ok(self.end_on_stop(Box::pin(batches.flatten())));
        }
        Ok(self.end_on_stop(Box::pin(stream::unfold(subscription, |mut subscription| async move {
            subscription.message().await.map(|message| (message, subscription))
        }))))
    }

    async fn read_revision(&self) -> Result<Revision, Error> {
        self.read_index().await?;
        Ok(self.revision())
    }

    async fn lease_grant(&self, id: LeaseId, ttl_s: i64) -> Result<Lease, Error> {
        self.leases().grant(id, ttl_s).await
    }

    async fn lease_revoke(&self, id: LeaseId) -> Result<Revision, Error> {
        self.leases().revoke(id).await
    }

    async fn lease_keep_alive(&self, id: LeaseId) -> Result<Lease, Error> {
        self.leases().keep_alive(id).await
    }

    async fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Result<Lease, Error> {
        self.leases().time_to_live(id, keys).await
    }

    async fn compact(&self, revision: Revision) -> Result<(), Error> {
        self.propose_for_revision(&Command::Compact(revision)).await?;
        Ok(())
    }
}

impl Handle {
    /// Ends a watch with an error when the member stops.
    fn end_on_stop(&self, messages: WatchStream) -> WatchStream {
        // Give each watch a child cancellation token, so that watches do not contend for the lock inside the
        // shared token.
        Box::pin(stream::unfold(Some((messages, self.shared.stop.child_token())), |state| async move {
            let (mut messages, stop) = state?;
            let next = stop.run_until_cancelled(messages.next()).await;
            let message = next.unwrap_or(Some(Err(Error::Outage(Outage::Stopped))))?;
            let state = message.is_ok().then_some((messages, stop));
            Some((message, state))
        }))
    }

    async fn run_txn(&self, txn: Txn, author: Option<Author>, urgency: Urgency) -> Result<TxnResult, Error> {
        author.as_ref().map_or(Ok(()), validate::author)?;
        validate::txn(&txn)?;
        if txn.is_read_only() {
            // Boxed so that this large future does not inflate the future of every write.
            return Box::pin(self.read_only_txn(txn)).await;
        }
        if has_put(&txn) {
            self.maintenance().check_space().await?;
        }
        let command = match author {
            Some(author) => Command::TxnBy(txn, author),
            None => Command::Txn(txn),
        };
        match self.propose_with(&command, urgency).await? {
            Response::Txn(result) => Ok(result),
            other => Err(unexpected(&other)),
        }
    }

    async fn range_once(&self, range: Range) -> Result<RangeResult, Error> {
        self.prepare_read(range.serializable).await?;
        let (machine, caller) = (self.machine().clone(), self.caller().clone());
        if let KeyRange::Key(_) = range.keys {
            // Try a non-blocking read first. A single key is usually cached, so this avoids switching to a
            // blocking thread.
            let taken = machine.response_memory().reserve();
            if let Some(result) = self.immediate(machine.range(&caller, &range, Blocking::Never, &taken)) {
                hold(taken.into_permit());
                return result;
            }
        }
        self.run_large_read(move |taken| machine.range(&caller, &range, Blocking::Allowed, taken)).await
    }

    /// Reads as many keys from the start of a range as fit in one stream message. See
    /// [`Machine::page`](crate::machine::Machine::page).
    pub(crate) async fn range_page(&self, range: Range) -> Result<RangeResult, Error> {
        validate::range(&range)?;
        match self.caller() {
            Caller::Trusted | Caller::Anonymous => self.range_page_once(range).await,
            Caller::User(_) => {
                retry_if_auth_changes!(self, |member| member.range_page_once(range.clone()).await)
            }
        }
    }

    async fn range_page_once(&self, range: Range) -> Result<RangeResult, Error> {
        self.prepare_read(range.serializable).await?;
        let (machine, caller) = (self.machine().clone(), self.caller().clone());
        self.run_read(move || machine.page(&caller, &range)).await
    }

    async fn read_only_txn(&self, txn: Txn) -> Result<TxnResult, Error> {
        match self.caller() {
            Caller::Trusted | Caller::Anonymous => self.read_only_txn_once(txn).await,
            Caller::User(_) => {
                retry_if_auth_changes!(self, |member| member.read_only_txn_once(txn.clone()).await)
            }
        }
    }

    async fn read_only_txn_once(&self, txn: Txn) -> Result<TxnResult, Error> {
        // A transaction is serializable only if all of its operations are serializable reads.
        let serializable =
            !txn.success.is_empty() && txn.success.iter().chain(&txn.failure).all(is_serializable);
        self.prepare_read(serializable).await?;
        let (machine, caller) = (self.machine().clone(), self.caller().clone());
        if has_only_single_keys(&txn) {
            let taken = machine.response_memory().reserve();
            let result = machine.read_only_txn(&caller, &txn, Blocking::Never, &taken);
            if let Some(result) = self.immediate(result) {
                hold(taken.into_permit());
                return result;
            }
        }
        self.run_large_read(move |taken| machine.read_only_txn(&caller, &txn, Blocking::Allowed, taken)).await
    }

    /// Creates a watch subscription. Unlike [`Kv::watch`], it lets the gRPC API pull changes at its own pace
    /// without copying them.
    pub(crate) async fn subscribe(&self, watch: Watch) -> Result<Subscription, Error> {
        self.check_running()?;
        validate::keys(&watch.keys)?;
        // On a member that is still catching up, a watch without a start revision would deliver old writes.
        self.require_ready().await?;
        retry_if_auth_changes!(self, |member| {
            let machine = member.machine();
            let subscribe = || Ok(Subscription::new(machine.clone(), &watch)?);
            let check = |permissions: &Permissions<'_>| Ok(permissions.read(&watch.keys)?);
            machine.read_as(member.caller(), check, subscribe).map_err(|failure| member.read_error(failure))
        })
    }
}

fn has_put(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::Put { .. } => true,
        Op::Range(_) | Op::Delete { .. } => false,
        Op::Txn(nested) => has_put(nested),
    })
}

/// Whether an operation is a serializable read. As in etcd, a nested transaction is always linearizable,
/// which transactions run through a `Lock` rely on.
fn is_serializable(op: &Op) -> bool {
    matches!(op, Op::Range(range) if range.serializable)
}

fn has_only_single_keys(txn: &Txn) -> bool {
    let single = |keys: &KeyRange| matches!(keys, KeyRange::Key(_));
    txn.compare.iter().all(|compare| single(&compare.keys))
        && txn.success.iter().chain(&txn.failure).all(|op| match op {
            Op::Range(range) => single(&range.keys),
            Op::Put { .. } | Op::Delete { .. } => false,
            Op::Txn(nested) => has_only_single_keys(nested),
        })
}
