//! NamespaceLifecycle: prevents creating objects in a missing or terminating namespace.

use api::Status;

use super::{Operation, Request, recent::Recent};
use crate::strategy::namespace::is_immortal;

/// The namespaces whose deletion this server admitted.
#[derive(Default)]
struct Deleted(Recent);

/// Rejects a create request if the namespace does not exist or is terminating.
pub(super) async fn exists(request: &Request<'_>) -> Result<(), Status> {
    if request.operation() != Operation::Create
        || request.namespace().is_empty()
        || !request.resource().namespaced
    {
        return Ok(());
    }
    let name = request.namespace();
    if request.server_state::<Deleted>().0.contains(name) {
        request.catch_up().await?;
    }
    let found = request.find("", "namespaces", "", name).await?.ok_or_else(|| not_found(name))?;
    if found.fields.get("status.phase") == Some("Terminating") {
        return Err(Status::namespace_terminating(request.namespace(), |why| request.forbid(why)));
    }
    Ok(())
}

/// Returns the error for a missing namespace.
pub(super) fn not_found(name: &str) -> Status {
    Status::not_found(&api::GroupResource { group: String::new(), resource: "namespaces".into() }, name)
}

/// Rejects the deletion of required system namespaces.
pub(super) fn deletable(request: &Request<'_>) -> Result<(), Status> {
    if request.is_for("", "namespaces") && is_immortal(request.name()) {
        return Err(request.forbid("this namespace may not be deleted"));
    }
    request.server_state::<Deleted>().0.insert(request.name());
    Ok(())
}
