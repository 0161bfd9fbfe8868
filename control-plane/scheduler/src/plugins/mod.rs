//! The default plugins: kube-scheduler's set, each a pure function of a pod and a node.
//!
//! A *local* plugin looks at one node only, so its judgement is kept until that node changes. A *global*
//! plugin looks at pods of other nodes and is prepared once per cycle. When pods come and go in thought, to see what would be,
//! it is told ([`Prepared::shift`]) and not prepared anew.

use std::borrow::Cow;

use crate::{
    cluster::{Cluster, Namespaces, Node, Slot},
    pod::Requirements,
    profile::Profile,
    storage::Storage,
};

pub mod balanced_allocation;
pub mod default_spread;
pub mod dynamic_resources;
pub mod image_locality;
pub mod inter_pod_affinity;
pub mod node_affinity;
pub mod node_ports;
pub mod node_unschedulable;
pub mod resources_fit;
pub mod taint_toleration;
pub mod topology_spread;
pub mod volume_binding;
pub mod volume_limits;
pub mod volume_restrictions;
pub mod volume_zone;

/// Why a node does not fit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reason {
    /// As shown in events.
    pub text: Cow<'static, str>,
    /// Whether pods that leave the node could change it.
    pub is_curable: bool,
}

impl Reason {
    /// One that pods could cure by leaving.
    pub fn curable(text: impl Into<Cow<'static, str>>) -> Self {
        Self { text: text.into(), is_curable: true }
    }

    /// One that stays whatever pods do.
    pub fn lasting(text: impl Into<Cow<'static, str>>) -> Self {
        Self { text: text.into(), is_curable: false }
    }
}

/// Highest score a plugin gives.
pub const SCORE_MAX: i64 = 100;

/// Judges one node without looking at others, by what [`Requirements::local_class`] covers.
pub trait Local: Send + Sync {
    /// Name, as in kube-scheduler's configuration.
    fn name(&self) -> &'static str;

    /// Adds the reasons why the pod cannot go there.
    fn filter(&self, _pod: &Requirements, _node: &Node, _reasons: &mut Vec<Reason>) {}

    /// 0 to [`SCORE_MAX`], or any scale when [`Local::normalize`] says how to bring it there.
    fn score(&self, _pod: &Requirements, _node: &Node) -> Option<i64> {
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
pub struct Move<'a> {
    /// The pod that is to be placed.
    pub incoming: &'a Requirements,
    /// The one that comes or goes.
    pub other: &'a Requirements,
    /// Where.
    pub node: &'a Node,
    /// Labels of namespaces.
    pub namespaces: &'a Namespaces,
    /// How many such pods come; negative if they go.
    pub by: i64,
}

/// A pod's view over all nodes, prepared once per cycle.
pub trait Prepared {
    /// Name, as in kube-scheduler's configuration.
    fn name(&self) -> &'static str;

    /// Why the pod cannot go to the node, if so.
    fn filter(&self, node: &Node, storage: &Storage) -> Option<Reason>;

    /// Counts another pod in or out, for what [`Prepared::filter`] says. Scores are not told.
    fn shift(&mut self, _moved: &Move<'_>) {}

    /// Scores of the feasible nodes on the common scale, or `None` when it has no opinion.
    fn score(&self, _feasible: &[Slot], _cluster: &Cluster) -> Option<Vec<i64>> {
        None
    }
}

/// A plugin whose filter the profile has switched off.
struct ScoreOnly(Box<dyn Prepared>);

impl Prepared for ScoreOnly {
    fn name(&self) -> &'static str {
        self.0.name()
    }

    fn filter(&self, _node: &Node, _storage: &Storage) -> Option<Reason> {
        None
    }

    fn score(&self, feasible: &[Slot], cluster: &Cluster) -> Option<Vec<i64>> {
        self.0.score(feasible, cluster)
    }
}

/// The local plugins, in the order in which kube-scheduler runs them.
pub fn locals(profile: &Profile) -> Vec<Box<dyn Local>> {
    vec![
        Box::new(node_unschedulable::NodeUnschedulable),
        Box::new(taint_toleration::TaintToleration),
        Box::new(profile.node_affinity.clone()),
        Box::new(node_ports::NodePorts),
        Box::new(profile.fit.clone()),
        Box::new(profile.balance.clone()),
    ]
}

/// Scores the feasible nodes on the common scale, or has no opinion.
pub type Scorer = fn(&Requirements, &[Slot], &Cluster) -> Option<Vec<i64>>;

/// The plugins that refuse no node and need no preparation, with their names.
pub fn scorers(profile: &Profile) -> Vec<(&'static str, Scorer)> {
    let mut scorers = vec![(image_locality::NAME, image_locality::score as Scorer)];
    if profile.default_spread == default_spread::Defaults::System {
        scorers.push((default_spread::NAME, default_spread::score));
    }
    scorers
}

/// The global plugins that have something to say about this pod, in the order in which kube-scheduler runs them.
pub fn prepare(pod: &Requirements, cluster: &Cluster, profile: &Profile) -> Vec<Box<dyn Prepared>> {
    let mut prepared: Vec<Box<dyn Prepared>> = Vec::new();
    if !pod.claims.is_empty() {
        prepared.extend(volume_restrictions::prepare(pod, cluster));
        prepared.extend(volume_limits::prepare(pod, &cluster.storage));
        prepared.push(Box::new(volume_binding::VolumeBinding::prepare(pod, &cluster.storage)));
        prepared.extend(volume_zone::prepare(pod, &cluster.storage));
    }
    let spread = match pod.spread.as_slice() {
        [] => Cow::Owned(profile.default_spread.constraints(pod, cluster)),
        own => Cow::Borrowed(own),
    };
    if !spread.is_empty() {
        prepared.push(Box::new(topology_spread::Spread::prepare(pod, &spread, cluster)));
    }
    if inter_pod_affinity::matters(pod, cluster) {
        let weight = profile.hard_pod_affinity_weight;
        prepared.push(Box::new(inter_pod_affinity::InterPodAffinity::prepare(pod, cluster, weight)));
    }
    let configured = |plugin: Box<dyn Prepared>| -> Box<dyn Prepared> {
        if profile.filters(plugin.name()) { plugin } else { Box::new(ScoreOnly(plugin)) }
    };
    prepared.into_iter().map(configured).collect()
}
