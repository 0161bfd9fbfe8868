//! The interface of scheduler plugins.
//!
//! Most plugins need only [`SchedulerPlugin::filter`] or [`SchedulerPlugin::score`], which get the whole Pod and the whole Node:
//!
//! ```
//! # extern crate kontiki_scheduler as scheduler;
//! use k8s_openapi::api::core::v1::{Node, Pod};
//! use scheduler::{Reason, Registry, SchedulerPlugin, View};
//!
//! /// A pod that names a data set runs on a node that has it.
//! struct NearData;
//!
//! impl SchedulerPlugin for NearData {
//!     fn name(&self) -> &str {
//!         "NearData"
//!     }
//!
//!     fn filter(&self, pod: &Pod, node: &Node, _view: &View<'_>) -> Result<(), Reason> {
//!         let wanted = pod.metadata.annotations.as_ref().and_then(|all| all.get("example.com/data"));
//!         let present = node.metadata.labels.as_ref().and_then(|all| all.get("example.com/data"));
//!         if wanted.is_none() || wanted == present {
//!             return Ok(());
//!         }
//!         Err(Reason::unresolvable("node(s) didn't have the data set"))
//!     }
//! }
//!
//! Registry::default().register(std::sync::Arc::new(NearData)).unwrap();
//! ```
//!
//! These two are called for every pod and every node that the built-in filters have left; no result is reused. The built-in plugins
//! use faster hooks of the same trait, which work on the scheduler's parsed state ([`Cluster`], [`NodeInfo`], [`PodInfo`]):
//!
//! | hook | kube-scheduler's extension points | called |
//! |---|---|---|
//! | [`local`](SchedulerPlugin::local) | Filter, Score, NormalizeScore | once for equal pods, until the node changes |
//! | [`prepare`](SchedulerPlugin::prepare) | PreFilter, AddPod, RemovePod, Filter, PreScore, Score | once per scheduling cycle |
//! | [`score_nodes`](SchedulerPlugin::score_nodes) | PreScore, Score, NormalizeScore | once per scheduling cycle |
//!
//! The other extension points, in the order in which a pod meets them:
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
//! Plugins decide and the scheduler acts: it evicts the victims, holds a gang back, and writes volumes and devices to their claims.
//!
//! `queue_sort`, `post_filter`, `permit` and `binder` need one answer. They are asked from the last plugin to the first, so yours
//! come before the built-in ones. `permit` runs in all profiles, `post_filter` in those that do not disable it at `postFilter`, and
//! the others in those that enable the plugin's filter or its score.
//!
//! A plugin can also [take the place](SchedulerPlugin::is_replacement) of a built-in one, and is then asked where that was.

use std::{any::Any, borrow::Cow, sync::Arc};

use async_trait::async_trait;
use client::{Client, Informer, Informers, Object, ObjectKey, PluginError, Rights, informer::Changes};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::Value;

use crate::profile::Profile;
pub use crate::{
    bind::{Binder, Binding},
    census::{Census, Group, Location},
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
    post_filter::{Candidate, DryRun, FailedCycle, NoVictims},
    resources::Resources,
    storage::{Decision, Storage},
    workloads::{Kind as WorkloadKind, Workloads},
};

/// Highest score a plugin gives.
pub const SCORE_MAX: i64 = 100;

/// Filters and scores nodes for a pod. See the [module](self) for an example.
///
/// A plugin runs on the scheduler's task and must not block. If it panics, that pod is tried again later and the others go on. A pod
/// that it rejected is tried again when the pod, a node, the pods on a node or a [watched](Self::watches) object change.
pub trait SchedulerPlugin: Send + Sync + 'static {
    /// The name by which a KubeSchedulerConfiguration enables, disables, weighs and configures it.
    fn name(&self) -> &str;

    /// Says why the pod cannot run on the node, if so.
    fn filter(&self, _pod: &Pod, _node: &Node, _view: &View<'_>) -> Result<(), Reason> {
        Ok(())
    }

    /// How well a feasible node suits the pod, from 0 to [`SCORE_MAX`]. Other values are clamped.
    fn score(&self, _pod: &Pod, _node: &Node, _view: &View<'_>) -> i64 {
        0
    }

    /// The weight of its score in profiles that do not set one. The built-in plugins have 1 to 3.
    fn default_weight(&self) -> i64 {
        1
    }

    /// The kinds that it reads through [`View::get`] and [`View::list`]. The scheduler gets the right to read them.
    fn watches(&self) -> Watches {
        Watches::new()
    }

    /// What else it does with the client of [`Reserved::pre_bind`]. The scheduler gets these rights.
    fn rights(&self) -> Rights {
        Rights::new()
    }

    /// Takes its `args` from the `pluginConfig` of a profile. By default they are kept for [`View::args`]. An error refuses the
    /// configuration.
    fn configure(&self, args: Value, profile: &mut Profile) -> Result<(), PluginError> {
        profile.args.insert(self.name().to_owned(), args);
        Ok(())
    }

    /// Whether it takes the place of the registered plugin of the same name, which it can [find](crate::Registry::find) and call.
    fn is_replacement(&self) -> bool {
        false
    }

    /// Whether it runs even in profiles that disable it. They can still disable its score and its PostFilter.
    fn is_required(&self) -> bool {
        false
    }

    /// Whether [`filter`](Self::filter) and [`score`](Self::score) are called. While no plugin needs them, the scheduler keeps no
    /// whole pods.
    fn reads_objects(&self) -> bool {
        true
    }

    /// Its part that looks at one node alone, for one profile.
    fn local(&self, _profile: &Profile) -> Option<Box<dyn Local>> {
        None
    }

    /// Computes what it needs from the whole cluster for one pod, or has nothing to say about that pod.
    fn prepare(&self, _pod: &PodInfo, _cluster: &Cluster, _profile: &Profile) -> Option<Box<dyn Prepared>> {
        None
    }

    /// Scores all feasible nodes at once, in their order, from 0 to [`SCORE_MAX`].
    fn score_nodes(
        &self,
        _pod: &PodInfo,
        _feasible: &[Slot],
        _cluster: &Cluster,
        _profile: &Profile,
    ) -> Option<Vec<i64>> {
        None
    }

    /// The pod's rank in the queue: higher goes first, and of equal ones the older. By default it is the pod's priority.
    fn queue_sort(&self, _pod: &PodInfo) -> Option<i64> {
        None
    }

    /// Like [`pre_enqueue`](Self::pre_enqueue), for a wait that is too short to be reported.
    fn is_ready(&self, _pod: &PodInfo, _cluster: &Cluster) -> bool {
        true
    }

    /// Says why no node can fit the pod, if so.
    fn pre_filter(&self, _pod: &PodInfo, _cluster: &Cluster) -> Result<(), Reason> {
        Ok(())
    }

    /// Like [`prepare`](Self::prepare), for a filter so expensive that it should see only the nodes that all others have left.
    fn prepare_last<'a>(
        &self,
        _pod: &'a PodInfo,
        _cluster: &'a Cluster,
    ) -> Result<Option<Box<dyn LastFilter + 'a>>, Obstacle> {
        Ok(None)
    }

    /// No node fits. Says which pods must be evicted from which node, or why none. The first [`Candidate`] of any plugin is taken.
    /// It is not called for a member of a gang that is being placed.
    fn post_filter(&self, _cycle: &mut FailedCycle<'_>) -> Option<Result<Candidate, NoVictims>> {
        None
    }

    /// Adds the volumes and devices that the pod's claims get on [`View::node`]. Answers false if they cannot have them after all;
    /// then the pod is tried again with a back-off.
    fn reserve_claims(&self, _pod: &PodInfo, _view: &View<'_>, _claims: &mut ClaimReservations) -> bool {
        true
    }

    /// The gang of the pod: no member is bound before enough of them have nodes. It is asked about every pod of the cluster, without
    /// [`PodInfo::object()`], and the group must follow from the pod alone. To let a single pod wait, use [`Reserved::pre_bind`].
    fn permit(&self, _pod: &PodInfo, _cluster: &Cluster) -> Option<Membership> {
        None
    }

    /// What binds the pod, unless an extender does. Pods that get the same `Arc` are bound in batches.
    fn binder(&self, _pod: &PodInfo) -> Option<Arc<dyn Binder>> {
        None
    }

    /// Says why the pod must not be scheduled yet, if so. No node is looked at and nobody is preempted for it. It is asked again like
    /// a pod that was rejected, so [watch](Self::watches) what it waits for.
    fn pre_enqueue(&self, _pod: &PodInfo, _cluster: &Cluster) -> Result<(), Reason> {
        Ok(())
    }

    /// The pod was given [`View::node`]. The plugin can note that in its own state before the next pod is filtered, and return what
    /// is to hear of the rest. After an error the pod is tried again with a back-off.
    fn reserve(&self, _pod: &PodInfo, _view: &View<'_>) -> Result<Option<Box<dyn Reserved>>, PluginError> {
        Ok(None)
    }
}

/// What a plugin has [reserved](SchedulerPlugin::reserve) for one pod on one node. It ends with exactly one call of
/// [`post_bind`](Self::post_bind) or [`unreserve`](Self::unreserve), unless the process ends first. No method may block its thread.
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
///         client.merge::<Node>("", &self.node, &patch).await?;
///         Ok(())
///     }
/// }
/// ```
#[async_trait]
pub trait Reserved: Send + Sync + 'static {
    /// Does what must be done before the pod is bound, and before its volumes and devices are. Other pods are scheduled meanwhile.
    /// After an error, a panic or [`PRE_BIND_TIMEOUT`](crate::limits::PRE_BIND_TIMEOUT) the pod is tried again with a back-off.
    async fn pre_bind(&mut self, _client: &Client) -> Result<(), PluginError> {
        Ok(())
    }

    /// The pod was bound.
    fn post_bind(self: Box<Self>) {}

    /// The scheduler has given the node up: a plugin or the binding failed, the pod's gang did not fit, or the scheduler stops. A
    /// binding whose answer was lost may have succeeded all the same. Plugins are called in reverse order.
    fn unreserve(self: Box<Self>) {}
}

/// What the claims of a pod get on its node. The scheduler shows it to the next cycles at once, in [`Storage::decision`] and
/// [`Devices::allocation`], writes it to the claims, and binds the pod when they are ready. If that fails, it is forgotten.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ClaimReservations {
    /// For PersistentVolumeClaims that wait for their first consumer.
    pub volumes: Vec<(ObjectKey, Decision)>,
    /// For ResourceClaims.
    pub devices: Vec<DeviceReservation>,
}

/// Why a node does not fit.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reason {
    /// As events show it, after the number of nodes: `node(s) were unschedulable`.
    pub text: Cow<'static, str>,
    /// Whether preempting pods on the node could change it.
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

/// What a plugin can read besides the pod and the node.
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

    /// The node with its pods and their requests. This includes pods that are not bound yet, and lacks those whose preemption is
    /// being considered.
    pub fn node(&self) -> &NodeInfo {
        self.node
    }

    /// All nodes, pods, volumes and images.
    pub fn cluster(&self) -> &Cluster {
        self.cluster
    }

    /// One object of a [watched](SchedulerPlugin::watches) kind; `namespace` is empty for cluster-scoped kinds.
    ///
    /// # Panics
    /// If no plugin watches the kind.
    pub fn get<K: Object>(&self, namespace: &str, name: &str) -> Option<Arc<K>> {
        self.cluster.informer::<K>().find(namespace, name)
    }

    /// All objects of a watched kind. It panics like [`View::get`].
    pub fn list<K: Object>(&self) -> Vec<Arc<K>> {
        self.cluster.informer::<K>().list()
    }
}

/// Starts an informer. The box holds an `Informer<K>`.
pub(crate) type StartInformer = fn(&Informers) -> (Box<dyn Any + Send + Sync>, Changes);

/// The kinds that a plugin reads, as in `Watches::new().kind::<ConfigMap>()`. No pod is scheduled before they have been listed.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Watches {
    pub(crate) rights: Rights,
    pub(crate) informers: Vec<StartInformer>,
}

impl Watches {
    /// No kinds.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds all objects of a built-in or custom kind.
    pub fn kind<K: Object>(mut self) -> Self {
        self.rights = self.rights.read::<K>();
        self.informers.push(start_informer::<K>);
        self
    }
}

fn start_informer<K: Object>(informers: &Informers) -> (Box<dyn Any + Send + Sync>, Changes) {
    let informer: Informer<K> = informers.get();
    let changes = informer.later_changes();
    (Box::new(informer), changes)
}

/// Filters and scores one node without looking at others. Results are reused for equal pods until the node or its pods change, so
/// they must depend on nothing but the arguments.
pub trait Local: Send + Sync {
    /// Whether it reads only what [`Requirements::local_class`] covers. Then its results are shared by more pods.
    fn reads_only_local_class(&self) -> bool {
        false
    }

    /// Adds the reasons why the pod cannot go there.
    fn filter(&self, _pod: &Requirements, _node: &NodeInfo, _reasons: &mut Vec<Reason>) {}

    /// 0 to [`SCORE_MAX`], or any scale when [`Local::normalize`] says how to bring it there.
    fn score(&self, _pod: &Requirements, _node: &NodeInfo) -> Option<i64> {
        None
    }

    /// How raw scores of all feasible nodes become 0 to [`SCORE_MAX`].
    fn normalize(&self) -> Normalize {
        Normalize::Not
    }
}

/// How raw scores are brought to the common scale.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Normalize {
    /// They are on it already.
    Not,
    /// In proportion to the largest; more is better.
    More,
    /// In proportion to the largest; less is better.
    Less,
}

impl Normalize {
    /// Brings scores to the common scale.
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

/// Another pod that comes to a node or leaves it.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct Move<'a> {
    /// The pod that is to be placed.
    pub incoming: &'a Requirements,
    /// The one that comes or goes.
    pub other: &'a Requirements,
    /// Where.
    pub node: &'a NodeInfo,
    /// Labels of namespaces.
    pub namespaces: &'a Namespaces,
    /// How many such pods come; negative if they go.
    pub by: i64,
}

/// What a plugin has computed from the whole cluster for one pod. It lives for one scheduling cycle.
pub trait Prepared {
    /// Why the pod cannot go to the node, if so.
    fn filter(&self, node: &NodeInfo, cluster: &Cluster) -> Option<Reason>;

    /// Counts another pod in or out while preemption is considered. Only [`Prepared::filter`] is called afterwards.
    fn shift(&mut self, _moved: &Move<'_>) {}

    /// Scores of the feasible nodes from 0 to [`SCORE_MAX`], or `None` when it has no opinion.
    fn score(&self, _feasible: &[Slot], _cluster: &Cluster) -> Option<Vec<i64>> {
        None
    }
}

/// A filter that [runs last](SchedulerPlugin::prepare_last). It lives for one scheduling cycle, and sees no [`DryRun`].
pub trait LastFilter {
    /// Why one of so many `nodes` does not fit, or its score if there is one. Scores count in proportion to the largest.
    fn filter(&mut self, node: &NodeInfo, nodes: usize) -> Result<Result<Option<i64>, Reason>, Obstacle>;

    /// Asked if no node fits: a ResourceClaim whose devices keep the pod from a node. The scheduler takes the pod out of it, and
    /// preempts nobody.
    fn stranded_claim(&mut self) -> Option<ObjectKey> {
        None
    }
}

/// What ends a scheduling cycle for all nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The pod waits until something changes.
    Unschedulable(String),
    /// The pod is tried again with a back-off.
    Error(String),
}
