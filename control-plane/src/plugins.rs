//! Hosts plugins in a server: each reaches the API over an in-memory channel under its own identity.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use client::{
    Connection, Identity, Leadership, Monitor, Plugin, Supervisor, election::Liveness, grpc::Remote,
};
use futures::future::BoxFuture;
use registry::Caller;
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;

use crate::Error;

/// Threads of one runtime, so that a few long plans leave one for the informers.
const THREADS: usize = 4;

/// How a server runs its plugins.
pub(crate) struct Hosting {
    /// The name of the server.
    pub(crate) name: String,
    /// Seconds that others wait for a silent leader.
    pub(crate) leadership_s: u64,
    pub(crate) liveness: Liveness,
    /// Whether plugins run apart from the API server and the store, so that a long plan delays neither (invariant C5).
    pub(crate) has_own_threads: bool,
}

/// Returns the future that runs the plugins until `stop`. Dropping it ends their tasks and threads.
pub(crate) fn host(
    plugins: Vec<Arc<dyn Plugin>>,
    api: &apiserver::Handle,
    hosting: Hosting,
    stop: CancellationToken,
) -> Result<BoxFuture<'static, ()>, Error> {
    let server = Caller {
        user: "system:apiserver".to_owned(),
        groups: vec!["system:masters".to_owned()],
        ..Caller::default()
    };
    let own = api.clone();
    let mut supervisor =
        Supervisor::new(&hosting.name, Arc::new(Remote::from_channel(api.local_channel(server))))
            .identities(move |identity: &Identity| {
                let caller = Caller {
                    user: identity.name().to_owned(),
                    groups: identity.groups(),
                    ..Caller::default()
                };
                Ok(Connection::in_memory(own.local_channel(caller)))
            })
            .lease_duration(Duration::from_secs(hosting.leadership_s))
            .liveness(hosting.liveness);
    let mut threads = Threads(Vec::new());
    if hosting.has_own_threads {
        let units: BTreeSet<String> = plugins.iter().map(|plugin| unit(&**plugin)).collect();
        for pool in ["scheduler", "controllers", "plugins"] {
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
    api.add_report(Arc::new(Report(supervisor.monitor())));
    let running = supervisor.prepare(stop).map_err(|why| Error::Options(why.to_string()))?;
    Ok(Box::pin(async move {
        let _threads = threads;
        running.await;
    }))
}

/// The name of the plugin's group, or else its own.
fn unit(plugin: &dyn Plugin) -> String {
    match plugin.leadership() {
        Leadership::Group(group) => group,
        _ => plugin.name().to_owned(),
    }
}

/// Further plugins share their threads, so that their number does not grow with each.
fn pool_of(unit: &str) -> &'static str {
    match unit {
        "kube-scheduler" => "scheduler",
        "kube-controller-manager" => "controllers",
        _ => "plugins",
    }
}

/// Shows the plugins at `/metrics` and `/healthz/plugins`.
struct Report(Monitor);

impl apiserver::Report for Report {
    fn metrics(&self, text: &mut String) {
        self.0.write_metrics(text);
    }

    fn health(&self) -> Vec<(String, Result<(), String>)> {
        self.0.health()
    }
}

/// Stops its runtimes when dropped. A plain runtime would wait for its tasks, which is not allowed inside of another.
struct Threads(Vec<Runtime>);

impl Drop for Threads {
    fn drop(&mut self) {
        self.0.drain(..).for_each(Runtime::shutdown_background);
    }
}
