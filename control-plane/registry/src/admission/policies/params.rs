//! Resolves the parameter objects referenced by a policy binding.

use api::{Status, selector::LabelSelector};
use serde_json::Value;

use super::compiled::{Binding, Policy};
use crate::{admission::Request, strategy::rules::text};

/// Returns the parameter objects. The policy is evaluated once for each of them. If the policy takes no
/// parameters, the result is a single null value.
pub(super) async fn collect(
    request: &Request<'_>,
    policy: &Policy,
    binding: &Binding,
) -> Result<Vec<Value>, Status> {
    let reference = &binding.parameters;
    let Some(kind) = policy.parameters.as_ref().filter(|_| reference.is_object()) else {
        return Ok(vec![Value::Null]);
    };
    let rendered = format!("&ParamKind{{APIVersion:{},Kind:{},}}", kind.api_version(), kind.kind);
    let row = request
        .resource_of(kind)
        .ok_or_else(|| Status::bad_request(format!("paramKind kind `{rendered}` not known")))?;
    let given = text(reference, "/namespace");
    let namespace = match (row.namespaced, given, request.namespace()) {
        (false, "", _) => "",
        (false, ..) => {
            return Err(Status::bad_request(
                "paramRef.namespace must not be provided for a cluster-scoped `paramKind`",
            ));
        }
        (true, "", "") => {
            return Err(Status::bad_request(
                "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources",
            ));
        }
        (true, "", own) => own,
        (true, given, _) => given,
    };
    let all = request.list(&row.gvr(), namespace).await;
    let all = all.map_err(|mut why| {
        why.message = format!("paramKind kind `{rendered}` not yet synced to use for admission");
        why
    })?;
    let name = text(reference, "/name");
    let selector = match &reference["selector"] {
        Value::Null => None,
        selector => {
            Some(LabelSelector::from_object(selector).map_err(|why| Status::bad_request(why.to_string()))?)
        }
    };
    let is_match = |object: &Value| match &selector {
        _ if !name.is_empty() => api::meta::name(object) == name,
        Some(selector) => selector.matches_value(object.pointer("/metadata/labels").unwrap_or(&Value::Null)),
        None => false,
    };
    let found: Vec<Value> = all.into_iter().filter(is_match).collect();
    if found.is_empty() && text(reference, "/parameterNotFoundAction") == "Deny" {
        return Err(Status::bad_request(
            "no params found for policy binding with `Deny` parameterNotFoundAction",
        ));
    }
    Ok(found)
}
