//! Runs plugins: manages their identities, permissions and leader elections, and restarts them on failure.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use api::objects::Objects;
use async_recursion::async_recursion as boxed;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{runtime::Handle, task::JoinSet};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tracing::{error, warn};

use super::{
    Context, Identity, Leadership, Monitor, Permissions, Plugin, PluginError,
    grant::{self, Grant, Granter},
    member::Member,
};
use crate::{
    Client, Informers,
    election::{self, Elector, Liveness, MaySkipRenewal},
    grpc::Remote,
    isolation::isolated,
    limits, timers,
};

/// Namespace of the election Leases.
const NAMESPACE: &str = "kube-system";

/// Runs plugins, either inside a server or in a standalone process. See [`Plugin`] for an example.
#[must_use]
pub struct Supervisor {
    instance: String,
    objects: Arc<dyn Objects>,
    plugins: Vec<Arc<dyn Plugin>>,
    connect: Option<Box<Connect>>,
    election_objects: Option<Arc<dyn Objects>>,
    informers: Option<Informers>,
    lease: Duration,
    liveness: Option<Liveness>,
    may_skip_renewal: Option<MaySkipRenewal>,
    detects_starvation: bool,
    runtimes: BTreeMap<String, Handle>,
    monitor: Monitor,
}

type Connect = dyn Fn(&Identity) -> Result<Connection, PluginError> + Send + Sync;

/// An API connection authenticated as one identity.
#[derive(Clone)]
pub struct Connection {
    pub(super) objects: Arc<dyn Objects>,
    pub(super) channel: Option<Channel>,
}

impl Connection {
    /// Wraps any `Objects` implementation.
    pub fn new(objects: Arc<dyn Objects>) -> Self {
        Self { objects, channel: None }
    }

    /// Uses a server's in-memory channel, which the plugin can access through [`Context::channel`].
    #[doc(hidden)]
    pub fn in_memory(channel: Channel) -> Self {
        Self { objects: Arc::new(Remote::from_channel(channel.clone())), channel: Some(channel) }
    }

    /// Like [`Self::in_memory`], but records request metrics in `requests`.
    #[doc(hidden)]
    pub fn in_memory_counted(channel: Channel, requests: crate::metrics::Requests) -> Self {
        let remote = Remote::from_channel(channel.clone()).counted_in(requests);
        Self { objects: Arc::new(remote), channel: Some(channel) }
    }
}

/// An error that prevents a supervisor from starting.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SupervisorError {
    /// A plugin or group name is not a DNS label, so it cannot name a Lease.
    #[error("the name {0:?} of a plugin or group is not a DNS label")]
    InvalidName(String),
    /// Two plugins, or a plugin and a group, have the same name.
    #[error("the name {0:?} is used by two plugins, or by a plugin and a group")]
    DuplicateName(String),
    /// The Lease duration is too short for a leader to renew in time.
    #[error("the duration of a Lease must be at least {:?}", limits::LEASE_DURATION_MIN)]
    LeaseTooShort,
    /// The function given to [`Supervisor::identities`] failed.
    #[error("cannot connect as {user}")]
    Connect {
        /// The name of the identity.
        user: String,
        /// The cause.
        #[source]
        source: PluginError,
    },
}

impl Supervisor {
    /// Creates a supervisor without plugins. `instance` identifies this process among its replicas.
    ///
    /// Unless [`Supervisor::identities`] is called, all plugins act as the user of `objects`, which must
    /// already have their permissions.
    pub fn new(instance: &str, objects: Arc<dyn Objects>) -> Self {
        Self {
            instance: instance.to_owned(),
            objects,
            plugins: Vec::new(),
            connect: None,
            election_objects: None,
            informers: None,
            lease: timers::LEADER_LEASE,
            liveness: None,
            may_skip_renewal: None,
            detects_starvation: false,
            runtimes: BTreeMap::new(),
            monitor: Monitor::default(),
        }
    }

    /// Adds a plugin.
    pub fn plugin(mut self, plugin: impl Plugin) -> Self {
        self.plugins.push(Arc::new(plugin));
        self
    }

    /// Adds plugins.
    pub fn plugins(mut self, plugins: Vec<Arc<dyn Plugin>>) -> Self {
        self.plugins.extend(plugins);
        self
    }

    /// Gives each plugin its own identity. `connect` is called for each plugin, and for each leader
    /// election's informers and Lease.
    ///
    /// The supervisor then stores the permissions as ClusterRoles and bindings named `kontiki:plugin:NAME`
    /// and `kontiki:plugin:NAME:NAMESPACE`, so its own user must be allowed to read, write, escalate and bind
    /// them.
    pub fn identities(
        mut self,
        connect: impl Fn(&Identity) -> Result<Connection, PluginError> + Send + Sync + 'static,
    ) -> Self {
        self.connect = Some(Box::new(connect));
        self
    }

    /// Sets a dedicated connection for Leases, so that renewals do not queue behind the plugins' lists and
    /// writes.
    #[doc(hidden)]
    pub fn election_objects(mut self, objects: Arc<dyn Objects>) -> Self {
        self.election_objects = Some(objects);
        self
    }

    /// Shares the process's existing informers with plugins that do not use leader election. These informers
    /// use the process's credentials instead of the plugin's.
    #[doc(hidden)]
    pub fn informers(mut self, informers: Informers) -> Self {
        self.informers = Some(informers);
        self
    }

    /// Sets how long standbys wait for an unresponsive leader. Defaults to 10 seconds.
    pub fn lease_duration(mut self, duration: Duration) -> Self {
        self.lease = duration;
        self
    }

    /// Lets standbys take over as soon as the leader's process exits, instead of waiting for the Lease to
    /// expire.
    #[doc(hidden)]
    pub fn liveness(mut self, liveness: Liveness) -> Self {
        self.liveness = Some(liveness);
        self
    }

    /// Lets a healthy standby replace a leader that is starved of CPU. Both must enable this. It uses real
    /// time on a separate thread, so it does not suit simulations.
    #[doc(hidden)]
    pub fn detect_starvation(mut self) -> Self {
        self.detects_starvation = true;
        self
    }

    /// Lets leaders skip Lease renewals while there is no other candidate. Only a process that sees all reads
    /// of the Lease can tell that no other candidate exists.
    #[doc(hidden)]
    pub fn may_skip_renewal(mut self, decide: MaySkipRenewal) -> Self {
        self.may_skip_renewal = Some(decide);
        self
    }

    /// Runs the named group or standalone plugin on `runtime`. Its Lease is still renewed on the supervisor's
    /// runtime.
    #[doc(hidden)]
    pub fn runtime(mut self, name: &str, runtime: Handle) -> Self {
        self.runtimes.insert(name.to_owned(), runtime);
        self
    }

    /// Health and metrics of the plugins.
    pub fn monitor(&self) -> Monitor {
        self.monitor.clone()
    }

    /// Runs the plugins until `shutdown`, then waits for them and releases their Leases. Dropping the future
    /// aborts all plugins.
    #[boxed]
    pub async fn run(self, shutdown: CancellationToken) -> Result<(), SupervisorError> {
        self.prepare(shutdown)?.await;
        Ok(())
    }

    /// Like [`Self::run`], but validates the plugins immediately and returns the future that runs them.
    #[doc(hidden)]
    pub fn prepare(self, shutdown: CancellationToken) -> Result<BoxFuture<'static, ()>, SupervisorError> {
        if self.lease < limits::LEASE_DURATION_MIN {
            return Err(SupervisorError::LeaseTooShort);
        }
        let shutdown = shutdown.child_token();
        let mut units = Vec::new();
        for (name, (leadership, plugins)) in self.by_unit()? {
            let runtime = self.runtimes.get(&name).cloned();
            units.push((self.unit(name, &leadership, plugins)?, runtime));
        }
        Ok(Box::pin(async move {
            let _stop = shutdown.clone().drop_guard();
            let mut tasks = JoinSet::new();
            for (unit, runtime) in units {
                let work = Arc::new(unit).run(Handle::current(), shutdown.clone());
                tasks.spawn_on(work, &runtime.unwrap_or_else(Handle::current));
            }
            while let Some(ended) = tasks.join_next().await {
                if let Err(failure) = ended {
                    error!(%failure, "a plugin supervisor task ended abnormally");
                }
            }
            shutdown.cancelled().await;
        }))
    }

    fn by_unit(&self) -> Result<BTreeMap<String, UnitPlugins>, SupervisorError> {
        let (mut units, mut names) = (BTreeMap::<String, UnitPlugins>::new(), BTreeSet::new());
        for plugin in &self.plugins {
            let (name, leadership) = (plugin.name(), plugin.leadership());
            let unit = match &leadership {
                Leadership::Group(group) => group.clone(),
                Leadership::Elected | Leadership::None => name.to_owned(),
            };
            if let Some(invalid) = [name, unit.as_str()].into_iter().find(|n| !api::names::is_dns_label(n)) {
                return Err(SupervisorError::InvalidName(invalid.to_owned()));
            }
            let sorted = units.entry(unit).or_insert_with(|| (leadership.clone(), Vec::new()));
            if !names.insert(name) || sorted.0 != leadership {
                return Err(SupervisorError::DuplicateName(name.to_owned()));
            }
            sorted.1.push(plugin.clone());
        }
        Ok(units)
    }

    fn unit(
        &self,
        name: String,
        leadership: &Leadership,
        plugins: Vec<Arc<dyn Plugin>>,
    ) -> Result<Unit, SupervisorError> {
        let mut members = Vec::new();
        for plugin in plugins {
            let (identity, mut permissions) = (plugin.identity(), plugin.permissions().with_events());
            if *leadership == Leadership::Elected {
                permissions = permissions.with_lease(NAMESPACE, &name);
            }
            members.push(Arc::new(Member {
                connection: self.connect(&identity)?,
                grant: Arc::new(Grant {
                    name: format!("kontiki:plugin:{}", plugin.name()),
                    identity,
                    permissions,
                }),
                state: self.monitor.state(plugin.name()),
                manager: name.clone(),
                leadership: leadership.clone(),
                resigned_at: Mutex::default(),
                plugin,
            }));
        }
        let (grant, reader) = match (leadership, members.first()) {
            (Leadership::Elected | Leadership::None, Some(only)) => {
                (only.grant.clone(), only.connection.clone())
            }
            (Leadership::Group(_), _) | (_, None) => {
                let reads = members.iter().map(|member| member.grant.permissions.for_informers());
                let permissions = reads
                    .fold(Permissions::new(), Permissions::and)
                    .with_events()
                    .with_lease(NAMESPACE, &name);
                let identity = Identity::user(&format!("system:{name}"));
                let reader = self.connect(&identity)?;
                (
                    Arc::new(Grant { name: format!("kontiki:plugin-group:{name}"), identity, permissions }),
                    reader,
                )
            }
        };
        let mut election = None;
        if *leadership != Leadership::None {
            let objects = match &self.election_objects {
                Some(objects) => objects.clone(),
                None => self.connect(&grant.identity)?.objects,
            };
            let options = election::Options {
                lease: self.lease,
                retry: Duration::from_secs((self.lease / timers::RENEWALS_PER_LEASE).as_secs().max(1)),
                ..election::Options::new(NAMESPACE, &name, &self.instance)
            };
            election = Some((options, objects));
        }
        Ok(Unit {
            name,
            instance: self.instance.clone(),
            administrator: self
                .connect
                .is_some()
                .then(|| Client::new(self.objects.clone()).managed_by("kontiki")),
            grant,
            reader: reader.objects,
            informers: self.informers.clone().filter(|_| election.is_none()),
            election,
            liveness: self.liveness.clone(),
            may_skip_renewal: self.may_skip_renewal.clone(),
            detects_starvation: self.detects_starvation,
            members,
        })
    }

    fn connect(&self, identity: &Identity) -> Result<Connection, SupervisorError> {
        let Some(connect) = &self.connect else { return Ok(Connection::new(self.objects.clone())) };
        connect(identity)
            .map_err(|source| SupervisorError::Connect { user: identity.name().to_owned(), source })
    }
}

/// The plugins in one [`Unit`], and their shared leader election mode.
type UnitPlugins = (Leadership, Vec<Arc<dyn Plugin>>);

/// A plugin group or standalone plugin, with one set of informers and at most one Lease.
struct Unit {
    name: String,
    instance: String,
    /// The client that writes roles, or `None` if the plugins act as the process's user.
    administrator: Option<Client>,
    /// Permissions for the informers and the election, which standbys need too.
    grant: Arc<Grant>,
    reader: Arc<dyn Objects>,
    informers: Option<Informers>,
    election: Option<(election::Options, Arc<dyn Objects>)>,
    liveness: Option<Liveness>,
    may_skip_renewal: Option<MaySkipRenewal>,
    detects_starvation: bool,
    members: Vec<Arc<Member>>,
}

impl Unit {
    async fn run(self: Arc<Self>, renewals: Handle, shutdown: CancellationToken) {
        let mut context = Context::new(self.reader.clone(), &self.instance, shutdown.clone());
        if let Some(informers) = &self.informers {
            context.informers = informers.clone();
        }
        let Some((options, objects)) = self.election.clone() else { return self.lead(context).await };
        let mut granting = JoinSet::new();
        if let Some(administrator) = self.administrator.clone() {
            let (granter, tried) =
                (Granter::new(administrator, &self.name, vec![self.grant.clone()]), CancellationToken::new());
            let is_tried = tried.clone().cancelled_owned();
            // Standbys also maintain the RBAC roles for the informers and the election. If only the leader
            // did, losing permission to access the Lease would leave no leader to restore it.
            granting.spawn(async move { granter.maintain(&tried).await });
            let in_force = async {
                is_tried.await;
                grant::wait_until_effective(&objects, &self.grant).await;
            };
            shutdown.run_until_cancelled(in_force).await;
        }
        let unit = self.clone();
        let resources = election::Resources {
            on_access: Some(Arc::new(move |denial: Option<String>| unit.report_lease_access(denial))),
            objects: Some(objects),
            runtime: Some(renewals),
            run_probe: self.detects_starvation.then(|| Arc::new(election::Probe::run) as _),
            may_skip_renewal: self.may_skip_renewal.clone(),
            liveness: self.liveness.clone(),
        };
        Elector::new(context, options, resources).run(move |term| self.clone().lead(term)).await;
    }

    /// Updates each plugin's health with the result of accessing the Lease, while this process is not the
    /// leader.
    fn report_lease_access(&self, denial: Option<String>) {
        let mut has_changed = false;
        for member in &self.members {
            has_changed |= std::mem::replace(&mut *member.state.failure.lock(), denial.clone()) != denial;
        }
        if let Some(error) = denial.filter(|_| has_changed) {
            warn!(lease = self.name, error, "a plugin lacks permission to acquire its Lease");
        }
    }

    /// Runs this plugin group or standalone plugin until the leadership term ends.
    fn lead(self: Arc<Self>, term: Context) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if term.shutdown.is_cancelled() {
                for member in &self.members {
                    isolated("warming up a plugin", || member.plugin.warm_up(&member.context(&term)));
                }
                return;
            }
            let (mut granting, mut members, mut tried) = (JoinSet::new(), JoinSet::new(), None);
            if let Some(administrator) = self.administrator.clone() {
                let grants =
                    self.members.iter().map(|member| &member.grant).chain([&self.grant]).cloned().collect();
                let granter = Granter::new(administrator.fenced(term.fence().cloned()), &self.name, grants);
                let token = CancellationToken::new();
                tried = Some(token.clone());
                granting.spawn(async move { granter.maintain(&token).await });
            }
            for member in &self.members {
                members.spawn(member.clone().supervise(term.clone(), tried.clone()));
            }
            while members.join_next().await.is_some() {}
        })
    }
}
