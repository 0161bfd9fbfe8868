//! Checks that Kontiki's scheduler and kube-scheduler find the same feasible nodes for random pods in random
//! clusters.
//!
//! Both schedulers pass each pod's feasible nodes to a scheduler extender. The benchmark's extender records
//! the nodes and rejects them all, so the cluster never changes and each pod is an independent case. Scores
//! are not compared, because kube-scheduler does not expose them.

use std::{
    collections::{BTreeSet, HashMap},
    path::Path,
    sync::Arc,
};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use serde_json::{Value, json};
use tokio::{net::TcpListener, task::JoinSet};

use super::{
    stage::{Program, Stage},
    workloads::{self, HOST, REQUIRED, ZONE},
};
use crate::{limits::CHANGE_BYTES_MAX, watch::Watch};

/// Nodes per cluster. Kept below 100, so that kube-scheduler evaluates every node.
const NODES: usize = 30;
const PLACED_PODS: usize = 60;
const CASES_PER_CLUSTER: usize = 200;
const PODS: &str = "/api/v1/namespaces/default/pods";

/// The feasible nodes for each pod. Unschedulable pods are omitted.
type Feasible = HashMap<String, BTreeSet<String>>;

/// Prints the number of cases in which both schedulers agree, and a few mismatches.
pub(super) async fn compare(
    kontiki: &Path,
    ours: &Program,
    peer: &Program,
    cases: usize,
) -> anyhow::Result<()> {
    let (mut all, mut same, mut some) = (0, 0, 0);
    for seed in 0..cases.div_ceil(CASES_PER_CLUSTER) as u64 {
        let (pods, own) = feasible(kontiki, ours, seed).await?;
        let (_, others) = feasible(kontiki, peer, seed).await?;
        for pod in &pods {
            let name = pod["metadata"]["name"].as_str().unwrap_or_default();
            all += 1;
            some += usize::from(others.get(name).is_some_and(|nodes| nodes.len() < NODES));
            same += usize::from(own.get(name) == others.get(name));
            if own.get(name) != others.get(name) && all - same <= 3 {
                println!(
                    "  seed {seed}: {pod}\n    ours {:?}\n    peer {:?}",
                    own.get(name),
                    others.get(name)
                );
            }
        }
    }
    println!(
        "  Agreement: the same feasible nodes for {same} of {all} random pods; {some} of them fit some nodes but not all"
    );
    Ok(())
}

/// Generates the pods for a seed, and returns them with the feasible nodes that the scheduler found.
async fn feasible(kontiki: &Path, program: &Program, seed: u64) -> anyhow::Result<(Vec<Value>, Feasible)> {
    let (stage, random) = (Stage::start(kontiki).await?, &mut StdRng::seed_from_u64(seed));
    stage.create_nodes((0..NODES).map(|at| node(at, random)).collect()).await?;
    let placed = |at: usize| {
        let mut pod = pod(CASES_PER_CLUSTER + at, 0.1, random);
        pod["spec"]["nodeName"] = json!(workloads::node_name(random.random_range(0..NODES)));
        pod
    };
    stage.create(PODS, (0..PLACED_PODS).map(placed).collect()).await?;
    let pods: Vec<Value> = (0..CASES_PER_CLUSTER).map(|at| pod(at, 0.3, random)).collect();
    stage.create(PODS, pods.clone()).await?;

    let (listener, seen) = (TcpListener::bind("127.0.0.1:0").await?, Arc::new(Mutex::new(Feasible::new())));
    let extender = json!({"urlPrefix": format!("http://{}", listener.local_addr()?), "filterVerb": "filter", "nodeCacheCapable": true});
    let mut watch = Watch::open(&stage.connection, PODS).await?;
    let _scheduler = stage.schedule_with(program, &[extender])?;
    let judged = async {
        let mut names = BTreeSet::new();
        while names.len() < pods.len() {
            let is_refused = |pod: &Value| pod["status"]["conditions"][0]["reason"] == "Unschedulable";
            names.insert(
                watch.find(|change| is_refused(&change.object).then(|| change.name().to_owned())).await?,
            );
        }
        anyhow::Ok(())
    };
    tokio::select! {
        outcome = judged => outcome?,
        outcome = serve(listener, &seen) => outcome?,
    }
    let seen = std::mem::take(&mut *seen.lock());
    Ok((pods, seen))
}

async fn serve(listener: TcpListener, seen: &Arc<Mutex<Feasible>>) -> anyhow::Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let ((stream, _), seen) = (listener.accept().await?, Arc::clone(seen));
        let service = service_fn(move |request| filter(request, Arc::clone(&seen)));
        connections.spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        while connections.try_join_next().is_some() {}
    }
}

async fn filter(
    request: Request<Incoming>,
    seen: Arc<Mutex<Feasible>>,
) -> Result<Response<Full<Bytes>>, Box<dyn std::error::Error + Send + Sync>> {
    let body = Limited::new(request.into_body(), CHANGE_BYTES_MAX).collect().await?.to_bytes();
    let mut requested: Value = serde_json::from_slice(&body)?;
    let name = requested["Pod"]["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    seen.lock().insert(name, serde_json::from_value(requested["NodeNames"].take())?);
    Ok(Response::new(Full::new(Bytes::from_static(br#"{"NodeNames": []}"#))))
}

fn one(random: &mut StdRng, of: &[&'static str]) -> &'static str {
    of.choose(random).copied().unwrap_or_default()
}

fn node(at: usize, random: &mut StdRng) -> Value {
    let mut node = workloads::node(at);
    node["status"]["allocatable"] = json!({"cpu": one(random, &["2", "4", "8"]), "memory": "32Gi",
        "pods": one(random, &["3", "110", "110"]), "example.com/gpu": one(random, &["0", "1", "2"])});
    node["spec"]["unschedulable"] = json!(random.random_bool(0.05));
    if random.random_bool(0.8) {
        node["metadata"]["labels"]["rack"] = json!(one(random, &["1", "2", "3", "4", "5", "6", "7", "8"]));
    }
    if random.random_bool(0.25) {
        let effect = one(random, &["NoSchedule", "NoExecute", "PreferNoSchedule"]);
        node["spec"]["taints"] = json!([{"key": one(random, &["a", "b"]), "value": "x", "effect": effect}]);
    }
    node
}

/// Generates a random pod that has each kind of constraint with probability `share`.
fn pod(at: usize, share: f64, random: &mut StdRng) -> Value {
    const APPS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
    let mut pod = workloads::pod(at, one(random, &["100m", "500m", "1", "2"]));
    pod["metadata"]["labels"] = json!({"app": one(random, &APPS)});
    let spec = &mut pod["spec"];
    if random.random_bool(share) {
        spec["containers"][0]["ports"][0]["hostPort"] = json!(random.random_range(80..83));
    }
    if random.random_bool(share) {
        spec["containers"][0]["resources"]["limits"]["example.com/gpu"] = json!("1");
    }
    if random.random_bool(share) {
        let requests = json!({"requests": {"cpu": one(random, &["500m", "3"])}});
        let policy = random.random_bool(0.5).then_some("Always");
        spec["initContainers"] =
            json!([{"name": "init", "image": "init", "resources": requests, "restartPolicy": policy}]);
    }
    if random.random_bool(share) {
        let effect = one(random, &["", "NoSchedule", "NoExecute"]);
        spec["tolerations"] =
            json!([{"key": one(random, &["", "a", "b"]), "operator": "Exists", "effect": effect}]);
    }
    if random.random_bool(share) {
        let operator = one(random, &["In", "NotIn", "Exists", "DoesNotExist", "Gt", "Lt"]);
        let values = if operator.contains("Exist") { json!([]) } else { json!([one(random, &["2", "5"])]) };
        let term = json!({"matchExpressions": [{"key": "rack", "operator": operator, "values": values}]});
        spec["affinity"]["nodeAffinity"] = json!({REQUIRED: {"nodeSelectorTerms": [term]}});
    }
    let selector = |random: &mut StdRng| json!({"matchLabels": {"app": one(random, &APPS)}});
    for kind in ["podAffinity", "podAntiAffinity"] {
        if random.random_bool(share) {
            let term = json!({"labelSelector": selector(random), "topologyKey": one(random, &[HOST, "rack", "rack", ZONE])});
            spec["affinity"][kind] = json!({REQUIRED: [term]});
        }
    }
    if random.random_bool(share) {
        spec["topologySpreadConstraints"] = json!([{"maxSkew": random.random_range(1..4), "whenUnsatisfiable": "DoNotSchedule",
            "topologyKey": one(random, &[HOST, "rack", ZONE]), "labelSelector": selector(random), "minDomains": random.random_range(1..5),
            "nodeAffinityPolicy": one(random, &["Honor", "Ignore"]), "nodeTaintsPolicy": one(random, &["Honor", "Ignore"])}]);
    }
    pod
}
