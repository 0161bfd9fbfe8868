//! Arithmetic on resource lists such as `{"cpu": "500m", "pods": "2"}`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use crate::quantity::{Quantity, from_json};

/// Quantities by resource name, like upstream's `ResourceList`. A missing name is distinct from zero.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Amounts(BTreeMap<String, Quantity>);

impl Amounts {
    /// Parses a map of quantities. Invalid entries are skipped; schema validation rejects them where it
    /// matters.
    pub fn read(map: Option<&Value>) -> Self {
        let entries = map.and_then(Value::as_object).into_iter().flatten();
        Self(entries.filter_map(|(name, value)| Some((name.clone(), from_json(value)?))).collect())
    }

    /// Converts the amounts to a JSON map.
    pub fn to_value(&self) -> Value {
        let entry = |(name, amount): (&String, &Quantity)| (name.clone(), Value::from(amount.to_string()));
        Value::Object(self.0.iter().map(entry).collect::<Map<_, _>>())
    }

    /// Returns the amount of the resource `name`.
    pub fn get(&self, name: &str) -> Option<Quantity> {
        self.0.get(name).copied()
    }

    /// Sets one amount.
    pub fn set(&mut self, name: impl Into<String>, amount: Quantity) {
        self.0.insert(name.into(), amount);
    }

    /// Sets the amount for `name` to an integer count.
    pub fn count(&mut self, name: impl Into<String>, count: usize) {
        self.set(name, Quantity::from_units(i64::try_from(count).unwrap_or(i64::MAX)));
    }

    /// The names, sorted.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Iterates over the entries, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, Quantity)> {
        self.0.iter().map(|(name, amount)| (name.as_str(), *amount))
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the amounts in `other`, inserting missing names.
    pub fn add(&mut self, other: &Self) {
        for (name, amount) in &other.0 {
            let sum = self.0.get(name).map_or(*amount, |own| own.plus(*amount));
            self.0.insert(name.clone(), sum);
        }
    }

    /// Sets each amount to the maximum of its values in `self` and `other`.
    pub fn raise(&mut self, other: &Self) {
        for (name, amount) in &other.0 {
            if self.0.get(name).is_none_or(|own| own < amount) {
                self.0.insert(name.clone(), *amount);
            }
        }
    }

    /// Returns `self - other`, keeping only positive amounts.
    #[must_use]
    pub fn saturating_sub(&self, other: &Self) -> Self {
        let more = |(name, amount): (&String, &Quantity)| {
            let rest = other.0.get(name).map_or(*amount, |less| amount.minus(*less));
            (rest > Quantity::default()).then(|| (name.clone(), rest))
        };
        Self(self.0.iter().filter_map(more).collect())
    }

    /// Returns the entries whose names also appear in `other`.
    #[must_use]
    pub fn within(&self, other: &Self) -> Self {
        self.filtered(|name| other.0.contains_key(name))
    }

    /// Returns the entries whose names satisfy `keep`.
    #[must_use]
    pub fn filtered(&self, keep: impl Fn(&str) -> bool) -> Self {
        Self(self.0.iter().filter(|(name, _)| keep(name)).map(|(n, a)| (n.clone(), *a)).collect())
    }

    /// Returns the resource names that are in both `self` and `other` and have a greater amount in `self`.
    pub fn exceeding(&self, other: &Self) -> BTreeSet<&str> {
        let more =
            |(name, amount): &(&String, &Quantity)| other.0.get(*name).is_some_and(|max| *amount > max);
        self.0.iter().filter(more).map(|(name, _)| name.as_str()).collect()
    }
}

/// Formats the amounts for messages: `cpu=500m,pods=2`.
impl std::fmt::Display for Amounts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (at, (name, amount)) in self.0.iter().enumerate() {
            let comma = if at == 0 { "" } else { "," };
            write!(f, "{comma}{name}={amount}")?;
        }
        Ok(())
    }
}
