//! Mutating admission policies.
//!
//! Applies the mutations of each matching policy to the object.

use api::{Status, apply, patch};
use expressions::Budget;
use serde_json::Value;

use super::{
    Invocation, Policies,
    compiled::Kind,
    evaluation::{EvaluationContext, evaluate},
    invocations, refuse,
};
use crate::{
    admission::{Request, webhooks::Subject},
    policy::Change,
    tree::copy,
};

/// The mutating policy state of one request, shared by both rounds of mutating admission.
pub(in crate::admission) struct Mutation {
    policies: Policies,
    /// Whether this is the second round, which runs only policies with `reinvocationPolicy: IfNeeded`.
    is_second: bool,
}

impl Mutation {
    /// Takes a snapshot of the current policies.
    pub(in crate::admission) async fn begin(request: &Request<'_>) -> Result<Self, Status> {
        let policies = match super::is_exempt(request) {
            true => Policies::default(),
            false => super::current(request, Kind::Mutating).await?,
        };
        Ok(Self { policies, is_second: false })
    }

    /// Applies each matching policy. Returns whether the object changed.
    pub(in crate::admission) async fn round(
        &mut self,
        request: &Request<'_>,
        object: &mut Value,
    ) -> Result<bool, Status> {
        let is_second = std::mem::replace(&mut self.is_second, true);
        if self.policies.is_empty() || object.is_null() {
            return Ok(false);
        }
        let subject = Subject::of(request);
        let mut refused: Option<String> = None;
        let policy_label = |policy: &str, binding: Option<&str>| match binding {
            Some(binding) => format!("policy '{policy}' with binding '{binding}' denied request"),
            None => format!("policy {policy:?} denied request"),
        };
        let fails = |policy: &super::Policy, binding: Option<&super::Binding>, message: String| {
            if !policy.ignores_failure {
                let by = policy_label(&policy.name, binding.map(|binding| binding.name.as_str()));
                refused.get_or_insert(format!("{by}: {message}"));
            }
        };
        let found = invocations(request, &subject, &self.policies, object, fails).await?;
        let before = object.clone();
        for invocation in found.iter().filter(|invocation| !is_second || invocation.policy.is_reinvoked) {
            let Invocation { policy, binding, .. } = invocation;
            if let Err(why) = change(request, &subject, invocation, object).await?
                && !policy.ignores_failure
            {
                refused.get_or_insert(format!("{}: {why}", policy_label(&policy.name, Some(&binding.name))));
            }
        }
        match refused {
            Some(message) => Err(refuse(request, message, None)),
            None => Ok(*object != before),
        }
    }
}

async fn change(
    request: &Request<'_>,
    subject: &Subject<'_>,
    invocation: &Invocation<'_>,
    object: &mut Value,
) -> Result<Result<(), String>, Status> {
    let Invocation { policy, resource_index, parameters, .. } = invocation;
    for change in &policy.expressions.changes {
        let cel_variables = subject.cel_variables(*resource_index, object).await?;
        let changed = {
            let authorizer = request.authorizer();
            let context = EvaluationContext {
                object: cel_variables.object(),
                old: cel_variables.old(),
                request: &cel_variables.request,
                namespace: &cel_variables.namespace,
                parameters,
                authorizer: &authorizer,
                resource: (&request.resource().group, &request.resource().plural),
            };
            match context.applies(policy) {
                Ok(true) => {}
                Ok(false) => return Ok(Ok(())),
                Err(why) => return Ok(Err(why)),
            }
            let mut budget = Budget::new(Budget::OBJECT);
            let bindings = context.with_variables(policy, &mut budget);
            let (Change::Apply(of) | Change::Patch(of)) = change;
            let result = evaluate(of, &bindings, &mut budget);
            let result = result.and_then(|result| result.to_json().map_err(|why| why.to_string()));
            match (change, result) {
                (_, Err(why)) => return Ok(Err(why)),
                (Change::Apply(_), Ok(wanted)) => {
                    merge_apply_configuration(subject, *resource_index, cel_variables.object(), wanted)
                }
                (Change::Patch(_), Ok(operations)) => {
                    patch::json(cel_variables.object(), &operations).map_err(|why| why.message)
                }
            }
        };
        match changed {
            Ok(changed) => *object = subject.merge_view(*resource_index, object, changed).await?,
            Err(why) => return Ok(Err(why)),
        }
    }
    Ok(Ok(()))
}

/// Merges an apply configuration into the object like server-side apply, without recording field ownership.
fn merge_apply_configuration(
    subject: &Subject<'_>,
    resource_index: usize,
    object: &Value,
    mut wanted: Value,
) -> Result<Value, String> {
    let schema = subject.schema(resource_index).ok_or("the kind has no schema")?;
    for field in ["apiVersion", "kind"] {
        copy(object, &mut wanted, &[field]);
    }
    Ok(apply::merge(schema.table(), schema.ty, object, &wanted))
}
