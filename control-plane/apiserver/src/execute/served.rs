//! Checks a request against the catalog of served resources.
//!
//! Authorization only compares the strings in [`Attributes`]: a rule may allow `create` on `example.com/*`
//! whether or not such resources exist. Execution must match those attributes exactly (invariant C2), so the
//! catalog must contain that exact group, version, scope and subresource, and support the verb.

use std::sync::Arc;

use api::Status;
use registry::{Registry, Resource};

use super::{Executor, Request};
use crate::{
    limits,
    request::{self, Attributes},
};

/// Whether the response could depend on a CustomResourceDefinition or APIService that this server has not
/// observed yet, as discovery and 404 responses do. If so, the server must first catch up with the store,
/// because a stale response could make a garbage collector delete objects.
pub fn depends_on_definitions(registry: &Registry, what: &Attributes) -> bool {
    if !what.is_resource() {
        return what.path.starts_with("/apis") || what.path.starts_with("/openapi");
    }
    // CRD groups always contain a dot.
    what.group.contains('.') && !registry.catalog().get(&what.gvr()).is_some_and(|row| exists(row, what))
}

/// Catches up with the store for a request that [depends on definitions](depends_on_definitions).
/// Discovery needs no quorum, as in Kubernetes, so it continues with `Ok(false)` if the store does not respond.
pub async fn catch_up(executor: &Executor, request: Request<'_>) -> Result<bool, Status> {
    let (registry, what) = (&executor.readiness.registry, request.what);
    if request::is_discovery(what) {
        let current = tokio::time::timeout(limits::DISCOVERY_WAIT_MAX, registry.definitions_current());
        return Ok(!registry.readiness().is_stale && matches!(current.await, Ok(Ok(()))));
    }
    match what.verb.as_str() {
        "get" | "list" => executor.read(request, || registry.definitions_current()).await?,
        _ => registry.definitions_current().await?,
    }
    Ok(true)
}

/// Looks up the requested resource. Returns 404 if it is not served, and 405 if the verb is unsupported.
pub async fn find(registry: &Registry, what: &Attributes) -> Result<Arc<Resource>, Status> {
    let row = registry.resource(&what.gvr()).await.ok_or_else(Status::no_such_resource)?;
    if !exists(&row, what) {
        // The collection of all namespaces has a path, which can only be read.
        let is_collection = what.namespace.is_empty() && what.name.is_empty() && what.subresource.is_empty();
        let has_path = is_collection && !row.is_custom() && row.serves("list");
        return Err(if has_path { not_allowed(&row, what) } else { Status::no_such_resource() });
    }
    if serves(&row, what) {
        if what.name.contains('%') && what.field_selector.is_empty() && row.location.is_some() {
            return Err(Status::bad_request(format!("the name {:?} may not contain '%'", what.name)));
        }
        return Ok(row);
    }
    // A resource that is only posted to, such as `bindings`, has no paths for single objects.
    if !what.name.is_empty() && what.subresource.is_empty() && !row.serves("get") {
        return Err(Status::no_such_resource());
    }
    Err(not_allowed(&row, what))
}

fn not_allowed(row: &Resource, what: &Attributes) -> Status {
    let mut status = Status::method_not_allowed(&row.group_resource(), &what.verb);
    status.message = "the server does not allow this method on the requested resource".into();
    status
}

fn exists(row: &Resource, what: &Attributes) -> bool {
    let known = what.subresource.is_empty() || row.subresource(&what.subresource).is_some();
    // Requests for a Namespace object are authorized with its name as the namespace. Other cluster-scoped
    // resources must not have a namespace in the path, because the request would be authorized in that
    // namespace but take effect cluster-wide.
    let namespace_object =
        what.resource == "namespaces" && what.group.is_empty() && what.namespace == what.name;
    let in_scope = row.namespaced || what.namespace.is_empty() || namespace_object;
    let everywhere = row.namespaced && what.namespace.is_empty();
    let needs_namespace = !matches!(what.verb.as_str(), "list" | "watch");
    let is_complete = what.rest.is_empty() || what.subresource == "proxy";
    known && is_complete && in_scope && !(everywhere && needs_namespace)
}

fn serves(row: &Resource, what: &Attributes) -> bool {
    let verb = what.verb.as_str();
    let served = match row.subresource(&what.subresource) {
        // OPTIONS maps to no verb, and is only passed through to proxied backends.
        Some(sub) if verb.is_empty() => sub.name == "proxy",
        Some(sub) => sub.verbs.iter().any(|served| served == verb),
        None => row.serves(verb),
    };
    let is_object = !what.subresource.is_empty() || !what.name.is_empty();
    let fits = match verb {
        "update" | "patch" => is_object,
        "create" => what.name.is_empty() || !what.subresource.is_empty(),
        _ => true,
    };
    served && fits
}
