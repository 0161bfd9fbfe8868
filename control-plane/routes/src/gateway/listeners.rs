//! Plans a listener: its port and host claims, allowed route kinds and certificates.

use api::traffic_claims::INGRESS_PORTS;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{
    Condition, ListenerStatus, Objects,
    claims::NodeListeners,
    kinds::{GROUP, Gateway, Listener, RouteKind},
};
use crate::{
    Key, Owner, Plan, key,
    material::Lookup,
    port::{self, Mode, Port, Transport},
    tls::{Bundles, ClientValidation, Identity},
};

/// A Gateway or a ListenerSet.
#[derive(Clone)]
pub(super) struct Parent<'a> {
    pub owner: Owner,
    pub metadata: &'a ObjectMeta,
    /// The Gateway itself, or the ListenerSet's parent Gateway.
    pub gateway: &'a Gateway,
    /// The client certificate that the Gateway presents to backends.
    pub client_certificate: Option<Identity>,
    /// Whether the Gateway uses the node addresses, where some ports are reserved.
    pub is_at_nodes: bool,
}

/// A listener of a Gateway that this controller manages.
pub(super) struct ManagedListener<'a> {
    pub parent: Owner,
    pub gateway: Key,
    pub listener: &'a Listener,
    pub status: ListenerStatus,
}

impl ManagedListener<'_> {
    /// Returns the listener's proxy configuration, if it is programmed.
    pub fn proxy_listener<'p>(&self, plan: &'p mut Plan) -> Option<&'p mut port::Listener> {
        let number = u16::try_from(self.listener.port).ok().filter(|_| self.status.holds("Programmed"))?;
        let plan = plan.of(&self.gateway);
        let ports = if self.listener.protocol == "UDP" { &mut plan.udp_ports } else { &mut plan.ports };
        ports.get_mut(&number)?.listeners.get_mut(&host_of(self.listener))
    }

    /// Returns the listener's protocol (`TCP` or `UDP`) and port in the Gateway's Service.
    ///
    /// If the Gateway has a dedicated address, a rejected listener keeps its Service port. Otherwise its
    /// clients would reach whichever Gateway holds that port on the nodes. If the Gateway uses the node
    /// addresses, a rejected listener's port is omitted, because the Service would forward traffic to the
    /// port's actual holder.
    pub fn service_port(&self, is_at_nodes: bool) -> Option<(&'static str, i32)> {
        let name = if protocol(self.listener)?.transport == Transport::Udp { "UDP" } else { "TCP" };
        (!is_at_nodes || self.status.holds("Accepted")).then_some((name, self.listener.port))
    }
}

/// The properties of a listener protocol.
#[derive(Clone, Copy)]
struct Protocol {
    transport: Transport,
    mode: Mode,
    /// The supported route kinds.
    kinds: &'static [&'static str],
}

fn protocol(listener: &Listener) -> Option<Protocol> {
    let passes = listener.tls.as_ref().is_some_and(|tls| tls.mode.as_deref() == Some("Passthrough"));
    let (transport, mode, kinds): (_, _, &[&str]) = match (listener.protocol.as_str(), passes) {
        ("HTTP", _) => (Transport::Http, Mode::Http, &["HTTPRoute", "GRPCRoute"]),
        ("HTTPS", false) => (Transport::Tls, Mode::Http, &["HTTPRoute", "GRPCRoute"]),
        ("TLS", false) => (Transport::Tls, Mode::Terminate, &["TLSRoute"]),
        ("TLS", true) => (Transport::Tls, Mode::Passthrough, &["TLSRoute"]),
        ("TCP", _) => (Transport::Tcp, Mode::Passthrough, &["TCPRoute"]),
        ("UDP", _) => (Transport::Udp, Mode::Passthrough, &["UDPRoute"]),
        _ => return None,
    };
    Some(Protocol { transport, mode, kinds })
}

impl<'a> Parent<'a> {
    /// Adds the listeners of a Gateway or ListenerSet to the routing plan.
    pub fn open(
        &self,
        plan: &mut Plan,
        objects: &Objects,
        listeners: &'a [Listener],
        node_listeners: &mut NodeListeners<'a>,
        lookup: Lookup<'_>,
    ) -> Vec<ManagedListener<'a>> {
        let gateway = key(&self.gateway.metadata);
        let open = listeners.iter().map(|listener| {
            let mut status = ListenerStatus {
                name: listener.name.clone(),
                kinds: Vec::new(),
                attached: 0,
                conditions: Vec::new(),
            };
            let mut faults = Vec::new();
            match protocol(listener) {
                Some(protocol) => {
                    let mut served =
                        self.prepare(objects, listener, protocol, lookup, &mut plan.bundles, &mut faults);
                    served.table.scope = super::claims::scope(&gateway, self.is_at_nodes);
                    served.table.parent_namespaces = vec![gateway.0.clone(), self.owner.key.0.clone()];
                    status.kinds = kinds(listener, protocol, &mut faults);
                    let is_valid = served.mode != Mode::Closed && !status.kinds.is_empty();
                    if !is_valid {
                        faults.push(Condition::no("Programmed", "Invalid", "see the other conditions"));
                    }
                    // If a listener has several problems, report a host or port conflict first, because it is
                    // the most informative.
                    let taken = self
                        .claim_host(&mut plan.claims, listener)
                        .and_then(|()| self.may_have_port(&plan.claims, node_listeners, listener))
                        .and_then(|()| take_port(plan.of(&gateway), listener, listeners, protocol, served))
                        .map(|()| self.claim_port(&mut plan.claims, node_listeners, listener));
                    faults.splice(..0, taken.err().into_iter().flatten());
                }
                None => faults.extend(rejection_conditions(
                    "UnsupportedProtocol",
                    "the supported protocols are HTTP, HTTPS, TLS, TCP and UDP",
                )),
            }
            let usual = ["Accepted", "ResolvedRefs", "Programmed"].map(Condition::yes);
            for usual in usual.into_iter().chain([Condition::no("Conflicted", "NoConflicts", "")]) {
                status
                    .conditions
                    .push(faults.iter().find(|fault| fault.kind == usual.kind).cloned().unwrap_or(usual));
            }
            ManagedListener { parent: self.owner.clone(), gateway: gateway.clone(), listener, status }
        });
        open.collect()
    }

    /// Builds a listener's proxy configuration, without routes. The listener is closed if its TLS settings
    /// are invalid.
    fn prepare(
        &self,
        objects: &Objects,
        listener: &Listener,
        protocol: Protocol,
        lookup: Lookup<'_>,
        bundles: &mut Bundles,
        faults: &mut Vec<Condition>,
    ) -> port::Listener {
        let client_certificate = self.client_certificate.clone();
        let mut served = port::Listener {
            mode: protocol.mode,
            client_certificate,
            belongs_to_gateway: true,
            ..Default::default()
        };
        if protocol.transport != Transport::Tls || protocol.mode == Mode::Passthrough {
            return served;
        }
        const INVALID: &str = "InvalidCertificateRef";
        let named = listener.tls.iter().flat_map(|tls| &tls.certificate_refs);
        match named
            .map(|one| objects.identity(&self.owner, one, lookup, INVALID))
            .collect::<Result<Vec<_>, _>>()
        {
            Ok(none) if none.is_empty() => {
                faults.push(Condition::unresolved(INVALID, "the listener has no certificateRefs"))
            }
            Ok(certificates) => served.certificates = certificates,
            Err(fault) => faults.push(fault),
        }
        let mut is_valid = !served.certificates.is_empty();
        if protocol.mode == Mode::Http {
            match self.client_validation(objects, listener.port, lookup, bundles, faults) {
                Ok(validation) => served.client_validation = validation,
                Err(fault) => {
                    faults.push(fault);
                    is_valid = false;
                }
            }
        }
        port::Listener { mode: if is_valid { protocol.mode } else { Mode::Closed }, ..served }
    }

    /// Returns the client certificate validation for an HTTPS port.
    fn client_validation(
        &self,
        objects: &Objects,
        port: i32,
        lookup: Lookup<'_>,
        bundles: &mut Bundles,
        faults: &mut Vec<Condition>,
    ) -> Result<Option<ClientValidation>, Condition> {
        let frontend = &self.gateway.spec.tls["frontend"];
        let own = frontend["perPort"].as_array().into_iter().flatten().find(|one| one["port"] == port);
        let validation = &own.map_or(&frontend["default"], |own| &own["tls"])["validation"];
        if validation.is_null() {
            return Ok(None);
        }
        let gateway = Owner { kind: "Gateway", key: key(&self.gateway.metadata) };
        let found = objects.authorities(&gateway, validation, lookup, bundles, "InvalidCACertificateKind");
        faults.extend(found.fault);
        let verifier = found.bundle.map(|bundle| bundle.verifier).ok_or_else(|| {
            Condition::no("Accepted", "NoValidCACertificate", "no CA certificate can be read")
        })?;
        let is_optional = validation["mode"] == "AllowInsecureFallback";
        Ok(Some(ClientValidation { version: found.version.into(), verifier, is_optional }))
    }
}

/// Returns the route kinds that a listener accepts.
fn kinds(listener: &Listener, protocol: Protocol, faults: &mut Vec<Condition>) -> Vec<&'static str> {
    let wanted = &listener.allowed_routes.kinds;
    let means =
        |one: &RouteKind, kind: &str| one.kind == kind && one.group.as_deref().unwrap_or(GROUP) == GROUP;
    if let Some(other) = wanted.iter().find(|one| !protocol.kinds.iter().any(|kind| means(one, kind))) {
        let why = format!("the protocol {} does not support {}", listener.protocol, other.kind);
        faults.push(Condition::unresolved("InvalidRouteKinds", why));
    }
    let is_wanted = |kind: &&str| wanted.is_empty() || wanted.iter().any(|one| means(one, kind));
    protocol.kinds.iter().copied().filter(is_wanted).collect()
}

/// Assigns a listener its port and host, or returns the conflict. `siblings` are the listeners of the same
/// Gateway or ListenerSet.
fn take_port(
    plan: &mut Plan,
    listener: &Listener,
    siblings: &[Listener],
    Protocol { transport, .. }: Protocol,
    served: port::Listener,
) -> Result<(), Vec<Condition>> {
    let is_udp = transport == Transport::Udp;
    let number = u16::try_from(listener.port)
        .map_err(|_| rejection_conditions("PortUnavailable", "invalid port number"))?;
    // A port that is already in use keeps its protocol. If listeners of the same object conflict over a free
    // port, all of them are rejected, because none is older than the others.
    let mut others = siblings.iter().filter(|other| other.port == listener.port).filter_map(protocol);
    let is_disputed =
        others.any(|other| other.transport != transport && (other.transport == Transport::Udp) == is_udp);
    let ports = if is_udp { &mut plan.udp_ports } else { &mut plan.ports };
    if ports.get(&number).map_or(is_disputed, |port| port.transport != transport) {
        return Err(conflict(
            "ProtocolConflict",
            "another listener uses this port with a different protocol",
        ));
    }
    let (listeners, host) =
        (&mut ports.entry(number).or_insert_with(|| Port::new(transport)).listeners, host_of(listener));
    if listeners.get(&host).is_some() {
        return Err(conflict("HostnameConflict", "another listener uses this port and host"));
    }
    listeners.get_or_insert(&host, || served);
    Ok(())
}

/// Returns whether two listeners on the same address could match the same connection or request.
pub(super) fn overlap(one: &Listener, other: &Listener) -> bool {
    let (Some(first), Some(second)) = (protocol(one), protocol(other)) else { return false };
    let [host, other_host] = [one, other].map(|listener| listener.hostname.as_deref().unwrap_or_default());
    one.port == other.port
        && (first.transport == Transport::Udp) == (second.transport == Transport::Udp)
        && (first.transport != second.transport || covers(host, other_host) || covers(other_host, host))
}

/// Returns whether `wide` matches every host that `narrow` matches. An empty string matches all hosts.
pub(super) fn covers(wide: &str, narrow: &str) -> bool {
    wide.is_empty()
        || wide == narrow
        || wide.strip_prefix('*').is_some_and(|end| narrow.ends_with(end) && narrow != end)
}

/// Returns whether the listener uses one of the ports that serve Ingresses, but with a different protocol.
pub(super) fn misuses_ingress_port(listener: &Listener) -> bool {
    let Some(Protocol { transport, .. }) = protocol(listener) else { return false };
    let mut theirs = INGRESS_PORTS.into_iter().zip([Transport::Http, Transport::Tls]);
    transport != Transport::Udp && theirs.any(|(port, theirs)| port == listener.port && theirs != transport)
}

pub(super) fn conflict(reason: &'static str, why: &str) -> Vec<Condition> {
    let mut conditions = rejection_conditions(reason, why);
    conditions.push(Condition::because("Conflicted", reason, why));
    conditions
}

pub(super) fn rejection_conditions(reason: &'static str, why: &str) -> Vec<Condition> {
    ["Accepted", "Programmed"].map(|kind| Condition::no(kind, reason, why)).into()
}

pub(super) fn host_of(listener: &Listener) -> String {
    hosts_key(listener.hostname.as_deref().unwrap_or_default())
}

/// Converts a hostname to a [`crate::hosts::Hosts`] key. Gateway API wildcards match any number of labels.
pub(super) fn hosts_key(host: &str) -> String {
    if host.starts_with("*.") { format!("*{host}") } else { host.to_owned() }
}
