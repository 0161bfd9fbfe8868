//! Writes the Services and EndpointSlices of Gateways. They are garbage collected with their Gateway.

use std::sync::Arc;

use client::{Error, Object, ObjectKey, refs};
use k8s_openapi::api::{
    core::v1::{Node, Service},
    discovery::v1::EndpointSlice,
};
use routes::gateway::{CONTROLLER, Objects, Placement, kinds::Gateway};
use serde_json::{Value, json};

use super::{Controller, service};
use crate::{claim::Claimant, endpoints::managed, writes::if_found};

impl Controller {
    /// Performs the next step in reconciling a Gateway's Service. Each write triggers another reconcile.
    pub(super) async fn expose(
        &self,
        gateway: &Gateway,
        placement: &Placement,
        objects: &Objects,
        nodes: &[Arc<Node>],
    ) -> Result<(), Error> {
        let namespace = refs::namespace(gateway);
        if placement.service.is_none() {
            // A restored Service has no owner, but holds the Gateway's address.
            let selector = service::selector(gateway);
            let nearby = objects.services.iter().filter(|service| refs::namespace(&***service) == namespace);
            let nearby = nearby.cloned().collect();
            if !Claimant::new(gateway, &selector).claim_among(&self.client, nearby).await?.is_empty() {
                return Ok(());
            }
        }
        let wanted = service::desired_service(gateway, placement).filter(|_| !refs::is_terminating(gateway));
        let Some(mut wanted) = wanted else { return Ok(()) };
        let Some(known) = placement.service.as_deref() else {
            let metadata = &mut wanted["metadata"];
            metadata["namespace"] = namespace.into();
            metadata["name"] = service::name(gateway, |name| self.services.find(namespace, name)).into();
            metadata["ownerReferences"] = json!([refs::controller_reference(gateway)]);
            return self.put::<Service>(None, wanted).await;
        };
        if refs::is_terminating(known) {
            return Ok(());
        }
        self.put(Some(known), wanted).await?;
        let mut slices = managed::slices(&self.slices, service::MANAGER, &ObjectKey::of(&known.metadata));
        for wanted in service::slices(known, placement, nodes) {
            let at = slices.iter().position(|slice| wanted["metadata"]["name"] == refs::name(&**slice));
            // A slice that has lost its labels still occupies the name.
            let named = || self.slices.find(namespace, wanted["metadata"]["name"].as_str()?);
            let is_owned =
                |slice: &Arc<EndpointSlice>| refs::is_controlled_by(&slice.metadata, refs::uid(known));
            let slice = at.map(|at| slices.swap_remove(at)).or_else(|| named().filter(is_owned));
            self.put(slice.as_deref(), wanted).await?;
        }
        for slice in slices {
            self.delete(&*slice).await?;
        }
        Ok(())
    }

    /// Deletes the Service of a Gateway that now belongs to another controller. If the GatewayClass is
    /// missing, the Service and its address are kept, because the class may be recreated.
    pub(super) async fn release(&self, gateway: &Gateway, objects: &Objects) -> Result<(), Error> {
        let class = self.followed.classes.by_name(&gateway.spec.gateway_class_name);
        let has_foreign_address = class.is_some_and(|class| class.spec.controller_name != CONTROLLER);
        match objects
            .service_of(gateway)
            .filter(|service| has_foreign_address && !refs::is_terminating(&***service))
        {
            Some(service) => self.delete(&**service).await,
            None => Ok(()),
        }
    }

    /// Creates or patches an object. Ignores errors caused by a stale cache, because the watch triggers
    /// another reconcile.
    async fn put<K: Object>(&self, known: Option<&K>, wanted: Value) -> Result<(), Error> {
        let written = match known {
            Some(known) if service::has(&json!(known), &wanted) => return Ok(()),
            Some(known) => self.client.merge_if_unchanged(known, wanted).await,
            None => {
                let object = api::json::from_value(service::without_nulls(&wanted));
                self.client.create::<K>(&object.expect("the JSON matches the schema")).await
            }
        };
        match written {
            Err(error) if !error.is_not_found() && !error.is_conflict() && !error.is_already_exists() => {
                Err(error)
            }
            _ => Ok(()),
        }
    }

    async fn delete<K: Object>(&self, object: &K) -> Result<(), Error> {
        let (namespace, name) = (refs::namespace(object), refs::name(object));
        if_found(self.client.scoped::<K>(namespace).delete(name).await).map(drop)
    }
}
