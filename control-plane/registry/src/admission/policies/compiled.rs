//! Compiled admission policies and bindings, cached until they change.

use std::{collections::BTreeMap, sync::Arc};

use api::{GroupVersionKind, Status};
use arc_swap::ArcSwap;
use serde_json::Value;

use crate::{
    admission::matching::Constraints,
    conditions::Conditions,
    contract::Encoded,
    policy::Expressions,
    strategy::rules::{items, text},
};

/// The kind of admission policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Validating,
    Mutating,
}

impl Kind {
    /// Returns the resource names of the policy and its binding.
    pub(crate) fn resources(self) -> [&'static str; 2] {
        match self {
            Self::Validating => ["validatingadmissionpolicies", "validatingadmissionpolicybindings"],
            Self::Mutating => ["mutatingadmissionpolicies", "mutatingadmissionpolicybindings"],
        }
    }
}

/// A policy with its bindings.
#[derive(Debug)]
pub(crate) struct Policy {
    pub(super) name: String,
    pub(in crate::admission) constraints: Constraints,
    /// Whether a request passes when the policy cannot be evaluated.
    pub(super) ignores_failure: bool,
    pub(super) parameters: Option<GroupVersionKind>,
    pub(super) conditions: Conditions,
    pub(super) expressions: Expressions,
    pub(super) is_reinvoked: bool,
    pub(super) bindings: Vec<Binding>,
}

/// A policy binding, which selects the requests that a policy applies to.
#[derive(Debug)]
pub(super) struct Binding {
    pub(super) name: String,
    pub(super) constraints: Option<Constraints>,
    /// The binding's `paramRef`, or null.
    pub(super) parameters: Value,
    /// The `validationActions`: `Deny`, `Warn` or `Audit`.
    pub(super) actions: Vec<String>,
}

impl Policy {
    fn compile(policy: &Value, bindings: Vec<Binding>) -> Self {
        let spec = &policy["spec"];
        let parameters = spec["paramKind"].is_object().then(|| {
            GroupVersionKind::from_api_version(
                text(spec, "/paramKind/apiVersion"),
                text(spec, "/paramKind/kind"),
            )
        });
        let ignores_failure = text(spec, "/failurePolicy") == "Ignore";
        Self {
            name: api::meta::name(policy).to_owned(),
            constraints: Constraints::of_policy(&spec["matchConstraints"]),
            ignores_failure,
            conditions: Conditions::compile(spec.get("matchConditions"), ignores_failure),
            expressions: Expressions::of_stored(spec),
            parameters,
            is_reinvoked: text(spec, "/reinvocationPolicy") == "IfNeeded",
            bindings,
        }
    }
}

impl Binding {
    fn read(binding: &Value) -> Self {
        let spec = &binding["spec"];
        let actions = items(spec.get("validationActions")).filter_map(Value::as_str);
        Self {
            name: api::meta::name(binding).to_owned(),
            constraints: spec["matchResources"]
                .is_object()
                .then(|| Constraints::of_policy(&spec["matchResources"])),
            parameters: spec["paramRef"].clone(),
            actions: actions.map(str::to_owned).collect(),
        }
    }
}

/// All policies of one kind that have a binding, sorted by name.
pub(crate) type Policies = Arc<[Arc<Policy>]>;

/// Caches the compiled policies of one kind.
#[derive(Default)]
pub(crate) struct CompiledCache(ArcSwap<State>);

#[derive(Default)]
struct State {
    /// The policy and binding revisions that this state was compiled from.
    revisions: Option<[i64; 2]>,
    policies: Policies,
}

impl CompiledCache {
    /// Returns the cached policies, or `None` before the first compilation.
    pub(crate) fn last_compiled(&self) -> Option<Policies> {
        let state = self.0.load();
        state.revisions.map(|_| Arc::clone(&state.policies))
    }

    /// Compiles the policies unless the cache is current. `revisions` identifies the latest policy change and
    /// the latest binding change.
    pub(crate) fn compile<'a>(
        &self,
        revisions: [i64; 2],
        policies: impl Iterator<Item = &'a Arc<Encoded>>,
        bindings: impl Iterator<Item = &'a Arc<Encoded>>,
    ) -> Result<Policies, Status> {
        let state = self.0.load_full();
        if state.revisions == Some(revisions) {
            return Ok(Arc::clone(&state.policies));
        }
        let mut bound: BTreeMap<String, Vec<Binding>> = BTreeMap::new();
        for binding in bindings {
            let binding = binding.tree()?;
            let policy = text(&binding, "/spec/policyName").to_owned();
            bound.entry(policy).or_default().push(Binding::read(&binding));
        }
        let mut compiled = Vec::new();
        for policy in policies {
            if let Some(bindings) = bound.remove(&policy.name) {
                compiled.push(Arc::new(Policy::compile(&policy.tree()?, bindings)));
            }
        }
        let policies: Policies = compiled.into();
        self.0.store(Arc::new(State { revisions: Some(revisions), policies: Arc::clone(&policies) }));
        Ok(policies)
    }
}
