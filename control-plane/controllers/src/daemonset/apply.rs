//! Applies a DaemonSet plan: revisions, pods and status.

use std::time::Duration;

use client::{Error, ObjectKey, clock, driver::After, refs};
use k8s_openapi::api::{
    apps::v1::{ControllerRevision, DaemonSet},
    core::v1::{
        Affinity, NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod as KubePod,
    },
};
use serde_json::json;

use super::{
    BY_DAEMON_NODE, Controller, daemon_node, plan,
    survey::{PlanInputs, Survey},
};
use crate::{
    claim::{self, Claimant},
    history,
    podcontrol::from_template,
    pods::{number, phase, recheck},
    writes::{if_found, unless_stale},
};

impl Controller {
    pub(super) async fn apply(&self, key: &ObjectKey, set: &DaemonSet) -> Result<After, Error> {
        let spec = &set.spec;
        let claimant = Claimant::new(set, &spec.selector);
        let collisions = set.status.as_ref().and_then(|status| status.collision_count);
        let history =
            history::sync(&self.client, &self.revisions, claimant, &spec.template, collisions).await?;
        let hash = history::hash(&history.newest).to_owned();
        // A finalizer can keep a deleted duplicate indefinitely.
        let mut older = history.older.iter().filter(|revision| !refs::is_terminating(&***revision));
        if let Some(duplicate) = older.find(|revision| history::records(revision, &spec.template)) {
            self.merge_revision(set, duplicate, &hash).await?;
            return Ok(After::Change);
        }
        let PlanInputs { nodes, pods, rest, live } = self.examine(key, set, &hash);
        let pods = Claimant::new(set, &spec.selector).claim_among(&self.client, pods).await?;
        let mut plan = plan::plan(set, &nodes, &pods, rest, &hash, clock::now());
        if history.collisions > 0 {
            plan.status.collision_count = Some(history.collisions);
        }
        let written = if set.status.as_ref() == Some(&plan.status) {
            Ok(())
        } else {
            let changed = DaemonSet { status: Some(plan.status.clone()), ..set.clone() };
            unless_stale(self.client.update_status(&changed).await)?
        };
        let backoff = self.release_ended(key, set, &mut plan);
        // A pod that cannot be deleted must not keep other nodes from getting theirs.
        let deleted = self.control.delete(set, &plan.delete).await;
        self.create(key, set, &mut plan.create, &hash).await?;
        deleted.and(written)?;
        // Unlike a StatefulSet's limit, this one includes the old revisions that still have pods.
        let in_use = history.older.iter().filter(|revision| live.contains(history::hash(revision))).count();
        let limit = spec.revision_history_limit.map(|limit| limit.saturating_sub(number(in_use)).max(0));
        history::prune(&self.client, &history, &live, limit).await?;
        let after = recheck(&pods, spec.min_ready_seconds.unwrap_or(0));
        Ok(match (after, backoff) {
            (After::Delay(delay), Some(backoff)) => After::Delay(delay.min(backoff)),
            (_, Some(backoff)) => After::Delay(backoff),
            (after, None) => after,
        })
    }

    async fn create(
        &self,
        key: &ObjectKey,
        set: &DaemonSet,
        nodes: &mut [String],
        hash: &str,
    ) -> Result<(), Error> {
        if let Some(survey) = self.surveys.lock().get(key) {
            survey.rotate(nodes);
        }
        let created = self.control.create(set, nodes.len(), &|at| new_pod(set, &nodes[at], hash)).await;
        if let Some(survey) = self.surveys.lock().get_mut(key) {
            survey.failed_creations += usize::from(created.is_err());
        }
        created.map(drop)
    }

    /// Adds the terminated pods that may be replaced now to the deletions. Returns the delay until the next.
    fn release_ended(&self, key: &ObjectKey, set: &DaemonSet, plan: &mut plan::Plan) -> Option<Duration> {
        let (mut waits, recorder) = (Vec::new(), &self.control.recorder);
        for pod in std::mem::take(&mut plan.ended) {
            let node = plan::node_of(&pod);
            let message = format!("Deleting terminated daemon pod {} on node {node}", refs::name(&*pod));
            if phase(&pod) == "Failed" {
                let wait =
                    self.surveys.lock().get_mut(key).and_then(|survey| survey.back_off(node, clock::now()));
                if let Some(wait) = wait {
                    waits.push(wait);
                    continue;
                }
                recorder.warning(set, "FailedDaemonPod", message);
            } else {
                recorder.normal(set, "SucceededDaemonPod", message);
            }
            plan.delete.push(pod);
        }
        waits.into_iter().min()
    }

    /// Moves the pods of a duplicate of the current revision to `hash`. The duplicate is deleted only once the
    /// cache shows no such pods, because they would then look outdated.
    async fn merge_revision(
        &self,
        set: &DaemonSet,
        duplicate: &ControllerRevision,
        hash: &str,
    ) -> Result<(), Error> {
        let mut pods = claim::owned(&self.pods, set);
        pods.retain(|pod| plan::hash_of(pod) == history::hash(duplicate) && plan::hash_of(pod) != hash);
        for pod in &pods {
            let patch = json!({"metadata": {"labels": {history::HASH_LABEL: hash}}});
            if_found(self.client.merge_if_unchanged(&**pod, patch).await)?;
        }
        if pods.is_empty() {
            if_found(self.client.delete_seen(duplicate).await)?;
        }
        Ok(())
    }

    /// Collects the nodes and pods needed for planning. The caches are read while holding the lock on the set
    /// of nodes to examine. A concurrent change is therefore not lost: its handler runs afterward and marks
    /// the node to be examined again.
    fn examine(&self, key: &ObjectKey, set: &DaemonSet, hash: &str) -> PlanInputs {
        let (uid, mut surveys) = (refs::uid(set), self.surveys.lock());
        let mut survey = surveys.remove(key).filter(|survey| survey.is_of(set, hash)).unwrap_or_else(|| {
            let (nodes, pods) = (self.nodes.list(), claim::owned(&self.pods, set));
            let names =
                nodes.iter().map(|node| refs::name(&**node)).chain(pods.iter().map(|pod| plan::node_of(pod)));
            Survey::new(set, hash, names.map(str::to_owned).collect())
        });
        let examined = survey.examine(set, clock::now(), |node| {
            (
                self.nodes.by_name(node),
                self.pods.by_index(BY_DAEMON_NODE, &daemon_node(&key.namespace, uid, node)),
            )
        });
        surveys.insert(key.clone(), survey);
        examined
    }
}

/// Builds a pod that is pinned to the node by node affinity.
fn new_pod(set: &DaemonSet, node: &str, hash: &str) -> KubePod {
    let template = set.spec.template.clone();
    let mut pod = from_template(set, &template);
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.insert(history::HASH_LABEL.to_owned(), hash.to_owned());
    if let Some(generation) = plan::template_generation(set) {
        labels.insert(plan::GENERATION_LABEL.to_owned(), generation.clone());
    }
    let spec = pod.spec.get_or_insert_default();
    spec.tolerations = Some(plan::tolerations(set));
    let affinity: &mut Affinity = spec.affinity.get_or_insert_default();
    let node_affinity: &mut NodeAffinity = affinity.node_affinity.get_or_insert_default();
    let field = NodeSelectorRequirement {
        key: "metadata.name".to_owned(),
        operator: "In".to_owned(),
        values: Some(vec![node.to_owned()]),
    };
    let term = NodeSelectorTerm { match_expressions: None, match_fields: Some(vec![field]) };
    node_affinity.required_during_scheduling_ignored_during_execution =
        Some(NodeSelector { node_selector_terms: vec![term] });
    pod
}
