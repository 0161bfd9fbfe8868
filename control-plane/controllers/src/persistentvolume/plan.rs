//! What happens next to a claim, and to a volume. Pure.
//!
//! The rules are those of `pkg/controller/volume/persistentvolume`. A binding is two references: the volume names the
//! claim first, which only one claim can win, and then the claim names the volume.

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

/// Provisioners that were part of Kubernetes; there are none here.
const BUILT_IN: &str = "kubernetes.io/";

/// An event to report.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct News {
    pub(super) kind: EventType,
    pub(super) reason: &'static str,
    pub(super) message: String,
}

fn news(kind: EventType, reason: &'static str, message: impl Into<String>) -> News {
    News { kind, reason, message: message.into() }
}

/// What to do with a claim.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum ClaimStep {
    /// Bind it to this volume, or finish that.
    Bind(Arc<PersistentVolume>),
    /// It names no class and there is no volume for it: it gets the default class.
    Classify(String),
    /// Ask this provisioner for a volume.
    Provision(String),
    /// It waits.
    Pending(Option<News>),
    /// Its volume is gone, or somebody else's.
    Lost(News),
}

/// What there is besides the claim.
pub(super) struct World<'a> {
    pub(super) volumes: &'a [Arc<PersistentVolume>],
    pub(super) classes: &'a [Arc<StorageClass>],
    /// Pods that want the claim and have no node yet.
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
    if name.is_empty() { unbound(claim, world) } else { wishing(claim, name, world) }
}

fn bound(claim: &PersistentVolumeClaim, name: &str, world: &World<'_>) -> ClaimStep {
    let lost = |reason, message: &str| ClaimStep::Lost(news(EventType::Warning, reason, message));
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

/// A claim that asks for one volume by name.
fn wishing(claim: &PersistentVolumeClaim, name: &str, world: &World<'_>) -> ClaimStep {
    let Some(volume) = world.volume(name) else { return ClaimStep::Pending(None) };
    if is_bound_to(volume, claim) {
        return ClaimStep::Bind(volume.clone());
    }
    if volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_some()) {
        let message = format!("volume {name:?} already bound to a different claim.");
        return ClaimStep::Pending(Some(news(EventType::Warning, "FailedBinding", message)));
    }
    match matching::mismatch(volume, claim) {
        None => ClaimStep::Bind(volume.clone()),
        Some(why) => {
            let message = format!("Cannot bind to requested volume {name:?}: {why}");
            ClaimStep::Pending(Some(news(EventType::Warning, "VolumeMismatch", message)))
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
    let pending = |kind, reason, message: String| ClaimStep::Pending(Some(news(kind, reason, message)));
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

/// What to do with a volume.
#[derive(Debug, PartialEq)]
pub(super) enum VolumeStep {
    /// It is in this phase.
    Phase(&'static str),
    /// Its claim must look again.
    Wake,
    /// It cannot serve the claim that it names.
    Mismatched,
    /// It forgets a claim that has another volume.
    Unbind,
    /// Its claim is gone, and this is what its policy says.
    Release(Reclaim),
}

/// What becomes of a volume without its claim.
#[derive(Debug, PartialEq)]
pub(super) enum Reclaim {
    /// It stays, or somebody outside deletes it.
    Wait,
    /// Nobody can do what the policy says.
    Fail(News),
}

/// `claim` is the claim that the volume names, if it exists.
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
    let fail = |reason, message: String| Reclaim::Fail(news(EventType::Warning, reason, message));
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
