//! Publishes the node addresses in the status of Ingresses. Every node serves the Ingresses of the built-in
//! class.

use std::{collections::BTreeSet, sync::Arc};

use api::traffic_claims;
use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions,
    driver::{After, Reconcile},
    events::Recorder,
    informer::Selection,
    protected::TRAFFIC_CLAIMS,
    refs,
};
use k8s_openapi::api::{
    core::v1::{ConfigMap, Node},
    networking::v1::{Ingress, IngressClass},
};
use parking_lot::Mutex;
use routes::ingress::{HostAccess, NOT_SERVED, class_name, is_ours};
use serde_json::json;

use super::{claims, plan::eligible_addresses};
use crate::{Options, catalog::READ};

struct Controller {
    client: Client,
    ingresses: Informer<Ingress>,
    classes: Informer<IngressClass>,
    nodes: Informer<Node>,
    claims: Informer<ConfigMap>,
    /// The parsed traffic claims, cached with their resource version.
    access: Mutex<(Option<String>, HostAccess)>,
    recorder: Recorder,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "networking.k8s.io", &["ingresses", "ingressclasses"])
        .allow(READ, "", &["nodes"])
        .allow(&["patch"], "networking.k8s.io", &["ingresses/status"])
        .in_namespace(traffic_claims::NAMESPACE, Permissions::new().allow(READ, "", &["configmaps"]))
}

pub(crate) fn start(context: &Context, _: &Options) {
    let controller = Controller {
        client: context.client.clone(),
        ingresses: context.informers.get(),
        classes: context.informers.get(),
        nodes: context.informers.get(),
        claims: context.informers.select(Selection::of_row(&TRAFFIC_CLAIMS)),
        access: Mutex::default(),
        recorder: context.recorder("kontiki-ingress"),
    };
    let ingresses = controller.ingresses.clone();
    let all = move || ingresses.list().iter().map(|one| ObjectKey::of(&one.metadata)).collect::<Vec<_>>();
    let (everything, for_claims) = (all.clone(), all.clone());
    context
        .controller("ingress")
        .reconciles(&controller.ingresses)
        .watches(&controller.classes, move |_| everything())
        .watches(&controller.claims, move |_| for_claims())
        .watches(&controller.nodes, move |change| {
            let offers = |node: &Option<Arc<Node>>| node.as_ref().map(|node| eligible_addresses(node));
            if offers(&change.old) == offers(&change.new) { Vec::new() } else { all() }
        })
        .run(controller);
}

/// Returns the addresses of all eligible nodes.
pub(super) fn addresses(nodes: &[Arc<Node>]) -> BTreeSet<String> {
    nodes.iter().filter_map(|node| eligible_addresses(node)).flat_map(|(_, addresses)| addresses).collect()
}

impl Controller {
    fn is_refused(&self, ingress: &Ingress) -> bool {
        let mut access = self.access.lock();
        let map = self.claims.find(traffic_claims::NAMESPACE, traffic_claims::NAME);
        let version = map.as_ref().and_then(|map| map.metadata.resource_version.clone());
        if access.0 != version {
            let map = map.and_then(|map| client::protected::accept(&TRAFFIC_CLAIMS, map));
            let table = traffic_claims::parse(claims::text(map.as_ref(), traffic_claims::CLAIMS));
            *access = (version, HostAccess::new(&claims::with_settings(table, map.as_ref())));
        }
        access.1.refuses_all(ingress)
    }

    fn report_missing_class(&self, ingress: &Ingress) {
        if let Some(name) = class_name(ingress).filter(|name| self.classes.by_name(name).is_none()) {
            let message = format!(
                "IngressClass \"{name:.253}\" does not exist; name another class, or an administrator can \
                 create it with spec.controller: {}",
                api::INGRESS_CONTROLLER
            );
            self.recorder.warning(ingress, NOT_SERVED, message);
        }
    }
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(ingress) = self.ingresses.get(key) else { return Ok(After::Change) };
        if refs::is_terminating(&*ingress) {
            return Ok(After::Change);
        }
        let balancer = ingress.status.as_ref().and_then(|status| status.load_balancer.as_ref());
        let given = balancer.into_iter().flat_map(|balancer| balancer.ingress.iter().flatten());
        if !is_ours(&ingress, &self.classes.list()) {
            // Report a missing IngressClass only if the Ingress has no address. An address shows that another
            // controller is serving it anyway.
            if given.count() == 0 {
                self.report_missing_class(&ingress);
            }
            return Ok(After::Change);
        }
        let addresses =
            if self.is_refused(&ingress) { BTreeSet::new() } else { addresses(&self.nodes.list()) };
        let given: Vec<&str> = given.filter_map(|one| one.ip.as_deref()).collect();
        if !given.iter().copied().eq(addresses.iter().map(String::as_str)) {
            let addresses: Vec<_> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
            let patch = json!({"status": {"loadBalancer": {"ingress": addresses}}});
            self.client.namespaced::<Ingress>(&key.namespace).merge_status(&key.name, &patch).await?;
        }
        Ok(After::Change)
    }
}
