//! Derives the health and the conditions of a Placement from its plan and the members' reports. Performs no
//! I/O.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use serde_json::json;

use super::{
    health::{self, Health},
    kinds::{HealthState, Manifest, State, WorkSpec, WorkloadHealth},
    limits, manifest,
    plan::{Cluster, Frozen, Observed, PlacedDeployment, Plan},
    report::{self, Counts},
    retention::Retention,
    shares,
};

/// Completes a sentence about a workload that is not placed.
const NEEDS_CONSENT: &str = "has data in volumes, so it is placed only by name, with the strategy Copy, and in the \
                             clusters of spec.clusters.names (for a Deployment, including the hub)";

impl Observed<'_> {
    /// Sums the replicas of a Deployment in all clusters.
    pub(super) fn sum(&self, source: &Manifest, placed: &PlacedDeployment) -> Counts {
        let members = self.clusters.iter().filter(|one| one.name != self.hub);
        let counts = members.map(|cluster| self.counts(source, placed, cluster));
        counts
            .fold(expected(Counts::local(&source.object, &self.sources.sets), placed, self.hub), Counts::plus)
    }

    /// Returns the replicas of a Deployment in a member. They count as updated only if the member has applied
    /// the current template, so a rollout is incomplete while any member may run an earlier one.
    fn counts(&self, source: &Manifest, placed: &PlacedDeployment, cluster: &Cluster) -> Counts {
        let Some(&share) = placed.shares.get(&cluster.name) else { return Counts::default() };
        let rendered = manifest::render(source, &self.placement.spec.overrides, &cluster.name).ok();
        let is_updated = rendered
            .zip(self.report(source, cluster))
            .is_some_and(|(rendered, health)| health.revision == manifest::revision(&rendered.object));
        let work = cluster.work.as_deref().filter(|_| cluster.is_healthy);
        let counts = work.map(|work| Counts::reported_counts(work, source.name(), share)).unwrap_or_default();
        match (is_updated, cluster.is_healthy) {
            (true, true) => expected(counts, placed, &cluster.name),
            (true, false) => counts,
            (false, _) => Counts { updated: 0, replicas: counts.replicas.max(share), ..counts },
        }
    }

    /// Returns a cluster's last report about a workload.
    pub(super) fn report(&self, source: &Manifest, cluster: &Cluster) -> Option<Health> {
        let id = source.id();
        match cluster.name == self.hub {
            true => self.sources.health.iter().find(|one| one.workload == id).cloned(),
            false => Health::reported(cluster.work.as_deref()?, &id),
        }
    }

    /// Returns the health of each workload in each cluster that the plan places it in, worst first.
    pub(super) fn health(&self, plan: &Plan) -> Vec<WorkloadHealth> {
        let mut all = Vec::new();
        for source in self.sources.objects.iter().filter(|one| health::is_workload(&one.of)) {
            let placed = plan.deployments.get(source.name()).filter(|_| source.of.is_deployments());
            let is_covered = placed.is_some_and(|one| one.sum.is_complete(one.wanted));
            for cluster in self.clusters {
                let runs = match (placed, plan.works.get(&cluster.name)) {
                    (Some(placed), _) => placed.shares.contains_key(&cluster.name),
                    (None, Some(work)) => work.manifests.iter().any(|one| one.id() == source.id()),
                    // This is the hub, or a member that is not selected.
                    (None, None) => plan.status.clusters.iter().any(|one| one.name == cluster.name),
                };
                if !runs {
                    continue;
                }
                let limit =
                    placed.and_then(|one| one.capacity.iter().find(|one| one.cluster == cluster.name));
                let limit = limit.map(|one| format!("only {} replicas fit: {}", one.replicas, one.message));
                let (state, message) = match self.report(source, cluster) {
                    _ if !cluster.is_healthy => {
                        (HealthState::Unknown, "the cluster is unreachable".to_owned())
                    }
                    _ if limit.is_some() && is_covered => {
                        (HealthState::NoCapacity, limit.unwrap_or_default())
                    }
                    None => (HealthState::Progressing, "the cluster has not reported it yet".to_owned()),
                    Some(health) => (health.state, report::printable(&health.message)),
                };
                all.push(WorkloadHealth {
                    workload: source.id(),
                    cluster: cluster.name.clone(),
                    state,
                    message,
                });
            }
        }
        all.sort_by_key(|one| one.state);
        all.truncate(limits::HEALTH_ENTRIES_MAX);
        all
    }

    pub(super) fn ready(&self, plan: &Plan, frozen: &Frozen, problems: &[String]) -> Condition {
        let not = |reason: &str, message: &str| self.condition("Ready", false, reason, message);
        let is_retired = |one: &&Manifest| {
            one.retired && frozen.get(&one.id()).is_none_or(|why| *why == Retention::Claims)
        };
        for (cluster, work) in &plan.works {
            if let Some(copy) = work.manifests.iter().find(is_retired) {
                let advice = "delete it there or on the hub";
                return not(
                    "HasClaims",
                    &format!("cluster {cluster} keeps {}, which has data; {advice}", copy.id()),
                );
            }
        }
        if let Some((id, why)) = frozen.first_key_value() {
            let (reason, why) = match why {
                Retention::Claims => ("HasClaims", NEEDS_CONSENT.to_owned()),
                Retention::Orphaned(why) => ("Orphaned", format!("was deleted on the hub, but {why}")),
                Retention::Unknown(why) => ("NotPlaced", format!("is not withdrawn, because {why}")),
            };
            return not(reason, &format!("{id} {why}; members keep any existing copies unchanged"));
        }
        if self.is_deleted() {
            return not("Deleting", "members keep their replicas until those of the hub are available");
        }
        if let Some(problem) = problems.first() {
            return not("NotPlaced", problem);
        }
        if let Some(lost) = plan.status.clusters.iter().find(|one| one.state == State::Unreachable) {
            return not("ClusterUnreachable", &format!("cluster {} is unreachable", lost.name));
        }
        for cluster in self.clusters.iter().filter(|one| one.is_healthy && plan.works.contains_key(&one.name))
        {
            if !has_applied(cluster, &plan.works) {
                return not("Applying", &format!("cluster {} has not applied the objects yet", cluster.name));
            }
            let reported = cluster.work.as_ref().and_then(|work| work.status["message"].as_str());
            if let Some(message) = reported.filter(|message| !message.is_empty()) {
                return not("ApplyFailed", &format!("cluster {} reports: {message}", cluster.name));
            }
        }
        for WorkloadHealth { workload, cluster, state, message } in &plan.status.health {
            let placed =
                workload.strip_prefix("deployments.apps/").and_then(|name| plan.deployments.get(name));
            let is_covered = placed.is_some_and(|one| one.sum.is_complete(one.wanted));
            let reason = match (state, is_covered) {
                (HealthState::Healthy | HealthState::NoCapacity, _) | (HealthState::Unknown, true) => {
                    continue;
                }
                (HealthState::Failing, _) => "Unhealthy",
                (HealthState::Unknown, false) => "ClusterUnreachable",
                (HealthState::Progressing, _) => "Progressing",
            };
            return not(reason, &format!("{workload} in cluster {cluster}: {message}"));
        }
        match plan.deployments.iter().find(|(_, one)| !one.sum.is_complete(one.wanted)) {
            Some((name, _)) => not(
                "Progressing",
                &format!("not all replicas of Deployment {name} are updated and available"),
            ),
            None => self.condition(
                "Ready",
                true,
                "Placed",
                "the objects are applied and the workloads are healthy",
            ),
        }
    }

    pub(super) fn failed_over(&self, plan: &Plan) -> Option<Condition> {
        self.placement.spec.failover?;
        let replaced = plan.status.clusters.iter().filter(|one| shares::is_replaced(one.state));
        let names = replaced.map(|one| one.name.as_str()).collect::<Vec<_>>().join(", ");
        let pinned = plan.deployments.iter().find(|(_, one)| one.has_volumes);
        let pinned = pinned.map(|(name, _)| format!("Deployment {name} has volumes and is never moved"));
        let (holds, reason, message) =
            if !names.is_empty() && plan.deployments.values().any(|one| !one.has_volumes) {
                let but = pinned.map(|pinned| format!("; {pinned}")).unwrap_or_default();
                (true, "ClusterLost", format!("other clusters run the replicas of {names}{but}"))
            } else if self.most_are_lost() {
                (
                    false,
                    "MostClustersUnreachable",
                    "the hub itself may be partitioned, so failover is suspended".to_owned(),
                )
            } else if let Some(pinned) = pinned {
                (false, "HasVolumes", pinned)
            } else {
                (false, "NotNeeded", "each cluster runs its assigned replicas".to_owned())
            };
        Some(self.condition("FailedOver", holds, reason, &message))
    }

    fn condition(&self, kind: &str, holds: bool, reason: &str, message: &str) -> Condition {
        let status = if holds { "True" } else { "False" };
        let mut known = self.placement.status.conditions.iter();
        let since = known
            .find(|one| one.type_ == kind && one.status == status)
            .map(|one| json!(one.last_transition_time));
        let condition = json!({"type": kind, "status": status, "reason": reason, "message": report::printable(message),
            "observedGeneration": self.placement.metadata.generation,
            "lastTransitionTime": since.unwrap_or_else(|| json!(client::clock::whole_seconds(self.now)))});
        api::json::from_value(condition).expect("these are the fields of a condition")
    }
}

fn has_applied(cluster: &Cluster, works: &BTreeMap<String, WorkSpec>) -> bool {
    cluster
        .work
        .as_ref()
        .is_some_and(|work| report::is_current(work) && works.get(&cluster.name) == Some(&work.spec))
}

/// Adjusts a cluster's counts to the replicas that it is expected to run.
///
/// Replicas that it has yet to create count as outdated. Otherwise, `kubectl rollout status` would succeed
/// once the other clusters together run `spec.replicas`. Pending replicas beyond its capacity do not count.
fn expected(counts: Counts, placed: &PlacedDeployment, cluster: &str) -> Counts {
    let share = placed.shares.get(cluster).copied().unwrap_or(0);
    let Some(limit) = placed.capacity.iter().find(|one| one.cluster == cluster) else {
        return Counts { replicas: counts.replicas.max(share), ..counts };
    };
    let excess = (counts.replicas - limit.replicas.max(counts.ready)).max(0);
    let replicas = (counts.replicas - excess).max(share.min(limit.replicas));
    Counts { replicas, updated: (counts.updated - excess).max(0), ..counts }
}
