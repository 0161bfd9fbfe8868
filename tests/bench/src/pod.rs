//! Measures pod startup latency, from creation until a watcher sees `Running`, with the image already
//! present.

use std::time::Instant;

use bytes::Bytes;
use clap::Args;
use http::Method;
use serde_json::json;

use crate::{
    cluster::{Cluster, HELLO},
    machine,
    samples::{self, Samples},
    watch::{Change, Watch},
    wire::Connection,
};

/// Measure the startup latency of sequentially created pods, with the image already present
#[derive(Args)]
pub struct Options {
    /// Pods to measure [default: 50; 3 with --quick]
    #[arg(long)]
    pods: Option<usize>,
    /// Run a short smoke test; the results are not meaningful
    #[arg(long)]
    quick: bool,
}

const PODS: &str = "/api/v1/namespaces/default/pods";

/// The latency of each lifecycle stage, measured from just before the request is sent.
#[derive(Default)]
struct Latencies {
    created: Samples,
    scheduled: Samples,
    running: Samples,
    gone: Samples,
}

/// Runs the benchmark.
pub async fn run(options: Options) -> anyhow::Result<()> {
    let kontiki = harness::kontiki()?;
    machine::print_environment("pod", &kontiki, false)?;
    if !harness::is_root() {
        println!("not root: containers cannot run, so nothing is measured");
        return Ok(());
    }
    let cluster = Cluster::new(&kontiki, false)?;
    cluster.up_with_hello(1).await?;
    let connection = cluster.connect().await?;
    let mut watch = Watch::open(&connection, PODS).await?;
    // The first pod warms the caches and is not counted.
    live(&connection, &mut watch, "bench-warm", &mut Latencies::default()).await?;
    let pods = options.pods.unwrap_or(if options.quick { 3 } else { 50 });
    let mut latencies = Latencies::default();
    for number in 0..pods {
        live(&connection, &mut watch, &format!("bench-{number}"), &mut latencies).await?;
    }
    let rows = [
        ("create to acknowledged", &latencies.created),
        ("create to bound, seen by a watcher", &latencies.scheduled),
        ("create to Running, seen by a watcher", &latencies.running),
        ("delete to gone (grace period 1 s)", &latencies.gone),
    ];
    println!("{}", samples::table(&format!("{pods} pods one after another, {HELLO}"), rows));
    Ok(())
}

async fn live(
    connection: &Connection,
    watch: &mut Watch,
    name: &str,
    out: &mut Latencies,
) -> anyhow::Result<()> {
    let body = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name},
        "spec": {
            "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "hello", "image": HELLO, "imagePullPolicy": "IfNotPresent"}],
        },
    });
    let body = Bytes::from(body.to_string());
    let of = |change: &Change| change.name() == name;
    let begin = Instant::now();
    connection.json(Method::POST, PODS, body).await?;
    out.created.push(begin.elapsed());
    let is_bound = |change: &Change| of(change) && change.object["spec"]["nodeName"].is_string();
    watch.find(|change| is_bound(change).then_some(())).await?;
    out.scheduled.push(begin.elapsed());
    let is_running = |change: &Change| of(change) && change.object["status"]["phase"] == "Running";
    watch.find(|change| is_running(change).then_some(())).await?;
    out.running.push(begin.elapsed());
    let begin = Instant::now();
    connection.json(Method::DELETE, &format!("{PODS}/{name}"), Bytes::new()).await?;
    watch.find(|change| (of(change) && change.kind == "DELETED").then_some(())).await?;
    out.gone.push(begin.elapsed());
    Ok(())
}
