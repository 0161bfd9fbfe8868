//! Hanging disk reads must block only the requests that need the disk.

use std::time::Instant;

use anyhow::{Context, ensure};
use bytes::Bytes;
use harness::retry;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::kv_client::KvClient;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::store_faults::cluster::{Cluster, Layout};
use crate::store_faults::damage::{Target, find};
use crate::store_faults::limits::{
    FLUSH_AFTER, HANGING_BYTES, HANGING_READS, HANGING_READS_MIN, POLL, READY,
};

fn key(number: usize) -> Bytes {
    format!("cold/{number}").into()
}

/// Reads uncached keys from a hanging disk. The member must still serve status requests and writes.
pub async fn check_hanging_reads() -> anyhow::Result<()> {
    let mut cluster =
        Cluster::start(Layout { places: 1, founders: 1, flush_after: FLUSH_AFTER, ..Layout::default() })
            .await?;
    for number in 0..HANGING_READS {
        put(cluster.setup_kv(0), key(number), HANGING_BYTES).await?;
    }
    for number in 0..2 * FLUSH_AFTER {
        put(cluster.setup_kv(0), format!("warm/{number}").into(), 1).await?;
    }
    retry(READY, POLL, async || find(&cluster, 0, Target::Table)).await.context("nothing was flushed")?;
    // Restart the member to empty its caches.
    cluster.kill(0)?;
    cluster.spawn(0)?;
    cluster.ready(0).await?;

    cluster.disturb_disk(0, "reads hang")?;
    let mut reads = JoinSet::new();
    for number in 0..HANGING_READS {
        let mut kv = cluster.setup_kv(0);
        let request = pb::RangeRequest { key: key(number), ..Default::default() };
        reads.spawn(async move { kv.range(request).await });
    }
    let deadline = Instant::now() + READY;
    while cluster.reads_held(0) < HANGING_READS_MIN {
        let held = cluster.reads_held(0);
        ensure!(Instant::now() < deadline, "{held} reads hang, and no more come to the disk");
        tokio::time::sleep(POLL).await;
    }
    cluster.status(0).await.context("a member with hanging reads does not respond")?;
    put(cluster.kv(0), "new".into(), 1).await.context("a member whose reads hang takes no writes")?;

    cluster.disturb_disk(0, "")?;
    reads.abort_all();
    for number in 0..HANGING_READS {
        let request = pb::RangeRequest { key: key(number), ..Default::default() };
        let found = cluster.kv(0).range(request).await?.into_inner().kvs;
        ensure!(matches!(&found[..], [kv] if kv.value.len() == HANGING_BYTES), "{number} is lost");
    }
    Ok(())
}

async fn put(mut kv: KvClient<Channel>, key: Bytes, bytes: usize) -> anyhow::Result<()> {
    let value = (0..bytes).map(|_| rand::random::<u8>()).collect::<Vec<_>>();
    kv.put(pb::PutRequest { key, value: value.into(), ..Default::default() }).await?;
    Ok(())
}
