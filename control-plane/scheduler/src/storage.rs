//! Volumes, claims and classes as the scheduler sees them, and what it decided about claims that wait for a node.

use std::{collections::HashMap, sync::Arc};

use client::ObjectKey;
use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim},
    storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass},
};

/// What becomes of a claim whose pod got a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// It gets this volume, which exists.
    Volume(String),
    /// A volume is made for it that this node reaches.
    Node(String),
}

/// What there is.
#[derive(Debug, Default)]
pub struct Storage {
    /// Claims by namespace and name.
    pub claims: HashMap<ObjectKey, Arc<PersistentVolumeClaim>>,
    /// Volumes by name.
    pub volumes: HashMap<String, Arc<PersistentVolume>>,
    /// StorageClasses by name.
    pub classes: HashMap<String, Arc<StorageClass>>,
    /// What CSI drivers say of each node.
    pub drivers: HashMap<String, Arc<CSINode>>,
    /// CSI drivers by name: some say how much room there is.
    pub provisioners: HashMap<String, Arc<CSIDriver>>,
    /// How much room there is, for a class and some nodes.
    pub capacities: HashMap<ObjectKey, Arc<CSIStorageCapacity>>,
    /// Decisions that the API does not show yet. The next pod with the same claim must follow them, and no other claim may have the
    /// same volume.
    decided: HashMap<ObjectKey, Decision>,
}

impl Storage {
    /// What was decided about a claim.
    pub fn decision(&self, claim: &ObjectKey) -> Option<&Decision> {
        self.decided.get(claim)
    }

    /// Whether a volume was promised to a claim.
    pub fn is_promised(&self, volume: &str) -> bool {
        self.decided.values().any(|decision| matches!(decision, Decision::Volume(name) if name == volume))
    }

    /// Remembers decisions until the API shows them.
    pub(crate) fn decide(&mut self, decisions: &[(ObjectKey, Decision)]) {
        self.decided.extend(decisions.iter().cloned());
    }

    /// Forgets them: the API shows them, or they came to nothing.
    pub(crate) fn settle(&mut self, decisions: &[(ObjectKey, Decision)]) {
        for (claim, _) in decisions {
            self.decided.remove(claim);
        }
    }
}

/// The volume that a claim names, or the empty string.
pub(crate) fn volume_name(claim: &PersistentVolumeClaim) -> &str {
    claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or("")
}
