//! Hosts plugins in a server: each reaches the API over an in-memory channel under its own identity.

pub(crate) mod built_in;
pub(crate) mod scheduling;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use client::{
    Connection, Identity, Leadership, Monitor, Plugin, Supervisor,
    election::{Liveness, MaySkipRenewal},
    grpc::Remote,
    metrics::Requests,
};
use futures::{FutureExt as _, future::BoxFuture};
use prometheus_text::{Format, Kind, Page};
use registry::Caller;
use tokio::runtime::Builder;
use tokio_util::sync::CancellationToken;

use crate::{Error, threads::Threads};

/// Worker threads per runtime, so that a few long computations do not starve the informers.
const THREADS: usize = 4;

/// Plugin pools. The plugins in a pool share threads and a metrics endpoint.
const POOLS: [&str; 3] = ["scheduler", "controllers", "plugins"];

/// How a server runs its plugins.
#[derive(Clone)]
pub(crate) struct Hosting {
    /// The name of the server.
    pub(crate) name: String,
    /// Leader election lease duration in seconds.
    pub(crate) leadership_s: u64,
    pub(crate) liveness: Liveness,
    pub(crate) may_skip_renewal: MaySkipRenewal,
    /// Whether plugins run on separate threads, so that a long computation delays neither the API server nor
    /// the store (invariant C5).
    pub(crate) has_own_threads: bool,
}

/// Returns a future that runs the plugins until `stop` is canceled, and their metrics and health report.
/// Dropping the future terminates the plugins' tasks and threads.
pub(crate) fn host(
    plugins: Vec<Arc<dyn Plugin>>,
    api: &apiserver::Handle,
    hosting: Hosting,
    stop: CancellationToken,
) -> Result<(BoxFuture<'static, ()>, Report), Error> {
    let server = operations::presence::server_identity();
    let own = api.clone();
    let pool = |plugin: &Arc<dyn Plugin>| pool_of(&unit(&**plugin));
    let pools = plugins.iter().map(|plugin| (plugin.name().to_owned(), pool(plugin))).collect();
    let requests = BTreeMap::from(POOLS.map(|pool| (pool, Requests::default())));
    let counts =
        |plugin: &Arc<dyn Plugin>| (plugin.identity().name().to_owned(), requests[pool(plugin)].clone());
    let requests_by_user: BTreeMap<String, Requests> = plugins.iter().map(counts).collect();
    let mut supervisor = Supervisor::new(
        &hosting.name,
        Arc::new(Remote::from_channel(api.local_channel(server)).counted_in(requests["plugins"].clone())),
    )
    .identities(move |identity: &Identity| {
        let caller =
            Caller { user: identity.name().to_owned(), groups: identity.groups(), ..Caller::default() };
        let requests = requests_by_user.get(identity.name()).cloned().unwrap_or_default();
        Ok(Connection::in_memory_counted(own.local_channel(caller), requests))
    })
    .lease_duration(Duration::from_secs(hosting.leadership_s))
    .may_skip_renewal(hosting.may_skip_renewal)
    .liveness(hosting.liveness);
    let mut threads = Threads(Vec::new());
    if hosting.has_own_threads {
        supervisor = supervisor.detect_starvation();
        let units: BTreeSet<String> = plugins.iter().map(|plugin| unit(&**plugin)).collect();
        for pool in POOLS {
            let members: Vec<&String> = units.iter().filter(|name| pool_of(name) == pool).collect();
            if members.is_empty() {
                continue;
            }
            let runtime =
                Builder::new_multi_thread().worker_threads(THREADS).thread_name(pool).enable_all().build();
            let runtime = runtime.map_err(Error::Threads)?;
            for name in members {
                supervisor = supervisor.runtime(name, runtime.handle().clone());
            }
            threads.0.push(runtime);
        }
    }
    let supervisor = supervisor.plugins(plugins);
    let report = Report { monitor: supervisor.monitor(), pools, requests };
    let running = supervisor.prepare(stop).map_err(|why| Error::Options(why.to_string()))?;
    let running = async move {
        let _threads = threads;
        running.await;
    };
    Ok((running.boxed(), report))
}

/// Returns the name of the group with which the plugin shares a leader election, or the plugin's own name if
/// it has no group.
fn unit(plugin: &dyn Plugin) -> String {
    match plugin.leadership() {
        Leadership::Group(group) => group,
        _ => plugin.name().to_owned(),
    }
}

/// Maps a plugin or leader election group to its thread pool. Everything except the scheduler and the
/// built-in controllers shares one pool, which bounds the thread count.
fn pool_of(unit: &str) -> &'static str {
    match unit {
        "kube-scheduler" => "scheduler",
        "kube-controller-manager" => "controllers",
        _ => "plugins",
    }
}

/// Reports plugins at `/metrics` and `/healthz/plugins`. The scheduler and the controllers have separate
/// metrics endpoints.
pub(crate) struct Report {
    pub(crate) monitor: Monitor,
    /// Pool name by plugin name.
    pools: BTreeMap<String, &'static str>,
    /// Client request metrics by pool name.
    requests: BTreeMap<&'static str, Requests>,
}

impl Report {
    /// Writes the metrics of the plugins in one thread pool. Returns whether any of them is running on this
    /// server.
    fn write_pool(&self, pool: &str, text: &mut String) -> bool {
        self.requests[pool].write(text);
        self.monitor
            .write_standard_metrics(&|plugin| self.pools.get(plugin).is_some_and(|of| *of == pool), text)
    }
}

impl apiserver::Report for Report {
    fn metrics(&self, text: &mut String) {
        self.monitor.write_metrics(text);
        self.write_pool("plugins", text);
    }

    fn component_metrics(&self, component: &str) -> Option<BoxFuture<'static, Option<String>>> {
        let (pool, lease) = match component {
            "scheduler" => ("scheduler", "kube-scheduler"),
            "controller-manager" => ("controllers", "kube-controller-manager"),
            _ => return None,
        };
        let (mut text, mut page) = (String::new(), Page::new(Format::Plain));
        let is_leader = self.write_pool(pool, &mut text);
        page.family(
            "leader_election_master_status",
            Kind::Gauge,
            "Whether this instance of the component is the leader.",
        )
        .value(&[("name", lease)], f64::from(u8::from(is_leader)));
        text.push_str(&page.end());
        Some(std::future::ready(Some(text)).boxed())
    }

    fn health(&self) -> Vec<(String, api::Health)> {
        self.monitor.health()
    }
}
