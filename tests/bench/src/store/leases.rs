//! Measures the cost of a keep-alive, and the effect of mass lease expiry on other requests.

use std::time::{Duration, Instant};

use anyhow::Context;
use proto::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    lease_client::LeaseClient,
};
use tokio::sync::{Mutex, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Streaming, transport::Channel};

use super::{members::Members, work};
use crate::{
    grpc,
    limits::REQUEST_TIMEOUT,
    load::{self, Load, Until},
    wire::Target,
};

/// Number of clients, each renewing one lease.
const CLIENTS: usize = 100;
/// TTL of the renewed leases in seconds, longer than the measurement.
const LONG_TTL_S: i64 = 3600;
/// Number of clients that write while leases expire.
const PUT_CLIENTS: usize = 100;

struct Stream {
    requests: mpsc::Sender<LeaseKeepAliveRequest>,
    responses: Streaming<LeaseKeepAliveResponse>,
    lease: i64,
}

/// Keeps leases alive.
pub async fn keep_alive(target: &Target, servers: &[u32], limit: Duration) -> anyhow::Result<Load> {
    let mut streams = Vec::new();
    for _ in 0..CLIENTS {
        streams.push(Mutex::new(open(target).await.context("opening a stream of keep-alives")?));
    }
    let streams = &streams;
    let renew = |client: usize, _| async move {
        let mut stream = streams[client].lock().await;
        let id = stream.lease;
        stream.requests.send(LeaseKeepAliveRequest { id }).await?;
        let response = tokio::time::timeout(REQUEST_TIMEOUT, stream.responses.message()).await??;
        anyhow::ensure!(response.is_some_and(|response| response.ttl > 0), "the lease has expired");
        Ok(())
    };
    load::run(servers, CLIENTS, Until::Elapsed(limit), renew).await
}

async fn open(target: &Target) -> anyhow::Result<Stream> {
    let channel = Channel::from_shared(format!("http://{}", target.address))?.tcp_nodelay(true);
    let mut client = LeaseClient::new(channel.connect().await?);
    let granted = client.lease_grant(LeaseGrantRequest { ttl: LONG_TTL_S, id: 0 }).await?.into_inner();
    let (requests, outgoing) = mpsc::channel(1);
    requests.send(LeaseKeepAliveRequest { id: granted.id }).await?;
    let mut responses = client.lease_keep_alive(ReceiverStream::new(outgoing)).await?.into_inner();
    responses.message().await?.context("no response to the first keep-alive")?;
    Ok(Stream { requests, responses, lease: granted.id })
}

/// Returns the ratio of the p99 put latency while `leases` leases expire to that before.
pub async fn expiry(cluster: &Members, leases: u64, limit: Duration) -> anyhow::Result<f64> {
    let before = work::put(&cluster.targets, &cluster.pids(), PUT_CLIENTS, limit).await?;
    // At 2,000 or more grants per second, all leases are granted well before the first expires.
    let ttl_s = 3 + i64::try_from(leases / 2000)?;
    let begin = Instant::now();
    let connections = &work::connect(&cluster.targets, CLIENTS).await?;
    let grant = |client: usize, _| async move {
        let request = LeaseGrantRequest { ttl: ttl_s, id: 0 };
        let connection = &connections[client % connections.len()];
        let granted: LeaseGrantResponse = grpc::unary(connection, grpc::LEASE_GRANT, &request).await?;
        anyhow::ensure!(granted.error.is_empty(), "{}", granted.error);
        Ok(())
    };
    load::run(&cluster.pids(), CLIENTS, Until::Count(leases), grant).await?;
    let spread = begin.elapsed();
    let first_end = Duration::from_secs(ttl_s.unsigned_abs());
    tokio::time::sleep(first_end.saturating_sub(spread)).await;
    let during = work::put(&cluster.targets, &cluster.pids(), PUT_CLIENTS, spread + limit).await?;
    let p99 = |load: &Load| load.latencies.quantile(0.99).as_secs_f64();
    Ok(p99(&during) / p99(&before))
}
