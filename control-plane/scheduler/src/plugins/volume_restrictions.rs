//! VolumeRestrictions: allows only one pod in the cluster to use a `ReadWriteOncePod` claim.

use client::ObjectKey;

use super::{Move, Prepared, Reason};
use crate::{
    cluster::{Cluster, Node},
    pod::Requirements,
};

struct Exclusive {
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
/// claims.
pub fn prepare(pod: &Requirements, cluster: &Cluster) -> Option<Box<dyn Prepared>> {
    let is_exclusive = |name: &str| {
        let claim = cluster.storage.claims.get(&ObjectKey::new(&pod.namespace, name));
        let modes = claim.and_then(|claim| claim.spec.as_ref()?.access_modes.as_ref());
        modes.is_some_and(|modes| modes.iter().any(|mode| mode == "ReadWriteOncePod"))
    };
    let claims = pod.claims.iter().filter(|claim| !claim.is_ephemeral);
    let claims: Vec<String> =
        claims.map(|claim| &claim.name).filter(|name| is_exclusive(name)).cloned().collect();
    if claims.is_empty() {
        return None;
    }
    let mut exclusive = Exclusive { claims, users: 0 };
    let placed = cluster.nodes.iter().filter(|node| node.known).flat_map(Node::requirements);
    let users = placed.filter(|other| exclusive.is_user(pod, other)).count();
    exclusive.users = i64::try_from(users).unwrap_or(i64::MAX);
    Some(Box::new(exclusive))
}

impl Prepared for Exclusive {
    fn filter(&self, _node: &Node, _cluster: &Cluster) -> Option<Reason> {
        let why = "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by another pod";
        (self.users > 0).then(|| Reason::resolvable(why))
    }

    fn shift(&mut self, moved: &Move<'_>) {
        if self.is_user(moved.incoming, moved.other) {
            self.users += moved.by;
        }
    }
}
