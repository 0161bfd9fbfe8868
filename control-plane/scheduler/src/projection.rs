//! Decodes only the pod fields that [`Pod::read`](crate::pod::Pod::read) uses. To use another field, add it
//! here and check that [`decoder`](crate::cached_pod::decoder) does not skip it.
//!
//! The scheduler decodes every pod at startup and on each change. Full decoding would spend most of its time
//! on probes, mounts, environment variables and container states.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{
        self, Affinity, ContainerPort, ContainerRestartRule, EphemeralVolumeSource, ImageVolumeSource,
        PersistentVolumeClaimVolumeSource, PodCondition, PodExtendedResourceClaimStatus, PodResourceClaim,
        PodResourceClaimStatus, PodSchedulingGate, ResourceRequirements, Toleration,
        TopologySpreadConstraint,
    },
    apimachinery::pkg::{
        api::resource::Quantity,
        apis::meta::v1::{ObjectMeta, Time},
    },
};
use serde::Deserialize;

/// The subset of Pod fields that the scheduler uses.
#[derive(Deserialize)]
pub(crate) struct Projection {
    metadata: ObjectMeta,
    spec: Option<Spec>,
    status: Option<Status>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    affinity: Option<Box<Affinity>>,
    containers: Option<Vec<Container>>,
    init_containers: Option<Vec<Container>>,
    node_name: Option<String>,
    node_selector: Option<BTreeMap<String, String>>,
    overhead: Option<BTreeMap<String, Quantity>>,
    preemption_policy: Option<String>,
    priority: Option<i32>,
    resource_claims: Option<Vec<PodResourceClaim>>,
    resources: Option<ResourceRequirements>,
    scheduler_name: Option<String>,
    scheduling_gates: Option<Vec<PodSchedulingGate>>,
    tolerations: Option<Vec<Toleration>>,
    topology_spread_constraints: Option<Vec<TopologySpreadConstraint>>,
    volumes: Option<Vec<Volume>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Container {
    image: Option<String>,
    name: Option<String>,
    ports: Option<Vec<ContainerPort>>,
    resources: Option<ResourceRequirements>,
    restart_policy: Option<String>,
    restart_policy_rules: Option<Vec<ContainerRestartRule>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Volume {
    aws_elastic_block_store: Option<Box<v1::AWSElasticBlockStoreVolumeSource>>,
    ephemeral: Option<Box<EphemeralVolumeSource>>,
    gce_persistent_disk: Option<Box<v1::GCEPersistentDiskVolumeSource>>,
    image: Option<ImageVolumeSource>,
    iscsi: Option<Box<v1::ISCSIVolumeSource>>,
    name: Option<String>,
    persistent_volume_claim: Option<PersistentVolumeClaimVolumeSource>,
    rbd: Option<Box<v1::RBDVolumeSource>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    allocated_resources: Option<BTreeMap<String, Quantity>>,
    conditions: Option<Vec<PodCondition>>,
    container_statuses: Option<Vec<ContainerStatus>>,
    extended_resource_claim_status: Option<PodExtendedResourceClaimStatus>,
    init_container_statuses: Option<Vec<ContainerStatus>>,
    nominated_node_name: Option<String>,
    phase: Option<String>,
    resource_claim_statuses: Option<Vec<PodResourceClaimStatus>>,
    resources: Option<ResourceRequirements>,
    start_time: Option<Time>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ContainerStatus {
    allocated_resources: Option<BTreeMap<String, Quantity>>,
    name: Option<String>,
    resources: Option<ResourceRequirements>,
}

impl From<Projection> for v1::Pod {
    fn from(Projection { metadata, spec, status }: Projection) -> Self {
        Self { metadata, spec: spec.map(Into::into), status: status.map(Into::into) }
    }
}

impl From<Spec> for v1::PodSpec {
    fn from(spec: Spec) -> Self {
        let matters = |volume: &Volume| {
            volume.ephemeral.is_some()
                || volume.image.is_some()
                || volume.persistent_volume_claim.is_some()
                || volume.aws_elastic_block_store.is_some()
                || volume.gce_persistent_disk.is_some()
                || volume.iscsi.is_some()
                || volume.rbd.is_some()
        };
        Self {
            affinity: spec.affinity.map(|affinity| *affinity),
            containers: convert_list(spec.containers).unwrap_or_default(),
            init_containers: convert_list(spec.init_containers),
            node_name: spec.node_name,
            node_selector: spec.node_selector,
            overhead: spec.overhead,
            preemption_policy: spec.preemption_policy,
            priority: spec.priority,
            resource_claims: spec.resource_claims,
            resources: spec.resources,
            scheduler_name: spec.scheduler_name,
            scheduling_gates: spec.scheduling_gates,
            tolerations: spec.tolerations,
            topology_spread_constraints: spec.topology_spread_constraints,
            volumes: spec.volumes.map(|all| all.into_iter().filter(matters).map(Into::into).collect()),
            ..Self::default()
        }
    }
}

impl From<Container> for v1::Container {
    fn from(
        Container { image, name, ports, resources, restart_policy, restart_policy_rules }: Container,
    ) -> Self {
        Self {
            image,
            name: name.unwrap_or_default(),
            ports,
            resources,
            restart_policy,
            restart_policy_rules,
            ..Self::default()
        }
    }
}

impl From<Volume> for v1::Volume {
    fn from(volume: Volume) -> Self {
        Self {
            aws_elastic_block_store: volume.aws_elastic_block_store.map(|source| *source),
            ephemeral: volume.ephemeral.map(|source| *source),
            gce_persistent_disk: volume.gce_persistent_disk.map(|source| *source),
            image: volume.image,
            iscsi: volume.iscsi.map(|source| *source),
            name: volume.name.unwrap_or_default(),
            persistent_volume_claim: volume.persistent_volume_claim,
            rbd: volume.rbd.map(|source| *source),
            ..Self::default()
        }
    }
}

impl From<Status> for v1::PodStatus {
    fn from(status: Status) -> Self {
        Self {
            allocated_resources: status.allocated_resources,
            conditions: status.conditions,
            container_statuses: convert_list(status.container_statuses),
            extended_resource_claim_status: status.extended_resource_claim_status,
            init_container_statuses: convert_list(status.init_container_statuses),
            nominated_node_name: status.nominated_node_name,
            phase: status.phase,
            resource_claim_statuses: status.resource_claim_statuses,
            resources: status.resources,
            start_time: status.start_time,
            ..Self::default()
        }
    }
}

impl From<ContainerStatus> for v1::ContainerStatus {
    fn from(ContainerStatus { allocated_resources, name, resources }: ContainerStatus) -> Self {
        Self { allocated_resources, name: name.unwrap_or_default(), resources, ..Self::default() }
    }
}

fn convert_list<T: Into<U>, U>(list: Option<Vec<T>>) -> Option<Vec<U>> {
    list.map(|all| all.into_iter().map(Into::into).collect())
}
