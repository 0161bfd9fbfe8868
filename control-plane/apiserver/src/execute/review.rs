//! Create requests that store nothing: authentication reviews and access reviews.

use api::Status;
use registry::{Resource, Review};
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
    question: Review,
    mut body: Value,
) -> Result<Value, Status> {
    let Request { requester, what, origin, .. } = request;
    if body.get("metadata").is_none_or(|m| !m.is_object()) {
        body["metadata"] = json!({"creationTimestamp": null});
    }
    row.identify_body(&what.target(), &mut body)?;
    match question {
        Review::Token => identities::token_review(authenticator, body, &origin.annotations).await,
        Review::SelfSubject => Ok(identities::self_subject_review(requester, body)),
        Review::SelfSubjectAccess => permissions::for_self(authorizer, requester, body).await,
        Review::SelfSubjectRules => permissions::rules(authorizer, requester, body),
        Review::SubjectAccess => {
            permissions::for_subject(authorizer, body, row.namespaced.then_some(&what.namespace)).await
        }
    }
}
