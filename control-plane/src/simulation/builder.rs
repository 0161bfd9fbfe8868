//! The simulation builder.

use std::{fmt::Display, ops::Range, sync::Arc, time::Duration};

use client::Plugin;
use futures::{FutureExt as _, TryFutureExt as _, future::BoxFuture};

use super::{
    Faults, Report, State,
    engine::{Failure, limits::NODES_MAX, server::Configure},
    limits::{CONVERGENCE_TIMEOUT, PLUGIN_REPLICAS},
    search, worker,
};
use crate::{Builder, Crd, limits::CLUSTER_SERVERS_MAX};

pub(super) type Check = Box<dyn Fn(&State) -> Result<(), Failure> + Send + Sync>;
pub(super) type Task<T> = Arc<dyn Fn(kube::Client) -> BoxFuture<'static, T> + Send + Sync>;
pub(super) type Workload = Task<Result<(), Failure>>;

#[derive(Clone)]
pub(super) enum Controller {
    Plugin(Arc<dyn Fn() -> Arc<dyn Plugin> + Send + Sync>),
    Kube(Task<()>),
}

/// A builder for a simulation's cluster, controllers, faults and checks. See the [module](super) for an
/// example.
#[must_use = "a simulation starts with `run`"]
pub struct Simulation {
    servers: Option<usize>,
    pub(super) nodes: usize,
    pub(super) configure: Vec<Configure>,
    /// The controller processes and their names.
    pub(super) controllers: Vec<(String, Controller)>,
    pub(super) faults: Faults,
    pub(super) ignored: Vec<String>,
    pub(super) always: Vec<Check>,
    pub(super) eventually: Vec<Check>,
    pub(super) convergence_timeout: Duration,
    pub(super) seeds: Range<u64>,
}

impl Default for Simulation {
    fn default() -> Self {
        Self::new()
    }
}

impl Simulation {
    /// Creates a simulation with no nodes, the default [`Faults`] and the seeds `0..20`.
    pub fn new() -> Self {
        Self {
            servers: None,
            nodes: 0,
            configure: Vec::new(),
            controllers: Vec::new(),
            faults: Faults::default(),
            ignored: Vec::new(),
            always: Vec::new(),
            eventually: Vec::new(),
            convergence_timeout: CONVERGENCE_TIMEOUT,
            seeds: 0..20,
        }
    }

    /// Sets the number of servers. The default is three if [`Faults::leader_kills`] is selected, and otherwise
    /// one, which is much faster.
    pub fn servers(self, servers: usize) -> Self {
        Self { servers: Some(servers), ..self }
    }

    /// Sets the number of simulated nodes.
    pub fn nodes(self, nodes: usize) -> Self {
        Self { nodes, ..self }
    }

    /// Customizes every server, for example with an admission plugin or [`Builder::without_controllers`].
    pub fn configure(mut self, configure: impl Fn(Builder) -> Builder + Send + Sync + 'static) -> Self {
        self.configure.push(Arc::new(configure));
        self
    }

    /// Installs a CustomResourceDefinition, as [`Builder::crd`] does.
    pub fn crd(self, crd: impl Into<Crd>) -> Self {
        let crd: Crd = crd.into();
        self.configure(move |builder| builder.crd(crd.clone()))
    }

    /// Runs a plugin in two processes, with its declared permissions and leader election. `new` is called at
    /// each process start.
    pub fn plugin<P: Plugin>(mut self, new: impl Fn() -> P + Send + Sync + 'static) -> Self {
        let name = new().name().to_owned();
        let plugin = Controller::Plugin(Arc::new(move || Arc::new(new()) as Arc<dyn Plugin>));
        self.controllers
            .extend((0..PLUGIN_REPLICAS).map(|index| (format!("{name}-{index}"), plugin.clone())));
        self
    }

    /// Runs a kube-rs controller in one process, as an administrator. `main` is called at each process start.
    /// If it returns after a fault, the process restarts.
    pub fn controller<F>(
        mut self,
        name: &str,
        main: impl Fn(kube::Client) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.controllers
            .push((name.to_owned(), Controller::Kube(Arc::new(move |client| main(client).boxed()))));
        self
    }

    /// Selects the faults.
    pub fn faults(self, faults: Faults) -> Self {
        Self { faults, ..self }
    }

    /// Excludes a kind (`Job`) or a field (`Backup.status.attempts`) from the automatic checks. `*` matches
    /// every kind, so `ignore("*")` turns those checks off.
    pub fn ignore(mut self, path: &str) -> Self {
        self.ignored.push(path.to_owned());
        self
    }

    /// Adds a check that must hold after every committed write.
    pub fn always<E: Display + 'static>(
        mut self,
        name: &str,
        check: impl Fn(&State) -> Result<(), E> + Send + Sync + 'static,
    ) -> Self {
        self.always.push(named(name, check));
        self
    }

    /// Adds a check that must become true, and stay true for five seconds, after the workload and all faults
    /// have ended.
    pub fn eventually<E: Display + 'static>(
        mut self,
        name: &str,
        check: impl Fn(&State) -> Result<(), E> + Send + Sync + 'static,
    ) -> Self {
        self.eventually.push(named(name, check));
        self
    }

    /// Sets the longest time that a controller may wait before it retries. A run waits this long for a failed
    /// request to be retried, for the workload to write or return, and for the checks to hold. The default is
    /// 330 seconds.
    pub fn convergence_timeout(self, convergence_timeout: Duration) -> Self {
        Self { convergence_timeout, ..self }
    }

    /// Selects the seeds. The environment variable `KONTIKI_SEED` overrides them with one seed (`7`) or a
    /// range (`0..500`).
    pub fn seeds(self, seeds: Range<u64>) -> Self {
        Self { seeds, ..self }
    }

    /// Runs the workload once per plan. The workload acts as the cluster's user, and its requests are delayed
    /// while any server has an active fault.
    ///
    /// Call this on the thread of a `#[test]`. The test is executed again in a child process, up to this
    /// call.
    ///
    /// # Panics
    ///
    /// Panics with the [`Report`] of the first failure.
    #[track_caller]
    pub fn run<F, E>(self, workload: impl Fn(kube::Client) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + 'static,
    {
        if let Err(report) = self.try_run(workload) {
            panic!("{report}");
        }
    }

    /// Like [`run`](Self::run), but returns the failure.
    pub fn try_run<F, E>(
        self,
        workload: impl Fn(kube::Client) -> F + Send + Sync + 'static,
    ) -> Result<(), Report>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + 'static,
    {
        self.start(Arc::new(move |client| {
            workload(client).map_err(|why| Failure::new("workload", format!("{why:#}"))).boxed()
        }))
    }

    pub(super) fn server_count(&self) -> usize {
        self.servers.unwrap_or_else(|| chaos::Planner::servers(&self.faults))
    }

    fn start(mut self, workload: Workload) -> Result<(), Report> {
        let (seeds, plans) = (worker::requested(worker::SEED)?, worker::requested(worker::PLAN)?);
        let (seeds, plans) = match (seeds, plans) {
            (None, None) => (self.seeds.clone(), None),
            (seeds, plans) => (seeds.unwrap_or_default(), Some(plans.unwrap_or_default())),
        };
        self.seeds = seeds;
        if !(1..=CLUSTER_SERVERS_MAX).contains(&self.server_count()) || self.nodes > NODES_MAX {
            let why =
                format!("a simulation has 1 to {CLUSTER_SERVERS_MAX} servers and at most {NODES_MAX} nodes");
            return Err(Failure::setup(why).into());
        }
        if self.seeds.is_empty() && plans.as_ref().is_none_or(Range::is_empty) {
            return Err(Failure::setup("a simulation needs at least one seed").into());
        }
        worker::run(|| search::search(self, workload, plans))
    }
}

fn named<E: Display + 'static>(
    name: &str,
    check: impl Fn(&State) -> Result<(), E> + Send + Sync + 'static,
) -> Check {
    let name = name.to_owned();
    Box::new(move |state: &State| check(state).map_err(|why| Failure::new(&name, format!("{why:#}"))))
}
