//! Compiled expressions.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::check::{Checked, check};
use crate::cost::estimate;
use crate::limits::{CALL_COST_MAX, PATTERNS_COST_MAX};
use crate::plan::{Machine, Step, lower};
use crate::syntax::{Issue, Kind, Node, Source, parse};
use crate::value::Patterns;
use crate::value::{Failure, Meter, Value};
use crate::{Bindings, Environment, Type};

/// A compilation error, with upstream's message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CompileError {
    /// Syntax or type errors, each with its source line and a position marker.
    #[error("compilation failed: {0}")]
    Issues(String),
    /// The expression has the wrong result type.
    #[error("must evaluate to {wanted}")]
    ResultType {
        /// The expected type.
        wanted: String,
    },
    /// A constant subexpression failed to evaluate.
    #[error("program instantiation failed: {0}")]
    Constant(String),
}

/// An error evaluating an expression.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EvaluationError {
    /// The evaluation exceeded the per-expression cost or memory limit.
    #[error("operation cancelled: actual cost limit exceeded")]
    CostLimit,
    /// The budget shared by several evaluations is exhausted.
    #[error("out of budget")]
    OutOfBudget,
    /// No overload of a function or operator accepts the arguments.
    #[error("no such overload")]
    NoOverload,
    /// A runtime error, such as `no such key: x` or `division by zero`.
    #[error("{0}")]
    Failed(String),
}

impl From<Failure> for EvaluationError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Overload => Self::NoOverload,
            Failure::Message(message) => Self::Failed(message.into_string()),
            Failure::Cost => Self::CostLimit,
        }
    }
}

impl From<EvaluationError> for Failure {
    fn from(error: EvaluationError) -> Self {
        match error {
            EvaluationError::NoOverload => Self::Overload,
            EvaluationError::Failed(message) => Self::message(message),
            EvaluationError::CostLimit | EvaluationError::OutOfBudget => Self::Cost,
        }
    }
}

/// A cost budget shared by several evaluations, in CEL cost units of about 50 ns.
#[derive(Clone, Debug)]
pub struct Budget {
    remaining: u64,
    /// The cost of compiling computed patterns so far, which upstream's cost model omits.
    pattern_cost: usize,
}

impl Budget {
    /// Upstream's CEL cost budget for all rules or policies on one object. It allows about one second of
    /// evaluation.
    pub const OBJECT: u64 = 10_000_000;
    /// Upstream's budget for the match conditions of one webhook or policy.
    pub const MATCH_CONDITIONS: u64 = 2_500_000;

    /// A budget of `cost` units.
    pub fn new(cost: u64) -> Self {
        Self { remaining: cost, pattern_cost: 0 }
    }

    /// Returns the remaining cost units.
    pub fn remaining(&self) -> u64 {
        self.remaining
    }

    /// Deducts `cost`. Returns false if it exceeds the remaining budget.
    fn spend(&mut self, cost: u64) -> bool {
        let enough = cost <= self.remaining;
        self.remaining = self.remaining.saturating_sub(cost);
        enough
    }
}

/// A parsed, type-checked and cost-estimated expression. It can be evaluated repeatedly and concurrently at
/// low cost.
#[derive(Debug)]
pub struct Expression {
    variables: Vec<(String, Type)>,
    of: Type,
    cost: u64,
    step: Step,
    patterns: Arc<Patterns>,
    pattern_bytes_max: usize,
    pub(crate) pattern_cost: usize,
    /// The variables (`a`) and their fields (`a.b`) that the expression reads. `a.*` stands for any field.
    reads: BTreeSet<String>,
}

impl Expression {
    /// Compiles `text`, whose result must have type `wanted`. [`Type::Dyn`] accepts any type.
    pub fn compile(text: &str, environment: &Environment, wanted: &Type) -> Result<Self, CompileError> {
        let faults = |issues: Vec<Issue>| CompileError::Issues(Source(text).show(issues));
        let (tree, mut node) = parse(text, environment.macros()).map_err(|issue| faults(vec![issue]))?;
        let mut checked = check(&mut node, &tree, environment).map_err(faults)?;
        let of = checked.types[node.id].clone();
        let wanted = wanted.checked();
        if wanted != Type::Dyn && of != wanted {
            return Err(CompileError::ResultType { wanted: wanted.to_string() });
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
            pattern_bytes_max: environment.pattern_bytes_max(),
            pattern_cost: checked.pattern_cost,
            reads,
        })
    }

    /// The worst-case cost of one evaluation, estimated from schema size limits.
    pub fn cost(&self) -> u64 {
        self.cost
    }

    /// The type of the expression's result.
    pub fn result_type(&self) -> &Type {
        &self.of
    }

    /// Whether the expression reads a variable (`oldSelf`), or a field of one (`variables.a`). `variables.*`
    /// tells whether it uses the variable as a whole, through which it may read any field.
    pub fn reads(&self, name: &str) -> bool {
        self.reads.contains(name)
    }

    /// Evaluates the expression and charges its cost to `budget`.
    pub fn evaluate<'a>(
        &'a self,
        bindings: &Bindings<'a>,
        budget: &mut Budget,
    ) -> Result<Value<'a>, EvaluationError> {
        if budget.pattern_cost > PATTERNS_COST_MAX {
            return Err(EvaluationError::OutOfBudget);
        }
        let variables = bindings.slots(&self.variables);
        let meter = Meter::new(self.patterns.clone(), self.pattern_bytes_max);
        let mut machine = Machine { variables, locals: Vec::new(), meter };
        let result = machine.evaluate(&self.step);
        budget.pattern_cost += machine.meter.pattern_cost();
        let cost = machine.meter.cost();
        // Charge at most `CALL_COST_MAX`, so that an evaluation that exceeds this limit reports a cost limit
        // error. It reports `OutOfBudget` only if even the capped cost exceeds the budget.
        if !budget.spend(cost.min(CALL_COST_MAX)) {
            return Err(EvaluationError::OutOfBudget);
        }
        result.map_err(EvaluationError::from)
    }
}

/// Collects the environment variables and fields that an expression reads. Names shadowed by a macro are
/// included too.
fn collect(node: &Node, environment: &Environment, reads: &mut BTreeSet<String>) {
    match &node.kind {
        Kind::Literal(_) => {}
        Kind::Ident(name) => {
            if environment.position(name).is_some() {
                reads.extend([name.clone(), format!("{name}.*")]);
            }
        }
        Kind::Select { operand, field, .. } => {
            let Kind::Ident(name) = &operand.kind else { return collect(operand, environment, reads) };
            reads.insert(format!("{name}.{field}"));
            reads.extend(environment.position(name).map(|_| name.clone()));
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
