//! The claims that listeners and routes make on hosts, and on ports of the node addresses.

use api::traffic_claims::{self, Holder};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{
    Condition, Objects, Route,
    kinds::Listener,
    listeners::{
        ManagedListener, Parent, conflict, host_of, misuses_ingress_port, overlap, rejection_conditions,
    },
    parents::gateway_of,
};
use crate::{
    Key, Owner, Plan,
    claims::{AT_NODES, Claimant, Claims, GATEWAY, ROUTE, default_host},
    key,
};

/// The annotation that lists other namespaces allowed to use an object's hosts.
const SHARE_HOSTS_WITH: &str = "kontiki.io/share-hosts-with";

/// The listeners and default backends that occupy the node addresses.
pub(super) struct NodeListeners<'a> {
    /// Each listener with its Gateway.
    listeners: Vec<(Key, &'a Listener)>,
    /// The ports on which Ingresses have rules without a host, as (port, namespace).
    defaults: Vec<(i32, String)>,
}

impl<'a> NodeListeners<'a> {
    /// Loads the stored claims of listeners, and of Ingress rules without a host. They win conflicts
    /// regardless of object age.
    pub fn recorded(objects: &'a Objects, claims: &Claims) -> Self {
        let gateways = objects
            .managed_gateways()
            .map(|one| (key(&one.metadata), "Gateway", &one.metadata, &one.spec.listeners));
        let sets = objects.listener_sets.iter();
        let sets = sets
            .filter_map(|set| Some((gateway_of(set)?, "ListenerSet", &set.metadata, &set.spec.listeners)));
        let mut node_listeners = Vec::new();
        for (gateway, kind, metadata, listeners) in gateways.chain(sets) {
            let own = holder(&Owner { kind, key: key(metadata) });
            let recorded = listeners.iter().filter(|one| claims.holder(&claim(one)) == Some(&own));
            node_listeners.extend(recorded.map(|listener| (gateway.clone(), listener)));
        }
        let default = |port| Some((port, claims.holder(&default_host(port))?.namespace.clone()));
        Self {
            listeners: node_listeners,
            defaults: traffic_claims::INGRESS_PORTS.into_iter().filter_map(default).collect(),
        }
    }

    /// Returns whether `listener` overlaps a listener of another Gateway, or an Ingress rule without a host
    /// in another namespace.
    pub fn overlaps(&self, gateway: &Key, listener: &Listener) -> bool {
        let is_default = listener.hostname.is_none() && ip_protocol(listener) == "TCP";
        is_default && self.defaults.iter().any(|(port, of)| *port == listener.port && *of != gateway.0)
            || self
                .listeners
                .iter()
                .any(|(of, other)| other.port == listener.port && of != gateway && overlap(listener, other))
    }
}

impl<'a> Parent<'a> {
    /// Claims a listener's host. A ListenerSet may use the hosts of its Gateway's listeners, and the hosts
    /// that they cover.
    pub(super) fn claim_host(&self, claims: &mut Claims, listener: &Listener) -> Result<(), Vec<Condition>> {
        let gateway = key(&self.gateway.metadata);
        let is_admitted = |owner: &str, host: &str| {
            owner == gateway.0 && self.gateway.spec.listeners.iter().any(|own| host_of(own) == host)
        };
        let (scope, host) = (scope(&gateway, self.is_at_nodes), host_of(listener));
        let by = Claimant {
            scope: &scope,
            namespace: &self.owner.key.0,
            kind: "Listener",
            is_admitted: &is_admitted,
        };
        claims.take_host(&host, by).map_err(|why| conflict("HostnameConflict", &why))?;
        claims.share_host(&host, by, std::iter::once(gateway.0.as_str()).chain(guests(self.metadata)));
        Ok(())
    }

    pub(super) fn may_have_port(
        &self,
        claims: &Claims,
        node_listeners: &NodeListeners<'_>,
        listener: &Listener,
    ) -> Result<(), Vec<Condition>> {
        if !self.is_at_nodes {
            return Ok(());
        }
        let (protocol, port) = (ip_protocol(listener), listener.port);
        let user = traffic_claims::reserved_purpose(protocol, port)
            .or(claims.service_on(protocol, port).map(|_| "a Service"));
        if let Some(user) = user {
            return Err(rejection_conditions(
                "PortUnavailable",
                &format!("port {port} of the nodes is used for {user}"),
            ));
        }
        if misuses_ingress_port(listener) {
            return Err(conflict("ProtocolConflict", "Ingresses use this port with a different protocol"));
        }
        if node_listeners.overlaps(&key(&self.gateway.metadata), listener) {
            return Err(conflict(
                "HostnameConflict",
                "another Gateway or an Ingress uses this port for some of these hosts",
            ));
        }
        Ok(())
    }

    pub(super) fn claim_port(
        &self,
        claims: &mut Claims,
        node_listeners: &mut NodeListeners<'a>,
        listener: &'a Listener,
    ) {
        if !self.is_at_nodes {
            return;
        }
        node_listeners.listeners.push((key(&self.gateway.metadata), listener));
        claims.record_claim(claim(listener), holder(&self.owner));
        let (protocol, port) = (ip_protocol(listener), listener.port);
        if !traffic_claims::is_ingress_port(protocol, port) {
            claims.record_claim(
                traffic_claims::node_port(protocol, port),
                Holder::new(&self.owner.key.0, GATEWAY, ""),
            );
        }
    }
}

impl Plan {
    /// Claims a host for a route. The route may use any host covered by one of the Gateway's listeners, if
    /// that listener allows routes from the route's namespace. The host is shared with the namespaces of the
    /// route's parents, so that they can add listeners and ACME challenge routes for the host.
    pub(super) fn claim_for_route(
        &mut self,
        host: &str,
        route: Route<'_>,
        on: &ManagedListener<'_>,
        all: &[ManagedListener<'_>],
        objects: &Objects,
    ) -> Result<(), String> {
        let namespace = route.metadata.namespace.as_deref().unwrap_or_default();
        let is_admitted = |owner: &str, host: &str| {
            all.iter().filter(|one| one.gateway == on.gateway && !one.status.holds("Conflicted")).any(|one| {
                (owner == one.parent.key.0 || owner == one.gateway.0)
                    && host_of(one.listener) == host
                    && objects.allows_attachment(
                        &one.listener.allowed_routes.namespaces,
                        "Same",
                        &one.parent.key.0,
                        namespace,
                    )
            })
        };
        let scope = scope(&on.gateway, !self.apart.contains_key(&on.gateway));
        let by = Claimant { scope: &scope, namespace, kind: ROUTE, is_admitted: &is_admitted };
        self.claims.take_host(host, by)?;
        let parents = [on.gateway.0.as_str(), on.parent.key.0.as_str()];
        self.claims.share_host(host, by, parents.into_iter().chain(guests(route.metadata)));
        Ok(())
    }
}

pub(super) fn scope((namespace, name): &Key, is_at_nodes: bool) -> String {
    if is_at_nodes { AT_NODES.to_owned() } else { format!("{namespace}/{name}") }
}

fn claim(listener: &Listener) -> String {
    format!(
        "listener {}/{} {}",
        listener.protocol,
        listener.port,
        listener.hostname.as_deref().unwrap_or("*")
    )
}

fn holder(Owner { kind, key: (namespace, name) }: &Owner) -> Holder {
    Holder::new(namespace, kind, name)
}

fn ip_protocol(listener: &Listener) -> &'static str {
    if listener.protocol == "UDP" { "UDP" } else { "TCP" }
}

fn guests(metadata: &ObjectMeta) -> impl Iterator<Item = &str> {
    let list = metadata.annotations.as_ref().and_then(|all| all.get(SHARE_HOSTS_WITH));
    traffic_claims::entries(list.map_or("", String::as_str))
}
