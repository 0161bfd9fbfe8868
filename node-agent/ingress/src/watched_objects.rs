//! Watches the objects from which the routing plan is built.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use client::{Informer, ObjectKey, informer::Informers, peers::Peers};
use k8s_openapi::api::{
    core::v1::{Namespace, Node, Service},
    discovery::v1::EndpointSlice,
    networking::v1::{Ingress, IngressClass},
};
use parking_lot::Mutex;
use routes::gateway::{
    self,
    kinds::{
        BackendTLSPolicy, GRPCRoute, Gateway, GatewayClass, HTTPRoute, ListenerSet, ReferenceGrant, TCPRoute,
        TLSRoute, UDPRoute,
    },
};
use tokio::sync::Notify;

use crate::{snapshot::Snapshot, upstream::Topology};

pub struct WatchedObjects {
    ingresses: Informer<Ingress>,
    classes: Informer<IngressClass>,
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    namespaces: Informer<Namespace>,
    nodes: Peers,
    /// The Services whose endpoints the last plan used; `None` while a plan is being built.
    backends: Arc<Mutex<Option<BTreeSet<ObjectKey>>>>,
    gateway_classes: Informer<GatewayClass>,
    informers: Informers,
    changed: Arc<Notify>,
    /// The Gateway API informers. They are started only once a GatewayClass names this controller, because
    /// polling for kinds that are not installed is wasteful.
    gateway_api: Option<GatewayApi>,
}

struct GatewayApi {
    gateways: Informer<Gateway>,
    listener_sets: Informer<ListenerSet>,
    http_routes: Informer<HTTPRoute>,
    grpc_routes: Informer<GRPCRoute>,
    tls_routes: Informer<TLSRoute>,
    tcp_routes: Informer<TCPRoute>,
    udp_routes: Informer<UDPRoute>,
    backend_tls_policies: Informer<BackendTLSPolicy>,
    grants: Informer<ReferenceGrant>,
}

fn follow<K: client::Object>(informers: &Informers, changed: &Arc<Notify>) -> Informer<K> {
    let (informer, changed) = (informers.get::<K>(), Arc::clone(changed));
    informer.on_change(move |_| changed.notify_one());
    informer
}

impl WatchedObjects {
    /// Starts the informers. Notifies `changed` on every change that may affect the plan.
    pub fn new(informers: &Informers, changed: &Arc<Notify>) -> Self {
        let (nodes, moved) = (Peers::follow(informers), Arc::clone(changed));
        nodes.on_change(move || moved.notify_one());
        let (slices, backends) =
            (informers.get::<EndpointSlice>(), Arc::<Mutex<Option<BTreeSet<ObjectKey>>>>::default());
        let (read, moved) = (Arc::clone(&backends), Arc::clone(changed));
        slices.on_change(move |change| {
            let mut services = change.old.iter().chain(&change.new).filter_map(|slice| service_of(slice));
            if read.lock().as_ref().is_none_or(|read| services.any(|service| read.contains(&service))) {
                moved.notify_one();
            }
        });
        Self {
            nodes,
            backends,
            ingresses: follow(informers, changed),
            classes: follow(informers, changed),
            services: follow(informers, changed),
            slices,
            namespaces: follow(informers, changed),
            // Empty if the Gateway API is not installed. Syncs within 30 seconds of its installation.
            gateway_classes: follow(informers, changed).usually_absent(),
            informers: informers.clone(),
            changed: Arc::clone(changed),
            gateway_api: None,
        }
    }

    /// Waits until all informers have synced. A route must not be served before its policy is known.
    pub async fn wait_synced(&mut self) {
        self.ingresses.wait_synced().await;
        self.classes.wait_synced().await;
        self.services.wait_synced().await;
        self.slices.wait_synced().await;
        self.namespaces.wait_synced().await;
        self.nodes.wait_synced().await;
        self.gateway_classes.wait_synced().await;
        let is_used = || {
            self.gateway_classes.list().iter().any(|class| class.spec.controller_name == gateway::CONTROLLER)
        };
        if self.gateway_api.is_some() || !is_used() {
            return;
        }
        let (informers, changed) = (&self.informers, &self.changed);
        let api = GatewayApi {
            gateways: follow(informers, changed),
            listener_sets: follow(informers, changed),
            http_routes: follow(informers, changed),
            grpc_routes: follow(informers, changed),
            tls_routes: follow(informers, changed),
            tcp_routes: follow(informers, changed),
            udp_routes: follow(informers, changed),
            backend_tls_policies: follow(informers, changed),
            grants: follow(informers, changed),
        };
        api.gateways.wait_synced().await;
        api.listener_sets.wait_synced().await;
        api.http_routes.wait_synced().await;
        api.grpc_routes.wait_synced().await;
        api.tls_routes.wait_synced().await;
        api.tcp_routes.wait_synced().await;
        api.udp_routes.wait_synced().await;
        api.backend_tls_policies.wait_synced().await;
        api.grants.wait_synced().await;
        self.gateway_api = Some(api);
    }

    /// Records the Services that the last plan used. The frequent endpoint changes of other Services no
    /// longer trigger replanning.
    pub fn has_read(&self, services: &[Arc<Service>]) {
        *self.backends.lock() =
            Some(services.iter().map(|service| ObjectKey::of(&service.metadata)).collect());
    }

    /// Builds a snapshot with all Services and EndpointSlices, but no Secrets or ConfigMaps.
    pub fn snapshot(&self, mut topology: Topology) -> Snapshot {
        *self.backends.lock() = None;
        let (mut ingresses, classes) = (self.ingresses.list(), self.classes.list());
        ingresses.retain(|ingress| routes::ingress::is_ours(ingress, &classes));
        // Return early if there is nothing to route: Services change often, and planning with many of them is
        // slow.
        if ingresses.is_empty() && self.gateway_api.as_ref().is_none_or(|api| api.gateways.is_empty()) {
            return Snapshot::default();
        }
        topology.nodes = self.nodes.list().iter().flat_map(|node| addresses(node)).collect();
        let (services, slices) = (self.services.list(), self.slices.list());
        let gateway_api = self.gateway_api.as_ref().map(|api| gateway::Objects {
            classes: self.gateway_classes.list(),
            gateways: api.gateways.list(),
            listener_sets: api.listener_sets.list(),
            http_routes: api.http_routes.list(),
            grpc_routes: api.grpc_routes.list(),
            tls_routes: api.tls_routes.list(),
            tcp_routes: api.tcp_routes.list(),
            udp_routes: api.udp_routes.list(),
            backend_tls_policies: api.backend_tls_policies.list(),
            grants: api.grants.list(),
            namespaces: self.namespaces.list(),
            services: services
                .iter()
                .filter(|service| gateway::belongs_to_gateway(service))
                .cloned()
                .collect(),
        });
        Snapshot { topology, ingresses, classes, services, slices, gateway_api, ..Snapshot::default() }
    }
}

/// The Service that a slice belongs to.
pub fn service_of(slice: &EndpointSlice) -> Option<ObjectKey> {
    let name = slice.metadata.labels.as_ref()?.get("kubernetes.io/service-name")?;
    Some(ObjectKey::new(slice.metadata.namespace.as_deref()?, name))
}

fn addresses(node: &Node) -> Vec<IpAddr> {
    let all = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    all.filter_map(|one| one.address.parse().ok()).collect()
}
