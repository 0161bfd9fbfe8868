//! Finds the EndpointSlices that a controller manages for a Service.
//!
//! Proxies select slices by label, so controllers must too. A restored slice has no owner reference, and
//! would otherwise keep its old addresses in use.

use std::sync::Arc;

use client::{Informer, Informers, ObjectKey, informer::Change, refs};
use k8s_openapi::api::discovery::v1::EndpointSlice;

use super::slices::{MANAGED_BY, SERVICE_NAME};

/// Index of slices by the namespace and name of their Service.
const BY_SERVICE: &str = "labeled-service";

/// Returns the informer that [`slices`] reads.
pub(crate) fn follow(informers: &Informers) -> Informer<EndpointSlice> {
    let slices = informers.get::<EndpointSlice>();
    slices.add_index(BY_SERVICE, |slice| service(slice).iter().map(ObjectKey::to_string).collect());
    slices
}

/// Returns the slices of a Service that are labeled with this manager and are not being deleted.
pub(crate) fn slices(
    cache: &Informer<EndpointSlice>,
    manager: &str,
    service: &ObjectKey,
) -> Vec<Arc<EndpointSlice>> {
    let mut found = with_terminating(cache, manager, service);
    found.retain(|slice| !refs::is_terminating(&**slice));
    found
}

/// Like [`slices`], but includes the slices that are being deleted.
pub(crate) fn with_terminating(
    cache: &Informer<EndpointSlice>,
    manager: &str,
    service: &ObjectKey,
) -> Vec<Arc<EndpointSlice>> {
    let mut found = cache.by_index(BY_SERVICE, &service.to_string());
    found.retain(|slice| label(slice, MANAGED_BY) == Some(manager));
    found
}

/// Returns the Services that this manager must reconcile after a change.
pub(crate) fn affected_services(change: &Change<EndpointSlice>, manager: &str) -> Vec<ObjectKey> {
    let states = change.old.as_deref().into_iter().chain(change.new.as_deref());
    let mut keys: Vec<_> =
        states.filter(|slice| label(slice, MANAGED_BY) == Some(manager)).filter_map(service).collect();
    keys.dedup();
    keys
}

fn service(slice: &EndpointSlice) -> Option<ObjectKey> {
    Some(ObjectKey::new(refs::namespace(slice), label(slice, SERVICE_NAME)?))
}

fn label<'a>(slice: &'a EndpointSlice, key: &str) -> Option<&'a str> {
    slice.metadata.labels.as_ref()?.get(key).map(String::as_str)
}
