//! The executable form of an expression, with names resolved to slots and constants folded.

mod fold;
mod lower;
mod machine;

use std::collections::BTreeSet;

pub(crate) use lower::lower;
pub(crate) use machine::{Machine, Slot};

use crate::cost::Cost;
use crate::library::Run;
use crate::value::{Key, Value};

#[derive(Debug)]
pub(crate) enum Step {
    Constant(Value<'static>),
    /// A variable declared in the environment.
    Variable(usize),
    /// A macro-local variable, identified by its stack position.
    Local(usize),
    /// Moves a local off the stack, so that a comprehension can append to it in place.
    Take(usize),
    Select(Box<Select>),
    Index(Box<Index>),
    And(Box<[Step; 2]>),
    Or(Box<[Step; 2]>),
    Choose(Box<[Step; 3]>),
    /// True unless the value is `false`. Errors also yield true.
    NotFalse(Box<Step>),
    /// Membership in a constant list: `value in [1, 2, 3]`.
    Among(Box<(Step, BTreeSet<Key<'static>>)>),
    /// `optional.or(optional)`, and `optional.orValue(value)`.
    Otherwise {
        steps: Box<[Step; 2]>,
        value: bool,
    },
    Call(Box<Call>),
    List {
        elements: Vec<Step>,
        optional: Vec<usize>,
    },
    Map(Vec<Entry>),
    /// `Name{field: value}`.
    Record(Box<(std::sync::Arc<str>, Vec<Entry>)>),
    Fold(Box<Fold>),
    /// Binds the first step's value to a local variable for the second step.
    Bind(Box<[Step; 2]>),
}

#[derive(Debug)]
pub(crate) struct Select {
    operand: Step,
    field: Box<str>,
    kind: Selection,
    /// True if the operand is neither a variable nor a field of a variable. Kubernetes charges one extra cost
    /// unit in that case.
    fresh: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Selection {
    Value,
    /// `.?field`.
    Optional,
    /// `has()`.
    Present,
}

#[derive(Debug)]
pub(crate) struct Index {
    operand: Step,
    key: Step,
    optional: bool,
    fresh: bool,
}

pub(crate) struct Call {
    /// The candidate implementations. The first that accepts the arguments produces the result.
    runs: Vec<Run>,
    cost: Cost,
    args: Vec<Step>,
}

impl std::fmt::Debug for Call {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Call").field("cost", &self.cost).field("args", &self.args).finish_non_exhaustive()
    }
}

#[derive(Debug)]
pub(crate) struct Entry {
    key: Step,
    value: Step,
    optional: bool,
}

#[derive(Debug)]
pub(crate) struct Fold {
    range: Step,
    init: Step,
    condition: Step,
    step: Step,
    result: Step,
    /// Whether this is a two-variable comprehension.
    two: bool,
}

impl Step {
    /// Whether this step adds one CEL cost unit for reading its root variable (`a` in `a.b.c`). Upstream
    /// omits that cost in `?:` branches and index keys.
    fn pays_for_root(&self) -> bool {
        match self {
            Self::Variable(_) | Self::Local(_) => true,
            Self::Select(select) => select.kind != Selection::Present && select.operand.root_pays(),
            Self::Index(index) => index.operand.root_pays(),
            _ => false,
        }
    }

    fn root_pays(&self) -> bool {
        match self {
            Self::Choose(_) => false,
            Self::Select(_) | Self::Index(_) => self.pays_for_root(),
            _ => true,
        }
    }

    /// Whether upstream's cost model treats a field selection on this step's result as continuing an
    /// attribute chain, such as `a.b.c`.
    fn is_chain(&self) -> bool {
        matches!(self, Self::Variable(_) | Self::Local(_) | Self::Choose(_) | Self::Index(_))
            || matches!(self, Self::Select(select) if select.kind != Selection::Present)
    }
}
