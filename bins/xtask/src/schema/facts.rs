//! Field metadata that OpenAPI omits: protobuf field numbers, pointers, named types and enums.

use std::collections::HashMap;

use anyhow::Context;

/// The metadata of one field.
#[derive(Debug)]
pub struct Fact<'a> {
    /// Dot-separated protobuf field numbers, outermost message first, or `-` for none.
    pub proto: &'a str,
    /// Any of the flags `p` (pointer), `e` (omitempty) and `z` (omitzero), or `-` for none.
    pub flags: &'a str,
    /// The field's Go type, or empty if the schema implies it.
    pub go_type: &'a str,
    /// The name of the field's enum, or empty.
    pub enum_name: &'a str,
}

/// Field metadata, indexed by type and field.
#[derive(Debug, Default)]
pub struct Facts<'a> {
    types: HashMap<&'a str, HashMap<&'a str, Fact<'a>>>,
    enums: HashMap<&'a str, &'a str>,
}

impl<'a> Facts<'a> {
    /// Reads `data/fields.txt`.
    pub fn parse(text: &'a str) -> anyhow::Result<Self> {
        let mut facts = Self::default();
        let mut current = "";
        for line in text.lines().filter(|l| !l.starts_with('#')) {
            if let Some(field) = line.strip_prefix(' ') {
                let mut words = field.split(' ');
                let mut next = || words.next();
                let (name, proto, flags) = (next(), next(), next());
                let name = name.context("a field line is empty")?;
                let fact = Fact {
                    proto: proto.with_context(|| format!("{current}.{name} has no number"))?,
                    flags: flags.with_context(|| format!("{current}.{name} has no flags"))?,
                    go_type: next().unwrap_or(""),
                    enum_name: next().unwrap_or(""),
                };
                facts.types.entry(current).or_default().insert(name, fact);
            } else if let Some(rest) = line.strip_prefix("enum ") {
                let (name, values) =
                    rest.split_once(' ').with_context(|| format!("enum {rest} has no values"))?;
                facts.enums.insert(name, values);
            } else {
                current = line;
            }
        }
        Ok(facts)
    }

    /// Returns the metadata of a field.
    pub fn field(&self, type_name: &str, field: &str) -> Option<&Fact<'a>> {
        self.types.get(type_name)?.get(field)
    }

    /// Values of an enum, joined with `|`.
    pub fn enum_values(&self, name: &str) -> anyhow::Result<&'a str> {
        self.enums.get(name).copied().with_context(|| format!("no values for enum {name}"))
    }
}
