//! Writes that create when there is nothing to change: server-side apply, and replacing kinds that may be created
//! so. Who may only change things must not create them this way.

use api::{Reason, Status, objects::Target};

use super::Authorizer;
use crate::{authn::Identity, request::Attributes};

/// Refuses unless the object exists or the caller may create it.
pub async fn check(authorizer: &Authorizer, who: &Identity, target: &Target) -> Result<(), Status> {
    if !target.subresource.is_empty() {
        return Ok(());
    }
    let what = Attributes::of("create", target);
    let Err(refusal) = authorizer.require(who, &what).await else { return Ok(()) };
    match authorizer.registry.get(target, "").await {
        Ok(_) => Ok(()),
        Err(status) if status.is(Reason::NotFound) => Err(refusal),
        Err(status) => Err(status),
    }
}
