//! API server benchmark. Compares Kontiki with kube-apiserver and etcd, if they are installed.
//!
//! ```text
//!   figures: metrics and goals      work: the requests      servers: the processes
//! ```
//!
//! CPU and memory are always the sum of API server and store. Requests use HTTP/2 over TLS with a client
//! certificate, and are authorized by RBAC.

mod figures;
mod work;

use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Args;

use self::{
    figures::{Figure, Figures},
    work::{Clients, JSON, Kind, Lists, METADATA, PROTOBUF, TABLE},
};
use crate::{
    limits::SETTLE,
    load::Load,
    machine, process,
    results::Results,
    servers::{PeerOptions, Program, Server},
};

/// Benchmark the API server against kube-apiserver with etcd
#[derive(Args)]
pub struct Options {
    /// Number of rounds, alternating between Kontiki and the peer [default: 3; 1 with --quick]
    #[arg(long)]
    rounds: Option<usize>,
    /// Duration of each timed measurement, in seconds [default: 5; 0.3]
    #[arg(long)]
    seconds: Option<f64>,
    /// Number of pods to create, all of which a LIST returns [default: 10000; 500 with --quick]
    #[arg(long)]
    pods: Option<u64>,
    /// Number of concurrent requests
    #[arg(long, default_value_t = 100)]
    clients: usize,
    /// Also run Kontiki's scheduler and controllers. The peer runs without them in any case
    #[arg(long)]
    with_plugins: bool,
    /// Targets to measure, as in `write-cpu,pod-memory` [default: all]
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    #[command(flatten)]
    peer: PeerOptions,
    /// Do not pin the servers and the load generator to separate cores
    #[arg(long)]
    no_pin: bool,
    /// Run a short smoke test; the results are not meaningful
    #[arg(long)]
    quick: bool,
}

/// The workload sizes and durations of a run.
struct Plan {
    limit: Duration,
    pods: u64,
    clients: usize,
    watchers: usize,
    /// Number of writes in the watch and list-after-write measurements.
    writes: u64,
    only: Vec<String>,
    pinned: bool,
}

impl Plan {
    /// Whether any of `targets` is selected.
    fn wants(&self, targets: &[&str]) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| targets.contains(&only.as_str()))
    }
}

/// Number of concurrent LIST requests when measuring peak memory.
const LISTS_AT_ONCE: usize = 16;
const MB: f64 = 1e6;

/// Runs the benchmark.
pub async fn run(options: Options) -> anyhow::Result<Results> {
    let kontiki = harness::kontiki()?;
    let pinned = !options.no_pin && process::can_pin();
    machine::print_environment("api", &kontiki, pinned)?;
    let mut programs = vec![Program::Kontiki { path: kontiki.clone(), with_plugins: options.with_plugins }];
    programs.extend(options.peer.locate(false)?);
    if pinned {
        process::pin_generator()?;
    }
    let (rounds, seconds, pods, watchers, writes) =
        if options.quick { (1, 0.3, 500, 100, 10) } else { (3, 5.0, 10_000, 1000, 100) };
    let limit = Duration::from_secs_f64(options.seconds.unwrap_or(seconds));
    let plan = Plan {
        limit,
        pods: options.pods.unwrap_or(pods).max(10),
        clients: options.clients.max(1),
        watchers,
        writes,
        only: options.only,
        pinned,
    };
    let (rounds, mut figures) = (options.rounds.unwrap_or(rounds).max(1), Figures::default());
    for round in 0..rounds {
        // Alternate which implementation runs first.
        for at in (0..programs.len()).map(|turn| (turn + round) % programs.len()) {
            let name = if at == 0 { "kontiki" } else { "the peer" };
            one_round(&programs[at], at, &plan, &mut figures)
                .await
                .with_context(|| format!("measuring {name}"))?;
        }
        if plan.wants(&["pod-memory"]) {
            let whole =
                Server::start(&Program::Kontiki { path: kontiki.clone(), with_plugins: true }, pinned)
                    .await?;
            let (_, bytes) =
                fill(&whole, &Clients::connect(&whole, plan.clients).await?, Kind::Pod, &plan).await?;
            figures.note(Figure::PodMemoryWithPlugins, 0, bytes / 1e3);
            if let Some(alone) = figures.last(Figure::PodMemory, 1) {
                figures.note(Figure::PodMemoryWithPlugins, 1, alone);
            }
            drop(whole);
        }
        eprintln!("round {} of {rounds} is done", round + 1);
    }
    println!("  {} realistic Pods, {} watchers, {} clients", plan.pods, plan.watchers, plan.clients);
    println!("  CPU and memory: of API server and store together; medians of the rounds\n");
    Ok(figures.publish(programs.get(1).map(Program::describe).transpose()?, &figures::ROWS))
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// Runs every selected measurement once. Each group of related measurements gets a fresh server.
async fn one_round(program: &Program, at: usize, plan: &Plan, figures: &mut Figures) -> anyhow::Result<()> {
    let mut note = |figure, value| figures.note(figure, at, value);
    if plan.wants(&["events", "fresh-list", "startup", "leases"]) {
        let server = Server::start(program, plan.pinned).await?;
        small_objects(&server, plan, &mut note).await?;
        drop(server);
    }
    if plan.wants(&[
        "write-cpu",
        "apply",
        "create-rate",
        "get",
        "list",
        "list-memory",
        "pod-memory",
        "delete",
        "restart",
        "custom",
    ]) {
        let mut server = Server::start(program, plan.pinned).await?;
        let of_pods = pods(&mut server, plan, &mut note).await?;
        if plan.wants(&["apply"]) {
            apply(&mut server, plan, &mut note).await.context("applying")?;
        }
        drop(server);
        if plan.wants(&["custom"]) {
            let custom = custom_resources(program, plan).await.context("custom resources")?;
            note(Figure::CustomMemory, custom.memory / of_pods.memory);
            note(Figure::CustomListCpu, custom.list_cpu / of_pods.list_cpu);
        }
    }
    Ok(())
}

async fn small_objects(
    server: &Server,
    plan: &Plan,
    note: &mut impl FnMut(Figure, f64),
) -> anyhow::Result<()> {
    if plan.wants(&["startup"]) {
        note(Figure::Start, millis(server.start));
        tokio::time::sleep(SETTLE).await;
        note(Figure::IdleMemory, server.memory(|memory| memory.resident)? / MB);
    }
    let clients = Clients::connect(server, plan.clients).await?;
    if plan.wants(&["fresh-list"]) {
        note(Figure::ListWait, millis(clients.list_wait(plan.writes).await.context("lists after writes")?));
    }
    if plan.wants(&["events"]) {
        let (cpu_us, delays) =
            clients.fan_out(server, plan.watchers, plan.writes).await.context("watches")?;
        note(Figure::EventCpu, cpu_us);
        note(Figure::EventDelay, millis(delays.quantile(0.99)));
    }
    if plan.wants(&["leases"]) {
        let load = clients.renew(plan.limit).await.context("leases")?;
        note(Figure::LeaseRate, load.rate());
        note(Figure::LeaseCpu, load.server_us());
    }
    Ok(())
}

/// Costs per byte of an object's JSON, so that kinds can be compared.
struct PerByte {
    memory: f64,
    list_cpu: f64,
}

impl PerByte {
    fn new(plan: &Plan, memory_per_object: f64, lists: &Lists) -> Self {
        let bytes = lists.bytes as f64;
        Self { memory: memory_per_object * plan.pods as f64 / bytes, list_cpu: lists.repeated_ms / bytes }
    }
}

/// Creates all objects, the first fifth as a warm-up. Returns the measurements for the rest, and the memory
/// per object in bytes.
async fn fill(server: &Server, clients: &Clients, kind: Kind, plan: &Plan) -> anyhow::Result<(Load, f64)> {
    let settled = async || {
        if plan.wants(&["write-cpu", "pod-memory", "custom"]) {
            tokio::time::sleep(SETTLE).await;
        }
        server.memory(|memory| memory.resident)
    };
    let first = plan.pods / 5;
    clients.create(kind, 0..first).await.context("creating")?;
    let before = settled().await?;
    let load = clients.create(kind, first..plan.pods).await.context("creating")?;
    Ok((load, (settled().await? - before) / (plan.pods - first) as f64))
}

async fn pods(
    server: &mut Server,
    plan: &Plan,
    note: &mut impl FnMut(Figure, f64),
) -> anyhow::Result<PerByte> {
    let mut clients = Clients::connect(server, plan.clients).await?;
    let (created, memory) = fill(server, &clients, Kind::Pod, plan).await?;
    note(Figure::CreateCpu, created.server_us());
    note(Figure::CreateRate, created.rate());
    if plan.wants(&["pod-memory"]) {
        note(Figure::PodMemory, memory / 1e3);
    }
    if plan.wants(&["write-cpu"]) {
        note(Figure::StatusCpu, clients.patch_status(plan.pods).await.context("patching")?.server_us());
    }
    // Measure peak memory before any other LIST requests, because the server may retain the memory that they
    // allocate.
    if plan.wants(&["list-memory"]) {
        server.pids().into_iter().try_for_each(process::reset_peak)?;
        let before = server.memory(|memory| memory.resident)?;
        clients.list_at_once(LISTS_AT_ONCE).await.context("concurrent lists")?;
        note(Figure::ListMemory, (server.memory(|memory| memory.peak)? - before).max(0.0) / MB);
    }
    let listed = clients.list(Kind::Pod, JSON, plan.limit).await?;
    if plan.wants(&["list"]) {
        if !plan.wants(&["list-memory"]) {
            note(Figure::FirstList(JSON), listed.first_ms);
        }
        note(Figure::RepeatedList(JSON), listed.repeated_ms);
        // The first list of metadata has no row, because it reuses the protobuf encodings.
        for accept in [TABLE, PROTOBUF, METADATA] {
            let lists = clients.list(Kind::Pod, accept, plan.limit).await?;
            note(Figure::FirstList(accept), lists.first_ms);
            note(Figure::RepeatedList(accept), lists.repeated_ms);
        }
        note(Figure::Anonymous, server.memory(|memory| memory.anonymous)? / MB);
        note(Figure::File, server.memory(|memory| memory.file)? / MB);
    }
    if plan.wants(&["get"]) {
        note(Figure::GetCpu, clients.get(plan.pods, false, plan.limit).await?.server_us());
        note(
            Figure::GetAlone,
            millis(clients.get(plan.pods, true, plan.limit).await?.latencies.quantile(0.5)),
        );
    }
    if plan.wants(&["restart"]) {
        let begin = Instant::now();
        server.restart()?;
        // Both Kontiki and kube-apiserver reject or delay this request until their pod watch cache is
        // populated.
        let from_cache = format!("{}?resourceVersion=0&labelSelector=app%3Dnone", Kind::Pod.collection());
        server.wait_for(&server.target.clone(), &["/readyz", &from_cache]).await?;
        note(Figure::Restart, millis(begin.elapsed()));
        clients = Clients::connect(server, plan.clients).await?;
    }
    if plan.wants(&["delete"]) {
        let deleted = clients.delete_all().await.context("deleting")?;
        note(Figure::DeleteTime, millis(deleted.elapsed));
        note(Figure::DeleteCpu, millis(deleted.server_cpu));
    }
    Ok(PerByte::new(plan, memory, &listed))
}

/// Applies one custom resource for every five pods, twice.
async fn apply(server: &mut Server, plan: &Plan, note: &mut impl FnMut(Figure, f64)) -> anyhow::Result<()> {
    let (clients, count) = (Clients::connect(server, plan.clients).await?, plan.pods / 5);
    clients.define_databases().await?;
    server.wait_for(&server.target.clone(), &[work::DATABASES]).await?;
    // Both servers compile and publish a new schema, which must not count toward the requests.
    clients.apply(count..count + 1).await?;
    tokio::time::sleep(SETTLE).await;
    for figure in [Figure::ApplyCpu, Figure::ReapplyCpu] {
        note(figure, millis(clients.apply(0..count).await?.server_cpu) * 1e3 / count as f64);
    }
    Ok(())
}

async fn custom_resources(program: &Program, plan: &Plan) -> anyhow::Result<PerByte> {
    let mut server = Server::start(program, plan.pinned).await?;
    let clients = Clients::connect(&server, plan.clients).await?;
    clients.define().await?;
    server.wait_for(&server.target.clone(), &[Kind::Custom.collection()]).await?;
    let (_, memory) = fill(&server, &clients, Kind::Custom, plan).await?;
    let listed = clients.list(Kind::Custom, JSON, plan.limit).await?;
    drop(server);
    Ok(PerByte::new(plan, memory, &listed))
}
