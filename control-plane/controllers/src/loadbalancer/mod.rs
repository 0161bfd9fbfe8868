//! Assigns addresses to `LoadBalancer` Services without a cloud provider: from an address pool, or else the
//! node addresses.
//!
//! Owns the `status.loadBalancer` of these Services, unless they have another `loadBalancerClass`, are
//! handled by a cloud provider, or have an address from another controller. The service proxy on every node
//! forwards traffic for these addresses to the pods. A Service gets the node addresses only after [`claims`]
//! has granted all of its ports.

pub(crate) mod claims;
pub(crate) mod gateway;
pub(crate) mod ingress;
mod plan;
mod pools;

use std::sync::Arc;

use api::traffic_claims::{self, Table};
use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions,
    driver::{After, Reconcile},
    events::Recorder,
    informer::Selection,
    protected::{ADDRESS_POOLS, TRAFFIC_CLAIMS},
    refs,
};
use k8s_openapi::api::{
    core::v1::{ConfigMap, Node, Service},
    discovery::v1::EndpointSlice,
};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use self::{plan::Assignment, pools::Pools};
use crate::{Options, catalog::READ, endpoints::SERVICE_NAME, limits};

/// Index of EndpointSlices, keyed by namespace and Service.
const OF_SERVICE: &str = "service";
/// Index of externally exposed Services. The key is the empty string.
const EXPOSED: &str = "exposed";

struct Controller {
    client: Client,
    recorder: Recorder,
    services: Informer<Service>,
    nodes: Informer<Node>,
    slices: Informer<EndpointSlice>,
    pools: Informer<ConfigMap>,
    claims: Informer<ConfigMap>,
    /// The cached table of port owners, and the resource version of its ConfigMap.
    table: parking_lot::Mutex<(Option<String>, Arc<Table>)>,
    has_cloud: bool,
    /// The revision of the last pool allocation. Allocation holds this lock and waits for the informer to
    /// reach that revision, so no address is allocated twice.
    given_at: Mutex<u64>,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "", &["services", "nodes"])
        .allow(READ, "discovery.k8s.io", &["endpointslices"])
        .allow(&["patch"], "", &["services", "services/status"])
        .in_namespace(pools::NAMESPACE, Permissions::new().allow(READ, "", &["configmaps"]))
}

pub(crate) fn start(context: &Context, options: &Options) {
    let services = follow_services(context);
    let has_cloud = options.external_cloud_provider;
    let controller = Controller {
        client: context.client.clone(),
        recorder: context.recorder("service-controller"),
        services,
        nodes: context.informers.get(),
        slices: context.informers.get(),
        pools: context.informers.select(Selection::of_row(&ADDRESS_POOLS)),
        claims: context.informers.select(Selection::of_row(&TRAFFIC_CLAIMS)),
        table: parking_lot::Mutex::default(),
        has_cloud,
        given_at: Mutex::default(),
    };
    controller
        .slices
        .add_index(OF_SERVICE, |slice| service_of(slice).iter().map(ObjectKey::to_string).collect());
    let services = controller.services.clone();
    let balanced = move || {
        let all = exposed_services(&services).into_iter().filter(|service| plan::is_ours(service, has_cloud));
        all.map(|service| ObjectKey::of(&service.metadata)).collect::<Vec<_>>()
    };
    let all = balanced.clone();
    let (for_pools, for_claims) = (balanced.clone(), balanced.clone());
    let services = controller.services.clone();
    context
        .controller("loadbalancer")
        // An address released by one Service becomes available to the others.
        .watches(&controller.services, move |change| {
            let concerns = [&change.old, &change.new]
                .into_iter()
                .flatten()
                .any(|service| plan::is_ours(service, has_cloud));
            let left = change.new.iter().filter(|service| plan::must_withdraw(service, has_cloud));
            if concerns { all() } else { left.map(|service| ObjectKey::of(&service.metadata)).collect() }
        })
        .watches(&controller.pools, move |_| for_pools())
        .watches(&controller.claims, move |_| for_claims())
        .watches(&controller.nodes, move |change| {
            let offered = |node: &Option<Arc<Node>>| node.as_ref().map(|node| plan::eligible_addresses(node));
            if offered(&change.old) == offered(&change.new) { Vec::new() } else { balanced() }
        })
        .watches(&controller.slices, move |change| {
            let keys = [&change.old, &change.new].into_iter().flatten().filter_map(|slice| service_of(slice));
            keys.filter(|key| services.get(key).is_some_and(|service| plan::is_ours(&service, has_cloud)))
                .collect()
        })
        .run(controller);
}

/// Returns the externally exposed Services.
fn exposed_services(services: &Informer<Service>) -> Vec<Arc<Service>> {
    services.by_index(EXPOSED, "")
}

fn is_exposed(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| {
        spec.type_.as_deref() == Some("LoadBalancer")
            || spec.external_ips.as_ref().is_some_and(|all| !all.is_empty())
    })
}

/// Returns the Service informer, with the index that [`exposed_services`] uses.
fn follow_services(context: &Context) -> Informer<Service> {
    let services = context.informers.get::<Service>();
    services.add_index(EXPOSED, |service| is_exposed(service).then(String::new).into_iter().collect());
    services
}

impl Controller {
    fn table(&self) -> Arc<Table> {
        let map = self.claims.find(traffic_claims::NAMESPACE, traffic_claims::NAME);
        let version = map.as_ref().and_then(|map| map.metadata.resource_version.clone());
        let mut known = self.table.lock();
        if known.0 != version {
            let map = map.and_then(|map| client::protected::accept(&TRAFFIC_CLAIMS, map));
            *known = (
                version,
                Arc::new(traffic_claims::parse(claims::text(map.as_ref(), traffic_claims::CLAIMS))),
            );
        }
        Arc::clone(&known.1)
    }
}

fn service_of(slice: &EndpointSlice) -> Option<ObjectKey> {
    let name = slice.metadata.labels.as_ref()?.get(SERVICE_NAME)?;
    Some(ObjectKey::new(slice.metadata.namespace.as_deref().unwrap_or_default(), name))
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let mut given_at = self.given_at.lock().await;
        if self.services.revision() < *given_at {
            return Ok(After::Delay(limits::ADDRESS_CATCH_UP));
        }
        let Some(service) = self.services.get(key) else { return Ok(After::Change) };
        if plan::must_withdraw(&service, self.has_cloud) {
            let patch = status(&service, &[], false);
            self.client.namespaced::<Service>(&key.namespace).merge_status(&key.name, &patch).await?;
        }
        if !plan::is_ours(&service, self.has_cloud) {
            return Ok(After::Change);
        }
        let (nodes, others) = (self.nodes.list(), self.services.list());
        let pools = Pools::read(self.pools.protected(&ADDRESS_POOLS).as_ref());
        let of_pool = pools.plan(&service, &nodes, &others);
        let is_of_pool = of_pool.is_some();
        let slices = || self.slices.by_index(OF_SERVICE, &key.to_string());
        let addresses =
            match of_pool.unwrap_or_else(|| plan::plan(&service, &nodes, &self.table(), &slices())) {
                Assignment::Leave => return Ok(After::Change),
                Assignment::Refuse(why) => {
                    self.recorder.warning(&*service, "SyncLoadBalancerFailed", why);
                    Vec::new()
                }
                Assignment::Addresses(addresses) => addresses,
            };
        let is_announced = is_of_pool && !addresses.is_empty();
        if addresses == plan::assigned_addresses(&service) && is_announced == plan::is_announced(&service) {
            return Ok(After::Change);
        }
        if let Some(delay) = plan::conflict_backoff(&service, client::clock::now()) {
            let message = "the addresses were removed; if another load balancer is installed, set `disable: [servicelb]`";
            self.recorder.warning(&*service, "SyncLoadBalancerFailed", message.to_owned());
            return Ok(After::Delay(delay));
        }
        let patch = status(&service, &addresses, is_announced);
        let written =
            self.client.namespaced::<Service>(&key.namespace).merge_status(&key.name, &patch).await?;
        if is_announced {
            *given_at = refs::revision(&written.metadata);
        }
        if !addresses.is_empty() {
            self.recorder.normal(&*service, "EnsuredLoadBalancer", "Ensured load balancer".to_owned());
        }
        Ok(After::Change)
    }
}

/// Builds the status patch that assigns the addresses, with a resource version precondition.
fn status(service: &Service, addresses: &[String], is_announced: bool) -> Value {
    let ingress: Vec<_> = addresses.iter().map(|ip| json!({"ip": ip, "ipMode": "VIP"})).collect();
    let known = service.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let is_of_others = |kind: &str| kind != plan::ANNOUNCED && kind != plan::AT_NODES;
    let mut conditions: Vec<Value> =
        known.filter(|one| is_of_others(&one.type_)).map(|one| json!(one)).collect();
    let (kind, reason, message) = match is_announced {
        true => (plan::ANNOUNCED, "AddressPool", "a node announces the address on the local network".into()),
        false => (plan::AT_NODES, "NodeAddresses", plan::at_nodes_message(addresses)),
    };
    if !addresses.is_empty() {
        let now = client::clock::time();
        conditions.push(json!({"type": kind, "status": "True", "reason": reason, "message": message, "lastTransitionTime": now}));
    }
    json!({
        "metadata": {"resourceVersion": service.metadata.resource_version},
        "status": {"loadBalancer": {"ingress": ingress}, "conditions": (!conditions.is_empty()).then_some(conditions)},
    })
}
