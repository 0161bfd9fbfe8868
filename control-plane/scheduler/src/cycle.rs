//! The scheduling cycle: selects a node for a pod or explains why none fits. Pure, except for its result
//! cache.
//!
//! Pods with the same node-local requirements form an equivalence class, even across workloads. Local filter
//! and score results are cached per class and node generation, so the next pod of a class re-evaluates only
//! the nodes that changed.

use std::{
    collections::{BTreeMap, HashMap},
    hash::{DefaultHasher, Hash, Hasher},
    ops::Range,
    sync::Arc,
};

use client::{ObjectKey, error::chain};

use crate::{
    cluster::{Cluster, Node, Slot},
    extender::Verdict,
    framework::{Binder, ClaimReservations, CycleError, Local, Normalize, Reason, SchedulerPlugin, View},
    plugins::node_affinity,
    pod::{Pod, Requirements},
    profile::Profile,
    registry::{Active, Enabled, Registry},
    reservations::Reservations,
    trial::Trial,
};

/// Maximum number of equivalence classes in the LRU result cache. Each costs about 100 bytes per node.
const CLASSES_MAX: usize = 64;

/// Describes why no node fits a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unschedulable {
    /// Number of nodes considered.
    pub nodes: usize,
    /// A reason that rules out all nodes. If set, `reasons` is empty.
    pub blocker: Option<String>,
    /// Number of nodes rejected for each reason.
    pub reasons: BTreeMap<String, usize>,
    /// Nodes on which preemption might help.
    pub resolvable_nodes: Vec<Slot>,
    /// Whether the filters that read only one node rejected all nodes.
    pub(crate) is_local: bool,
    /// A ResourceClaim that the pod should release, because its allocation rules out a node.
    pub stranded: Option<ObjectKey>,
    /// The error that aborted the scheduling cycle, if any.
    pub error: Option<String>,
}

impl Unschedulable {
    /// Creates the result of a scheduling cycle that an error aborted.
    pub(crate) fn failed(why: String) -> Self {
        Self { error: Some(why), ..Self::default() }
    }

    /// Creates the result for a plugin that rules out all nodes.
    fn by(&self, plugin: &str, obstacle: CycleError) -> Self {
        match obstacle {
            CycleError::Unschedulable(why) => {
                Self { nodes: self.nodes, blocker: Some(why), ..Self::default() }
            }
            CycleError::Error(why) => Self::failed(format!("running {plugin:?} filter plugin: {why}")),
        }
    }

    /// Counts one node rejected for `reason`.
    pub fn add(&mut self, reason: &Reason) {
        match self.reasons.get_mut(&*reason.text) {
            Some(count) => *count += 1,
            None => drop(self.reasons.insert(reason.text.to_string(), 1)),
        }
    }

    /// Counts one node's rejection reasons, and records whether preemption could resolve them.
    fn add_node<'a>(&mut self, slot: Slot, reasons: impl Iterator<Item = &'a Reason>) {
        let mut is_resolvable = None;
        for reason in reasons {
            self.add(reason);
            is_resolvable = Some(is_resolvable.unwrap_or(true) && reason.is_resolvable);
        }
        if is_resolvable == Some(true) {
            self.resolvable_nodes.push(slot);
        }
    }
}

impl std::fmt::Display for Unschedulable {
    /// Uses kube-scheduler's format: `0/3 nodes are available: 1 Insufficient cpu, 2 Too many pods.`
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some(error) = &self.error {
            return f.write_str(error);
        }
        if self.nodes == 0 {
            return f.write_str("no nodes available to schedule pods");
        }
        write!(f, "0/{} nodes are available: ", self.nodes)?;
        if let Some(blocker) = &self.blocker {
            return write!(f, "{blocker}.");
        }
        let mut reasons: Vec<String> =
            self.reasons.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
        reasons.sort();
        write!(f, "{}.", reasons.join(", "))
    }
}

/// Cached per-node filter and score results for pods with identical requirements. Each vector is indexed by
/// node, for fast sequential scans.
#[derive(Default)]
struct Class {
    used: u64,
    generations: Vec<u64>,
    fits: Vec<bool>,
    reasons: Vec<Vec<Reason>>,
    /// Raw scores, indexed by per-node plugin and then by node. A plugin's vector stays empty while all of
    /// its scores are zero.
    scores: Vec<Vec<i64>>,
}

/// The nodes that passed all filters.
pub(crate) struct Feasible {
    pub(crate) slots: Vec<Slot>,
    class: u64,
    global: Vec<Active>,
    /// The weight and raw scores of each `LastFilter`.
    last_scores: Vec<(i64, HashMap<Slot, i64>)>,
}

/// The plugins of one profile and their cached results.
pub struct Scheduler {
    profile: Profile,
    /// The plugins that evaluate each node in isolation, as `(plugin, is filter enabled, score weight)`.
    locals: Vec<(Box<dyn Local>, bool, i64)>,
    plugins: Vec<Enabled>,
    pub(crate) post_filters: Vec<Arc<dyn SchedulerPlugin>>,
    /// Whether the per-node plugins read only fields covered by [`Requirements::local_class`].
    shares_local_class: bool,
    classes: HashMap<u64, Class>,
    clock: u64,
}

#[cfg(test)]
impl Default for Scheduler {
    fn default() -> Self {
        Self::new(Profile::default())
    }
}

impl Scheduler {
    /// Creates a scheduler with the built-in plugins.
    #[cfg(test)]
    pub fn new(profile: Profile) -> Self {
        Self::with_plugins(profile, &Registry::default())
    }

    /// Creates a scheduler with the plugins from `registry` that the profile enables.
    pub fn with_plugins(profile: Profile, registry: &Registry) -> Self {
        let plugins = registry.enabled(&profile);
        let local = |one: &Enabled| Some((one.plugin.local(&profile)?, one.filters, one.weight));
        let locals: Vec<_> = plugins.iter().filter_map(local).collect();
        let shares_local_class = locals.iter().all(|(plugin, ..)| plugin.reads_only_local_class());
        let mut post_filters = registry.plugins().to_vec();
        post_filters.retain(|plugin| !profile.disabled_post_filters.contains(plugin.name()));
        Self { profile, locals, plugins, post_filters, shares_local_class, classes: HashMap::new(), clock: 0 }
    }

    /// Whether any plugin needs full Pod and Node objects.
    pub fn reads_objects(&self) -> bool {
        self.plugins.iter().any(|one| one.plugin.reads_objects())
    }

    /// Prepares the plugins that apply to this pod in this cycle, in order.
    pub(crate) fn prepare(&self, pod: &Pod, cluster: &Cluster) -> Vec<Active> {
        let mut all = Vec::new();
        self.plugins.iter().for_each(|one| one.prepare(pod, cluster, &self.profile, &mut all));
        all
    }

    /// Runs the PreEnqueue hooks and returns the first rejection.
    pub(crate) fn pre_enqueue(&self, pod: &Pod, cluster: &Cluster) -> Result<(), Reason> {
        self.plugins.iter().try_for_each(|one| one.plugin.pre_enqueue(pod, cluster))
    }

    pub(crate) fn queue_sort(&self, pod: &Pod) -> Option<i64> {
        self.plugins.iter().rev().find_map(|one| one.plugin.queue_sort(pod))
    }

    pub(crate) fn is_ready(&self, pod: &Pod, cluster: &Cluster) -> bool {
        self.plugins.iter().all(|one| one.plugin.is_ready(pod, cluster))
    }

    fn filters(&self) -> impl Iterator<Item = &Enabled> {
        self.plugins.iter().filter(|one| one.filters)
    }

    /// Runs the PreFilter hooks and returns the first rejection.
    fn pre_filter(&self, pod: &Pod, cluster: &Cluster) -> Option<Reason> {
        self.filters().find_map(|one| one.plugin.pre_filter(pod, cluster).err())
    }

    /// Reserves volumes and devices for the pod on `node`, or returns `None` if they are no longer available.
    pub(crate) fn reserve_claims(
        &self,
        pod: &Pod,
        node: &Node,
        cluster: &Cluster,
    ) -> Option<ClaimReservations> {
        let mut claims = ClaimReservations::default();
        for Enabled { plugin, args, .. } in &self.plugins {
            if !plugin.reserve_claims(pod, &View { cluster, node, args }, &mut claims) {
                return None;
            }
        }
        Some(claims)
    }

    pub(crate) fn binder(&self, pod: &Pod) -> Option<Arc<dyn Binder>> {
        self.plugins.iter().rev().find_map(|one| one.plugin.binder(pod))
    }

    /// Runs each plugin's Reserve in order. If one fails, the earlier reservations are released.
    pub(crate) fn reserve(&self, pod: &Pod, node: &Node, cluster: &Cluster) -> Result<Reservations, String> {
        let mut all = Reservations::default();
        for Enabled { plugin, args, .. } in &self.plugins {
            match plugin.reserve(pod, &View { cluster, node, args }) {
                Ok(Some(reserved)) => all.push(plugin.name(), reserved),
                Ok(None) => {}
                Err(why) => {
                    return Err(format!("running Reserve plugin {:?}: {}", plugin.name(), chain(&*why)));
                }
            }
        }
        Ok(all)
    }

    /// Returns the pod's equivalence class: a hash of every field that the per-node plugins can read.
    fn class_of(&self, pod: &Requirements) -> u64 {
        if self.shares_local_class {
            return pod.local_class;
        }
        let mut hasher = DefaultHasher::new();
        format!("{pod:?}").hash(&mut hasher);
        hasher.finish()
    }

    /// Selects a node for the pod. `cluster` is unchanged on return.
    pub fn choose(&mut self, pod: &Pod, cluster: &mut Cluster) -> Result<Slot, Unschedulable> {
        // Try the nominated node first, since preemption made room there.
        if let Some(slot) = cluster.nomination(&pod.uid)
            && self.filter(pod, cluster, slot..slot + 1, None).is_ok()
        {
            return Ok(slot);
        }
        if let Some(slot) = self.fitting_named_node(pod, cluster) {
            return Ok(slot);
        }
        let feasible = self.filter(pod, cluster, 0..cluster.nodes.len(), None)?;
        Ok(self.select_node(pod, feasible, cluster, None))
    }

    /// Fast path for a pod pinned to one node by name. Each DaemonSet pod is its own equivalence class, so
    /// evaluating all other nodes would be wasted work.
    fn fitting_named_node(&self, pod: &Pod, cluster: &Cluster) -> Option<Slot> {
        let slot = cluster.slot_of(pod.requirements.named_node()?)?;
        let is_plain = self.profile.filters(node_affinity::NAME)
            && pod.device_claims.is_empty()
            && pod.requirements.claims.is_empty()
            && cluster.nominated_ahead_of(pod, slot..slot + 1).is_empty()
            && self.pre_filter(pod, cluster).is_none()
            && self.filters().all(|one| matches!(one.plugin.prepare_last(pod, cluster), Ok(None)));
        if !is_plain {
            return None;
        }
        let (node, mut reasons) = (&cluster.nodes[slot], Vec::new());
        filter_locally(&self.locals, &pod.requirements, node, &mut reasons);
        let global = self.prepare(pod, cluster);
        reasons.extend(global.iter().find_map(|plugin| plugin.filter(node, cluster)));
        reasons.is_empty().then_some(slot)
    }

    /// Like [`Self::choose`], but also applies the extenders' results.
    pub fn choose_with(
        &mut self,
        pod: &Pod,
        cluster: &mut Cluster,
        verdict: &Verdict,
    ) -> Result<Slot, Unschedulable> {
        let feasible = self.filter(pod, cluster, 0..cluster.nodes.len(), Some(verdict))?;
        let nominated = cluster.nomination(&pod.uid).filter(|slot| feasible.slots.contains(slot));
        Ok(nominated.unwrap_or_else(|| self.select_node(pod, feasible, cluster, Some(verdict))))
    }

    /// Returns all feasible nodes for the pod.
    pub fn feasible(&mut self, pod: &Pod, cluster: &mut Cluster) -> Result<Vec<Slot>, Unschedulable> {
        Ok(self.filter(pod, cluster, 0..cluster.nodes.len(), None)?.slots)
    }

    /// Filters the candidates. Returns at least one feasible node, or the reasons why none fits.
    pub(crate) fn filter(
        &mut self,
        pod: &Pod,
        cluster: &mut Cluster,
        candidates: Range<Slot>,
        verdict: Option<&Verdict>,
    ) -> Result<Feasible, Unschedulable> {
        self.clock += 1;
        let mut refused = Unschedulable { nodes: cluster.len(), ..Unschedulable::default() };
        if refused.nodes > 0 {
            refused.blocker = self.pre_filter(pod, cluster).map(|reason| reason.text.into_owned());
        }
        if refused.nodes == 0 || refused.blocker.is_some() {
            return Err(refused);
        }
        let id = self.class_of(&pod.requirements);
        self.refresh_class(id, &pod.requirements, cluster);
        let class = &self.classes[&id];
        let mut global = self.prepare(pod, cluster);
        let mut slots: Vec<Slot> = Vec::with_capacity(candidates.len());
        slots.extend(candidates.clone().filter(|slot| class.fits[*slot]));
        refused.is_local = slots.is_empty();
        // Rejection reasons are aggregated only if no feasible node remains.
        let mut refusals: Vec<(Slot, Reason)> = Vec::new();
        if !global.is_empty() {
            remove_rejected(&mut slots, &mut refusals, |slot| {
                global.iter().find_map(|plugin| plugin.filter(&cluster.nodes[slot], cluster))
            });
        }
        let ahead = cluster.nominated_ahead_of(pod, candidates.clone());
        if !ahead.is_empty() {
            remove_rejected(&mut slots, &mut refusals, |slot| match ahead.get(&slot) {
                Some(others) => {
                    self.filter_with_nominated(&mut Trial::new(pod, slot, cluster, &mut global), others)
                }
                None => Vec::new(),
            });
        }
        if let Some(verdict) = verdict {
            remove_rejected(&mut slots, &mut refusals, |slot| {
                verdict.refusal(&cluster.nodes[slot].name).map(Reason::unresolvable)
            });
        }
        let cluster = &*cluster;
        let (mut last, mut last_scores) = (Vec::new(), Vec::new());
        for Enabled { plugin, weight, .. } in self.filters() {
            let ended = |why| refused.by(plugin.name(), why);
            let Some(mut filter) = plugin.prepare_last(pod, cluster).map_err(ended)? else { continue };
            let (all, mut scores) = (std::mem::take(&mut slots), HashMap::new());
            for slot in all.iter().copied() {
                match filter.filter(&cluster.nodes[slot], all.len()).map_err(ended)? {
                    Ok(score) => {
                        slots.push(slot);
                        scores.extend(score.map(|score| (slot, score)));
                    }
                    Err(reason) => refusals.push((slot, reason)),
                }
            }
            last.push(filter);
            last_scores.push((*weight, scores));
        }
        if !slots.is_empty() {
            return Ok(Feasible { slots, class: id, global, last_scores });
        }
        candidates.for_each(|slot| refused.add_node(slot, class.reasons[slot].iter()));
        for of_node in refusals.chunk_by(|a, b| a.0 == b.0) {
            refused.add_node(of_node[0].0, of_node.iter().map(|(_, reason)| reason));
        }
        for mut filter in last {
            refused.stranded = refused.stranded.take().or_else(|| filter.stranded_claim());
            // Do not preempt pods on a node that this filter would reject anyway.
            let count = refused.resolvable_nodes.len();
            refused
                .resolvable_nodes
                .retain(|slot| matches!(filter.filter(&cluster.nodes[*slot], count), Ok(Ok(_))));
        }
        Err(refused)
    }

    /// Returns the number of scheduling cycles so far, which is used instead of randomness to vary choices
    /// between cycles.
    pub(crate) fn clock(&self) -> u64 {
        self.clock
    }

    /// Whether the pod passes the filters that depend only on the node itself.
    pub(crate) fn fits_locally(&self, pod: &Requirements, node: &Node) -> bool {
        self.local_refusals(pod, node).is_empty()
    }

    /// Runs the filters that depend only on the node itself.
    pub(crate) fn local_refusals(&self, pod: &Requirements, node: &Node) -> Vec<Reason> {
        let mut reasons = Vec::new();
        filter_locally(&self.locals, pod, node, &mut reasons);
        reasons
    }

    /// Filters a node in its simulated state, bypassing the result cache.
    pub(crate) fn refusals(&self, trial: &Trial<'_>) -> Vec<Reason> {
        let reasons = self.local_refusals(&trial.incoming.requirements, trial.node());
        if reasons.is_empty() { trial.refusal().into_iter().collect() } else { reasons }
    }

    /// Filters a simulated node with the nominated pods `others` temporarily added.
    pub(crate) fn filter_with_nominated(&self, trial: &mut Trial<'_>, others: &[Arc<Pod>]) -> Vec<Reason> {
        others.iter().for_each(|other| trial.place(other));
        let reasons = self.refusals(trial);
        others.iter().for_each(|other| trial.displace(other));
        reasons
    }

    pub(crate) fn select_node(
        &self,
        pod: &Pod,
        feasible: Feasible,
        cluster: &Cluster,
        verdict: Option<&Verdict>,
    ) -> Slot {
        let Feasible { slots, class, global, last_scores } = feasible;
        let mut totals: Vec<i64> = match verdict {
            Some(verdict) => slots.iter().map(|slot| verdict.score(&cluster.nodes[*slot].name)).collect(),
            None => vec![0; slots.len()],
        };
        let mut scores = Vec::with_capacity(slots.len());
        for ((plugin, _, weight), column) in self.locals.iter().zip(&self.classes[&class].scores) {
            if !column.is_empty() {
                scores.clear();
                scores.extend(slots.iter().map(|slot| column[*slot]));
                plugin.normalize().apply(&mut scores);
                add(&mut totals, &scores, *weight);
            }
        }
        for plugin in &global {
            add(&mut totals, &plugin.score(&slots, cluster).unwrap_or_default(), plugin.weight);
        }
        for (weight, by_slot) in &last_scores {
            scores.clear();
            scores.extend(slots.iter().map(|slot| by_slot.get(slot).copied().unwrap_or(0)));
            Normalize::More.apply(&mut scores);
            add(&mut totals, &scores, *weight);
        }
        for Enabled { plugin, weight, .. } in self.plugins.iter().filter(|one| one.weight > 0) {
            let scores = plugin.score_nodes(pod, &slots, cluster, &self.profile);
            add(&mut totals, &scores.unwrap_or_default(), *weight);
        }
        let best = totals.iter().copied().max().unwrap_or(0);
        let mut ties = slots.iter().zip(&totals).filter(|(_, total)| **total == best);
        // Break ties with the count of scheduling cycles instead of randomly, to keep runs deterministic.
        let turn = usize::try_from(self.clock).unwrap_or(0) % ties.clone().count();
        *ties.nth(turn).expect("the turn is less than the number of ties").0
    }

    /// Returns the number of cached equivalence classes.
    #[cfg(test)]
    pub(crate) fn classes(&self) -> usize {
        self.classes.len()
    }

    fn refresh_class(&mut self, id: u64, pod: &Requirements, cluster: &Cluster) {
        if !self.classes.contains_key(&id) && self.classes.len() >= CLASSES_MAX {
            let oldest = self.classes.iter().min_by_key(|(_, class)| class.used).map(|(id, _)| *id);
            if let Some(oldest) = oldest {
                self.classes.remove(&oldest);
            }
        }
        let (class, count) = (self.classes.entry(id).or_default(), cluster.nodes.len());
        class.used = self.clock;
        class.generations.resize(count, 0);
        class.fits.resize(count, false);
        class.reasons.resize_with(count, Vec::new);
        class.scores.resize_with(self.locals.len(), Vec::new);
        class
            .scores
            .iter_mut()
            .filter(|column| !column.is_empty())
            .for_each(|column| column.resize(count, 0));
        for (slot, (cached_generation, generation)) in
            class.generations.iter_mut().zip(cluster.generations()).enumerate()
        {
            if *cached_generation == generation {
                continue;
            }
            let (node, reasons) = (&cluster.nodes[slot], &mut class.reasons[slot]);
            reasons.clear();
            if node.known {
                filter_locally(&self.locals, pod, node, reasons);
            }
            class.fits[slot] = node.known && reasons.is_empty();
            for ((plugin, _, weight), column) in self.locals.iter().zip(&mut class.scores) {
                let score =
                    if class.fits[slot] && *weight > 0 { plugin.score(pod, node).unwrap_or(0) } else { 0 };
                // A plugin that scores every node zero does not affect the ranking, so allocate its score
                // vector lazily.
                if score != 0 || !column.is_empty() {
                    column.resize(count, 0);
                    column[slot] = score;
                }
            }
            // Update this last, so that a plugin panic cannot leave a partial result marked as valid.
            *cached_generation = generation;
        }
    }
}

/// Runs the local filters until one rejects the node.
fn filter_locally(
    locals: &[(Box<dyn Local>, bool, i64)],
    pod: &Requirements,
    node: &Node,
    reasons: &mut Vec<Reason>,
) {
    for (plugin, ..) in locals.iter().filter(|(_, filters, _)| *filters) {
        plugin.filter(pod, node, reasons);
        if !reasons.is_empty() {
            return;
        }
    }
}

/// Moves rejected nodes from `slots` to `refusals`.
fn remove_rejected<R: IntoIterator<Item = Reason>>(
    slots: &mut Vec<Slot>,
    refusals: &mut Vec<(Slot, Reason)>,
    mut reasons: impl FnMut(Slot) -> R,
) {
    slots.retain(|slot| {
        let before = refusals.len();
        refusals.extend(reasons(*slot).into_iter().map(|reason| (*slot, reason)));
        refusals.len() == before
    });
}

fn add(totals: &mut [i64], scores: &[i64], weight: i64) {
    for (total, score) in totals.iter_mut().zip(scores) {
        *total += score * weight;
    }
}
