//! Enforces the rules in [`api::protected`], which restrict who may write protected objects (invariant C8).
//!
//! This check is not a plugin, so it cannot be disabled or replaced. It runs on the object as it will be
//! stored, including any generated name.

use api::{
    Status,
    protected::{self, Requester},
};
use serde_json::Value;

use super::Request;

/// Rejects a write by a user who is not an allowed writer of the object. `new` is `None` for a deletion.
pub(super) fn check(request: &Request<'_>, new: Option<&Value>) -> Result<(), Status> {
    let written = (request.resource().group.as_str(), request.resource().plural.as_str());
    let Some(row) = protected::forbidding_row(request, written, request.old_object(), new) else {
        return Ok(());
    };
    let (verb, group, resource) = protected::PERMISSION;
    Err(request.forbid(&format!(
        "it is protected data: user {:?} cannot {verb} resource {resource:?} named {:?} in API group {group:?} at the cluster scope",
        request.user().user,
        row.id
    )))
}

impl Requester for Request<'_> {
    fn name(&self) -> &str {
        &self.user().user
    }

    fn groups(&self) -> &[String] {
        &self.user().groups
    }

    fn may(&self, verb: &str, group: &str, resource: &str, name: &str) -> bool {
        self.is_allowed(verb, group, resource, "", name)
    }
}
