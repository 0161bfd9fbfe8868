//! Handlers for `TokenReview` and `SelfSubjectReview`. Neither is persisted.

use api::{Status, pointer::text};
use serde_json::{Value, json};

use super::{
    Authenticator, Identity,
    token::{TokenError, usage::Annotations},
};
use crate::deadline::retry_later;

/// Collects the strings of an optional JSON array.
pub fn strings(list: Option<&Value>) -> Vec<String> {
    let items = list.and_then(Value::as_array).into_iter().flatten();
    items.filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Evaluates a TokenReview and fills in its status.
pub async fn token_review(
    authenticator: &Authenticator,
    mut body: Value,
    annotations: &Annotations,
) -> Result<Value, Status> {
    let given = text(&body, "/spec/token");
    if given.is_empty() {
        return Err(Status::bad_request("token is required for TokenReview in authentication"));
    }
    // Kubernetes reads the token as it would from a header, so a token file may end with a newline.
    let token = given.trim_end().split(' ').next().unwrap_or_default().to_owned();
    let audiences = strings(body.pointer("/spec/audiences"));
    let status = match authenticator.token(&token, &audiences, annotations).await {
        Ok((requester, valid_for)) => {
            json!({"authenticated": true, "user": user(&requester), "audiences": valid_for})
        }
        // Callers cache a negative review.
        Err(why @ TokenError::Unavailable) => return Err(retry_later(&why.to_string())),
        Err(why) => json!({"authenticated": false, "user": {}, "error": why.to_string()}),
    };
    body["status"] = status;
    Ok(body)
}

/// Fills in the status of a SelfSubjectReview (`kubectl auth whoami`).
pub fn self_subject_review(requester: &Identity, mut body: Value) -> Value {
    body["metadata"] =
        json!({"creationTimestamp": jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string()});
    body["status"] = json!({"userInfo": user(requester)});
    body
}

fn user(requester: &Identity) -> Value {
    let mut user = json!({"username": requester.caller.user, "groups": requester.caller.groups});
    if !requester.caller.uid.is_empty() {
        user["uid"] = requester.caller.uid.clone().into();
    }
    if !requester.caller.extra.is_empty() {
        user["extra"] = json!(requester.caller.extra);
    }
    user
}
