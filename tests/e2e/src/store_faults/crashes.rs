//! Crash-point testing: kills a member at successive disk operations during startup, serving and flushing,
//! and checks that acknowledged writes survive.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use anyhow::{Context, ensure};
use bytes::Bytes;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::mvccpb;

use crate::store_faults::cluster::{Cluster, Layout};
use crate::store_faults::coverage::Coverage;
use crate::store_faults::limits::{CRASH_KEYS, CRASH_VALUE_BYTES, FLUSH_OFTEN, POLL, READY};

const PREFIX: &str = "crash/";

/// The history of writes. Each value starts with its write's sequence number.
#[derive(Default)]
struct Written {
    next: usize,
    /// The sequence number and revision of each key's last acknowledged write.
    acknowledged: BTreeMap<Bytes, (usize, i64)>,
    /// Writes whose outcome is unknown.
    indeterminate: BTreeSet<usize>,
}

/// The data that survives a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// All written data survives, as after a process crash.
    Written,
    /// Only fsynced data survives, as after a power loss.
    Synced,
}

/// Restarts a member repeatedly on the same disk, crashing it `more` disk operations later each time. After a
/// power loss, deleted files can reappear, so the next start has more recovery work.
pub async fn after_changes(lives: u32, more: usize, left: Durability) -> anyhow::Result<Coverage> {
    let powered_disks = left == Durability::Synced;
    let layout =
        Layout { places: 1, founders: 1, flush_after: FLUSH_OFTEN, powered_disks, ..Layout::default() };
    let mut cluster = Cluster::start(layout).await?;
    let (mut written, mut seen) = (Written::default(), Coverage::default());
    for changes in (1..).step_by(more).take(lives as usize) {
        cluster.kill(0)?;
        cluster.crash_after(0, Some(changes))?;
        cluster.spawn(0)?;
        let served = live(&mut cluster, &mut written).await;
        let served = served.with_context(|| format!("killed at change {changes}"))?;
        if powered_disks {
            cluster.powered_disk(0)?.lose_power()?;
        }
        seen.add("crashes", 1);
        seen.add("crashes of a member that served", u64::from(served));
    }
    cluster.crash_after(0, None)?;
    cluster.spawn(0)?;
    cluster.ready(0).await?;
    written.check(&cluster).await?.context("a member that is ready reads")?;
    seen.add_required("acknowledged writes", (written.next - written.indeterminate.len()) as u64)?;
    ensure!(seen.count("crashes of a member that served") > 0, "invalid run: it never came to serve");
    Ok(seen)
}

/// Writes until the member crashes. Returns whether it ever served a request.
async fn live(cluster: &mut Cluster, written: &mut Written) -> anyhow::Result<bool> {
    let deadline = Instant::now() + READY;
    let mut serves = false;
    while !cluster.has_ended(0)? {
        ensure!(
            Instant::now() < deadline,
            "the member is running but not writing: {}",
            cluster.member_log_tail(0)
        );
        if !serves {
            serves = written.check(cluster).await?.is_some();
        }
        if !serves || !written.write(cluster).await {
            tokio::time::sleep(POLL).await;
        }
    }
    ensure!(cluster.has_crashed(0), "the member exited unexpectedly: {}", cluster.member_log_tail(0));
    Ok(serves)
}

impl Written {
    /// Writes the next value and returns whether it was acknowledged.
    async fn write(&mut self, cluster: &Cluster) -> bool {
        let number = self.next;
        self.next += 1;
        let key = Bytes::from(format!("{PREFIX}{}", number % CRASH_KEYS));
        // Alternate the size, because large values are stored separately from their keys.
        let filler = "x".repeat(CRASH_VALUE_BYTES * (number % 2));
        let value = format!("{number}/{filler}").into();
        match cluster.kv(0).put(pb::PutRequest { key: key.clone(), value, ..Default::default() }).await {
            Ok(response) => {
                let revision = response.into_inner().header.map_or(0, |header| header.revision);
                self.acknowledged.insert(key, (number, revision));
                true
            }
            Err(_) => {
                self.indeterminate.insert(number);
                false
            }
        }
    }

    /// Checks that all acknowledged writes are present. Returns `None` if the member does not respond.
    async fn check(&self, cluster: &Cluster) -> anyhow::Result<Option<()>> {
        let end = PREFIX.replace('/', "0");
        let range = pb::RangeRequest { key: PREFIX.into(), range_end: end.into(), ..Default::default() };
        let Ok(response) = cluster.kv(0).range(range).await else { return Ok(None) };
        let kvs = response.into_inner().kvs;
        for (key, (number, revision)) in &self.acknowledged {
            let found = kvs.iter().find(|kv| kv.key == *key);
            let found = found.with_context(|| format!("S2: {key:?} of revision {revision} is gone"))?;
            let other = self
                .number(found)
                .with_context(|| format!("S2: {key:?} has a value that was never written"))?;
            let is_it = other == *number && found.mod_revision == *revision;
            let is_later =
                other > *number && found.mod_revision > *revision && self.indeterminate.contains(&other);
            ensure!(
                is_it || is_later,
                "S2: {key:?} has write {other} of revision {}, and {number} was acknowledged at {revision}",
                found.mod_revision
            );
        }
        Ok(Some(()))
    }

    /// Returns a value's sequence number, or `None` if the value is corrupt.
    fn number(&self, kv: &mvccpb::KeyValue) -> Option<usize> {
        let (number, filler) = std::str::from_utf8(&kv.value).ok()?.split_once('/')?;
        let number = number.parse().ok()?;
        (filler.len() == CRASH_VALUE_BYTES * (number % 2)).then_some(number)
    }
}
