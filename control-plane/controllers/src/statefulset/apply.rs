//! Applies a StatefulSet plan: revisions, claims, pods, status and events.

use std::{collections::BTreeSet, sync::Arc};

use client::{Error, ObjectKey, clock, driver::After, refs};
use k8s_openapi::api::{
    apps::v1::{ControllerRevision, StatefulSet, StatefulSetStatus},
    core::v1::{PersistentVolumeClaim, PodTemplateSpec},
};
use serde_json::json;

use super::{
    Controller,
    claims::{self, Owners},
    plan, pod,
};
use crate::{
    claim::Claimant,
    history, limits,
    podcontrol::error_message,
    pods::{self, Pod},
    writes::{if_found, unless_stale},
};

impl Controller {
    pub(super) async fn apply(&self, set: &StatefulSet, all: &[Arc<Pod>]) -> Result<After, Error> {
        let spec = &set.spec;
        // As upstream, a StatefulSet adopts revisions but never releases them.
        let is_transferable =
            |revision: &ControllerRevision| refs::controller_of(&revision.metadata).is_none();
        let claimant = Claimant { is_transferable, ..Claimant::new(set, &spec.selector) };
        let collisions = set.status.as_ref().and_then(|status| status.collision_count);
        let history =
            history::sync(&self.client, &self.revisions, claimant, &spec.template, collisions).await?;
        let mut known = set.clone();
        let status = known.status.get_or_insert_default();
        status.collision_count = Some(history.collisions);
        // Pods cannot be created from a revision that no longer exists.
        status.current_revision.take_if(|name| history.find(name).is_none());
        let plan = plan::plan(&known, all, refs::name(&*history.newest), clock::now());
        let written = unless_stale(self.write_status(set, &plan.status).await)?;
        let applied = self.apply_pods(set, all, &plan, &history).await;
        let label = |p: &Arc<Pod>| p.labels()?.get(history::HASH_LABEL).cloned();
        let mut live: BTreeSet<String> = all.iter().filter_map(label).collect();
        live.extend(plan.status.current_revision.clone());
        history::prune(&self.client, &history, &live, spec.revision_history_limit).await?;
        written.and(applied)
    }

    async fn apply_pods(
        &self,
        set: &StatefulSet,
        all: &[Arc<Pod>],
        plan: &plan::Plan,
        history: &history::History,
    ) -> Result<After, Error> {
        // Update claim owners first, because a pod's claims may have to be deleted with it. A failure must not
        // keep other pods from being replaced.
        let mut outcome = Ok(());
        for pod in all {
            let mut step = self.claim_owners(set, pod).await;
            if step.is_ok() && pods::is_terminal(pod) && plan.delete.iter().any(|p| Arc::ptr_eq(p, pod)) {
                step = self.delete(set, pod).await;
            }
            outcome = outcome.and(step);
        }
        let mut after = pods::recheck(all, set.spec.min_ready_seconds.unwrap_or(0));
        let mut failed_batch = None::<u32>;
        for (ordinal, revision) in &plan.create {
            let batch = plan::batch(set, *ordinal);
            if failed_batch.is_some_and(|failed| failed < batch) {
                break;
            }
            if self.has_stale_claim(set, *ordinal) {
                after = After::Delay(limits::STALE_CLAIM_RECHECK);
                continue;
            }
            let recorded = history.find(revision).and_then(|found| history::template(found));
            let template = recorded.unwrap_or_else(|| set.spec.template.clone());
            if let Err(error) = self.create(set, &template, *ordinal, revision).await {
                (outcome, failed_batch) = (Err(error), Some(batch));
            }
        }
        outcome?;
        // This comes after the creations, so that no pod is stopped while a missing one cannot be created.
        for doomed in plan.delete.iter().filter(|pod| !pods::is_terminal(pod)) {
            self.delete(set, doomed).await?;
        }
        for pod in all.iter().filter(|pod| !plan.delete.iter().any(|doomed| Arc::ptr_eq(doomed, pod))) {
            if let Some(patch) = pod::identity_patch(set, pod) {
                let updated = if_found(self.client.merge_if_unchanged(&**pod, patch).await);
                self.report(set, "Update", pod, updated.as_ref().err());
                updated?;
            }
        }
        Ok(after)
    }

    /// Returns whether a claim of this ordinal awaits garbage collection after a scale-down.
    fn has_stale_claim(&self, set: &StatefulSet, ordinal: i32) -> bool {
        let name = format!("{}-{ordinal}", refs::name(set));
        let find = |claim: String| self.claims.find(refs::namespace(set), &claim);
        pod::claim_names(set, ordinal).filter_map(find).any(|claim| claims::is_stale(set, &name, &claim))
    }

    /// Keeps the counts of a terminating StatefulSet current.
    pub(super) async fn apply_terminating(
        &self,
        set: &StatefulSet,
        all: &[Arc<Pod>],
    ) -> Result<After, Error> {
        if let Some(update) = set.status.as_ref().and_then(|status| status.update_revision.as_ref()) {
            self.write_status(set, &plan::plan(set, all, update, clock::now()).status).await?;
        }
        Ok(After::Change)
    }

    async fn write_status(&self, set: &StatefulSet, status: &StatefulSetStatus) -> Result<(), Error> {
        if set.status.as_ref() != Some(status) {
            self.client.update_status(&StatefulSet { status: Some(status.clone()), ..set.clone() }).await?;
        }
        Ok(())
    }

    async fn create(
        &self,
        set: &StatefulSet,
        template: &PodTemplateSpec,
        ordinal: i32,
        revision: &str,
    ) -> Result<(), Error> {
        let wanted = pod::pod(set, template, ordinal, revision);
        let (name, owner) = (refs::name(&wanted), refs::name(set));
        self.create_claims(set, ordinal, name).await?;
        match self.client.create(&wanted).await {
            Ok(created) => {
                self.expectations.created(&ObjectKey::of(&set.metadata), std::iter::once(&created));
                let message = format!("Create Pod {name} in StatefulSet {owner} successful");
                self.recorder.normal(set, "SuccessfulCreate", message);
                Ok(())
            }
            Err(error) => {
                if !error.is_namespace_terminating() && !error.is_already_exists() {
                    let message = format!(
                        "Create Pod {name} in StatefulSet {owner} failed error: {}",
                        error_message(&error)
                    );
                    self.recorder.warning(set, "FailedCreate", message);
                }
                Err(error)
            }
        }
    }

    /// Creates a pod's missing claims. Tries all of them, then returns the first error. An old claim that
    /// awaits deletion is an error.
    async fn create_claims(&self, set: &StatefulSet, ordinal: i32, pod: &str) -> Result<(), Error> {
        let mut outcome = Ok(());
        for template in pod::templates(set) {
            let claim = pod::claim(set, ordinal, template);
            let (name, owner) = (refs::name(&claim), refs::name(set));
            if let Some(found) = self.claims.find(refs::namespace(&claim), name) {
                if refs::is_terminating(&*found) {
                    let message = format!(
                        "Create Pod {pod} in StatefulSet {owner} failed error: pvc {name} is being deleted"
                    );
                    self.recorder.warning(set, "FailedCreate", message);
                    outcome =
                        outcome.and(Err(Error::internal("wait for claim", name, "it is being deleted")));
                }
                continue;
            }
            match self.client.create::<PersistentVolumeClaim>(&claim).await {
                Ok(_) => {
                    let message = format!("Create Claim {name} Pod {pod} in StatefulSet {owner} success");
                    self.recorder.normal(set, "SuccessfulCreate", message);
                }
                Err(error) if error.is_already_exists() => {}
                Err(error) => {
                    let message = format!(
                        "Create Claim {name} for Pod {pod} in StatefulSet {owner} failed error: {}",
                        error_message(&error)
                    );
                    self.recorder.warning(set, "FailedCreate", message);
                    outcome = outcome.and(Err(error));
                }
            }
        }
        outcome
    }

    /// Sets the owners of a pod's claims according to the retention policy, and creates missing claims for a
    /// pending pod.
    async fn claim_owners(&self, set: &StatefulSet, pod: &Pod) -> Result<(), Error> {
        let Some(ordinal) = plan::ordinal(refs::name(set), refs::name(pod)) else { return Ok(()) };
        // Do not create claims for pods that a scale-down is removing. Such a pod's claim may be terminating,
        // and its deletion cannot complete until the pod is gone.
        let is_wanted = plan::is_wanted(set, refs::name(pod)) && !refs::is_terminating(pod);
        if is_wanted && pods::phase(pod) == "Pending" {
            self.create_claims(set, ordinal, refs::name(pod)).await?;
        }
        for name in pod::claim_names(set, ordinal) {
            let Some(claim) = self.claims.find(refs::namespace(set), &name) else { continue };
            let owners = match claims::owners(set, pod, &claim) {
                Owners::Keep => continue,
                Owners::Change(owners) => Some(owners),
                Owners::Foreign(owners) => {
                    let message = format!(
                        "PersistentVolumeClaim {name} has a conflicting OwnerReference that acts as a manging controller, the retention policy is ignored for this claim"
                    );
                    self.recorder.warning(set, "ConflictingController", message);
                    owners
                }
            };
            if let Some(owners) = owners {
                let patch = json!({"metadata": {"ownerReferences": owners}});
                if let Some(written) = if_found(self.client.merge_if_unchanged(&*claim, patch).await)? {
                    self.owners_written
                        .note(&ObjectKey::of(&set.metadata), refs::revision(&written.metadata));
                }
            }
        }
        Ok(())
    }

    async fn delete(&self, set: &StatefulSet, doomed: &Pod) -> Result<(), Error> {
        let deleted = if_found(self.client.delete_seen(doomed).await);
        self.report(set, "Delete", doomed, deleted.as_ref().err());
        if deleted?.is_some() {
            self.expectations.deleted(&ObjectKey::of(&set.metadata), std::iter::once(doomed));
        }
        Ok(())
    }

    /// Records the outcome of a pod's update or deletion.
    fn report(&self, set: &StatefulSet, verb: &str, pod: &Pod, error: Option<&Error>) {
        let action = format!("{verb} Pod {} in StatefulSet {}", refs::name(pod), refs::name(set));
        if let Some(error) = error {
            let message = format!("{action} failed error: {}", error_message(error));
            self.recorder.warning(set, &format!("Failed{verb}"), message);
        } else {
            self.recorder.normal(set, &format!("Successful{verb}"), format!("{action} successful"));
        }
    }
}
