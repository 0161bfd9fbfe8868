//! Resolves the parameter objects referenced by a policy binding.

use api::selector::LabelSelector;
use serde_json::Value;

use super::compiled::{Binding, Policy};
use crate::{admission::Request, strategy::rules::text};

/// Returns the parameter objects. The policy is evaluated once for each of them. If the policy takes no
/// parameters, the result is a single null value.
pub(super) async fn collect(
    request: &Request<'_>,
    policy: &Policy,
    binding: &Binding,
) -> Result<Vec<Value>, String> {
    let reference = &binding.parameters;
    let Some(kind) = policy.parameters.as_ref().filter(|_| reference.is_object()) else {
        return Ok(vec![Value::Null]);
    };
    let rendered = format!("&ParamKind{{APIVersion:{},Kind:{},}}", kind.api_version(), kind.kind);
    let row = request.resource_of(kind).ok_or_else(|| format!("paramKind kind `{rendered}` not known"))?;
    let given = text(reference, "/namespace");
    let namespace = match (row.namespaced, given, request.namespace()) {
        (false, "", _) => "",
        (false, ..) => {
            return Err("paramRef.namespace must not be provided for a cluster-scoped `paramKind`".into());
        }
        (true, "", "") => {
            return Err(
                "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources"
                    .into(),
            );
        }
        (true, "", own) => own,
        (true, given, _) => given,
    };
    let all = request.list(&row.gvr(), namespace).await;
    let all = all.map_err(|_| format!("paramKind kind `{rendered}` not yet synced to use for admission"))?;
    let name = text(reference, "/name");
    let selector = match &reference["selector"] {
        Value::Null => None,
        selector => Some(LabelSelector::from_object(selector).map_err(|why| why.to_string())?),
    };
    let is_match = |object: &Value| match &selector {
        _ if !name.is_empty() => api::meta::name(object) == name,
        Some(selector) => selector.matches_value(object.pointer("/metadata/labels").unwrap_or(&Value::Null)),
        None => false,
    };
    let found: Vec<Value> = all.into_iter().filter(is_match).collect();
    if found.is_empty() && text(reference, "/parameterNotFoundAction") == "Deny" {
        return Err("no params found for policy binding with `Deny` parameterNotFoundAction".into());
    }
    Ok(found)
}
