//! The ledger workload: writes custom resources and reads them back from other servers. Also tests writes
//! with a stale leader fence.

use api::{
    Reason, Status,
    objects::{Fence, ListOptions, WriteOptions},
};
use serde_json::json;

use crate::workloads::{
    invariants::reads::{Acknowledged, COUNTER},
    limits,
    manifests::{CONFIG_MAP, LEASE, LEDGER_NAMESPACE, THING},
    object::Object,
    worker::{Worker, encode},
};

/// The name shared by the Lease, its holder identity and the ConfigMap that the Lease guards.
pub(crate) const FENCED: &str = "fenced";

/// Writes to one server, and reads from any.
pub(crate) async fn writer(worker: Worker, server: usize) {
    let (mut acked, mut round) = (Acknowledged::default(), 0);
    while worker.should_continue().await {
        round += 1;
        let written = match worker.below(2) {
            0 => increment(&worker, server, &mut acked).await,
            _ => append(&worker, server, &format!("entry-{server}-{round}"), &mut acked).await,
        };
        let read = read(&worker, worker.any_server(), &acked, worker.below(2) == 0).await;
        for status in [written, read].into_iter().filter_map(Result::err) {
            if status.is(Reason::NotFound) {
                worker
                    .monitor()
                    .report("read", format!("writer {server} got 404 for an existing object: {status}"));
            }
        }
    }
    for server in 0..worker.servers() {
        worker.until("the ledger is read", || read(&worker, server, &acked, true)).await;
    }
}

async fn append(worker: &Worker, server: usize, name: &str, acked: &mut Acknowledged) -> Result<(), Status> {
    let sent = worker.monitor().now();
    let entry = worker.create(server, THING, LEDGER_NAMESPACE, &THING.manifest(name, json!({}))).await?;
    acknowledged(worker, &entry, sent, acked);
    acked.present.push_back(name.to_owned());
    if acked.present.len() > limits::ENTRIES_MAX
        && let Some(oldest) = acked.present.pop_front()
    {
        let (target, options) = (THING.target(LEDGER_NAMESPACE, &oldest), WriteOptions::default());
        worker.call(worker.server(server).delete(&target, bytes::Bytes::new(), &options)).await?;
        acked.deleted = Some(oldest);
    }
    Ok(())
}

async fn increment(worker: &Worker, server: usize, acked: &mut Acknowledged) -> Result<(), Status> {
    let (target, options) = (THING.target(LEDGER_NAMESPACE, COUNTER), WriteOptions::default());
    let old = worker.get(server, &target).await?;
    let metadata = json!({"resourceVersion": old.metadata.revision.to_string()});
    let new = THING.manifest(COUNTER, json!({"metadata": metadata, "spec": {"count": old.spec.count + 1}}));
    let sent = worker.monitor().now();
    let counter =
        Object::decode(&worker.call(worker.server(server).update(&target, encode(&new), &options)).await?)?;
    acknowledged(worker, &counter, sent, acked);
    acked.count = counter.spec.count;
    let mut state = worker.monitor().state();
    let verdict = state.increments.acknowledged(&counter);
    state.verify("read", verdict);
    Ok(())
}

fn acknowledged(worker: &Worker, object: &Object, sent: std::time::Duration, acked: &mut Acknowledged) {
    acked.revision = object.metadata.revision;
    let mut state = worker.monitor().state();
    let verdict = state.history.acknowledged(object, sent);
    state.verify("watch", verdict);
    state.count("writes to the ledger");
}

/// Lists the ledger workload's custom resources and checks them against the acknowledged writes. Unless
/// `is_consistent` is set, the list passes a minimum resource version, as an informer does.
async fn read(
    worker: &Worker,
    server: usize,
    acked: &Acknowledged,
    is_consistent: bool,
) -> Result<(), Status> {
    let is_consistent = is_consistent || acked.revision == 0;
    let resource_version = if is_consistent { String::new() } else { acked.revision.to_string() };
    let options = ListOptions { resource_version, ..ListOptions::default() };
    let (revision, items) = worker.list(server, &THING.target(LEDGER_NAMESPACE, ""), &options).await?;
    if let Err(why) = acked.verify(revision, &items, is_consistent) {
        let version = options.resource_version;
        worker
            .monitor()
            .report("read", format!("a list from server {server} with resource version {version:?} {why}"));
    }
    Ok(())
}

/// Starts a new leadership term on one server, and immediately writes as the former leader on another. The
/// write must be rejected (invariant C4).
pub(crate) async fn fence(worker: Worker) {
    while worker.should_continue().await {
        if let Ok(Some(written)) = write_as_former_leader(&worker).await {
            worker.monitor().report("fence", format!("{written} was written in a term that had ended"));
        }
        worker.pause().await;
    }
}

async fn write_as_former_leader(worker: &Worker) -> Result<Option<Object>, Status> {
    let target = LEASE.target(LEDGER_NAMESPACE, FENCED);
    let lease = worker.get(worker.any_server(), &target).await?;
    let transitions = lease.spec.lease_transitions;
    let next = json!({
        "metadata": {"resourceVersion": lease.metadata.revision.to_string()},
        "spec": {"leaseTransitions": transitions + 1},
    });
    worker.patch(worker.any_server(), &target, &next, &WriteOptions::default()).await?;
    let fence =
        Fence { namespace: LEDGER_NAMESPACE.into(), name: FENCED.into(), holder: FENCED.into(), transitions };
    let options = WriteOptions { fence: Some(fence), ..WriteOptions::default() };
    let patch = json!({"data": {"term": transitions.to_string()}});
    let response = worker
        .patch(worker.any_server(), &CONFIG_MAP.target(LEDGER_NAMESPACE, FENCED), &patch, &options)
        .await;
    if response.as_ref().is_err_and(|status| status.is(Reason::Conflict)) {
        worker.monitor().count("writes fenced off");
    }
    Ok(response.ok())
}
