//! The interpreter.
//!
//! Executes the steps of an expression. Recursion is as deep as the expression's nesting, so each kind of
//! step has its own small function to keep stack frames small.

use std::sync::Arc;

use serde_json::Value as Json;

use super::{Call, Entry, Index, Select, Selection, Step};
use crate::cost::{LIST, MAP, RECORD, after, before};
use crate::library::{index, index_optional};
use crate::limits::STEP_WORK;
use crate::types::Schema;
use crate::value::{Entries, EvalResult, Failure, Key, List, Map, Meter, Value, read};

/// The value of a variable.
#[derive(Clone, Debug)]
pub(crate) enum Slot<'a> {
    /// The variable is unbound. Reading it is an error.
    Missing(&'a str),
    Json(&'a Json, Option<&'a Schema>),
    Value(Value<'a>),
}

pub(crate) struct Machine<'a> {
    pub variables: Vec<Slot<'a>>,
    /// The stack of macro variables. It can hold errors, because `all` and `exists` may still short-circuit
    /// to a result.
    pub locals: Vec<EvalResult<'a>>,
    pub meter: Meter,
}

impl Call {
    pub fn run<'a>(&self, meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
        meter.charge(before(self.cost, args)?)?;
        let mut result = Err(Failure::Overload);
        for run in &self.runs {
            result = run(meter, args);
            if !matches!(result, Err(Failure::Overload)) {
                break;
            }
        }
        if let Ok(value) = &result {
            meter.charge(after(self.cost, value))?;
        }
        result
    }
}

impl<'a> Machine<'a> {
    pub fn evaluate(&mut self, step: &'a Step) -> EvalResult<'a> {
        self.meter.work(STEP_WORK)?;
        match step {
            Step::Constant(value) => Ok(value.clone()),
            Step::Variable(position) => self.variable(*position),
            Step::Local(position) => self.local(*position),
            Step::Take(position) => self.take(*position),
            Step::Select(select) => self.select(select),
            Step::Index(index) => self.index(index),
            Step::And(terms) => self.logic(terms, false),
            Step::Or(terms) => self.logic(terms, true),
            Step::Choose(parts) => self.choose(parts),
            Step::NotFalse(value) => self.not_false(value),
            Step::Among(parts) => self.is_in_set(&parts.0, &parts.1),
            Step::Otherwise { steps, value } => self.optional_or(steps, *value),
            Step::Call(call) => self.call(call),
            Step::List { elements, optional } => self.list(elements, optional),
            Step::Map(entries) => self.map(entries),
            Step::Record(parts) => self.record(&parts.0, &parts.1),
            Step::Fold(fold) => self.fold(fold),
            Step::Bind(parts) => self.bind(parts),
        }
    }

    /// Like [`Self::evaluate`], but without the CEL cost of reading the root variable (`a` in `a.b.c`).
    /// Upstream omits that cost in `?:` branches and index keys.
    fn resolve(&mut self, step: &'a Step) -> EvalResult<'a> {
        let result = self.evaluate(step);
        if step.pays_for_root() {
            self.meter.refund();
        }
        result
    }

    #[inline(never)]
    fn variable(&mut self, position: usize) -> EvalResult<'a> {
        self.meter.charge(1)?;
        match &self.variables[position] {
            Slot::Missing(name) => Err(Failure::message(format!("no such attribute(s): {name}"))),
            Slot::Json(json, schema) => self.meter.read(read(json, *schema)),
            Slot::Value(value) => Ok(value.clone()),
        }
    }

    #[inline(never)]
    fn local(&mut self, position: usize) -> EvalResult<'a> {
        self.meter.charge(1)?;
        self.locals[position].clone()
    }

    #[inline(never)]
    fn take(&mut self, position: usize) -> EvalResult<'a> {
        self.meter.charge(1)?;
        std::mem::replace(&mut self.locals[position], Ok(Value::Null))
    }

    #[inline(never)]
    fn select(&mut self, select: &'a Select) -> EvalResult<'a> {
        let operand = self.evaluate(&select.operand)?;
        self.apply_select(select, &operand)
    }

    #[inline(never)]
    fn apply_select(&mut self, select: &Select, operand: &Value<'a>) -> EvalResult<'a> {
        self.meter.charge(u64::from(select.fresh))?;
        let (target, optional) = match operand {
            Value::Optional(None) if select.kind == Selection::Present => return Ok(Value::Bool(false)),
            Value::Optional(None) => return Ok(Value::Optional(None)),
            Value::Optional(Some(nested)) => (&nested.value, true),
            other => (other, false),
        };
        let found = match target {
            Value::Map(map) => map.field(&select.field).transpose().map(|found| self.meter.read(found)),
            _ => None,
        };
        let found = found.transpose()?;
        match select.kind {
            Selection::Present => Ok(Value::Bool(found.is_some())),
            Selection::Value if !optional => {
                self.meter.charge(1)?;
                found.ok_or_else(|| Failure::message(format!("no such key: {}", select.field)))
            }
            _ => self.wrap_optional(found),
        }
    }

    fn optional_index(&mut self, operand: &Value<'a>, key: &Value<'a>) -> EvalResult<'a> {
        let found = index_optional(operand, key).transpose().map(|found| self.meter.read(found));
        self.wrap_optional(found.transpose()?)
    }

    fn wrap_optional(&mut self, found: Option<Value<'a>>) -> EvalResult<'a> {
        let Some(found) = found else { return Ok(Value::Optional(None)) };
        self.meter.charge(1)?;
        Value::some(found)
    }

    #[inline(never)]
    fn index(&mut self, step: &'a Index) -> EvalResult<'a> {
        let operand = self.evaluate(&step.operand)?;
        let key = self.resolve(&step.key)?;
        self.apply_index(step, &operand, &key)
    }

    #[inline(never)]
    fn apply_index(&mut self, step: &Index, operand: &Value<'a>, key: &Value<'a>) -> EvalResult<'a> {
        self.meter.charge(u64::from(step.fresh))?;
        match operand {
            Value::Optional(None) => Ok(Value::Optional(None)),
            Value::Optional(Some(nested)) => self.optional_index(&nested.value, key),
            _ if step.optional => self.optional_index(operand, key),
            _ => {
                self.meter.charge(1)?;
                self.meter.read(index(operand, key))
            }
        }
    }

    /// Evaluates `||` if `decisive` is true, or `&&` if it is false. An error is returned only if no operand
    /// equals `decisive`.
    #[inline(never)]
    fn logic(&mut self, terms: &'a [Step; 2], decisive: bool) -> EvalResult<'a> {
        let mut failure = None;
        for term in terms {
            match self.evaluate(term) {
                Ok(Value::Bool(value)) if value == decisive => return Ok(Value::Bool(decisive)),
                Ok(Value::Bool(_)) => {}
                Ok(_) => failure = failure.or(Some(Failure::Overload)),
                Err(Failure::Cost) => return Err(Failure::Cost),
                Err(other) => failure = failure.or(Some(other)),
            }
        }
        failure.map_or(Ok(Value::Bool(!decisive)), Err)
    }

    #[inline(never)]
    fn choose(&mut self, parts: &'a [Step; 3]) -> EvalResult<'a> {
        let Value::Bool(condition) = self.evaluate(&parts[0])? else { return Err(Failure::Overload) };
        self.resolve(if condition { &parts[1] } else { &parts[2] })
    }

    #[inline(never)]
    fn not_false(&mut self, value: &'a Step) -> EvalResult<'a> {
        let result = self.evaluate(value);
        self.meter.charge(1)?;
        match result {
            Err(Failure::Cost) => Err(Failure::Cost),
            Ok(Value::Bool(value)) => Ok(Value::Bool(value)),
            _ => Ok(Value::Bool(true)),
        }
    }

    #[inline(never)]
    fn is_in_set(
        &mut self,
        value: &'a Step,
        keys: &'a std::collections::BTreeSet<Key<'a>>,
    ) -> EvalResult<'a> {
        let value = self.evaluate(value)?;
        Ok(Value::Bool(Key::of(&value).is_some_and(|key| keys.contains(&key))))
    }

    #[inline(never)]
    fn optional_or(&mut self, steps: &'a [Step; 2], value: bool) -> EvalResult<'a> {
        match self.evaluate(&steps[0])? {
            Value::Optional(None) => self.evaluate(&steps[1]),
            Value::Optional(Some(nested)) if value => Ok(nested.value.clone()),
            present @ Value::Optional(Some(_)) => Ok(present),
            _ => Err(Failure::Overload),
        }
    }

    #[inline(never)]
    fn call(&mut self, call: &'a Call) -> EvalResult<'a> {
        let mut args = Vec::with_capacity(call.args.len());
        let mut failure = None;
        for arg in &call.args {
            match self.evaluate(arg) {
                Ok(value) => args.push(value),
                // Upstream evaluates and charges for both operands before it checks for errors.
                Err(other) if call.args.len() <= 2 && !matches!(other, Failure::Cost) => {
                    failure = failure.or(Some(other));
                    args.push(Value::Null);
                }
                Err(other) => return Err(other),
            }
        }
        let Some(failure) = failure else { return call.run(&mut self.meter, &mut args) };
        self.meter.charge(before(call.cost, &args)?)?;
        Err(failure)
    }

    #[inline(never)]
    fn list(&mut self, elements: &'a [Step], optional: &[usize]) -> EvalResult<'a> {
        self.meter.work((elements.len() + 1) * size_of::<Value<'_>>())?;
        let mut values = Vec::with_capacity(elements.len());
        for (at, element) in elements.iter().enumerate() {
            let value = self.evaluate(element)?;
            values.extend(if optional.binary_search(&at).is_ok() {
                unwrap_optional(value)?
            } else {
                Some(value)
            });
        }
        self.meter.charge(LIST)?;
        List::built(values)
    }

    #[inline(never)]
    fn map(&mut self, entries: &'a [Entry]) -> EvalResult<'a> {
        let built = self.entries(entries, None)?;
        self.meter.charge(MAP)?;
        Ok(Value::Map(Map::Built(built)))
    }

    #[inline(never)]
    fn record(&mut self, name: &Arc<str>, fields: &'a [Entry]) -> EvalResult<'a> {
        let built = self.entries(fields, Some(name.clone()))?;
        self.meter.charge(RECORD)?;
        Ok(Value::Map(Map::Built(built)))
    }

    fn entries(&mut self, entries: &'a [Entry], name: Option<Arc<str>>) -> Result<Entries<'a>, Failure> {
        let mut built = Entries::new(name);
        for entry in entries {
            let (key, value) = (self.evaluate(&entry.key)?, self.evaluate(&entry.value)?);
            if let Some(value) = if entry.optional { unwrap_optional(value)? } else { Some(value) } {
                built.insert(key, value, &mut self.meter)?;
            }
        }
        Ok(built)
    }

    #[inline(never)]
    fn bind(&mut self, parts: &'a [Step; 2]) -> EvalResult<'a> {
        let value = self.evaluate(&parts[0]);
        if matches!(value, Err(Failure::Cost)) {
            return value;
        }
        self.locals.push(value);
        let result = self.evaluate(&parts[1]);
        self.locals.pop();
        result
    }
}

/// Unwraps the optional value of a `?element` entry in a list or map literal.
fn unwrap_optional(value: Value<'_>) -> Result<Option<Value<'_>>, Failure> {
    match value {
        Value::Optional(value) => Ok(value.map(|nested| nested.value.clone())),
        other => {
            let message = format!(
                "cannot initialize optional list element from non-optional value {}",
                crate::value::display(&other)
            );
            Err(Failure::message(message))
        }
    }
}
