//! The scheduler's cache of volumes, claims and storage classes, and its assumed volume bindings.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use client::ObjectKey;
use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim},
    storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment},
};

/// How to bind a claim once its pod has a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Bind the claim to this existing volume.
    Volume(String),
    /// Provision a volume that is accessible from this node.
    Node(String),
}

/// The cached storage objects.
#[derive(Debug, Default)]
pub struct Storage {
    /// Claims by namespace and name.
    pub claims: HashMap<ObjectKey, Arc<PersistentVolumeClaim>>,
    /// Volumes by name.
    pub volumes: HashMap<String, Arc<PersistentVolume>>,
    /// StorageClasses by name.
    pub classes: HashMap<String, Arc<StorageClass>>,
    /// CSINodes by node name.
    pub drivers: HashMap<String, Arc<CSINode>>,
    /// CSIDrivers by name.
    pub provisioners: HashMap<String, Arc<CSIDriver>>,
    /// CSIStorageCapacity objects by namespace and name.
    pub capacities: HashMap<ObjectKey, Arc<CSIStorageCapacity>>,
    /// VolumeAttachments by node name and then by their own name.
    attachments: HashMap<String, HashMap<String, Arc<VolumeAttachment>>>,
    /// The node name of each VolumeAttachment, because a deletion event carries only the key.
    attached_to: HashMap<String, String>,
    /// Assumed decisions that are not yet visible in the API. Other pods with the same claim must follow
    /// them, and other claims cannot take the same volume.
    decided: HashMap<ObjectKey, Decision>,
    /// The volumes in `decided`, so that a lookup does not scan the claims that wait for a provisioner.
    promised: HashSet<String>,
}

impl Storage {
    /// Returns the binding that the scheduler has chosen for a PVC, if it is not yet visible in the API.
    pub fn decision(&self, claim: &ObjectKey) -> Option<&Decision> {
        self.decided.get(claim)
    }

    /// Whether the scheduler has chosen this volume for a PVC whose binding is not yet visible in the API.
    pub fn is_promised(&self, volume: &str) -> bool {
        self.promised.contains(volume)
    }

    /// Iterates over a node's VolumeAttachments.
    pub(crate) fn attachments(&self, node: &str) -> impl Iterator<Item = &Arc<VolumeAttachment>> {
        self.attachments.get(node).into_iter().flat_map(HashMap::values)
    }

    /// Adds or updates a VolumeAttachment, or removes it if `attachment` is `None`.
    pub(crate) fn put_attachment(&mut self, name: &str, attachment: Option<Arc<VolumeAttachment>>) {
        if let Some(node) = self.attached_to.remove(name)
            && let Some(of_node) = self.attachments.get_mut(&node)
        {
            of_node.remove(name);
            if of_node.is_empty() {
                self.attachments.remove(&node);
            }
        }
        if let Some(attachment) = attachment {
            let node = attachment.spec.node_name.clone();
            self.attached_to.insert(name.to_owned(), node.clone());
            self.attachments.entry(node).or_default().insert(name.to_owned(), attachment);
        }
    }

    /// Records the chosen PVC bindings in the cache until they are visible in the API.
    pub(crate) fn decide(&mut self, decisions: &[(ObjectKey, Decision)]) {
        self.settle(decisions);
        for (claim, decision) in decisions {
            if let Decision::Volume(name) = decision {
                self.promised.insert(name.clone());
            }
            self.decided.insert(claim.clone(), decision.clone());
        }
    }

    /// Forgets the chosen PVC bindings once they are visible in the API or have failed.
    pub(crate) fn settle(&mut self, decisions: &[(ObjectKey, Decision)]) {
        for (claim, _) in decisions {
            if let Some(Decision::Volume(name)) = self.decided.remove(claim) {
                self.promised.remove(&name);
            }
        }
    }
}

/// The volume that a claim names, or the empty string.
pub(crate) fn volume_name(claim: &PersistentVolumeClaim) -> &str {
    claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or("")
}
