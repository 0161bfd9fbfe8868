//! Mutating admission policies.
//!
//! Applies the mutations of each matching policy to the object.

use std::collections::BTreeSet;

use api::{Reason, Status, apply, meta, patch, schema};
use expressions::Budget;
use serde_json::Value;

use super::{
    Binding, Invocation, Policies, Policy,
    compiled::Kind,
    evaluation::{evaluate, with_variables},
    invocations, refuse,
};
use crate::{
    admission::{Request, webhooks::Subject},
    catalog::Schema,
    policy::Change,
    tree::copy,
};

/// The mutating policy state of one request, shared by both rounds of mutating admission.
pub(in crate::admission) struct Mutation {
    policies: Policies,
    is_second: bool,
    /// The invocations of the first round that have `reinvocationPolicy: IfNeeded`, by the binding's name and
    /// the parameter's namespace and name. The second round repeats only these.
    repeated: BTreeSet<[String; 3]>,
}

impl Mutation {
    /// Takes a snapshot of the current policies.
    pub(in crate::admission) async fn begin(request: &Request<'_>) -> Result<Self, Status> {
        let policies = match super::is_exempt(request) {
            true => Policies::default(),
            false => super::current(request, Kind::Mutating).await?,
        };
        Ok(Self { policies, is_second: false, repeated: BTreeSet::new() })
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
        let mut refused: Option<Status> = None;
        let mut fails = |policy: &Policy, binding: Option<&Binding>, why: String, reason: Reason| {
            if policy.ignores_failure {
                return;
            }
            let status = failure(request, policy, binding, &why, reason);
            if let Some(first) = &mut refused {
                let causes = status.details.map(|details| details.causes).unwrap_or_default();
                first.details.get_or_insert_default().causes.extend(causes);
            } else {
                refused = Some(status);
            }
        };
        let misconfigured = |policy: &Policy, binding: Option<&Binding>, why: String| {
            fails(policy, binding, why, Reason::Forbidden)
        };
        let found = invocations(request, &subject, &self.policies, object, misconfigured).await?;
        let before = object.clone();
        for invocation in &found {
            let Invocation { policy, binding, resource_index, parameters } = invocation;
            let key = [binding.name.as_str(), meta::namespace(parameters), meta::name(parameters)];
            let key = key.map(str::to_owned);
            // The conditions are evaluated once, because a mutation often makes its own condition false.
            if !policy.conditions.is_empty() {
                let variables = subject.cel_variables(*resource_index, object).await;
                let authorizer = request.authorizer();
                let holds = variables.map_err(|why| why.message).and_then(|variables| {
                    policy.conditions.hold(&variables.with(&Value::Null, parameters, &authorizer))
                });
                if let Err(why) = &holds {
                    fails(policy, Some(binding), why.clone(), Reason::Invalid);
                }
                if holds != Ok(true) {
                    continue;
                }
            }
            // As upstream, a condition that fails in the second round counts even if the policy is not repeated.
            if is_second && !self.repeated.contains(&key) {
                continue;
            }
            if policy.is_reinvoked {
                self.repeated.insert(key);
            }
            for change in &policy.expressions.changes {
                match mutated(request, &subject, invocation, change, object).await? {
                    Ok(Some(changed)) => {
                        *object = subject.merge_view(*resource_index, object, changed).await?
                    }
                    Ok(None) => {}
                    Err(why) => fails(policy, Some(binding), why, Reason::Invalid),
                }
            }
        }
        match refused {
            Some(status) => Err(status),
            None => Ok(*object != before),
        }
    }
}

/// Builds the error for a policy that failed. Its code is 403, whatever the reason.
fn failure(
    request: &Request<'_>,
    policy: &Policy,
    binding: Option<&Binding>,
    why: &str,
    reason: Reason,
) -> Status {
    let message = match binding {
        Some(binding) => {
            format!("policy '{}' with binding '{}' denied request: {why}", policy.name, binding.name)
        }
        None => format!("policy {:?} denied request: {why}", policy.name),
    };
    let mut status = refuse(request, message, Some(reason));
    status.code = 403;
    status
}

/// Applies one mutation to the object in the matched version. Returns `None` if a JSON patch's `test` fails.
/// The policy's `failurePolicy` applies only to the inner error.
async fn mutated(
    request: &Request<'_>,
    subject: &Subject<'_>,
    invocation: &Invocation<'_>,
    change: &Change,
    object: &Value,
) -> Result<Result<Option<Value>, String>, Status> {
    let Invocation { policy, resource_index, parameters, .. } = invocation;
    let cel_variables = match subject.cel_variables(*resource_index, object).await {
        Ok(variables) => variables,
        Err(why) => return Ok(Err(why.message)),
    };
    let namespace = subject.namespace_object().await?;
    let authorizer = request.authorizer();
    let inputs = cel_variables.with(&namespace, parameters, &authorizer);
    let (Change::Apply(of) | Change::Patch(of)) = change;
    let result = evaluate(of, &with_variables(&inputs, policy), &mut Budget::new(Budget::OBJECT));
    let result = result.and_then(|result| result.to_json().map_err(|why| why.to_string()));
    let schema = subject.schema(*resource_index);
    let mut changed = result.and_then(|result| match change {
        Change::Apply(_) => merge_apply_configuration(schema.as_ref(), inputs.object, result).map(Some),
        Change::Patch(_) => patch::json_if_tests_pass(inputs.object, &result).map_err(|why| why.message),
    });
    // A misspelled field is an error, except in a custom resource, where it is pruned.
    if let (Ok(Some(changed)), Some(schema)) = (&mut changed, &schema)
        && !schema.table().is_custom()
    {
        let unknown = schema::check(schema.table(), schema.ty, changed, true);
        let unknown = unknown.map_err(|why| Status::internal(why.message))?;
        if let Some(why) = schema::strict_error(&unknown, &[]) {
            return Err(Status::internal(why));
        }
    }
    Ok(changed)
}

/// Merges an apply configuration into the object like server-side apply, without recording field ownership.
fn merge_apply_configuration(
    schema: Option<&Schema>,
    object: &Value,
    mut wanted: Value,
) -> Result<Value, String> {
    let schema = schema.ok_or("the kind has no schema")?;
    for field in ["apiVersion", "kind"] {
        copy(object, &mut wanted, &[field]);
    }
    schema::check_applied(schema.table(), schema.ty, &mut wanted, false).map_err(|why| why.message)?;
    apply::merge(schema.table(), schema.ty, object, &wanted).map_err(|why| why.message)
}
