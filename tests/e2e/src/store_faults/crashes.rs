//! A member that is killed at one change of its disk after the other, while it starts, serves, or makes its state durable: what it has acknowledged is there
//! afterwards.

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

/// What was written, by the number of the write, which its value begins with.
#[derive(Default)]
struct Written {
    next: usize,
    /// By key: the last write that was acknowledged, and its revision.
    acknowledged: BTreeMap<Bytes, (usize, i64)>,
    /// Writes of which nobody knows whether they happened.
    unanswered: BTreeSet<usize>,
}

/// What is left after a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Left {
    /// All that was written: the program was killed.
    Written,
    /// What was synced: the machine lost its power.
    Synced,
}

/// Lets a member live so long that it makes some changes of its disk, then as many more, and so on, each time with what the lives before have left. Without power that
/// includes files that were deleted, and the next life has more to do before it serves.
pub async fn after_changes(lives: u32, more: usize, left: Left) -> anyhow::Result<Coverage> {
    let powered_disks = left == Left::Synced;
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
    seen.add_surely("acknowledged writes", (written.next - written.unanswered.len()) as u64)?;
    ensure!(seen.count("crashes of a member that served") > 0, "invalid run: it never came to serve");
    Ok(seen)
}

/// Writes until the member is gone, and says whether it ever answered.
async fn live(cluster: &mut Cluster, written: &mut Written) -> anyhow::Result<bool> {
    let deadline = Instant::now() + READY;
    let mut serves = false;
    while !cluster.has_ended(0)? {
        ensure!(Instant::now() < deadline, "it lives, and writes nothing: {}", cluster.last_words(0));
        if !serves {
            serves = written.check(cluster).await?.is_some();
        }
        if !serves || !written.write(cluster).await {
            tokio::time::sleep(POLL).await;
        }
    }
    ensure!(cluster.has_crashed(0), "it ended by itself: {}", cluster.last_words(0));
    Ok(serves)
}

impl Written {
    /// Writes the next value; whether it was acknowledged.
    async fn write(&mut self, cluster: &Cluster) -> bool {
        let number = self.next;
        self.next += 1;
        let key = Bytes::from(format!("{PREFIX}{}", number % CRASH_KEYS));
        // Long values are kept apart from their keys.
        let filler = "x".repeat(CRASH_VALUE_BYTES * (number % 2));
        let value = format!("{number}/{filler}").into();
        match cluster.kv(0).put(pb::PutRequest { key: key.clone(), value, ..Default::default() }).await {
            Ok(answer) => {
                let revision = answer.into_inner().header.map_or(0, |header| header.revision);
                self.acknowledged.insert(key, (number, revision));
                true
            }
            Err(_) => {
                self.unanswered.insert(number);
                false
            }
        }
    }

    /// Whether what was acknowledged is there; `None` if the member does not answer.
    async fn check(&self, cluster: &Cluster) -> anyhow::Result<Option<()>> {
        let end = PREFIX.replace('/', "0");
        let range = pb::RangeRequest { key: PREFIX.into(), range_end: end.into(), ..Default::default() };
        let Ok(answer) = cluster.kv(0).range(range).await else { return Ok(None) };
        let kvs = answer.into_inner().kvs;
        for (key, (number, revision)) in &self.acknowledged {
            let found = kvs.iter().find(|kv| kv.key == *key);
            let found = found.with_context(|| format!("S2: {key:?} of revision {revision} is gone"))?;
            let other = self.number(found).with_context(|| format!("S2: {key:?} has what nobody wrote"))?;
            let is_it = other == *number && found.mod_revision == *revision;
            let is_later =
                other > *number && found.mod_revision > *revision && self.unanswered.contains(&other);
            ensure!(
                is_it || is_later,
                "S2: {key:?} has write {other} of revision {}, and {number} was acknowledged at {revision}",
                found.mod_revision
            );
        }
        Ok(Some(()))
    }

    /// Which write it was, if it is whole.
    fn number(&self, kv: &mvccpb::KeyValue) -> Option<usize> {
        let (number, filler) = std::str::from_utf8(&kv.value).ok()?.split_once('/')?;
        let number = number.parse().ok()?;
        (filler.len() == CRASH_VALUE_BYTES * (number % 2)).then_some(number)
    }
}
