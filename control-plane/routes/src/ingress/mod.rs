//! Translates Ingresses into routing rules.
//!
//! A host belongs to the namespace that claimed it first: see [`crate::claims`]. Other namespaces cannot add
//! paths or certificates unless it is shared with them. Within a namespace, a Gateway takes precedence over
//! an Ingress.

mod aliases;
mod annotations;
mod guards;
mod settings;
mod site;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use api::{INGRESS_CONTROLLER, traffic_claims::Holder};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};

use self::site::{Entry, Site};
use crate::{
    Plan,
    backends::Backends,
    behavior::Behavior,
    claims::{AT_NODES, Claimant, Claims, HostOwners, default_host},
    hosts::Hosts,
    material::Lookup,
    port::{Listener, Mode, Port, Transport},
    precedence_key,
    table::Rule,
    tls::Identity,
};

/// The event reason for an Ingress that is partly or wholly not served.
pub const NOT_SERVED: &str = "IngressNotServed";
/// The event reason for an annotation that has no effect.
const IGNORED: &str = "AnnotationIgnored";

/// The legacy Ingress class annotation.
const CLASS: &str = "kubernetes.io/ingress.class";

/// Whether an Ingress is served by the built-in ingress proxy.
pub fn is_ours<'a>(ingress: &Ingress, classes: impl IntoIterator<Item = &'a Arc<IngressClass>>) -> bool {
    let Some(name) = class_name(ingress) else { return false };
    let class = classes.into_iter().find(|class| class.metadata.name.as_ref() == Some(name));
    class.and_then(|class| class.spec.as_ref()?.controller.as_deref()) == Some(INGRESS_CONTROLLER)
}

/// The class that an Ingress names in its spec or in the legacy annotation.
pub fn class_name(ingress: &Ingress) -> Option<&String> {
    let named = ingress.spec.as_ref().and_then(|spec| spec.ingress_class_name.as_ref());
    named.or_else(|| ingress.metadata.annotations.as_ref()?.get(CLASS))
}

/// Which namespaces may use which hosts at the nodes' addresses.
#[derive(Debug, Default)]
pub struct HostAccess(Arc<HostOwners>);

impl HostAccess {
    /// Reads from the host claims which namespace owns each host, and which others may use it.
    pub fn new(claims: &Claims) -> Self {
        Self(claims.host_owners().remove(AT_NODES).unwrap_or_default())
    }

    /// Returns whether all of an Ingress's rules are for hosts that its namespace cannot use.
    pub fn refuses_all(&self, ingress: &Ingress) -> bool {
        let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
        let is_refused = |host: &str| self.0.of(host).is_some_and(|owner| !owner.allows(namespace));
        ingress.spec.as_ref().is_some_and(|spec| {
            spec.default_backend.is_none()
                && spec.rules.iter().flatten().all(|rule| rule.host.as_deref().is_some_and(is_refused))
        })
    }
}

impl Plan {
    /// Adds this controller's Ingresses to the plan, on an HTTP and an HTTPS port. Call this after adding the
    /// Gateways.
    pub fn add_ingresses(
        &mut self,
        ingresses: &[Arc<Ingress>],
        classes: &[Arc<IngressClass>],
        backends: &mut Backends<'_>,
        lookup: Lookup<'_>,
        [plain, secure]: [u16; 2],
    ) {
        let mut ours: Vec<_> = ingresses.iter().filter(|one| is_ours(one, classes)).collect();
        if ours.is_empty() {
            return;
        }
        ours.sort_by_key(|one| precedence_key(&one.metadata));
        let regex_hosts: HashSet<_> = ours.iter().flat_map(|one| site::regex_hosts(one)).collect();
        let read =
            |one| Site::read(one, &regex_hosts, backends, lookup, &mut self.patterns, &mut self.copies);
        let mut sites: Vec<Site> = ours.into_iter().map(read).collect();
        drop_foreign_hosts(&mut sites, &mut self.claims);
        attach_canaries(&mut sites);
        share_sessions(&mut sites);
        aliases::resolve(&mut sites, &mut self.copies);
        let (certificates, tls_hosts) = (certificates(&sites), tls_hosts(&sites));
        for (number, transport) in [(plain, Transport::Http), (secure, Transport::Tls)] {
            if let Some(holder) = self.claims.service_on("TCP", number.into()) {
                let why = format!(
                    "port {number} of the nodes is used by a Service in the namespace {}",
                    holder.namespace
                );
                sites.iter_mut().for_each(|site| site.fault(NOT_SERVED, why.clone()));
                continue;
            }
            let port = self.ports.entry(number).or_insert_with(|| Port::new(transport));
            for site in &mut sites {
                match port.transport == transport {
                    true => serve(site, number, port, &certificates, &tls_hosts),
                    false => site
                        .fault(NOT_SERVED, format!("a Gateway uses port {number} with a different protocol")),
                }
            }
            // Add a catch-all listener, so that requests for unknown hosts get an HTTP error response.
            let default =
                port.listeners.get_or_insert("", || Listener { mode: Mode::Http, ..Listener::default() });
            if let Some(rule) = default.table.rules().next().filter(|_| !default.belongs_to_gateway) {
                self.claims
                    .record_claim(default_host(number.into()), Holder::new(&rule.owner.key.0, "Ingress", ""));
            }
        }
        self.faults.extend(sites.into_iter().flat_map(|site| site.faults));
    }
}

/// Removes from each Ingress the hosts that another namespace owns, directly or through a wildcard.
fn drop_foreign_hosts(sites: &mut [Site], claims: &mut Claims) {
    for site in sites {
        let owner = Arc::clone(&site.owner);
        let by = Claimant {
            scope: AT_NODES,
            namespace: &owner.key.0,
            kind: "Ingress",
            is_admitted: &|_, _| false,
        };
        let mut hosts: BTreeSet<String> = site.entries.iter().map(|entry| entry.host.clone()).collect();
        hosts.retain(|host| {
            let taken = claims.take_host(host, by).map_err(|why| site.fault(NOT_SERVED, why));
            claims.share_host(host, by, site.settings.shares_hosts_with.iter().map(String::as_str));
            taken.is_ok()
        });
        site.entries.retain(|entry| hosts.contains(&entry.host));
    }
}

/// Attaches each canary's backends to the primary rules with the same namespace, host and path. The primary's
/// annotations apply.
fn attach_canaries(sites: &mut [Site]) {
    let (canaries, mains): (Vec<_>, Vec<_>) =
        sites.iter_mut().partition(|site| site.settings.canary.is_some());
    if canaries.is_empty() {
        return;
    }
    let mut rules = HashMap::new();
    for Site { owner, entries, settings, .. } in mains {
        for entry in entries.iter_mut().filter(|entry| !entry.rule.backends.0.is_empty()) {
            rules.entry((owner.key.0.clone(), entry.place())).or_insert((entry, &*settings));
        }
    }
    for site in canaries {
        let Some(canary) = site.settings.canary.clone().map(Arc::new) else { continue };
        for entry in std::mem::take(&mut site.entries) {
            let main = rules.get_mut(&(site.owner.key.0.clone(), entry.place()));
            match main.filter(|(main, _)| main.rule.canary.is_none()).zip(entry.rule.backends.pick(0)) {
                Some(_) if entry.rule.behavior.refusal.is_some() => {}
                Some(((main, settings), target)) => {
                    let target = settings.target(Arc::clone(&target.backend));
                    main.rule.canary = Some(Arc::new((Arc::clone(&canary), target)))
                }
                None => {
                    let place = format!("{}{}", entry.host, entry.path.unwrap_or_default());
                    let why = "no primary Ingress in the namespace has this rule, or it already has a canary";
                    site.fault(NOT_SERVED, format!("canary for {place:?}: {why}"));
                }
            }
        }
    }
}

/// Lets all rules for a Service port follow the session cookie that one Ingress of the namespace sets.
fn share_sessions(sites: &mut [Site]) {
    let backend = |rule: &Rule| {
        let path = rule.ingress_path.as_ref()?;
        Some((rule.owner.key.0.clone(), path.service.clone(), path.port.clone()))
    };
    let rules = sites.iter().flat_map(|site| &site.entries).map(|entry| &entry.rule);
    let sticky: HashMap<_, _> = rules
        .filter(|rule| rule.behavior.affinity.is_some())
        .filter_map(|rule| Some((backend(rule)?, Arc::clone(&rule.behavior))))
        .collect();
    if sticky.is_empty() {
        return;
    }
    for entry in sites.iter_mut().flat_map(|site| &mut site.entries) {
        entry.rule.shared_sessions = backend(&entry.rule).and_then(|key| sticky.get(&key).cloned());
    }
}

/// Selects each host's certificate: the first match from a namespace that serves the host.
fn certificates(sites: &[Site]) -> HashMap<String, Identity> {
    let mut by_namespace: BTreeMap<&str, Hosts<&Identity>> = BTreeMap::new();
    for site in sites {
        for (host, identity) in &site.certificates {
            by_namespace.entry(&site.owner.key.0).or_default().get_or_insert(host, || identity);
        }
    }
    let mut by_host = HashMap::new();
    for site in sites {
        let Some(known) = by_namespace.get(site.owner.key.0.as_str()) else { continue };
        for entry in &site.entries {
            if let Some(identity) = known.named(&entry.host).next() {
                by_host.entry(entry.host.clone()).or_insert_with(|| Identity::clone(identity));
            }
        }
    }
    by_host
}

/// Returns the hosts of the Ingresses that have `spec.tls`, and the hosts in their namespaces that their
/// wildcard rules cover. Other hosts are not redirected to HTTPS merely because a certificate covers them.
fn tls_hosts(sites: &[Site]) -> BTreeSet<String> {
    let has_tls =
        |site: &Site| site.ingress.spec.iter().flat_map(|spec| &spec.tls).any(|tls| !tls.is_empty());
    let mut wildcards = HashSet::new();
    for site in sites.iter().filter(|site| has_tls(site) && site.settings.canary.is_none()) {
        let rules = site.ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
        let parents = rules.filter_map(|rule| rule.host.as_deref()?.strip_prefix("*."));
        wildcards.extend(parents.map(|parent| (site.owner.key.0.as_str(), parent)));
    }
    let mut hosts = BTreeSet::new();
    for site in sites {
        for Entry { host, .. } in &site.entries {
            let parent = host.split_once('.').map_or("", |(_, parent)| parent);
            if has_tls(site) || wildcards.contains(&(site.owner.key.0.as_str(), parent)) {
                hosts.insert(host.clone());
            }
        }
    }
    hosts
}

/// Adds an Ingress's rules to a port. Each host gets a separate listener.
fn serve(
    site: &mut Site,
    number: u16,
    port: &mut Port,
    certificates: &HashMap<String, Identity>,
    tls_hosts: &BTreeSet<String>,
) {
    let passes_through = site.settings.passes_through;
    // Annotations can make a behavior megabytes large, so rules that share one also share its modified copy.
    let mut without_redirect = HashMap::new();
    let mut entries = site.entries.clone();
    if passes_through && port.transport == Transport::Tls {
        keep_connection_rules(&mut entries);
    }
    for entry in entries {
        let host = entry.host.as_str();
        if belongs_to_gateway(port, host, &site.owner.key.0) {
            site.fault(NOT_SERVED, format!("host {host:?}: a Gateway serves it on port {number}"));
            continue;
        }
        let certificate = certificates.get(host);
        let is_passed = passes_through && port.transport == Transport::Tls && !host.is_empty();
        let mode = if is_passed { Mode::Passthrough } else { Mode::Http };
        let listener = port.listeners.get_or_insert(host, || Listener {
            mode,
            certificates: certificate.cloned().into_iter().collect(),
            ..Listener::default()
        });
        if listener.mode != mode {
            site.fault(
                NOT_SERVED,
                format!("host {host:?}: an older Ingress has a conflicting ssl-passthrough setting"),
            );
            if is_passed || entry.rule.behavior.access.is_open() {
                continue;
            }
            // Close the listener, because passthrough would bypass this Ingress's access controls.
            listener.mode = Mode::Closed;
        }
        let mut rule = entry.rule;
        let has_tls = !host.is_empty() && tls_hosts.contains(host);
        if rule.behavior.redirects_to_tls && !has_tls && !passes_through {
            let copy = || Arc::new(Behavior { redirects_to_tls: false, ..Behavior::clone(&rule.behavior) });
            let behavior = without_redirect.entry(Arc::as_ptr(&rule.behavior)).or_insert_with(copy);
            rule = Rule { behavior: Arc::clone(behavior), ..rule };
        }
        host.clone_into(&mut listener.table.ingress_host);
        listener.table.add("", rule);
    }
}

/// Removes the rules that must not receive a host's passthrough connections: rules without a backend, and
/// other paths if the host has a rule for `/`.
fn keep_connection_rules(entries: &mut Vec<Entry>) {
    let is_root = |entry: &Entry| entry.path.as_deref() == Some("/");
    let with_root: HashSet<String> =
        entries.iter().filter(|entry| is_root(entry)).map(|entry| entry.host.clone()).collect();
    entries.retain(|entry| {
        entry.host.is_empty()
            || !entry.rule.backends.0.is_empty() && (is_root(entry) || !with_root.contains(&entry.host))
    });
}

/// Returns whether a Gateway serves this host through an exact listener or a route. Wildcard routes of other
/// namespaces do not count, because the Ingress claimed the host first.
fn belongs_to_gateway(port: &Port, host: &str, namespace: &str) -> bool {
    let as_gateways_write_it = host.replacen("*.", "**.", 1);
    let has_route = |listener: &Listener| {
        let hosts = &listener.table.hosts;
        !host.is_empty() && hosts.get(&as_gateways_write_it).is_some()
            || hosts.named(host).flatten().any(|rule| rule.owner.key.0 == namespace)
    };
    port.listeners.get(&as_gateways_write_it).is_some_and(|listener| listener.belongs_to_gateway)
        || port.listeners.matching(host).any(|listener| listener.belongs_to_gateway && has_route(listener))
}
