//! EndpointSlice mirroring.
//!
//! Mirrors user-managed Endpoints to EndpointSlices, so that consumers need to read only slices.
//!
//! Owns the slices labeled as managed by this controller. It mirrors the Endpoints of Services without a
//! selector.

mod plan;

use std::sync::Arc;

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, Written,
    driver::{After, Reconcile},
    events::Recorder,
    refs,
    volumes::annotation,
};
use k8s_openapi::api::{
    core::v1::{Endpoints, Service},
    discovery::v1::EndpointSlice,
};

use crate::{
    Options,
    catalog::READ,
    endpoints::{delete_slices, managed},
    limits,
};

const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
/// The Endpoints label that disables mirroring.
const SKIP: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Marks Endpoints used for legacy leader election. They change every few seconds and have no addresses.
const ELECTION: &str = "control-plane.alpha.kubernetes.io/leader";

struct Controller {
    client: Client,
    recorder: Recorder,
    endpoints: Informer<Endpoints>,
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    written: Written,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "", &["services", "endpoints"])
        .allow(READ, "discovery.k8s.io", &["endpointslices"])
        .allow(&["create", "update", "delete"], "discovery.k8s.io", &["endpointslices"])
        .allow(&["update"], "", &["endpoints/finalizers"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let controller = Controller {
        client: context.client.clone(),
        recorder: context.recorder("endpoint-slice-mirroring-controller"),
        endpoints: context.informers.get(),
        services: context.informers.get(),
        slices: managed::follow(&context.informers),
        written: Written::default(),
    };
    context
        .controller("endpointslicemirroring")
        .reconciles(&controller.endpoints)
        .watches(&controller.services, |change| {
            let selects = |service: &Option<Arc<Service>>| service.as_ref().map(|s| has_selector(s));
            let concerns = selects(&change.old) != selects(&change.new);
            if concerns { vec![change.key()] } else { Vec::new() }
        })
        .watches(&controller.slices, |change| managed::affected_services(change, MANAGER))
        .run(controller);
}

fn has_selector(service: &Service) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector.is_some_and(|selector| !selector.is_empty())
}

fn is_for_us(endpoints: &Endpoints) -> bool {
    let skip = endpoints.metadata.labels.as_ref().and_then(|labels| labels.get(SKIP));
    skip.is_none_or(|skip| skip != "true") && annotation(&endpoints.metadata, ELECTION).is_none()
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        if !self.written.is_seen(key, self.slices.revision()) {
            return Ok(After::Delay(limits::EXPECTATION_RECHECK));
        }
        let is_wanted = self.services.get(key).is_some_and(|service| !has_selector(&service));
        let endpoints = self.endpoints.get(key).filter(|endpoints| is_wanted && is_for_us(endpoints));
        // Proxies use a slice for as long as a finalizer holds it, so it must stay current.
        let existing = managed::with_terminating(&self.slices, MANAGER, key);
        let Some(endpoints) = endpoints else {
            delete_slices(&self.client, key, &existing).await?;
            return Ok(After::Change);
        };
        let plan = plan::plan(&endpoints, &existing);
        if plan.invalid > 0 {
            let message =
                format!("Skipped {} invalid IP addresses when mirroring to EndpointSlices", plan.invalid);
            self.recorder.warning(&*endpoints, "InvalidIPAddress", message);
        }
        if plan.beyond > 0 {
            let message = format!(
                "A max of {} addresses can be mirrored to EndpointSlices per Endpoints subset. {} addresses were skipped",
                limits::MIRRORED_ADDRESSES,
                plan.beyond + plan.invalid
            );
            self.recorder.warning(&*endpoints, "TooManyAddressesToMirror", message);
        }
        // Create no slices for Endpoints that are being deleted.
        for slice in plan.create.iter().filter(|_| !refs::is_terminating(&*endpoints)) {
            let written = self.client.create(slice).await?;
            self.written.note(key, refs::revision(&written.metadata));
        }
        for slice in &plan.update {
            let written = self.client.update(slice).await?;
            self.written.note(key, refs::revision(&written.metadata));
        }
        delete_slices(&self.client, key, &plan.delete).await?;
        Ok(After::Change)
    }
}
