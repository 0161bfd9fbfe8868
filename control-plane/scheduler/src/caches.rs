//! What the scheduler follows of the API.

use client::{Informer, Informers, informer::Selection, typed::resource_of};
use k8s_openapi::api::{
    core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod},
    policy::v1::PodDisruptionBudget,
    resource::v1::{DeviceClass, ResourceClaim, ResourceSlice},
    storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass},
};

use crate::known::KnownPod;

/// One informer for each kind.
pub(crate) struct Caches {
    pub(crate) pods: Informer<KnownPod>,
    pub(crate) nodes: Informer<Node>,
    pub(crate) namespaces: Informer<Namespace>,
    pub(crate) claims: Informer<PersistentVolumeClaim>,
    pub(crate) volumes: Informer<PersistentVolume>,
    pub(crate) classes: Informer<StorageClass>,
    pub(crate) drivers: Informer<CSINode>,
    pub(crate) provisioners: Informer<CSIDriver>,
    pub(crate) capacities: Informer<CSIStorageCapacity>,
    pub(crate) device_classes: Informer<DeviceClass>,
    pub(crate) device_claims: Informer<ResourceClaim>,
    pub(crate) slices: Informer<ResourceSlice>,
    /// Read when pods are to make room.
    pub(crate) budgets: Informer<PodDisruptionBudget>,
}

impl Caches {
    pub(crate) fn new(informers: &Informers) -> Self {
        Self {
            pods: informers.custom(&resource_of::<Pod>(), Selection::default()),
            nodes: informers.get(),
            namespaces: informers.get(),
            claims: informers.get(),
            volumes: informers.get(),
            classes: informers.get(),
            drivers: informers.get(),
            provisioners: informers.get(),
            capacities: informers.get(),
            device_classes: informers.get(),
            device_claims: informers.get(),
            slices: informers.get(),
            budgets: informers.get(),
        }
    }
}
