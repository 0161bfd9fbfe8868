//! What the scheduler follows of the API.

use client::{Informer, Informers, informer::Selection, typed::resource_of};
use k8s_openapi::api::{
    apps::v1::{ReplicaSet, StatefulSet},
    core::v1::{
        Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController, Service,
    },
    policy::v1::PodDisruptionBudget,
    resource::v1::{DeviceClass, ResourceClaim, ResourceSlice},
    storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass},
};

use crate::{
    known::KnownPod,
    workloads::{Kind, Workload},
};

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
    pub(crate) workloads: [(Kind, Informer<Workload>); 4],
    /// Read when pods are to make room.
    pub(crate) budgets: Informer<PodDisruptionBudget>,
}

impl Caches {
    pub(crate) fn new(informers: &Informers) -> Self {
        let pods = informers.custom(&resource_of::<Pod>(), Selection::default());
        pods.share_with(KnownPod::share);
        Self {
            pods,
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
            workloads: [
                (Kind::Service, resource_of::<Service>()),
                (Kind::ReplicationController, resource_of::<ReplicationController>()),
                (Kind::ReplicaSet, resource_of::<ReplicaSet>()),
                (Kind::StatefulSet, resource_of::<StatefulSet>()),
            ]
            .map(|(kind, resource)| (kind, informers.custom(&resource, Selection::default()))),
            budgets: informers.get(),
        }
    }
}
