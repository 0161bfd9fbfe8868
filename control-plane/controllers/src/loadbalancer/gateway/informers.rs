//! Informers for Gateway API resources.

use std::sync::Arc;

use client::{Context, Informer, Object, Permissions, Queue};
use k8s_openapi::api::core::v1::{Namespace, Service};
use routes::gateway::{
    self,
    kinds::{
        BackendTLSPolicy, GROUP, GRPCRoute, Gateway, GatewayClass, HTTPRoute, ListenerSet, ReferenceGrant,
        TCPRoute, TLSRoute, UDPRoute,
    },
};

use crate::{bare, catalog::READ, discovery};

pub(crate) struct GatewayInformers {
    pub classes: Informer<GatewayClass>,
    pub gateways: Informer<Gateway>,
    listener_sets: Informer<ListenerSet>,
    http_routes: Informer<HTTPRoute>,
    grpc_routes: Informer<GRPCRoute>,
    tls_routes: Informer<TLSRoute>,
    tcp_routes: Informer<TCPRoute>,
    udp_routes: Informer<UDPRoute>,
    backend_tls_policies: Informer<BackendTLSPolicy>,
    grants: Informer<ReferenceGrant>,
    namespaces: Informer<Namespace>,
}

/// Returns an informer that triggers a reconcile on every change.
pub(crate) fn follow<K: Object>(context: &Context, queue: &Queue<()>) -> Informer<K> {
    let (informer, queue) = (context.informers.get::<K>(), queue.clone());
    informer.on_change(move |_| queue.add(()));
    informer
}

impl GatewayInformers {
    pub fn permissions() -> Permissions {
        Permissions::new()
            .allow(
                READ,
                GROUP,
                &["gatewayclasses", "gateways", "listenersets", "backendtlspolicies", "referencegrants"],
            )
            .allow(READ, GROUP, &["httproutes", "grpcroutes", "tlsroutes", "tcproutes", "udproutes"])
            .allow(READ, "", &["namespaces"])
    }

    pub fn new(context: &Context, queue: &Queue<()>) -> Self {
        Self {
            classes: follow(context, queue),
            gateways: follow(context, queue),
            listener_sets: follow(context, queue),
            http_routes: follow(context, queue),
            grpc_routes: follow(context, queue),
            tls_routes: follow(context, queue),
            tcp_routes: follow(context, queue),
            udp_routes: follow(context, queue),
            backend_tls_policies: follow(context, queue),
            grants: follow(context, queue),
            namespaces: follow(context, queue),
        }
    }

    /// Polls rarely while the Gateway API is not installed, and retries as soon as one of its CRDs changes.
    pub fn retry_on_install(&self, context: &Context) {
        let retries = [
            self.classes.retry_on_demand(),
            self.gateways.retry_on_demand(),
            self.listener_sets.retry_on_demand(),
            self.http_routes.retry_on_demand(),
            self.grpc_routes.retry_on_demand(),
            self.tls_routes.retry_on_demand(),
            self.tcp_routes.retry_on_demand(),
            self.udp_routes.retry_on_demand(),
            self.backend_tls_policies.retry_on_demand(),
            self.grants.retry_on_demand(),
        ];
        bare::follow(&context.informers.separate(), &discovery::definitions()).subscribe(Box::new(
            move |_, new| {
                if new.and_then(|crd| crd.name.as_deref()).is_some_and(|name| name.ends_with(GROUP)) {
                    retries.iter().for_each(|retry| retry());
                }
            },
        ));
    }

    /// Returns all cached Gateway API objects, plus the `services` that were created for Gateways.
    pub fn objects(&self, services: &[Arc<Service>]) -> gateway::Objects {
        gateway::Objects {
            classes: self.classes.list(),
            gateways: self.gateways.list(),
            listener_sets: self.listener_sets.list(),
            http_routes: self.http_routes.list(),
            grpc_routes: self.grpc_routes.list(),
            tls_routes: self.tls_routes.list(),
            tcp_routes: self.tcp_routes.list(),
            udp_routes: self.udp_routes.list(),
            backend_tls_policies: self.backend_tls_policies.list(),
            grants: self.grants.list(),
            namespaces: self.namespaces.list(),
            services: services
                .iter()
                .filter(|service| gateway::belongs_to_gateway(service))
                .cloned()
                .collect(),
        }
    }
}
