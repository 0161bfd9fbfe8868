//! Addresses for Services of type `LoadBalancer` where no cloud gives them: from a pool, or else those of the nodes.
//!
//! Owns `status.loadBalancer` of such Services, unless they name another `loadBalancerClass`, are left to a cloud, or
//! somebody else has written an address there. The service proxies of all nodes lead what comes for these addresses to the pods.

mod gateway;
mod ingress;
mod plan;
mod pools;

use std::sync::Arc;

use api::objects::PatchType;
use async_trait::async_trait;
use client::{
    Client, Error, Informer, ObjectKey, Queue,
    driver::{After, Reconcile},
    events::Recorder,
    informer::Selection,
    refs,
};
use k8s_openapi::api::{
    core::v1::{ConfigMap, Node, Service},
    discovery::v1::EndpointSlice,
};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use self::{plan::Answer, pools::Pools};
use crate::{
    endpoints::SERVICE_NAME,
    environment::{Environment, enqueue},
    limits,
};

/// Name of the index of slices by namespace and Service.
const OF_SERVICE: &str = "service";

struct Controller {
    client: Client,
    recorder: Recorder,
    services: Informer<Service>,
    nodes: Informer<Node>,
    slices: Informer<EndpointSlice>,
    pools: Informer<ConfigMap>,
    has_cloud: bool,
    /// The revision at which an address of a pool was given last. It is held while one is chosen, and none is chosen
    /// before the informer shows that revision, so no address is given twice.
    given_at: Mutex<u64>,
}

pub(crate) fn start(env: &Environment) {
    ingress::start(env);
    gateway::start(env);
    let has_cloud = env.options.external_cloud_provider;
    let controller = Controller {
        client: env.client.clone(),
        recorder: env.recorder("service-controller"),
        services: env.informers.get(),
        nodes: env.informers.get(),
        slices: env.informers.get(),
        pools: env.informers.select(Selection {
            namespace: pools::NAMESPACE.into(),
            ..Selection::of_fields(&format!("metadata.name={}", pools::NAME))
        }),
        has_cloud,
        given_at: Mutex::default(),
    };
    controller
        .slices
        .add_index(OF_SERVICE, |slice| service_of(slice).iter().map(ObjectKey::to_string).collect());
    let queue = Queue::default();
    let services = controller.services.clone();
    let balanced = move || {
        let all = services.list().into_iter().filter(|service| plan::is_ours(service, has_cloud));
        all.map(|service| ObjectKey::of(&service.metadata)).collect::<Vec<_>>()
    };
    // A port that one Service gives back is there for another.
    let all = balanced.clone();
    enqueue(&controller.services, &queue, move |change| {
        let concerns =
            [&change.old, &change.new].into_iter().flatten().any(|service| plan::is_ours(service, has_cloud));
        if concerns { all() } else { Vec::new() }
    });
    let all = balanced.clone();
    enqueue(&controller.pools, &queue, move |_| all());
    enqueue(&controller.nodes, &queue, move |change| {
        let offered = |node: &Option<Arc<Node>>| node.as_ref().map(|node| plan::offered(node));
        if offered(&change.old) == offered(&change.new) { Vec::new() } else { balanced() }
    });
    enqueue(&controller.slices, &queue, |change| {
        [&change.old, &change.new].into_iter().flatten().filter_map(|slice| service_of(slice)).collect()
    });
    env.drive("loadbalancer", controller, queue);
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
        let Some(service) = self.services.get(key).filter(|service| plan::is_ours(service, self.has_cloud))
        else {
            return Ok(After::Change);
        };
        let (nodes, mut others) = (self.nodes.list(), self.services.list());
        let pools = Pools::read(self.pools.find(pools::NAMESPACE, pools::NAME).as_deref());
        let of_pool = pools.plan(&service, &nodes, &others);
        let is_of_pool = of_pool.is_some();
        others.retain(|other| plan::is_ours(other, self.has_cloud));
        let slices = || self.slices.by_index(OF_SERVICE, &key.to_string());
        let addresses = match of_pool.unwrap_or_else(|| plan::plan(&service, &nodes, &others, &slices())) {
            Answer::Leave => return Ok(After::Change),
            Answer::Refuse(why) => {
                self.recorder.warning(&*service, "SyncLoadBalancerFailed", why);
                Vec::new()
            }
            Answer::Addresses(addresses) => addresses,
        };
        let is_announced = is_of_pool && !addresses.is_empty();
        if addresses == plan::given(&service) && is_announced == plan::is_announced(&service) {
            return Ok(After::Change);
        }
        let patch = status(&service, &addresses, is_announced);
        let written = self
            .client
            .patch::<Service>(&key.namespace, &key.name, "status", PatchType::Merge, &patch)
            .await?;
        if is_announced {
            *given_at = refs::revision(&written.metadata);
        }
        if !addresses.is_empty() {
            self.recorder.normal(&*service, "EnsuredLoadBalancer", "Ensured load balancer".to_owned());
        }
        Ok(After::Change)
    }
}

/// The patch that gives a Service its addresses, unless it has changed meanwhile.
fn status(service: &Service, addresses: &[String], is_announced: bool) -> Value {
    let ingress: Vec<_> = addresses.iter().map(|ip| json!({"ip": ip, "ipMode": "VIP"})).collect();
    let known = service.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let mut conditions: Vec<Value> =
        known.filter(|one| one.type_ != plan::ANNOUNCED).map(|one| json!(one)).collect();
    if is_announced {
        conditions.push(json!({
            "type": plan::ANNOUNCED,
            "status": "True",
            "reason": "AddressPool",
            "message": "one of the nodes answers for the address on the local network",
            "lastTransitionTime": client::clock::time(),
        }));
    }
    json!({
        "metadata": {
            "resourceVersion": service.metadata.resource_version,
            "annotations": {plan::LENT: (!is_announced).then(|| addresses.join(","))},
        },
        "status": {"loadBalancer": {"ingress": ingress}, "conditions": (!conditions.is_empty()).then_some(conditions)},
    })
}
