//! One question to one webhook.

use api::Status;

use super::{
    Half,
    configuration::{SideEffects, Webhook},
    review::{self, Answer, Question},
    subject::{Subject, VersionedObjects},
};

/// Why a webhook did not let a request pass.
#[derive(Debug)]
pub(super) enum Failure {
    /// It could not be asked, or its answer cannot be used. Its `failurePolicy` says what that means.
    Call(String),
    /// The request is refused, whatever the policy.
    Refused(Status),
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self::Refused(status)
    }
}

/// Asks `webhook` about the request under the name that its rules use. The answer is one that allows it.
pub(super) async fn ask(
    subject: &Subject<'_>,
    webhook: &Webhook,
    named: usize,
    shown: &VersionedObjects,
    half: Half,
) -> Result<Answer, Failure> {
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
    let question = Question { uid: &uid, ..subject.question(named, shown) };
    let body = question.body(version).map_err(|why| Failure::Refused(Status::internal(why)))?;
    let answered = request.call_webhook(&webhook.client, body, webhook.timeout).await;
    let answered = answered.map_err(|why| Failure::Call(format!("failed to call webhook: {why}")))?;
    let answer = review::read(version, &uid, half == Half::Mutating, &answered)
        .map_err(|why| Failure::Call(format!("received invalid webhook response: {why}")))?;
    for (key, value) in &answer.audit {
        request.write_options().audit.add(&format!("{}/{key}", webhook.name), || value.clone());
    }
    for warning in &answer.warnings {
        request.warn(warning);
    }
    if !answer.allowed {
        return Err(review::refusal(&webhook.name, answer.result.as_ref()).into());
    }
    Ok(answer)
}
