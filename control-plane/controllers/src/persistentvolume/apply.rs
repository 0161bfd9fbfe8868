//! Applies PV and PVC plans. Every write is conditional on the observed version of its object.

use api::quantity::Quantity;
use client::{
    Error, Object, ObjectKey, refs,
    volumes::{
        BIND_COMPLETED, BOUND_BY_CONTROLLER, PRE_RESIZE_CAPACITY, PROVISIONER, annotation, is_bound_to,
    },
};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde_json::{Value, json};

use super::{
    Controller, Item,
    plan::{self, ClaimStep, PlannedEvent, Reclaim, VolumeStep, World},
};
use crate::{
    storage::{claim_key, volume_of},
    writes::merge_status,
};

/// The annotations that request dynamic provisioning. The second is for older provisioners.
const PROVISIONER_ANNOTATIONS: [&str; 2] = [PROVISIONER, "volume.beta.kubernetes.io/storage-provisioner"];

impl Controller {
    pub(super) async fn apply_claim(
        &self,
        key: &ObjectKey,
        claim: &PersistentVolumeClaim,
    ) -> Result<(), Error> {
        let (volumes, classes) = (self.volumes.list(), self.classes.list());
        let world = World { volumes: &volumes, classes: &classes, waiting: self.waiting_for(key) };
        match plan::next(claim, &world) {
            ClaimStep::Bind(volume) => self.bind(&volume, claim).await,
            ClaimStep::Classify(class) => {
                let changed = self
                    .client
                    .merge_if_unchanged(claim, json!({"spec": {"storageClassName": class}}))
                    .await?;
                self.note_claim(&changed);
                Ok(())
            }
            ClaimStep::Provision(provisioner) => self.request_provisioning(claim, &provisioner).await,
            ClaimStep::Pending(planned_event) => {
                if let Some(planned_event) = planned_event {
                    self.report(claim, &planned_event);
                }
                self.put_claim_status(claim, "Pending", None).await.map(|_| ())
            }
            ClaimStep::Lost(planned_event) => {
                if phase_of_claim(claim) != "Lost" {
                    self.put_claim_status(claim, "Lost", None).await?;
                    self.report(claim, &planned_event);
                }
                Ok(())
            }
        }
    }

    /// Binds the volume and the claim. The volume's `claimRef` is written first, because only one of several
    /// competing claims can succeed in that write.
    async fn bind(&self, volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Result<(), Error> {
        let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        let is_named = reference.is_some_and(|reference| reference.uid.as_deref() == Some(refs::uid(claim)));
        let mut volume = volume.clone();
        if !is_named {
            let mut patch = json!({"spec": {"claimRef": refs::object_reference(claim)}});
            if !is_bound_to(&volume, claim) {
                patch["metadata"] = json!({"annotations": {BOUND_BY_CONTROLLER: "yes"}});
            }
            volume = self.client.merge_if_unchanged(&volume, patch).await?;
            self.note_volume(&volume);
            // The claim would look misbound or unbound until the cached volume shows this write.
            self.written_volumes.note(&ObjectKey::of(&claim.metadata), refs::revision(&volume.metadata));
        }
        let volume = self.put_phase(&volume, "Bound", "").await?;
        let is_naming = volume_of(claim) == Some(refs::name(&volume));
        let mut claim = claim.clone();
        if !is_naming || annotation(&claim.metadata, BIND_COMPLETED).is_none() {
            let mut patch = json!({"metadata": {"annotations": {BIND_COMPLETED: "yes"}}});
            if !is_naming {
                patch["spec"] = json!({"volumeName": refs::name(&volume)});
                patch["metadata"]["annotations"][BOUND_BY_CONTROLLER] = json!("yes");
            }
            claim = self.client.merge_if_unchanged(&claim, patch).await?;
            self.note_claim(&claim);
        }
        self.put_claim_status(&claim, "Bound", Some(&volume)).await.map(|_| ())
    }

    async fn request_provisioning(
        &self,
        claim: &PersistentVolumeClaim,
        provisioner: &str,
    ) -> Result<(), Error> {
        if PROVISIONER_ANNOTATIONS.iter().any(|key| annotation(&claim.metadata, key) != Some(provisioner)) {
            let annotations =
                json!({PROVISIONER_ANNOTATIONS[0]: provisioner, PROVISIONER_ANNOTATIONS[1]: provisioner});
            let changed = self
                .client
                .merge_if_unchanged(claim, json!({"metadata": {"annotations": annotations}}))
                .await?;
            self.note_claim(&changed);
        }
        let message = format!(
            "Waiting for a volume to be created either by the external provisioner '{provisioner}' or manually by the \
             system administrator. If volume creation is delayed, please verify that the provisioner is running and \
             correctly registered."
        );
        self.recorder.normal(claim, "ExternalProvisioning", message);
        Ok(())
    }

    /// Updates the claim's status if it has changed.
    async fn put_claim_status(
        &self,
        claim: &PersistentVolumeClaim,
        phase: &str,
        volume: Option<&PersistentVolume>,
    ) -> Result<(), Error> {
        let spec = volume.and_then(|volume| volume.spec.as_ref());
        let mut wanted = json!({
            "phase": phase,
            "accessModes": spec.and_then(|spec| spec.access_modes.as_ref()),
        });
        // Set the capacity only on a phase change. During expansion, it is updated after the node finishes
        // resizing.
        if volume.is_none() || phase_of_claim(claim) != phase {
            wanted["capacity"] = json!(spec.and_then(|spec| spec.capacity.as_ref()));
            // The node has not expanded the volume yet.
            let before = volume.and_then(|volume| annotation(&volume.metadata, PRE_RESIZE_CAPACITY));
            if let Some(before) = before.filter(|size| size.parse::<Quantity>().is_ok()) {
                wanted["capacity"] = json!({"storage": before});
            }
            // After the first binding, this field belongs to the resizer.
            if phase_of_claim(claim) != "Lost" {
                wanted["currentVolumeAttributesClassName"] =
                    json!(spec.and_then(|spec| spec.volume_attributes_class_name.as_ref()));
            }
        }
        let present = serde_json::to_value(&claim.status).unwrap_or_default();
        let is_there = |(key, value): (&String, &Value)| present.get(key).unwrap_or(&Value::Null) == value;
        if wanted.as_object().is_some_and(|wanted| wanted.iter().all(is_there)) {
            return Ok(());
        }
        let changed = merge_status(&self.client, claim, wanted).await?;
        self.note_claim(&changed);
        Ok(())
    }

    pub(super) async fn apply_volume(&self, key: &ObjectKey, volume: &PersistentVolume) -> Result<(), Error> {
        let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        let claim_key = claim_key(volume);
        let uid = reference.and_then(|reference| reference.uid.clone());
        let mut claim = claim_key.as_ref().and_then(|key| self.claims.get(key)).map(|claim| (*claim).clone());
        if let (Some(key), Some(uid)) = (&claim_key, uid.filter(|uid| !uid.is_empty()))
            && claim.as_ref().is_none_or(|claim| refs::uid(claim) != uid)
        {
            // The cache may be stale, so confirm with the API server that the claim is gone before releasing
            // its volume.
            claim =
                self.client.namespaced::<PersistentVolumeClaim>(&key.namespace).get_opt(&key.name).await?;
        }
        match plan::next_of_volume(volume, claim.as_ref()) {
            VolumeStep::Phase(phase) => self.put_phase(volume, phase, "").await.map(|_| ()),
            VolumeStep::Wake => {
                claim_key.into_iter().for_each(|key| self.queue.add(Item::Claim(key)));
                Ok(())
            }
            VolumeStep::Mismatched => {
                let why = "due to incompatible volumeMode.";
                if let Some(claim) = &claim {
                    let of_volume = format!(
                        "Cannot bind PersistentVolume to requested PersistentVolumeClaim {:?} {why}",
                        refs::name(claim)
                    );
                    self.recorder.warning(volume, "VolumeMismatch", of_volume);
                    let of_claim = format!(
                        "Cannot bind PersistentVolume {:?} to requested PersistentVolumeClaim {why}",
                        key.name
                    );
                    self.recorder.warning(claim, "VolumeMismatch", of_claim);
                }
                Ok(())
            }
            VolumeStep::Unbind => self.unbind(volume).await,
            VolumeStep::Release(reclaim) => self.release(volume, reclaim).await,
        }
    }

    async fn release(&self, volume: &PersistentVolume, reclaim: Reclaim) -> Result<(), Error> {
        if phase_of_volume(volume) == "Failed" {
            return Ok(());
        }
        let volume = self.put_phase(volume, "Released", "").await?;
        if let Reclaim::Fail(planned_event) = reclaim {
            self.put_phase(&volume, "Failed", &planned_event.message).await?;
            self.report(&volume, &planned_event);
        }
        Ok(())
    }

    async fn unbind(&self, volume: &PersistentVolume) -> Result<(), Error> {
        // A volume pre-bound by a user stays reserved.
        let patch = match annotation(&volume.metadata, BOUND_BY_CONTROLLER) {
            Some(_) => {
                json!({"spec": {"claimRef": null}, "metadata": {"annotations": {BOUND_BY_CONTROLLER: null}}})
            }
            None => json!({"spec": {"claimRef": {"uid": null}}}),
        };
        let volume = self.client.merge_if_unchanged(volume, patch).await?;
        self.note_volume(&volume);
        self.put_phase(&volume, "Available", "").await.map(|_| ())
    }

    async fn put_phase(
        &self,
        volume: &PersistentVolume,
        phase: &str,
        message: &str,
    ) -> Result<PersistentVolume, Error> {
        if phase_of_volume(volume) == phase {
            return Ok(volume.clone());
        }
        let message = Some(message).filter(|message| !message.is_empty());
        let changed = merge_status(&self.client, volume, json!({"phase": phase, "message": message})).await?;
        self.note_volume(&changed);
        Ok(changed)
    }

    fn report<K: Object>(&self, about: &K, planned_event: &PlannedEvent) {
        self.recorder.event(
            &refs::object_reference(about),
            planned_event.kind,
            planned_event.reason,
            &planned_event.message,
        );
    }

    fn note_claim(&self, claim: &PersistentVolumeClaim) {
        self.written_claims.note(&ObjectKey::of(&claim.metadata), refs::revision(&claim.metadata));
    }

    fn note_volume(&self, volume: &PersistentVolume) {
        self.written_volumes.note(&ObjectKey::of(&volume.metadata), refs::revision(&volume.metadata));
    }
}

fn phase_of_claim(claim: &PersistentVolumeClaim) -> &str {
    claim.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or("")
}

fn phase_of_volume(volume: &PersistentVolume) -> &str {
    volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or("")
}
