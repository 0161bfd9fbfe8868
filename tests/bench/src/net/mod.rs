//! Node networking benchmark. Compares ingress with nginx and Traefik, DNS with CoreDNS, and the service
//! proxy with kube-proxy.
//!
//! The node and the reference implementations run in the same dedicated network namespace. The load generator
//! and the origin server, which stands in for pods, run outside that namespace. Kontiki's CPU time covers the
//! whole agent.

mod dns;
mod ingress;
mod node;
mod services;

use std::time::Duration;

use anyhow::Context;
use clap::Args;

use self::node::{Node, find_peer};
use crate::{
    figures::{Goal, Row},
    limits::NET_STEP_MAX,
    machine, process,
    results::Results,
};

/// Measure ingress and DNS CPU per request, and how fast Service updates reach the kernel
///
/// The binaries to compare with are looked up in PATH or set by the NGINX, TRAEFIK, COREDNS and KUBE_PROXY
/// environment variables.
#[derive(Args)]
pub struct Options {
    /// Number of Services in the cluster
    #[arg(long, default_value = "10000", default_value_if("quick", "true", "200"))]
    services: u16,
    /// Number of rounds, alternating between Kontiki and the peers
    #[arg(long, default_value = "3", default_value_if("quick", "true", "1"))]
    rounds: u16,
    /// Duration of each ingress and DNS measurement, in seconds
    #[arg(long, default_value = "3", default_value_if("quick", "true", "1"))]
    seconds: f64,
    /// Number of Service updates in each round
    #[arg(long, default_value = "100", default_value_if("quick", "true", "5"))]
    changes: usize,
    /// Targets to measure, such as ingress,dns
    #[arg(long, value_delimiter = ',', default_value = "ingress,dns,services,readiness", value_parser = ["ingress", "dns", "services", "readiness"])]
    only: Vec<String>,
    /// Run a short smoke test; the results are not meaningful
    #[arg(long)]
    quick: bool,
}

/// The workload sizes and durations of a run.
#[derive(Clone, Copy)]
struct RunConfig {
    services: u16,
    /// Number of rounds per implementation.
    rounds: u16,
    /// Duration of one round.
    duration: Duration,
    /// Number of Service updates whose latency is measured.
    changes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Figure {
    NginxPlain,
    NginxTls,
    TraefikPlain,
    TraefikTls,
    Query,
    Start,
    Change,
    Readiness,
}

type Figures = crate::figures::Figures<Figure>;

const ROWS: [Row<Figure>; 8] = [
    Row::new(Figure::NginxPlain, "ingress", "CPU per HTTP request, against nginx", "us", Goal::AtMost(1.0)),
    Row::new(Figure::NginxTls, "ingress", "CPU per HTTPS request, against nginx", "us", Goal::AtMost(1.0)),
    Row::new(Figure::TraefikPlain, "ingress", "CPU per HTTP request, against Traefik", "us", Goal::None),
    Row::new(Figure::TraefikTls, "ingress", "CPU per HTTPS request, against Traefik", "us", Goal::None),
    Row::new(Figure::Query, "dns", "CPU per DNS query", "us", Goal::AtMost(0.25)),
    Row::new(Figure::Start, "services", "start until all Services work", "ms", Goal::AtMost(0.05)),
    Row::new(Figure::Change, "services", "p99 from an endpoint change to traffic", "ms", Goal::AtMost(0.15)),
    Row::new(Figure::Readiness, "readiness", "p99 from Pod Ready to traffic", "ms", Goal::OwnAtMost(100.0)),
];

/// The peers, and the flags that print their versions.
const PEERS: [(&str, &str); 4] =
    [("nginx", "-v"), ("Traefik", "version"), ("CoreDNS", "-version"), ("kube-proxy", "--version")];

/// Runs the benchmark.
pub async fn run(options: Options) -> anyhow::Result<Results> {
    let kontiki = harness::kontiki()?;
    let pinned = process::can_pin();
    machine::print_environment("net", &kontiki, pinned)?;
    if !harness::is_root() {
        println!("not root: cannot create a network namespace, so nothing is measured");
        return Ok(Results::default());
    }
    let Options { services, rounds, seconds, changes, .. } = options;
    let run_config = RunConfig { services, rounds, duration: Duration::from_secs_f64(seconds), changes };
    let mut peers = Vec::new();
    for (name, flag) in PEERS {
        match find_peer(&name.to_lowercase()) {
            Some(program) => peers.push(format!("{name} {}", machine::version(&program, flag)?)),
            None => println!("  peer      {name} is missing; see --help"),
        }
    }
    let wants = |id: &str| options.only.iter().any(|wanted| wanted == id);
    let node = Node::start(&kontiki, pinned).await?;
    if pinned {
        process::pin_generator()?;
    }
    let mut figures = Figures::default();
    if wants("ingress") {
        step("ingress", ingress::measure(&node, run_config, &mut figures)).await?;
    }
    if wants("dns") || wants("services") || wants("readiness") {
        step("creating Services", services::fill(&node, run_config.services)).await?;
    }
    if wants("dns") {
        step("dns", dns::measure(&node, run_config, &mut figures)).await?;
    }
    if wants("services") || wants("readiness") {
        let origin = services::prepare(&node).await?;
        for round in 0..rounds {
            step("services and readiness", services::measure(&node, origin, round, run_config, &mut figures))
                .await?;
        }
    }
    Ok(figures.publish((!peers.is_empty()).then(|| peers.join(", ")), &ROWS))
}

/// Prints a benchmark step's name and runs the step with a timeout, because its individual requests have no
/// timeout.
async fn step<T>(name: &str, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    println!("  step      {name}");
    let done = tokio::time::timeout(NET_STEP_MAX, work).await;
    done.with_context(|| format!("{name} timed out after {NET_STEP_MAX:?}"))?
}
