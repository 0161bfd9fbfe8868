//! Authorization for writes that can create a missing object: server-side apply, and updates of kinds that
//! allow create-on-update. Permission to update or patch must not be enough to create.

use api::{Reason, Status, objects::Target};

use super::Authorizer;
use crate::{authn::Identity, request::Attributes};

/// Fails unless the object exists or the requesting user may create it.
pub async fn check(authorizer: &Authorizer, requester: &Identity, target: &Target) -> Result<(), Status> {
    if !target.subresource.is_empty() {
        return Ok(());
    }
    let what = Attributes::of("create", target);
    let Err(refusal) = authorizer.require(requester, &what).await else { return Ok(()) };
    match authorizer.registry.get(target, "").await {
        Ok(_) => Ok(()),
        Err(status) if status.is(Reason::NotFound) => Err(refusal),
        Err(status) => Err(status),
    }
}
