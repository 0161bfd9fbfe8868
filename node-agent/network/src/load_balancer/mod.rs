//! Node support for `LoadBalancer` Services beyond proxying: announces pool addresses on the local network,
//! and serves health checks for external load balancers.
//!
//! ```text
//!   Services, EndpointSlices, Nodes --plan (pure)--> addresses, each with its higher-priority nodes ------------> speaker
//!                                                \-> ports, each with its number of local pods ---------------> health
//! ```
//!
//! All nodes rank the candidates for an address in the same order. A node holds the address while all
//! higher-priority nodes are unreachable. It probes them directly, so failover works without the control
//! plane. If two nodes are partitioned from each other but not from clients, both announce the address, and
//! either can serve it.

mod health;
mod limits;
mod plan;
mod speaker;

use std::sync::Arc;

use async_recursion::async_recursion as boxed;
use client::{Informers, events::Recorder, peers::Peers};
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use self::plan::Plan;
use crate::proxy::Health;

/// Runs until shutdown, then releases the node's addresses. If `proxies` is `None`, health check ports are
/// left to another service proxy.
#[boxed]
pub async fn run(
    node_name: String,
    informers: Informers,
    proxies: Option<(Health, Recorder)>,
    shutdown: CancellationToken,
) {
    let (plans, current) = watch::channel(Plan::default());
    let planned = async {
        let health = async {
            if let Some((proxies, recorder)) = proxies {
                health::serve(current.clone(), proxies, recorder, informers.get()).await;
            }
        };
        tokio::join!(follow(&node_name, &informers, plans), health)
    };
    tokio::join!(shutdown.run_until_cancelled(planned), speaker::run(current.clone(), &shutdown));
}

async fn follow(node_name: &str, informers: &Informers, plans: watch::Sender<Plan>) {
    let changed = Arc::new(Notify::new());
    let (services, slices) = (informers.get::<Service>(), informers.get::<EndpointSlice>());
    services.add_index("load-balancer", |service| {
        plan::is_balanced(service).then(String::new).into_iter().collect()
    });
    let (of_services, of_slices, known) = (Arc::clone(&changed), Arc::clone(&changed), services.clone());
    services.on_change(move |change| {
        if change.old.iter().chain(&change.new).any(|service| plan::is_balanced(service)) {
            of_services.notify_one();
        }
    });
    slices.on_change(move |change| {
        let service_of = |slice: &Arc<EndpointSlice>| {
            known.find(
                slice.metadata.namespace.as_deref()?,
                slice.metadata.labels.as_ref()?.get(plan::SERVICE_NAME)?,
            )
        };
        if change
            .old
            .iter()
            .chain(&change.new)
            .filter_map(service_of)
            .any(|service| plan::needs_slices(&service))
        {
            of_slices.notify_one();
        }
    });
    tokio::join!(services.wait_synced(), slices.wait_synced());
    // Watch nodes only once there is an address to announce.
    let mut peers: Option<Peers> = None;
    loop {
        let balanced = services.by_index("load-balancer", "");
        if peers.is_none() && balanced.iter().any(|service| plan::needs_nodes(service)) {
            let (nodes, of_nodes) = (Peers::follow_readiness(informers), Arc::clone(&changed));
            nodes.on_change(move || of_nodes.notify_one());
            nodes.wait_synced().await;
            peers = Some(nodes);
        }
        let slices_of = |namespace: &str| slices.in_namespace(namespace);
        let plan =
            Plan::new(node_name, &balanced, &slices_of, &peers.as_ref().map(Peers::list).unwrap_or_default());
        plans.send_if_modified(|known| std::mem::replace(known, plan) != *known);
        changed.notified().await;
        tokio::time::sleep(limits::PLAN_DELAY).await;
    }
}
