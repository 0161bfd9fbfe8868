//! Setup, convergence checks and teardown for the workloads.

use std::collections::BTreeSet;

use api::{Status, objects::ListOptions};
use serde_json::json;

use super::{ledger::FENCED, ownership};
use crate::workloads::{
    invariants::reads::COUNTER,
    manifests::{
        self, BUDGET, CONFIG_MAP, DEFINITION, DEPLOYMENT, GUARDED, GUARDED_AVAILABLE_MIN, GUARDED_REPLICAS,
        LEASE, LEDGER_NAMESPACE, NAMESPACE, NAMESPACES, NODE, POD, QUOTA, QUOTA_NAMESPACE, QUOTA_PODS,
        SERVICE, SERVICES, SET, SLICE, STATEFUL_SET, THING,
    },
    object::Object,
    worker::{Worker, not_yet},
};

/// Creates the namespaces and the objects that exist for the whole run.
pub(crate) async fn create(worker: &Worker) {
    let options = worker.options();
    worker.ensure(DEFINITION, "", "things.load.example", manifests::definition()).await;
    for name in [NAMESPACE, LEDGER_NAMESPACE, QUOTA_NAMESPACE] {
        worker.ensure(NAMESPACES, "", name, json!({})).await;
    }
    let quota = json!({"spec": {"hard": {"pods": QUOTA_PODS.to_string()}}});
    worker.ensure(QUOTA, QUOTA_NAMESPACE, "pods", quota).await;
    for app in SERVICES {
        worker.ensure(DEPLOYMENT, NAMESPACE, app, manifests::replicated(app, 3, options)).await;
        worker.ensure(SERVICE, NAMESPACE, app, manifests::service(app)).await;
    }
    worker
        .ensure(DEPLOYMENT, NAMESPACE, GUARDED, manifests::replicated(GUARDED, GUARDED_REPLICAS, options))
        .await;
    let budget =
        json!({"minAvailable": GUARDED_AVAILABLE_MIN, "selector": {"matchLabels": {"app": GUARDED}}});
    worker.ensure(BUDGET, NAMESPACE, GUARDED, json!({"spec": budget})).await;
    worker.ensure(SET, NAMESPACE, STATEFUL_SET, manifests::replicated(STATEFUL_SET, 2, options)).await;
    worker.ensure(LEASE, LEDGER_NAMESPACE, FENCED, json!({"spec": {"holderIdentity": FENCED}})).await;
    worker.ensure(CONFIG_MAP, LEDGER_NAMESPACE, FENCED, json!({})).await;
    // Wait until every server knows the CRD and the quota. From then on, a server that lacks either is a
    // violation.
    let (things, quota) = (&THING.target(NAMESPACE, ""), &QUOTA.target(QUOTA_NAMESPACE, "pods"));
    for server in 0..worker.servers() {
        let attempt = || async move {
            worker.list(server, things, &ListOptions::default()).await?;
            let used = worker.get(server, quota).await?.status.used;
            if used.is_empty() { Err(not_yet(&"the quota has no status")) } else { Ok(()) }
        };
        worker.until("each server knows the definition and the quota", attempt).await;
    }
    worker.ensure(THING, LEDGER_NAMESPACE, COUNTER, json!({"spec": {"count": 0}})).await;
    ownership::family(worker, "keeper").await;
}

/// Waits until all nodes and pods are ready, and the endpoints and watches have caught up.
pub(crate) async fn converge(worker: &Worker) {
    let nodes = || async move {
        let nodes = worker.select(NODE, "", "").await?;
        nodes
            .iter()
            .find(|node| !node.is_ready() || node.is_tainted())
            .map_or(Ok(()), |node| Err(not_yet(node)))
    };
    worker.until("all nodes are ready", nodes).await;
    for (kind, name) in
        [(DEPLOYMENT, SERVICES[0]), (DEPLOYMENT, SERVICES[1]), (DEPLOYMENT, GUARDED), (SET, STATEFUL_SET)]
    {
        worker.wait(&kind.target(NAMESPACE, name), "rolled out", Object::is_rolled_out).await;
    }
    for app in SERVICES {
        worker.until("the endpoints are the ready pods", || compare_endpoints(worker, app)).await;
    }
    let watches = || {
        let behind = worker.monitor().state().history.behind();
        std::future::ready(behind.map_or(Ok(()), |server| Err(not_yet(&("lagging server", server)))))
    };
    worker.until("each watch has delivered the whole ledger", watches).await;
}

async fn compare_endpoints(worker: &Worker, app: &str) -> Result<(), Status> {
    let pods = worker.select(POD, NAMESPACE, &format!("app={app}")).await?;
    let slices = worker.select(SLICE, NAMESPACE, &format!("kubernetes.io/service-name={app}")).await?;
    if let Some(pod) = pods.iter().find(|pod| !pod.is_ready()) {
        return Err(not_yet(pod));
    }
    let wanted: BTreeSet<_> = pods.iter().map(|pod| &pod.status.pod_ip).collect();
    let found: BTreeSet<_> =
        slices.iter().flat_map(Object::ready_endpoints).flat_map(|one| &one.addresses).collect();
    if wanted == found { Ok(()) } else { Err(not_yet(&(wanted, found))) }
}

/// Deletes all namespaces of the run, and waits until none of their pods is running.
pub(crate) async fn tear_down(worker: &Worker) {
    worker.monitor().state().owners.protected.clear();
    let namespaces = || async move {
        // List again on each attempt, because an earlier create with an unknown outcome may still recreate a
        // namespace or an owner object.
        let mut left = worker.select(NAMESPACES, "", "").await?;
        left.retain(|namespace| namespace.metadata.name.starts_with(NAMESPACE));
        for namespace in &left {
            if !namespace.is_terminating() {
                worker.delete(NAMESPACES, namespace, "Background").await?;
            }
        }
        for owner in worker.select(THING, NAMESPACE, "").await? {
            if !owner.metadata.finalizers.is_empty() {
                ownership::finalize(worker, &owner).await;
            }
        }
        left.first().map_or(Ok(()), |namespace| Err(not_yet(namespace)))
    };
    worker.until("the namespaces are gone", namespaces).await;
    let pods = || {
        let state = worker.monitor().state();
        let left = state.runtimes.all().find(|(_, pod, _)| pod.namespace.starts_with(NAMESPACE));
        std::future::ready(left.map_or(Ok(()), |left| Err(not_yet(&left))))
    };
    worker.until("no node runs a pod that is gone", pods).await;
}
