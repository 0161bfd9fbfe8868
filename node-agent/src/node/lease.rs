//! The node's heartbeat: a Lease in kube-node-lease, renewed every few seconds.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use client::{
    error::chain,
    neighbors::{HEARTBEAT_REQUESTED, UNREACHABLE},
    timers,
    volumes::annotation,
};
use k8s_openapi::{
    api::{
        coordination::v1::{Lease, LeaseSpec},
        core::v1::Node,
    },
    apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference},
};
use serde_json::json;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::neighbors::{self, Prober};
use crate::{limits, shared::Shared};

/// The namespace of node Leases.
pub const NAMESPACE: &str = "kube-node-lease";

/// Renews the Lease until shutdown. If `prober` is set, the Lease also lists the neighbor nodes to probe and
/// those found unreachable.
pub async fn run(shared: Arc<Shared>, prober: Option<Arc<dyn Prober>>, shutdown: CancellationToken) {
    let (assigned, report) = (watch::Sender::new(Vec::new()), watch::Sender::new(String::new()));
    let requested = Arc::new(Notify::new());
    let probing = async {
        let Some(prober) = &prober else { return };
        let notify = Arc::clone(&requested);
        shared.own_node.on_change(move |change| {
            let [old, new] = [&change.old, &change.new]
                .map(|node| annotation(&node.as_ref()?.metadata, HEARTBEAT_REQUESTED));
            if old != new {
                notify.notify_one();
            }
        });
        neighbors::run(prober.as_ref(), &assigned, &report).await;
    };
    let renewing = async {
        let (mut is_owned, mut revision, mut reports) = (false, None, report.subscribe());
        let interval = shared.options.lease_interval;
        let mut backoff =
            timers::NODE_LEASE_RETRY.up_to(interval.min(timers::NODE_LEASE_RETRY.max())).backoff();
        loop {
            let started = tokio::time::Instant::now();
            let unreachable = prober.is_some().then(|| reports.borrow_and_update().clone());
            let renewed = tokio::select! {
                biased;
                renewed = renew(&shared, is_owned, unreachable) => renewed,
                // The list of unreachable neighbors changed. Restart the renewal, because the pending request
                // may be waiting for an API server on a machine that just became unreachable.
                _ = reports.changed() => continue,
            };
            let pause = match renewed {
                Ok(lease) => {
                    assigned.send_replace(client::neighbors::assigned(&lease.metadata));
                    let newest = client::refs::revision(&lease.metadata);
                    is_owned = lease.metadata.owner_references.is_some_and(|all| !all.is_empty());
                    backoff.reset();
                    let writes = revision.replace(newest).map(|before| newest.saturating_sub(before));
                    let offset = slot_offset(&shared.options.node_name, writes);
                    align_to_slot(until_next_beat(interval, started.elapsed()), shared.clock.now(), offset)
                }
                // After a timeout, try the next server at once.
                Err(error) => {
                    warn!(error = chain(&error), "the node's lease could not be renewed");
                    backoff.next_delay().saturating_sub(started.elapsed())
                }
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = requested.notified() => {}
                _ = reports.changed() => {}
            }
        }
    };
    shutdown.run_until_cancelled(async { tokio::join!(probing, renewing) }).await;
}

/// Returns the delay until the next Lease renewal, given that the last one lasted `took`. Keeps the node on
/// its original schedule. Otherwise a stalled API server that responds to all nodes at once would synchronize
/// their renewals.
fn until_next_beat(interval: Duration, took: Duration) -> Duration {
    interval.saturating_sub(remainder(took, interval))
}

/// Returns the time from a [`limits::LEASE_TICK`] to the node's slot, given the number of `writes` to the cluster
/// between the last two renewals. A small cluster needs only one commit per tick, but the renewals of a large
/// one would delay other requests if they all arrived together.
fn slot_offset(node: &str, writes: Option<u64>) -> Duration {
    if writes.is_some_and(|writes| writes < limits::LEASE_SPREAD_WRITES_MIN) {
        return Duration::ZERO;
    }
    limits::LEASE_TICK / limits::LEASE_SLOTS
        * (node.bytes().map(u32::from).sum::<u32>() % limits::LEASE_SLOTS)
}

/// Shortens `pause` so that it ends `offset` after a wall-clock multiple of [`limits::LEASE_TICK`].
fn align_to_slot(pause: Duration, now: jiff::Timestamp, offset: Duration) -> Duration {
    if pause <= limits::LEASE_TICK {
        return pause;
    }
    let end = now.as_duration().unsigned_abs().saturating_add(pause);
    pause.saturating_sub(remainder(end.saturating_sub(offset), limits::LEASE_TICK))
}

fn remainder(time: Duration, period: Duration) -> Duration {
    let ns = time.as_nanos().checked_rem(period.as_nanos()).unwrap_or(0);
    Duration::from_nanos(u64::try_from(ns).unwrap_or(0))
}

/// Renews or creates the Lease. `is_owned` is true if the Lease already has an owner reference to the Node,
/// so that it is deleted with the Node.
async fn renew(shared: &Shared, is_owned: bool, unreachable: Option<String>) -> Result<Lease, client::Error> {
    let name = &shared.options.node_name;
    let now = MicroTime(shared.clock.now());
    let duration = i32::try_from(shared.options.lease_duration.as_secs()).unwrap_or(i32::MAX);
    let spec = LeaseSpec {
        holder_identity: Some(name.clone()),
        lease_duration_seconds: Some(duration),
        renew_time: Some(now),
        ..LeaseSpec::default()
    };
    let mut patch = json!({"spec": spec});
    let annotations = unreachable.map(|names| BTreeMap::from([(UNREACHABLE.to_owned(), names)]));
    if let Some(annotations) = &annotations {
        patch["metadata"]["annotations"] = json!(annotations);
    }
    // The first renewals may come before the Node is registered.
    let known = if is_owned { None } else { owner(shared).await.ok() };
    if let Some(owner) = &known {
        patch["metadata"]["ownerReferences"] = json!([owner]);
    }
    match shared.client.namespaced::<Lease>(NAMESPACE).merge(name, &patch).await {
        Err(error) if error.is_not_found() => {}
        other => return other,
    }
    // A Lease without an owner would never be collected if the Node does not appear.
    let owner = match known {
        Some(owner) => owner,
        None => owner(shared).await?,
    };
    let lease = Lease {
        metadata: ObjectMeta {
            name: Some(name.clone()),
            namespace: Some(NAMESPACE.into()),
            annotations,
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        },
        spec: Some(spec),
    };
    shared.client.create(&lease).await
}

async fn owner(shared: &Shared) -> Result<OwnerReference, client::Error> {
    let name = &shared.options.node_name;
    let node = shared.client.all::<Node>().get(name).await?;
    Ok(super::owner_reference(name, client::refs::uid(&node)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_response_does_not_shift_later_renewals() {
        let pause = |took_s| until_next_beat(Duration::from_secs(10), Duration::from_secs(took_s)).as_secs();
        assert_eq!([0, 3, 14, 20].map(pause), [10, 7, 6, 10]);
    }

    #[test]
    fn a_renewal_is_moved_to_the_start_of_its_slot() {
        let now = jiff::Timestamp::from_millisecond(1_700_000_000_030).unwrap();
        let pause = |ms, offset_ms| {
            align_to_slot(Duration::from_millis(ms), now, Duration::from_millis(offset_ms)).as_millis()
        };
        assert_eq!([11_400, 10_000, 9_970, 20].map(|ms| pause(ms, 0)), [9_970, 9_970, 9_970, 20]);
        assert_eq!(pause(10_000, 500), 8_470);
    }

    #[test]
    fn only_a_large_cluster_spreads_its_renewals() {
        let offsets = |writes| ["n0", "n1", "n2", "n3"].map(|node| slot_offset(node, writes).as_millis());
        assert_eq!(offsets(Some(1_030)), [0; 4]);
        assert_eq!([offsets(Some(5_030)), offsets(None)], [[1_000, 1_500, 0, 500]; 2]);
    }
}
