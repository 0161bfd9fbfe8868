//! The compilation environment of an expression.

use api::pattern;

use crate::library::MUTATIONS_ONLY;
use crate::limits::{
    CONSTANT_PATTERN_BYTES_MAX, PATTERN_BYTES_MAX, PATTERNS_COST_MAX, SMALL_CONSTANT_PATTERN_BYTES_MAX,
    SMALL_PATTERN_BYTES_MAX,
};
use crate::syntax::Macros;
use crate::types::Type;

/// The variable declarations and optional features available to an expression, in addition to CEL and the
/// Kubernetes libraries.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    pub(crate) variables: Vec<(String, Type)>,
    mutations: bool,
    bindings: bool,
    is_stored: bool,
    /// Restricts regular expressions to those that compile quickly.
    pub(crate) small_patterns: bool,
    /// Whether field selection unescapes the name, even in a map.
    pub(crate) escaped_keys: bool,
}

impl Environment {
    /// Creates an environment without variables.
    pub fn new() -> Self {
        Self::default()
    }

    /// Declares a variable, replacing any earlier one of the same name.
    #[must_use]
    pub fn variable(mut self, name: &str, of: Type) -> Self {
        self.variables.retain(|(known, _)| known != name);
        self.variables.push((name.to_owned(), of));
        self
    }

    /// Enables `Object{..}`, `JSONPatch{..}` and `jsonpatch.escapeKey()` for MutatingAdmissionPolicy.
    #[must_use]
    pub fn with_mutations(mut self) -> Self {
        self.mutations = true;
        self
    }

    /// Lets `map.a__dot__b` select the key `a.b`, as authentication expressions may.
    #[must_use]
    pub fn with_escaped_keys(mut self) -> Self {
        self.escaped_keys = true;
        self
    }

    /// Enables `cel.bind(name, value, expression)`, which device selectors support but validation rules and
    /// policies do not.
    #[must_use]
    pub fn with_bind(mut self) -> Self {
        self.bindings = true;
        self
    }

    /// Sets whether the expression was already accepted. If so, the cost of its constant patterns is not
    /// limited.
    #[must_use]
    pub fn stored(mut self, is_stored: bool) -> Self {
        self.is_stored = is_stored;
        self
    }

    pub(crate) fn pattern_bytes_max(&self) -> usize {
        if self.small_patterns { SMALL_PATTERN_BYTES_MAX } else { PATTERN_BYTES_MAX }
    }

    /// Returns the budget for one expression's constant patterns.
    pub(crate) fn pattern_budget(&self) -> pattern::Budget {
        let bytes_max =
            if self.small_patterns { SMALL_CONSTANT_PATTERN_BYTES_MAX } else { CONSTANT_PATTERN_BYTES_MAX };
        let budget = pattern::Budget::new(self.pattern_bytes_max(), PATTERNS_COST_MAX)
            .with_automaton_bytes_max(bytes_max);
        if self.is_stored { budget.for_stored() } else { budget }
    }

    pub(crate) fn macros(&self) -> Macros {
        Macros { bind: self.bindings }
    }

    pub(crate) fn allows(&self, function: &str) -> bool {
        self.mutations || function != MUTATIONS_ONLY
    }

    pub(crate) fn position(&self, name: &str) -> Option<usize> {
        self.variables.iter().position(|(known, _)| known == name)
    }

    /// Returns the type of an identifier: a variable or a type name.
    pub(crate) fn type_of(&self, name: &str) -> Option<Type> {
        if let Some(position) = self.position(name) {
            return Some(self.variables[position].1.checked());
        }
        let of = match name {
            "bool" => Type::Bool,
            "bytes" => Type::Bytes,
            "double" => Type::Double,
            "int" => Type::Int,
            "string" => Type::String,
            "uint" => Type::Uint,
            "null_type" => Type::Null,
            "google.protobuf.Duration" => Type::Duration,
            "google.protobuf.Timestamp" => Type::Timestamp,
            "list" => Type::list(Type::Dyn),
            "map" => Type::map(Type::Dyn, Type::Dyn),
            "optional_type" => Type::optional(Type::Dyn),
            "type" => Type::kind(Type::Dyn),
            "net.IP" => Type::Named("net.IP"),
            "net.CIDR" => Type::Named("net.CIDR"),
            _ => return None,
        };
        Some(Type::kind(of))
    }

    /// Resolves the type of an object literal such as `Name{..}`.
    pub(crate) fn record(&self, name: &str) -> Option<Type> {
        match name {
            _ if !self.mutations => None,
            "JSONPatch" => Some(Type::JSON_PATCH),
            _ if name == "Object" || name.starts_with("Object.") => Some(Type::record(name, []).checked()),
            _ => None,
        }
    }
}
