//! Static cost estimation.
//!
//! Computes the worst-case cost of an expression from the size limits in its schema.

use std::sync::Arc;

use super::call::{self, Operand};
use super::{Cost, LIST, MAP, RECORD, Range};
use crate::check::Checked;
use crate::syntax::{Call, Entry, Fold, Id, Kind, Literal, Node};
use crate::types::{ANY, Form, Schema, Type};

/// Where a value comes from in the schema.
#[derive(Clone, Debug, Default)]
enum Origin {
    /// The value is created by the expression, so it has no schema.
    #[default]
    Nowhere,
    /// Nested in a value that the schema does not describe.
    Lost,
    Known(Arc<Schema>),
}

/// The size ranges of the keys and values of a list or map.
#[derive(Clone, Copy, Debug)]
struct Entries {
    is_list: bool,
    keys: Range,
    values: Range,
}

#[derive(Debug)]
struct Local {
    name: String,
    place: Origin,
    size: Option<Range>,
    entries: Option<Entries>,
}

struct Estimator<'c> {
    checked: &'c Checked,
    /// The root schema, from which upstream takes the sizes of values of unknown origin.
    root: Option<Arc<Schema>>,
    variables: &'c [(String, Type)],
    sizes: Vec<Option<Range>>,
    entries: Vec<Option<Entries>>,
    places: Vec<Origin>,
    locals: Vec<Local>,
}

/// Estimates the cost range of a type-checked tree.
pub(crate) fn estimate(node: &Node, checked: &Checked, variables: &[(String, Type)]) -> Range {
    let schema =
        |(_, of): &(String, Type)| if let Type::Schema(schema) = of { Some(schema.clone()) } else { None };
    let count = checked.types.len();
    let mut estimator = Estimator {
        checked,
        root: variables.iter().find_map(schema),
        variables,
        sizes: vec![None; count],
        entries: vec![None; count],
        places: vec![Origin::Nowhere; count],
        locals: Vec::new(),
    };
    estimator.cost(node)
}

impl Estimator<'_> {
    fn cost(&mut self, node: &Node) -> Range {
        match &node.kind {
            Kind::Literal(_) => Range::default(),
            Kind::Ident(name) => self.ident(node.id, name),
            Kind::Select { operand, field, present } => self.select(node.id, operand, field, *present),
            Kind::Call(call) => self.call(node, call),
            Kind::List { elements, .. } => self.list(node.id, elements),
            Kind::Map(entries) => self.map(node.id, entries),
            Kind::Record { fields, .. } => {
                fields.iter().fold(Range::exactly(RECORD), |sum, field| sum.plus(self.cost(&field.value)))
            }
            Kind::Fold(fold) if fold.bind => self.bind(node.id, fold),
            Kind::Fold(fold) => self.fold(node.id, fold),
        }
    }

    fn local(&self, name: &str) -> Option<&Local> {
        self.locals.iter().rev().find(|local| local.name == name)
    }

    fn ident(&mut self, id: Id, name: &str) -> Range {
        self.places[id] = match self.local(name) {
            Some(local) => local.place.clone(),
            None => {
                let declared = self.variables.iter().find(|(variable, _)| variable == name);
                let schema = if let Some((_, Type::Schema(schema))) = declared { Some(schema) } else { None };
                self.schema_origin(schema.or(self.root.as_ref()).cloned())
            }
        };
        Range::exactly(1)
    }

    fn schema_origin(&self, schema: Option<Arc<Schema>>) -> Origin {
        schema.map_or(Origin::Lost, Origin::Known)
    }

    fn child_origin(&self, place: &Origin, step: impl FnOnce(&Schema) -> Option<Arc<Schema>>) -> Origin {
        match place {
            Origin::Nowhere => self.schema_origin(self.root.clone()),
            Origin::Lost => Origin::Lost,
            Origin::Known(schema) => self.schema_origin(step(schema)),
        }
    }

    fn place(&self, node: &Node) -> Origin {
        if let Kind::Ident(name) = &node.kind
            && let Some(local) = self.local(name)
        {
            return local.place.clone();
        }
        self.places[node.id].clone()
    }

    fn select(&mut self, id: Id, operand: &Node, field: &str, present: bool) -> Range {
        let cost = self.cost(operand);
        if present {
            return cost;
        }
        let place = self.place(operand);
        self.places[id] = self.child_origin(&place, |schema| match &schema.form {
            Form::Object(object) => object.field(field),
            // Upstream treats the size of `map.key` as unknown, except for device attributes.
            Form::Map { values } if matches!(values.form, Form::Plain(Type::Dyn | Type::Named(ANY))) => {
                Some(values.clone())
            }
            _ => None,
        });
        let costs = matches!(self.checked.types[operand.id], Type::Map(_) | Type::Object(_) | Type::Named(_));
        cost.plus(Range::exactly(u64::from(costs)))
    }

    fn list(&mut self, id: Id, elements: &[Node]) -> Range {
        let mut sum = Range::exactly(LIST);
        let mut values = Range { min: if elements.is_empty() { 0 } else { u64::MAX }, max: 0 };
        for element in elements {
            sum = sum.plus(self.cost(element));
            values = values.union(self.size(element).unwrap_or(Range::UNKNOWN));
        }
        self.entries[id] = Some(Entries { is_list: true, keys: Range::exactly(1), values });
        sum
    }

    fn map(&mut self, id: Id, entries: &[Entry]) -> Range {
        let mut sum = Range::exactly(MAP);
        let none = Range { min: if entries.is_empty() { 0 } else { u64::MAX }, max: 0 };
        let (mut keys, mut values) = (none, none);
        for entry in entries {
            sum = sum.plus(self.cost(&entry.key)).plus(self.cost(&entry.value));
            keys = keys.union(self.size(&entry.key).unwrap_or(Range::UNKNOWN));
            values = values.union(self.size(&entry.value).unwrap_or(Range::UNKNOWN));
        }
        self.entries[id] = Some(Entries { is_list: false, keys, values });
        sum
    }

    fn size(&mut self, node: &Node) -> Option<Range> {
        if let Some(size) = self.sizes[node.id] {
            return Some(size);
        }
        if let Some(size) = literal_size(node) {
            return Some(size);
        }
        if let Origin::Known(schema) = self.place(node) {
            let size = Range { min: 0, max: schema.size_max };
            self.sizes[node.id] = Some(size);
            return Some(size);
        }
        if is_scalar(&self.checked.types[node.id]) {
            return Some(Range::exactly(1));
        }
        let Kind::Ident(name) = &node.kind else { return None };
        self.local(name).and_then(|local| local.size)
    }

    fn entries(&self, node: &Node) -> Option<Entries> {
        let computed = self.entries[node.id];
        let Kind::Ident(name) = &node.kind else { return computed };
        computed.or_else(|| self.local(name)?.entries)
    }

    fn operand(&mut self, node: &Node) -> Operand {
        let elements = match self.place(node) {
            Origin::Known(schema) => match &schema.form {
                Form::List { items, .. } => Some(Range { min: 0, max: items.size_max }),
                _ => None,
            },
            _ => None,
        };
        let literal = if let Kind::Literal(Literal::Int(value)) = node.kind { Some(value) } else { None };
        Operand { size: self.size(node), of: self.checked.types[node.id].clone(), elements, literal }
    }

    fn call(&mut self, node: &Node, call: &Call) -> Range {
        if call.function == "dyn" {
            let cost = self.cost(&call.args[0]);
            self.copy(node.id, &call.args[0]);
            return cost.plus(Range::exactly(1));
        }
        let mut sum = Range::default();
        let mut operands = Vec::with_capacity(call.args.len() + 1);
        let mut costs = Vec::with_capacity(call.args.len());
        for arg in &call.args {
            costs.push(self.cost(arg));
            operands.push(self.operand(arg));
        }
        let arguments = costs.iter().fold(Range::default(), |sum, cost| sum.plus(*cost));
        if let Some(target) = &call.target {
            sum = self.cost(target);
            operands.insert(0, self.operand(target));
        }
        let mut total = Range { min: u64::MAX, max: 0 };
        let mut result: Option<Range> = None;
        for cost in self.checked.overload_functions(node.id).map(|row| row.cost) {
            let (own, size) = match cost {
                Cost::Logic => (Range { min: costs[0].min, max: arguments.max }, None),
                Cost::Choice => self.choice(node.id, call, &costs),
                _ => {
                    let (own, size) = call::estimate(cost, &operands);
                    (own.plus(arguments), size)
                }
            };
            total = total.union(own);
            result = match (result, size) {
                (Some(known), Some(size)) => Some(known.union(size)),
                (known, size) => known.or(size),
            };
            match cost {
                Cost::Element | Cost::Entry => {
                    result = self.entries(&call.args[0]).map(|entries| entries.values);
                    let place = self.place(&call.args[0]);
                    self.places[node.id] = self.child_origin(&place, inner);
                }
                Cost::JoinTexts | Cost::JoinLists => self.join_entries(node.id, &call.args),
                _ => {}
            }
            if result.is_none() {
                result = self.size(node);
            }
        }
        if result.is_some() {
            self.sizes[node.id] = result;
        }
        sum.plus(total)
    }

    fn choice(&mut self, id: Id, call: &Call, costs: &[Range]) -> (Range, Option<Range>) {
        let [_, then, otherwise] = &call.args[..] else { return (Range::UNKNOWN, None) };
        let size = |estimator: &mut Self, node: &Node| estimator.size(node).unwrap_or(Range::UNKNOWN);
        let size = size(self, then).union(size(self, otherwise));
        self.join_entries(id, &call.args[1..]);
        (costs[0].plus(costs[1].union(costs[2])), Some(size))
    }

    fn join_entries(&mut self, id: Id, parts: &[Node]) {
        if let [a, b] = parts
            && let (Some(a), Some(b)) = (self.entries(a), self.entries(b))
        {
            let (keys, values) = (a.keys.union(b.keys), a.values.union(b.values));
            self.entries[id] = Some(Entries { is_list: a.is_list, keys, values });
        }
    }

    fn copy(&mut self, id: Id, from: &Node) {
        self.sizes[id] = self.size(from).or(self.sizes[id]);
        self.entries[id] = self.entries(from).or(self.entries[id]);
    }

    fn push(&mut self, name: &str, value: &Node) {
        let (place, size, entries) = (self.place(value), self.size(value), self.entries(value));
        self.locals.push(Local { name: name.to_owned(), place, size, entries });
    }

    fn bind(&mut self, id: Id, fold: &Fold) -> Range {
        let sum = self.cost(&fold.range).plus(self.cost(&fold.init));
        self.push(&fold.accumulator, &fold.init);
        let sum = sum.plus(self.cost(&fold.result));
        self.copy(id, &fold.result);
        self.locals.pop();
        sum
    }

    fn fold(&mut self, id: Id, fold: &Fold) -> Range {
        let sum = self.cost(&fold.range).plus(self.cost(&fold.init));
        self.push(&fold.accumulator, &fold.init);
        let variables = self.push_variables(fold);
        let step = self.cost(&fold.condition).plus(self.cost(&fold.step));
        self.locals.truncate(self.locals.len() - variables);
        let sum = sum.plus(self.cost(&fold.result));
        self.locals.pop();
        let count = self.size(&fold.range).unwrap_or(Range::UNKNOWN);
        match &fold.init.kind {
            Kind::Literal(_) => self.sizes[id] = self.size(&fold.init),
            _ => {
                self.sizes[id] = Some(count);
                self.entries[id] = self.entries(&fold.step).or(self.entries[id]);
            }
        }
        sum.plus(count.times(step))
    }

    /// Brings a comprehension's loop variables into scope and returns their count.
    fn push_variables(&mut self, fold: &Fold) -> usize {
        let entries = self.entries(&fold.range);
        let of = &self.checked.types[fold.range.id];
        let is_list = entries.map_or(matches!(of, Type::List(_)), |entries| entries.is_list);
        let place = self.place(&fold.range);
        let keys = Local {
            name: fold.variable.clone(),
            place: self.child_origin(&place, |schema| (!is_list).then(|| key(schema)).flatten()),
            size: entries.map(|entries| entries.keys),
            entries: None,
        };
        let values = Local {
            name: fold.second.as_ref().unwrap_or(&fold.variable).clone(),
            place: self.child_origin(&place, inner),
            size: entries.map(|entries| entries.values),
            entries: None,
        };
        match (fold.second.is_some(), is_list) {
            (true, _) => self.locals.extend([keys, values]),
            (false, true) => self.locals.push(values),
            (false, false) => self.locals.push(keys),
        }
        1 + usize::from(fold.second.is_some())
    }
}

/// Returns the schema of a list's elements or a map's values.
fn inner(schema: &Schema) -> Option<Arc<Schema>> {
    match &schema.form {
        Form::List { items, .. } => Some(items.clone()),
        Form::Map { values } => Some(values.clone()),
        _ => None,
    }
}

/// Returns the schema of a map's keys, which upstream treats as zero-length strings.
fn key(schema: &Schema) -> Option<Arc<Schema>> {
    let key = || Schema { form: Form::Text, nullable: false, size_max: 0, bytes_min: 2 };
    matches!(schema.form, Form::Map { .. }).then(|| Arc::new(key()))
}

fn literal_size(node: &Node) -> Option<Range> {
    let size = match &node.kind {
        Kind::Literal(Literal::String(text)) => text.chars().count(),
        Kind::Literal(Literal::Bytes(bytes)) => bytes.len(),
        Kind::Literal(_) => 1,
        Kind::List { elements, .. } => elements.len(),
        Kind::Map(entries) => entries.len(),
        _ => return None,
    };
    Some(Range::exactly(size as u64))
}

fn is_scalar(of: &Type) -> bool {
    match of {
        Type::Bool | Type::Double | Type::Duration | Type::Int | Type::Timestamp | Type::Uint => true,
        Type::Optional(inner) => is_scalar(&inner[0]),
        _ => false,
    }
}
