//! ValidatingAdmissionPolicy and MutatingAdmissionPolicy: in-process admission rules written in CEL.
//!
//! A policy defines validations or mutations; its bindings select requests and parameters. Both are compiled
//! when they change ([`compiled`]). Behavior and messages follow k8s.io/apiserver
//! `pkg/admission/plugin/policy` (v1.36).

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
pub(super) use params::authorize_parameters;
pub(super) use validating::validate;

use self::{
    compiled::{Binding, CompiledCache},
    mutating::Mutation,
};
use super::{
    Request, recovery,
    webhooks::{GROUP, Subject},
};

/// Whether a request is exempt from policies. Policies and their bindings are, so that a policy can always be
/// removed. Webhook configurations are not.
pub(super) fn is_exempt(request: &Request<'_>) -> bool {
    let mut own = [Kind::Mutating, Kind::Validating].into_iter().flat_map(Kind::resources);
    own.any(|resource| request.is_for(GROUP, resource)) || recovery::is_exempt(request)
}

/// The compiled policies of one server.
#[derive(Default)]
struct Compiled {
    validating: CompiledCache,
    mutating: CompiledCache,
}

/// Returns the policies that have a binding. While a watch cache is reloading, returns the previously
/// compiled set.
pub(super) async fn current(request: &Request<'_>, kind: Kind) -> Result<Policies, Status> {
    let compiled = request.server_state::<Compiled>();
    let configured = match kind {
        Kind::Validating => &compiled.validating,
        Kind::Mutating => &compiled.mutating,
    };
    let ([policies, bindings], known) = (kind.resources(), configured.last_compiled());
    let policies = request.snapshot(GROUP, policies, known.is_none()).await?;
    let bindings = request.snapshot(GROUP, bindings, known.is_none()).await?;
    let (Some(policies), Some(bindings)) = (policies, bindings) else { return Ok(known.unwrap_or_default()) };
    configured.compile([policies.revision(), bindings.revision()], policies.iter(), bindings.iter())
}

/// One evaluation of a policy, with a matching binding and its parameters.
struct Invocation<'p> {
    policy: &'p Policy,
    binding: &'p Binding,
    /// The resource that the policy matched, as an index into the list of the requested resource and its
    /// equivalent resources.
    resource_index: usize,
    /// The parameter object, or null if the policy has none.
    parameters: Value,
}

/// A policy's denial or evaluation error.
struct Denial {
    message: String,
    reason: Option<Reason>,
}

/// Returns the policy evaluations that a request requires, in order: one per matching binding and parameter
/// object. Configuration errors are reported to `fails`. A temporary failure to read is returned instead,
/// so that the client retries, unless the policy ignores failures.
async fn invocations<'p>(
    request: &Request<'_>,
    subject: &Subject<'_>,
    policies: &'p [std::sync::Arc<Policy>],
    object: &Value,
    mut fails: impl FnMut(&'p Policy, Option<&'p Binding>, String),
) -> Result<Vec<Invocation<'p>>, Status> {
    let mut found = Vec::new();
    let namespace = subject.namespace();
    for policy in policies {
        let resource_index = match subject.find_match(&policy.constraints, object).await {
            Ok(None) => continue,
            Ok(Some(resource_index)) => resource_index,
            Err(why) if is_temporary(&why) && !policy.ignores_failure => return Err(why),
            Err(why) => {
                fails(policy, None, format!("failed to configure policy: {}", why.message));
                continue;
            }
        };
        if let Some(kind) = policy.parameters.as_ref().filter(|kind| request.resource_of(kind).is_none()) {
            let why = format!("the paramKind {} of {} is not served", kind.kind, kind.api_version());
            fails(policy, None, format!("failed to configure policy: {why}"));
            continue;
        }
        for binding in &policy.bindings {
            let parameters = match &binding.constraints {
                Some(constraints) => match subject.find_match(constraints, object).await {
                    Ok(None) => continue,
                    Ok(Some(_)) => params::collect(request, policy, binding, namespace).await,
                    Err(why) => Err(why),
                },
                None => params::collect(request, policy, binding, namespace).await,
            };
            match parameters {
                Ok(all) => found.extend(all.into_iter().map(|parameters| Invocation {
                    policy,
                    binding,
                    resource_index,
                    parameters,
                })),
                Err(why) if is_temporary(&why) && !policy.ignores_failure => return Err(why),
                Err(why) => {
                    fails(policy, Some(binding), format!("failed to configure binding: {}", why.message))
                }
            }
        }
    }
    Ok(found)
}

fn is_temporary(status: &Status) -> bool {
    matches!(status.code, 429 | 503 | 504)
}

/// Builds a denial in upstream's format, with the policy's reason or 422 Invalid by default.
fn refuse(request: &Request<'_>, message: String, reason: Option<Reason>) -> Status {
    let reason = reason.unwrap_or(Reason::Invalid);
    let mut status = request.forbid(&message);
    status.reason = Some(reason);
    status.code = reason.code();
    if let Some(details) = &mut status.details {
        details.causes.push(Cause { kind: CauseType::Unspecified, message, field: String::new() });
    }
    status
}

/// Applies the matching MutatingAdmissionPolicies, as one round of mutating admission.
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
