//! This cluster's list of the members of its cluster set. All data from other members is validated against
//! this list.

use std::{collections::BTreeMap, net::IpAddr};

use client::{
    Informer, Informers,
    informer::Selection,
    protected::{self, CLUSTER_PROFILES},
};
use ipnet::IpNet;
use jiff::Timestamp;

use crate::{
    ClusterProfile,
    names::{NAMESPACE, is_member_name, member_of},
    profile::{HEALTHY, POD_CIDRS, SERVICE_CIDRS},
};

/// A member cluster, as recorded by the hub.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    /// The member's name in the cluster set, a DNS label.
    pub name: String,
    /// The labels of the member's ClusterProfile. A member cannot set them.
    pub labels: BTreeMap<String, String>,
    /// The member's pod CIDRs. They overlap no CIDR of another member.
    pub pod_cidrs: Vec<IpNet>,
    /// The member's Service CIDRs.
    pub service_cidrs: Vec<IpNet>,
    /// Whether the member is renewing its Lease on the hub. Keeps its last value while the hub is
    /// unreachable.
    pub is_healthy: bool,
    /// When `is_healthy` last changed, by the hub's clock.
    pub health_changed: Option<Timestamp>,
}

impl Cluster {
    /// Converts a profile. Returns `None` if it has no pod CIDRs, which means that the member has not been
    /// admitted.
    pub fn of(profile: &ClusterProfile) -> Option<Self> {
        let cidrs = |name| Some(profile.property(name)?.parse::<api::Cidrs>().ok()?.iter().collect());
        let health = profile.condition(HEALTHY);
        Some(Self {
            name: profile.metadata.name.clone().filter(|name| is_member_name(name))?,
            labels: profile.metadata.labels.clone().unwrap_or_default(),
            pod_cidrs: cidrs(POD_CIDRS)?,
            service_cidrs: cidrs(SERVICE_CIDRS).unwrap_or_default(),
            is_healthy: health.is_some_and(|health| health.status == "True"),
            health_changed: health.map(|health| health.last_transition_time.0),
        })
    }

    /// Returns whether the address is in the member's pod CIDRs. Do not trust other pod addresses that it
    /// publishes.
    pub fn owns_address(&self, address: IpAddr) -> bool {
        self.pod_cidrs.iter().any(|cidr| cidr.contains(&address))
    }

    /// Returns whether the CIDR is within the member's pod CIDRs.
    pub fn owns_cidr(&self, cidr: IpNet) -> bool {
        self.pod_cidrs.iter().any(|own| own.contains(&cidr))
    }
}

/// All members, including this cluster. Cheap to clone.
///
/// Reads the local ClusterProfiles, so it works without the hub. A cluster is removed only when the hub
/// reports that it is no longer a member.
#[derive(Clone)]
pub struct Clusters {
    pub(crate) profiles: Informer<ClusterProfile>,
}

impl Clusters {
    /// Watches the local ClusterProfiles. [`Informers::wait_synced`] waits for them.
    pub fn new(informers: &Informers) -> Self {
        Self { profiles: informers.select(Selection::default().within(NAMESPACE)) }
    }

    /// The member with this name.
    pub fn get(&self, name: &str) -> Option<Cluster> {
        Cluster::of(&*self.profiles.find_protected(&CLUSTER_PROFILES, NAMESPACE, name)?)
    }

    /// Returns all members, sorted by name.
    pub fn list(&self) -> Vec<Cluster> {
        self.profiles
            .list()
            .into_iter()
            .filter_map(|profile| Cluster::of(&*protected::accept(&CLUSTER_PROFILES, profile)?))
            .collect()
    }

    /// Returns the member that owns a hub namespace. Ignore objects in namespaces with no owner.
    pub fn writer_of(&self, hub_namespace: &str) -> Option<Cluster> {
        self.get(member_of(hub_namespace)?)
    }

    /// Calls the handler with the name of each current member, and then whenever one is added, changed or
    /// removed. The handler must not block.
    pub fn on_change(&self, handler: impl Fn(&str) + Send + Sync + 'static) {
        self.profiles.on_change(move |change| handler(&change.key().name));
    }
}
