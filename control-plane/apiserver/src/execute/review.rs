//! Create requests that store nothing: authentication reviews and access reviews.

use api::Status;
use registry::Resource;
use serde_json::{Value, json};

use super::Request;
use crate::{
    authn::{Authenticator, review as identities},
    authz::{Authorizer, review as permissions},
};

/// Evaluates a review that matches its schema. Reviews skip admission, as in Kubernetes v1.37, because a rule
/// that rejects them would break delegated authentication and authorization.
pub async fn evaluate(
    authenticator: &Authenticator,
    authorizer: &Authorizer,
    request: Request<'_>,
    row: &Resource,
    mut body: Value,
) -> Result<Value, Status> {
    let Request { requester, what, origin, .. } = request;
    if body.get("metadata").is_none_or(|m| !m.is_object()) {
        body["metadata"] = json!({"creationTimestamp": null});
    }
    row.identify_body(&what.target(), &mut body)?;
    match row.kind.as_str() {
        "TokenReview" => identities::token_review(authenticator, body, &origin.annotations).await,
        "SelfSubjectReview" => Ok(identities::self_subject_review(requester, body)),
        "SelfSubjectAccessReview" => permissions::for_self(authorizer, requester, body).await,
        "SubjectAccessReview" => permissions::for_subject(authorizer, body, None).await,
        "LocalSubjectAccessReview" => permissions::for_subject(authorizer, body, Some(&what.namespace)).await,
        "SelfSubjectRulesReview" => permissions::rules(authorizer, requester, body),
        _ => Err(Status::no_such_resource()),
    }
}
