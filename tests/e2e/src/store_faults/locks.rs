//! The lock workload: clients contend for a lock before, during and after a fault.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context, ensure};
use bytes::Bytes;
use harness::check::lock::{self, Guarded, LockHistory, LockKey};
use proto::etcd::etcdserverpb as pb;
use proto::etcd::mvccpb;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::store_faults::calls;
use crate::store_faults::cluster::Cluster;
use crate::store_faults::contender::{Contender, GUARDED, Guards, LOCK, LockRecorder};
use crate::store_faults::coverage::Coverage;
use crate::store_faults::fault::{Fault, RunState};
use crate::store_faults::limits::{CONTENDERS, LOCKS_MIN, LOCKS_TRAFFIC, POLL};
use crate::store_faults::run::{end, inject};
use harness::store_load::watcher;
use harness::store_load::workload::Record;

/// The key of the final write, which marks the end of a run.
const END: &str = "lock~end";

/// Injects a fault during the lock workload and checks the client history.
pub async fn run(fault: Fault, seed: u64, guards: Guards) -> anyhow::Result<Coverage> {
    let cluster = Cluster::start(fault.layout()).await?;
    let mut scene = RunState { cluster, record: Record::default(), seen: Coverage::default() };
    let (notes, stop, begin) =
        (LockRecorder::default(), CancellationToken::new(), tokio::time::Instant::now());
    let addresses: Vec<_> = scene.cluster.places().map(|at| scene.cluster.client_address(at)).collect();
    let mut contenders = JoinSet::new();
    for number in 1..=CONTENDERS {
        let quick = addresses.iter().map(|address| calls::channel(*address)).collect();
        let blocking = addresses.iter().map(|address| watcher::channel(*address)).collect();
        let delivered = (notes.clone(), scene.record.clone());
        let contender = Contender::new(number, (quick, blocking), (begin, seed, guards), delivered);
        contenders.spawn(contender.run(stop.clone()));
    }
    traffic(&notes, "before the fault").await?;
    inject(fault, &mut scene).await?;
    traffic(&notes, "after the fault").await?;
    stop.cancel();
    end(contenders).await?;
    verify(&mut scene, &notes).await?;
    Ok(scene.seen)
}

/// Waits until the lock has been acquired often enough for a valid run.
async fn traffic(notes: &LockRecorder, when: &str) -> anyhow::Result<()> {
    let (before, deadline) = (notes.taken(), Instant::now() + LOCKS_TRAFFIC);
    while notes.taken() < before + LOCKS_MIN {
        let taken = notes.taken() - before;
        ensure!(Instant::now() < deadline, "invalid run: {taken} locks taken {when}, {LOCKS_MIN} are needed");
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

async fn verify(scene: &mut RunState, notes: &LockRecorder) -> anyhow::Result<()> {
    let member = *scene.cluster.members().first().context("there are no members")?;
    let (last, events) = events(&scene.cluster, member).await?;
    scene.cluster.agree(last).await?;
    let notes = notes.all();
    let (places, writes) = history(&events)?;
    scene.seen.add_required("locks taken", notes.holders.len() as u64)?;
    scene.seen.add_required("guarded writes", writes.len() as u64)?;
    scene.seen.add_required("leases renewed", notes.renewed)?;
    scene.seen.add("holders gone silent", notes.silent);
    scene.seen.add("writes fenced off", notes.fenced);
    let lock_history = LockHistory { holders: notes.holders, places, writes, leases: notes.leases };
    lock::check_all(&lock_history).map_err(|fault| anyhow::Error::from(fault).context("S9, S10"))
}

/// Reconstructs the lifetimes of the lock keys and the protected writes from watch events.
fn history(events: &[mvccpb::Event]) -> anyhow::Result<(Vec<LockKey>, Vec<Guarded>)> {
    let (mut places, mut open, mut writes) = (Vec::new(), BTreeMap::<Bytes, i64>::new(), Vec::new());
    for event in events {
        let kv = event.kv.as_ref().context("an event without a key")?;
        let deleted = event.r#type == i32::from(mvccpb::event::EventType::Delete);
        if kv.key == GUARDED {
            let token = std::str::from_utf8(&kv.value)?.parse()?;
            writes.push(Guarded { token, revision: kv.mod_revision });
        } else if deleted {
            let token = open.remove(&kv.key).context("a key was deleted that never was")?;
            places.push(LockKey { token, gone: Some(kv.mod_revision) });
        } else if kv.create_revision == kv.mod_revision && kv.key != END {
            open.insert(kv.key.clone(), kv.create_revision);
        }
    }
    places.extend(open.into_values().map(|token| LockKey { token, gone: None }));
    Ok((places, writes))
}

/// Writes the end marker. Returns its revision and all events under the lock's prefix.
async fn events(cluster: &Cluster, member: usize) -> anyhow::Result<(i64, Vec<mvccpb::Event>)> {
    let last = cluster.put(member, END).await?;
    let create = pb::WatchCreateRequest {
        key: LOCK.into(),
        range_end: "lock\u{7f}".into(),
        start_revision: 1,
        ..Default::default()
    };
    let responses = watcher::responses(cluster.client_address(member), create, last).await?;
    Ok((last, responses.concat()))
}
