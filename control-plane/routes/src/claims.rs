//! Tracks who owns each hostname, and each port on the node addresses. See [`api::traffic_claims`] for the
//! table that stores these claims.
//!
//! On all ports, a host belongs to the namespace recorded in the table. An unclaimed host is assigned to the
//! first object that claims it while the routing plan is computed. A Gateway with dedicated addresses has its
//! own set of host claims, called a *scope*.
//!
//! | claim | holder |
//! |---|---|
//! | `host HOST`, with ` at NAMESPACE/GATEWAY` unless it is at the nodes | the namespace |
//! | `share HOST of NAMESPACE with GUEST` | the namespace |
//! | `listener PROTOCOL/PORT HOST`, at the nodes | the Gateway or ListenerSet |
//! | `default TCP/PORT`, the requests for all other hosts | a namespace with Ingress rules that name no host |
//! | `TCP/PORT` | a Service alone, or all Gateways together |

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use api::traffic_claims::{self, Holder, Table};

use crate::{
    hosts::Hosts,
    limits,
    material::{Lookup, Source},
};

/// The ConfigMap key that lists the namespaces allowed to use any other namespace's hosts.
pub const TRUSTED_NAMESPACES: &str = "trusted-namespaces";
/// The ConfigMap key that lists the allowed backend ports for EndpointSlice endpoints that point to a node's
/// address.
pub const NODE_BACKEND_PORTS: &str = "node-backend-ports";
/// The owner kind recorded in the claims table for a port that Gateways listen on.
pub const GATEWAY: &str = "Gateway";
/// The owner kind recorded in the claims table for a host that a route claims through a listener with a less
/// specific hostname.
pub(crate) const ROUTE: &str = "Route";
/// Private top-level domains, which one namespace can own entirely.
const PRIVATE_DOMAINS: [&str; 9] =
    ["corp", "example", "home", "internal", "invalid", "lan", "local", "localhost", "test"];
/// The name of the set of host claims shared by everything served on the node addresses. A Gateway with
/// dedicated addresses has its own set.
pub(crate) const AT_NODES: &str = "";

/// The stored claims table, and the claims made while computing one routing plan.
#[derive(Debug, Default)]
pub struct Claims {
    /// The stored host and port claims, plus those made while computing the current routing plan.
    known: Table,
    /// The host and port claims made while computing the current routing plan. The controller stores them as
    /// the new claims table.
    pub made: Table,
    scopes: HashMap<String, Scope>,
    /// Hosts that the administrator opened to all namespaces.
    shared: Hosts<()>,
    /// See [`TRUSTED_NAMESPACES`].
    trusted: BTreeSet<String>,
    /// See [`NODE_BACKEND_PORTS`].
    pub node_backend_ports: BTreeSet<u16>,
    /// For each namespace, the number of (host, other namespace) pairs for which it has granted access.
    share_counts: HashMap<String, usize>,
}

#[derive(Debug, Default)]
struct Scope {
    /// Each claimed host pattern and its namespace.
    owners: Hosts<(String, String)>,
    /// Like `owners`, for route hosts. Keyed by the reversed host, so that the hosts under a wildcard are
    /// adjacent.
    of_routes: BTreeMap<String, (String, String)>,
}

/// The namespace that owns each hostname, indexed for checking requests. Covers either the node addresses or
/// one Gateway with dedicated addresses.
#[derive(Debug, Default)]
pub(crate) struct HostOwners {
    owners: Hosts<HostOwner>,
    /// Hosts that the administrator opened to all namespaces.
    shared: Arc<Hosts<()>>,
}

/// The namespaces that may receive a host's requests.
#[derive(Debug)]
pub(crate) struct HostOwner {
    /// The claimed host or wildcard, in [`Hosts`] key format.
    pub host: String,
    pub namespace: String,
    guests: HashSet<String>,
}

impl HostOwners {
    /// The owner of a request's host. None if the host is open to all namespaces.
    pub fn of(&self, host: &str) -> Option<&HostOwner> {
        self.owners.named(host).next().filter(|_| self.shared.nearest(host).is_none())
    }
}

impl HostOwner {
    /// Whether a namespace owns the host or has been granted guest access to it.
    pub fn allows(&self, namespace: &str) -> bool {
        self.namespace == namespace || self.guests.contains(namespace) || self.guests.contains("*")
    }
}

/// An object that claims a host.
#[derive(Clone, Copy)]
pub(crate) struct Claimant<'a> {
    pub scope: &'a str,
    pub namespace: &'a str,
    pub kind: &'static str,
    /// Given an owner namespace and a host that it holds through a listener, returns whether this object may
    /// use the host.
    pub is_admitted: &'a dyn Fn(&str, &str) -> bool,
}

impl Claims {
    /// Reads the cluster's claims ConfigMap. If it does not exist, conflicts are resolved by object age.
    pub fn read(lookup: Lookup<'_>) -> Self {
        let map = lookup(&Source::ConfigMap((traffic_claims::NAMESPACE.into(), traffic_claims::NAME.into())));
        let text = |key: &str| {
            let bytes = map.as_ref().and_then(|map| map.data.get(key));
            bytes.and_then(|bytes| std::str::from_utf8(bytes).ok()).unwrap_or_default()
        };
        let claims = Self::new(
            traffic_claims::parse(text(traffic_claims::CLAIMS)),
            text(traffic_claims::SHARED_HOSTS),
        );
        let ports = traffic_claims::entries(text(NODE_BACKEND_PORTS)).filter_map(|port| port.parse().ok());
        Self { node_backend_ports: ports.collect(), ..claims.trusting(text(TRUSTED_NAMESPACES)) }
    }

    /// Allows the listed namespaces to use hosts owned by any other namespace.
    #[must_use]
    pub fn trusting(self, namespaces: &str) -> Self {
        let names = traffic_claims::entries(namespaces).filter(|name| api::names::is_dns_label(name));
        Self { trusted: names.map(str::to_owned).collect(), ..self }
    }

    /// Creates the claims from a table and a list of shared hosts, in which `*` matches all hosts.
    pub fn new(known: Table, shared_hosts: &str) -> Self {
        let mut claims = Self::default();
        for (claim, holder) in &known {
            let Some(rest) = claim.strip_prefix("host ") else { continue };
            let (host, scope) = rest.split_once(" at ").unwrap_or((rest, AT_NODES));
            claims.scopes.entry(scope.to_owned()).or_default().enter(host, holder);
        }
        for host in traffic_claims::entries(shared_hosts) {
            let key =
                if host == "*" { String::new() } else { host.to_ascii_lowercase().replacen("*.", "**.", 1) };
            claims.shared.get_or_insert(&key, || ());
        }
        Self { known, ..claims }
    }

    /// Returns the host owners for the node addresses and for each Gateway with dedicated addresses.
    pub(crate) fn host_owners(&self) -> HashMap<&str, Arc<HostOwners>> {
        let shared = Arc::new(self.shared.clone());
        let mut by_scope = HashMap::new();
        for (name, scope) in &self.scopes {
            let mut owners = Hosts::default();
            for (host, namespace) in scope.owners.values().filter(|(host, _)| !is_top_level_wildcard(host)) {
                let prefix = share(host, namespace, "");
                let claims = self.known.range(prefix.clone()..);
                let guests = claims.map_while(|(claim, _)| claim.strip_prefix(prefix.as_str()));
                owners.get_or_insert(host, || HostOwner {
                    host: host.clone(),
                    namespace: namespace.clone(),
                    guests: guests.map(str::to_owned).chain(self.trusted.iter().cloned()).collect(),
                });
            }
            by_scope.insert(name.as_str(), Arc::new(HostOwners { owners, shared: Arc::clone(&shared) }));
        }
        by_scope
    }

    /// Returns a claim's holder.
    pub(crate) fn holder(&self, claim: &str) -> Option<&Holder> {
        self.known.get(claim)
    }

    /// Records a claim. The caller must have checked that it is free or already held by `holder`.
    pub(crate) fn record_claim(&mut self, claim: String, holder: Holder) {
        self.made.entry(claim.clone()).or_insert_with(|| holder.clone());
        self.known.entry(claim).or_insert(holder);
    }

    /// Returns the Service that holds a port on the node addresses.
    pub(crate) fn service_on(&self, protocol: &str, port: i32) -> Option<&Holder> {
        self.holder(&traffic_claims::node_port(protocol, port)).filter(|holder| holder.kind != GATEWAY)
    }

    /// Claims a host, given in [`Hosts`] key format. The claimant's namespace becomes the owner, or uses the
    /// host as a guest if it is shared by another owner. Returns the reason if the claim is denied.
    pub(crate) fn take_host(&mut self, host: &str, by: Claimant<'_>) -> Result<(), String> {
        if host.is_empty() {
            return Ok(());
        }
        // A shared host keeps its owner, which regains exclusive use when the administrator stops sharing it.
        let (known, is_shared) =
            (&self.known, self.shared.matching(host).next().is_some() || self.trusted.contains(by.namespace));
        let is_guest = |owner: &str, key: &str| {
            is_shared || [by.namespace, "*"].iter().any(|guest| known.contains_key(&share(key, owner, guest)))
        };
        let refused = |why: &str| Err(format!("host {:?}: {why}", host.replacen("**.", "*.", 1)));
        if host.contains(char::is_whitespace) {
            return refused("invalid host name");
        }
        let scope = self.scopes.entry(by.scope.to_owned()).or_default();
        let exact = scope.owners.get(host);
        let nearest = exact.or_else(|| scope.owners.named(host).find(|(key, _)| !is_top_level_wildcard(key)));
        if let Some((key, owner)) = nearest.filter(|(_, owner)| owner != by.namespace) {
            let is_admitted = (by.is_admitted)(owner, key);
            if !is_admitted && !is_guest(owner, key) {
                return refused(&format!(
                    "another namespace owns it; its owner can set the annotation \
                     kontiki.io/share-hosts-with, or an administrator can add {} to \
                     {TRUSTED_NAMESPACES} in the ConfigMap {}/{}",
                    by.namespace,
                    traffic_claims::NAMESPACE,
                    traffic_claims::NAME
                ));
            }
            // Record no claim for a namespace that uses another's host, so that it loses access when sharing
            // is revoked.
            if exact.is_some() || !is_admitted {
                return Ok(());
            }
        }
        // A wildcard listener would be more specific than the route's listener, and would shadow the route.
        let is_hidden = |(key, owner): &(String, String)| owner != by.namespace && !is_guest(owner, key);
        if exact.is_none() && scope.routes_below(host).any(is_hidden) {
            return refused("it covers a host used by a route in another namespace");
        }
        let holder = Holder::new(by.namespace, by.kind, "");
        scope.enter(host, &holder);
        let at = if by.scope == AT_NODES { "" } else { " at " };
        self.record_claim(format!("host {host}{at}{}", by.scope), holder);
        Ok(())
    }

    /// Shares a host with guest namespaces, if the claimant owns it. The guest `*` matches all namespaces.
    pub(crate) fn share_host<'g>(
        &mut self,
        host: &str,
        by: Claimant<'_>,
        guests: impl Iterator<Item = &'g str>,
    ) {
        let owner = self.scopes.get(by.scope).and_then(|scope| scope.owners.get(host));
        if owner.is_none_or(|(_, owner)| owner != by.namespace) {
            return;
        }
        // Validate the namespace names, or an annotation could inject a line into the stored claims table.
        let is_name = |guest: &&str| *guest == "*" || api::names::is_dns_label(guest);
        for guest in guests.take(limits::GUESTS_MAX).filter(is_name).filter(|guest| *guest != by.namespace) {
            let count = self.share_counts.entry(by.namespace.to_owned()).or_default();
            if *count == limits::SHARES_MAX {
                return;
            }
            let claim = share(host, by.namespace, guest);
            *count += usize::from(!self.made.contains_key(&claim));
            self.record_claim(claim, Holder::new(by.namespace, "", ""));
        }
    }
}

impl Scope {
    fn enter(&mut self, host: &str, holder: &Holder) {
        let entry = || (host.to_owned(), holder.namespace.clone());
        self.owners.get_or_insert(host, entry);
        if holder.kind == ROUTE {
            self.of_routes.entry(host.chars().rev().collect()).or_insert_with(entry);
        }
    }

    /// Returns the route hosts under a wildcard. Empty if `host` is not a wildcard.
    fn routes_below(&self, host: &str) -> impl Iterator<Item = &(String, String)> {
        let is_wildcard = host.starts_with('*');
        let end: String = host.trim_start_matches('*').chars().rev().collect();
        let from = self.of_routes.range(end.clone()..);
        from.take_while(move |(key, _)| is_wildcard && key.starts_with(&end)).map(|(_, entry)| entry)
    }
}

/// Returns the key of the claim that lets Ingresses receive the requests on a port whose host is unclaimed.
pub(crate) fn default_host(port: i32) -> String {
    format!("default TCP/{port}")
}

/// Returns whether this is a wildcard for a public top-level domain, such as `*.com`. It is served, but
/// reserves no hosts.
fn is_top_level_wildcard(key: &str) -> bool {
    let domain = key.split_once("*.").map(|(_, domain)| domain);
    domain.is_some_and(|domain| !domain.contains('.') && !PRIVATE_DOMAINS.contains(&domain))
}

fn share(host: &str, owner: &str, guest: &str) -> String {
    format!("share {host} of {owner} with {guest}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn by(namespace: &str) -> Claimant<'_> {
        Claimant { scope: AT_NODES, namespace, kind: "Ingress", is_admitted: &|_, _| false }
    }

    #[test]
    fn a_wildcard_for_a_top_level_domain_reserves_no_hosts() {
        for (wildcard, host, is_free) in [
            ("*.com", "shop.com", true),
            ("**.com", "www.shop.com", true),
            ("**.com", "*.shop.com", true),
            ("**.com", "**.com", false),
            ("**.shop.com", "www.shop.com", false),
            ("*.internal", "shop.internal", false),
        ] {
            let mut claims = Claims::default();
            claims.take_host(wildcard, by("first")).unwrap();
            assert_eq!(claims.take_host(host, by("second")).is_ok(), is_free, "{wildcard} {host}");
        }
    }

    #[test]
    fn hosts_times_guests_are_bounded_for_each_namespace() {
        let guests: Vec<String> = (0..limits::GUESTS_MAX).map(|number| format!("guest{number}")).collect();
        let mut claims = Claims::default();
        for (number, namespace) in std::iter::repeat_n("hog", 1000).chain(["shop"]).enumerate() {
            let host = format!("{number}.io");
            claims.take_host(&host, by(namespace)).unwrap();
            claims.share_host(&host, by(namespace), guests.iter().map(String::as_str));
        }
        assert_eq!(claims.made.len(), 1001 + limits::SHARES_MAX + limits::GUESTS_MAX);
    }
}
