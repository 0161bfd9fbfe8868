//! Validation of literals: constant regular expressions, times and format strings, and homogeneous lists and
//! maps.

use std::sync::Arc;

use api::pattern;

use super::Checked;
use crate::library::template_arguments;
use crate::limits::PATTERNS_MAX;
use crate::notation::Timestamp;
use crate::syntax::{Call, Entry, Fold, Issue, Kind, Literal, Node, Tree};
use crate::types::Type;
use crate::value::Patterns;

struct Literals<'c> {
    tree: &'c Tree,
    checked: &'c Checked,
    issues: Vec<Issue>,
    patterns: Patterns,
    budget: &'c mut pattern::Budget,
}

/// Validates the literals of a type-checked tree and returns its compiled regular expressions.
pub(super) fn check(
    node: &Node,
    tree: &Tree,
    checked: &Checked,
    budget: &mut pattern::Budget,
) -> Result<Patterns, Vec<Issue>> {
    let mut literals = Literals { tree, checked, issues: Vec::new(), patterns: Patterns::new(), budget };
    literals.visit(node, false);
    if literals.issues.is_empty() { Ok(literals.patterns) } else { Err(literals.issues) }
}

impl Literals<'_> {
    fn report_error(&mut self, node: &Node, message: String) {
        self.issues.push(Issue::new(self.tree.at(node.id), message));
    }

    /// Validates a subtree. `mixed` is set inside the arguments of `format`, where lists may mix types.
    fn visit(&mut self, node: &Node, mixed: bool) {
        match &node.kind {
            Kind::Literal(_) | Kind::Ident(_) => {}
            Kind::Select { operand, .. } => self.visit(operand, mixed),
            Kind::Call(call) => self.call(node, call, mixed),
            Kind::List { elements, optional } => self.list(elements, optional, mixed),
            Kind::Map(entries) => self.map(entries, mixed),
            Kind::Record { fields, .. } => fields.iter().for_each(|field| self.visit(&field.value, mixed)),
            Kind::Fold(fold) => self.fold(fold, mixed),
        }
    }

    fn fold(&mut self, fold: &Fold, mixed: bool) {
        for node in [&fold.range, &fold.init, &fold.condition, &fold.step, &fold.result] {
            self.visit(node, mixed);
        }
    }

    fn call(&mut self, node: &Node, call: &Call, mixed: bool) {
        let mixed = mixed || call.function == "format";
        call.target.iter().for_each(|target| self.visit(target, mixed));
        call.args.iter().for_each(|arg| self.visit(arg, mixed));
        let pattern = if call.target.is_some() { call.args.first() } else { call.args.get(1) };
        if let ("matches" | "find" | "findAll", Some(pattern)) = (&*call.function, pattern) {
            return self.pattern(pattern, &call.function);
        }
        let Some(first) = call.args.first() else { return };
        let valid = match (&*call.function, &first.kind) {
            ("duration", Kind::Literal(Literal::String(text))) => go_duration::parse_nanos(text).is_some(),
            ("timestamp", Kind::Literal(Literal::String(text))) => Timestamp::rfc3339(text).is_some(),
            ("timestamp", Kind::Literal(Literal::Int(seconds))) => {
                Timestamp::from_seconds(*seconds).is_some()
            }
            ("format", Kind::List { elements, .. }) => return self.template(node, call, elements),
            _ => true,
        };
        if !valid {
            self.report_error(first, format!("invalid {} argument", call.function));
        }
    }

    fn pattern(&mut self, node: &Node, function: &str) {
        let Kind::Literal(Literal::String(text)) = &node.kind else { return };
        if self.patterns.contains_key(&**text) {
            return;
        }
        if self.patterns.len() >= PATTERNS_MAX {
            return self
                .report_error(node, format!("expression has more than {PATTERNS_MAX} regular expressions"));
        }
        match pattern::compile(text, self.budget) {
            Ok(compiled) => {
                self.patterns.insert((&**text).into(), Arc::new(compiled));
            }
            Err(_) if function == "matches" => self.report_error(node, "invalid matches argument".to_owned()),
            // For functions other than `matches`, Kubernetes reports an invalid regular expression later,
            // when the expression is compiled into a program.
            Err(_) => {}
        }
    }

    fn template(&mut self, node: &Node, call: &Call, elements: &[Node]) {
        let Some(Kind::Literal(Literal::String(template))) = call.target.as_ref().map(|target| &target.kind)
        else {
            return;
        };
        let types: Vec<Type> =
            elements.iter().map(|element| self.checked.types[element.id].clone()).collect();
        if let Err(message) = template_arguments(template, &types) {
            self.report_error(node, message);
        }
    }

    fn type_of(&self, node: &Node, optional: bool) -> Type {
        match &self.checked.types[node.id] {
            Type::Optional(inner) if optional => inner[0].clone(),
            of => of.clone(),
        }
    }

    fn require_same_type(&mut self, first: &Type, node: &Node, of: &Type) {
        if first != of {
            self.report_error(node, format!("expected type '{first}' but found '{of}'"));
        }
    }

    fn list(&mut self, elements: &[Node], optional: &[usize], mixed: bool) {
        elements.iter().for_each(|element| self.visit(element, mixed));
        let [first, rest @ ..] = elements else { return };
        let expected = self.type_of(first, optional.first() == Some(&0));
        let is_optional = |at| optional.binary_search(&at).is_ok();
        let types = rest.iter().zip(1..).map(|(node, at)| (node, self.type_of(node, is_optional(at))));
        let wrong = types.into_iter().find(|(_, of)| *of != expected);
        if let Some((node, of)) = wrong.filter(|_| !mixed) {
            self.require_same_type(&expected, node, &of);
        }
    }

    fn map(&mut self, entries: &[Entry], mixed: bool) {
        for entry in entries {
            self.visit(&entry.key, mixed);
            self.visit(&entry.value, mixed);
        }
        let [first, rest @ ..] = entries else { return };
        let expected = (self.type_of(&first.key, false), self.type_of(&first.value, first.optional));
        for entry in rest.iter().filter(|_| !mixed) {
            let found = (self.type_of(&entry.key, false), self.type_of(&entry.value, entry.optional));
            self.require_same_type(&expected.0, &entry.key, &found.0);
            self.require_same_type(&expected.1, &entry.value, &found.1);
        }
    }
}
