//! The scheduler's informers.

use api::Reason;
use client::{
    Client, Informer, Informers, Permissions,
    informer::{Interner, Selection},
    typed::resource_of,
};
use k8s_openapi::api::{
    apps::v1::{ReplicaSet, StatefulSet},
    core::v1::{
        Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController, Service,
    },
    policy::v1::PodDisruptionBudget,
    resource::v1::{DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice},
    storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment},
};

use crate::{
    cached_pod::CachedPod,
    workloads::{Kind, Workload},
};

/// One informer for each kind.
pub(crate) struct Caches {
    pub(crate) pods: Informer<CachedPod>,
    pub(crate) nodes: Informer<Node>,
    pub(crate) namespaces: Informer<Namespace>,
    pub(crate) claims: Informer<PersistentVolumeClaim>,
    pub(crate) volumes: Informer<PersistentVolume>,
    pub(crate) classes: Informer<StorageClass>,
    pub(crate) drivers: Informer<CSINode>,
    pub(crate) provisioners: Informer<CSIDriver>,
    pub(crate) capacities: Informer<CSIStorageCapacity>,
    pub(crate) attachments: Informer<VolumeAttachment>,
    pub(crate) device_classes: Informer<DeviceClass>,
    pub(crate) device_claims: Informer<ResourceClaim>,
    pub(crate) slices: Informer<ResourceSlice>,
    /// The DeviceTaintRule informer. `wait_synced` does not wait for it; see
    /// [`Caches::wait_for_taint_rules`].
    pub(crate) taint_rules: Informer<DeviceTaintRule>,
    pub(crate) workloads: [(Kind, Informer<Workload>); 4],
    /// Used during preemption.
    pub(crate) budgets: Informer<PodDisruptionBudget>,
}

impl Caches {
    /// The permissions to read everything that the scheduler watches.
    pub(crate) fn permissions() -> Permissions {
        const READ: &[&str] = &["get", "list", "watch"];
        let (storage, devices) = ("storage.k8s.io", "resource.k8s.io");
        Permissions::new()
            .allow(READ, "", &["pods", "nodes", "namespaces", "services", "replicationcontrollers"])
            .allow(READ, "", &["persistentvolumes", "persistentvolumeclaims"])
            .allow(READ, "apps", &["replicasets", "statefulsets"])
            .allow(READ, "policy", &["poddisruptionbudgets"])
            .allow(READ, "scheduling.x-k8s.io", &["podgroups"])
            .allow(READ, storage, &["storageclasses", "csinodes", "csidrivers", "csistoragecapacities"])
            .allow(READ, storage, &["volumeattachments"])
            .allow(READ, devices, &["deviceclasses", "devicetaintrules", "resourceclaims", "resourceslices"])
    }

    pub(crate) fn new(informers: &Informers) -> Self {
        let pods = informers.custom::<CachedPod>(&resource_of::<Pod>(), Selection::default());
        pods.decode_with(crate::cached_pod::decoder());
        let recent = Interner::default();
        pods.share_with(move |pod, other| pod.share(other, &recent));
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
            attachments: informers.get(),
            device_classes: informers.get(),
            device_claims: informers.get(),
            slices: informers.get(),
            taint_rules: informers.separate().get::<DeviceTaintRule>().usually_absent(),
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

    /// Waits until the DeviceTaintRule informer has synced, or until listing the rules is forbidden. The
    /// latter happens while the cluster emulates Kubernetes 1.36, in which case no rules exist.
    pub(crate) fn wait_for_taint_rules(&self, client: Client) -> impl Future<Output = ()> + Send + use<> {
        let rules = self.taint_rules.clone();
        async move {
            let forbidden = async {
                while !client
                    .all::<DeviceTaintRule>()
                    .list()
                    .await
                    .is_err_and(|error| error.is(Reason::Forbidden))
                {
                    tokio::time::sleep(client::limits::SERVED_POLL).await;
                }
            };
            tokio::select! {
                biased;
                () = rules.wait_synced() => {}
                () = forbidden => {}
            }
        }
    }
}
