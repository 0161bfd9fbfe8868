//! Plans a Deployment's next step on copies of its ReplicaSets. Performs no I/O.
//!
//! As upstream, each reconcile takes one kind of step (find or create the new ReplicaSet, scale it up, scale
//! the old ones down, or clean up) and then waits for the cluster to catch up.

use std::time::Duration;

use client::refs;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentStatus, ReplicaSet};

use super::{revision, rolling, scaling, status};

/// The observed state from which a Deployment's next step is planned.
pub(super) struct Observed<'a> {
    pub(super) deployment: &'a Deployment,
    /// The ReplicaSets that the Deployment controls.
    pub(super) sets: Vec<ReplicaSet>,
    /// The UIDs of the ReplicaSets that still have non-terminal pods. Used only by the Recreate strategy.
    pub(super) running: Vec<String>,
    pub(super) now: Timestamp,
}

/// One write.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Action {
    /// Create the ReplicaSet for the current template.
    Create(Box<ReplicaSet>),
    /// Update a ReplicaSet's replica count, `minReadySeconds` and annotations.
    Change {
        /// The desired ReplicaSet, with the observed resource version.
        set: Box<ReplicaSet>,
        /// The previous replica count.
        from: i32,
    },
    /// Delete a ReplicaSet beyond the revision history limit.
    Delete(Box<ReplicaSet>),
    /// Set the Deployment's revision annotation.
    Revise(i64),
}

/// The writes to perform, in order, and the status to report.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) actions: Vec<Action>,
    pub(super) status: DeploymentStatus,
    pub(super) recheck: Option<Duration>,
}

/// Plans the next step. A Deployment placed in a cluster set is planned with only this cluster's share of the
/// replicas.
pub(super) fn plan(observed: Observed<'_>) -> Plan {
    let Some(share) = client::placement::local_replicas(observed.deployment) else {
        return plan_whole(observed);
    };
    let mut local = observed.deployment.clone();
    // Cap this cluster's share of the replicas at `spec.replicas`. The share comes from an annotation that
    // anyone who can edit the Deployment can set, and could otherwise bypass a policy that limits
    // `spec.replicas`.
    local.spec.replicas = Some(share.min(local.spec.replicas.unwrap_or(1)));
    // The stored status counts the pods in the whole cluster set, so compute a status for this cluster alone.
    let collision_count = local.status.as_ref().and_then(|status| status.collision_count);
    let blank = DeploymentStatus { collision_count, ..DeploymentStatus::default() };
    let new = observed.sets.iter().position(|set| revision::has_template(set, &local.spec.template));
    local.status = Some(status::count(&local, &blank, &observed.sets, new, observed.now));
    let Observed { sets, running, now, .. } = observed;
    plan_whole(Observed { deployment: &local, sets, running, now })
}

fn plan_whole(observed: Observed<'_>) -> Plan {
    let mut draft = Draft::new(observed);
    let deployment = draft.deployment;
    if refs::is_terminating(deployment) {
        let status = status::count(deployment, &draft.status, &draft.sets, draft.new, draft.now);
        return draft.finish(status);
    }
    status::note_pause(deployment, &mut draft.status, draft.now);
    let paused = deployment.spec.paused == Some(true);
    if paused || scaling::is_scaling(&draft.sets, draft.bounds) {
        draft.update_new_set();
        draft.scale();
        // A rollback that waits for the resumption needs its revision.
        let annotations = deployment.metadata.annotations.as_ref();
        if paused && revision::number(annotations, revision::ROLLBACK_TO).is_none() {
            draft.clean_up();
        }
        let status = status::count(deployment, &draft.status, &draft.sets, draft.new, draft.now);
        return draft.finish(status);
    }
    if rolling::is_recreate(deployment) {
        draft.recreate()
    } else {
        draft.roll()
    }
    let status = status::of_rollout(deployment, &draft.status, &draft.sets, draft.new, draft.now);
    draft.finish(status)
}

struct Draft<'a> {
    deployment: &'a Deployment,
    now: Timestamp,
    bounds: rolling::Bounds,
    running: Vec<String>,
    /// The desired ReplicaSets.
    sets: Vec<ReplicaSet>,
    /// The ReplicaSets as observed.
    seen: Vec<ReplicaSet>,
    /// The index of the ReplicaSet with the current template.
    new: Option<usize>,
    status: DeploymentStatus,
    created: bool,
    doomed: Vec<usize>,
    revision: Option<i64>,
}

impl<'a> Draft<'a> {
    fn new(observed: Observed<'a>) -> Self {
        let Observed { deployment, mut sets, running, now } = observed;
        sets.sort_by_key(rolling::by_age);
        let new = sets.iter().position(|set| revision::has_template(set, &deployment.spec.template));
        Self {
            deployment,
            now,
            bounds: rolling::bounds(deployment),
            running,
            seen: sets.clone(),
            sets,
            new,
            status: deployment.status.clone().unwrap_or_default(),
            created: false,
            doomed: Vec::new(),
            revision: None,
        }
    }

    /// Updates the annotations and revision of the new ReplicaSet, if it exists.
    fn update_new_set(&mut self) {
        let Some(new) = self.new else { return };
        let newest =
            self.old_sets().map(|i| revision::revision(&self.sets[i])).max().unwrap_or(0).saturating_add(1);
        let set = &mut self.sets[new];
        revision::annotate(set, self.deployment, newest);
        let min_ready = self.deployment.spec.min_ready_seconds;
        if set.spec.min_ready_seconds.unwrap_or(0) != min_ready.unwrap_or(0) {
            set.spec.min_ready_seconds = Some(min_ready.unwrap_or(0));
        }
        self.revision = Some(revision::revision(set));
        status::note_new_set(self.deployment, &mut self.status, refs::name(set), self.created, self.now);
    }

    /// Like `revise`, but first creates the new ReplicaSet if it is missing.
    fn revise_or_create(&mut self) {
        if self.new.is_none() {
            let mut set = revision::new_set(self.deployment);
            let total = rolling::total_size(&self.sets);
            let size = rolling::size_of_new(self.bounds, rolling::is_recreate(self.deployment), 0, total);
            set.spec.replicas = Some(size);
            revision::annotate_size(&mut set, self.bounds.desired, self.bounds.desired + self.bounds.surge);
            self.new = Some(self.sets.len());
            self.created = true;
            self.seen.push(set.clone());
            self.sets.push(set);
        }
        self.update_new_set();
    }

    fn roll(&mut self) {
        self.revise_or_create();
        let Some(new) = self.new else { return };
        let before = rolling::size(&self.sets[new]);
        let total = rolling::total_size(&self.sets);
        let size = rolling::size_of_new(self.bounds, false, before, total);
        if self.created || size != before {
            return self.resize(new, size);
        }
        let old: Vec<usize> = self.old_sets().collect();
        let old_sets: Vec<ReplicaSet> = old.iter().map(|i| self.sets[*i].clone()).collect();
        let shrunk = rolling::shrink_old(self.bounds, &self.sets[new], &old_sets);
        if !shrunk.is_empty() {
            return shrunk.into_iter().for_each(|(i, size)| self.resize(old[i], size));
        }
        self.clean_up_if_complete();
    }

    fn recreate(&mut self) {
        self.update_new_set();
        let active: Vec<usize> = self.old_sets().filter(|i| rolling::size(&self.sets[*i]) > 0).collect();
        if !active.is_empty() {
            return active.into_iter().for_each(|i| self.resize(i, 0));
        }
        let has_pods = |set: &ReplicaSet| {
            set.status.as_ref().is_some_and(|status| status.replicas > 0)
                || self.running.iter().any(|uid| uid == refs::uid(set))
        };
        if self.old_sets().any(|i| has_pods(&self.sets[i])) {
            return;
        }
        self.revise_or_create();
        if let Some(new) = self.new {
            self.resize(new, self.bounds.desired);
        }
        self.clean_up_if_complete();
    }

    fn scale(&mut self) {
        let replicas = self.status.replicas.unwrap_or(0);
        let recreate = rolling::is_recreate(self.deployment);
        for (i, size) in scaling::share(&self.sets, self.new, self.bounds, recreate, replicas) {
            self.resize(i, size);
        }
    }

    fn resize(&mut self, index: usize, size: i32) {
        let set = &mut self.sets[index];
        set.spec.replicas = Some(size);
        revision::annotate_size(set, self.bounds.desired, self.bounds.desired + self.bounds.surge);
    }

    fn clean_up_if_complete(&mut self) {
        if self.deployment.status.as_ref().is_some_and(|s| status::is_complete(self.deployment, s)) {
            self.clean_up();
        }
    }

    /// Marks the oldest revisions beyond the history limit for deletion, if they are fully scaled down.
    fn clean_up(&mut self) {
        let limit = self.deployment.spec.revision_history_limit;
        let Some(limit) = limit.filter(|l| *l != i32::MAX).and_then(|l| usize::try_from(l).ok()) else {
            return;
        };
        let mut old: Vec<usize> = self.old_sets().filter(|i| !refs::is_terminating(&self.sets[*i])).collect();
        old.sort_by_key(|i| revision::revision(&self.sets[*i]));
        let surplus = old.len().saturating_sub(limit);
        let settled = |set: &ReplicaSet| {
            let status = set.status.as_ref();
            rolling::size(set) == 0
                && status.is_none_or(|s| s.replicas == 0)
                && set.metadata.generation <= status.and_then(|s| s.observed_generation)
        };
        self.doomed = old.into_iter().take(surplus).filter(|i| settled(&self.sets[*i])).collect();
    }

    fn old_sets(&self) -> impl Iterator<Item = usize> + use<> {
        let new = self.new;
        (0..self.sets.len()).filter(move |i| Some(*i) != new)
    }

    fn finish(self, status: DeploymentStatus) -> Plan {
        let mut actions = Vec::new();
        for (i, (set, seen)) in self.sets.iter().zip(&self.seen).enumerate() {
            if self.created && Some(i) == self.new {
                actions.push(Action::Create(Box::new(set.clone())));
            } else if self.doomed.contains(&i) {
                actions.push(Action::Delete(Box::new(set.clone())));
            } else if set != seen {
                actions.push(Action::Change { set: Box::new(set.clone()), from: rolling::size(seen) });
            }
        }
        let noted = revision::number(self.deployment.metadata.annotations.as_ref(), revision::REVISION);
        if let Some(revision) = self.revision.filter(|r| *r > 0 && noted != Some(*r)) {
            actions.push(Action::Revise(revision));
        }
        let recheck = status::recheck(self.deployment, &status, self.now);
        Plan { actions, status, recheck }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn extreme_counts_in_a_status_do_not_overflow() {
        for (count, expected) in [(i32::MAX, Some(i32::MAX)), (i32::MIN, None)] {
            let object = |name: &str| {
                json!({"metadata": {"namespace": "ns", "name": name, "uid": name},
                    "spec": {"replicas": 2, "progressDeadlineSeconds": 1, "selector": {},
                        "template": {"metadata": {"labels": {"app": name}}}},
                    "status": {"replicas": count, "availableReplicas": count, "updatedReplicas": 1}})
            };
            let deployment: Deployment = serde_json::from_value(object("new")).unwrap();
            let sets = ["old", "new"].map(|name| serde_json::from_value(object(name)).unwrap()).to_vec();
            let observed =
                Observed { deployment: &deployment, sets, running: Vec::new(), now: Timestamp::UNIX_EPOCH };
            let status = plan(observed).status;
            assert_eq!((status.replicas, status.available_replicas), (expected, expected));
        }
    }

    #[test]
    fn the_hub_share_is_capped_by_the_spec() {
        // Each case is (local replicas annotation, `spec.replicas`, expected size of the new ReplicaSet).
        let rows = [("2", 6, 2), ("0", 6, 0), ("7", 6, 6), ("1000", 0, 0), ("-1", 6, 6), ("many", 6, 6)];
        for (share, replicas, expected) in rows {
            let labels = json!({"app": "web"});
            let deployment: Deployment = serde_json::from_value(json!({
                "metadata": {"namespace": "ns", "name": "web", "uid": "1",
                    "annotations": {client::placement::LOCAL_REPLICAS: share}},
                "spec": {"replicas": replicas, "selector": {"matchLabels": labels},
                    "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}},
                    "template": {"metadata": {"labels": labels}}},
            }))
            .unwrap();
            let (sets, running, now) = (Vec::new(), Vec::new(), Timestamp::UNIX_EPOCH);
            let actions = plan(Observed { deployment: &deployment, sets, running, now }).actions;
            let Some(Action::Create(set)) = actions.first() else { panic!("{share}: {actions:?}") };
            assert_eq!(rolling::size(set), expected, "{share} of {replicas}");
        }
    }

    #[test]
    fn recreate_waits_for_pods_that_only_the_old_status_shows() {
        let spec = json!({"selector": {}, "template": {}, "strategy": {"type": "Recreate"}});
        let deployment = json!({"metadata": {"name": "w".repeat(253)}, "spec": spec});
        let deployment: Deployment = serde_json::from_value(deployment).unwrap();
        let actions = |replicas: i32| {
            let old = json!({"spec": {"replicas": 0, "selector": {}}, "status": {"replicas": replicas}});
            let (sets, running) = (vec![serde_json::from_value(old).unwrap()], Vec::new());
            plan(Observed { deployment: &deployment, sets, running, now: Timestamp::UNIX_EPOCH }).actions
        };
        assert!(actions(1).is_empty());
        assert!(matches!(&actions(0)[0], Action::Create(set) if refs::name(&**set).len() == 253));
    }

    #[test]
    fn a_paused_deployment_keeps_its_history_for_a_pending_rollback() {
        for (annotations, deletes) in [(json!({}), true), (json!({revision::ROLLBACK_TO: "1"}), false)] {
            let spec = json!({"selector": {}, "template": {}, "paused": true, "replicas": 0, "revisionHistoryLimit": 0});
            let deployment = json!({"metadata": {"annotations": annotations}, "spec": spec});
            let deployment: Deployment = serde_json::from_value(deployment).unwrap();
            let old = json!({"spec": {"replicas": 0, "selector": {}}});
            let (sets, running) = (vec![serde_json::from_value(old).unwrap()], Vec::new());
            let plan = plan(Observed { deployment: &deployment, sets, running, now: Timestamp::UNIX_EPOCH });
            assert_eq!(plan.actions.iter().any(|action| matches!(action, Action::Delete(_))), deletes);
        }
    }
}
