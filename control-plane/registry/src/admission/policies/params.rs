//! Resolves the parameter objects referenced by a policy binding, and authorizes those references.

use api::{GroupVersionKind, GroupVersionResource, Status, selector::LabelSelector, status::Cause};
use serde_json::Value;

use super::{
    GROUP,
    compiled::{Binding, Kind, Policy},
};
use crate::{admission::Request, strategy::rules::text};

/// Checks that the author of a policy or binding may read the parameters that it references. A policy can
/// reveal them in messages and mutations.
pub(in crate::admission) async fn authorize_parameters(
    request: &Request<'_>,
    object: &Value,
) -> Result<(), Status> {
    let mut kinds = [Kind::Mutating, Kind::Validating].into_iter().map(Kind::resources);
    let Some([policies, _]) = kinds.find(|pair| pair.iter().any(|name| request.is_for(GROUP, name))) else {
        return Ok(());
    };
    let is_policy = request.is_for(GROUP, policies);
    let field = if is_policy { "paramKind" } else { "paramRef" };
    let spec = &object["spec"];
    // Any change to a binding's spec can reveal the parameters to other requests.
    let is_same =
        |old: &Value| if is_policy { old["spec"][field] == spec[field] } else { old["spec"] == *spec };
    let reference = &spec[field];
    if !reference.is_object() || request.old_object().is_some_and(is_same) {
        return Ok(());
    }
    let (verb, namespace, name, kind) = if is_policy {
        ("get", "*", "*", reference.clone())
    } else {
        let policies = GroupVersionResource::new(GROUP, "v1", policies);
        let policy = request.get(&policies, "", text(spec, "/policyName")).await?.unwrap_or_default();
        let name = text(reference, "/name");
        let verb = if name.is_empty() { "list" } else { "get" };
        (verb, text(reference, "/namespace"), name, policy["spec"]["paramKind"].clone())
    };
    // A policy or kind that does not exist yet could later stand for any resource.
    let parsed = GroupVersionKind::from_api_version(text(&kind, "/apiVersion"), text(&kind, "/kind"));
    let group = if kind.is_object() { parsed.group.as_str() } else { "*" };
    let resource = request.resource_of(&parsed).map_or_else(|| "*".to_owned(), |row| row.gvr().resource);
    if request.is_allowed(verb, group, &resource, namespace, name) {
        return Ok(());
    }
    let user = &request.user().user;
    let why = format!("user {user:?} needs {verb:?} permission on {resource:?} in the API group {group:?}");
    let cause = Cause::forbidden(format!("spec.{field}"), &why);
    Err(Status::invalid(GROUP, &request.resource().kind, request.name(), vec![cause]))
}

/// Returns the parameter objects. The policy is evaluated once for each of them. If the policy takes no
/// parameters, the result is a single null value.
pub(super) async fn collect(
    request: &Request<'_>,
    policy: &Policy,
    binding: &Binding,
    own_namespace: &str,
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
    let namespace = match (row.namespaced, given, own_namespace) {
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
