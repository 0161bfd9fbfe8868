//! Enforces the rules in [`api::protected`], which restrict who may write protected objects (invariant C8),
//! labels and annotations (invariant C13).
//!
//! This check is not a plugin, so it cannot be disabled or replaced. It runs on the object as it will be
//! stored, including any generated name.

use api::{
    Status,
    protected::{self, KeyRow, Requester, Write},
};
use serde_json::Value;

use super::Request;
use crate::tree::take;

/// Rejects a write by a user who is not an allowed writer of the object. `new` is `None` for a deletion.
pub(super) fn check(request: &Request<'_>, new: Option<&Value>) -> Result<(), Status> {
    let written = (request.resource().group.as_str(), request.resource().plural.as_str());
    let Some(row) = protected::forbidding_row(request, written, request.old_object(), new) else {
        return Ok(());
    };
    Err(request.forbid(&reason(request, "it", row.id)))
}

/// Rejects a change to a label or an annotation by a user who is not one of its writers.
pub(super) fn check_keys(request: &Request<'_>, new: &Value) -> Result<(), Status> {
    let forbidden = forbidden_keys(request, new);
    forbidden.first().map_or(Ok(()), |(key, row)| Err(request.forbid(&reason(request, key, row.id))))
}

/// Removes the keys that the creator of an object may not write. Like the status, they are part of every
/// exported object, so rejecting them would break restore tools.
pub(super) fn drop_keys(request: &Request<'_>, new: &mut Value) {
    let forbidden = forbidden_keys(request, new).into_iter().map(|(key, row)| (key.to_owned(), row));
    for (key, row) in forbidden.collect::<Vec<_>>() {
        request.warn(&reason(request, &format!("{key} was dropped, because it"), row.id));
        for field in ["labels", "annotations"] {
            take(new, &["metadata", field, &key]);
        }
    }
}

fn forbidden_keys<'a>(request: &Request<'a>, new: &'a Value) -> Vec<(&'a str, &'static KeyRow)> {
    let resource = (request.resource().group.as_str(), request.resource().plural.as_str());
    Write { resource, subresource: request.subresource(), old: request.old_object(), new }
        .forbidden_keys(request)
}

fn reason(request: &Request<'_>, subject: &str, id: &str) -> String {
    let (verb, group, resource) = protected::PERMISSION;
    format!(
        "{subject} is protected data: user {:?} cannot {verb} resource {resource:?} named {id:?} in API group {group:?} at the cluster scope",
        request.user().user,
    )
}

impl Requester for Request<'_> {
    fn name(&self) -> &str {
        &self.user().user
    }

    fn groups(&self) -> &[String] {
        &self.user().groups
    }

    fn may(&self, verb: &str, group: &str, resource: &str, namespace: &str, name: &str) -> bool {
        self.is_allowed(verb, group, resource, namespace, name)
    }
}
