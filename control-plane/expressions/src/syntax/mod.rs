//! Parses CEL into a syntax tree and expands macros. This module must not depend on types or values.

mod aggregates;
mod lexer;
mod literal;
mod logic;
mod macros;
mod parser;
mod source;
mod tree;

pub(crate) use macros::Macros;
pub(crate) use parser::{is_reserved, parse, qualified};
pub(crate) use source::{Issue, Source};
pub(crate) use tree::{Call, Entry, Fold, Id, Init, Kind, Literal, Node, Tree};
