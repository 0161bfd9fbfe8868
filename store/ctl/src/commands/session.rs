//! Keeps a lease alive while a lock or leadership is held, like a session in etcd's `concurrency` package.

use std::time::Duration;

use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::lease_client::LeaseClient;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;
use tonic::Code;

use crate::Error;
use crate::connection::{AuthenticatedChannel, ConnectionFlags};
use crate::error::needs_login;

/// The default session TTL in seconds, as in etcd's client.
pub const DEFAULT_TTL_S: i64 = 60;

/// The minimum interval between renewals, and the retry delay after a failure.
const PAUSE_MIN: Duration = Duration::from_millis(100);

/// Grants a lease, runs `work` with its ID while renewing it, and then revokes it. If the lease expires,
/// cancels `work` and fails. A TTL that is not positive means [`DEFAULT_TTL_S`].
pub async fn with_lease<F>(
    connection: &ConnectionFlags,
    channel: &AuthenticatedChannel,
    ttl_s: i64,
    work: impl FnOnce(i64) -> F,
) -> Result<(), Error>
where
    F: Future<Output = Result<(), Error>>,
{
    let mut leases = LeaseClient::new(channel.clone());
    let ttl_s = if ttl_s > 0 { ttl_s } else { DEFAULT_TTL_S };
    let started = Instant::now();
    let granted = leases.lease_grant(pb::LeaseGrantRequest { ttl: ttl_s, id: 0 }).await?.into_inner();
    let outcome = tokio::select! {
        outcome = work(granted.id) => outcome,
        error = renew(connection, channel.clone(), granted.id, granted.ttl, started) => Err(error),
    };
    let revoked = async {
        let mut leases = LeaseClient::new(connection.renewed_channel(channel).await?);
        leases.lease_revoke(pb::LeaseRevokeRequest { id: granted.id }).await?;
        Ok(())
    };
    // If both `work` and the lease revocation failed, return the error from `work`, which is the root cause.
    outcome.and(revoked.await)
}

/// Renews a lease until it fails permanently, and returns the error.
///
/// `renewed` is when the last successful renewal was sent. The store starts the TTL later than that, so the
/// lease is valid at least until `renewed + ttl`, and errors are retried until then.
async fn renew(
    connection: &ConnectionFlags,
    channel: AuthenticatedChannel,
    id: i64,
    ttl_s: i64,
    mut renewed: Instant,
) -> Error {
    let mut leases = LeaseClient::new(channel);
    let ttl = Duration::from_secs(ttl_s.unsigned_abs());
    let mut pause = (ttl / 3).max(PAUSE_MIN);
    loop {
        tokio::time::sleep(pause).await;
        let started = Instant::now();
        let one = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
        let response = async { leases.lease_keep_alive(one).await?.into_inner().message().await };
        let response = tokio::time::timeout_at(renewed + ttl, response).await;
        let has_time = Instant::now() + PAUSE_MIN < renewed + ttl;
        match response {
            Ok(Ok(Some(response))) if response.ttl > 0 => {
                renewed = started;
                pause = (ttl / 3).max(PAUSE_MIN);
            }
            // The lease survives a member restart or a leader election, so retry.
            Ok(Ok(None)) if has_time => pause = PAUSE_MIN,
            Ok(Err(status)) if has_time && needs_login(&status) => {
                // The token has expired, or users were changed, so log in again.
                match tokio::time::timeout_at(renewed + ttl, connection.connect()).await {
                    Ok(Ok(channel)) => leases = LeaseClient::new(channel),
                    Ok(Err(error)) if !error.is_unreachable() => return error,
                    Ok(Err(_)) | Err(_) => {}
                }
                pause = PAUSE_MIN;
            }
            Ok(Err(status)) if has_time && status.code() != Code::Unauthenticated => pause = PAUSE_MIN,
            Ok(Ok(_)) | Err(_) => return Error::Failed("session expired".to_owned()),
            Ok(Err(status)) => return status.into(),
        }
    }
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
