//! Runs the periodic node health check, and passes the monitor's verdicts to the workers.

use std::{collections::BTreeMap, io::ErrorKind, sync::Arc, time::Duration};

use client::{
    Client, Error, Informer, ObjectKey, Queue, clock,
    election::Connect,
    error::chain,
    neighbors::{self, Neighbor},
    protected::{self, HEARTBEATS},
    refs, timers,
};
use futures::{StreamExt as _, stream};
use k8s_openapi::api::{coordination::v1::Lease, core::v1::Node};
use parking_lot::Mutex;
use serde_json::json;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};
use tracing::debug;

use super::{
    LEASES,
    monitor::{Monitor, Plan, Verdict},
};
use crate::limits;

/// A canary Lease that the controller renews to verify that nodes are able to renew theirs.
const CANARY: &str = "node-lifecycle-controller.kontiki.io";

/// The monitor's latest decision for each node.
pub(super) type Verdicts = Arc<Mutex<BTreeMap<String, Verdict>>>;

pub(super) struct Watch {
    pub(super) client: Client,
    pub(super) connect: Option<Connect>,
    pub(super) nodes: Informer<Node>,
    pub(super) leases: Informer<Lease>,
    pub(super) verdicts: Verdicts,
    pub(super) queue: Queue<ObjectKey>,
    /// Triggers a health check before the period elapses.
    pub(super) wakeup: Arc<Notify>,
    pub(super) period: Duration,
}

impl Watch {
    /// Runs the health check loop. Never returns.
    pub(super) async fn run(&self, mut monitor: Monitor) {
        let (mut is_in_doubt, mut planned, mut since) = (false, Duration::ZERO, Instant::now());
        loop {
            if is_in_doubt {
                self.wait_until_current().await;
            }
            monitor.advance(planned, since.elapsed());
            let Some(plan) = self.check_nodes(&mut monitor, is_in_doubt) else {
                (is_in_doubt, planned, since) = (true, Duration::ZERO, Instant::now());
                continue;
            };
            is_in_doubt = plan.is_in_doubt;
            let mut is_busy = is_in_doubt || !plan.assignments.is_empty();
            let started = Instant::now();
            self.publish(plan.verdicts);
            for node in self.request_heartbeats(plan.requests).await {
                monitor.heartbeat_requested(&node);
            }
            // The time that the controller spent sending requests does not count toward the nodes' heartbeat
            // timeouts, unless it reached `NODE_CHECK_OUTAGE`.
            since = if started.elapsed() < timers::NODE_CHECK_OUTAGE { Instant::now() } else { started };
            self.assign(plan.assignments).await;
            is_busy |= self.probe(&mut monitor, &plan.probes).await;
            planned = if is_busy { timers::NODE_CHECK_INTERVAL_MIN } else { self.period };
            sleep(timers::NODE_CHECK_INTERVAL_MIN).await;
            if !is_busy {
                _ = timeout(planned.saturating_sub(timers::NODE_CHECK_INTERVAL_MIN), self.wakeup.notified())
                    .await;
            }
        }
    }

    fn check_nodes(&self, monitor: &mut Monitor, is_current: bool) -> Option<Plan> {
        // Nodes and Leases are both sorted by name, so a single pass pairs them.
        let (nodes, leases) = (self.nodes.list(), self.leases.in_namespace(LEASES));
        let leases: Vec<_> =
            leases.into_iter().filter_map(|lease| protected::accept(&HEARTBEATS, lease)).collect();
        let mut leases = leases.iter().map(|lease| &**lease).peekable();
        let mut observed: Vec<(&Node, Option<&Lease>)> = Vec::with_capacity(nodes.len());
        for node in nodes.iter().map(Arc::as_ref) {
            let name = refs::name(node);
            while leases.next_if(|lease| refs::name(*lease) < name).is_some() {}
            observed.push((node, leases.next_if(|lease| refs::name(*lease) == name)));
        }
        monitor.step(&observed, is_current)
    }

    /// Probes the nodes, and returns whether any is newly suspected of being down. A refused connection
    /// proves that the machine is up.
    async fn probe(&self, monitor: &mut Monitor, nodes: &[Neighbor]) -> bool {
        let Some(connect) = &self.connect else { return false };
        let mut has_suspect = false;
        for node in nodes {
            let outcome = timeout(timers::NODE_PROBE_TIMEOUT, connect(node.address)).await;
            let error = outcome.map(|connected| connected.err().map(|error| error.kind()));
            has_suspect |= monitor
                .record_probe(&node.name, matches!(error, Ok(None | Some(ErrorKind::ConnectionRefused))));
        }
        has_suspect
    }

    /// Waits until a canary Lease write succeeds and appears in the cache. A read would not detect a store
    /// that rejects writes.
    async fn wait_until_current(&self) {
        loop {
            match timeout(timers::NODE_CHECK_OUTAGE, self.round_trip()).await {
                Ok(Ok(())) => return,
                Ok(Err(error)) => {
                    debug!(error = chain(&error), "node health checks are paused: cannot write Leases")
                }
                Err(_) => debug!("node health checks are paused: the Lease cache may be stale"),
            }
            sleep(timers::NODE_CHECK_INTERVAL_MIN).await;
        }
    }

    async fn round_trip(&self) -> Result<(), Error> {
        let revision = refs::revision(&self.renew_canary().await?.metadata);
        while self.leases.revision() < revision {
            sleep(limits::NODE_CACHE_POLL).await;
        }
        Ok(())
    }

    async fn renew_canary(&self) -> Result<Lease, Error> {
        let mut lease = Lease::default();
        lease.spec.get_or_insert_default().renew_time = Some(clock::micro_time());
        match self.client.namespaced(LEASES).merge(CANARY, &json!({"spec": lease.spec})).await {
            Err(error) if error.is_not_found() => {
                lease.metadata.namespace = Some(LEASES.to_owned());
                lease.metadata.name = Some(CANARY.to_owned());
                self.client.create(&lease).await
            }
            renewed => renewed,
        }
    }

    fn publish(&self, new: BTreeMap<String, Verdict>) {
        let mut verdicts = self.verdicts.lock();
        for (name, _) in new.iter().filter(|(name, verdict)| verdicts.get(*name) != Some(*verdict)) {
            self.queue.add(ObjectKey::cluster(name));
        }
        *verdicts = new;
    }

    /// Asks each node for a heartbeat, and returns the nodes for which the request was written. The next
    /// health check retries the others.
    async fn request_heartbeats(&self, nodes: Vec<String>) -> Vec<String> {
        let now = clock::now().to_string();
        let requests = nodes.into_iter().map(|node| (node, now.clone())).collect();
        self.annotate::<Node>("", neighbors::HEARTBEAT_REQUESTED, requests).await
    }

    async fn assign(&self, assignments: Vec<(String, String)>) {
        self.annotate::<Lease>(LEASES, neighbors::ASSIGNED, assignments).await;
    }

    /// Sets the annotation on each named object, and returns the names that succeeded.
    async fn annotate<K: client::Object>(
        &self,
        namespace: &'static str,
        annotation: &'static str,
        values: Vec<(String, String)>,
    ) -> Vec<String> {
        let writes = values.into_iter().map(|(name, value)| async move {
            let patch = json!({"metadata": {"annotations": {annotation: value}}});
            match self.client.scoped::<K>(namespace).merge(&name, &patch).await {
                Ok(_) => Some(name),
                Err(error) => {
                    debug!(
                        node = name,
                        annotation,
                        error = chain(&error),
                        "failed to set annotation; retrying"
                    );
                    None
                }
            }
        });
        let writes: Vec<_> = writes.collect();
        let written: Vec<Option<String>> =
            stream::iter(writes).buffered(limits::CONCURRENT_WRITES).collect().await;
        written.into_iter().flatten().collect()
    }
}
