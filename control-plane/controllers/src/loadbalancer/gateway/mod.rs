//! Says on the objects of the Gateway API what the nodes do with them, and owns the Services by which Gateways have addresses
//! of their own. One pass looks at all of them, since each depends on the others.

mod addresses;
mod apply;
mod materials;
mod service;
mod status;

use api::{GroupVersionResource, objects::PatchType};
use async_trait::async_trait;
use client::{
    Client, Error, Informer, Object, Queue,
    driver::{After, Reconcile},
    events::Recorder,
    informer::{PartialObject, Selection},
    refs,
};
use k8s_openapi::api::{
    core::v1::{Namespace, Node, Service},
    discovery::v1::EndpointSlice,
};
use routes::{
    Owner, Plan,
    backends::Backends,
    gateway::{
        self, Statuses,
        kinds::{
            BackendTLSPolicy, GRPCRoute, Gateway, GatewayClass, HTTPRoute, ListenerSet, ReferenceGrant,
            TCPRoute, TLSRoute, UDPRoute, WithStatus,
        },
    },
};
use serde_json::{Value, json};

use self::materials::Materials;
use super::ingress;
use crate::environment::Environment;

struct Controller {
    client: Client,
    recorder: Recorder,
    classes: Informer<GatewayClass>,
    gateways: Informer<Gateway>,
    listener_sets: Informer<ListenerSet>,
    http_routes: Informer<HTTPRoute>,
    grpc_routes: Informer<GRPCRoute>,
    tls_routes: Informer<TLSRoute>,
    tcp_routes: Informer<TCPRoute>,
    udp_routes: Informer<UDPRoute>,
    backend_tls_policies: Informer<BackendTLSPolicy>,
    grants: Informer<ReferenceGrant>,
    namespaces: Informer<Namespace>,
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    nodes: Informer<Node>,
    /// The definition of HTTPRoute, which says which channel of the Gateway API is installed.
    definition: Informer<PartialObject>,
    materials: Materials,
}

/// The only key: all Gateways.
const ALL: () = ();

pub(super) fn start(env: &Environment) {
    let queue = Queue::default();
    fn get<K: Object>(env: &Environment, queue: &Queue<()>) -> Informer<K> {
        let (informer, queue) = (env.informers.get::<K>(), queue.clone());
        informer.on_change(move |_| queue.add(ALL));
        informer
    }
    let definition: Informer<PartialObject> = env.informers.custom(
        &GroupVersionResource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions"),
        Selection::of_fields("metadata.name=httproutes.gateway.networking.k8s.io"),
    );
    let rings = queue.clone();
    definition.on_change(move |_| rings.add(ALL));
    let controller = Controller {
        client: env.client.clone(),
        recorder: env.recorder("gateway-controller"),
        classes: get(env, &queue),
        gateways: get(env, &queue),
        listener_sets: get(env, &queue),
        http_routes: get(env, &queue),
        grpc_routes: get(env, &queue),
        tls_routes: get(env, &queue),
        tcp_routes: get(env, &queue),
        udp_routes: get(env, &queue),
        backend_tls_policies: get(env, &queue),
        grants: get(env, &queue),
        namespaces: get(env, &queue),
        services: get(env, &queue),
        slices: env.informers.get(),
        nodes: get(env, &queue),
        definition,
        materials: Materials::new(env, &queue),
    };
    let rings = queue.clone();
    controller.slices.on_change(move |change| {
        if [&change.old, &change.new].into_iter().flatten().any(|slice| service::is_our_slice(slice)) {
            rings.add(ALL);
        }
    });
    env.drive("gateway", controller, queue);
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ();

    async fn reconcile(&self, _: &()) -> Result<After, Error> {
        let mut objects = self.objects();
        let services = if objects.gateways.is_empty() { Vec::new() } else { self.services.list() };
        objects.services.extend(services.iter().filter(|service| gateway::is_of_gateway(service)).cloned());
        // No status depends on which pods a Service has.
        let statuses = self
            .materials
            .with(|lookup| Plan::default().add_gateways(&objects, &mut Backends::new(&services, &[]), lookup))
            .await?;
        let summary = |kind, metadata| statuses.summaries.get(&Owner { kind, key: routes::key(metadata) });
        let nodes = self.nodes.list();
        let of_nodes = ingress::addresses(&nodes);
        // An object that cannot be written does not hold up the others.
        let mut written = Vec::new();
        for class in objects.classes.iter().filter(|class| class.spec.controller_name == gateway::CONTROLLER)
        {
            written.push(self.write(&**class, status::of_class(class, self.is_experimental())).await);
        }
        for gateway in &objects.gateways {
            let Some(summary) = summary("Gateway", &gateway.metadata) else {
                written.push(self.release(gateway, &objects).await);
                continue;
            };
            let placement = statuses.placements.get(&routes::key(&gateway.metadata));
            if let Some(placement) = placement {
                let exposed = self.expose(gateway, placement, &nodes).await;
                let tell = |error: &Error| {
                    self.recorder.warning(&**gateway, "SyncServiceFailed", client::error::chain(error))
                };
                written.push(exposed.inspect_err(tell));
            }
            let reached = placement.map(|placement| addresses::plan(gateway, placement, &of_nodes));
            written.push(self.write(&**gateway, status::of_gateway(gateway, summary, reached)).await);
        }
        for set in &objects.listener_sets {
            let Some(summary) = summary("ListenerSet", &set.metadata) else { continue };
            written.push(self.write(&**set, status::of_listeners(&**set, summary)).await);
        }
        for policy in &objects.backend_tls_policies {
            let ancestors = statuses.policies.get(&routes::key(&policy.metadata));
            written.push(
                self.write(&**policy, status::of_parents(&**policy, ["ancestors", "ancestorRef"], ancestors))
                    .await,
            );
        }
        written.extend(self.write_routes(&objects.http_routes, &statuses).await);
        written.extend(self.write_routes(&objects.grpc_routes, &statuses).await);
        written.extend(self.write_routes(&objects.tls_routes, &statuses).await);
        written.extend(self.write_routes(&objects.tcp_routes, &statuses).await);
        written.extend(self.write_routes(&objects.udp_routes, &statuses).await);
        written.into_iter().collect::<Result<(), _>>().map(|()| After::Change)
    }
}

impl Controller {
    fn is_experimental(&self) -> bool {
        self.definition.list().iter().filter_map(|one| one.metadata.annotations.as_ref()).any(|annotations| {
            annotations
                .get("gateway.networking.k8s.io/channel")
                .is_some_and(|channel| channel == "experimental")
        })
    }

    fn objects(&self) -> gateway::Objects {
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
            services: Vec::new(),
        }
    }

    async fn write_routes<K: Object + WithStatus>(
        &self,
        all: &[std::sync::Arc<K>],
        statuses: &Statuses,
    ) -> Vec<Result<(), Error>> {
        let mut written = Vec::new();
        for route in all {
            let parents = statuses.routes.get(&Owner { kind: K::KIND, key: routes::key(route.metadata()) });
            written.push(
                self.write(&**route, status::of_parents(&**route, ["parents", "parentRef"], parents)).await,
            );
        }
        written
    }

    /// Writes a status that is not there yet. Other controllers write to the same lists, so the object must be the one that
    /// was read; if it is not, its change brings another pass.
    async fn write<K: Object + WithStatus>(&self, of: &K, status: Value) -> Result<(), Error> {
        let mut fields = status.as_object().into_iter().flatten();
        if refs::is_terminating(of) || fields.all(|(name, value)| of.status()[name] == *value) {
            return Ok(());
        }
        let patch =
            json!({"metadata": {"resourceVersion": of.metadata().resource_version}, "status": status});
        match self
            .client
            .patch::<K>(refs::namespace(of), refs::name(of), "status", PatchType::Merge, &patch)
            .await
        {
            Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error),
            _ => Ok(()),
        }
    }
}
