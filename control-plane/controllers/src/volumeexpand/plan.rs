//! Decides the next step in expanding a claim. Performs no I/O.

use api::quantity::Quantity;
use client::{
    local_volumes, refs,
    volumes::{self, PRE_RESIZE_CAPACITY, PROVISIONED_BY, annotation},
};
use k8s_openapi::{
    api::core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition},
    apimachinery::pkg::apis::meta::v1::Time,
};

/// The PV has been expanded, and the resize on the node is pending.
pub(super) const NODE_PENDING: &str = "NodeResizePending";
const PENDING: &str = "FileSystemResizePending";
/// The conditions to remove when an expansion completes.
const OF_GROWTH: [&str; 4] = [PENDING, "Resizing", "ControllerResizeError", "NodeResizeError"];

#[derive(Debug, PartialEq)]
pub(super) enum Step {
    Nothing,
    /// Wait for an external resizer, and record an event.
    Wait,
    /// Expand the volume to this size.
    Grow(String),
    /// Update the claim's capacity if the node has finished resizing.
    Finish,
    /// Remove the volume's pre-resize capacity annotation, because the expansion is complete.
    Forget,
}

/// Returns the next step for a claim and the volume that it references.
pub(super) fn next(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Step {
    let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    let status = claim.status.clone().unwrap_or_default();
    if reference.and_then(|reference| reference.uid.as_deref()) != Some(refs::uid(claim))
        || status.phase.as_deref() != Some("Bound")
    {
        return Step::Nothing;
    }
    let (requested, has, offers) = (volumes::requested(claim), size(claim), volumes::capacity(volume));
    if !is_local(volume) {
        return if requested > has { Step::Wait } else { Step::Nothing };
    }
    let is_remembered = annotation(&volume.metadata, PRE_RESIZE_CAPACITY).is_some();
    let pending = status.allocated_resource_statuses.as_ref().and_then(|all| all.get("storage"));
    match (has >= requested && has >= offers, is_remembered) {
        (true, true) => Step::Forget,
        (true, false) => Step::Nothing,
        (false, _) if offers >= requested && pending.is_some() => Step::Finish,
        // A volume never shrinks, even if the request is lowered during expansion.
        (false, _) if offers > requested => Step::Grow(offers.to_string()),
        (false, _) => Step::Grow(volumes::requested_text(claim).to_owned()),
    }
}

/// Returns whether the built-in provisioner created the volume.
pub(super) fn is_local(volume: &PersistentVolume) -> bool {
    annotation(&volume.metadata, PROVISIONED_BY) == Some(local_volumes::PROVISIONER)
}

/// Returns whether an update raised the claim's request or its capacity.
pub(super) fn has_grown(old: &PersistentVolumeClaim, new: &PersistentVolumeClaim) -> bool {
    volumes::requested(new) > volumes::requested(old) || size(new) > size(old)
}

/// Returns the claim's `status.capacity`.
fn size(claim: &PersistentVolumeClaim) -> Quantity {
    size_text(claim).parse().unwrap_or_default()
}

pub(super) fn size_text(claim: &PersistentVolumeClaim) -> String {
    let capacity = claim.status.as_ref().and_then(|status| status.capacity.as_ref());
    capacity.and_then(|all| all.get("storage")).map_or_else(|| "0".to_owned(), |size| size.0.clone())
}

/// Returns the claim's conditions after a completed expansion.
pub(super) fn conditions_after_resize(claim: &PersistentVolumeClaim) -> Vec<PersistentVolumeClaimCondition> {
    let all = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
    all.filter(|condition| !OF_GROWTH.contains(&condition.type_.as_str())).cloned().collect()
}

/// Returns the claim's conditions while the resize on the node is pending.
pub(super) fn pending(claim: &PersistentVolumeClaim, now: Time) -> Vec<PersistentVolumeClaimCondition> {
    let mut all = claim.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    if !all.iter().any(|condition| condition.type_ == PENDING && condition.status == "True") {
        all.retain(|condition| condition.type_ != PENDING);
        all.push(PersistentVolumeClaimCondition {
            type_: PENDING.to_owned(),
            status: "True".to_owned(),
            last_transition_time: Some(now),
            message: Some("Waiting for the node to finish file system resize of volume.".to_owned()),
            ..PersistentVolumeClaimCondition::default()
        });
    }
    all
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn expansion_proceeds_step_by_step() {
        let local = json!({PROVISIONED_BY: local_volumes::PROVISIONER});
        let remembered = json!({PROVISIONED_BY: local_volumes::PROVISIONER, PRE_RESIZE_CAPACITY: "1Gi"});
        let check = |requested: &str,
                     has: &str,
                     offers: &str,
                     annotations: &Value,
                     status: &str,
                     expect: Step| {
            let statuses = if status.is_empty() { json!({}) } else { json!({"storage": status}) };
            let claim = json!({"metadata": {"name": "c", "namespace": "ns", "uid": "u"},
                "spec": {"volumeName": "v", "resources": {"requests": {"storage": requested}}},
                "status": {"phase": "Bound", "capacity": {"storage": has}, "allocatedResourceStatuses": statuses}});
            let volume = json!({"metadata": {"name": "v", "annotations": annotations}, "spec": {
                "capacity": {"storage": offers}, "claimRef": {"name": "c", "namespace": "ns", "uid": "u"}}});
            let (claim, volume) =
                (serde_json::from_value(claim).unwrap(), serde_json::from_value(volume).unwrap());
            assert_eq!(next(&claim, &volume), expect, "{requested} {has} {offers} {annotations} {status:?}");
        };
        check("1Gi", "1Gi", "1Gi", &local, "", Step::Nothing);
        check("2Gi", "1Gi", "1Gi", &local, "", Step::Grow("2Gi".to_owned()));
        check("2Gi", "1Gi", "2Gi", &remembered, "", Step::Grow("2Gi".to_owned()));
        check("2Gi", "1Gi", "2Gi", &remembered, NODE_PENDING, Step::Finish);
        check("3Gi", "1Gi", "2Gi", &remembered, NODE_PENDING, Step::Grow("3Gi".to_owned()));
        check("1Gi", "1Gi", "2Gi", &remembered, "", Step::Grow("2Gi".to_owned()));
        check("2Gi", "2Gi", "2Gi", &remembered, "", Step::Forget);
        check("2Gi", "1Gi", "1Gi", &json!({}), "", Step::Wait);
        check("1Gi", "1Gi", "1Gi", &json!({}), "", Step::Nothing);
    }
}
