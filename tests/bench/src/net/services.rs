//! N3 and N4: the time from a start or a change until a connection through a Service succeeds.
//!
//! The Services that are tried have the node's address as their external one. Both proxies write all their rules in one
//! transaction, so when one Service works after a start, all do.

use std::{
    net::Ipv4Addr,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tokio::{net::TcpStream, time::timeout};

use super::{
    Effort, Row,
    ingress::origin,
    node::{Node, find_peer, until},
};
use crate::{
    cluster::{self, HELLO},
    limits::CHANGES_MAX,
    load::{self, Until},
    samples::Samples,
};

/// The port of the Service whose EndpointSlice is changed, and the first of those that select a Pod.
const OF_SLICE: u16 = 9000;
const OF_POD: u16 = 9001;
/// A connection that takes longer is tried anew, so that no lost packet is waited for.
const CONNECT_MAX: Duration = Duration::from_millis(100);

pub fn name(number: u16) -> String {
    format!("service-{number}")
}

/// Creates Services with two endpoints each, in the range for benchmarks (RFC 2544).
pub async fn fill(node: &Node, count: u16) -> anyhow::Result<()> {
    let create = |_, number: u64| async move {
        let [high, low] = (number as u16).to_be_bytes();
        let endpoints = [18, 19].map(|second| Ipv4Addr::new(198, second, high, low));
        node.service(&name(number as u16), json!({"ports": [{"port": 80}]}), &endpoints, 8080).await
    };
    load::run(&[], 16, Until::Count(count.into()), create).await.map(drop)
}

/// Ours first. The agent is gone afterwards.
pub async fn measure(node: &Node, effort: Effort) -> anyhow::Result<[Row; 3]> {
    let origin = origin(node.outside).await?;
    node.service(
        "changed",
        json!({"externalIPs": [node.address], "ports": [{"port": OF_SLICE}]}),
        &[node.outside],
        origin,
    )
    .await?;
    let mut rows = [
        Row::new("N3", "ms from the start until all is programmed", "0.05"),
        Row::new("N3", "ms for a change of one endpoint, p99", "0.15"),
        Row::new("N4", "ms from Pod Ready to traffic, p99", "100 ms"),
    ];
    let mut note = |side: usize, figures: [Duration; 3]| {
        rows.iter_mut()
            .zip(figures)
            .for_each(|(row, figure)| row.sides[side].push(figure.as_secs_f64() * 1e3));
    };
    node.reset().await?;
    let up = node.restart()?;
    note(0, turn(node, OF_POD, origin, effort).await?);
    cluster::finish(up).await?;
    node.reset().await?;
    if let Some(program) = find_peer("kube-proxy", "--version") {
        // It does not wait between changes, and leaves the machine's settings alone.
        let config = json!({
            "apiVersion": "kubeproxy.config.k8s.io/v1alpha1", "kind": "KubeProxyConfiguration",
            "mode": "nftables", "nftables": {"minSyncPeriod": "1ms", "masqueradeAll": true}, "nodePortAddresses": ["primary"],
            "hostnameOverride": "node-1", "clientConnection": {"kubeconfig": node.kubeconfig()?.0}, "oomScoreAdj": 0,
            "conntrack": {"maxPerCore": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
        });
        let _peer =
            node.spawn(&program, &["--config", &node.file("kube-proxy.json", &config.to_string())?])?;
        // Its first load of many Services can take minutes. That must not cost us the other figures.
        match turn(node, OF_POD + 1, origin, effort).await {
            Ok(figures) => note(1, figures),
            Err(error) => println!("  peer      kube-proxy gave no figures: {error:#}"),
        }
    }
    Ok(rows)
}

/// The figures of a proxy that was just started.
async fn turn(node: &Node, pod_port: u16, origin: u16, effort: Effort) -> anyhow::Result<[Duration; 3]> {
    let cold = reached(node, OF_SLICE, true).await?;
    let set_endpoint = async |ready: bool| {
        let patch = json!({"endpoints": [{"addresses": [node.outside], "conditions": {"ready": ready, "serving": ready}}]});
        node.patch("discovery.k8s.io/v1", "EndpointSlice", "changed", &patch).await
    };
    let change = delays(node, OF_SLICE, effort, set_endpoint).await?;

    // The Pod is on a node without an agent, so that its status is ours to write.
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
    Ok([cold, change, delays(node, pod_port, effort, set_pod).await?])
}

/// The 99th percentile of the time from before an endpoint is made ready until it is reached.
async fn delays(
    node: &Node,
    port: u16,
    effort: Effort,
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
    let samples = series(effort.changes, CHANGES_MAX, change).await?;
    if samples.len() < effort.changes {
        println!("  slow      only {} of {} changes in {:?}", samples.len(), effort.changes, CHANGES_MAX);
    }
    Ok(samples.quantile(0.99))
}

/// Takes `count` samples; fewer if the time is up before, but at least one.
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

/// Waits until connections to a port of the node succeed, or fail.
async fn reached(node: &Node, port: u16, expect: bool) -> anyhow::Result<Duration> {
    let connects =
        async || matches!(timeout(CONNECT_MAX, TcpStream::connect((node.address, port))).await, Ok(Ok(_)));
    until("the service proxy", async || connects().await == expect).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_series_ends_when_its_time_is_up() {
        let sample = async || Ok(Duration::ZERO);
        assert_eq!(series(100, Duration::MAX, sample).await.unwrap().len(), 100);
        assert_eq!(series(100, Duration::ZERO, sample).await.unwrap().len(), 1);
    }
}
