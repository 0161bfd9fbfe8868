//! The members of the set, as far as this cluster knows them. Whatever another member wrote is checked against this view.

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

/// One member, as the hub describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    /// Its name in the set: a DNS label.
    pub name: String,
    /// The labels of its ClusterProfile. A member cannot set them.
    pub labels: BTreeMap<String, String>,
    /// The addresses of its pods. They overlap with no CIDR of another member.
    pub pod_cidrs: Vec<IpNet>,
    /// The addresses of its Services.
    pub service_cidrs: Vec<IpNet>,
    /// Whether it renews its Lease at the hub. While the hub is out of reach this stays as it was.
    pub is_healthy: bool,
    /// When `is_healthy` last changed, by the hub's clock.
    pub health_changed: Option<Timestamp>,
}

impl Cluster {
    /// Reads a profile. There is none for a profile without pod CIDRs: its member has not been admitted.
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

    /// Whether a pod of this cluster can have the address. Believe no other address that it publishes as a pod's.
    pub fn owns_address(&self, address: IpAddr) -> bool {
        self.pod_cidrs.iter().any(|cidr| cidr.contains(&address))
    }

    /// Whether the CIDR is within its pod CIDRs.
    pub fn owns_cidr(&self, cidr: IpNet) -> bool {
        self.pod_cidrs.iter().any(|own| own.contains(&cidr))
    }
}

/// All members, this cluster too. Cheap to clone.
///
/// It reads the local ClusterProfiles, so it needs no hub. A cluster disappears from it only when the hub says that it is no member.
#[derive(Clone)]
pub struct Clusters {
    pub(crate) profiles: Informer<ClusterProfile>,
}

impl Clusters {
    /// Follows the local ClusterProfiles. [`Informers::wait_synced`] waits for them.
    pub fn new(informers: &Informers) -> Self {
        Self {
            profiles: informers.select(Selection { namespace: NAMESPACE.to_owned(), ..Selection::default() }),
        }
    }

    /// The member with this name.
    pub fn get(&self, name: &str) -> Option<Cluster> {
        Cluster::of(&*self.profiles.find_protected(&CLUSTER_PROFILES, NAMESPACE, name)?)
    }

    /// All members, by name.
    pub fn list(&self) -> Vec<Cluster> {
        self.profiles
            .list()
            .into_iter()
            .filter_map(|profile| Cluster::of(&*protected::accept(&CLUSTER_PROFILES, profile)?))
            .collect()
    }

    /// The member that wrote the objects of a namespace at the hub. Ignore objects that have none.
    pub fn writer_of(&self, hub_namespace: &str) -> Option<Cluster> {
        self.get(member_of(hub_namespace)?)
    }

    /// Calls the handler with the name of each member, and then of each that comes, changes or goes. It must not block.
    pub fn on_change(&self, handler: impl Fn(&str) + Send + Sync + 'static) {
        self.profiles.on_change(move |change| handler(&change.key().name));
    }
}
