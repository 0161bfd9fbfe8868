//! The EndpointSlice and Endpoints controller. Publishes the pods that back each Service.
//!
//! Owns the slices labeled as managed by this controller, and the Endpoints object of each Service with a
//! selector.

mod apply;
mod backends;
mod hints;
mod legacy;
pub(crate) mod managed;
mod slices;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, Queue, Written,
    driver::{After, Reconcile},
    events::Recorder,
    informer::Change,
    labels, refs,
};
use k8s_openapi::api::{
    core::v1::{Endpoints, Node, Service},
    discovery::v1::EndpointSlice,
};
use parking_lot::Mutex;

pub(crate) use self::{
    apply::delete_slices,
    backends::Port,
    slices::{MANAGED_BY, SERVICE_NAME, slice_port, slice_ports},
};
use crate::{
    Options,
    catalog::READ,
    label_index::{self, BY_SELECTOR},
    limits, pacing,
    pods::{self, Pod},
};

/// Index of the Services whose hints depend on all nodes. The key is the empty string.
const AUTOMATIC: &str = "automatic-hints";

struct Controller {
    client: Client,
    recorder: Recorder,
    legacy_recorder: Recorder,
    services: Informer<Service>,
    pods: Informer<Pod>,
    nodes: Informer<Node>,
    slices: Informer<EndpointSlice>,
    endpoints: Informer<Endpoints>,
    written: Arc<Written>,
    /// For each deleted Service that has not been reconciled yet, the UID of the Endpoints that it had.
    abandoned: Arc<Mutex<BTreeMap<ObjectKey, String>>>,
    /// The Services for which this controller has created Endpoints, or found them at startup. These can
    /// reach the cache after the deletion of their Service.
    created: Arc<Mutex<BTreeSet<ObjectKey>>>,
    /// The Services that have automatic topology hints.
    hinted: Mutex<BTreeSet<ObjectKey>>,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "", &["services", "pods", "nodes", "endpoints"])
        .allow(READ, "discovery.k8s.io", &["endpointslices"])
        .allow(&["create", "update", "delete"], "", &["endpoints"])
        .allow(&["create", "update", "delete"], "discovery.k8s.io", &["endpointslices"])
        .allow(&["update"], "", &["services/finalizers"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let controller = Controller {
        client: context.client.clone(),
        recorder: context.recorder("endpoint-slice-controller"),
        legacy_recorder: context.recorder("endpoint-controller"),
        services: context.informers.get(),
        pods: pods::follow(&context.informers),
        nodes: context.informers.get(),
        slices: managed::follow(&context.informers),
        endpoints: context.informers.get(),
        written: Arc::default(),
        abandoned: Arc::default(),
        created: Arc::default(),
        hinted: Mutex::default(),
    };
    controller.services.add_index(BY_SELECTOR, |service| match selector(service) {
        Some(selector) => label_index::selector_entry(refs::namespace(service), Some(selector)),
        None => Vec::new(),
    });
    controller
        .services
        .add_index(AUTOMATIC, |service| hints::is_automatic(service).then(String::new).into_iter().collect());
    let queue = Queue::default();
    // Nearly all slice changes are this controller's own writes. Enqueue the Service immediately only if its
    // reconcile is waiting for such a write to reach the cache.
    controller.slices.on_change({
        let (queue, written) = (queue.clone(), controller.written.clone());
        move |change| {
            for key in managed::affected_services(change, slices::MANAGER) {
                let may_wait = !written.is_awaited(&key);
                pacing::add(&queue, key, may_wait);
            }
        }
    });
    controller.services.on_change({
        let (endpoints, abandoned) = (controller.endpoints.clone(), controller.abandoned.clone());
        let queue = queue.clone();
        move |change| {
            if change.new.is_none()
                && let Some(left) = endpoints.get(&change.key())
            {
                abandoned.lock().insert(change.key(), refs::uid(&*left).to_owned());
                queue.add(change.key());
            }
        }
    });
    controller.endpoints.on_change({
        let (queue, created) = (queue.clone(), controller.created.clone());
        move |change| {
            if change.new.is_none() {
                created.lock().remove(&change.key());
            }
            pacing::add(&queue, change.key(), change.new.is_some());
        }
    });
    context.spawn(find_leftovers(controller.endpoints.clone(), controller.created.clone(), queue.clone()));
    pacing::enqueue_pods(&controller.pods, &queue, {
        let services = controller.services.clone();
        move |change| affected_by_pod(&services, change)
    });
    context
        .controller_with_queue("endpoints", queue)
        .reconciles(&controller.services)
        .watches(&controller.nodes, {
            let (services, pods) = (controller.services.clone(), controller.pods.clone());
            move |change| affected_by_node(&services, &pods, change)
        })
        .run(controller);
}

/// Checks the Endpoints that exist at startup, because their Service may have been deleted while no controller
/// was running.
async fn find_leftovers(
    endpoints: Informer<Endpoints>,
    created: Arc<Mutex<BTreeSet<ObjectKey>>>,
    queue: Queue<ObjectKey>,
) {
    endpoints.wait_synced().await;
    for found in endpoints.list() {
        let key = ObjectKey::of(&found.metadata);
        created.lock().insert(key.clone());
        queue.add(key);
    }
}

fn selector(service: &Service) -> Option<&labels::Labels> {
    service.spec.as_ref()?.selector.as_ref().filter(|selector| !selector.is_empty())
}

/// Services that select the pod.
fn services_selecting(services: &Informer<Service>, pod: &Pod) -> Vec<ObjectKey> {
    let mut found = label_index::selecting(services, refs::namespace(pod), pod.labels());
    found.retain(|service| labels::matches_map(selector(service), pod.labels()));
    found.iter().map(|service| ObjectKey::of(&service.metadata)).collect()
}

/// Returns the Services that select the pod before or after the change, if the change affects their
/// endpoints.
fn affected_by_pod(services: &Informer<Service>, change: &Change<Pod>) -> Vec<ObjectKey> {
    // A pod without an address is not an endpoint.
    let [old, new] =
        [&change.old, &change.new].map(|pod| pod.as_deref().filter(|pod| backends::has_address(pod)));
    if old.map(relevant_fields) == new.map(relevant_fields) {
        return Vec::new();
    }
    [old, new].into_iter().flatten().flat_map(|pod| services_selecting(services, pod)).collect()
}

/// Returns the Services whose endpoint zones or hints are affected by a node change.
fn affected_by_node(
    services: &Informer<Service>,
    pods: &Informer<Pod>,
    change: &Change<Node>,
) -> Vec<ObjectKey> {
    let [old, new] =
        [&change.old, &change.new].map(|node| node.as_deref().map(hints::zone_and_cpu).unwrap_or_default());
    if old == new {
        return Vec::new();
    }
    let automatic = services.by_index(AUTOMATIC, "");
    let mut keys: Vec<ObjectKey> = automatic.iter().map(|service| ObjectKey::of(&service.metadata)).collect();
    // Skip node additions and deletions: such a node either has no pods, or the changes to its pods trigger a
    // reconcile.
    if change.old.is_some() && change.new.is_some() && old.0 != new.0 {
        let there = pods.by_index(pods::BY_NODE, refs::name(&**change.object()));
        keys.extend(there.iter().flat_map(|pod| services_selecting(services, pod)));
    }
    keys
}

/// Returns the pod fields that affect endpoints.
fn relevant_fields(pod: &Pod) -> impl PartialEq + '_ {
    let status = pod.status.as_ref();
    (
        &pod.metadata.uid,
        pod.labels(),
        pod.metadata.deletion_timestamp.is_some(),
        pods::node_name(pod),
        (pods::phase(pod), pods::is_ready(pod)),
        status.map(|s| (&s.pod_ip, &s.pod_ips)),
    )
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    fn last_change(&self, key: &ObjectKey) -> u64 {
        let Some(service) = self.services.get(key) else { return 0 };
        let selected =
            selector(&service).map(|labels| pods::labeled(&self.pods, &key.namespace, Some(labels)));
        let of_pods = selected.iter().flatten().map(|pod| refs::revision(&pod.metadata));
        of_pods.fold(refs::revision(&service.metadata), u64::max)
    }

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(service) = self.services.get(key) else {
            self.written.forget(key);
            self.hinted.lock().remove(key);
            self.remove_endpoints(key).await?;
            return Ok(After::Change);
        };
        self.abandoned.lock().remove(key);
        let spec = service.spec.as_ref();
        let Some(selector) = selector(&service) else {
            return Ok(After::Change);
        };
        if spec.and_then(|s| s.type_.as_deref()) == Some("ExternalName") {
            return Ok(After::Change);
        }
        if !self.written.is_seen(key, self.slices.revision()) {
            return Ok(After::Delay(limits::EXPECTATION_RECHECK));
        }
        let selected = pods::labeled(&self.pods, &key.namespace, Some(selector));
        let of_slices = self.apply_slices(key, &service, &selected).await;
        self.apply_endpoints(key, &service, &selected).await?;
        of_slices
    }
}
