//! NamespaceLifecycle: prevents creating objects in a missing or terminating namespace.

use api::Status;

use super::{Operation, Request};
use crate::strategy::namespace::is_immortal;

/// Rejects a create request if the namespace does not exist or is terminating.
pub(super) async fn exists(request: &Request<'_>) -> Result<(), Status> {
    if request.operation() != Operation::Create
        || request.namespace().is_empty()
        || !request.resource().namespaced
    {
        return Ok(());
    }
    let Some(found) = request.find("", "namespaces", "", request.namespace()).await? else {
        let namespaces = api::GroupResource { group: String::new(), resource: "namespaces".into() };
        return Err(Status::not_found(&namespaces, request.namespace()));
    };
    if found.fields.get("status.phase") == Some("Terminating") {
        return Err(Status::namespace_terminating(request.namespace(), |why| request.forbid(why)));
    }
    Ok(())
}

/// Rejects the deletion of required system namespaces.
pub(super) fn deletable(request: &Request<'_>) -> Result<(), Status> {
    if request.is_for("", "namespaces") && is_immortal(request.name()) {
        return Err(request.forbid("this namespace may not be deleted"));
    }
    Ok(())
}
