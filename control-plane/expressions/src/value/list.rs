//! Lists: JSON arrays with their schema, or lists that an expression has built.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value as Json;

use super::{EvalResult, Failure, Key, Meter, Value, equal, increment_depth, json};
use crate::types::{ListKind, Schema};

/// A list. Its list type determines how equality and concatenation work.
#[derive(Clone, Debug)]
pub struct List<'a> {
    items: Items<'a>,
    pub(crate) kind: &'a ListKind,
}

#[derive(Clone, Debug)]
enum Items<'a> {
    Json(&'a [Json], Option<&'a Schema>),
    Built(Arc<Vec<Value<'a>>>, u16),
}

impl<'a> List<'a> {
    pub(crate) fn json(items: &'a [Json], schema: Option<&'a Schema>, kind: &'a ListKind) -> Self {
        Self { items: Items::Json(items, schema), kind }
    }

    pub(crate) fn built(values: Vec<Value<'a>>) -> EvalResult<'a> {
        let depth = increment_depth(values.iter().map(Value::depth).max().unwrap_or(0))?;
        Ok(Value::List(Self { items: Items::Built(Arc::new(values), depth), kind: &ListKind::Atomic }))
    }

    /// Builds a list of strings. This cannot fail, because a flat list never exceeds the nesting depth limit.
    pub(crate) fn texts(texts: impl Iterator<Item = String>) -> Value<'a> {
        let values = texts.map(Value::text).collect();
        Value::List(Self { items: Items::Built(Arc::new(values), 1), kind: &ListKind::Atomic })
    }

    pub(crate) fn len(&self) -> usize {
        match &self.items {
            Items::Json(items, _) => items.len(),
            Items::Built(values, _) => values.len(),
        }
    }

    pub(super) fn depth(&self) -> u16 {
        if let Items::Built(_, depth) = &self.items { *depth } else { 0 }
    }

    /// Returns the element at `index`, or `None` if it is out of bounds.
    pub(crate) fn get(&self, index: usize) -> Option<EvalResult<'a>> {
        match &self.items {
            Items::Json(items, schema) => items.get(index).map(|item| json::read(item, *schema)),
            Items::Built(values, _) => values.get(index).cloned().map(Ok),
        }
    }

    /// Iterates over the elements, converting them lazily.
    pub(crate) fn iter(&self) -> impl Iterator<Item = EvalResult<'a>> + '_ {
        (0..self.len()).filter_map(move |index| self.get(index))
    }

    /// Appends the elements of `other`, in place if the list is not shared.
    pub(crate) fn append(mut self, other: &Self, meter: &mut Meter) -> EvalResult<'a> {
        meter.work((other.len() + 1) * size_of::<Value<'_>>())?;
        let added = other.iter().collect::<Result<Vec<_>, Failure>>()?;
        let deepest = added.iter().map(Value::depth).max().map_or(Ok(1), increment_depth)?;
        match &mut self.items {
            Items::Built(values, depth) => {
                if Arc::get_mut(values).is_none() {
                    meter.work(values.len() * size_of::<Value<'_>>())?;
                }
                Arc::make_mut(values).extend(added);
                *depth = deepest.max(*depth);
            }
            Items::Json(..) => {
                meter.work(self.len() * size_of::<Value<'_>>())?;
                let mut values = self.iter().collect::<Result<Vec<_>, Failure>>()?;
                values.extend(added);
                self.items = Items::Built(Arc::new(values), deepest);
            }
        }
        Ok(Value::List(self))
    }

    /// Returns the union of this set list and `other`.
    pub(crate) fn union(self, other: &Self, meter: &mut Meter) -> EvalResult<'a> {
        let mut seen = equal::set(&self, meter)?;
        meter.work((self.len() + other.len()) * size_of::<Value<'_>>())?;
        let mut values = self.iter().collect::<Result<Vec<_>, Failure>>()?;
        for value in other.iter() {
            let value = value?;
            if Key::of(&value).is_none_or(|key| seen.insert(key)) {
                values.push(value);
            }
        }
        self.with(values)
    }

    /// Merges two map lists. An element of `other` replaces the element of `self` with the same values for
    /// the key fields `names`.
    pub(crate) fn merge(self, other: &Self, names: &[String], meter: &mut Meter) -> EvalResult<'a> {
        meter.work((self.len() + other.len()) * 4 * size_of::<Value<'_>>())?;
        let mut values = self.iter().collect::<Result<Vec<_>, Failure>>()?;
        let positions = values.iter().enumerate().map(|(at, value)| (equal::identity(value, names), at));
        let positions: BTreeMap<_, _> = positions.collect();
        for value in other.iter() {
            let value = value?;
            match positions.get(&equal::identity(&value, names)) {
                Some(at) => values[*at] = value,
                None => values.push(value),
            }
        }
        self.with(values)
    }

    /// Builds a list of the same list type from `values`.
    fn with(&self, values: Vec<Value<'a>>) -> EvalResult<'a> {
        let Value::List(list) = Self::built(values)? else { unreachable!("a list is built") };
        Ok(Value::List(Self { kind: self.kind, ..list }))
    }
}
