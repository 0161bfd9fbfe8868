//! ValidatingAdmissionPolicy and MutatingAdmissionPolicy: rules about requests in CEL, without a webhook.
//!
//! A policy says what must hold or change; its bindings say where, and with which parameters. Both are compiled when they change ([`compiled`]).
//! Behaviour and messages are those of k8s.io/apiserver `pkg/admission/plugin/policy` (v1.36).

mod compiled;
mod evaluation;
mod mutating;
mod params;
mod validating;

use api::{
    Reason, Status,
    status::{Cause, CauseType},
};
use parking_lot::Mutex;
use serde_json::Value;

pub(super) use compiled::{Kind, Policies, Policy};
pub(super) use validating::validate;

use self::{
    compiled::{Binding, Configured},
    mutating::Mutation,
};
use super::{
    Request,
    webhooks::{GROUP, Subject},
};

/// The compiled policies of one server.
#[derive(Default)]
struct Compiled {
    validating: Configured,
    mutating: Configured,
}

/// The policies that are bound. While a cache is filled anew, those of before hold.
pub(super) async fn current(request: &Request<'_>, kind: Kind) -> Result<Policies, Status> {
    let compiled = request.server_state::<Compiled>();
    let configured = match kind {
        Kind::Validating => &compiled.validating,
        Kind::Mutating => &compiled.mutating,
    };
    let ([policies, bindings], known) = (kind.resources(), configured.known());
    let policies = request.snapshot(GROUP, policies, known.is_none()).await?;
    let bindings = request.snapshot(GROUP, bindings, known.is_none()).await?;
    let (Some(policies), Some(bindings)) = (policies, bindings) else { return Ok(known.unwrap_or_default()) };
    configured.compile([policies.revision(), bindings.revision()], policies.iter(), bindings.iter())
}

/// A policy with a binding that concerns the request, and the parameters of it.
struct Invocation<'p> {
    policy: &'p Policy,
    binding: &'p Binding,
    /// Which of the resource's names the policy means.
    named: usize,
    /// Null when the policy takes none.
    parameters: Value,
}

/// Why a policy refuses a request, or cannot be asked.
struct Refusal {
    message: String,
    reason: Option<Reason>,
}

/// What concerns a request, in order. A policy that cannot be asked is reported to `fails`.
async fn invocations<'p>(
    request: &Request<'_>,
    subject: &Subject<'_>,
    policies: &'p [std::sync::Arc<Policy>],
    object: &Value,
    mut fails: impl FnMut(&'p Policy, Option<&'p Binding>, String),
) -> Vec<Invocation<'p>> {
    let mut found = Vec::new();
    for policy in policies {
        let named = match subject.meant(&policy.constraints, object).await {
            Ok(None) => continue,
            Ok(Some(named)) => named,
            Err(why) => {
                fails(policy, None, format!("failed to configure policy: {}", why.message));
                continue;
            }
        };
        for binding in &policy.bindings {
            let parameters = match &binding.constraints {
                Some(constraints) => match subject.meant(constraints, object).await {
                    Ok(None) => continue,
                    Ok(Some(_)) => params::collect(request, policy, binding).await,
                    Err(why) => Err(why.message),
                },
                None => params::collect(request, policy, binding).await,
            };
            match parameters {
                Ok(all) => found.extend(all.into_iter().map(|parameters| Invocation {
                    policy,
                    binding,
                    named,
                    parameters,
                })),
                Err(why) => fails(policy, Some(binding), format!("failed to configure binding: {why}")),
            }
        }
    }
    found
}

/// 422 or what the policy wants, with upstream's sentence.
fn refuse(request: &Request<'_>, message: String, reason: Option<Reason>) -> Status {
    let reason = reason.unwrap_or(Reason::Invalid);
    let mut status = request.forbid(&message);
    status.reason = Some(reason);
    status.code = reason.code();
    if let Some(details) = &mut status.details {
        details.causes.push(Cause { kind: CauseType::FieldValueInvalid, message, field: String::new() });
    }
    status
}

/// Runs one round of the mutating phase.
pub(super) async fn mutate(request: &Request<'_>, object: &mut Value) -> Result<(), Status> {
    let state = request.state::<Mutex<Option<Mutation>>>();
    let earlier = state.lock().take();
    let mut mutation = match earlier {
        Some(mutation) => mutation,
        None => Mutation::begin(request).await?,
    };
    if mutation.round(request, object).await? {
        request.reinvoke();
    }
    *state.lock() = Some(mutation);
    Ok(())
}
