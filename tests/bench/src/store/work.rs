//! Closed-loop store workloads: puts, reads and transactions with 8-byte keys and 256-byte values.

use std::{sync::LazyLock, time::Duration};

use bytes::Bytes;
use harness::store_load::requests::swap;
use proto::etcd::etcdserverpb::{PutRequest, RangeRequest};
use rand::{RngCore, SeedableRng, rngs::StdRng};

use crate::{
    grpc,
    limits::STORE_CONNECTIONS_MAX,
    load::{self, Load, Until},
    wire::{Connection, Target},
};

/// Number of distinct 8-byte keys.
pub const KEYS: u64 = 100_000;
/// The default value size.
pub const VALUE_BYTES: usize = 256;
/// The maximum size that [`value`] supports.
pub const VALUE_BYTES_MAX: usize = 4096;
/// Size of the random pool that values are sliced from, large enough that adjacent values share no data.
const RANDOM_BYTES: usize = 16 << 20;

/// Sends puts from `clients` clients, spread over all members.
pub async fn put(
    targets: &[Target],
    servers: &[u32],
    clients: usize,
    limit: Duration,
) -> anyhow::Result<Load> {
    fill(targets, servers, clients, Until::Elapsed(limit), VALUE_BYTES, key).await
}

/// Puts values of `value_bytes` bytes under the keys that `key` returns.
pub async fn fill(
    targets: &[Target],
    servers: &[u32],
    clients: usize,
    until: Until,
    value_bytes: usize,
    key: impl Fn(u64) -> Bytes,
) -> anyhow::Result<Load> {
    let connections = &connect(targets, clients).await?;
    let put = |client: usize, number: u64| {
        let request =
            PutRequest { key: key(number), value: value(number, value_bytes), ..PutRequest::default() };
        let frame = grpc::frame(&request);
        async move { grpc::call(&connections[client % connections.len()], grpc::PUT, frame).await.map(drop) }
    };
    load::run(servers, clients, until, put).await
}

/// Sends single-key reads, spread over all members.
pub async fn range(
    targets: &[Target],
    servers: &[u32],
    clients: usize,
    serializable: bool,
    limit: Duration,
) -> anyhow::Result<Load> {
    let connections = &connect(targets, clients).await?;
    let range = |client: usize, number: u64| {
        let request = RangeRequest { key: key(number), serializable, ..RangeRequest::default() };
        let frame = grpc::frame(&request);
        async move { grpc::call(&connections[client % connections.len()], grpc::RANGE, frame).await.map(drop) }
    };
    load::run(servers, clients, Until::Elapsed(limit), range).await
}

/// Sends Kubernetes-style transactions: put if the revision matches, otherwise get. Half of them create a new
/// key.
pub async fn txn(
    targets: &[Target],
    servers: &[u32],
    clients: usize,
    limit: Duration,
) -> anyhow::Result<Load> {
    let connections = &connect(targets, clients).await?;
    let txn = |client: usize, number: u64| {
        let key = Bytes::from([b"k".as_slice(), &(number / 2).to_be_bytes()].concat());
        let frame = grpc::frame(&swap(key, 0, value(number, VALUE_BYTES)));
        async move { grpc::call(&connections[client % connections.len()], grpc::TXN, frame).await.map(drop) }
    };
    load::run(servers, clients, Until::Elapsed(limit), txn).await
}

/// Connections that clients share, spread over all members.
pub async fn connect(targets: &[Target], clients: usize) -> anyhow::Result<Vec<Connection>> {
    let mut connections = Vec::new();
    for target in targets.iter().cycle().take(clients.min(STORE_CONNECTIONS_MAX)) {
        connections.push(Connection::open(target).await?);
    }
    Ok(connections)
}

/// Returns an 8-byte key. Consecutive numbers are far apart in the key space.
pub fn key(number: u64) -> Bytes {
    // Knuth's multiplicative hash avoids access patterns that a store could exploit.
    let spread = number.wrapping_mul(2_654_435_761) % KEYS;
    Bytes::copy_from_slice(&spread.to_be_bytes())
}

/// Returns an incompressible value of up to [`VALUE_BYTES_MAX`] bytes that differs for consecutive numbers.
/// Repetitive values would unfairly favor a store that compresses.
pub fn value(number: u64, bytes: usize) -> Bytes {
    static RANDOM: LazyLock<Bytes> = LazyLock::new(|| {
        let mut bytes = vec![0; RANDOM_BYTES + VALUE_BYTES_MAX];
        StdRng::seed_from_u64(0).fill_bytes(&mut bytes);
        bytes.into()
    });
    let start = number.wrapping_mul(2_654_435_761) as usize % RANDOM_BYTES;
    RANDOM.slice(start..start + bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_eight_bytes_and_repeat_after_the_whole_space() {
        let all: std::collections::BTreeSet<Bytes> = (0..KEYS).map(key).collect();
        assert_eq!(all.len() as u64, KEYS);
        assert!(all.iter().all(|key| key.len() == 8));
    }
}
