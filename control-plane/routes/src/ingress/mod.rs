//! What Ingresses mean.
//!
//! A host belongs to the namespace of the oldest Ingress that names it. Other namespaces can add neither paths nor
//! certificates to it, unless that Ingress lets them. What a Gateway serves is never taken.

mod annotations;
mod guards;
mod settings;
mod site;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use api::INGRESS_CONTROLLER;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};

use self::site::Site;
use crate::{
    Plan,
    backends::Backends,
    behaviour::Behaviour,
    hosts::Hosts,
    material::Lookup,
    port::{Listener, Mode, Port, Transport},
    seniority,
    table::Rule,
    tls::Identity,
};

/// The reason of events about something that is not served.
const NOT_SERVED: &str = "IngressNotServed";
/// The reason of events about an annotation that does nothing.
const IGNORED: &str = "AnnotationIgnored";

/// Names the class of Ingresses of old.
const CLASS: &str = "kubernetes.io/ingress.class";

/// Whether the nodes serve an Ingress.
pub fn is_ours<'a>(ingress: &Ingress, classes: impl IntoIterator<Item = &'a Arc<IngressClass>>) -> bool {
    let named = ingress.spec.as_ref().and_then(|spec| spec.ingress_class_name.as_ref());
    let annotated = || ingress.metadata.annotations.as_ref()?.get(CLASS);
    let Some(name) = named.or_else(annotated) else { return false };
    let class = classes.into_iter().find(|class| class.metadata.name.as_ref() == Some(name));
    class.and_then(|class| class.spec.as_ref()?.controller.as_deref()) == Some(INGRESS_CONTROLLER)
}

impl Plan {
    /// Adds all Ingresses that are ours, on a port for plain requests and one for TLS. Gateways are to be added before.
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
        ours.sort_by_key(|one| seniority(&one.metadata));
        let mut sites: Vec<Site> = ours.into_iter().map(|one| Site::read(one, backends, lookup)).collect();
        drop_foreign_hosts(&mut sites);
        attach_canaries(&mut sites);
        let certificates = certificates(&sites);
        for (number, transport) in [(plain, Transport::Http), (secure, Transport::Tls)] {
            let port = self.ports.entry(number).or_insert_with(|| Port::new(transport));
            for site in &mut sites {
                match port.transport == transport {
                    true => serve(site, number, port, &certificates),
                    false => {
                        site.fault(NOT_SERVED, format!("a Gateway has port {number} for another protocol"))
                    }
                }
            }
            // Who asks for a host that nobody has gets an answer that says so.
            port.listeners.get_or_insert("", || Listener { mode: Mode::Http, ..Listener::default() });
        }
        self.faults.extend(sites.into_iter().flat_map(|site| site.faults));
    }
}

/// Takes from each Ingress the hosts that an older one of another namespace has, also by a wildcard.
fn drop_foreign_hosts(sites: &mut [Site]) {
    // The namespace that has a host, and those that it lets in.
    let mut claims: Hosts<(String, Vec<String>)> = Hosts::default();
    for site in sites {
        let namespace = site.owner.key.0.clone();
        for entry in std::mem::take(&mut site.entries) {
            let is_foreign = claims.named(&entry.host).next().is_some_and(|(owner, guests)| {
                *owner != namespace && !guests.iter().any(|guest| guest == "*" || *guest == namespace)
            });
            if is_foreign {
                let why = "an older Ingress of another namespace has it; see the annotation share-hosts-with";
                site.fault(NOT_SERVED, format!("host {:?}: {why}", entry.host));
                continue;
            }
            let (owner, guests) = claims.get_or_insert(&entry.host, || (namespace.clone(), Vec::new()));
            if *owner == namespace {
                guests.extend(site.settings.shares_hosts_with.iter().cloned());
            }
            site.entries.push(entry);
        }
    }
}

/// Moves the backends of each canary to the rules of its namespace with the same host and path, whose annotations count.
fn attach_canaries(sites: &mut [Site]) {
    let (mut canaries, mut mains): (Vec<_>, Vec<_>) =
        sites.iter_mut().partition(|site| site.settings.canary.is_some());
    for site in &mut canaries {
        let Some(canary) = site.settings.canary.clone() else { continue };
        for entry in std::mem::take(&mut site.entries) {
            let neighbours = mains.iter_mut().filter(|main| main.owner.key.0 == site.owner.key.0);
            let mut rules = neighbours.flat_map(|main| &mut main.entries);
            let main = rules.find(|main| (&main.host, &main.path) == (&entry.host, &entry.path));
            match main.filter(|main| main.rule.canary.is_none()).zip(entry.rule.backends.pick(0)) {
                Some(_) if entry.rule.behaviour.refusal.is_some() => {}
                Some((main, target)) => main.rule.canary = Some(Arc::new((canary.clone(), target.clone()))),
                None => {
                    let place = format!("{}{}", entry.host, entry.path.unwrap_or_default());
                    let why = "no other Ingress of the namespace has this rule, or it has a canary already";
                    site.fault(NOT_SERVED, format!("canary for {place:?}: {why}"));
                }
            }
        }
    }
}

/// The certificate of each host: the first that fits among those of a namespace that serves the host.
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

/// Adds the rules of an Ingress to a port. Each host is a listener of its own.
fn serve(site: &mut Site, number: u16, port: &mut Port, certificates: &HashMap<String, Identity>) {
    let passes_through = site.settings.passes_through;
    for entry in site.entries.clone() {
        let host = entry.host.as_str();
        if is_of_gateway(port, host) {
            site.fault(NOT_SERVED, format!("host {host:?}: a Gateway has it on port {number}"));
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
                format!("host {host:?}: an older Ingress says otherwise about ssl-passthrough"),
            );
            if is_passed || entry.rule.behaviour.access.is_open() {
                continue;
            }
            // The pods behind it would be reached without this Ingress' guards.
            listener.mode = Mode::Closed;
        }
        let mut rule = entry.rule;
        if rule.behaviour.redirects_to_tls && certificate.is_none() && !passes_through {
            let behaviour = Behaviour { redirects_to_tls: false, ..Behaviour::clone(&rule.behaviour) };
            rule = Rule { behaviour: Arc::new(behaviour), ..rule };
        }
        listener.table.add("", rule);
    }
}

/// Whether a listener of a Gateway has exactly this host, or a route of one names it.
fn is_of_gateway(port: &Port, host: &str) -> bool {
    let as_gateways_write_it = host.replacen("*.", "**.", 1);
    let has_route = |listener: &Listener| listener.table.hosts.named(host).next().is_some();
    port.listeners.get(&as_gateways_write_it).is_some_and(|listener| listener.is_of_gateway)
        || port.listeners.matching(host).any(|listener| listener.is_of_gateway && has_route(listener))
}
