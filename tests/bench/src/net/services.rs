//! Measures the time from proxy startup or an update until a connection through a Service succeeds.
//!
//! The probed Services use the node's address as their external IP. Kontiki and kube-proxy each write all
//! nftables rules in one transaction, so once one Service works after startup, all do.

use std::{
    net::Ipv4Addr,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tokio::{net::TcpStream, time::timeout};

use super::{
    Figure, Figures, RunConfig,
    ingress::origin,
    node::{NAME, Node, find_peer, until},
};
use crate::{
    cluster::HELLO,
    limits::CHANGES_MAX,
    load::{self, Until},
    samples::Samples,
};

/// The port of the Service whose EndpointSlice is updated. Services with a pod selector use the ports after
/// it.
const OF_SLICE: u16 = 9000;
const OF_POD: u16 = 9001;
/// Connect timeout. Reconnecting avoids waiting for the retransmission of a lost packet.
const CONNECT_MAX: Duration = Duration::from_millis(100);

pub fn name(number: u16) -> String {
    format!("service-{number}")
}

/// Creates Services with two endpoints each. Endpoint addresses come from the RFC 2544 benchmarking range.
pub async fn fill(node: &Node, count: u16) -> anyhow::Result<()> {
    let create = |_, number: u64| async move {
        let [high, low] = (number as u16).to_be_bytes();
        let endpoints = [18, 19].map(|second| Ipv4Addr::new(198, second, high, low));
        node.service(&name(number as u16), json!({"ports": [{"port": 80}]}), &endpoints, 8080).await
    };
    load::run(&[], 16, Until::Count(count.into()), create).await.map(drop)
}

/// Creates the probed Service, stops the agent, and returns the port of the Service's backend.
pub async fn prepare(node: &Node) -> anyhow::Result<u16> {
    let origin = origin(node.outside).await?;
    node.service(
        "changed",
        json!({"externalIPs": [node.address], "ports": [{"port": OF_SLICE}]}),
        &[node.outside],
        origin,
    )
    .await?;
    node.reset().await?;
    Ok(origin)
}

/// Measures Kontiki, then kube-proxy. Leaves both stopped, and the node without rules.
pub async fn measure(
    node: &Node,
    origin: u16,
    round: u16,
    run_config: RunConfig,
    figures: &mut Figures,
) -> anyhow::Result<()> {
    let mut note = |side: usize, times_ms: [f64; 3]| {
        for (figure, time) in [Figure::Start, Figure::Change, Figure::Readiness].into_iter().zip(times_ms) {
            figures.note(figure, side, time);
        }
    };
    let pod_port = OF_POD + 2 * round;
    let _agent = node.restart()?;
    note(0, turn(node, pod_port, origin, run_config).await?);
    node.reset().await?;
    if let Some(program) = find_peer("kube-proxy") {
        // Configure kube-proxy to sync without delay and to leave the machine's settings unchanged.
        let config = json!({
            "apiVersion": "kubeproxy.config.k8s.io/v1alpha1", "kind": "KubeProxyConfiguration",
            "mode": "nftables", "nftables": {"minSyncPeriod": "1ms", "masqueradeAll": true}, "nodePortAddresses": ["primary"],
            "hostnameOverride": NAME, "clientConnection": {"kubeconfig": node.kubeconfig()?.0}, "oomScoreAdj": 0,
            "conntrack": {"maxPerCore": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
        });
        let mut peer =
            node.spawn(&program, &["--config", &node.file("kube-proxy.json", &config.to_string())?])?;
        // kube-proxy's initial sync can take minutes. If it times out, keep the other results.
        match turn(node, pod_port + 1, origin, run_config).await {
            Ok(figures) => note(1, figures),
            Err(error) => {
                println!("  peer      no results for kube-proxy: {error:#}");
                note(1, [f64::NAN; 3]);
            }
        }
        peer.child.kill().await?;
        node.flush().await?;
    }
    Ok(())
}

/// Measures a freshly started proxy: initial sync, endpoint update and pod readiness latency, in ms.
async fn turn(node: &Node, pod_port: u16, origin: u16, run_config: RunConfig) -> anyhow::Result<[f64; 3]> {
    let cold = reached(node, OF_SLICE, true).await?;
    let set_endpoint = async |ready: bool| {
        let patch = json!({"endpoints": [{"addresses": [node.outside], "conditions": {"ready": ready, "serving": ready}}]});
        node.patch("discovery.k8s.io/v1", "EndpointSlice", "changed", &patch).await
    };
    let change = delays(node, OF_SLICE, run_config, set_endpoint).await?;

    // The Pod is on a node without an agent, so the benchmark can write its status.
    let name = format!("selected-{pod_port}");
    let object = |spec: Value| json!({"metadata": {"name": name, "labels": {"app": name}}, "spec": spec});
    node.create("v1", "Node", object(json!({}))).await?;
    let ports = json!([{"port": pod_port, "targetPort": origin}]);
    node.create(
        "v1",
        "Service",
        object(json!({"selector": {"app": name}, "externalIPs": [node.address], "ports": ports})),
    )
    .await?;
    node.create(
        "v1",
        "Pod",
        object(json!({"nodeName": name, "containers": [{"name": "c", "image": HELLO}]})),
    )
    .await?;
    let set_pod = async |ready: bool| {
        let conditions = json!([{"type": "Ready", "status": if ready { "True" } else { "False" }}]);
        let status = json!({"phase": "Running", "podIP": node.outside, "podIPs": [{"ip": node.outside}], "conditions": conditions});
        node.patch("v1", "Pod", &format!("{name}/status"), &json!({"status": status})).await
    };
    Ok([cold, change, delays(node, pod_port, run_config, set_pod).await?]
        .map(|time| time.as_secs_f64() * 1e3))
}

/// Returns the p99 latency from marking an endpoint ready until it is reachable.
async fn delays(
    node: &Node,
    port: u16,
    run_config: RunConfig,
    set_ready: impl AsyncFn(bool) -> anyhow::Result<()>,
) -> anyhow::Result<Duration> {
    let change = async || {
        set_ready(false).await?;
        reached(node, port, false).await?;
        let begin = Instant::now();
        set_ready(true).await?;
        reached(node, port, true).await?;
        Ok(begin.elapsed())
    };
    let samples = series(run_config.changes, CHANGES_MAX, change).await?;
    if samples.len() < run_config.changes {
        println!("  slow      only {} of {} changes in {:?}", samples.len(), run_config.changes, CHANGES_MAX);
    }
    Ok(samples.quantile(0.99))
}

/// Takes up to `count` samples within `time_max`, and at least one.
async fn series(
    count: usize,
    time_max: Duration,
    sample: impl AsyncFn() -> anyhow::Result<Duration>,
) -> anyhow::Result<Samples> {
    let (mut samples, begin) = (Samples::default(), Instant::now());
    for _ in 0..count {
        samples.push(sample().await?);
        if begin.elapsed() >= time_max {
            break;
        }
    }
    Ok(samples)
}

/// Waits until the reachability of a port on the node equals `expect`.
async fn reached(node: &Node, port: u16, expect: bool) -> anyhow::Result<Duration> {
    let connects =
        async || matches!(timeout(CONNECT_MAX, TcpStream::connect((node.address, port))).await, Ok(Ok(_)));
    until("the service proxy", async || connects().await == expect).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_series_stops_at_its_time_limit() {
        let sample = async || Ok(Duration::ZERO);
        assert_eq!(series(100, Duration::MAX, sample).await.unwrap().len(), 100);
        assert_eq!(series(100, Duration::ZERO, sample).await.unwrap().len(), 1);
    }
}
