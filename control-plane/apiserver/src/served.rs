//! Whether there is anything to serve for a request: the one look into the catalog that REST and gRPC share.
//!
//! Authorization decides about words ([`Attributes`]), and a rule may allow `create` on `example.com/*` whether such resources exist or not.
//! What is executed must be the same words (invariant C2), so nothing is executed that the catalog does not have in just that group,
//! version, scope and subresource, and nothing by a verb that it does not serve.

use std::sync::Arc;

use api::Status;
use registry::{Registry, Resource};

use crate::request::Attributes;

/// Whether the answer would change with a CustomResourceDefinition or an APIService that this server has not heard of yet: it is
/// discovery, or it would be 404. The server must catch up first, because a garbage collector that believes such an answer deletes.
pub fn depends_on_definitions(registry: &Registry, what: &Attributes) -> bool {
    if !what.is_resource() {
        return what.path.starts_with("/apis") || what.path.starts_with("/openapi");
    }
    // The groups of definitions have a dot.
    what.group.contains('.') && !registry.catalog().get(&what.gvr()).is_some_and(|row| exists(row, what))
}

/// The row of what is asked for. 404 when nothing serves it, 405 when it does not serve the verb.
pub async fn find(registry: &Registry, what: &Attributes) -> Result<Arc<Resource>, Status> {
    let row = registry.resource(&what.gvr()).await.ok_or_else(Status::no_such_resource)?;
    if !exists(&row, what) {
        return Err(Status::no_such_resource());
    }
    if serves(&row, what) {
        return Ok(row);
    }
    let mut status = Status::method_not_allowed(&row.group_resource(), &what.verb);
    status.message = "the server does not allow this method on the requested resource".into();
    Err(status)
}

fn exists(row: &Resource, what: &Attributes) -> bool {
    let known = what.subresource.is_empty() || row.subresource(&what.subresource).is_some();
    // A namespace is within itself; other paths would be judged in one and done everywhere.
    let namespace_object =
        what.resource == "namespaces" && what.group.is_empty() && what.namespace == what.name;
    let in_scope = row.namespaced || what.namespace.is_empty() || namespace_object;
    let everywhere = row.namespaced && what.namespace.is_empty();
    let needs_namespace = !matches!(what.verb.as_str(), "list" | "watch");
    known && in_scope && !(everywhere && needs_namespace)
}

fn serves(row: &Resource, what: &Attributes) -> bool {
    let verb = what.verb.as_str();
    let served = match row.subresource(&what.subresource) {
        // OPTIONS has no verb; whoever is behind the proxy answers it.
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
