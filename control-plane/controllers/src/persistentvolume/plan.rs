//! Decides the next step for a claim or a volume. Performs no I/O.
//!
//! Follows `pkg/controller/volume/persistentvolume`. A binding consists of two references. The volume's
//! `claimRef` is set first, and only one of several competing claims can succeed in that write. The claim's
//! `volumeName` is set afterward.

use std::sync::Arc;

use client::{
    events::EventType,
    refs,
    volumes::{
        self as matching, BIND_COMPLETED, PROVISIONED_BY, SELECTED_NODE, annotation, class_of_claim,
        is_bound_to,
    },
};
use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim},
    storage::v1::StorageClass,
};

use crate::storage::volume_of;

/// The name prefix of in-tree provisioners, none of which are implemented.
const BUILT_IN: &str = "kubernetes.io/";

/// An event to report.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct PlannedEvent {
    pub(super) kind: EventType,
    pub(super) reason: &'static str,
    pub(super) message: String,
}

fn planned_event(kind: EventType, reason: &'static str, message: impl Into<String>) -> PlannedEvent {
    PlannedEvent { kind, reason, message: message.into() }
}

/// The next action for a claim.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum ClaimStep {
    /// Start or complete binding to this volume.
    Bind(Arc<PersistentVolume>),
    /// Assign this default class to a claim that has no class and no matching volume.
    Classify(String),
    /// Request a volume from this provisioner.
    Provision(String),
    /// Leave the claim pending, optionally recording an event.
    Pending(Option<PlannedEvent>),
    /// The claim's volume was deleted or is bound to another claim.
    Lost(PlannedEvent),
}

/// The cluster state needed to plan for a claim.
pub(super) struct World<'a> {
    pub(super) volumes: &'a [Arc<PersistentVolume>],
    pub(super) classes: &'a [Arc<StorageClass>],
    /// The names of the unscheduled pods that use the claim.
    pub(super) waiting: Vec<String>,
}

impl World<'_> {
    fn volume(&self, name: &str) -> Option<&Arc<PersistentVolume>> {
        self.volumes.iter().find(|volume| refs::name(&***volume) == name)
    }

    fn class(&self, name: &str) -> Option<&Arc<StorageClass>> {
        self.classes.iter().find(|class| refs::name(&***class) == name)
    }
}

pub(super) fn next(claim: &PersistentVolumeClaim, world: &World<'_>) -> ClaimStep {
    let name = volume_of(claim).unwrap_or("");
    if annotation(&claim.metadata, BIND_COMPLETED).is_some() {
        return bound(claim, name, world);
    }
    if name.is_empty() { unbound(claim, world) } else { prebound(claim, name, world) }
}

fn bound(claim: &PersistentVolumeClaim, name: &str, world: &World<'_>) -> ClaimStep {
    let lost = |reason, message: &str| ClaimStep::Lost(planned_event(EventType::Warning, reason, message));
    if name.is_empty() {
        let why = "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!";
        return lost("ClaimLost", why);
    }
    let Some(volume) = world.volume(name) else {
        return lost("ClaimLost", "Bound claim has lost its PersistentVolume. Data on the volume is lost!");
    };
    match volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) {
        Some(other) if other.uid.as_deref() != Some(refs::uid(claim)) => {
            lost("ClaimMisbound", "Two claims are bound to the same volume, this one is bound incorrectly")
        }
        _ => ClaimStep::Bind(volume.clone()),
    }
}

/// Plans for an unbound claim that requests a specific volume.
fn prebound(claim: &PersistentVolumeClaim, name: &str, world: &World<'_>) -> ClaimStep {
    let Some(volume) = world.volume(name) else { return ClaimStep::Pending(None) };
    if is_bound_to(volume, claim) {
        return ClaimStep::Bind(volume.clone());
    }
    if volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_some()) {
        let message = format!("volume {name:?} already bound to a different claim.");
        return ClaimStep::Pending(Some(planned_event(EventType::Warning, "FailedBinding", message)));
    }
    match matching::mismatch(volume, claim) {
        None => ClaimStep::Bind(volume.clone()),
        Some(why) => {
            let message = format!("Cannot bind to requested volume {name:?}: {why}");
            ClaimStep::Pending(Some(planned_event(EventType::Warning, "VolumeMismatch", message)))
        }
    }
}

fn unbound(claim: &PersistentVolumeClaim, world: &World<'_>) -> ClaimStep {
    let named = class_of_claim(claim);
    let class = named.filter(|name| !name.is_empty()).and_then(|name| world.class(name));
    let is_delayed =
        class.is_some_and(|class| class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer"));
    if let Some(volume) = matching::best(claim, world.volumes, is_delayed) {
        return ClaimStep::Bind(volume.clone());
    }
    if let (None, Some(default)) = (named, matching::default_class(world.classes)) {
        return ClaimStep::Classify(refs::name(&**default).to_owned());
    }
    let pending =
        |kind, reason, message: String| ClaimStep::Pending(Some(planned_event(kind, reason, message)));
    if is_delayed && annotation(&claim.metadata, SELECTED_NODE).is_none() {
        let (reason, message) = match world.waiting.as_slice() {
            [] => {
                ("WaitForFirstConsumer", "waiting for first consumer to be created before binding".to_owned())
            }
            [pod] => ("WaitForPodScheduled", format!("waiting for pod {pod} to be scheduled")),
            pods => ("WaitForPodScheduled", format!("waiting for pods {} to be scheduled", pods.join(","))),
        };
        return pending(EventType::Normal, reason, message);
    }
    match (named.unwrap_or(""), class) {
        ("", _) => pending(
            EventType::Normal,
            "FailedBinding",
            "no persistent volumes available for this claim and no storage class is set".to_owned(),
        ),
        (name, None) => {
            let message = format!("storageclass.storage.k8s.io {name:?} not found");
            pending(EventType::Warning, "ProvisioningFailed", message)
        }
        (_, Some(class)) if class.provisioner.starts_with(BUILT_IN) => {
            let message = format!("no volume plugin matched name: {}", class.provisioner);
            pending(EventType::Warning, "ProvisioningFailed", message)
        }
        (_, Some(class)) => ClaimStep::Provision(class.provisioner.clone()),
    }
}

/// The next action for a volume.
#[derive(Debug, PartialEq)]
pub(super) enum VolumeStep {
    /// Set this phase.
    Phase(&'static str),
    /// Requeue the volume's claim.
    Wake,
    /// The volume mode does not match the referenced claim.
    Mismatched,
    /// Remove the reference to a claim that is bound to another volume.
    Unbind,
    /// Release the volume and apply its reclaim policy.
    Release(Reclaim),
}

/// The outcome of a released volume's reclaim policy.
#[derive(Debug, PartialEq)]
pub(super) enum Reclaim {
    /// The volume is retained, or an external provisioner deletes it.
    Wait,
    /// No plugin supports the reclaim policy.
    Fail(PlannedEvent),
}

/// Returns the next step for a volume. `claim` is the claim named by its `claimRef`, if it exists.
pub(super) fn next_of_volume(volume: &PersistentVolume, claim: Option<&PersistentVolumeClaim>) -> VolumeStep {
    let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    let uid = reference.and_then(|reference| reference.uid.as_deref()).unwrap_or("");
    if uid.is_empty() {
        return VolumeStep::Phase("Available");
    }
    let Some(claim) = claim.filter(|claim| refs::uid(*claim) == uid) else {
        return VolumeStep::Release(reclaim(volume));
    };
    match volume_of(claim).unwrap_or("") {
        "" if !matching::is_same_mode(volume, claim) => VolumeStep::Mismatched,
        "" => VolumeStep::Wake,
        name if name == refs::name(volume) => VolumeStep::Phase("Bound"),
        _ if annotation(&volume.metadata, PROVISIONED_BY).is_some() && policy(volume) == "Delete" => {
            VolumeStep::Release(reclaim(volume))
        }
        _ => VolumeStep::Unbind,
    }
}

fn policy(volume: &PersistentVolume) -> &str {
    let spec = volume.spec.as_ref();
    spec.and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref()).unwrap_or("Retain")
}

fn reclaim(volume: &PersistentVolume) -> Reclaim {
    let is_foreign = volume.spec.as_ref().is_some_and(|spec| spec.csi.is_some())
        || annotation(&volume.metadata, PROVISIONED_BY).is_some_and(|by| !by.starts_with(BUILT_IN));
    let fail = |reason, message: String| Reclaim::Fail(planned_event(EventType::Warning, reason, message));
    match policy(volume) {
        "Retain" => Reclaim::Wait,
        "Delete" if is_foreign => Reclaim::Wait,
        "Delete" => {
            let why = "no deletable volume plugin matched";
            let message =
                format!("error getting deleter volume plugin for volume {:?}: {why}", refs::name(volume));
            fail("VolumeFailedDelete", message)
        }
        "Recycle" => fail("VolumeFailedRecycle", "No recycler plugin found for the volume!".to_owned()),
        _ => fail(
            "VolumeUnknownReclaimPolicy",
            "Volume has unrecognized PersistentVolumeReclaimPolicy".to_owned(),
        ),
    }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
