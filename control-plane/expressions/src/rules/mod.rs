//! The `x-kubernetes-validations` rules of a custom resource schema. They are compiled when the CRD is
//! written, and evaluated when an object is written.
//!
//! ```text
//! CustomResourceDefinition --Rules::compile--> Rules, or all compile errors
//! new object, old object   --Rules::validate--> causes
//! ```
//!
//! A transition rule reads `oldSelf` to compare an object with its previous version. List elements can be
//! correlated only in lists of type `map`.

mod compile;
mod cost;
mod field_path;
mod ratcheting;
mod validate;

use std::collections::BTreeMap;
use std::sync::Arc;

use api::status::Cause;
use serde_json::Value as Json;

use crate::types::Schema;
use crate::{Budget, Expression};

/// The compiled rules of one schema.
#[derive(Debug)]
pub struct Rules {
    root: Node,
}

/// The result of validating an object.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The violations that reject the object.
    pub causes: Vec<Cause>,
    /// Violations on values that the update leaves unchanged. Under validation ratcheting, they do not reject
    /// the object.
    pub warnings: Vec<String>,
}

/// The compiled rules of a schema node and its descendants.
#[derive(Debug)]
struct Node {
    schema: Arc<Schema>,
    /// The schema's `type`, which some errors show instead of the value.
    kind: String,
    rules: Vec<Rule>,
    /// Whether the node describes the items of a value that is not declared as a list. Its rules have no
    /// type, so they reject the items of a list that was stored under an earlier schema.
    is_untyped: bool,
    /// The node for list elements or map values.
    inner: Option<Box<Node>>,
    fields: BTreeMap<String, Node>,
    all_of: Vec<Node>,
}

#[derive(Debug)]
struct Rule {
    text: String,
    message: String,
    reason: String,
    /// The path of the field to report, relative to the node.
    field_path: String,
    optional_old: bool,
    /// The expression or its compile error. Rules inside `allOf` are not checked when the CRD is accepted, so
    /// they may be invalid.
    compiled: Result<Expression, String>,
    message_expression: Option<(String, Expression)>,
}

impl Rule {
    fn reads_old(&self) -> bool {
        self.compiled.as_ref().is_ok_and(|expression| expression.reads("oldSelf"))
    }

    /// Identifies the rule in errors: its message, or else its expression.
    fn display(&self) -> &str {
        if self.message.is_empty() { self.text.trim() } else { self.message.trim() }
    }
}

impl Node {
    fn is_empty(&self) -> bool {
        self.rules.is_empty() && self.inner.is_none() && self.fields.is_empty() && self.all_of.is_empty()
    }
}

impl Rules {
    /// Compiles all rules of a structural schema. On failure, returns all errors. Their messages match those
    /// of Kubernetes, and their field paths start with `openAPIV3Schema`.
    pub fn compile(schema: &Json) -> Result<Self, Vec<Cause>> {
        let (root, faults) = compile::compile(schema, false);
        if faults.is_empty() { Ok(Self { root }) } else { Err(faults) }
    }

    /// Compiles the rules of an already accepted CRD, ignoring estimated cost limits. If a rule fails to
    /// compile, every object that it applies to is rejected with the compile error. Use this for CRDs read
    /// from the store, and for updates that leave the schema unchanged.
    pub fn of_stored(schema: &Json) -> Self {
        Self { root: compile::compile(schema, true).0 }
    }

    /// Whether there are no rules.
    pub fn is_empty(&self) -> bool {
        self.root.is_empty()
    }

    /// Validates an object; `old` is its previous version. Error paths are relative to the object root.
    pub fn validate(&self, new: &Json, old: Option<&Json>, budget: &mut Budget) -> Vec<Cause> {
        self.check(new, old, budget).causes
    }

    /// Like [`Self::validate`], but also returns warnings.
    pub fn check(&self, new: &Json, old: Option<&Json>, budget: &mut Budget) -> Outcome {
        validate::validate(&self.root, new, old, budget)
    }
}
