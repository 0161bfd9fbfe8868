//! What a node does for Services of type `LoadBalancer` besides proxying: it announces addresses of pools on the local
//! network, and answers the health checks of load balancers outside.
//!
//! ```text
//!   Services, EndpointSlices, Nodes --plan (pure)--> addresses, each with the nodes that come before this one --> speaker
//!                                                \-> ports, each with its number of local pods ---------------> health
//! ```
//!
//! All nodes put the candidates for an address in the same order. A node takes the address while none before it can be
//! reached. It finds that out by itself, so an address fails over also while there is no control plane. Nodes that cannot
//! reach each other, but are reached by clients, both answer for it; either of them can serve it.

mod health;
mod limits;
mod plan;
mod speaker;

use std::sync::Arc;

use async_recursion::async_recursion as boxed;
use client::Informers;
use k8s_openapi::api::{
    core::v1::{Node, Service},
    discovery::v1::EndpointSlice,
};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use self::plan::Plan;
use crate::proxy::Health;

/// Works for the node of this name until shutdown, and then gives its addresses up.
#[boxed]
pub async fn run(node_name: String, informers: Informers, proxies: Health, shutdown: CancellationToken) {
    let (plans, current) = watch::channel(Plan::default());
    let planned = async {
        tokio::join!(follow(&node_name, &informers, plans), health::serve(current.clone(), proxies))
    };
    tokio::join!(shutdown.run_until_cancelled(planned), speaker::run(current.clone(), &shutdown));
}

async fn follow(node_name: &str, informers: &Informers, plans: watch::Sender<Plan>) {
    let changed = Arc::new(Notify::new());
    let (services, slices, nodes) =
        (informers.get::<Service>(), informers.get::<EndpointSlice>(), informers.get::<Node>());
    services.add_index("load-balancer", |service| {
        plan::is_balanced(service).then(String::new).into_iter().collect()
    });
    let [of_services, of_slices, of_nodes] = [(); 3].map(|()| Arc::clone(&changed));
    services.on_change(move |_| of_services.notify_one());
    slices.on_change(move |_| of_slices.notify_one());
    nodes.on_change(move |_| of_nodes.notify_one());
    tokio::join!(services.wait_synced(), slices.wait_synced(), nodes.wait_synced());
    loop {
        let slices_of = |namespace: &str| slices.in_namespace(namespace);
        let plan = Plan::new(node_name, &services.by_index("load-balancer", ""), &slices_of, &nodes.list());
        plans.send_if_modified(|known| std::mem::replace(known, plan) != *known);
        changed.notified().await;
        tokio::time::sleep(limits::PLAN_DELAY).await;
    }
}
