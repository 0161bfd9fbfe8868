//! Admission webhooks: external services that mutate or refuse requests.
//!
//! ```text
//!   mutating:   one after the other, each sees what those before it did      (twice at most, see `rounds`)
//!   validating: all at once, on the object as it would be stored             (the first refusal counts)
//! ```
//!
//! A webhook is asked if its rules, selectors and conditions match ([`super::matching`], [`super::conditions`]). It sees the objects in the version
//! that its rules name. Behaviour and messages are those of k8s.io/apiserver `pkg/admission/plugin/webhook` (v1.36).
//!
//! Configurations are compiled when they change; a request in a cluster without webhooks looks at one revision.

mod call;
mod configuration;
mod patch;
mod review;
mod rounds;
mod subject;

use std::collections::{BTreeMap, btree_map::Entry};

use api::Status;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream};
use parking_lot::Mutex;
use serde_json::{Value, json};

pub(in crate::admission) use subject::Subject;

use self::{
    call::Failure,
    configuration::{Configured, Webhook, Webhooks},
    rounds::Rounds,
    subject::VersionedObjects,
};
use super::Request;
use crate::{Resource, limits};

/// The API group of webhook configurations and policies.
pub(super) const GROUP: &str = "admissionregistration.k8s.io";

/// Which webhooks are meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Half {
    /// Those of MutatingWebhookConfigurations.
    Mutating,
    /// Those of ValidatingWebhookConfigurations.
    Validating,
}

/// Whether requests for a resource are kept from webhooks and policies: nobody could remove one that refuses everything.
pub(in crate::admission) fn is_exempt(row: &Resource) -> bool {
    row.group == GROUP
}

/// The compiled webhooks of one server.
#[derive(Default)]
struct Compiled {
    mutating: Configured,
    validating: Configured,
}

/// The webhooks that are configured. While their cache is filled anew, those of before hold.
pub(super) async fn current(request: &Request<'_>, half: Half) -> Result<Webhooks, Status> {
    let compiled = request.server_state::<Compiled>();
    let (resource, configured) = match half {
        Half::Mutating => ("mutatingwebhookconfigurations", &compiled.mutating),
        Half::Validating => ("validatingwebhookconfigurations", &compiled.validating),
    };
    let known = configured.known();
    match request.snapshot(GROUP, resource, known.is_none()).await? {
        Some(present) => configured.compile(present.revision(), present.iter()),
        None => Ok(known.unwrap_or_default()),
    }
}

async fn configured(request: &Request<'_>, half: Half) -> Result<Option<Webhooks>, Status> {
    if !request.can_call_webhooks() || is_exempt(request.resource()) {
        return Ok(None);
    }
    let webhooks = current(request, half).await?;
    Ok(Some(webhooks).filter(|webhooks| !webhooks.is_empty()))
}

/// The mutating webhooks of one request, in both rounds.
pub(super) struct Mutation {
    webhooks: Option<Webhooks>,
    rounds: Rounds,
}

impl Mutation {
    /// Takes the webhooks as they are configured now.
    pub(super) async fn begin(request: &Request<'_>) -> Result<Self, Status> {
        Ok(Self { webhooks: configured(request, Half::Mutating).await?, rounds: Rounds::default() })
    }

    /// Lets each webhook that the request concerns change the object; null when there is none.
    pub(super) async fn round(&mut self, request: &Request<'_>, object: &mut Value) -> Result<(), Status> {
        let Some(webhooks) = &self.webhooks else { return Ok(()) };
        let subject = Subject::of(request);
        self.rounds.begin(object);
        for (at, webhook) in webhooks.iter().enumerate() {
            let Some(named) = subject.concerns(webhook, object).await? else { continue };
            if self.rounds.skips(at) {
                continue;
            }
            let call = self.rounds.call(at);
            let outcome = change(&subject, webhook, named, &call, object).await;
            let key = format!("mutation.webhook.admission.k8s.io/{call}");
            request.write_options().audit.add(&key, || {
                let mutated = matches!(outcome, Ok(true));
                json!({"configuration": webhook.configuration, "webhook": webhook.name, "mutated": mutated})
                    .to_string()
            });
            let has_changed = match outcome {
                Ok(has_changed) => has_changed,
                Err(failure) => forgive(request, webhook, &key, failure).map(|()| false)?,
            };
            self.rounds.called(at, has_changed, webhook.is_reinvoked);
        }
        self.rounds.end(object);
        Ok(())
    }

    /// Whether there is a second round.
    pub(super) fn again(&mut self) -> bool {
        self.webhooks.is_some() && self.rounds.again()
    }
}

async fn change(
    subject: &Subject<'_>,
    webhook: &Webhook,
    named: usize,
    call: &str,
    object: &mut Value,
) -> Result<bool, Failure> {
    let shown = subject.show(named, object).await?;
    let answer = call::ask(subject, webhook, named, &shown, Half::Mutating).await?;
    let Some(operations) = patch::read(answer.patch.as_deref())? else { return Ok(false) };
    let Some(seen) = &shown.object else {
        let why = format!(
            "admission webhook {:?} attempted to modify the object, which is not supported for this operation",
            webhook.name
        );
        return Err(Status::internal(why).into());
    };
    let after = subject.take_back(named, object, patch::apply(seen, &operations)?).await?;
    let audit = &subject.request.write_options().audit;
    if audit.takes_contents() {
        audit.add(&format!("patch.webhook.admission.k8s.io/{call}"), || {
            let patch: Option<Value> = answer.patch.as_deref().and_then(|text| serde_json::from_slice(text).ok());
            json!({"configuration": webhook.configuration, "webhook": webhook.name, "patch": patch, "patchType": "JSONPatch"})
                .to_string()
        });
    }
    let has_changed = after != *object;
    *object = after;
    Ok(has_changed)
}

/// Asks all validating webhooks that the request concerns whether it may pass; null when there is no object.
pub(super) async fn validate(request: &Request<'_>, object: &Value) -> Result<(), Status> {
    let Some(webhooks) = configured(request, Half::Validating).await? else { return Ok(()) };
    let subject = Subject::of(request);
    let mut concerned = Vec::new();
    // Each version once, for all webhooks that want it.
    let mut shown = BTreeMap::new();
    for webhook in webhooks.iter() {
        let Some(named) = subject.concerns(webhook, object).await? else { continue };
        if let Entry::Vacant(place) = shown.entry(named) {
            place.insert(subject.show(named, object).await?);
        }
        concerned.push((webhook, named));
    }
    let calls = concerned.iter().enumerate();
    let verdicts: Vec<_> =
        calls.map(|(at, (webhook, named))| judge(&subject, webhook, at, *named, &shown[named])).collect();
    let verdicts: Vec<Result<(), Status>> =
        stream::iter(verdicts).buffered(limits::WEBHOOKS_PARALLEL).collect().await;
    verdicts.into_iter().collect()
}

fn judge<'a>(
    subject: &'a Subject<'_>,
    webhook: &'a Webhook,
    at: usize,
    named: usize,
    shown: &'a VersionedObjects,
) -> BoxFuture<'a, Result<(), Status>> {
    let verdict = async move {
        let answer = call::ask(subject, webhook, named, shown, Half::Validating).await;
        answer.map(drop).or_else(|failure| {
            let key = format!("validating.webhook.admission.k8s.io/round_0_index_{at}");
            forgive(subject.request, webhook, &key, failure)
        })
    };
    verdict.boxed()
}

/// What a failure means for the request: a webhook that cannot be asked may be passed over. `key` names the call in the audit log.
fn forgive(request: &Request<'_>, webhook: &Webhook, key: &str, failure: Failure) -> Result<(), Status> {
    let status = match failure {
        Failure::Refused(status) => status,
        Failure::Call(why) => {
            let why = format!("failed calling webhook {:?}: {why}", webhook.name);
            if webhook.ignores_failure {
                tracing::warn!(%why, "an admission webhook failed open");
                request.write_options().audit.add(&format!("failed-open.{key}"), || webhook.name.clone());
                return Ok(());
            }
            Status::internal(why)
        }
    };
    request.mark_refused();
    Err(status)
}

/// Runs one round of the mutating phase.
pub(super) async fn mutate(request: &Request<'_>, object: &mut Value) -> Result<(), Status> {
    let state = request.state::<Mutex<Option<Mutation>>>();
    let earlier = state.lock().take();
    let mut mutation = match earlier {
        Some(mutation) => mutation,
        None => Mutation::begin(request).await?,
    };
    mutation.round(request, object).await?;
    if mutation.again() {
        request.reinvoke();
    }
    *state.lock() = Some(mutation);
    Ok(())
}
