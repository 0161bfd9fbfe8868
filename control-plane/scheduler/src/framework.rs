//! The interface of scheduler plugins.
//!
//! Most plugins need only [`SchedulerPlugin::filter`] or [`SchedulerPlugin::score`], which get the whole Pod
//! and the whole Node:
//!
//! These two hooks are called for every pod and every node that passes the built-in filters, without caching.
//! The built-in plugins use faster hooks of the same trait, which work on the scheduler's parsed state
//! ([`Cluster`], [`NodeInfo`], [`PodInfo`]):
//!
//! | hook | kube-scheduler's extension points | called |
//! |---|---|---|
//! | [`local`](SchedulerPlugin::local) | Filter, Score, NormalizeScore | once for equal pods, until the node changes |
//! | [`prepare`](SchedulerPlugin::prepare) | PreFilter, AddPod, RemovePod, Filter, PreScore, Score | once per scheduling cycle |
//! | [`score_nodes`](SchedulerPlugin::score_nodes) | PreScore, Score, NormalizeScore | once per scheduling cycle |
//!
//! The other extension points, in execution order:
//!
//! | hook | kube-scheduler's extension points | built-in plugins |
//! |---|---|---|
//! | [`queue_sort`](SchedulerPlugin::queue_sort) | QueueSort | PrioritySort |
//! | [`is_ready`](SchedulerPlugin::is_ready), [`pre_enqueue`](SchedulerPlugin::pre_enqueue) | PreEnqueue | DynamicResources |
//! | [`pre_filter`](SchedulerPlugin::pre_filter) | PreFilter | VolumeBinding |
//! | [`prepare_last`](SchedulerPlugin::prepare_last) | PreFilter, Filter, Score | DynamicResources |
//! | [`post_filter`](SchedulerPlugin::post_filter) | PostFilter | DefaultPreemption |
//! | [`reserve_claims`](SchedulerPlugin::reserve_claims) | Reserve, PreBind, Unreserve | VolumeBinding, DynamicResources |
//! | [`reserve`](SchedulerPlugin::reserve) and its [`Reserved`] | Reserve, PreBind, PostBind, Unreserve | |
//! | [`permit`](SchedulerPlugin::permit) | Permit | Coscheduling |
//! | [`binder`](SchedulerPlugin::binder) | Bind | DefaultBinder |
//!
//! Plugins only make decisions. The scheduler carries them out: it evicts preemption victims, delays
//! incomplete gangs, and records volumes and devices in their claims.
//!
//! For `queue_sort`, `post_filter`, `permit` and `binder`, only one plugin's result is used. Plugins are
//! called in reverse order, so custom plugins take precedence over built-in ones. `permit` runs in all
//! profiles. `post_filter` runs unless the profile disables the plugin at `postFilter`. The other hooks run
//! in the profiles that enable the plugin's filter or score.
//!
//! A plugin can also [replace](SchedulerPlugin::is_replacement) a built-in one, and then takes its position
//! in the order.

use std::{any::Any, borrow::Cow, sync::Arc};

use async_trait::async_trait;
use client::{Client, Informer, Informers, Object, ObjectKey, Permissions, PluginError, informer::Changes};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::Value;

use crate::profile::Profile;
pub use crate::{
    bind::{Binder, Binding},
    cluster::{Cluster, Namespaces, Node as NodeInfo, Slot},
    cycle::Unschedulable,
    devices::{Devices, Reservation as DeviceReservation},
    gang::Membership,
    images::{Image, Images},
    plugins::{
        balanced_allocation::BalancedAllocation,
        default_spread::Defaults as SpreadDefaults,
        node_affinity::NodeAffinity,
        resources_fit::{ResourcesFit, Strategy},
    },
    pod::{Claim, DeviceClaim, HostPort, Pod as PodInfo, Requirements},
    pod_counts::{Group, Location, PodCounts},
    post_filter::{Candidate, DryRun, FailedCycle, NoVictims},
    resources::Resources,
    storage::{Decision, Storage},
    workloads::{Kind as WorkloadKind, Workloads},
};

/// Highest score a plugin gives.
pub const SCORE_MAX: i64 = 100;

/// Filters and scores nodes for a pod. See `kontiki::scheduler` for an example.
///
/// A plugin runs on the scheduler's task and must not block. If it panics, that pod is retried later and
/// other pods are unaffected. A rejected pod is retried when the pod, a node, the pods on a node or a
/// [watched](Self::watches) object change.
pub trait SchedulerPlugin: Send + Sync + 'static {
    /// The plugin's name in a KubeSchedulerConfiguration.
    fn name(&self) -> &str;

    /// Returns an error if the pod cannot run on the node.
    fn filter(&self, _pod: &Pod, _node: &Node, _view: &View<'_>) -> Result<(), Reason> {
        Ok(())
    }

    /// How well a feasible node suits the pod, from 0 to 100. Other values are clamped.
    fn score(&self, _pod: &Pod, _node: &Node, _view: &View<'_>) -> i64 {
        0
    }

    /// The plugin's score weight in profiles that do not set one. Built-in plugins use weights from 1 to 3.
    /// Weights above `u32::MAX` count as that value.
    fn default_weight(&self) -> i64 {
        1
    }

    /// The kinds that the plugin reads through [`View::get`] and [`View::list`]. The scheduler is granted
    /// read access to them.
    fn watches(&self) -> Watches {
        Watches::new()
    }

    /// Additional permissions needed by the client in [`Reserved::pre_bind`]. They are granted to the
    /// scheduler.
    fn permissions(&self) -> Permissions {
        Permissions::new()
    }

    /// Applies the plugin's `args` from a profile's `pluginConfig`. By default, stores them for
    /// [`View::args`]. An error rejects the configuration.
    #[doc(hidden)]
    fn configure(&self, args: Value, profile: &mut Profile) -> Result<(), PluginError> {
        profile.args.insert(self.name().to_owned(), args);
        Ok(())
    }

    /// Whether this plugin replaces the registered plugin of the same name.
    fn is_replacement(&self) -> bool {
        false
    }

    /// Whether the plugin runs even in profiles that disable it. Such profiles can still disable its Score
    /// and PostFilter.
    fn is_required(&self) -> bool {
        false
    }

    /// Whether [`filter`](Self::filter) and [`score`](Self::score) are called. If no plugin needs them, the
    /// scheduler does not cache full Pod objects.
    #[doc(hidden)]
    fn reads_objects(&self) -> bool {
        true
    }

    /// Returns the plugin's cacheable per-node filter and score for a profile, if any.
    #[doc(hidden)]
    fn local(&self, _profile: &Profile) -> Option<Box<dyn Local>> {
        None
    }

    /// Precomputes cluster-wide state for one pod, or returns `None` to skip the pod.
    #[doc(hidden)]
    fn prepare(&self, _pod: &PodInfo, _cluster: &Cluster, _profile: &Profile) -> Option<Box<dyn Prepared>> {
        None
    }

    /// Scores all feasible nodes at once. Returns one score from 0 to [`SCORE_MAX`] per node, in input order.
    #[doc(hidden)]
    fn score_nodes(
        &self,
        _pod: &PodInfo,
        _feasible: &[Slot],
        _cluster: &Cluster,
        _profile: &Profile,
    ) -> Option<Vec<i64>> {
        None
    }

    /// Returns the pod's queue rank. Higher ranks go first, and ties go to the older pod. Defaults to the
    /// pod's priority.
    fn queue_sort(&self, _pod: &PodInfo) -> Option<i64> {
        None
    }

    /// Returns `false` to delay the pod. Unlike [`pre_enqueue`](Self::pre_enqueue), the delay is not
    /// reported, so use this for brief waits.
    #[doc(hidden)]
    fn is_ready(&self, _pod: &PodInfo, _cluster: &Cluster) -> bool {
        true
    }

    /// Returns an error if no node can fit the pod.
    #[doc(hidden)]
    fn pre_filter(&self, _pod: &PodInfo, _cluster: &Cluster) -> Result<(), Reason> {
        Ok(())
    }

    /// Like [`prepare`](Self::prepare), for an expensive filter that should only see nodes that passed all
    /// others.
    #[doc(hidden)]
    fn prepare_last<'a>(
        &self,
        _pod: &'a PodInfo,
        _cluster: &'a Cluster,
    ) -> Result<Option<Box<dyn LastFilter + 'a>>, CycleError> {
        Ok(None)
    }

    /// Called when no node fits. Returns a node and its victims, or the reason why preemption cannot help.
    /// The first [`Candidate`] from any plugin wins. Not called for members of a gang that is being
    /// scheduled.
    #[doc(hidden)]
    fn post_filter(&self, _cycle: &mut FailedCycle<'_>) -> Option<Result<Candidate, NoVictims>> {
        None
    }

    /// Adds the volumes and devices for the pod's claims on [`View::node`]. Returns `false` if they are
    /// unavailable, in which case the pod is retried with backoff.
    #[doc(hidden)]
    fn reserve_claims(&self, _pod: &PodInfo, _view: &View<'_>, _claims: &mut ClaimReservations) -> bool {
        true
    }

    /// Returns the pod's gang. No member is bound until enough members have been assigned nodes. This hook is
    /// called for every pod in the cluster, and [`PodInfo::object()`] is not available in it. The returned
    /// group must depend only on the pod. To delay a single pod, use [`Reserved::pre_bind`].
    #[doc(hidden)]
    fn permit(&self, _pod: &PodInfo, _cluster: &Cluster) -> Option<Membership> {
        None
    }

    /// Returns the binder for the pod, which is used unless an extender binds the pod. Pods for which the
    /// same `Arc` is returned are bound together in batches.
    #[doc(hidden)]
    fn binder(&self, _pod: &PodInfo) -> Option<Arc<dyn Binder>> {
        None
    }

    /// Returns an error if the pod must not be scheduled yet, which skips filtering and preemption. The pod
    /// is retried like a rejected pod, so [watch](Self::watches) the objects that it waits for.
    #[doc(hidden)]
    fn pre_enqueue(&self, _pod: &PodInfo, _cluster: &Cluster) -> Result<(), Reason> {
        Ok(())
    }

    /// Called when the pod is assigned to [`View::node`], before the next pod is filtered. The plugin can
    /// update its state and return a handle for the remaining hooks. On error, the pod is retried with
    /// backoff.
    fn reserve(&self, _pod: &PodInfo, _view: &View<'_>) -> Result<Option<Box<dyn Reserved>>, PluginError> {
        Ok(None)
    }
}

/// A plugin's [reservation](SchedulerPlugin::reserve) for one pod on one node. Exactly one of
/// [`post_bind`](Self::post_bind) and [`unreserve`](Self::unreserve) is called, unless the process exits
/// first. Methods must not block the thread.
///
/// ```
/// # extern crate kontiki_scheduler as scheduler;
/// use client::{Client, PluginError};
/// use k8s_openapi::api::core::v1::Node;
///
/// /// Tells the node which data set to fetch.
/// struct Prefetch {
///     node: String,
///     data: String,
/// }
///
/// #[async_trait::async_trait]
/// impl scheduler::Reserved for Prefetch {
///     async fn pre_bind(&mut self, client: &Client) -> Result<(), PluginError> {
///         let patch = serde_json::json!({"metadata": {"annotations": {"example.com/fetch": self.data}}});
///         client.all::<Node>().merge(&self.node, &patch).await?;
///         Ok(())
///     }
/// }
/// ```
#[async_trait]
pub trait Reserved: Send + Sync + 'static {
    /// Runs before the pod, its volumes and its devices are bound, while other pods continue to be scheduled.
    /// After an error, a panic or ten minutes, the pod is retried with backoff. Preemption drops the future.
    async fn pre_bind(&mut self, _client: &Client) -> Result<(), PluginError> {
        Ok(())
    }

    /// Called after the pod is bound.
    fn post_bind(self: Box<Self>) {}

    /// Called, in reverse plugin order, when a plugin or the binding fails, the pod's gang does not fit, or
    /// the scheduler stops. The binding may still have succeeded if its response was lost.
    fn unreserve(self: Box<Self>) {}
}

/// The volumes and devices reserved for a pod's claims. Later cycles see them immediately through
/// [`Storage::decision`] and [`Devices::allocation`]. The scheduler writes them to the claims and binds the
/// pod once these are ready. On failure, the reservations are dropped.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ClaimReservations {
    /// Decisions for `WaitForFirstConsumer` PersistentVolumeClaims.
    pub volumes: Vec<(ObjectKey, Decision)>,
    /// Allocations for ResourceClaims.
    pub devices: Vec<DeviceReservation>,
}

/// Why a node does not fit.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reason {
    /// The text that follows the node count in events, such as `node(s) were unschedulable`.
    pub text: Cow<'static, str>,
    /// Whether preempting pods on the node could resolve the failure.
    pub is_resolvable: bool,
}

impl Reason {
    /// Preempting pods on the node may help: kube-scheduler's `Unschedulable`.
    pub fn resolvable(text: impl Into<Cow<'static, str>>) -> Self {
        Self { text: text.into(), is_resolvable: true }
    }

    /// Preemption does not help: kube-scheduler's `UnschedulableAndUnresolvable`.
    pub fn unresolvable(text: impl Into<Cow<'static, str>>) -> Self {
        Self { text: text.into(), is_resolvable: false }
    }
}

/// The scheduler state available to a plugin.
pub struct View<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) node: &'a NodeInfo,
    pub(crate) args: &'a Value,
}

impl View<'_> {
    /// The plugin's `args` in the pod's profile; null if there are none.
    pub fn args(&self) -> &Value {
        self.args
    }

    /// The node with its pods and their requests. Includes assumed pods, and excludes potential victims
    /// during a preemption dry run.
    #[doc(hidden)]
    pub fn node(&self) -> &NodeInfo {
        self.node
    }

    /// All nodes, pods, volumes and images.
    #[doc(hidden)]
    pub fn cluster(&self) -> &Cluster {
        self.cluster
    }

    /// One object of a [watched](SchedulerPlugin::watches) kind; `namespace` is empty for cluster-scoped
    /// kinds.
    ///
    /// # Panics
    /// Panics if no plugin watches the kind.
    pub fn get<K: Object>(&self, namespace: &str, name: &str) -> Option<Arc<K>> {
        self.cluster.informer::<K>().find(namespace, name)
    }

    /// Like [`get`](Self::get), for a cluster-scoped object.
    pub fn by_name<K: Object>(&self, name: &str) -> Option<Arc<K>> {
        self.get("", name)
    }

    /// All objects of a watched kind. It panics like [`View::get`].
    pub fn list<K: Object>(&self) -> Vec<Arc<K>> {
        self.cluster.informer::<K>().list()
    }
}

/// Starts an informer. The box holds an `Informer<K>`.
pub(crate) type StartInformer = fn(&Informers) -> (Box<dyn Any + Send + Sync>, Changes);

/// The kinds that a plugin reads, as in `Watches::new().kind::<ConfigMap>()`. Scheduling starts only after
/// the initial list of each kind completes.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Watches {
    pub(crate) permissions: Permissions,
    pub(crate) informers: Vec<StartInformer>,
}

impl Watches {
    /// Creates an empty set of watches.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds all objects of a built-in or custom kind.
    pub fn kind<K: Object>(mut self) -> Self {
        self.permissions = self.permissions.read::<K>();
        self.informers.push(start_informer::<K>);
        self
    }
}

fn start_informer<K: Object>(informers: &Informers) -> (Box<dyn Any + Send + Sync>, Changes) {
    let informer: Informer<K> = informers.get();
    let changes = informer.later_changes();
    (Box::new(informer), changes)
}

/// Filters and scores each node independently. Results are reused for equivalent pods until the node or its
/// pods change, so they must depend only on the arguments.
pub trait Local: Send + Sync {
    /// Whether the plugin reads only the pod fields covered by [`Requirements::local_class`]. If so, pods
    /// that differ in other fields can share its cached results.
    fn reads_only_local_class(&self) -> bool {
        false
    }

    /// Appends the reasons why the pod does not fit the node.
    fn filter(&self, _pod: &Requirements, _node: &NodeInfo, _reasons: &mut Vec<Reason>) {}

    /// Scores the node from 0 to [`SCORE_MAX`], or on any scale if [`Local::normalize`] rescales it.
    fn score(&self, _pod: &Requirements, _node: &NodeInfo) -> Option<i64> {
        None
    }

    /// Selects how raw scores are scaled to the range 0 to [`SCORE_MAX`].
    fn normalize(&self) -> Normalize {
        Normalize::Not
    }
}

/// A score normalization mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Normalize {
    /// Scores are already normalized.
    Not,
    /// Scale relative to the maximum; higher raw scores are better.
    More,
    /// Scale relative to the maximum; lower raw scores are better.
    Less,
}

impl Normalize {
    /// Normalizes `scores` in place.
    pub fn apply(self, scores: &mut [i64]) {
        let max = scores.iter().copied().max().unwrap_or(0);
        match self {
            Self::Not => {}
            Self::More if max == 0 => {}
            Self::Less if max == 0 => scores.fill(SCORE_MAX),
            Self::More => scores.iter_mut().for_each(|s| *s = *s * SCORE_MAX / max),
            Self::Less => scores.iter_mut().for_each(|s| *s = SCORE_MAX - *s * SCORE_MAX / max),
        }
    }
}

/// The addition or removal of another pod on a node.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct Move<'a> {
    /// The pod being scheduled.
    pub incoming: &'a Requirements,
    /// The pod being added or removed.
    pub other: &'a Requirements,
    /// The affected node.
    pub node: &'a NodeInfo,
    /// Labels of namespaces.
    pub namespaces: &'a Namespaces,
    /// The number of pods added, or a negative number if they are removed.
    pub by: i64,
}

/// A plugin's precomputed state for one pod and one scheduling cycle.
pub trait Prepared {
    /// Returns a reason if the pod does not fit the node.
    fn filter(&self, node: &NodeInfo, cluster: &Cluster) -> Option<Reason>;

    /// Accounts for a pod added or removed during a preemption dry run. Only [`Prepared::filter`] is called
    /// afterward.
    fn shift(&mut self, _moved: &Move<'_>) {}

    /// Scores the feasible nodes from 0 to [`SCORE_MAX`], or returns `None` to skip scoring.
    fn score(&self, _feasible: &[Slot], _cluster: &Cluster) -> Option<Vec<i64>> {
        None
    }
}

/// A filter that [runs last](SchedulerPlugin::prepare_last). It lives for one scheduling cycle, and does not
/// take part in a preemption [`DryRun`].
pub trait LastFilter {
    /// Filters one node. `nodes` is the total number of candidate nodes. Returns a rejection reason, or an
    /// optional raw score that is later normalized relative to the highest score.
    fn filter(&mut self, node: &NodeInfo, nodes: usize) -> Result<Result<Option<i64>, Reason>, CycleError>;

    /// Called when no node fits. Returns a ResourceClaim whose allocation rules out a node. The scheduler
    /// then releases the pod's reservation instead of preempting.
    fn stranded_claim(&mut self) -> Option<ObjectKey> {
        None
    }
}

/// A failure that aborts the scheduling cycle for all nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CycleError {
    /// The pod is retried when the cluster changes.
    Unschedulable(String),
    /// The pod is retried with backoff.
    Error(String),
}
