//! VolumeRestrictions: allows only one pod in the cluster to use a `ReadWriteOncePod` claim, and keeps
//! pods that share an inline disk on different nodes unless they only read it.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
};

use client::ObjectKey;
use k8s_openapi::api::core::v1::PodSpec;

use super::{Move, Prepared, Reason};
use crate::{
    cluster::{Cluster, Node},
    pod::Requirements,
};

/// A pod's inline disks by identity, each with whether the pod writes to it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Disks(BTreeMap<String, bool>);

impl Disks {
    pub(crate) fn of(spec: &PodSpec) -> Self {
        let mut disks = BTreeMap::new();
        let mut add = |id: String, read_only: Option<bool>| {
            *disks.entry(id).or_insert(false) |= read_only != Some(true);
        };
        for volume in spec.volumes.iter().flatten() {
            if let Some(disk) = &volume.aws_elastic_block_store {
                // Even readers cannot share an EBS volume.
                add(format!("ebs {}", disk.volume_id), None);
            } else if let Some(disk) = &volume.gce_persistent_disk {
                add(format!("gce {}", disk.pd_name), disk.read_only);
            } else if let Some(disk) = &volume.iscsi {
                add(format!("iscsi {}", disk.iqn), disk.read_only);
            } else if let Some(disk) = &volume.rbd {
                // One common monitor means the same Ceph cluster. Hashing bounds the size of each identity.
                let image =
                    BuildHasherDefault::<DefaultHasher>::default().hash_one((&disk.pool, &disk.image));
                disk.monitors
                    .iter()
                    .for_each(|monitor| add(format!("rbd {image} {monitor}"), disk.read_only));
            }
        }
        Self(disks)
    }

    fn conflicts(&self, other: &Self) -> bool {
        other.0.iter().any(|(id, writes)| self.0.get(id).is_some_and(|also_writes| *writes || *also_writes))
    }
}

struct Exclusive {
    disks: Disks,
    /// The incoming pod's `ReadWriteOncePod` claims.
    claims: Vec<String>,
    /// Number of bound or assumed pods that use one of the incoming pod's `ReadWriteOncePod` claims.
    users: i64,
}

impl Exclusive {
    fn is_user(&self, pod: &Requirements, other: &Requirements) -> bool {
        other.namespace == pod.namespace && other.claims.iter().any(|claim| self.claims.contains(&claim.name))
    }
}

/// Prepares a filter that rejects all nodes while another pod uses one of this pod's `ReadWriteOncePod`
/// claims, and the nodes on which its disks are in use.
pub fn prepare(pod: &Requirements, cluster: &Cluster) -> Option<Box<dyn Prepared>> {
    let is_exclusive = |name: &str| {
        let claim = cluster.storage.claims.get(&ObjectKey::new(&pod.namespace, name));
        let modes = claim.and_then(|claim| claim.spec.as_ref()?.access_modes.as_ref());
        modes.is_some_and(|modes| modes.iter().any(|mode| mode == "ReadWriteOncePod"))
    };
    let claims = pod.claims.iter().filter(|claim| !claim.is_ephemeral);
    let claims: Vec<String> =
        claims.map(|claim| &claim.name).filter(|name| is_exclusive(name)).cloned().collect();
    if claims.is_empty() && pod.disks.0.is_empty() {
        return None;
    }
    let mut exclusive = Exclusive { disks: pod.disks.clone(), claims, users: 0 };
    let placed = cluster.nodes.iter().filter(|node| node.known).flat_map(Node::requirements);
    let users = placed.filter(|other| exclusive.is_user(pod, other)).count();
    exclusive.users = i64::try_from(users).unwrap_or(i64::MAX);
    Some(Box::new(exclusive))
}

impl Prepared for Exclusive {
    fn filter(&self, node: &Node, _cluster: &Cluster) -> Option<Reason> {
        if !self.disks.0.is_empty() && node.requirements().any(|other| self.disks.conflicts(&other.disks)) {
            return Some(Reason::resolvable("node(s) had no available disk"));
        }
        let why = "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by another pod";
        (self.users > 0).then(|| Reason::resolvable(why))
    }

    fn shift(&mut self, moved: &Move<'_>) {
        if self.is_user(moved.incoming, moved.other) {
            self.users += moved.by;
        }
    }
}
