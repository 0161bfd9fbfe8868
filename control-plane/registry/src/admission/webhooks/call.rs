//! A single call to an admission webhook.

use std::time::Duration;

use api::Status;
use serde_json::Value;

use super::{
    Phase,
    configuration::{SideEffects, Webhook},
    review::{self, ReviewInput, WebhookResponse},
    subject::{Subject, VersionedObjects},
};
use crate::admission::recovery;

/// An unsuccessful webhook call.
#[derive(Debug)]
pub(super) enum Failure {
    /// The call failed or the response was invalid. The webhook's `failurePolicy` determines the outcome.
    Call(String),
    /// The request is rejected regardless of `failurePolicy`.
    Refused(Status),
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self::Refused(status)
    }
}

/// Calls `webhook` with the objects in the API version that its rules matched. Returns the response if the
/// webhook allows the request, and an error otherwise. If the write fails open, the call gets at most
/// `recovery_timeout`.
pub(super) async fn invoke(
    subject: &Subject<'_>,
    object: &Value,
    webhook: &Webhook,
    resource_index: usize,
    versioned: &VersionedObjects,
    phase: Phase,
    recovery_timeout: Duration,
) -> Result<WebhookResponse, Failure> {
    let request = subject.request;
    if request.is_dry_run() {
        match webhook.side_effects {
            SideEffects::NoneOnDryRun => {}
            SideEffects::Unset => return Err(Failure::Call("Webhook SideEffects is nil".into())),
            SideEffects::Some => {
                let why = format!("admission webhook {:?} does not support dry run", webhook.name);
                return Err(Status::bad_request(why).into());
            }
        }
    }
    let version = webhook.version.ok_or_else(|| {
        let why = "webhook does not accept known AdmissionReview versions (v1, v1beta1)";
        Failure::Call(format!("could not create admission objects: {why}"))
    })?;
    let uid = crate::clock::uid();
    let review_input = ReviewInput { uid: &uid, ..subject.review_input(resource_index, versioned) };
    let body = review_input.body(version).map_err(|why| Failure::Refused(Status::internal(why)))?;
    let timeout = match recovery::fails_open(request, object) {
        true => webhook.timeout.min(recovery_timeout),
        false => webhook.timeout,
    };
    let reply = request.call_webhook(&webhook.client, body, timeout).await;
    let reply = reply.map_err(|why| Failure::Call(format!("failed to call webhook: {why}")))?;
    let response = review::read(version, &uid, phase == Phase::Mutating, &reply)
        .map_err(|why| Failure::Call(format!("received invalid webhook response: {why}")))?;
    for (key, value) in &response.audit {
        request.write_options().audit.add(&format!("{}/{key}", webhook.name), || value.clone());
    }
    for warning in &response.warnings {
        request.warn(warning);
    }
    if !response.allowed {
        return Err(review::refusal(&webhook.name, response.result.as_ref()).into());
    }
    Ok(response)
}
