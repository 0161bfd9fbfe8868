//! Mutating admission policies.
//!
//! What is to be changed.

use api::{Status, apply, patch};
use expressions::Budget;
use serde_json::Value;

use super::{
    Invocation, Policies,
    compiled::Kind,
    evaluation::{Scene, evaluate},
    invocations, refuse,
};
use crate::{
    admission::{
        Request,
        webhooks::{self, Subject},
    },
    policy::Change,
    tree::copy,
};

/// The mutating policies of one request, in both rounds.
pub(in crate::admission) struct Mutation {
    policies: Policies,
    /// Whether this is the second round, in which only those are asked who want to be.
    is_second: bool,
}

impl Mutation {
    /// Takes the policies as they are configured now.
    pub(in crate::admission) async fn begin(request: &Request<'_>) -> Result<Self, Status> {
        let policies = match webhooks::is_exempt(request.resource()) {
            true => Policies::default(),
            false => super::current(request, Kind::Mutating).await?,
        };
        Ok(Self { policies, is_second: false })
    }

    /// Lets each policy that the request concerns change the object. Says whether one did.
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
        let who = |policy: &str, binding: Option<&str>| match binding {
            Some(binding) => format!("policy '{policy}' with binding '{binding}' denied request"),
            None => format!("policy {policy:?} denied request"),
        };
        let fails = |policy: &super::Policy, binding: Option<&super::Binding>, message: String| {
            if !policy.ignores_failure {
                let by = who(&policy.name, binding.map(|binding| binding.name.as_str()));
                refused.get_or_insert(format!("{by}: {message}"));
            }
        };
        let found = invocations(request, &subject, &self.policies, object, fails).await;
        let before = object.clone();
        for invocation in found.iter().filter(|invocation| !is_second || invocation.policy.is_reinvoked) {
            let Invocation { policy, binding, .. } = invocation;
            if let Err(why) = change(request, &subject, invocation, object).await?
                && !policy.ignores_failure
            {
                refused.get_or_insert(format!("{}: {why}", who(&policy.name, Some(&binding.name))));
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
    let Invocation { policy, named, parameters, .. } = invocation;
    for change in &policy.expressions.changes {
        let seen = subject.seen(*named, object).await?;
        let changed = {
            let authorizer = request.authorizer();
            let scene = Scene {
                object: seen.object(),
                old: seen.old(),
                request: &seen.request,
                namespace: &seen.namespace,
                parameters,
                authorizer: &authorizer,
                resource: (&request.resource().group, &request.resource().plural),
            };
            match scene.concerns(policy) {
                Ok(true) => {}
                Ok(false) => return Ok(Ok(())),
                Err(why) => return Ok(Err(why)),
            }
            let mut budget = Budget::new(Budget::OBJECT);
            let bindings = scene.with_variables(policy, &mut budget);
            let (Change::Apply(of) | Change::Patch(of)) = change;
            let answer = evaluate(of, &bindings, &mut budget);
            let answer = answer.and_then(|answer| answer.to_json().map_err(|why| why.to_string()));
            match (change, answer) {
                (_, Err(why)) => return Ok(Err(why)),
                (Change::Apply(_), Ok(wanted)) => merged(subject, *named, seen.object(), wanted),
                (Change::Patch(_), Ok(operations)) => {
                    patch::json(seen.object(), &operations).map_err(|why| why.message)
                }
            }
        };
        match changed {
            Ok(changed) => *object = subject.take_back(*named, object, changed).await?,
            Err(why) => return Ok(Err(why)),
        }
    }
    Ok(Ok(()))
}

/// The object with what an apply configuration names, merged as server-side apply does; nobody comes to own it.
fn merged(subject: &Subject<'_>, named: usize, object: &Value, mut wanted: Value) -> Result<Value, String> {
    let schema = subject.schema(named).ok_or("the kind has no schema")?;
    for field in ["apiVersion", "kind"] {
        copy(object, &mut wanted, &[field]);
    }
    Ok(apply::merge(schema.table(), schema.ty, object, &wanted))
}
