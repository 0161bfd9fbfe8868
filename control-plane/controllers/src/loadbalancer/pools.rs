//! Allocates Service addresses from address pools. Performs no I/O.
//!
//! An administrator defines the pools in one ConfigMap. Each key is a pool, and its value lists addresses,
//! ranges (`FIRST-LAST`) and CIDRs. Allocations are stored only in Service statuses.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::RangeInclusive,
    sync::Arc,
};

use client::{
    protected::{ADDRESS_POOLS, Protected},
    refs,
};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Service};
use routes::gateway::ADDRESS_POOL;

use super::plan::{Assignment, age, assigned_addresses, has_foreign_address, is_announced, ports};

/// The namespace and name of the ConfigMap that defines the address pools.
pub(super) const NAMESPACE: &str = ADDRESS_POOLS.namespace;
const NAME: &str = ADDRESS_POOLS.name;

/// The pool used, if it exists, for Services that specify none.
const DEFAULT: &str = "default";

/// MetalLB's annotations for the sharing key. Charts set them on their TCP and UDP Services.
const SHARING_KEYS: [&str; 2] = ["metallb.io/allow-shared-ip", "metallb.universe.tf/allow-shared-ip"];

type Ranges = Vec<RangeInclusive<IpAddr>>;

/// Maps each pool name to its address ranges, or to the entry that failed to parse.
pub(super) struct Pools(BTreeMap<String, Result<Ranges, String>>);

impl Pools {
    pub fn read(map: Option<&Protected<ConfigMap>>) -> Self {
        let pools = map.into_iter().flat_map(|map| map.data.iter().flatten()).map(|(name, text)| {
            let words = text.split([',', '\n']).map(str::trim).filter(|word| !word.is_empty());
            (name.clone(), words.map(|word| range(word).ok_or_else(|| word.to_owned())).collect())
        });
        Self(pools.collect())
    }

    /// Returns the Service's pool, or `None` if it should use node addresses.
    pub fn name_for<'a>(&'a self, service: &'a Service) -> Option<&'a str> {
        let own = of_pool(service);
        match (
            service.metadata.annotations.as_ref().and_then(|all| all.get(ADDRESS_POOL)),
            requested_address(service),
        ) {
            (Some(name), _) => Some(name),
            (None, Some(wanted)) => self.pool_of(wanted, own.contains(&wanted)),
            // A Service that already has node addresses keeps them when a default pool is added, because
            // clients may be using them.
            (None, None) if own.is_empty() && !assigned_addresses(service).is_empty() => None,
            (None, None) => self.0.contains_key(DEFAULT).then_some(DEFAULT),
        }
    }

    /// Decides a Service's pool addresses. Returns `None` if it should use node addresses.
    pub fn plan(
        &self,
        service: &Service,
        nodes: &[Arc<Node>],
        others: &[Arc<Service>],
    ) -> Option<Assignment> {
        let spec = service.spec.as_ref()?;
        let (name, own, wanted) = (self.name_for(service)?, of_pool(service), requested_address(service));
        if has_foreign_address(service) {
            return Some(Assignment::Leave);
        }
        let ranges = match self.0.get(name) {
            Some(Ok(ranges)) => ranges,
            // The pool's definition is invalid. Keep the Service's address, so that a typo in the ConfigMap
            // does not revoke it.
            Some(Err(_)) if !own.is_empty() => return Some(Assignment::Leave),
            Some(Err(word)) => {
                return Some(Assignment::Refuse(format!(
                    "the address pool {name:?} has an invalid range {word:?}"
                )));
            }
            None => {
                return Some(Assignment::Refuse(format!(
                    "the ConfigMap {NAMESPACE}/{NAME} has no pool {name:?}"
                )));
            }
        };
        let taken = addresses_in_use(service, &own, nodes, others);
        let is_free =
            |address: &IpAddr| !taken.contains(address) && ranges.iter().any(|range| range.contains(address));
        if let Some(wanted) = wanted.filter(|wanted| !is_free(wanted)) {
            return Some(Assignment::Refuse(format!(
                "the address {wanted} is taken, or not in the pool {name:?}"
            )));
        }
        let shared = others.iter().filter(|other| can_share(service, other)).flat_map(|other| of_pool(other));
        let preferred: Vec<IpAddr> = wanted.into_iter().chain(own).chain(shared).collect();
        let families = spec.ip_families.clone().unwrap_or_else(|| vec!["IPv4".into()]);
        let found = families.iter().filter_map(|family| {
            let is_of_family = |address: &IpAddr| address.is_ipv4() == (family == "IPv4");
            let all = ranges.iter().filter(|range| is_of_family(range.start())).flat_map(each);
            preferred.iter().copied().filter(is_of_family).chain(all).find(is_free)
        });
        let found: Vec<String> = found.map(|address| address.to_string()).collect();
        Some(if found.is_empty() {
            Assignment::Refuse(format!("the pool {name:?} has no free address"))
        } else {
            Assignment::Addresses(found)
        })
    }

    /// Returns the pool that contains the address. If no valid pool contains it but it is already allocated
    /// (`was_given`), it is attributed to a pool whose definition fails to parse, if there is one.
    fn pool_of(&self, address: IpAddr, was_given: bool) -> Option<&str> {
        let has = |ranges: &Ranges| ranges.iter().any(|range| range.contains(&address));
        let found = self.0.iter().find(|(_, pool)| pool.as_ref().is_ok_and(has));
        found
            .or_else(|| self.0.iter().find(|(_, pool)| was_given && pool.is_err()))
            .map(|(name, _)| name.as_str())
    }
}

fn requested_address(service: &Service) -> Option<IpAddr> {
    service.spec.as_ref()?.load_balancer_ip.as_ref()?.parse().ok()
}

/// Returns the Service's current pool addresses.
fn of_pool(service: &Service) -> Vec<IpAddr> {
    if is_announced(service) { addresses(service) } else { Vec::new() }
}

fn addresses(service: &Service) -> Vec<IpAddr> {
    assigned_addresses(service).iter().filter_map(|address| address.parse().ok()).collect()
}

/// Returns whether `service` may use the pool addresses of `other`. A sharing key is not secret, so it applies
/// only within a namespace.
fn can_share(service: &Service, other: &Service) -> bool {
    let (Some(ours), Some(theirs)) = (&service.spec, &other.spec) else { return false };
    // One node announces the address, so with the `Local` policy it needs pods of both Services.
    let has_same_nodes = ours.external_traffic_policy == theirs.external_traffic_policy
        && (ours.external_traffic_policy.as_deref() != Some("Local")
            || ours.selector == theirs.selector && ours.selector.iter().any(|labels| !labels.is_empty()));
    sharing_key(service).is_some_and(|key| sharing_key(other) == Some(key))
        && refs::namespace(service) == refs::namespace(other)
        && is_announced(other)
        && has_same_nodes
        && BTreeSet::from_iter(ports(service)).is_disjoint(&ports(other).collect())
}

fn sharing_key(service: &Service) -> Option<&String> {
    let annotations = service.metadata.annotations.as_ref()?;
    SHARING_KEYS.iter().find_map(|name| annotations.get(*name)).filter(|key| !key.is_empty())
}

/// Returns the addresses used by nodes, and by Services that cannot share them. If two such Services have the
/// same address, for example after a restore, the older Service keeps it.
fn addresses_in_use(
    service: &Service,
    own: &[IpAddr],
    nodes: &[Arc<Node>],
    others: &[Arc<Service>],
) -> BTreeSet<IpAddr> {
    let others = others.iter().filter(|other| {
        (refs::namespace(&***other), refs::name(&***other)) != (refs::namespace(service), refs::name(service))
    });
    let of_others = others.filter(|other| !can_share(service, other)).flat_map(|other| {
        addresses(other).into_iter().filter(|address| !own.contains(address) || age(other) < age(service))
    });
    let of_nodes =
        nodes.iter().flat_map(|node| &node.status).flat_map(|status| status.addresses.iter().flatten());
    of_nodes.filter_map(|one| one.address.parse().ok()).chain(of_others).collect()
}

/// Parses an address, range or CIDR. An IPv4 CIDR excludes its first and last address, which clients may
/// treat as network and broadcast addresses.
fn range(text: &str) -> Option<RangeInclusive<IpAddr>> {
    if let Ok(network) = text.parse::<IpNet>() {
        let first = network.hosts().next()?;
        return Some(first..=network.hosts().next_back()?);
    }
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last): (IpAddr, IpAddr) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
    (first.is_ipv4() == last.is_ipv4() && first <= last).then_some(first..=last)
}

fn each(range: &RangeInclusive<IpAddr>) -> impl Iterator<Item = IpAddr> {
    let next = |address: &IpAddr| match address {
        IpAddr::V4(address) => Some(Ipv4Addr::from_bits(address.to_bits().checked_add(1)?).into()),
        IpAddr::V6(address) => Some(Ipv6Addr::from_bits(address.to_bits().checked_add(1)?).into()),
    };
    std::iter::successors(Some(*range.start()), next).take_while(|address| range.contains(address))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{super::plan::ANNOUNCED, *};

    fn pools(data: Value) -> Pools {
        let map = json!({"metadata": {"namespace": NAMESPACE, "name": NAME}, "data": data});
        Pools::read(
            client::protected::accept(&ADDRESS_POOLS, Arc::new(serde_json::from_value(map).unwrap()))
                .as_ref(),
        )
    }

    /// Builds a Service that has the pool address `has`, unless it is empty.
    fn service(name: &str, spec: Value, has: &str) -> Service {
        let announced = json!({"type": ANNOUNCED, "status": "True", "reason": "", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let status = json!({"loadBalancer": {"ingress": [{"ip": has}]}, "conditions": [announced]});
        let service =
            json!({"metadata": {"name": name}, "spec": spec, "status": (!has.is_empty()).then_some(status)});
        serde_json::from_value(service).unwrap()
    }

    fn plan(pools: &Pools, service: &Service, others: &[Service]) -> String {
        let node = json!({"status": {"addresses": [{"type": "InternalIP", "address": "10.0.0.1"}]}});
        let others: Vec<_> = others.iter().chain([service]).cloned().map(Arc::new).collect();
        match pools.plan(service, &[Arc::new(serde_json::from_value(node).unwrap())], &others) {
            None => "nodes".into(),
            Some(Assignment::Addresses(addresses)) => addresses.join(" "),
            Some(Assignment::Leave) => "as it is".into(),
            Some(Assignment::Refuse(_)) => "refused".into(),
        }
    }

    #[test]
    fn a_service_gets_a_free_address_and_keeps_it() {
        let pools =
            pools(json!({"default": "10.0.0.0/30, 10.0.0.8 - 10.0.0.9\nfd00::10/124", "other": "10.0.1.1"}));
        let has = |name: &str, address: &str| service(name, json!({}), address);
        let wants = |address: &str| service("m", json!({"loadBalancerIP": address}), "");
        let both = service("m", json!({"ipFamilies": ["IPv6", "IPv4"]}), "10.0.0.9");
        for (service, others, expect) in [
            (has("m", ""), vec![], "10.0.0.2"),
            (has("m", ""), vec![has("z", "10.0.0.2")], "10.0.0.8"),
            (has("m", ""), vec![has("a", "10.0.0.2"), has("b", "10.0.0.8"), has("c", "10.0.0.9")], "refused"),
            (has("m", "10.0.0.9"), vec![has("z", "10.0.0.9")], "10.0.0.9"),
            (has("m", "10.0.0.9"), vec![has("a", "10.0.0.9")], "10.0.0.2"),
            (has("m", "192.0.2.1"), vec![], "10.0.0.2"),
            (both, vec![], "fd00::10 10.0.0.9"),
            (wants("10.0.1.1"), vec![], "10.0.1.1"),
            (wants("10.0.1.1"), vec![has("z", "10.0.1.1")], "refused"),
            (wants("10.0.0.1"), vec![], "refused"),
            (wants("192.0.2.1"), vec![], "nodes"),
        ] {
            assert_eq!(plan(&pools, &service, &others), expect, "{service:?}");
        }
    }

    #[test]
    fn compatible_services_with_one_key_share_an_address() {
        let pools = pools(json!({"default": "10.0.0.8-10.0.0.9"}));
        // The words are the namespace, the key, the protocol, the traffic policy and the selected app.
        let keyed = |at: usize, words: &str, has: &str| {
            let words: Vec<&str> = words.split(' ').collect();
            let spec = json!({"ports": [{"port": 53, "protocol": words[2]}], "externalTrafficPolicy": words[3],
                "selector": words.get(4).map(|app| json!({"app": app}))});
            let mut service = service(&at.to_string(), spec, has);
            service.metadata.namespace = Some(words[0].into());
            service.metadata.annotations = Some([(SHARING_KEYS[at].into(), words[1].into())].into());
            service
        };
        for (first, second, shares) in [
            ("a k TCP Cluster x", "a k UDP Cluster y", true),
            ("a k TCP Local x", "a k UDP Local x", true),
            ("a k TCP Local x", "a k UDP Local y", false),
            ("a k TCP Local", "a k UDP Local", false),
            ("a k TCP Local x", "a k UDP Cluster x", false),
            ("a k TCP Cluster", "a k TCP Cluster", false),
            ("a k TCP Cluster", "a j UDP Cluster", false),
            ("a  TCP Cluster", "a  UDP Cluster", false),
            ("a k TCP Cluster", "b k UDP Cluster", false),
        ] {
            for has in ["", "10.0.0.9"] {
                let found = plan(&pools, &keyed(1, second, has), &[keyed(0, first, "10.0.0.9")]);
                assert_eq!(found, if shares { "10.0.0.9" } else { "10.0.0.8" }, "{first}, {second}");
            }
        }
    }

    #[test]
    fn non_default_pools_are_selected_by_name() {
        let pools = pools(json!({"public": "10.0.1.1", "broken": "10.0.2.9-10.0.2.1"}));
        let of = |pool: &str, has: &str| {
            let mut service = service("m", json!({}), has);
            service.metadata.annotations = Some([(ADDRESS_POOL.to_owned(), pool.to_owned())].into());
            plan(&pools, &service, &[])
        };
        assert_eq!(plan(&pools, &service("m", json!({}), ""), &[]), "nodes");
        assert_eq!(
            [of("public", ""), of("gone", ""), of("broken", ""), of("broken", "10.0.2.1")],
            ["10.0.1.1", "refused", "refused", "as it is"]
        );
    }
}
