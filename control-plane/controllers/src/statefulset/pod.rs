//! Builds a StatefulSet pod and its claims from the templates.

use client::refs;
use k8s_openapi::api::{
    apps::v1::StatefulSet,
    core::v1::{PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, PodTemplateSpec, Volume},
};
use serde_json::{Value, json};

use super::{claims, plan};
use crate::{history, podcontrol::from_template, pods};

const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";

pub(super) fn templates(set: &StatefulSet) -> &[PersistentVolumeClaim] {
    set.spec.volume_claim_templates.as_deref().unwrap_or_default()
}

fn claim_name(set: &StatefulSet, template: &PersistentVolumeClaim, ordinal: i32) -> String {
    format!("{}-{}-{ordinal}", refs::name(template), refs::name(set))
}

/// The names of the claims a pod needs.
pub(super) fn claim_names(set: &StatefulSet, ordinal: i32) -> impl Iterator<Item = String> {
    templates(set).iter().map(move |template| claim_name(set, template, ordinal))
}

/// Builds a pod's PVC from a volume claim template.
pub(super) fn claim(
    set: &StatefulSet,
    ordinal: i32,
    template: &PersistentVolumeClaim,
) -> PersistentVolumeClaim {
    let mut claim = template.clone();
    claim.metadata.name = Some(claim_name(set, template, ordinal));
    claim.metadata.namespace.clone_from(&set.metadata.namespace);
    let selector = set.spec.selector.match_labels.clone();
    claim.metadata.labels.get_or_insert_default().extend(selector.into_iter().flatten());
    if claim.metadata.owner_references.is_none() {
        claim.metadata.owner_references = claims::first_owner(set).map(|owner| vec![owner]);
    }
    claim.status = None;
    claim
}

/// Returns the patch for an adopted or relabeled pod that lacks the labels by which Services select one
/// replica.
pub(super) fn identity_patch(set: &StatefulSet, pod: &pods::Pod) -> Option<Value> {
    let name = refs::name(pod);
    let is_labeled = pod.labels().and_then(|labels| labels.get(POD_NAME)).is_some_and(|value| value == name);
    let ordinal = plan::ordinal(refs::name(set), name).filter(|_| !is_labeled && pods::is_active(pod))?;
    Some(json!({"metadata": {"labels": {POD_NAME: name, POD_INDEX: ordinal.to_string()}}}))
}

/// Builds the pod for an ordinal from the given template revision.
pub(super) fn pod(set: &StatefulSet, template: &PodTemplateSpec, ordinal: i32, revision: &str) -> Pod {
    let mut pod = from_template(set, template);
    let name = format!("{}-{ordinal}", refs::name(set));
    pod.metadata.name = Some(name.clone());
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.insert(POD_NAME.to_owned(), name.clone());
    labels.insert(POD_INDEX.to_owned(), ordinal.to_string());
    labels.insert(history::HASH_LABEL.to_owned(), revision.to_owned());
    let spec = pod.spec.get_or_insert_default();
    spec.hostname = Some(name);
    spec.subdomain = set.spec.service_name.clone().filter(|s| !s.is_empty());
    let volumes = spec.volumes.get_or_insert_default();
    for template in templates(set).iter().rev() {
        let volume_name = refs::name(template).to_owned();
        volumes.retain(|v| v.name != volume_name);
        volumes.insert(
            0,
            Volume {
                name: volume_name,
                persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
                    claim_name: claim_name(set, template, ordinal),
                    read_only: None,
                }),
                ..Volume::default()
            },
        );
    }
    if volumes.is_empty() {
        spec.volumes = None;
    }
    pod
}
