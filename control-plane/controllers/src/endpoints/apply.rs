//! Writes the planned EndpointSlices and Endpoints.

use std::sync::Arc;

use client::{Client, Error, ObjectKey, driver::After, refs, typed::DeleteParams};
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};

use super::{
    Controller, backends,
    hints::{self, Topology},
    legacy, managed, slices,
};
use crate::{
    limits,
    podcontrol::error_message,
    pods::{self, Pod, node_name},
    writes::if_found,
};

impl Controller {
    pub(super) async fn apply_slices(
        &self,
        key: &ObjectKey,
        service: &Service,
        selected: &[Arc<Pod>],
    ) -> Result<After, Error> {
        // A pod on a deleted node keeps its last status until it is garbage collected.
        let has_node = |pod: &Arc<Pod>| {
            backends::publishes_not_ready(service)
                || !backends::has_address(pod)
                || pods::is_terminal(pod)
                || self.nodes.by_name(node_name(pod)).is_some()
        };
        let (pods, stranded): (Vec<_>, Vec<_>) = selected.iter().cloned().partition(has_node);
        let nodes = if hints::is_automatic(service) {
            self.nodes.list()
        } else {
            pods.iter().filter_map(|pod| self.nodes.by_name(node_name(pod))).collect()
        };
        let topology = Topology::of(&nodes);
        let (owned, foreign): (Vec<_>, Vec<_>) = managed::slices(&self.slices, slices::MANAGER, key)
            .into_iter()
            .partition(|slice| refs::is_controlled_by(&slice.metadata, refs::uid(service)));
        let mut plan = slices::plan(service, &pods, &owned, &topology);
        // These are replaced, not adopted, because the garbage collector may be about to delete them.
        plan.delete.extend(foreign);
        if plan.left_out > 0 {
            let message = format!(
                "{} pods were omitted: named ports resolve to too many different port numbers",
                plan.left_out
            );
            self.recorder.warning(service, "TooManyPortSets", message);
        }
        if let Some(pod) = stranded.first() {
            let message = format!("Skipping Pod {}: Node {} not found", refs::name(&**pod), node_name(pod));
            self.recorder.warning(service, "FailedToUpdateEndpointSlices", message);
        }
        self.report_hints(key, service, plan.has_hints);
        let result = self.write_slices(key, plan).await;
        if let Err(error) = &result
            && !error.is_conflict()
            && !error.is_namespace_terminating()
        {
            let message =
                format!("Error updating Endpoint Slices for Service {key}: {}", error_message(error));
            self.recorder.warning(service, "FailedToUpdateEndpointSlices", message);
        }
        result.map(|()| {
            if stranded.is_empty() { After::Change } else { After::Delay(limits::MISSING_NODE_RECHECK) }
        })
    }

    /// Records an event when automatic topology hints start or stop, or cannot be set.
    fn report_hints(&self, key: &ObjectKey, service: &Service, has_hints: bool) {
        let is_automatic = hints::is_automatic(service);
        if is_automatic && has_hints {
            if self.hinted.lock().insert(key.clone()) {
                self.recorder.normal(service, "TopologyAwareHintsEnabled", "Topology hints are enabled");
            }
        } else if self.hinted.lock().remove(key) || is_automatic {
            let message = if is_automatic {
                "Topology hints need ready nodes in two zones, a zone for each node, and enough endpoints"
            } else {
                "Topology hints are disabled"
            };
            self.recorder.warning(service, "TopologyAwareHintsDisabled", message);
        }
    }

    async fn write_slices(&self, key: &ObjectKey, plan: slices::Plan) -> Result<(), Error> {
        for slice in &plan.create {
            let written = self.client.create(slice).await?;
            self.written.note(key, refs::revision(&written.metadata));
        }
        for slice in &plan.update {
            let written = self.client.update(slice).await?;
            self.written.note(key, refs::revision(&written.metadata));
        }
        delete_slices(&self.client, key, &plan.delete).await
    }

    pub(super) async fn apply_endpoints(
        &self,
        key: &ObjectKey,
        service: &Service,
        pods: &[Arc<Pod>],
    ) -> Result<(), Error> {
        let known = self.endpoints.get(key);
        let wanted = legacy::desired_endpoints(service, pods, known.as_deref());
        let (reason, result) = match known {
            None => match self.client.create(&wanted).await {
                // The cache is stale. The watch will trigger another reconcile.
                Err(error) if error.is_already_exists() => return Ok(()),
                other => {
                    ("FailedToCreateEndpoint", other.map(|_| _ = self.created.lock().insert(key.clone())))
                }
            },
            Some(known) if *known == wanted => return Ok(()),
            Some(_) => ("FailedToUpdateEndpoint", self.client.update(&wanted).await.map(drop)),
        };
        if let Err(error) = &result
            && !error.is_conflict()
            && !error.is_namespace_terminating()
        {
            let message = format!("Failed to write Endpoints {key}: {}", error_message(error));
            self.legacy_recorder.warning(&wanted, reason, message);
        }
        result
    }

    /// Deletes the Endpoints of a deleted Service. Endpoints that precede their Service, as in a restore, are
    /// kept.
    pub(super) async fn remove_endpoints(&self, key: &ObjectKey) -> Result<(), Error> {
        let abandoned = self.abandoned.lock().get(key).cloned();
        let known = self.endpoints.get(key);
        let is_left_over = known
            .as_ref()
            .is_some_and(|endpoints| legacy::is_managed(endpoints) && self.created.lock().contains(key));
        if let Some(endpoints) = known
            && (is_left_over || abandoned.as_deref() == Some(refs::uid(&*endpoints)))
            && let Err(error) = self.client.delete_seen(&*endpoints).await
            && !error.is_not_found()
            && !error.is_conflict()
        {
            return Err(error);
        }
        if abandoned.is_some() {
            self.abandoned.lock().remove(key);
        }
        Ok(())
    }
}

/// Deletes a Service's EndpointSlices, only within the Service's namespace.
pub(crate) async fn delete_slices(
    client: &Client,
    service: &ObjectKey,
    slices: &[Arc<EndpointSlice>],
) -> Result<(), Error> {
    let api = client.namespaced::<EndpointSlice>(&service.namespace);
    for slice in slices.iter().map(|slice| &**slice).filter(|slice| !refs::is_terminating(*slice)) {
        if_found(api.delete_with(refs::name(slice), &DeleteParams::of_uid(refs::uid(slice))).await)?;
    }
    Ok(())
}
