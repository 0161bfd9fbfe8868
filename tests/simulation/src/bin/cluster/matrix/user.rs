//! The user: the application's objects, and an API client outside the cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api::objects::{Objects, PatchType, Target, WriteOptions};
use api::{GroupVersionResource, Reason, Status, meta};
use kontiki::simulation::engine::{Cluster, Failure, ambient};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::limits::{CLIENT_PAUSE_MS, CLIENT_RETRY_MS, CLIENT_TIMEOUT_MS, MACHINES, TOLERATION_S};
use super::view::{APPLICATION, NEW_PODS};
use crate::scenarios::OWN_NAMESPACE;

/// Creates the application, with one replica for each machine.
pub fn deploy(cluster: &mut Cluster) -> Result<(), Failure> {
    let mut deployment = workload("Deployment", APPLICATION);
    deployment["spec"]["replicas"] = MACHINES.into();
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": APPLICATION},
        "spec": {"selector": {"app": APPLICATION}, "ports": [{"port": 80}]},
    });
    let counter = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": APPLICATION}});
    [deployment, service, counter].into_iter().try_for_each(|object| {
        cluster.call("deploying the application", 0, move |objects| create(objects, object.clone()))
    })
}

/// Starts a client that first uses `server`, and the next one after each failure. It requests a pod on every
/// machine but `victim`, and then writes regularly. Returns the time of its last acknowledged write.
pub fn start_client(cluster: &mut Cluster, mut server: usize, victim: usize) -> Arc<AtomicU64> {
    let (servers, written_ms) = (cluster.admins.clone(), Arc::new(AtomicU64::new(cluster.now_ms())));
    let mut set = workload("DaemonSet", NEW_PODS);
    let elsewhere =
        json!({"key": "kubernetes.io/hostname", "operator": "NotIn", "values": [cluster.nodes[victim].name]});
    set["spec"]["template"]["spec"]["affinity"] = json!({"nodeAffinity": {
        "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchExpressions": [elsewhere]}]},
    }});
    let shared = written_ms.clone();
    let client = async move {
        let mut writes = 0;
        loop {
            let write = async {
                let (objects, counter) =
                    (servers[server].clone(), json!({"data": {"writes": writes.to_string()}}));
                match writes {
                    0 => create(objects, set.clone()).await,
                    _ => patch(objects, target("v1", "configmaps", APPLICATION), counter).await,
                }
            };
            if let Ok(Ok(())) = timeout(Duration::from_millis(CLIENT_TIMEOUT_MS), write).await {
                writes += 1;
                shared.store(ambient::monotonic().unwrap_or_default().as_millis() as u64, Ordering::Relaxed);
                sleep(Duration::from_millis(CLIENT_PAUSE_MS)).await;
            } else {
                server = (server + 1) % servers.len();
                sleep(Duration::from_millis(CLIENT_RETRY_MS)).await;
            }
        }
    };
    cluster.world.spawn(cluster.clients, || Box::pin(client));
    written_ms
}

/// Requires a server to accept a write.
pub fn write(cluster: &mut Cluster, server: usize) -> Result<(), Failure> {
    cluster.call("a write after the repair", server, move |objects| {
        patch(
            objects,
            target("v1", "configmaps", APPLICATION),
            json!({"data": {"server": server.to_string()}}),
        )
    })
}

/// Makes a pod tolerate a failed node for only [`TOLERATION_S`].
pub fn shorten_tolerations(cluster: &mut Cluster, pod: &str) -> Result<(), Failure> {
    let tolerations = ["not-ready", "unreachable"].map(|state| {
        let key = format!("node.kubernetes.io/{state}");
        json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": TOLERATION_S})
    });
    let (pod, change) = (target("v1", "pods", pod), json!({"spec": {"tolerations": tolerations}}));
    cluster.call("changing tolerations", 0, move |objects| patch(objects, pod.clone(), change.clone()))
}

pub fn cordon(cluster: &mut Cluster, machine: usize) -> Result<(), Failure> {
    let node = Target::new(GroupVersionResource::new("", "v1", "nodes"), "", &cluster.nodes[machine].name);
    cluster.call("a cordon", 0, move |objects| {
        patch(objects, node.clone(), json!({"spec": {"unschedulable": true}}))
    })
}

pub fn delete_pod(cluster: &mut Cluster, pod: &str) -> Result<(), Failure> {
    let pod = target("v1", "pods", pod);
    cluster.call("deleting a pod", 0, move |objects| {
        let pod = pod.clone();
        async move { objects.delete(&pod, "".into(), &WriteOptions::default()).await.map(drop) }
    })
}

fn workload(kind: &str, name: &str) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": {"app": name}}, "template": {
            "metadata": {"labels": {"app": name}},
            "spec": {"containers": [{"name": "main", "image": "docker.io/library/kontiki-hello:1"}]},
        }},
    })
}

async fn create(objects: Arc<dyn Objects>, object: Value) -> Result<(), Status> {
    let [version, kind] = ["apiVersion", "kind"].map(|field| object[field].as_str().unwrap_or_default());
    let target = target(version, &format!("{}s", kind.to_lowercase()), meta::name(&object));
    match objects.create(&target, object.to_string().into(), &WriteOptions::default()).await {
        Err(status) if !status.is(Reason::AlreadyExists) => Err(status),
        Ok(_) | Err(_) => Ok(()),
    }
}

async fn patch(objects: Arc<dyn Objects>, target: Target, change: Value) -> Result<(), Status> {
    objects
        .patch(&target, PatchType::Merge, change.to_string().into(), &WriteOptions::default())
        .await
        .map(drop)
}

fn target(api_version: &str, resource: &str, name: &str) -> Target {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    Target::new(GroupVersionResource::new(group, version, resource), OWN_NAMESPACE, name)
}
