//! Compiled expressions.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::check::{Checked, check};
use crate::cost::estimate;
use crate::limits::CALL_COST_MAX;
use crate::plan::{Machine, Step, lower};
use crate::syntax::{Issue, Kind, Node, Source, parse};
use crate::value::Patterns;
use crate::value::{Failure, Meter, Value};
use crate::{Bindings, Environment, Type};

/// Why an expression is refused when it is written, in upstream's words.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CompileError {
    /// Wrong syntax or types; each fault with the line and an arrow.
    #[error("compilation failed: {0}")]
    Faults(String),
    /// The answer has another type than was wanted.
    #[error("must evaluate to {wanted}")]
    Answer {
        /// The wanted type.
        wanted: String,
    },
    /// A constant cannot be computed.
    #[error("program instantiation failed: {0}")]
    Constant(String),
}

/// Why an evaluation has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EvaluationError {
    /// One evaluation cost more than is allowed for each, in time or in memory.
    #[error("operation cancelled: actual cost limit exceeded")]
    CostLimit,
    /// The budget that several evaluations share is used up.
    #[error("out of budget")]
    OutOfBudget,
    /// No overload of a function or operator accepts the arguments.
    #[error("no such overload")]
    NoOverload,
    /// `no such key: x`, `division by zero` and so on.
    #[error("{0}")]
    Failed(String),
}

impl From<Failure> for EvaluationError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Overload => Self::NoOverload,
            Failure::Said(message) => Self::Failed(message.into_string()),
            Failure::Cost => Self::CostLimit,
        }
    }
}

impl From<EvaluationError> for Failure {
    fn from(error: EvaluationError) -> Self {
        match error {
            EvaluationError::NoOverload => Self::Overload,
            EvaluationError::Failed(message) => Self::said(message),
            EvaluationError::CostLimit | EvaluationError::OutOfBudget => Self::Cost,
        }
    }
}

/// What evaluations may cost together, in CEL's units of about 50 ns.
#[derive(Clone, Debug)]
pub struct Budget {
    remaining: u64,
}

impl Budget {
    /// Upstream's for the rules or policies of one object, about a second.
    pub const OBJECT: u64 = 10_000_000;
    /// Upstream's for the match conditions of one webhook or policy.
    pub const MATCH_CONDITIONS: u64 = 2_500_000;

    /// A budget of `cost` units.
    pub fn new(cost: u64) -> Self {
        Self { remaining: cost }
    }

    /// What is left.
    pub fn remaining(&self) -> u64 {
        self.remaining
    }

    /// Takes a cost away; false if there is not as much.
    fn spend(&mut self, cost: u64) -> bool {
        let enough = cost <= self.remaining;
        self.remaining = self.remaining.saturating_sub(cost);
        enough
    }
}

/// An expression that has been parsed, checked and costed. Cheap to evaluate many times, also at the same time.
#[derive(Debug)]
pub struct Expression {
    variables: Vec<(String, Type)>,
    of: Type,
    cost: u64,
    step: Step,
    patterns: Arc<Patterns>,
    /// `a` and `a.b` for each variable and each of its fields that the expression reads.
    reads: BTreeSet<String>,
}

impl Expression {
    /// Compiles `text`, whose answer must be of the type `wanted`. [`Type::Dyn`] wants nothing.
    pub fn compile(text: &str, environment: &Environment, wanted: &Type) -> Result<Self, CompileError> {
        let faults = |issues: Vec<Issue>| CompileError::Faults(Source(text).show(issues));
        let (tree, mut node) = parse(text, environment.macros()).map_err(|issue| faults(vec![issue]))?;
        let mut checked = check(&mut node, &tree, environment).map_err(faults)?;
        let of = checked.types[node.id].clone();
        let wanted = wanted.checked();
        if wanted != Type::Dyn && of != wanted {
            return Err(CompileError::Answer { wanted: wanted.to_string() });
        }
        Self::lowered(&node, &mut checked, environment, of)
    }

    fn lowered(
        node: &Node,
        checked: &mut Checked,
        environment: &Environment,
        of: Type,
    ) -> Result<Self, CompileError> {
        let step = lower(node, checked, environment);
        let step =
            step.map_err(|failure| CompileError::Constant(EvaluationError::from(failure).to_string()))?;
        let mut reads = BTreeSet::new();
        collect(node, environment, &mut reads);
        Ok(Self {
            variables: environment.variables.clone(),
            of,
            cost: estimate(node, checked, &environment.variables).max,
            step,
            patterns: Arc::new(std::mem::take(&mut checked.patterns)),
            reads,
        })
    }

    /// The most that one evaluation can cost, estimated from the sizes that schemas allow.
    pub fn cost(&self) -> u64 {
        self.cost
    }

    /// The type of the answer.
    pub fn answers(&self) -> &Type {
        &self.of
    }

    /// Whether the expression reads a variable (`oldSelf`), or a field of one (`variables.a`).
    pub fn reads(&self, name: &str) -> bool {
        self.reads.contains(name)
    }

    /// Evaluates, and takes the cost from the budget.
    pub fn evaluate<'a>(
        &'a self,
        bindings: &Bindings<'a>,
        budget: &mut Budget,
    ) -> Result<Value<'a>, EvaluationError> {
        let variables = bindings.slots(&self.variables);
        let meter = Meter::new(self.patterns.clone());
        let mut machine = Machine { variables, locals: Vec::new(), meter };
        let answer = machine.evaluate(&self.step);
        let cost = machine.meter.cost();
        // The limit of one evaluation is said first, unless the budget was smaller.
        if !budget.spend(cost.min(CALL_COST_MAX)) {
            return Err(EvaluationError::OutOfBudget);
        }
        answer.map_err(EvaluationError::from)
    }
}

/// Remembers what is read of the environment's variables. Names that a macro hides are remembered, too.
fn collect(node: &Node, environment: &Environment, reads: &mut BTreeSet<String>) {
    match &node.kind {
        Kind::Literal(_) => {}
        Kind::Ident(name) => {
            if environment.position(name).is_some() {
                reads.insert(name.clone());
            }
        }
        Kind::Select { operand, field, .. } => {
            if let Kind::Ident(name) = &operand.kind {
                reads.insert(format!("{name}.{field}"));
            }
            collect(operand, environment, reads);
        }
        Kind::Call(call) => call.target.as_deref().into_iter().chain(&call.args).for_each(|node| {
            collect(node, environment, reads);
        }),
        Kind::List { elements, .. } => elements.iter().for_each(|node| collect(node, environment, reads)),
        Kind::Map(entries) => {
            for entry in entries {
                collect(&entry.key, environment, reads);
                collect(&entry.value, environment, reads);
            }
        }
        Kind::Record { fields, .. } => {
            fields.iter().for_each(|field| collect(&field.value, environment, reads))
        }
        Kind::Fold(fold) => {
            for node in [&fold.range, &fold.init, &fold.condition, &fold.step, &fold.result] {
                collect(node, environment, reads);
            }
        }
    }
}
