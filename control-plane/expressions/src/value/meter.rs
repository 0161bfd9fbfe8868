//! Cost tracking and errors during evaluation.

use std::collections::HashMap;
use std::sync::Arc;

use api::pattern::{self, Regex};

use crate::limits::{
    CALL_COST_MAX, CALL_PATTERNS_COST_MAX, REGEX_CACHE_MAX, SEARCH_BYTES_PER_COST, SMALL_PATTERN_BYTES_MAX,
    WORK_MAX,
};
use crate::value::{EvalResult, Value};

/// Compiled regular expressions, by pattern.
pub(crate) type Patterns = HashMap<Box<str>, Arc<Regex>>;

/// An internal evaluation error.
#[derive(Clone, Debug, PartialEq)]
pub enum Failure {
    /// This overload does not accept the arguments. Another overload may.
    Overload,
    /// A runtime error, which a logical operator such as `||` may absorb.
    Message(Box<str>),
    /// A cost or work limit was exceeded. Aborts the whole evaluation.
    Cost,
}

impl Failure {
    pub fn message(message: impl Into<Box<str>>) -> Self {
        Self::Message(message.into())
    }
}

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self::message(message)
    }
}

/// Tracks two quantities: the cost as Kubernetes defines it, and the work in bytes, which bounds time and
/// memory.
#[derive(Debug)]
pub(crate) struct Meter {
    cost: u64,
    work: u64,
    /// The expression's constant regular expressions.
    constant: Arc<Patterns>,
    /// Regular expressions compiled at runtime.
    computed: Vec<(Box<str>, Arc<Regex>)>,
    pattern_budget: pattern::Budget,
    charges_searches: bool,
}

impl Meter {
    pub fn new(constant: Arc<Patterns>, pattern_bytes_max: usize) -> Self {
        let pattern_budget = pattern::Budget::new(pattern_bytes_max, CALL_PATTERNS_COST_MAX);
        let charges_searches = pattern_bytes_max <= SMALL_PATTERN_BYTES_MAX;
        Self { cost: 0, work: 0, constant, computed: Vec::new(), pattern_budget, charges_searches }
    }

    /// The cost of compiling the computed patterns.
    pub fn pattern_cost(&self) -> usize {
        self.pattern_budget.spent()
    }

    pub fn cost(&self) -> u64 {
        self.cost
    }

    /// Adds cost in upstream's units. Fails above the per-evaluation limit.
    pub fn charge(&mut self, cost: u64) -> Result<(), Failure> {
        self.cost = self.cost.saturating_add(cost);
        if self.cost > CALL_COST_MAX { Err(Failure::Cost) } else { Ok(()) }
    }

    /// Subtracts one CEL cost unit, for a variable read that is free in upstream's cost model.
    pub fn refund(&mut self) {
        self.cost = self.cost.saturating_sub(1);
    }

    /// Accounts for bytes about to be built or compared. Fails above the work limit.
    pub fn work(&mut self, bytes: usize) -> Result<(), Failure> {
        self.work = self.work.saturating_add(bytes as u64);
        if self.work > WORK_MAX { Err(Failure::Cost) } else { Ok(()) }
    }

    /// Counts a value that was read from JSON against the work limit. A `bytes` value counts because its
    /// base64 is decoded on every read, and an error counts because it quotes the input.
    pub fn read<'a>(&mut self, result: EvalResult<'a>) -> EvalResult<'a> {
        match &result {
            Ok(Value::Bytes(bytes)) => self.work(bytes.len())?,
            Err(Failure::Message(message)) => self.work(message.len())?,
            _ => {}
        }
        result
    }

    /// Charges a device selector for the worst case of a search. Upstream's cost ignores repetition counts, which
    /// would let a tenant stall the scheduler.
    pub fn search(&mut self, pattern: &Regex, text: &str) -> Result<(), Failure> {
        if !self.charges_searches {
            return Ok(());
        }
        self.charge(((text.len() + 1).saturating_mul(pattern.memory_usage()) / SEARCH_BYTES_PER_COST) as u64)
    }

    /// Returns a compiled regular expression, compiling and caching it if needed.
    pub fn pattern(&mut self, text: &str) -> Result<Arc<Regex>, Failure> {
        let computed = self.computed.iter().find(|(known, _)| **known == *text).map(|(_, found)| found);
        if let Some(found) = self.constant.get(text).or(computed) {
            return Ok(found.clone());
        }
        self.work(text.len())?;
        let compiled = pattern::compile(text, &mut self.pattern_budget);
        if self.pattern_budget.is_exhausted() {
            return Err(Failure::Cost);
        }
        let compiled = Arc::new(compiled.map_err(|why| Failure::message(why.0))?);
        if self.computed.len() >= REGEX_CACHE_MAX {
            self.computed.remove(0);
        }
        self.computed.push((text.into(), compiled.clone()));
        Ok(compiled)
    }
}
