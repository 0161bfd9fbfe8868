//! Plans the Works and status of one Placement. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use api::pointer::items;
use client::{
    labels::{self, Labels},
    placement::{LOCAL_REPLICAS, PLACED_BY},
};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    capacity, dependencies,
    health::Health,
    kinds::{
        Capacity, ClusterStatus, Manifest, ObjectSelector, Placement, Resource, Shares, Spec, Status,
        Strategy, Work, WorkSpec, WorkloadStatus,
    },
    limits, manifest, readers,
    report::{self, Counts},
    retention::Retention,
    shares::{self, Workload},
};

/// A member of the cluster set, as input to placement planning.
pub(super) struct Cluster {
    pub(super) name: String,
    pub(super) labels: Option<Labels>,
    pub(super) is_healthy: bool,
    /// The cluster's Work for this Placement. The hub has none.
    pub(super) work: Option<Arc<Work>>,
}

impl Cluster {
    /// Returns the manifests in the cluster's current Work.
    pub(super) fn manifests(&self) -> &[Manifest] {
        self.work.as_ref().map_or(&[][..], |work| &work.spec.manifests[..])
    }

    /// Returns the cluster's current manifest for a source object.
    fn copy_of(&self, source: &Manifest) -> Option<&Manifest> {
        self.manifests().iter().find(|one| one.of == source.of && one.name() == source.name())
    }

    /// Returns whether the member reports that its administrator has deleted or taken over a retired copy.
    fn has_dropped(&self, copy: &Manifest) -> bool {
        let is_absent = |work: &Work| {
            // Members of version 0.1.0 report no workloads.
            work.status["workloads"].is_array() && Health::reported(work, &copy.id()).is_none()
        };
        copy.retired && self.work.as_deref().is_some_and(|work| report::is_applied(work) && is_absent(work))
    }
}

/// A Placement's source objects, as stored on the hub.
#[derive(Default)]
pub(super) struct Sources {
    /// The selected objects, plus deselected Deployments whose replicas must return to the hub.
    pub(super) objects: Vec<Manifest>,
    /// The names of the Deployments that are no longer selected.
    pub(super) deselected: BTreeSet<String>,
    /// The copies that members keep although their source is not in `objects`, by [`Manifest::id`].
    pub(super) retained: BTreeMap<String, Retention>,
    /// Resources that could not be read. Members keep their existing copies.
    pub(super) unread: BTreeSet<Resource>,
    /// Whether the Placement's author lacks a required permission. If so, members keep their existing
    /// objects.
    pub(super) is_unauthorized: bool,
    /// Admission errors from the hub, keyed by cluster and [`Manifest::id`]. The member keeps its existing
    /// version of a rejected object.
    pub(super) refused: BTreeMap<(String, String), String>,
    /// The ReplicaSets of the Deployments.
    pub(super) sets: Vec<Value>,
    /// The names of the Deployments whose autoscaler measures their pods on the hub.
    pub(super) sampled: BTreeSet<String>,
    /// The health of the workloads on the hub.
    pub(super) health: Vec<Health>,
    pub(super) pod_security: String,
    pub(super) problems: Vec<String>,
}

impl Sources {
    /// Describes an entry of `spec.objects` that finds nothing, and may be a misspelling of one that selected
    /// an object of this resource.
    pub(super) fn mistake(&self, selectors: &[&ObjectSelector], of: &Resource) -> Option<String> {
        let finds = |selector: &ObjectSelector| {
            self.objects.iter().filter(|one| one.of == *of).any(|one| {
                selector.matches(&api::json::from_value(one.object["metadata"].clone()).unwrap_or_default())
            })
        };
        let is_empty = selectors.iter().any(|one| one.of == *of && !finds(one));
        self.problems.first().cloned().or_else(|| is_empty.then(|| format!("a selector matches no {of}")))
    }
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) status: Status,
    /// The desired Works by cluster. The Works of other clusters are emptied and then deleted.
    pub(super) works: BTreeMap<String, WorkSpec>,
    /// The Deployments that remain distributed across clusters, by name. For all other source Deployments,
    /// the hub runs all replicas again.
    pub(super) deployments: BTreeMap<String, PlacedDeployment>,
}

/// Replica assignments and counts for a Deployment that remains placed.
#[derive(Debug, Default)]
pub(super) struct PlacedDeployment {
    pub(super) shares: Shares,
    pub(super) wanted: i32,
    pub(super) sum: Counts,
    pub(super) has_volumes: bool,
    pub(super) capacity: Vec<Capacity>,
}

impl PlacedDeployment {
    /// Creates the assignment of a Deployment whose replicas never move.
    fn fixed(shares: Shares) -> Self {
        let wanted = shares.values().copied().fold(0, i32::saturating_add);
        Self { shares, wanted, has_volumes: true, ..Self::default() }
    }
}

/// The objects whose copies must not change, by [`Manifest::id`].
pub(super) type Frozen = BTreeMap<String, Retention>;

/// The input to a plan.
pub(super) struct Observed<'a> {
    pub(super) placement: &'a Placement,
    pub(super) hub: &'a str,
    pub(super) clusters: &'a [Cluster],
    pub(super) sources: &'a Sources,
    pub(super) now: Timestamp,
}

impl Observed<'_> {
    pub(super) fn plan(&self) -> Plan {
        let mut plan = Plan::default();
        let mut problems = self.sources.problems.clone();
        plan.status.clusters = self.select(&mut problems);
        let deployments = || self.sources.objects.iter().filter(|one| one.of.is_deployments());
        let mut frozen = self.sources.retained.clone();
        let mut with_claims = BTreeSet::new();
        for source in self.sources.objects.iter().filter(|one| self.has_claims(one)) {
            with_claims.insert(source.id());
            frozen.extend((!self.has_consent(source)).then(|| (source.id(), Retention::Claims)));
        }
        for source in deployments() {
            let placed = match (frozen.contains_key(&source.id()), with_claims.contains(&source.id())) {
                (true, _) => self.freeze(source),
                (false, true) => Some(self.pin(source, &plan.status.clusters)),
                (false, false) => self.divide(source, &plan.status.clusters),
            };
            plan.deployments.extend(placed.map(|one| (source.name().to_owned(), one)));
        }
        for cluster in self.clusters.iter().filter(|one| one.name != self.hub) {
            let state = plan.status.clusters.iter().find(|one| one.name == cluster.name).map(|one| one.state);
            let is_selected = state.is_some();
            let has_share = plan.deployments.values().any(|one| one.shares.contains_key(&cluster.name));
            let must_keep = |copy: &Manifest| {
                let has_data = with_claims.contains(&copy.id()) && manifest::has_claims(&copy.object);
                (has_data || self.sources.retained.contains_key(&copy.id())) && !cluster.has_dropped(copy)
            };
            if is_selected || has_share || cluster.manifests().iter().any(must_keep) {
                let is_named = is_selected && self.is_named(&cluster.name);
                // A deselected cluster may no longer be trusted. Unless it has replicas or data to serve, it must
                // not receive anything new, such as a rotated Secret.
                let is_updated = is_selected
                    || has_share
                    || cluster.manifests().iter().any(|copy| manifest::has_claims(&copy.object));
                let is_frozen = |id: &str| {
                    !is_updated || frozen.contains_key(id) || (with_claims.contains(id) && !is_named)
                };
                let mut work = self.build_work(cluster, &plan.deployments, &is_frozen, &mut problems);
                self.retire(cluster, is_selected, &mut work);
                work.failed_over = state.is_some_and(shares::is_replaced);
                plan.works.insert(cluster.name.clone(), work);
            }
        }
        for source in deployments() {
            let Some(placed) = plan.deployments.get_mut(source.name()) else { continue };
            placed.sum = self.sum(source, placed);
            plan.status.replicas += i64::from(placed.wanted);
            plan.status.ready_replicas += i64::from(placed.sum.ready);
            let (shares, capacity) = (placed.shares.clone(), placed.capacity.clone());
            plan.status.workloads.push(WorkloadStatus { name: source.name().to_owned(), shares, capacity });
        }
        // A Deployment that is recreated after an orphaning deletion continues with its previous shares.
        let is_retained = |one: &&WorkloadStatus| {
            self.sources.retained.contains_key(&format!("deployments.apps/{}", one.name))
        };
        plan.status.workloads.extend(self.placement.status.workloads.iter().filter(is_retained).cloned());
        if self.placement.spec.overrides.iter().any(|one| one.cluster == self.hub) {
            problems.push(format!(
                "cluster {} is the hub: overrides cannot be applied to its source objects",
                self.hub
            ));
        }
        plan.status.health = self.health(&plan);
        let ready = self.ready(&plan, &frozen, &problems);
        plan.status.conditions = [Some(ready), self.failed_over(&plan)].into_iter().flatten().collect();
        plan
    }

    pub(super) fn is_deleted(&self) -> bool {
        self.placement.metadata.deletion_timestamp.is_some()
    }

    pub(super) fn most_are_lost(&self) -> bool {
        shares::most_are_lost(self.clusters.iter().filter(|one| !one.is_healthy).count(), self.clusters.len())
    }

    /// Returns the names of the objects of `resource` that members need. A workload that stays on the hub, or
    /// belongs to another Placement, does not disclose its Secrets.
    pub(super) fn dependency_names(&self, resource: &str) -> BTreeSet<String> {
        let is_placed = |source: &&Manifest| {
            let owner =
                api::meta::annotation(&source.object, PLACED_BY).filter(|_| source.of.is_deployments());
            let has_copy = self.clusters.iter().any(|one| one.copy_of(source).is_some());
            (owner.is_none() || owner == self.placement.metadata.name.as_deref())
                && (has_copy || self.has_consent(source) || !self.has_claims(source))
        };
        dependencies::names(self.sources.objects.iter().filter(is_placed), resource)
    }

    /// The selected clusters with their next states.
    fn select(&self, problems: &mut Vec<String>) -> Vec<ClusterStatus> {
        if self.is_deleted() {
            return Vec::new();
        }
        let Placement { spec, status, .. } = self.placement;
        let known = |cluster: &Cluster| status.clusters.iter().find(|one| one.name == cluster.name);
        let matches = |cluster: &&Cluster| {
            spec.clusters.names.as_ref().is_none_or(|names| names.contains(&cluster.name))
                && spec
                    .clusters
                    .selector
                    .as_ref()
                    .is_none_or(|by| labels::matches(by, cluster.labels.as_ref()))
        };
        let has_match = self.clusters.iter().any(|one| matches(&one));
        let overridden = spec.overrides.iter().map(|one| &one.cluster);
        let mut named = spec.clusters.names.iter().flatten().chain(spec.weights.keys()).chain(overridden);
        // A misspelled name or label is more likely than an intent to remove objects.
        let mistake = match named.find(|name| !self.is_member(name)) {
            Some(name) => Some(format!("the set has no cluster {name}")),
            None => (!has_match).then(|| "no cluster matches spec.clusters".to_owned()),
        };
        problems.extend(mistake.as_ref().map(|why| format!("{why}, so the objects stay where they are")));
        let next = |cluster: &Cluster| {
            // Before the first placement, the objects are on the hub.
            let is_origin = has_match && status.clusters.is_empty() && cluster.name == self.hub;
            let stays = mistake.is_some() && (is_origin || known(cluster).is_some());
            let mut previous = match known(cluster) {
                Some(previous) => previous.clone(),
                None => ClusterStatus { name: cluster.name.clone(), ..ClusterStatus::default() },
            };
            // A new cluster has no weight yet, and version 0.1.0 recorded none.
            if mistake.is_none() || previous.weight.is_none() {
                previous.weight = Some(spec.weights.get(&cluster.name).copied().unwrap_or(1));
            }
            (stays || matches(&cluster)).then(|| {
                shares::step(&previous, cluster.is_healthy, self.most_are_lost(), spec.failover, self.now)
            })
        };
        self.clusters.iter().filter_map(next).collect()
    }

    fn is_member(&self, name: &str) -> bool {
        self.clusters.iter().any(|one| one.name == name)
    }

    /// Returns whether a workload has claims on the hub, after overrides, or in a member's current copy.
    fn has_claims(&self, source: &Manifest) -> bool {
        let overrides = &self.placement.spec.overrides;
        let is_overridden = |cluster: &&Cluster| {
            overrides.iter().any(|one| one.cluster == cluster.name && one.resource == source.of.resource)
        };
        let overridden = self.clusters.iter().filter(is_overridden);
        let mut rendered = overridden.filter_map(|one| manifest::render(source, overrides, &one.name).ok());
        let mut copies = self.clusters.iter().filter_map(|one| one.copy_of(source));
        manifest::has_claims(&source.object)
            || copies.any(|one| manifest::has_claims(&one.object))
            || rendered.any(|one| manifest::has_claims(&one.object))
    }

    /// Returns whether the spec asks for an independent copy of this workload, by name, in named clusters.
    fn has_consent(&self, source: &Manifest) -> bool {
        let spec = &self.placement.spec;
        let names_it =
            |one: &ObjectSelector| one.of == source.of && one.name.as_deref() == Some(source.name());
        // A Deployment stops on a hub that is not selected, and would leave its data behind.
        let stays = !source.of.is_deployments() || self.is_named(self.hub);
        let is_explicit = spec.clusters.names.is_some() && spec.objects.iter().any(names_it);
        spec.strategy == Strategy::Copy && is_explicit && stays && !self.is_deleted()
    }

    fn is_named(&self, cluster: &str) -> bool {
        self.placement.spec.clusters.names.iter().flatten().any(|name| name == cluster)
    }

    /// Returns the replica counts of a Deployment with claims that is placed with consent. No cluster gives
    /// up replicas that may have data.
    fn pin(&self, source: &Manifest, selected: &[ClusterStatus]) -> PlacedDeployment {
        let mut shares = Shares::new();
        for cluster in self.clusters {
            let is_selected = selected.iter().any(|one| one.name == cluster.name);
            let share = if cluster.name == self.hub || (is_selected && self.is_named(&cluster.name)) {
                Some(source.replicas())
            } else {
                let stays = |copy: &&Manifest| is_selected || manifest::has_claims(&copy.object);
                cluster
                    .copy_of(source)
                    .filter(stays)
                    .filter(|copy| !cluster.has_dropped(copy))
                    .map(Manifest::replicas)
            };
            shares.extend(share.map(|share| (cluster.name.clone(), share)));
        }
        PlacedDeployment::fixed(shares)
    }

    /// Marks the withdrawn copies that have claims, and forgets those that the member no longer has.
    fn retire(&self, cluster: &Cluster, is_selected: bool, work: &mut WorkSpec) {
        work.manifests.retain_mut(|copy| {
            let is_withdrawn = !is_selected
                || self.sources.retained.get(&copy.id()) == Some(&Retention::Claims)
                || (copy.of.is_deployments() && self.sources.deselected.contains(copy.name()));
            let is_dropped = cluster.has_dropped(copy);
            copy.retired = is_withdrawn && manifest::has_claims(&copy.object);
            !is_dropped
        });
    }

    /// Returns the current replica counts of a Deployment with claims, or `None` if only the hub runs it.
    fn freeze(&self, source: &Manifest) -> Option<PlacedDeployment> {
        let (name, object) = (source.name(), &source.object);
        let copy = |cluster: &Cluster| Some((cluster.name.clone(), cluster.copy_of(source)?.replicas()));
        let sent: Shares = self.clusters.iter().filter_map(copy).collect();
        // A status entry alone may be forged.
        if sent.is_empty() && api::meta::annotation(object, PLACED_BY).is_none() {
            return None;
        }
        // The status also has the shares of clusters that have left the set or lost their Work.
        let mut shares = match self.placement.status.workloads.iter().find(|one| one.name == name) {
            Some(known) => known.shares.clone(),
            None => {
                let local = api::meta::annotation(object, LOCAL_REPLICAS).and_then(|text| text.parse().ok());
                Shares::from([(self.hub.to_owned(), local.unwrap_or(0).max(0))])
            }
        };
        shares.extend(sent);
        for cluster in self.clusters {
            if cluster.copy_of(source).is_some_and(|copy| cluster.has_dropped(copy)) {
                shares.remove(&cluster.name);
            }
        }
        let mut members = shares.keys().filter(|name| *name != self.hub).peekable();
        members.peek()?;
        let may_have_data = members.any(|name| {
            let cluster = self.clusters.iter().find(|one| one.name == *name);
            cluster.and_then(|one| one.copy_of(source)).is_none_or(|copy| manifest::has_claims(&copy.object))
        });
        // If the claims were added later, only the hub has data, so the replicas can return there on request.
        if !may_have_data && (self.is_deleted() || self.sources.deselected.contains(name)) {
            return self.divide(source, &[]);
        }
        Some(PlacedDeployment::fixed(shares))
    }

    /// Divides a Deployment's replicas among the clusters. Returns `None` once the Deployment is no longer
    /// placed and all replicas are back on the hub.
    fn divide(&self, source: &Manifest, selected: &[ClusterStatus]) -> Option<PlacedDeployment> {
        let Placement { spec, status, .. } = self.placement;
        let (name, object) = (source.name(), &source.object);
        let replicas = source.replicas();
        let local = Counts::local(object, &self.sources.sets);
        let mut overridden =
            self.clusters.iter().filter_map(|one| manifest::render(source, &spec.overrides, &one.name).ok());
        // Also look for volumes in the manifests already sent to members, because a member keeps its old
        // manifest if an override cannot be applied.
        let mut sent = self.clusters.iter().filter_map(|one| one.copy_of(source));
        let has_volumes = manifest::has_volumes(object)
            || overridden.any(|one| manifest::has_volumes(&one.object))
            || sent.any(|one| manifest::has_volumes(&one.object));
        let mut previous = match status.workloads.iter().find(|one| one.name == name) {
            Some(known) => known.shares.clone(),
            None => {
                // If the Deployment has volumes, count unready pods too, because they may hold data.
                let running = if has_volumes { local.replicas } else { local.available };
                (running > 0).then(|| (self.hub.to_owned(), running)).into_iter().collect()
            }
        };
        previous.retain(|name, _| self.clusters.iter().any(|one| one.name == *name));
        let mut available = Shares::from([(self.hub.to_owned(), local.available)]);
        for cluster in self.clusters.iter().filter(|one| one.is_healthy) {
            // The failback timer can expire while the hub is down or isolated. Count a member's replicas as
            // available only if the member reported them after the timer expired.
            let work =
                cluster.work.as_ref().filter(|work| report::is_current(work) && !work.spec.failed_over);
            if let Some((work, share)) = work.zip(previous.get(&cluster.name)) {
                available.insert(cluster.name.clone(), Counts::reported_counts(work, name, *share).available);
            }
        }
        let selected = if self.sources.deselected.contains(name) { &[] } else { selected };
        let can_move = spec.strategy == Strategy::Divide && !has_volumes && !selected.is_empty();
        let capacity = if can_move { self.capacity(source, &previous) } else { Vec::new() };
        let workload = Workload {
            replicas,
            has_volumes,
            previous: &previous,
            available: &available,
            capacity: &capacity,
        };
        let weights = selected.iter().filter_map(|one| Some((one.name.clone(), one.weight?))).collect();
        let in_force = Spec { strategy: spec.strategy, weights, ..Spec::default() };
        let mut shares = shares::plan(&in_force, selected, self.hub, &workload);
        for limit in capacity.iter().filter(|one| capacity::is_on_trial(one, self.now)) {
            let full = shares::plan(&in_force, selected, self.hub, &Workload { capacity: &[], ..workload });
            if let Some((share, full)) = shares.get_mut(&limit.cluster).zip(full.get(&limit.cluster)) {
                *share = (*share).max(*full);
            }
        }
        if self.sources.sampled.contains(name) && replicas > 0 && !has_volumes {
            let share = shares.entry(self.hub.to_owned()).or_default();
            *share = (*share).max(1);
        }
        let copies = if spec.strategy == Strategy::Copy { selected.len().max(1) } else { 1 };
        let wanted = replicas.saturating_mul(copies.try_into().unwrap_or(i32::MAX));
        let is_back = selected.is_empty() && shares.keys().all(|name| name == self.hub);
        (!is_back).then(|| PlacedDeployment { shares, wanted, sum: Counts::default(), has_volumes, capacity })
    }

    /// Returns the limits of the clusters that cannot run their `previous` share of a Deployment.
    fn capacity(&self, source: &Manifest, previous: &Shares) -> Vec<Capacity> {
        let status = self.placement.status.workloads.iter().find(|one| one.name == source.name());
        let next = |cluster: &Cluster| {
            let known = status.and_then(|one| one.capacity.iter().find(|one| one.cluster == cluster.name));
            let is_current = cluster.is_healthy && cluster.work.as_deref().is_none_or(report::is_current);
            let health = self.report(source, cluster).filter(|_| is_current);
            capacity::step(known, &cluster.name, *previous.get(&cluster.name)?, health, self.now)
        };
        self.clusters.iter().filter_map(next).collect()
    }

    /// Builds a member's Work. Objects that cannot be rendered keep their previous manifest, so that a
    /// mistake on the hub deletes nothing.
    fn build_work(
        &self,
        cluster: &Cluster,
        deployments: &BTreeMap<String, PlacedDeployment>,
        is_frozen: &dyn Fn(&str) -> bool,
        problems: &mut Vec<String>,
    ) -> WorkSpec {
        let old = cluster.manifests();
        let is_retained = |one: &Manifest| self.sources.retained.contains_key(&one.id());
        let mut manifests: Vec<Manifest> = old
            .iter()
            .filter(|one| self.sources.unread.contains(&one.of) || is_retained(one))
            .cloned()
            .collect();
        let size = |one: &Manifest| json!(one).to_string().len();
        let mut bytes: usize = manifests.iter().map(size).sum();
        for source in &self.sources.objects {
            // Stop rendering at the size limit, because one large override can apply to every object.
            if bytes > limits::WORK_BYTES_MAX {
                break;
            }
            let kept = || cluster.copy_of(source).cloned();
            // Keep the previous manifest of a Deployment that the spec no longer selects, because admission
            // has not checked that the current author may write that Deployment.
            let is_deselected = source.of.is_deployments() && self.sources.deselected.contains(source.name());
            let next = if is_deselected || self.sources.is_unauthorized || is_frozen(&source.id()) {
                kept()
            } else if let Some(why) = self.sources.refused.get(&(cluster.name.clone(), source.id())) {
                problems.push(format!("the hub refuses {} for cluster {}: {why}", source.id(), cluster.name));
                kept()
            } else {
                let mut rendered = self.render(source, cluster).map_err(|why| problems.push(why)).ok();
                // An override of `minAvailable` is already for this member alone.
                if let Some(copy) = &mut rendered
                    && copy.object["spec"]["minAvailable"] == source.object["spec"]["minAvailable"]
                {
                    let is_copied = |one: &Manifest| !is_frozen(&one.id()) || cluster.copy_of(one).is_some();
                    readers::divide_budget(
                        copy,
                        &cluster.name,
                        &self.sources.objects,
                        deployments,
                        is_copied,
                    );
                }
                rendered.or_else(kept)
            };
            bytes += next.as_ref().map_or(0, size);
            manifests.extend(next);
        }
        let in_use = self.dependencies_in_use(cluster, &manifests);
        bytes += in_use.iter().map(size).sum::<usize>();
        manifests.extend(in_use);
        if bytes > limits::WORK_BYTES_MAX {
            problems.push(format!(
                "the objects have more than {} bytes; use several Placements",
                limits::WORK_BYTES_MAX
            ));
            manifests = old.to_vec();
        }
        manifests.retain_mut(|one| {
            if !one.of.is_deployments() || is_retained(one) {
                return true;
            }
            let share = deployments.get(one.name()).and_then(|placed| placed.shares.get(&cluster.name));
            if let Some(Value::Object(spec)) = one.object.get_mut("spec") {
                spec.insert("replicas".to_owned(), json!(share));
            }
            share.is_some()
        });
        // Apply workloads after their dependencies.
        manifests.sort_by_key(|one| (one.of.group == "apps", one.id()));
        WorkSpec { pod_security: self.sources.pod_security.clone(), failed_over: false, manifests }
    }

    /// Returns the member's copies of dependencies that are not in `next`, but that its pods may still use:
    /// those that a workload refers to, and all others until its rollouts are complete.
    fn dependencies_in_use(&self, cluster: &Cluster, next: &[Manifest]) -> Vec<Manifest> {
        let Some(work) = cluster.work.as_deref().filter(|_| self.placement.spec.include_dependencies) else {
            return Vec::new();
        };
        let is_settled = report::is_applied(work)
            && items(&work.status, "/workloads").all(|one| one["state"] == "Healthy");
        let is_used = |copy: &Manifest| {
            let refers = |all: &[Manifest]| dependencies::names(all, &copy.of.resource).contains(copy.name());
            !is_settled || refers(&self.sources.objects) || refers(next) || refers(cluster.manifests())
        };
        let is_absent =
            |copy: &Manifest| !next.iter().any(|one| one.of == copy.of && one.name() == copy.name());
        let copies = cluster.manifests().iter().filter(|copy| dependencies::is_dependency(&copy.of));
        copies.filter(|copy| is_absent(copy) && is_used(copy)).cloned().collect()
    }

    /// Renders the next version of an object for a member.
    fn render(&self, source: &Manifest, cluster: &Cluster) -> Result<Manifest, String> {
        let (overrides, old) = (&self.placement.spec.overrides, cluster.copy_of(source));
        let misdirected = overrides.iter().find(|one| one.matches(source) && !self.is_member(&one.cluster));
        if let Some(one) = misdirected.filter(|_| old.is_some()) {
            return Err(format!("an override of {} is for the unknown cluster {}", source.id(), one.cluster));
        }
        let rendered = manifest::render(source, overrides, &cluster.name)?;
        Ok(Manifest { revision: manifest::revision(&rendered.object), ..rendered })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(resource: &str, spec: Value) -> Manifest {
        let object = json!({"apiVersion": "v1", "kind": "Any", "metadata": {"name": "web", "namespace": "shop"}, "spec": spec});
        Manifest::new(Resource::parse(resource), object)
    }

    fn sources() -> Sources {
        let objects = vec![source("deployments.apps", json!({"replicas": 6})), source("services", json!({}))];
        Sources { objects, ..Sources::default() }
    }

    /// Plans again after all members have applied an initial plan. The hub is `a`.
    fn replan(changes: Value, sources: &Sources, lost: &str) -> Plan {
        replan_after(&json!([]), changes, sources, lost)
    }

    /// Like `replan`, with these overrides in the initial plan.
    fn replan_after(overrides: &Value, changes: Value, sources: &Sources, lost: &str) -> Plan {
        let mut placement = json!({"metadata": {}, "spec": {"strategy": "Divide", "overrides": overrides,
            "failover": {"afterSeconds": 0, "returnAfterSeconds": 0}}});
        let cluster =
            |name: &str| Cluster { name: name.to_owned(), labels: None, is_healthy: true, work: None };
        let mut clusters = ["a", "b", "c"].map(cluster);
        let plan = |placement: Value, clusters: &[Cluster], sources: &Sources| {
            let placement = &serde_json::from_value(placement).unwrap();
            Observed { placement, hub: "a", clusters, sources, now: Timestamp::UNIX_EPOCH }.plan()
        };
        let first = plan(placement.clone(), &clusters, &self::sources());
        placement["status"] = json!(first.status);
        for cluster in &mut clusters[1..] {
            let work = json!({"metadata": {"generation": 1}, "spec": first.works[&cluster.name], "status": {"observedGeneration": 1}});
            cluster.work = Some(Arc::new(serde_json::from_value(work).unwrap()));
            cluster.is_healthy = !lost.contains(&cluster.name);
        }
        plan(api::patch::merge(&placement, &changes).unwrap(), &clusters, sources)
    }

    #[test]
    fn errors_and_lost_clusters_delete_nothing_from_a_member() {
        let settled = replan(json!({}), &sources(), "").works;
        assert_eq!(settled["c"].manifests.len(), 2);
        let patched = |patch: Value| json!({"spec": {"overrides": [{"cluster": "c", "resource": "deployments", "patch": [patch]}]}});
        let mut unread = sources();
        unread.unread.extend(unread.objects.pop().map(|one| one.of));
        let mut huge = sources();
        huge.objects[1] = source("services", json!("x".repeat(limits::WORK_BYTES_MAX)));
        let rows = [
            (json!({"spec": {"clusters": {"names": ["typo"]}}}), sources(), "", "NotPlaced NotNeeded"),
            (
                json!({"spec": {"clusters": {"names": ["a", "b", "cc"]}}}),
                sources(),
                "",
                "NotPlaced NotNeeded",
            ),
            (json!({"spec": {"weights": {"c": 9, "bb": 9}}}), sources(), "", "NotPlaced NotNeeded"),
            (patched(json!({"op": "remove", "path": "/absent"})), sources(), "", "NotPlaced NotNeeded"),
            (json!({}), unread, "", "Progressing NotNeeded"),
            (json!({}), huge, "", "NotPlaced NotNeeded"),
            (json!({}), sources(), "c", "Applying ClusterLost"),
            (json!({}), sources(), "bc", "ClusterUnreachable MostClustersUnreachable"),
            (
                json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}),
                sources(),
                "",
                "Deleting NotNeeded",
            ),
        ];
        for (changes, sources, lost, expected) in rows {
            let plan = replan(changes, &sources, lost);
            let reasons: Vec<&str> = plan.status.conditions.iter().map(|one| one.reason.as_str()).collect();
            assert_eq!(reasons.join(" "), expected);
            let unchanged = WorkSpec { failed_over: lost == "c", ..settled["c"].clone() };
            assert_eq!(plan.works["c"], unchanged, "{expected}");
        }
    }

    /// Plans the workload `web` with two replicas, which is placed in member `b` alone. The member has
    /// applied the template `applied`, and reports `state` with this many available replicas.
    fn reported(resource: &str, applied: &str, state: &str, available: i32, is_healthy: bool) -> Plan {
        let objects = vec![source(resource, json!({"replicas": 2, "template": "new"}))];
        let sources = &Sources { objects, ..Sources::default() };
        let placement = json!({"metadata": {}, "spec": {"clusters": {"names": ["b"]}}});
        let placement = &serde_json::from_value(placement).unwrap();
        let plan = |work: Option<Arc<Work>>| {
            let clusters = &[Cluster { name: "b".to_owned(), labels: None, is_healthy, work }];
            Observed { placement, hub: "a", clusters, sources, now: Timestamp::UNIX_EPOCH }.plan()
        };
        let health = json!({"workload": format!("{resource}/web"), "state": state, "message": "why",
            "revision": manifest::revision(&json!({"spec": {"template": applied}}))});
        let counts = json!({"name": "web", "replicas": available, "updatedReplicas": available,
            "readyReplicas": available, "availableReplicas": available});
        let work = json!({"metadata": {"generation": 1}, "spec": plan(None).works["b"],
            "status": {"observedGeneration": 1, "workloads": [health], "deployments": [counts]}});
        plan(Some(Arc::new(serde_json::from_value(work).unwrap())))
    }

    #[test]
    fn the_ready_condition_names_the_unhealthy_workload_and_its_cluster() {
        for (state, expected) in [
            ("Healthy", "Placed: the objects"),
            ("Progressing", "Progressing: statefulsets.apps/web in cluster b: why"),
            ("Failing", "Unhealthy: statefulsets.apps/web in cluster b: why"),
        ] {
            let plan = reported("statefulsets.apps", "new", state, 0, true);
            let ready = &plan.status.conditions[0];
            assert!(format!("{}: {}", ready.reason, ready.message).starts_with(expected), "{ready:?}");
        }
    }

    #[test]
    fn a_rollout_is_incomplete_while_a_member_may_run_an_earlier_version() {
        // Each case is (template in the member, its available replicas, reachable, expected outdated
        // replicas).
        for (applied, available, is_healthy, expected) in [
            ("new", 2, true, 0),
            ("new", 0, true, 2),
            ("old", 2, true, 2),
            ("new", 2, false, 0),
            ("old", 2, false, 2),
        ] {
            let sum =
                reported("deployments.apps", applied, "Healthy", available, is_healthy).deployments["web"]
                    .sum;
            assert_eq!(sum.replicas - sum.updated, expected, "{applied} {available} {is_healthy}");
        }
    }

    #[test]
    fn the_hub_keeps_a_replica_for_an_autoscaler() {
        let changes = json!({"spec": {"clusters": {"names": ["b", "c"]}}, "status": null});
        let sampled = Sources { sampled: ["web".to_owned()].into(), ..sources() };
        for (sources, expected) in [(sources(), None), (sampled, Some(&1))] {
            assert_eq!(replan(changes.clone(), &sources, "").deployments["web"].shares.get("a"), expected);
        }
    }

    #[test]
    fn a_limited_cluster_gets_its_share_on_trial_while_the_others_cover_for_it() {
        for (since, expected) in [(0, [3, 0, 3]), (-limits::CAPACITY_HOLD_SECONDS, [3, 2, 3])] {
            let since = client::clock::whole_seconds(Timestamp::from_second(since).unwrap());
            let limit = json!({"cluster": "b", "replicas": 0, "message": "full", "since": since});
            let workload = json!({"name": "web", "shares": {"a": 3, "b": 0, "c": 3}, "capacity": [limit]});
            let plan = replan(json!({"status": {"workloads": [workload]}}), &sources(), "");
            assert_eq!(Vec::from_iter(plan.deployments["web"].shares.values().copied()), expected);
        }
    }

    #[test]
    fn dependencies_follow_only_the_workloads_that_are_placed() {
        let (stateless, claims) = (json!([]), json!([{"persistentVolumeClaim": {}}]));
        // Each case is (volumes, the Deployment's Placement, strategy, whether member `b` has a copy, whether
        // the Secret follows).
        for (volumes, owner, strategy, has_copy, expected) in [
            (&stateless, None, "Divide", false, true),
            (&stateless, Some("web"), "Divide", false, true),
            (&stateless, Some("other"), "Divide", false, false),
            (&claims, None, "Divide", false, false),
            (&claims, None, "Copy", false, true),
            (&claims, Some("web"), "Divide", true, true),
        ] {
            let template = json!({"spec": {"imagePullSecrets": [{"name": "key"}], "volumes": volumes}});
            let mut web = source("deployments.apps", json!({"template": template}));
            if let Some(owner) = owner {
                web.object["metadata"]["annotations"] = json!({PLACED_BY: owner});
            }
            let work = json!({"metadata": {}, "spec": {"manifests": [web]}});
            let work = has_copy.then(|| Arc::new(serde_json::from_value(work).unwrap()));
            let clusters = &[Cluster { name: "b".to_owned(), labels: None, is_healthy: true, work }];
            let selector = json!({"group": "apps", "resource": "deployments", "name": "web"});
            let placement = json!({"metadata": {"name": "web"},
                "spec": {"objects": [selector], "strategy": strategy, "clusters": {"names": ["a", "b"]}}});
            let placement = &serde_json::from_value(placement).unwrap();
            let sources = &Sources { objects: vec![web], ..Sources::default() };
            let observed = Observed { placement, hub: "a", clusters, sources, now: Timestamp::UNIX_EPOCH };
            let follows = observed.dependency_names("secrets").contains("key");
            assert_eq!(follows, expected, "{volumes} {owner:?} {strategy} {has_copy}");
        }
    }

    #[test]
    fn a_member_keeps_a_dependency_while_its_pods_may_use_it() {
        let using = |name: &str| {
            let template = json!({"spec": {"imagePullSecrets": [{"name": name}]}});
            source("statefulsets.apps", json!({"template": template}))
        };
        // The hub does not send the Secret `web`. Each case is (option, Secret in the next template, Secret
        // in the member's template, health there, whether the member keeps `web`).
        for (include, next, sent, state, expected) in [
            (true, "web", "web", "Healthy", true),
            (true, "new", "web", "Healthy", true),
            (true, "new", "new", "Progressing", true),
            (true, "new", "new", "Healthy", false),
            (false, "web", "web", "Healthy", false),
        ] {
            let work = json!({"metadata": {"generation": 1}, "spec": {"manifests": [source("secrets", json!({})), using(sent)]},
                "status": {"observedGeneration": 1, "message": "", "workloads": [{"state": state}]}});
            let work = Some(Arc::new(serde_json::from_value(work).unwrap()));
            let clusters = &[Cluster { name: "b".to_owned(), labels: None, is_healthy: true, work }];
            let placement = json!({"metadata": {}, "spec": {"includeDependencies": include}});
            let placement = &serde_json::from_value(placement).unwrap();
            let sources = &Sources { objects: vec![using(next)], ..Sources::default() };
            let plan = Observed { placement, hub: "a", clusters, sources, now: Timestamp::UNIX_EPOCH }.plan();
            assert_eq!(plan.works["b"].manifests.len() == 2, expected, "{include} {next} {sent} {state}");
        }
    }

    #[test]
    fn a_misspelled_override_keeps_the_overridden_copy() {
        let overrides = json!([override_for_c("/spec/paused", &json!(true))]);
        let mut misspelled = overrides.clone();
        misspelled[0]["cluster"] = json!("cc");
        let plan = replan_after(&overrides, json!({"spec": {"overrides": misspelled}}), &sources(), "");
        assert_eq!(plan.works["c"].manifests[1].object["spec"]["paused"], true);
    }

    #[test]
    fn an_upgrade_keeps_the_weights_of_a_spec_that_names_an_unknown_cluster() {
        let changes = json!({"spec": {"weights": {"c": 9, "gone": 1}},
            "status": {"clusters": [{"name": "c", "state": "Healthy"}]}});
        assert_eq!(replan(changes, &sources(), "").deployments["web"].shares["c"], 6);
    }

    #[test]
    fn a_share_returns_only_on_a_report_from_after_the_quiet_time() {
        // Each case is (state of cluster `c`, `failed_over` in its Work, its observed generation, expected
        // replicas in cluster `b`).
        for (state, failed_over, observed, expected) in [
            ("Returning", true, 2, 4),
            ("Healthy", true, 2, 4),
            ("Healthy", false, 1, 4),
            ("Healthy", false, 2, 2),
        ] {
            let placement = json!({"metadata": {},
                "spec": {"strategy": "Divide", "failover": {"afterSeconds": 10, "returnAfterSeconds": 300}},
                "status": {"clusters": [{"name": "c", "state": state, "since": "1970-01-01T00:00:00Z"}],
                    "workloads": [{"name": "web", "shares": {"b": 4, "c": 2}}]}});
            let work = json!({"metadata": {"generation": 2}, "spec": {"failedOver": failed_over},
                "status": {"observedGeneration": observed,
                    "deployments": [{"name": "web", "replicas": 2, "readyReplicas": 2, "availableReplicas": 2}]}});
            let cluster =
                |name: &str| Cluster { name: name.to_owned(), labels: None, is_healthy: true, work: None };
            let mut clusters = ["b", "c"].map(cluster);
            clusters[1].work = Some(Arc::new(serde_json::from_value(work).unwrap()));
            let objects = vec![source("deployments.apps", json!({"replicas": 4}))];
            let sources = &Sources { objects, ..Sources::default() };
            let (placement, now) =
                (&serde_json::from_value(placement).unwrap(), Timestamp::from_second(999).unwrap());
            let plan = Observed { placement, hub: "a", clusters: &clusters, sources, now }.plan();
            assert_eq!(plan.deployments["web"].shares["b"], expected, "{state} {failed_over} {observed}");
            assert!(!plan.works["c"].failed_over);
        }
    }

    #[test]
    fn a_volume_that_an_override_adds_prevents_fail_over() {
        let template = json!({"spec": {"volumes": [{"hostPath": {}}]}});
        let patch = json!([{"op": "add", "path": "/spec/template", "value": template}]);
        let changes =
            json!({"spec": {"overrides": [{"cluster": "c", "resource": "deployments", "patch": patch}]}});
        assert_eq!(replan(changes, &sources(), "c").deployments["web"].shares["b"], 2);
        assert_eq!(replan(json!({}), &sources(), "c").deployments["web"].shares["b"], 3);
        let failing = json!({"spec": {"overrides": [override_for_c("/absent/field", &json!(1))]}});
        let later =
            replan_after(&json!([override_for_c("/spec/template", &template)]), failing, &sources(), "c");
        assert_eq!(later.deployments["web"].shares["b"], 2);
    }

    /// Plans the workload `web`, of which member `b` has a copy with the spec `sent` and one replica, unless
    /// `sent` is null. Returns the reason, the shares, and whether the copy is unchanged, changed or absent.
    fn outcome(resource: &str, sent: &Value, changes: &Value, sources: &Sources) -> String {
        let mut placement =
            json!({"metadata": {}, "spec": {"strategy": "Divide", "clusters": {"names": ["b"]}}});
        let cluster =
            |name: &str| Cluster { name: name.to_owned(), labels: None, is_healthy: true, work: None };
        let (mut clusters, mut copy) = (["a", "b", "c"].map(cluster), source(resource, sent.clone()));
        if !sent.is_null() {
            copy.object["spec"]["replicas"] = json!(1);
            let work = json!({"metadata": {}, "spec": {"manifests": [copy]}});
            clusters[1].work = Some(Arc::new(serde_json::from_value(work).unwrap()));
            placement["status"] = json!({"clusters": [{"name": "b", "state": "Healthy"}],
                "workloads": [{"name": "web", "shares": {"b": 1}}]});
        }
        let placement = &serde_json::from_value(api::patch::merge(&placement, changes).unwrap()).unwrap();
        let plan =
            Observed { placement, hub: "a", clusters: &clusters, sources, now: Timestamp::UNIX_EPOCH }.plan();
        assert!(plan.works.get("c").is_none_or(|work| work.manifests.is_empty()));
        let state = match plan.works.get("b").map(|work| &work.manifests[..]) {
            None => "no Work",
            Some([]) => "absent",
            Some([only]) if only.object == copy.object => "unchanged",
            Some(_) => "changed",
        };
        let shares =
            plan.status.workloads.iter().flat_map(|one| &one.shares).filter(|(_, share)| **share > 0);
        let shares: String = shares.map(|(name, share)| format!("{name}{share} ")).collect();
        format!("{} {shares}{state}", plan.status.conditions[0].reason)
    }

    #[test]
    fn a_workload_with_claims_is_neither_placed_nor_moved() {
        let template = json!({"spec": {"volumes": [{"persistentVolumeClaim": {}}]}});
        let (claims, plain, none) = (&json!({"template": template}), &json!({}), &Value::Null);
        let deleted = &json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
        let moved = &json!({"spec": {"clusters": {"names": ["a", "c"]}}});
        let weighted = &json!({"spec": {"clusters": null, "weights": {"c": 9}}});
        let mut overridden = json!({"spec": {"overrides": [override_for_c("/spec/template", &template)]}});
        overridden["spec"]["clusters"] = json!({"names": ["b", "c"]});
        let forged = &json!({"status": {"workloads": [{"name": "web", "shares": {"b": 1}}]}});
        let (deployments, sets) = ("deployments.apps", "statefulsets.apps");
        // Each case is (resource, spec on the hub, spec in member `b`, changes to the Placement, outcome).
        let rows = [
            (deployments, claims, none, plain, "HasClaims absent"),
            (deployments, claims, none, forged, "HasClaims absent"),
            (deployments, plain, none, &overridden, "HasClaims absent"),
            (sets, claims, none, plain, "HasClaims absent"),
            // An earlier version has placed the workload.
            (deployments, claims, claims, plain, "HasClaims b1 unchanged"),
            (deployments, claims, claims, moved, "HasClaims b1 unchanged"),
            (deployments, claims, claims, weighted, "HasClaims b1 unchanged"),
            (deployments, claims, claims, deleted, "HasClaims b1 unchanged"),
            (deployments, claims, claims, &json!({"status": null}), "HasClaims b1 unchanged"),
            (deployments, plain, claims, deleted, "HasClaims b1 unchanged"),
            (sets, claims, claims, moved, "HasClaims unchanged"),
            (sets, claims, claims, deleted, "HasClaims unchanged"),
            // The workload has gained a claim after it was placed.
            (deployments, claims, plain, plain, "HasClaims b1 unchanged"),
            (deployments, claims, plain, moved, "HasClaims b1 unchanged"),
            (deployments, claims, plain, deleted, "HasClaims a1 b1 unchanged"),
            (sets, claims, plain, plain, "HasClaims unchanged"),
        ];
        for (resource, spec, sent, changes, expected) in rows {
            let sources = Sources { objects: vec![source(resource, spec.clone())], ..Sources::default() };
            assert_eq!(outcome(resource, sent, changes, &sources), expected, "{resource} {sent} {changes}");
        }

        // The hub does not take over from a cluster that has lost its Work or has left the set.
        let mut sources =
            Sources { objects: vec![source(deployments, claims.clone())], ..Sources::default() };
        sources.objects[0].object["metadata"]["annotations"] = json!({PLACED_BY: "web", LOCAL_REPLICAS: "0"});
        for (cluster, mut changes, work) in [
            ("b", plain.clone(), "absent"),
            ("b", deleted.clone(), "absent"),
            ("gone", deleted.clone(), "no Work"),
        ] {
            changes["status"] = json!({"clusters": [{"name": "b", "state": "Healthy"}],
                "workloads": [{"name": "web", "shares": {cluster: 1}}]});
            assert_eq!(
                outcome(deployments, none, &changes, &sources),
                format!("HasClaims {cluster}1 {work}")
            );
        }
    }

    /// Plans the workload `web` with claims, selected by name, in these named clusters. Member `b` has a copy
    /// if `work` is not null. Returns the shares, and each member's copy with `!` if it is retired.
    fn consented(resource: &str, names: &[&str], work: &Value) -> String {
        let volumes = json!({"spec": {"volumes": [{"persistentVolumeClaim": {}}]}});
        let web = source(resource, json!({"replicas": 1, "template": volumes}));
        let selector = json!({"group": web.of.group, "resource": web.of.resource, "name": "web"});
        let placement =
            json!({"metadata": {}, "spec": {"objects": [selector], "clusters": {"names": names}}});
        let cluster =
            |name: &str| Cluster { name: name.to_owned(), labels: None, is_healthy: true, work: None };
        let mut clusters = ["a", "b", "c"].map(cluster);
        if !work.is_null() {
            let copy = Manifest { retired: work["retired"] == true, ..web.clone() };
            let workloads = Vec::from_iter((work["exists"] == true).then(|| json!({"workload": web.id()})));
            let work = json!({"metadata": {"generation": 1}, "spec": {"manifests": [copy]},
                "status": {"observedGeneration": 1, "message": "", "workloads": workloads}});
            clusters[1].work = Some(Arc::new(serde_json::from_value(work).unwrap()));
        }
        let placement = &serde_json::from_value(placement).unwrap();
        let sources = &Sources { objects: vec![web], ..Sources::default() };
        let plan =
            Observed { placement, hub: "a", clusters: &clusters, sources, now: Timestamp::UNIX_EPOCH }.plan();
        let shares = plan.status.workloads.iter().flat_map(|one| &one.shares);
        let mut words: Vec<String> = shares.map(|(name, share)| format!("{name}{share}")).collect();
        for (name, work) in &plan.works {
            words.extend(
                work.manifests.iter().map(|one| format!("{name}{}", if one.retired { "!" } else { "" })),
            );
        }
        words.join(" ")
    }

    #[test]
    fn a_workload_with_claims_is_copied_to_named_clusters_and_stays_there() {
        let (deployments, sets, none) = ("deployments.apps", "statefulsets.apps", &Value::Null);
        let (running, retired) = (&json!({"exists": true}), &json!({"exists": true, "retired": true}));
        let (starting, dropped) = (&json!({}), &json!({"retired": true}));
        let rows: [(&str, &[&str], &Value, &str); 10] = [
            (sets, &["a", "b"], none, "b"),
            (deployments, &["a", "b"], none, "a1 b1 b"),
            // The hub would give up its pod.
            (deployments, &["b"], none, ""),
            (sets, &["a", "c"], running, "b! c"),
            (sets, &["a", "c"], starting, "b! c"),
            (deployments, &["a", "c"], retired, "a1 b1 c1 b! c"),
            (sets, &["a", "b"], retired, "b"),
            (sets, &["a", "b"], dropped, "b"),
            (sets, &["a", "c"], dropped, "c"),
            (deployments, &["a", "c"], dropped, "a1 c1 c"),
        ];
        for (resource, names, work, expected) in rows {
            assert_eq!(consented(resource, names, work), expected, "{resource} {names:?} {work}");
        }
    }

    #[test]
    fn a_retained_copy_outlives_its_source_and_its_placement() {
        let (resource, plain) = ("deployments.apps", json!({}));
        let retained = [(format!("{resource}/web"), Retention::Orphaned(String::new()))].into();
        let sources = Sources { retained, ..Sources::default() };
        for changes in [&plain, &json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}})] {
            assert_eq!(outcome(resource, &plain, changes, &sources), "Orphaned b1 unchanged");
        }
        assert_eq!(outcome(resource, &plain, &plain, &Sources::default()), "Applying absent");
    }

    #[test]
    fn a_deselected_member_that_keeps_a_copy_receives_nothing_new() {
        for (selected, expected) in
            [("b", "configmaps=old secrets=new services=new"), ("c", "configmaps=old secrets=old")]
        {
            let sent = ["configmaps", "secrets"].map(|resource| source(resource, json!("old")));
            let work = json!({"metadata": {}, "spec": {"manifests": sent}});
            let cluster =
                |name: &str| Cluster { name: name.to_owned(), labels: None, is_healthy: true, work: None };
            let mut clusters = ["b", "c"].map(cluster);
            clusters[0].work = Some(Arc::new(serde_json::from_value(work).unwrap()));
            let placement = json!({"metadata": {}, "spec": {"clusters": {"names": [selected]}}});
            let placement = &serde_json::from_value(placement).unwrap();
            let objects = vec![source("secrets", json!("new")), source("services", json!("new"))];
            let retained = [("configmaps/web".to_owned(), Retention::Orphaned(String::new()))].into();
            let sources = &Sources { objects, retained, ..Sources::default() };
            let plan =
                Observed { placement, hub: "a", clusters: &clusters, sources, now: Timestamp::UNIX_EPOCH }
                    .plan();
            let describe = |one: &Manifest| format!("{}={}", one.of, one.object["spec"].as_str().unwrap());
            let copies: Vec<String> = plan.works["b"].manifests.iter().map(describe).collect();
            assert_eq!(copies.join(" "), expected);
        }
    }

    fn override_for_c(path: &str, value: &Value) -> Value {
        json!({"cluster": "c", "resource": "deployments", "patch": [{"op": "add", "path": path, "value": value}]})
    }

    #[test]
    fn a_placement_cannot_change_or_send_a_deployment_that_it_does_not_select() {
        let settled = replan(json!({}), &sources(), "").works;
        let changes = json!({"spec": {"overrides": [override_for_c("/spec/template", &json!({}))]}});
        let mut given_back = sources();
        assert_ne!(replan(changes.clone(), &given_back, "").works["c"], settled["c"]);
        given_back.deselected.insert("web".to_owned());
        assert_eq!(replan(changes, &given_back, "").works["c"], settled["c"]);

        // A user who can write a Placement's status can forge an entry for any Deployment, so the status must
        // not be trusted.
        let mut forged = sources();
        forged.objects[0].object["metadata"]["name"] = json!("other");
        forged.deselected.insert("other".to_owned());
        let status = json!({"status": {"workloads": [{"name": "other", "shares": {"c": 1}}]}});
        let sent: Vec<String> =
            replan(status, &forged, "").works["c"].manifests.iter().map(Manifest::id).collect();
        assert_eq!(sent, ["services/web"]);
    }
}
