//! Admission webhooks: external services that mutate or reject requests.
//!
//! ```text
//!   mutating:   called in sequence, each sees the earlier changes      (at most twice, see `rounds`)
//!   validating: called concurrently with the final object              (the first rejection wins)
//! ```
//!
//! A webhook is called if its rules, selectors and conditions match ([`super::matching`],
//! [`super::conditions`]). It receives objects in the version that its rules specify. Behavior and messages
//! follow k8s.io/apiserver `pkg/admission/plugin/webhook` (v1.36).
//!
//! Webhook configurations are compiled when they change. If there are none, each request only has to check
//! that the compiled state is current.

mod call;
mod configuration;
mod patch;
mod review;
mod rounds;
mod subject;

use std::{
    collections::{BTreeMap, btree_map::Entry},
    time::Duration,
};

use api::Status;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use parking_lot::Mutex;
use serde_json::{Value, json};

pub(in crate::admission) use subject::Subject;

use self::{
    call::Failure,
    configuration::{CompiledCache, Webhook, Webhooks},
    rounds::Rounds,
    subject::VersionedObjects,
};
use super::{Request, recovery};
use crate::limits;

/// The API group of webhook configurations and policies.
pub(super) const GROUP: &str = "admissionregistration.k8s.io";

/// The admission phase that a webhook runs in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Webhooks from MutatingWebhookConfigurations.
    Mutating,
    /// Webhooks from ValidatingWebhookConfigurations.
    Validating,
}

/// Whether a request is exempt from webhooks. Webhook configurations, policies and their bindings are, or a
/// webhook that rejects everything could never be removed.
fn is_exempt(request: &Request<'_>) -> bool {
    request.resource().group == GROUP || recovery::is_exempt(request)
}

/// The compiled webhooks of one server.
#[derive(Default)]
struct Compiled {
    mutating: CompiledCache,
    validating: CompiledCache,
}

/// Returns the configured webhooks. While the watch cache is reloading, returns the webhooks that were last
/// compiled.
pub(super) async fn current(request: &Request<'_>, phase: Phase) -> Result<Webhooks, Status> {
    let compiled = request.server_state::<Compiled>();
    let (resource, configured) = match phase {
        Phase::Mutating => ("mutatingwebhookconfigurations", &compiled.mutating),
        Phase::Validating => ("validatingwebhookconfigurations", &compiled.validating),
    };
    let known = configured.last_compiled();
    match request.snapshot(GROUP, resource, known.is_none()).await? {
        Some(present) => configured.compile(present.revision(), present.iter()),
        None => Ok(known.unwrap_or_default()),
    }
}

async fn configured_webhooks(request: &Request<'_>, phase: Phase) -> Result<Option<Webhooks>, Status> {
    if !request.can_call_webhooks() || is_exempt(request) {
        return Ok(None);
    }
    let webhooks = current(request, phase).await?;
    Ok(Some(webhooks).filter(|webhooks| !webhooks.is_empty()))
}

/// The mutating webhook state of one request, shared by both rounds of mutating admission.
pub(super) struct Mutation {
    webhooks: Option<Webhooks>,
    rounds: Rounds,
    /// The time that the calls have taken so far.
    spent: Duration,
}

impl Mutation {
    /// Takes a snapshot of the current webhooks.
    pub(super) async fn begin(request: &Request<'_>) -> Result<Self, Status> {
        Ok(Self {
            webhooks: configured_webhooks(request, Phase::Mutating).await?,
            rounds: Rounds::default(),
            spent: Duration::ZERO,
        })
    }

    /// Calls each matching mutating webhook in order. `object` is null if the request has none.
    pub(super) async fn round(&mut self, request: &Request<'_>, object: &mut Value) -> Result<(), Status> {
        let Some(webhooks) = &self.webhooks else { return Ok(()) };
        let subject = Subject::of(request);
        self.rounds.begin(object);
        for (at, webhook) in webhooks.iter().enumerate() {
            let Some(resource_index) = subject.applies(webhook, object).await? else { continue };
            if self.rounds.skips(at) {
                continue;
            }
            let call = self.rounds.call(at);
            // Half of the time is kept, so that a hanging webhook cannot disable the later ones.
            let left = limits::RECOVERY_WEBHOOK_TIMEOUT.saturating_sub(self.spent);
            let recovery_timeout = if at + 1 < webhooks.len() { left / 2 } else { left };
            let started = tokio::time::Instant::now();
            let outcome = change(&subject, webhook, resource_index, &call, object, recovery_timeout).await;
            self.spent += started.elapsed();
            let key = format!("mutation.webhook.admission.k8s.io/{call}");
            request.write_options().audit.add(&key, || {
                let mutated = matches!(outcome, Ok(true));
                audit_value(webhook, &format!(r#""mutated":{mutated}"#))
            });
            let has_changed = match outcome {
                Ok(has_changed) => has_changed,
                Err(failure) => {
                    apply_failure_policy(request, object, webhook, &key, failure).map(|()| false)?
                }
            };
            self.rounds.record_call(at, has_changed, webhook.is_reinvoked);
        }
        self.rounds.end(object);
        Ok(())
    }

    /// Whether the mutating webhooks need a second round.
    pub(super) fn begin_second_round(&mut self) -> bool {
        self.webhooks.is_some() && self.rounds.begin_second_round()
    }
}

async fn change(
    subject: &Subject<'_>,
    webhook: &Webhook,
    resource_index: usize,
    call: &str,
    object: &mut Value,
    recovery_timeout: Duration,
) -> Result<bool, Failure> {
    let versioned = subject.convert_objects(resource_index, object).await?;
    let response =
        call::invoke(subject, object, webhook, resource_index, &versioned, Phase::Mutating, recovery_timeout)
            .await?;
    let Some(operations) = patch::read(response.patch.as_deref())? else { return Ok(false) };
    let Some(seen) = &versioned.object else {
        let why = format!(
            "admission webhook {:?} attempted to modify the object, which is not supported for this operation",
            webhook.name
        );
        return Err(Status::internal(why).into());
    };
    let after = subject.merge_view(resource_index, object, patch::apply(seen, &operations)?).await?;
    let audit = &subject.request.write_options().audit;
    if audit.includes_contents() {
        audit.add_whole(&format!("patch.webhook.admission.k8s.io/{call}"), || {
            let patch: Option<Value> =
                response.patch.as_deref().and_then(|text| api::json::from_slice(text).ok());
            audit_value(webhook, &format!(r#""patch":{},"patchType":"JSONPatch""#, patch.unwrap_or_default()))
        });
    }
    let has_changed = after != *object;
    *object = after;
    Ok(has_changed)
}

/// Renders an audit annotation about a webhook, with further JSON `members`. The keys are in upstream's order,
/// because audit pipelines match the text.
fn audit_value(webhook: &Webhook, members: &str) -> String {
    format!(
        r#"{{"configuration":{},"webhook":{},{members}}}"#,
        json!(webhook.configuration),
        json!(webhook.name)
    )
}

/// Calls all matching validating webhooks. `object` is null if the request has none.
pub(super) async fn validate(request: &Request<'_>, object: &Value) -> Result<(), Status> {
    let Some(webhooks) = configured_webhooks(request, Phase::Validating).await? else { return Ok(()) };
    let subject = Subject::of(request);
    let mut concerned = Vec::new();
    // Convert to each version once, and share the result between webhooks.
    let mut versioned = BTreeMap::new();
    for webhook in webhooks.iter() {
        let Some(resource_index) = subject.applies(webhook, object).await? else { continue };
        if let Entry::Vacant(place) = versioned.entry(resource_index) {
            place.insert(subject.convert_objects(resource_index, object).await?);
        }
        concerned.push((webhook, resource_index));
    }
    let calls = concerned.iter().enumerate();
    let verdicts: FuturesUnordered<_> = calls
        .map(|(at, (webhook, resource_index))| {
            call_validating(&subject, object, webhook, at, *resource_index, &versioned[resource_index])
        })
        .collect();
    let verdicts: Vec<Result<(), Status>> = verdicts.collect().await;
    verdicts.into_iter().collect()
}

fn call_validating<'a>(
    subject: &'a Subject<'_>,
    object: &'a Value,
    webhook: &'a Webhook,
    at: usize,
    resource_index: usize,
    versioned: &'a VersionedObjects,
) -> BoxFuture<'a, Result<(), Status>> {
    let verdict = async move {
        let response = call::invoke(
            subject,
            object,
            webhook,
            resource_index,
            versioned,
            Phase::Validating,
            limits::RECOVERY_WEBHOOK_TIMEOUT,
        )
        .await;
        response.map(drop).or_else(|failure| {
            let key = format!("validating.webhook.admission.k8s.io/round_0_index_{at}");
            apply_failure_policy(subject.request, object, webhook, &key, failure)
        })
    };
    verdict.boxed()
}

/// Applies the webhook's `failurePolicy` to a failure. `key` identifies the call in the audit log.
fn apply_failure_policy(
    request: &Request<'_>,
    object: &Value,
    webhook: &Webhook,
    key: &str,
    failure: Failure,
) -> Result<(), Status> {
    let status = match failure {
        Failure::Refused(status) => status,
        Failure::Call(why) => {
            let why = format!("failed calling webhook {:?}: {why}", webhook.name);
            if webhook.ignores_failure || recovery::fails_open(request, object) {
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

/// Calls the matching mutating webhooks, as one round of mutating admission.
pub(super) async fn mutate(request: &Request<'_>, object: &mut Value) -> Result<(), Status> {
    let state = request.state::<Mutex<Option<Mutation>>>();
    let earlier = state.lock().take();
    let mut mutation = match earlier {
        Some(mutation) => mutation,
        None => Mutation::begin(request).await?,
    };
    mutation.round(request, object).await?;
    if mutation.begin_second_round() {
        request.reinvoke();
    }
    *state.lock() = Some(mutation);
    Ok(())
}
