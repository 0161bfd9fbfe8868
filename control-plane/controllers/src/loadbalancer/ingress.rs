//! Says on Ingresses where they are reached: every node serves those of our class.

use std::{collections::BTreeSet, sync::Arc};

use api::objects::PatchType;
use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Rights,
    driver::{After, Reconcile},
    refs,
};
use k8s_openapi::api::{
    core::v1::Node,
    networking::v1::{Ingress, IngressClass},
};
use serde_json::json;

use super::plan::offered;
use crate::{Options, catalog::READ};

struct Controller {
    client: Client,
    ingresses: Informer<Ingress>,
    classes: Informer<IngressClass>,
    nodes: Informer<Node>,
}

pub(crate) fn rights() -> Rights {
    Rights::new()
        .allow(READ, "networking.k8s.io", &["ingresses", "ingressclasses"])
        .allow(READ, "", &["nodes"])
        .allow(&["patch"], "networking.k8s.io", &["ingresses/status"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let controller = Controller {
        client: context.client.clone(),
        ingresses: context.informers.get(),
        classes: context.informers.get(),
        nodes: context.informers.get(),
    };
    let ingresses = controller.ingresses.clone();
    let all = move || ingresses.list().iter().map(|one| ObjectKey::of(&one.metadata)).collect::<Vec<_>>();
    let everything = all.clone();
    context
        .controller("ingress")
        .reconciles(&controller.ingresses)
        .watches(&controller.classes, move |_| everything())
        .watches(&controller.nodes, move |change| {
            let offers = |node: &Option<Arc<Node>>| node.as_ref().map(|node| offered(node));
            if offers(&change.old) == offers(&change.new) { Vec::new() } else { all() }
        })
        .run(controller);
}

/// The addresses at which all nodes are reached.
pub(super) fn addresses(nodes: &[Arc<Node>]) -> BTreeSet<String> {
    nodes.iter().filter_map(|node| offered(node)).flat_map(|(_, addresses)| addresses).collect()
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(ingress) = self.ingresses.get(key) else { return Ok(After::Change) };
        if refs::is_terminating(&*ingress) || !routes::ingress::is_ours(&ingress, &self.classes.list()) {
            return Ok(After::Change);
        }
        let addresses = addresses(&self.nodes.list());
        let balancer = ingress.status.as_ref().and_then(|status| status.load_balancer.as_ref());
        let given = balancer.into_iter().flat_map(|balancer| balancer.ingress.iter().flatten());
        let given: Vec<&str> = given.filter_map(|one| one.ip.as_deref()).collect();
        if !given.iter().copied().eq(addresses.iter().map(String::as_str)) {
            let addresses: Vec<_> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
            let patch = json!({"status": {"loadBalancer": {"ingress": addresses}}});
            self.client
                .patch::<Ingress>(&key.namespace, &key.name, "status", PatchType::Merge, &patch)
                .await?;
        }
        Ok(After::Change)
    }
}
