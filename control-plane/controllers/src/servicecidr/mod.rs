//! The ServiceCIDR controller. Marks ServiceCIDRs as ready, and blocks their deletion while Services depend
//! on them.
//!
//! Owns the `Ready` condition and the `networking.k8s.io/service-cidr-finalizer` finalizer. IPAddresses are
//! not cached, because the cached Services have the same information. The controller lists IPAddresses only
//! once, before it removes the finalizer.

mod plan;

use std::{net::IpAddr, time::Duration};

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, Queue, clock,
    driver::{After, Reconcile, after},
    finalizer::{self, Cleanup},
    refs,
};
use k8s_openapi::api::{
    core::v1::Service,
    networking::v1::{IPAddress, ServiceCIDR},
};

use crate::{Options, catalog::READ, limits};

const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
/// Label selector for IPAddresses allocated to Services.
const OF_SERVICES: &str = "ipaddress.kubernetes.io/managed-by=ipallocator.k8s.io";

struct Controller {
    client: Client,
    cidrs: Informer<ServiceCIDR>,
    services: Informer<Service>,
    queue: Queue<ObjectKey>,
    grace: Duration,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "networking.k8s.io", &["servicecidrs"])
        .allow(READ, "", &["services"])
        .allow(&["list"], "networking.k8s.io", &["ipaddresses"])
        .allow(&["patch"], "networking.k8s.io", &["servicecidrs"])
        .allow(&["update"], "networking.k8s.io", &["servicecidrs/status"])
}

pub(crate) fn start(context: &Context, options: &Options) {
    let queue = Queue::default();
    let controller = Controller {
        client: context.client.clone(),
        cidrs: context.informers.get(),
        services: context.informers.get(),
        queue: queue.clone(),
        grace: Duration::from_secs(options.service_cidr_grace_seconds),
    };
    let cidrs = controller.cidrs.clone();
    context
        .controller_with_queue("service-cidr", queue)
        .reconciles(&controller.cidrs)
        .watches(&controller.services, move |change| {
            let [old, new] = [&change.old, &change.new].map(|service| service.as_deref().map(addresses));
            if old == new { Vec::new() } else { terminating(&cidrs) }
        })
        .run(controller);
}

fn terminating(cidrs: &Informer<ServiceCIDR>) -> Vec<ObjectKey> {
    let all = cidrs.list();
    all.iter()
        .filter(|cidr| refs::is_terminating(&***cidr))
        .map(|cidr| ObjectKey::of(&cidr.metadata))
        .collect()
}

fn addresses(service: &Service) -> Vec<IpAddr> {
    let texts = service.spec.iter().flat_map(|spec| spec.cluster_ips.iter().flatten());
    texts.filter_map(|text| text.parse().ok()).collect()
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(cidr) = self.cidrs.get(key) else { return Ok(After::Change) };
        let apply = async {
            // Recheck the terminating ServiceCIDRs, because this one may cover their addresses.
            terminating(&self.cidrs).into_iter().for_each(|key| self.queue.add(key));
            self.report(&cidr).await.map(|()| After::Change)
        };
        finalizer::run(&self.client, &*cidr, FINALIZER, Box::pin(apply), Box::pin(self.release(&cidr))).await
    }
}

impl Controller {
    /// Allows a ServiceCIDR's deletion to complete, unless that would leave an allocated Service IP outside
    /// every ServiceCIDR.
    async fn release(&self, cidr: &ServiceCIDR) -> Result<Cleanup, Error> {
        let (all, services) = (self.cidrs.list(), self.services.list());
        if plan::is_needed(cidr, &all, services.iter().flat_map(|service| addresses(service))) {
            self.report(cidr).await?;
            return Ok(Cleanup::Pending(After::Change));
        }
        let deleted = cidr.metadata.deletion_timestamp.as_ref().map(|time| time.0);
        let earliest = deleted.and_then(|at| at.checked_add(self.grace).ok());
        if let Some(earliest) = earliest.filter(|earliest| *earliest > clock::now()) {
            return Ok(Cleanup::Pending(after(earliest)));
        }
        let held = self.client.all::<IPAddress>().list_labeled(OF_SERVICES).await?;
        if plan::is_needed(cidr, &all, held.iter().filter_map(|address| refs::name(address).parse().ok())) {
            self.report(cidr).await?;
            return Ok(Cleanup::Pending(After::Delay(limits::SERVICE_CIDR_RECHECK)));
        }
        Ok(Cleanup::Done)
    }

    async fn report(&self, cidr: &ServiceCIDR) -> Result<(), Error> {
        if let Some(changed) = plan::with_condition(cidr, clock::time()) {
            self.client.update_status(&changed).await?;
        }
        Ok(())
    }
}
