//! The Multi-Cluster Services API (KEP-1645).
//!
//! ```text
//!   member a                         hub                             every member that has the namespace
//!   ServiceExport --+                                                +--> ServiceImport
//!   Service --------+-- exporter --> ExportedService -- importer --> +--> derived Service: the cluster set IP
//!   EndpointSlices -+                in clusterset-a                 +--> EndpointSlices, for each exporting cluster
//! ```
//!
//! | Module | Responsibility |
//! |---|---|
//! | `export` | the exported form of a Service |
//! | `merge` | validating and merging exports; the oldest wins a conflict |
//! | `derived` | the local objects of an import |
//!
//! Every member merges the exports independently and gets the same result. A cluster's own endpoints do not
//! pass through the hub, so they stay current while the hub is unreachable. Cluster DNS and the proxies read
//! the derived Service and its EndpointSlices.
//!
//! Only these parts of another member's export are trusted: its ports, its policies, and addresses within
//! that member's pod CIDRs. An export's age comes from its creation time on the hub. Objects without the
//! importer's label are never modified.

mod cache;
mod derived;
mod export;
mod exporter;
mod importer;
mod kinds;
pub mod limits;
mod merge;
#[cfg(test)]
mod tests;

use async_trait::async_trait;
use client::{Client, Context, Object, Permissions, PluginError, typed::resource_of};
use k8s_openapi::api::{
    core::v1::{Namespace, Service},
    discovery::v1::EndpointSlice,
};

use self::{
    cache::Cache,
    kinds::{ExportedService, IMPORTED, ServiceExport, ServiceImport},
};
use crate::{HubResource, Member, Part};

/// Exports Services to the cluster set, and imports those of all members.
pub struct Services;

#[async_trait]
impl Part for Services {
    fn name(&self) -> &'static str {
        "services"
    }

    fn manifests(&self) -> Vec<&'static str> {
        vec![include_str!("member.yaml")]
    }

    fn hub_manifests(&self) -> Vec<&'static str> {
        vec![include_str!("hub.yaml")]
    }

    fn permissions(&self) -> Permissions {
        let exports = Permissions::new().read::<ServiceExport>().status::<ServiceExport>();
        let imports =
            Permissions::new().read::<ServiceImport>().write::<ServiceImport>().status::<ServiceImport>();
        let derived = Permissions::new()
            .read::<Service>()
            .write::<Service>()
            .read::<EndpointSlice>()
            .write::<EndpointSlice>();
        exports.and(imports).and(derived).read::<Namespace>()
    }

    fn hub_resources(&self) -> Vec<HubResource> {
        vec![HubResource::published(resource_of::<ExportedService>(), limits::EXPORTS_MAX)]
    }

    async fn run_member(&self, context: Context, member: Member) -> Result<(), PluginError> {
        let cache = Cache::new(&context.informers, member);
        exporter::start(&context, cache.clone());
        importer::start(&context, cache);
        Ok(())
    }

    async fn leave(&self, client: &Client) -> Result<(), PluginError> {
        delete_imported::<EndpointSlice>(client).await?;
        delete_imported::<Service>(client).await?;
        delete_imported::<ServiceImport>(client).await?;
        exporter::withdraw_conditions(client).await?;
        Ok(())
    }
}

async fn delete_imported<K: Object>(client: &Client) -> Result<(), client::Error> {
    for object in list::<K>(client, IMPORTED).await? {
        delete(client, &object).await?;
    }
    Ok(())
}

/// Lists objects, treating a missing CRD as empty. A cluster can leave before its CRDs are installed.
async fn list<K: Object>(client: &Client, labels: &str) -> Result<Vec<K>, client::Error> {
    crate::ignore_not_found(client.all().list_labeled(labels).await)
}

/// Deletes an object with a UID precondition, ignoring `NotFound`.
async fn delete<K: Object>(client: &Client, object: &K) -> Result<(), client::Error> {
    crate::ignore_not_found(client.delete_seen(object).await)
}
