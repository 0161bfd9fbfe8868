//! Keeps a lease alive while a lock or leadership is held, like a session in etcd's `concurrency` package.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::kv_client::KvClient;
use proto::etcd::etcdserverpb::lease_client::LeaseClient;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Response, Status};

use crate::Error;
use crate::connection::{AuthenticatedChannel, ConnectionFlags};
use crate::error::needs_login;

/// The default session TTL in seconds, as in etcd's client.
pub const DEFAULT_TTL_S: i64 = 60;

/// The minimum interval between renewals, and the retry delay after a failure.
pub const PAUSE_MIN: Duration = Duration::from_millis(100);

/// A lease, and the connection to the member through which it is renewed.
#[derive(Clone)]
pub struct Session {
    /// The lease ID.
    pub lease: i64,
    /// Receivers are notified only when the session moves to another endpoint.
    channel: watch::Sender<AuthenticatedChannel>,
    /// Requests an early renewal, which replaces a broken connection or an expired token.
    check: Arc<Notify>,
}

impl Session {
    /// Sends an idempotent request, and repeats it after a transient failure or a move to another endpoint. A
    /// partitioned member would otherwise never report that a lock has become free.
    pub async fn call<R: Clone, T, F>(
        &self,
        request: R,
        send: impl Fn(AuthenticatedChannel, R) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        loop {
            let mut moved = self.channel.subscribe();
            let response = tokio::select! {
                biased;
                response = send(self.channel(), request.clone()) => response,
                _ = moved.changed() => continue,
            };
            match response.map_err(Error::from) {
                Err(error) if error.is_transient() => self.check.notify_one(),
                response => return response.map(Response::into_inner),
            }
            tokio::time::sleep(PAUSE_MIN).await;
        }
    }

    /// Reads the key of a lock or a candidate.
    pub async fn get(&self, key: Bytes) -> Result<pb::RangeResponse, Error> {
        let request = pb::RangeRequest { key, ..Default::default() };
        self.call(request, |channel, request| async move { KvClient::new(channel).range(request).await })
            .await
    }

    fn channel(&self) -> AuthenticatedChannel {
        self.channel.borrow().clone()
    }

    /// Renews the lease until that fails permanently, and returns the error.
    ///
    /// `renewed` is when the last successful renewal was sent. The store starts the TTL later than that, so
    /// the lease is valid at least until `renewed + ttl`, and errors are retried until then.
    async fn renew(&self, mut connection: ConnectionFlags, ttl_s: i64, mut renewed: Instant) -> Error {
        let ttl = Duration::from_secs(ttl_s.unsigned_abs());
        let interval = (ttl / 3).max(PAUSE_MIN);
        let can_move = connection.per_endpoint().await.is_ok_and(|all| all.len() > 1);
        // An unresponsive member must leave time to try another one.
        let patience = if can_move { ttl / 4 } else { ttl };
        let mut pause = interval;
        loop {
            drop(tokio::time::timeout(pause, self.check.notified()).await);
            let (started, expires) = (Instant::now(), renewed + ttl);
            let one = tokio_stream::once(pb::LeaseKeepAliveRequest { id: self.lease });
            let mut leases = LeaseClient::new(self.channel());
            let response = async { leases.lease_keep_alive(one).await?.into_inner().message().await };
            let response = timeout_at(expires.min(started + patience), response).await;
            let has_time = Instant::now() + PAUSE_MIN < expires;
            pause = PAUSE_MIN;
            let moves = match response {
                Ok(Ok(Some(response))) if response.ttl > 0 => {
                    (renewed, pause) = (started, interval);
                    continue;
                }
                // The token has expired, or users were changed, so log in again.
                Ok(Err(status)) if has_time && needs_login(&status) => false,
                Ok(Err(status)) if !has_time || status.code() == Code::Unauthenticated => {
                    return status.into();
                }
                // The lease survives a member failure or a leader election, so retry.
                Ok(Ok(None) | Err(_)) | Err(_) if has_time && can_move => true,
                Ok(Ok(None) | Err(_)) if has_time => continue,
                Ok(_) | Err(_) => return Error::Failed("session expired".to_owned()),
            };
            if moves {
                connection.try_next_endpoint();
            }
            let until = expires.min(Instant::now() + patience);
            match timeout_at(until, connection.connect_without_timeout()).await {
                Ok(Ok(channel)) => {
                    self.channel.send_if_modified(|current| {
                        *current = channel;
                        moves
                    });
                }
                Ok(Err(error)) if !error.is_unreachable() => return error,
                Ok(Err(_)) | Err(_) => {}
            }
        }
    }
}

/// Grants a lease, runs `work` while renewing it, and then revokes it. If the lease expires, cancels `work`
/// and fails. A TTL that is not positive means [`DEFAULT_TTL_S`].
pub async fn with_session<F>(
    connection: &ConnectionFlags,
    ttl_s: i64,
    work: impl FnOnce(Session) -> F,
) -> Result<(), Error>
where
    F: Future<Output = Result<(), Error>>,
{
    let connection = connection.resolved().await?;
    let channel = connection.connect_without_timeout().await?;
    let request = pb::LeaseGrantRequest { ttl: if ttl_s > 0 { ttl_s } else { DEFAULT_TTL_S }, id: 0 };
    let started = Instant::now();
    let granted = LeaseClient::new(channel.clone()).lease_grant(request).await?.into_inner();
    let session = Session { lease: granted.id, channel: watch::Sender::new(channel), check: Arc::default() };
    let outcome = tokio::select! {
        outcome = work(session.clone()) => outcome,
        error = session.renew(connection.clone(), granted.ttl, started) => Err(error),
    };
    let revoked = async {
        let mut leases = LeaseClient::new(connection.renewed_channel(&session.channel()).await?);
        leases.lease_revoke(pb::LeaseRevokeRequest { id: granted.id }).await?;
        Ok(())
    };
    // If both `work` and the lease revocation failed, return the error from `work`, which is the root cause.
    outcome.and(revoked.await)
}

/// Waits for SIGINT or SIGTERM.
pub async fn interrupted() -> Result<(), Error> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Ok(())
}
