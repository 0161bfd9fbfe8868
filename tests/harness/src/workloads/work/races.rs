//! Concurrent requests to all servers that race for the last unit of quota, the last allowed disruption, or a
//! cluster IP.

use api::{Reason, Status, objects::WriteOptions};
use futures::future::join_all;
use serde_json::{Value, json};

use crate::workloads::{
    manifests::{self, BUDGET, GUARDED, Kind, NAMESPACE, POD, QUOTA, QUOTA_NAMESPACE, SERVICE},
    object::Object,
    worker::{Worker, encode, not_yet},
};

/// Creates an object on every server concurrently, and counts the rejections.
async fn race(
    worker: &Worker,
    kind: Kind,
    namespace: &str,
    round: u64,
    fields: &Value,
    refused: &'static str,
) {
    let mut calls = Vec::new();
    for server in 0..worker.servers() {
        let manifest = kind.manifest(&format!("race-{round}-{server}"), fields.clone());
        calls.push(async move { worker.create(server, kind, namespace, &manifest).await });
    }
    for response in join_all(calls).await {
        if response.is_err_and(|status| status.code < 500) {
            worker.monitor().count(refused);
        }
    }
}

async fn delete_some(worker: &Worker, kind: Kind, objects: Vec<Object>, count: usize) {
    for object in objects.into_iter().take(count) {
        // Failed deletions are retried in the next round.
        let _ = worker.delete(kind, &object, "Background").await;
    }
}

pub(crate) async fn quota(worker: Worker) {
    let mut pod = manifests::template("quota", worker.options());
    // Unscheduled pods count against the quota but put no load on the nodes.
    pod["spec"]["schedulingGates"] = json!([{"name": "load.example/never"}]);
    let (worker, mut round) = (&worker, 0);
    while worker.should_continue().await {
        round += 1;
        race(worker, POD, QUOTA_NAMESPACE, round, &pod, "pods refused by the quota").await;
        let pods = worker.select(POD, QUOTA_NAMESPACE, "").await.unwrap_or_default();
        delete_some(worker, POD, pods, 1 + worker.below(2)).await;
        worker.pause().await;
    }
    let attempt = || async move {
        let pods = worker.select(POD, QUOTA_NAMESPACE, "").await?.len().to_string();
        let used = worker.get(worker.any_server(), &QUOTA.target(QUOTA_NAMESPACE, "pods")).await?.status.used;
        if used.get("pods") == Some(&pods) { Ok(()) } else { Err(not_yet(&(pods, used))) }
    };
    worker.until("the quota counts the pods that exist", attempt).await;
}

pub(crate) async fn evictions(worker: Worker) {
    let budget = BUDGET.target(NAMESPACE, GUARDED);
    while worker.should_continue().await {
        let pods = worker.select(POD, NAMESPACE, &format!("app={GUARDED}")).await.unwrap_or_default();
        let mut calls = Vec::new();
        for (server, pod) in pods.iter().enumerate() {
            if pod.is_ready() {
                calls.push(evict(&worker, server, pod));
            }
        }
        for response in join_all(calls).await {
            match response {
                Ok(()) => worker.monitor().count("evictions"),
                Err(status) if status.is(Reason::TooManyRequests) => {
                    worker.monitor().count("evictions refused")
                }
                Err(_) => {}
            }
        }
        worker.pause().await;
    }
    worker.wait(&budget, "allowing a disruption", |budget| budget.status.disruptions_allowed == 1).await;
}

async fn evict(worker: &Worker, server: usize, pod: &Object) -> Result<(), Status> {
    let (name, options) = (&pod.metadata.name, WriteOptions::default());
    let body = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}});
    let target = POD.target(NAMESPACE, name).subresource("eviction");
    worker.call(worker.server(server).create(&target, encode(&body), &options)).await.map(drop)
}

/// Races to create Services. Every second round requests the cluster IP and node port that were just
/// released.
pub(crate) async fn services(worker: Worker) {
    let mut round = 0;
    while worker.should_continue().await {
        round += 1;
        let old = worker.select(SERVICE, NAMESPACE, "app=race").await.unwrap_or_default();
        let mut spec = json!({"type": "NodePort", "ports": [{"port": 80}]});
        if let Some(freed) = old.first().filter(|_| round % 2 == 0) {
            spec["clusterIP"] = freed.spec.cluster_ip.as_str().into();
            spec["ports"][0]["nodePort"] = freed.spec.ports.first().map(|port| port.node_port).into();
        }
        delete_some(&worker, SERVICE, old, usize::MAX).await;
        let fields = json!({"metadata": {"labels": {"app": "race"}}, "spec": spec});
        race(&worker, SERVICE, NAMESPACE, round, &fields, "Services refused an address").await;
        worker.pause().await;
    }
}
