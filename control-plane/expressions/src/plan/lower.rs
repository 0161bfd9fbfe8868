//! Lowers a type-checked tree to executable steps, with constant folding.

use std::collections::BTreeSet;

use super::{Call, Entry, Fold, Index, Select, Selection, Step};
use crate::check::Checked;
use crate::cost::Cost;
use crate::environment::Environment;
use crate::library::CONSTANT;
use crate::syntax::{self, Id, Kind, Literal, Node};
use crate::value::{Entries, Failure, Key, List, Map, Meter, Text, Value};

struct Lowering<'c> {
    checked: &'c Checked,
    environment: &'c Environment,
    /// The names of the local variables, by stack position.
    scopes: Vec<String>,
    meter: Meter,
}

/// Lowers a tree. Fails if a constant subexpression fails, such as `int('a')`.
pub(crate) fn lower(node: &Node, checked: &Checked, environment: &Environment) -> Result<Step, Failure> {
    let meter = Meter::new(Default::default(), environment.pattern_bytes_max());
    Lowering { checked, environment, scopes: Vec::new(), meter }.step(node)
}

impl Lowering<'_> {
    fn step(&mut self, node: &Node) -> Result<Step, Failure> {
        match &node.kind {
            Kind::Literal(literal) => Ok(Step::Constant(value(literal))),
            Kind::Ident(name) => Ok(self.resolve_name(name)),
            Kind::Select { operand, field, present } => {
                let kind = if *present { Selection::Present } else { Selection::Value };
                self.select(operand, field, kind)
            }
            Kind::Call(call) => self.call(node.id, call),
            Kind::List { elements, optional } => self.list(elements, optional),
            Kind::Map(entries) => self.map(entries),
            Kind::Record { name, fields } => self.record(name, fields),
            Kind::Fold(fold) if fold.bind => self.bind(fold),
            Kind::Fold(fold) => self.fold(fold),
        }
    }

    fn boxed<const N: usize>(&mut self, nodes: [&Node; N]) -> Result<Box<[Step; N]>, Failure> {
        let steps = nodes.into_iter().map(|node| self.step(node)).collect::<Result<Vec<_>, _>>()?;
        let steps = <[Step; N]>::try_from(steps);
        Ok(Box::new(steps.unwrap_or_else(|_| unreachable!("there are as many steps as nodes"))))
    }

    fn resolve_name(&self, name: &str) -> Step {
        if let Some(position) = self.scopes.iter().rposition(|local| local == name) {
            return Step::Local(position);
        }
        match self.environment.position(name) {
            Some(position) => Step::Variable(position),
            None => Step::Constant(Value::Type(Text::Shared(name.into()))),
        }
    }

    fn select(&mut self, operand: &Node, field: &str, kind: Selection) -> Result<Step, Failure> {
        let operand = self.step(operand)?;
        let fresh = !operand.is_chain();
        let original = self.environment.escaped_keys.then(|| crate::types::unescape(field)).flatten();
        let field = original.as_deref().unwrap_or(field);
        Ok(Step::Select(Box::new(Select { operand, field: field.into(), kind, fresh })))
    }

    fn call(&mut self, id: Id, call: &syntax::Call) -> Result<Step, Failure> {
        let (function, args) = (&*call.function, &call.args[..]);
        match (function, args, &call.target) {
            ("_&&_", [a, b], _) => return Ok(Step::And(self.boxed([a, b])?)),
            ("_||_", [a, b], _) => return Ok(Step::Or(self.boxed([a, b])?)),
            ("_?_:_", [a, b, c], _) => return Ok(Step::Choose(self.boxed([a, b, c])?)),
            ("@not_strictly_false", [value], _) => return Ok(Step::NotFalse(Box::new(self.step(value)?))),
            ("_?._", [operand, field], _) => {
                let Kind::Literal(Literal::String(field)) = &field.kind else {
                    return Err(Failure::Overload);
                };
                return self.select(operand, field, Selection::Optional);
            }
            ("_[_]" | "_[?_]", [operand, key], _) => {
                let (operand, key) = (self.step(operand)?, self.step(key)?);
                let fresh = !operand.is_chain();
                return Ok(Step::Index(Box::new(Index {
                    operand,
                    key,
                    optional: function == "_[?_]",
                    fresh,
                })));
            }
            ("or" | "orValue", [other], Some(target)) => {
                return Ok(Step::Otherwise {
                    steps: self.boxed([target, other])?,
                    value: function == "orValue",
                });
            }
            _ => {}
        }
        let mut steps = Vec::with_capacity(args.len() + 1);
        for node in call.target.as_deref().into_iter().chain(args) {
            steps.push(self.step(node)?);
        }
        self.function(id, function, steps)
    }

    fn function(&mut self, id: Id, function: &str, mut args: Vec<Step>) -> Result<Step, Failure> {
        let rows = self.checked.rows(id);
        if function == "@in"
            && let [_, Step::Constant(Value::List(list))] = &args[..]
            && let Some(among) = keys(list)
        {
            return Ok(Step::Among(Box::new((args.swap_remove(0), among))));
        }
        if let ("find" | "findAll", [_, Step::Constant(Value::String(pattern)), ..]) = (function, &args[..])
            && !self.checked.patterns.contains_key(&**pattern)
        {
            self.meter.pattern(pattern)?;
        }
        let cost = match &rows[..] {
            [row] => row.cost,
            // With dynamic dispatch, Kubernetes cannot tell which overload ran. Use the overloads' cost model
            // only if it is the same for all of them.
            [first, rest @ ..] if rest.iter().all(|row| row.cost == first.cost) => first.cost,
            _ => Cost::One,
        };
        let call = Call { runs: rows.iter().map(|row| row.run).collect(), cost, args };
        if CONSTANT.contains(&function)
            && let [Step::Constant(value)] = &call.args[..]
        {
            return call.run(&mut self.meter, &mut [value.clone()]).map(Step::Constant);
        }
        Ok(Step::Call(Box::new(call)))
    }

    fn list(&mut self, elements: &[Node], optional: &[usize]) -> Result<Step, Failure> {
        let elements = elements.iter().map(|node| self.step(node)).collect::<Result<Vec<_>, _>>()?;
        if optional.is_empty()
            && let Some(values) = elements.iter().map(constant).collect::<Option<Vec<_>>>()
        {
            return List::built(values).map(Step::Constant);
        }
        Ok(Step::List { elements, optional: optional.to_vec() })
    }

    fn map(&mut self, entries: &[syntax::Entry]) -> Result<Step, Failure> {
        let lower = |entry: &syntax::Entry| {
            Ok(Entry {
                key: self.step(&entry.key)?,
                value: self.step(&entry.value)?,
                optional: entry.optional,
            })
        };
        let entries = entries.iter().map(lower).collect::<Result<Vec<_>, Failure>>()?;
        let mut built = Entries::new(None);
        for entry in &entries {
            let (Some(key), Some(value), false) =
                (constant(&entry.key), constant(&entry.value), entry.optional)
            else {
                return Ok(Step::Map(entries));
            };
            // Duplicate keys are reported at evaluation time.
            if built.insert(key, value, &mut self.meter).is_err() {
                return Ok(Step::Map(entries));
            }
        }
        Ok(Step::Constant(Value::Map(Map::Built(built))))
    }

    fn record(&mut self, name: &str, fields: &[syntax::Init]) -> Result<Step, Failure> {
        let lower = |field: &syntax::Init| {
            let key = Step::Constant(Value::text(&*field.field));
            Ok(Entry { key, value: self.step(&field.value)?, optional: field.optional })
        };
        let fields = fields.iter().map(lower).collect::<Result<_, Failure>>()?;
        Ok(Step::Record(Box::new((name.trim_start_matches('.').into(), fields))))
    }

    fn bind(&mut self, fold: &syntax::Fold) -> Result<Step, Failure> {
        let value = self.step(&fold.init)?;
        self.scopes.push(fold.accumulator.clone());
        let result = self.step(&fold.result);
        self.scopes.pop();
        Ok(Step::Bind(Box::new([value, result?])))
    }

    fn fold(&mut self, fold: &syntax::Fold) -> Result<Step, Failure> {
        let (range, init) = (self.step(&fold.range)?, self.step(&fold.init)?);
        let accumulator = self.scopes.len();
        self.scopes.push(fold.accumulator.clone());
        self.scopes.push(fold.variable.clone());
        self.scopes.extend(fold.second.clone());
        let (condition, mut step) = (self.step(&fold.condition)?, self.step(&fold.step)?);
        self.scopes.truncate(accumulator + 1);
        let result = self.step(&fold.result)?;
        self.scopes.pop();
        take(&mut step, accumulator);
        let two = fold.second.is_some();
        Ok(Step::Fold(Box::new(Fold { range, init, condition, step, result, two })))
    }
}

/// Lets `accumulator + [x]` mutate the accumulator in place, since the step's result replaces it. Only macros
/// can reference the accumulator, so nothing else in the step reads it.
fn take(step: &mut Step, accumulator: usize) {
    match step {
        Step::Choose(branches) => take(&mut branches[1], accumulator),
        Step::Call(call) => {
            if let Some(first @ Step::Local(_)) = call.args.first_mut()
                && matches!(first, Step::Local(position) if *position == accumulator)
            {
                *first = Step::Take(accumulator);
            }
        }
        _ => {}
    }
}

fn constant(step: &Step) -> Option<Value<'static>> {
    if let Step::Constant(value) = step { Some(value.clone()) } else { None }
}

fn keys(list: &List<'static>) -> Option<BTreeSet<Key<'static>>> {
    list.iter().map(|value| Key::of(&value.ok()?)).collect()
}

fn value(literal: &Literal) -> Value<'static> {
    match literal {
        Literal::Null => Value::Null,
        Literal::Bool(value) => Value::Bool(*value),
        Literal::Int(value) => Value::Int(*value),
        Literal::Uint(value) => Value::Uint(*value),
        Literal::Double(value) => Value::Double(*value),
        Literal::String(text) => Value::String(Text::Shared(text.clone())),
        Literal::Bytes(bytes) => Value::Bytes(bytes.clone()),
    }
}
