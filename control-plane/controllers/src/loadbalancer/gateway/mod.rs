//! Writes the status of Gateway API objects, and owns the Services that give Gateways dedicated addresses.
//! The objects depend on each other, so each reconcile covers all of them.

mod addresses;
mod apply;
mod informers;
mod materials;
mod service;
mod status;

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, Object, Permissions, Queue,
    driver::{After, Reconcile},
    events::Recorder,
    informer::{PartialObject, Selection},
    refs,
    volumes::annotation,
};
use k8s_openapi::api::{
    core::v1::{Node, Service},
    discovery::v1::EndpointSlice,
};
use routes::{
    Owner, Plan,
    backends::Backends,
    claims::Claims,
    gateway::{self, Statuses, kinds::WithStatus},
    pattern,
};
use serde_json::{Value, json};

pub(super) use self::informers::{GatewayInformers, follow};
use self::materials::Materials;
use super::ingress;
use crate::{Options, catalog::READ, endpoints::managed};

struct Controller {
    client: Client,
    recorder: Recorder,
    followed: GatewayInformers,
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    nodes: Informer<Node>,
    /// The HTTPRoute CRD, which indicates the installed Gateway API release channel.
    definition: Informer<PartialObject>,
    materials: Materials,
    patterns: pattern::Cache,
}

/// The only work queue key. All Gateways are reconciled together.
const ALL: () = ();

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .and(GatewayInformers::permissions())
        .allow(READ, "", &["services", "nodes", "secrets", "configmaps"])
        .allow(READ, "discovery.k8s.io", &["endpointslices"])
        .allow(READ, "apiextensions.k8s.io", &["customresourcedefinitions"])
        .allow(&["create", "patch", "delete"], "", &["services"])
        .allow(&["create", "patch", "delete"], "discovery.k8s.io", &["endpointslices"])
        .allow(
            &["patch"],
            gateway::kinds::GROUP,
            &["gatewayclasses/status", "gateways/status", "listenersets/status", "backendtlspolicies/status"],
        )
        .allow(
            &["patch"],
            gateway::kinds::GROUP,
            &[
                "httproutes/status",
                "grpcroutes/status",
                "tlsroutes/status",
                "tcproutes/status",
                "udproutes/status",
            ],
        )
        .allow(&["update"], gateway::kinds::GROUP, &["gateways/finalizers"])
        .allow(&["update"], "", &["services/finalizers"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let queue = Queue::default();
    let definition: Informer<PartialObject> = context.informers.custom(
        &crate::discovery::definitions(),
        Selection::of_fields("metadata.name=httproutes.gateway.networking.k8s.io"),
    );
    let rings = queue.clone();
    definition.on_change(move |_| rings.add(ALL));
    let controller = Controller {
        client: context.client.clone(),
        recorder: context.recorder("gateway-controller"),
        followed: GatewayInformers::new(context, &queue),
        services: follow(context, &queue),
        slices: managed::follow(&context.informers),
        nodes: follow(context, &queue),
        definition,
        materials: Materials::new(context, &queue),
        patterns: pattern::Cache::default(),
    };
    controller.followed.retry_on_install(context);
    let rings = queue.clone();
    controller.slices.on_change(move |change| {
        if !managed::affected_services(change, service::MANAGER).is_empty() {
            rings.add(ALL);
        }
    });
    context.controller_with_queue("gateway", queue).run(controller);
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ();

    async fn reconcile(&self, _: &()) -> Result<After, Error> {
        let services = if self.followed.gateways.is_empty() { Vec::new() } else { self.services.list() };
        let objects = self.followed.objects(&services);
        // Plan without backends, because the statuses of Gateway API objects do not depend on Service
        // endpoints.
        let statuses = self
            .materials
            .with(|lookup| {
                let claims =
                    if objects.gateways.is_empty() { Claims::default() } else { Claims::read(lookup) };
                Plan::new(claims, &self.patterns).add_gateways(
                    &objects,
                    &mut Backends::new(&services, &[]),
                    lookup,
                )
            })
            .await?;
        let summary = |kind, metadata| statuses.summaries.get(&Owner { kind, key: routes::key(metadata) });
        let nodes = if objects.gateways.is_empty() { Vec::new() } else { self.nodes.list() };
        let of_nodes = ingress::addresses(&nodes);
        // A failed write does not block the other objects.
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
                let exposed = self.expose(gateway, placement, &objects, &nodes).await;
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
        const CHANNEL: &str = "gateway.networking.k8s.io/channel";
        self.definition.list().iter().any(|one| annotation(&one.metadata, CHANNEL) == Some("experimental"))
    }

    async fn write_routes<K: Object + k8s_openapi::Resource + WithStatus>(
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

    /// Writes the status if it differs. Other controllers write to the same lists, so the patch has a
    /// resource version precondition. A conflicting change triggers another reconcile.
    async fn write<K: Object + WithStatus>(&self, of: &K, status: Value) -> Result<(), Error> {
        let mut fields = status.as_object().into_iter().flatten();
        if refs::is_terminating(of) || fields.all(|(name, value)| of.status()[name] == *value) {
            return Ok(());
        }
        let patch =
            json!({"metadata": {"resourceVersion": of.metadata().resource_version}, "status": status});
        match self.client.scoped::<K>(refs::namespace(of)).merge_status(refs::name(of), &patch).await {
            Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error),
            _ => Ok(()),
        }
    }
}
