//! The type checker.
//!
//! Type-checks expressions before evaluation, so that an invalid rule is rejected when it is written. Error
//! messages match those of Kubernetes.

mod calls;
mod literals;
mod unify;

use unify::{Inference, is_as_general};

use crate::environment::Environment;
use crate::library::{Overload, Row};
use crate::syntax::{Fold, Id, Issue, Kind, Literal, Node, Tree, qualified};
use crate::types::{ANY, Type};
use crate::value::Patterns;

/// The type checker's results for each node of the syntax tree.
#[derive(Debug, Default)]
pub(crate) struct Checked {
    pub types: Vec<Type>,
    /// The candidate overloads of each call. There can be several if arguments are dynamic.
    overloads: Vec<Vec<&'static Overload>>,
    pub patterns: Patterns,
    /// The cost of compiling `patterns`.
    pub pattern_cost: usize,
}

impl std::fmt::Debug for Overload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.row.name)
    }
}

impl Checked {
    /// Returns the function of each candidate overload of a call.
    pub fn overload_functions(&self, id: Id) -> impl Iterator<Item = &'static Row> {
        self.overloads[id].iter().map(|overload| overload.row)
    }

    /// Returns the distinct candidate functions of a call.
    pub fn rows(&self, id: Id) -> Vec<&'static Row> {
        let mut rows: Vec<&'static Row> = self.overload_functions(id).collect();
        rows.dedup_by(|a, b| std::ptr::eq(*a, *b));
        rows
    }
}

/// Type-checks the tree, rewriting qualified names to single identifiers.
pub(crate) fn check(node: &mut Node, tree: &Tree, environment: &Environment) -> Result<Checked, Vec<Issue>> {
    let mut checker = Checker {
        tree,
        environment,
        inference: Inference::default(),
        types: vec![Type::Error; tree.len()],
        overloads: vec![Vec::new(); tree.len()],
        scopes: Vec::new(),
        issues: Vec::new(),
    };
    checker.check(node);
    if checker.inference.is_exhausted() {
        checker.issues = vec![Issue::new(0, "expression is too complex to infer its types")];
    }
    if !checker.issues.is_empty() {
        return Err(checker.issues);
    }
    let Checker { mut inference, types, overloads, .. } = checker;
    let types = types.iter().map(|of| inference.resolve(of, true)).collect();
    let mut checked = Checked { types, overloads, patterns: Patterns::new(), pattern_cost: 0 };
    let mut budget = environment.pattern_budget();
    checked.patterns = literals::check(node, tree, &checked, &mut budget)?;
    checked.pattern_cost = budget.spent();
    Ok(checked)
}

struct Checker<'e> {
    tree: &'e Tree,
    environment: &'e Environment,
    inference: Inference,
    types: Vec<Type>,
    overloads: Vec<Vec<&'static Overload>>,
    /// The comprehension variables in scope, innermost last.
    scopes: Vec<(String, Type)>,
    issues: Vec<Issue>,
}

impl Checker<'_> {
    fn fault(&mut self, id: Id, message: String) {
        self.issues.push(Issue::new(self.tree.at(id), message));
    }

    fn undeclared(&mut self, id: Id, name: &str) {
        self.fault(id, format!("undeclared reference to '{name}' (in container '')"));
    }

    fn mismatch(&mut self, id: Id, expected: &Type, found: &Type) {
        let (expected, found) =
            (self.inference.resolve(expected, false), self.inference.resolve(found, false));
        self.fault(id, format!("expected type '{expected}' but found '{found}'"));
    }

    fn type_of(&mut self, node: &Node) -> Type {
        self.types[node.id].clone()
    }

    fn lookup(&self, name: &str) -> Option<Type> {
        let local = self.scopes.iter().rev().find(|(local, _)| local == name).map(|(_, of)| of.clone());
        local.or_else(|| self.environment.type_of(name))
    }

    fn check(&mut self, node: &mut Node) {
        let of = match &mut node.kind {
            Kind::Literal(literal) => literal_type(literal),
            Kind::Ident(_) | Kind::Select { .. } => return self.check_name(node),
            Kind::Call(_) => return self.call(node),
            Kind::List { elements, optional } => self.list(elements, optional),
            Kind::Map(_) => self.map(node),
            Kind::Record { .. } => self.record(node),
            Kind::Fold(fold) => self.fold(fold),
        };
        self.types[node.id] = of;
    }

    /// Checks a variable, type name or field selection.
    fn check_name(&mut self, node: &mut Node) {
        if let Some(name) = qualified(node) {
            if let Some(of) = self.lookup(&name) {
                self.types[node.id] = of;
                node.kind = Kind::Ident(name);
                return;
            }
            if matches!(node.kind, Kind::Ident(_)) {
                return self.undeclared(node.id, &name);
            }
        }
        let id = node.id;
        if let Kind::Select { operand, field, present } = &mut node.kind {
            let of = self.field(id, operand, field);
            let of = if *present { Type::Bool } else { self.inference.resolve(&of, false) };
            self.types[id] = of;
        }
    }

    /// Returns the type of a field, which is optional if the operand is.
    fn field(&mut self, id: Id, operand: &mut Node, field: &str) -> Type {
        self.check(operand);
        let operand = self.type_of(operand);
        let operand = self.inference.resolve(&operand, false);
        let (target, optional) = match &operand {
            Type::Optional(inner) => (inner[0].clone(), true),
            other => (other.clone(), false),
        };
        let of = match &target {
            Type::Map(entry) => entry[1].clone(),
            Type::Object(object) => match object.field(field) {
                Some(schema) => schema.checked_type(),
                None => {
                    self.fault(id, format!("undefined field '{field}'"));
                    Type::Error
                }
            },
            Type::Dyn | Type::Named(ANY) | Type::Error => Type::Dyn,
            Type::Named(name) => self.record_field(name, field).unwrap_or_else(|| {
                self.fault(id, format!("undefined field '{field}'"));
                Type::Error
            }),
            Type::Variable(_) => {
                self.inference.assignable(&Type::Dyn, &target);
                Type::Dyn
            }
            other => {
                self.fault(id, format!("type '{other}' does not support field selection"));
                Type::Dyn
            }
        };
        if optional { Type::optional(of) } else { of }
    }

    fn list(&mut self, elements: &mut [Node], optional: &[usize]) -> Type {
        let mut of = None;
        for (at, element) in elements.iter_mut().enumerate() {
            self.check(element);
            let found = self.element_type(element, optional.binary_search(&at).is_ok());
            of = Some(self.common_type(of, found));
        }
        Type::list(of.unwrap_or_else(|| self.inference.variable()))
    }

    /// Returns the type of an element, unwrapping the optional for `?element`.
    fn element_type(&mut self, node: &Node, optional: bool) -> Type {
        let of = self.type_of(node);
        match &of {
            Type::Optional(inner) if optional => inner[0].clone(),
            Type::Dyn | Type::Named(ANY) | Type::Error => of,
            _ if optional => {
                self.mismatch(node.id, &Type::optional(of.clone()), &of);
                Type::Error
            }
            _ => of,
        }
    }

    /// Returns the more general of two types, or `dyn` if they are incompatible.
    fn common_type(&mut self, before: Option<Type>, of: Type) -> Type {
        let Some(before) = before else { return of };
        if !self.inference.assignable(&before, &of) {
            return Type::Dyn;
        }
        if is_as_general(&before, &of) { before } else { of }
    }

    fn map(&mut self, node: &mut Node) -> Type {
        let Kind::Map(entries) = &mut node.kind else { return Type::Error };
        let (mut keys, mut values) = (None, None);
        for entry in entries {
            self.check(&mut entry.key);
            let key = self.type_of(&entry.key);
            keys = Some(self.common_type(keys, key));
            self.check(&mut entry.value);
            let value = self.element_type(&entry.value, entry.optional);
            values = Some(self.common_type(values, value));
        }
        let keys = keys.unwrap_or_else(|| self.inference.variable());
        let values = values.unwrap_or_else(|| self.inference.variable());
        Type::map(keys, values)
    }

    /// Checks the `Object{..}` and `JSONPatch{..}` initializers used in mutations.
    fn record(&mut self, node: &mut Node) -> Type {
        let id = node.id;
        let Kind::Record { name, fields } = &mut node.kind else { return Type::Error };
        let name = name.trim_start_matches('.').to_owned();
        let Some(of) = self.environment.record(&name) else {
            self.undeclared(id, &name);
            return Type::Error;
        };
        for init in fields {
            self.check(&mut init.value);
            let found = self.element_type(&init.value, init.optional);
            match self.record_field(&name, &init.field) {
                None => self.issues.push(Issue::new(init.at, format!("undefined field '{}'", init.field))),
                Some(field) if !self.inference.assignable(&field, &found) => {
                    let message = format!(
                        "expected type of field '{}' is '{field}' but provided type is '{found}'",
                        init.field
                    );
                    self.issues.push(Issue::new(init.at, message));
                }
                Some(_) => {}
            }
        }
        of
    }

    fn record_field(&self, name: &str, field: &str) -> Option<Type> {
        match (name, field) {
            ("JSONPatch", "op" | "path" | "from") => Some(Type::String),
            ("JSONPatch", "value") => Some(Type::Dyn),
            _ if name == "Object" || name.starts_with("Object.") => Some(Type::Dyn),
            _ => None,
        }
    }

    fn fold(&mut self, fold: &mut Fold) -> Type {
        self.check(&mut fold.range);
        self.check(&mut fold.init);
        let range = self.type_of(&fold.range);
        let range = self.inference.resolve(&range, false);
        let accumulator = self.type_of(&fold.init);
        self.scopes.push((fold.accumulator.clone(), accumulator.clone()));
        let (first, second) = match &range {
            Type::List(of) if fold.second.is_some() => (Type::Int, of[0].clone()),
            Type::List(of) => (of[0].clone(), Type::Dyn),
            Type::Map(entry) => (entry[0].clone(), entry[1].clone()),
            Type::Dyn | Type::Error | Type::Variable(_) => {
                self.inference.assignable(&Type::Dyn, &range);
                (Type::Dyn, Type::Dyn)
            }
            other => {
                let what = "cannot be range of a comprehension (must be list, map, or dynamic)";
                self.fault(fold.range.id, format!("expression of type '{other}' {what}"));
                (Type::Error, Type::Error)
            }
        };
        let outer = self.scopes.len();
        self.scopes.push((fold.variable.clone(), first));
        self.scopes.extend(fold.second.clone().map(|name| (name, second)));
        self.check(&mut fold.condition);
        self.expect(&fold.condition, &Type::Bool);
        self.check(&mut fold.step);
        self.expect(&fold.step, &accumulator);
        self.scopes.truncate(outer);
        self.check(&mut fold.result);
        self.scopes.pop();
        let result = self.type_of(&fold.result);
        self.inference.resolve(&result, false)
    }

    fn expect(&mut self, node: &Node, expected: &Type) {
        let found = self.type_of(node);
        if !self.inference.assignable(expected, &found) {
            self.mismatch(node.id, expected, &found);
        }
    }
}

fn literal_type(literal: &Literal) -> Type {
    match literal {
        Literal::Null => Type::Null,
        Literal::Bool(_) => Type::Bool,
        Literal::Int(_) => Type::Int,
        Literal::Uint(_) => Type::Uint,
        Literal::Double(_) => Type::Double,
        Literal::String(_) => Type::String,
        Literal::Bytes(_) => Type::Bytes,
    }
}
