//! Maintains the [`api::traffic_claims`] table, and records events on Services whose ports are denied.
//!
//! Each reconcile runs the same planning logic as the nodes, starting from the stored table of port and host
//! name owners, and stores the result. An owner therefore keeps a port or host name for as long as it
//! requests it. Once one is released, the next reconcile grants it to another object that is waiting for it.

mod ports;

use std::{
    collections::{BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
};

use api::traffic_claims::{self, Table};
use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, Permissions, Queue,
    driver::{After, Reconcile},
    events::Recorder,
    informer::{Change, Selection},
    protected::{ADDRESS_POOLS, Protected, TRAFFIC_CLAIMS},
    refs,
};
use k8s_openapi::api::{
    core::v1::{ConfigMap, Node, Service},
    networking::v1::{Ingress, IngressClass},
};
use parking_lot::Mutex;
use routes::{Plan, backends::Backends, claims::Claims, pattern};
use serde_json::json;

use self::ports::Ports;
use super::{
    exposed_services,
    gateway::{GatewayInformers, follow},
    is_exposed, plan,
    pools::Pools,
};
use crate::{
    Options,
    catalog::READ,
    limits,
    pods::{self, Pod},
};

/// Index of pods by host port.
const HOST_PORT: &str = "host-port";

struct Controller {
    client: Client,
    recorder: Recorder,
    table: Informer<ConfigMap>,
    pools: Informer<ConfigMap>,
    services: Informer<Service>,
    nodes: Informer<Node>,
    pods: Informer<Pod>,
    ingresses: Informer<Ingress>,
    classes: Informer<IngressClass>,
    gateway_api: GatewayInformers,
    patterns: pattern::Cache,
    has_cloud: bool,
    has_ingress: bool,
    /// The Services that were denied a port in the last reconcile, as pairs of UID and message.
    reported: Mutex<BTreeSet<(String, String)>>,
}

/// Returns the ConfigMap's value for `key`, or an empty string.
pub(super) fn text<'a>(map: Option<&'a Protected<ConfigMap>>, key: &str) -> &'a str {
    map.and_then(|map| map.data.as_ref()?.get(key)).map_or("", String::as_str)
}

/// Builds the traffic claims from `table` and the administrator's host sharing settings.
pub(super) fn with_settings(table: Table, map: Option<&Protected<ConfigMap>>) -> Claims {
    Claims::new(table, text(map, traffic_claims::SHARED_HOSTS))
        .trusting(text(map, routes::claims::TRUSTED_NAMESPACES))
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .and(GatewayInformers::permissions())
        .allow(READ, "", &["services", "nodes", "pods"])
        .allow(READ, "networking.k8s.io", &["ingresses", "ingressclasses"])
        .in_namespace(
            traffic_claims::NAMESPACE,
            Permissions::new()
                .allow(READ, "", &["configmaps"])
                .allow(&["create"], "", &["configmaps"])
                .allow_named(&["patch"], "", &["configmaps"], &[traffic_claims::NAME]),
        )
}

pub(crate) fn start(context: &Context, options: &Options) {
    let queue = Queue::default();
    let controller = Controller {
        client: context.client.clone(),
        recorder: context.recorder("service-controller"),
        table: context.informers.select(Selection::of_row(&TRAFFIC_CLAIMS)),
        pools: context.informers.select(Selection::of_row(&ADDRESS_POOLS)),
        services: super::follow_services(context),
        nodes: context.informers.get(),
        pods: pods::follow(&context.informers),
        ingresses: follow(context, &queue),
        classes: follow(context, &queue),
        gateway_api: GatewayInformers::new(context, &queue),
        patterns: pattern::Cache::default(),
        has_cloud: options.external_cloud_provider,
        has_ingress: options.built_in_ingress,
        reported: Mutex::default(),
    };
    fn enqueue_on<K: client::Object>(
        informer: &Informer<K>,
        queue: &Queue<()>,
        concerns: fn(&Change<K>) -> bool,
    ) {
        let queue = queue.clone();
        informer.on_change(move |change| {
            if concerns(change) {
                queue.add(());
            }
        });
    }
    controller.pods.add_index(HOST_PORT, host_ports);
    enqueue_on(&controller.table, &queue, |_| true);
    enqueue_on(&controller.pools, &queue, |_| true);
    enqueue_on(&controller.services, &queue, |change| {
        [&change.old, &change.new].into_iter().flatten().any(|service| is_exposed(service))
    });
    enqueue_on(&controller.nodes, &queue, |change| {
        change.old.as_deref().map(addresses) != change.new.as_deref().map(addresses)
    });
    enqueue_on(&controller.pods, &queue, |change| {
        let [before, after] =
            [&change.old, &change.new].map(|pod| pod.as_deref().map(host_ports).unwrap_or_default());
        before != after
    });
    // Create the ConfigMap even if it is empty, so that administrators can patch it.
    queue.add(());
    context.controller_with_queue("traffic-claims", queue).run(controller);
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ();

    async fn reconcile(&self, _: &()) -> Result<After, Error> {
        let map = self.table.protected(&TRAFFIC_CLAIMS);
        let table = traffic_claims::render(&self.plan(map.as_ref()));
        let data = json!({traffic_claims::CLAIMS: table});
        let written = match map.as_ref() {
            Some(map) if text(Some(map), traffic_claims::CLAIMS) == table => return Ok(After::Change),
            Some(map) => self.client.merge_if_unchanged(&**map, json!({"data": data})).await,
            None => {
                let metadata = json!({"namespace": traffic_claims::NAMESPACE, "name": traffic_claims::NAME});
                let map = api::json::from_value(json!({"metadata": metadata, "data": data}));
                self.client.create::<ConfigMap>(&map.expect("the JSON matches the schema")).await
            }
        };
        match written {
            // On a conflict, the pending watch notification triggers another reconcile.
            Err(error) if !error.is_conflict() && !error.is_already_exists() => Err(error),
            _ => Ok(After::Change),
        }
    }
}

impl Controller {
    /// Computes the updated table of port and host name owners.
    fn plan(&self, map: Option<&Protected<ConfigMap>>) -> Table {
        let before = traffic_claims::parse(text(map, traffic_claims::CLAIMS));
        let mut services = exposed_services(&self.services);
        services.sort_by_cached_key(|service| plan::age(service));
        let mut table = self.plan_services(&services, &before, text(map, traffic_claims::INGRESS_NAMESPACES));

        let known = before.clone().into_iter().chain(table.clone()).collect();
        let mut plan = Plan::new(with_settings(known, map), &self.patterns);
        // Plan without backends or certificates, because they do not affect who owns a port or host name.
        let mut backends = Backends::new(&[], &[]);
        plan.add_gateways(&self.gateway_api.objects(&services), &mut backends, &|_| None);
        let ports = traffic_claims::INGRESS_PORTS.map(|port| port as u16);
        plan.add_ingresses(&self.ingresses.list(), &self.classes.list(), &mut backends, &|_| None, ports);
        table.extend(plan.claims.made);
        trim_table(table, &before, limits::CLAIMS_BYTES_MAX)
    }

    fn plan_services(&self, services: &[Arc<Service>], known: &Table, ingress_namespaces: &str) -> Table {
        let pools = Pools::read(self.pools.protected(&ADDRESS_POOLS).as_ref());
        let nodes = if services.is_empty() { Vec::new() } else { self.nodes.list() };
        let of_nodes: BTreeSet<IpAddr> = nodes.iter().flat_map(|node| addresses(node)).collect();
        let has_pod = |claim: &str, namespace: &str| {
            self.pods.by_index(HOST_PORT, claim).iter().any(|pod| refs::namespace(&**pod) != namespace)
        };
        let mut ports =
            Ports::new(known, &of_nodes, self.has_ingress.then_some(ingress_namespaces), &has_pod);
        let mut reported = self.reported.lock();
        let before = std::mem::take(&mut *reported);
        for service in services {
            // If the Service's status lists a node address, the service proxy serves the Service's ports on
            // that address. The ports must then be claimed, regardless of which controller wrote the status.
            let has_one = plan::assigned_addresses(service)
                .iter()
                .any(|one| one.parse().is_ok_and(|one| of_nodes.contains(&one)));
            let waits = plan::is_ours(service, self.has_cloud)
                && !routes::gateway::belongs_to_gateway(service)
                && !plan::has_foreign_address(service)
                && pools.name_for(service).is_none();
            let of_balancer = (has_one || waits).then(|| ports.claim_nodes(service).err()).flatten();
            let of_external = ports.claim_external_ips(service).err();
            for (reason, why) in
                [("SyncLoadBalancerFailed", of_balancer), ("ExternalIPNotServed", of_external)]
            {
                let Some(why) = why else { continue };
                let refusal = (refs::uid(&**service).to_owned(), why.clone());
                if !before.contains(&refusal) {
                    self.recorder.warning(&**service, reason, why);
                }
                reported.insert(refusal);
            }
        }
        ports.made
    }
}

fn addresses(node: &Node) -> Vec<IpAddr> {
    let all = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    all.filter_map(|one| one.address.parse().ok()).collect()
}

/// Returns a pod's host ports as claim keys. A terminated pod has none.
fn host_ports(pod: &Pod) -> Vec<String> {
    let spec = pod.spec.iter().filter(|_| !pods::is_terminal(pod));
    let containers =
        spec.flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    ports
        .filter_map(|port| {
            Some(traffic_claims::node_port(port.protocol.as_deref().unwrap_or("TCP"), port.host_port?))
        })
        .collect()
}

/// Trims the table of claimed ports and host names to `bytes_max` by dropping entries from the namespaces
/// that use the most space. New entries are dropped before existing ones.
fn trim_table(table: Table, before: &Table, bytes_max: usize) -> Table {
    let mut claims: Vec<_> = table.into_iter().collect();
    claims.sort_by_cached_key(|(claim, _)| !before.contains_key(claim));
    let (wanted, mut share) = (claims.len(), bytes_max);
    loop {
        let (mut spent, mut total) = (HashMap::<String, usize>::new(), 0);
        claims.retain(|(claim, holder)| {
            let bytes = claim.len() + holder.to_string().len() + 2;
            let spent = spent.entry(holder.namespace.clone()).or_default();
            *spent += bytes;
            total += if *spent <= share { bytes } else { 0 };
            *spent <= share
        });
        if total <= bytes_max {
            if claims.len() < wanted {
                let omitted = wanted - claims.len();
                tracing::warn!(omitted, bytes_max, "the traffic claims table is full");
            }
            return claims.into_iter().collect();
        }
        share /= 2;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_that_fills_the_table_loses_only_its_own_new_claims() {
        let before = traffic_claims::parse("host z.io hog/Ingress/");
        let mut table = traffic_claims::parse("host z.io hog/Ingress/\nhost shop.io shop/Ingress/");
        table.extend((0..1000).map(|number| (format!("host {number}.io"), before["host z.io"].clone())));
        let kept = trim_table(table, &before, 1000);
        assert!(traffic_claims::render(&kept).len() <= 1000);
        assert!(kept.contains_key("host z.io") && kept.contains_key("host shop.io") && kept.len() > 10);
    }
}
