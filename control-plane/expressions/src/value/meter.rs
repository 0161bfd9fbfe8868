//! What an evaluation has cost, and why it ends without an answer.

use std::collections::HashMap;
use std::sync::Arc;

use regex::Regex;

use crate::limits::{CALL_COST_MAX, REGEX_CACHE_MAX, REGEX_WORK, WORK_MAX};
use crate::value::{Answer, Value};

/// Compiled patterns by their text.
pub(crate) type Patterns = HashMap<Box<str>, Arc<Regex>>;

/// Why there is no value.
#[derive(Clone, Debug, PartialEq)]
pub enum Failure {
    /// The function does not take such values. Another one of the same name may.
    Overload,
    /// What an operator such as `||` may ignore.
    Said(Box<str>),
    /// Too expensive; ends the whole evaluation.
    Cost,
}

impl Failure {
    pub fn said(message: impl Into<Box<str>>) -> Self {
        Self::Said(message.into())
    }
}

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self::said(message)
    }
}

/// Counts costs as upstream does, and work, which bounds time and memory.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    cost: u64,
    work: u64,
    /// Patterns that the expression names.
    constant: Arc<Patterns>,
    /// Patterns that are known only while running.
    computed: Vec<(Box<str>, Arc<Regex>)>,
}

impl Meter {
    pub fn new(constant: Arc<Patterns>) -> Self {
        Self { constant, ..Self::default() }
    }

    pub fn cost(&self) -> u64 {
        self.cost
    }

    /// Adds costs in upstream's units.
    pub fn charge(&mut self, cost: u64) -> Result<(), Failure> {
        self.cost = self.cost.saturating_add(cost);
        if self.cost > CALL_COST_MAX { Err(Failure::Cost) } else { Ok(()) }
    }

    /// Takes back what a variable cost, where upstream does not count it.
    pub fn refund(&mut self) {
        self.cost = self.cost.saturating_sub(1);
    }

    /// Adds bytes that are about to be built or compared.
    pub fn work(&mut self, bytes: usize) -> Result<(), Failure> {
        self.work = self.work.saturating_add(bytes as u64);
        if self.work > WORK_MAX { Err(Failure::Cost) } else { Ok(()) }
    }

    /// Counts what it took to read a value from JSON: base64 is decoded anew each time, and a fault shows its text.
    pub fn read<'a>(&mut self, answer: Answer<'a>) -> Answer<'a> {
        match &answer {
            Ok(Value::Bytes(bytes)) => self.work(bytes.len())?,
            Err(Failure::Said(message)) => self.work(message.len())?,
            _ => {}
        }
        answer
    }

    /// The compiled pattern.
    pub fn pattern(&mut self, text: &str) -> Result<Arc<Regex>, Failure> {
        let computed = self.computed.iter().find(|(known, _)| **known == *text).map(|(_, found)| found);
        if let Some(found) = self.constant.get(text).or(computed) {
            return Ok(found.clone());
        }
        self.work = self.work.saturating_add(REGEX_WORK);
        self.work(0)?;
        let compiled = Arc::new(api::pattern::compile(text).map_err(|why| Failure::said(why.0))?);
        if self.computed.len() >= REGEX_CACHE_MAX {
            self.computed.remove(0);
        }
        self.computed.push((text.into(), compiled.clone()));
        Ok(compiled)
    }
}
