//! The abstract syntax tree.
//!
//! All nodes are created through [`Tree`].

use std::sync::Arc;

use super::source::Issue;
use crate::limits::{DEPTH_MAX, NODES_MAX};

/// The ID of a syntax tree node. Later compiler passes use it to index their per-node tables.
pub(crate) type Id = usize;

#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub id: Id,
    /// The height of this subtree, including the node itself.
    depth: u16,
    pub kind: Kind,
}

#[derive(Clone, Debug)]
pub(crate) enum Kind {
    Literal(Literal),
    Ident(String),
    /// `operand.field`, or `has(operand.field)`.
    Select {
        operand: Box<Node>,
        field: String,
        present: bool,
    },
    Call(Call),
    /// A list literal. `optional` holds the sorted indexes of `?element` entries.
    List {
        elements: Vec<Node>,
        optional: Vec<usize>,
    },
    Map(Vec<Entry>),
    /// `Name{field: value}`.
    Record {
        name: String,
        fields: Vec<Init>,
    },
    Fold(Box<Fold>),
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Literal {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(Arc<str>),
    Bytes(Arc<[u8]>),
}

#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub function: String,
    pub target: Option<Box<Node>>,
    pub args: Vec<Node>,
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub key: Node,
    pub value: Node,
    pub optional: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Init {
    pub at: u32,
    pub field: String,
    pub value: Node,
    pub optional: bool,
}

/// A comprehension, to which all list and map macros expand. For each element of `range`, while `condition`
/// holds, `step` computes the next accumulator value. `result` computes the final value.
#[derive(Clone, Debug)]
pub(crate) struct Fold {
    pub range: Node,
    pub variable: String,
    /// The second iteration variable: the map value, or the list element whose index is `variable`.
    pub second: Option<String>,
    pub accumulator: String,
    pub init: Node,
    pub condition: Node,
    pub step: Node,
    pub result: Node,
    /// Whether this is a plain binding without a loop: `accumulator` is bound to `init` in `result`.
    pub bind: bool,
}

/// Creates nodes and enforces the depth and size limits that later passes rely on.
#[derive(Debug, Default)]
pub(crate) struct Tree {
    /// The source offset of each node, in code points.
    positions: Vec<u32>,
}

impl Tree {
    pub fn at(&self, id: Id) -> u32 {
        self.positions[id]
    }

    pub fn len(&self) -> usize {
        self.positions.len()
    }

    pub fn node(&mut self, at: u32, kind: Kind) -> Result<Node, Issue> {
        let depth = 1 + deepest(&kind);
        if depth > DEPTH_MAX {
            return Err(Issue::new(at, format!("expression recursion limit exceeded: {DEPTH_MAX}")));
        }
        if self.positions.len() >= NODES_MAX {
            return Err(Issue::new(
                at,
                format!("expression exceeds {NODES_MAX} nodes after its macros are expanded"),
            ));
        }
        self.positions.push(at);
        Ok(Node { id: self.positions.len() - 1, depth, kind })
    }

    pub fn literal(&mut self, at: u32, literal: Literal) -> Result<Node, Issue> {
        self.node(at, Kind::Literal(literal))
    }

    pub fn ident(&mut self, at: u32, name: &str) -> Result<Node, Issue> {
        self.node(at, Kind::Ident(name.to_owned()))
    }

    pub fn call(&mut self, at: u32, function: &str, args: Vec<Node>) -> Result<Node, Issue> {
        self.node(at, Kind::Call(Call { function: function.to_owned(), target: None, args }))
    }

    pub fn member(&mut self, at: u32, function: &str, target: Node, args: Vec<Node>) -> Result<Node, Issue> {
        let target = Some(Box::new(target));
        self.node(at, Kind::Call(Call { function: function.to_owned(), target, args }))
    }

    /// Deep-copies a subtree with new node IDs.
    pub fn copy(&mut self, node: &Node) -> Result<Node, Issue> {
        let at = self.at(node.id);
        let kind = self.copy_kind(&node.kind)?;
        self.node(at, kind)
    }

    fn copy_kind(&mut self, kind: &Kind) -> Result<Kind, Issue> {
        Ok(match kind {
            Kind::Literal(_) | Kind::Ident(_) => kind.clone(),
            Kind::Select { operand, field, present } => {
                Kind::Select { operand: self.copy_box(operand)?, field: field.clone(), present: *present }
            }
            Kind::Call(call) => {
                let target = call.target.as_deref().map(|target| self.copy_box(target)).transpose()?;
                Kind::Call(Call { function: call.function.clone(), target, args: self.copy_all(&call.args)? })
            }
            Kind::List { elements, optional } => {
                Kind::List { elements: self.copy_all(elements)?, optional: optional.clone() }
            }
            Kind::Map(entries) => Kind::Map(self.copy_entries(entries)?),
            Kind::Record { name, fields } => {
                Kind::Record { name: name.clone(), fields: self.copy_fields(fields)? }
            }
            Kind::Fold(fold) => Kind::Fold(self.copy_fold(fold)?),
        })
    }

    fn copy_box(&mut self, node: &Node) -> Result<Box<Node>, Issue> {
        Ok(Box::new(self.copy(node)?))
    }

    fn copy_all(&mut self, nodes: &[Node]) -> Result<Vec<Node>, Issue> {
        nodes.iter().map(|node| self.copy(node)).collect()
    }

    fn copy_entries(&mut self, entries: &[Entry]) -> Result<Vec<Entry>, Issue> {
        let copy = |entry: &Entry| {
            Ok(Entry {
                key: self.copy(&entry.key)?,
                value: self.copy(&entry.value)?,
                optional: entry.optional,
            })
        };
        entries.iter().map(copy).collect()
    }

    fn copy_fields(&mut self, fields: &[Init]) -> Result<Vec<Init>, Issue> {
        let copy = |init: &Init| {
            let value = self.copy(&init.value)?;
            Ok(Init { at: init.at, field: init.field.clone(), value, optional: init.optional })
        };
        fields.iter().map(copy).collect()
    }

    fn copy_fold(&mut self, fold: &Fold) -> Result<Box<Fold>, Issue> {
        Ok(Box::new(Fold {
            range: self.copy(&fold.range)?,
            variable: fold.variable.clone(),
            second: fold.second.clone(),
            accumulator: fold.accumulator.clone(),
            init: self.copy(&fold.init)?,
            condition: self.copy(&fold.condition)?,
            step: self.copy(&fold.step)?,
            result: self.copy(&fold.result)?,
            bind: fold.bind,
        }))
    }
}

fn deepest(kind: &Kind) -> u16 {
    let all = |nodes: &[Node]| nodes.iter().map(|node| node.depth).max().unwrap_or(0);
    match kind {
        Kind::Literal(_) | Kind::Ident(_) => 0,
        Kind::Select { operand, .. } => operand.depth,
        Kind::Call(call) => call.target.as_ref().map_or(0, |target| target.depth).max(all(&call.args)),
        Kind::List { elements, .. } => all(elements),
        Kind::Map(entries) => entries.iter().map(|e| e.key.depth.max(e.value.depth)).max().unwrap_or(0),
        Kind::Record { fields, .. } => fields.iter().map(|f| f.value.depth).max().unwrap_or(0),
        Kind::Fold(fold) => [&fold.range, &fold.init, &fold.condition, &fold.step, &fold.result]
            .map(|node| node.depth)
            .into_iter()
            .max()
            .unwrap_or(0),
    }
}
