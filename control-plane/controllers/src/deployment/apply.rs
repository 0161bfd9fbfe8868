//! Applies a Deployment plan: writes ReplicaSets, the revision and the status, and records events.

use client::{Client, Error, ObjectKey, clock, driver::After, refs};
use k8s_openapi::api::apps::v1::{Deployment, DeploymentStatus, ReplicaSet};
use serde_json::json;

use super::{
    Controller,
    plan::{Action, Plan},
    revision, rollback, rolling, status,
};
use crate::{podcontrol::error_message, writes::if_found};

impl Controller {
    pub(super) async fn apply(&self, deployment: &Deployment, plan: Plan) -> Result<After, Error> {
        for action in &plan.actions {
            match action {
                Action::Create(set) => {
                    if self.is_deleted(deployment).await? {
                        return Ok(After::Change);
                    }
                    self.create(deployment, set).await?;
                }
                Action::Change { set, from } => self.change(deployment, set, *from).await?,
                Action::Delete(set) => if_found(self.client.delete_seen(&**set).await).map(drop)?,
                Action::Revise(revision) => self.set_revision(deployment, *revision).await?,
            }
        }
        let is_revised = plan.actions.iter().any(|action| matches!(action, Action::Revise(_)));
        write_status(&self.client, deployment, plan.status, is_revised).await?;
        Ok(plan.recheck.map_or(After::Change, After::Delay))
    }

    /// Updates the stored Deployment, because the cache may lag and does not keep every field.
    pub(super) async fn roll_back(&self, cached: &Deployment, sets: &[ReplicaSet]) -> Result<After, Error> {
        let deployments = self.client.namespaced::<Deployment>(refs::namespace(cached));
        let mut live = deployments.get(refs::name(cached)).await?;
        if let Some(wanted) = rollback::requested(&live).filter(|_| refs::uid(&live) == refs::uid(cached)) {
            let (kind, reason, message) = rollback::roll_back(&mut live, sets, wanted);
            self.client.update(&live).await?;
            self.recorder.event(&refs::object_reference(&live), kind, reason, &message);
        }
        Ok(After::Change)
    }

    /// Asks the server. While the cache lags, the garbage collector would delete each new ReplicaSet, and each
    /// deletion would cause another creation.
    async fn is_deleted(&self, cached: &Deployment) -> Result<bool, Error> {
        let deployments = self.client.namespaced::<Deployment>(refs::namespace(cached));
        let live = deployments.get_opt(refs::name(cached)).await?;
        Ok(live.is_none_or(|live| refs::uid(&live) != refs::uid(cached) || refs::is_terminating(&live)))
    }

    async fn create(&self, deployment: &Deployment, set: &ReplicaSet) -> Result<(), Error> {
        let error = match self.client.create(set).await {
            Ok(created) => {
                self.await_cached(deployment, &created);
                if rolling::size(&created) > 0 {
                    self.report_scaling(deployment, &created, 0);
                }
                return Ok(());
            }
            Err(error) => error,
        };
        if error.is_already_exists() {
            return self.settle_collision(deployment, set, error).await;
        }
        if !error.is_namespace_terminating() {
            let message =
                format!("Failed to create new replica set {:?}: {}", refs::name(set), error_message(&error));
            self.recorder.warning(deployment, "ReplicaSetCreateError", message.clone());
            let status = status::of_failed_creation(deployment, message, clock::now());
            write_status(&self.client, deployment, status, false).await?;
        }
        Err(error)
    }

    /// Handles the case where a new ReplicaSet's name is already taken, either by an earlier attempt to
    /// create it or by another template with the same hash.
    async fn settle_collision(
        &self,
        deployment: &Deployment,
        set: &ReplicaSet,
        error: Error,
    ) -> Result<(), Error> {
        let found = self.client.namespaced::<ReplicaSet>(refs::namespace(set)).get(refs::name(set)).await?;
        let ours = refs::is_controlled_by(&found.metadata, refs::uid(deployment));
        if ours && revision::has_template(&found, &deployment.spec.template) {
            // The next reconcile continues once the cache has the ReplicaSet.
            self.await_cached(deployment, &found);
            return Ok(());
        }
        let mut status = deployment.status.clone().unwrap_or_default();
        status.collision_count = Some(status.collision_count.unwrap_or(0).saturating_add(1));
        write_status(&self.client, deployment, status, false).await?;
        Err(error)
    }

    async fn change(&self, deployment: &Deployment, set: &ReplicaSet, from: i32) -> Result<(), Error> {
        let patch = json!({
            "metadata": {"annotations": set.metadata.annotations},
            "spec": {"replicas": rolling::size(set), "minReadySeconds": set.spec.min_ready_seconds},
        });
        let changed = self.client.merge_if_unchanged(set, patch).await?;
        self.await_cached(deployment, &changed);
        if rolling::size(set) != from {
            self.report_scaling(deployment, set, from);
        }
        Ok(())
    }

    fn await_cached(&self, deployment: &Deployment, set: &ReplicaSet) {
        self.expectations.created(&ObjectKey::of(&deployment.metadata), std::iter::once(set));
    }

    fn report_scaling(&self, deployment: &Deployment, set: &ReplicaSet, from: i32) {
        let to = rolling::size(set);
        let direction = if to > from { "up" } else { "down" };
        let message = format!("Scaled {direction} replica set {} from {from} to {to}", refs::name(set));
        self.recorder.normal(deployment, "ScalingReplicaSet", message);
    }

    /// Writes through the status subresource, so that the annotation does not increment the generation.
    async fn set_revision(&self, deployment: &Deployment, revision: i64) -> Result<(), Error> {
        let patch = json!({"metadata": {
            "uid": refs::uid(deployment),
            "annotations": {revision::REVISION: revision.to_string()},
        }});
        self.client.send_merge(deployment, "status", &patch).await
    }
}

/// Writes the status. Conditions derive from their previous values, so the write fails if `deployment` is
/// stale, unless writing the revision annotation has just changed the resource version.
async fn write_status(
    client: &Client,
    deployment: &Deployment,
    status: DeploymentStatus,
    is_revised: bool,
) -> Result<(), Error> {
    if deployment.status.as_ref() == Some(&status) {
        return Ok(());
    }
    // For a Deployment placed in a cluster set, the hub cluster writes the status, aggregated across all
    // clusters.
    if client::placement::local_replicas(deployment).is_some() {
        if deployment.status.as_ref().and_then(|old| old.collision_count) != status.collision_count {
            let patch = json!({"metadata": {"uid": refs::uid(deployment)}, "status": {"collisionCount": status.collision_count}});
            client.send_merge(deployment, "status", &patch).await?;
        }
        return Ok(());
    }
    // Unset fields are sent as null, because a merge patch keeps omitted fields.
    let mut patch = json!({"metadata": {"uid": refs::uid(deployment)}, "status": {
        "observedGeneration": status.observed_generation,
        "replicas": status.replicas,
        "updatedReplicas": status.updated_replicas,
        "readyReplicas": status.ready_replicas,
        "availableReplicas": status.available_replicas,
        "unavailableReplicas": status.unavailable_replicas,
        "terminatingReplicas": status.terminating_replicas,
        "collisionCount": status.collision_count,
        "conditions": status.conditions,
    }});
    if !is_revised {
        patch["metadata"]["resourceVersion"] = json!(deployment.metadata.resource_version);
    }
    client.send_merge(deployment, "status", &patch).await
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use client::fake;

    use super::*;

    #[tokio::test]
    async fn a_status_from_a_stale_deployment_is_not_written() {
        let client = Client::new(Arc::new(fake::Objects::new()));
        let namespace: k8s_openapi::api::core::v1::Namespace =
            serde_json::from_value(json!({"metadata": {"name": "ns"}})).unwrap();
        client.create(&namespace).await.unwrap();
        let web =
            json!({"metadata": {"namespace": "ns", "name": "web"}, "spec": {"selector": {}, "template": {}}});
        let seen: Deployment = client.create(&serde_json::from_value(web).unwrap()).await.unwrap();
        let status = |replicas| DeploymentStatus { replicas: Some(replicas), ..DeploymentStatus::default() };
        write_status(&client, &seen, status(1), false).await.unwrap();
        assert!(write_status(&client, &seen, status(2), false).await.unwrap_err().is_conflict());
    }
}
