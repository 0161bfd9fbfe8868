//! Type inference by unification. For example, `[] + [1]` resolves the element type of `[]` to `int`.

use crate::limits::{INFERENCE_STEPS_MAX, TYPE_DEPTH_MAX};
use crate::types::{ANY, Type};

/// The first ID for inference variables. Lower IDs are the type parameters of signatures.
const FIRST: u32 = 26;

/// The current bindings of type variables.
#[derive(Debug, Default)]
pub(super) struct Inference {
    bindings: Vec<Option<Type>>,
    /// An undo log for the current assignability check.
    changes: Vec<(usize, Option<Type>)>,
    steps: u32,
}

impl Inference {
    /// Whether inference exceeded its step limit.
    pub fn is_exhausted(&self) -> bool {
        self.steps > INFERENCE_STEPS_MAX
    }

    pub fn variable(&mut self) -> Type {
        self.bindings.push(None);
        Type::Variable(FIRST + u32::try_from(self.bindings.len() - 1).expect("an expression has few nodes"))
    }

    /// Copies a signature with fresh type variables.
    pub fn instantiate(&mut self, arguments: &[Type], result: &Type) -> (Vec<Type>, Type) {
        let mut fresh: Vec<(u32, Type)> = Vec::new();
        let arguments = arguments.iter().map(|of| self.renamed(of, &mut fresh)).collect();
        (arguments, self.renamed(result, &mut fresh))
    }

    fn renamed(&mut self, of: &Type, fresh: &mut Vec<(u32, Type)>) -> Type {
        if let Type::Variable(name) = of {
            if let Some((_, variable)) = fresh.iter().find(|(known, _)| known == name) {
                return variable.clone();
            }
            let variable = self.variable();
            fresh.push((*name, variable.clone()));
            return variable;
        }
        if of.parameters().is_empty() {
            return of.clone();
        }
        let parameters = of.parameters().iter().map(|of| self.renamed(of, fresh)).collect();
        of.with_parameters(parameters)
    }

    fn binding(&self, of: &Type) -> Option<&Type> {
        let Type::Variable(name) = of else { return None };
        self.bindings.get((name - FIRST) as usize)?.as_ref()
    }

    fn bind(&mut self, variable: &Type, to: Type) {
        if let Type::Variable(name) = variable {
            let at = (name - FIRST) as usize;
            self.changes.push((at, self.bindings[at].replace(to)));
        }
    }

    /// Counts one type inference step. Returns false if the step limit or the depth limit is exceeded.
    fn step(&mut self, depth: u16) -> bool {
        self.steps = self.steps.saturating_add(1);
        depth <= TYPE_DEPTH_MAX && !self.is_exhausted()
    }

    /// Substitutes all bound variables in a type. If `closed` is set, unbound ones become `dyn`.
    pub fn resolve(&mut self, of: &Type, closed: bool) -> Type {
        self.resolve_at(of, closed, 0)
    }

    fn resolve_at(&mut self, of: &Type, closed: bool, depth: u16) -> Type {
        if !self.step(depth) {
            return Type::Dyn;
        }
        if let Some(known) = self.binding(of) {
            let known = known.clone();
            return self.resolve_at(&known, closed, depth + 1);
        }
        match of {
            Type::Variable(_) if closed => Type::Dyn,
            _ if of.parameters().is_empty() => of.clone(),
            _ => {
                let resolve = |of| self.resolve_at(of, closed, depth + 1);
                let parameters = of.parameters().iter().map(resolve).collect();
                of.with_parameters(parameters)
            }
        }
    }

    /// Whether the types are assignable. On success, keeps the resulting variable bindings.
    pub fn assignable(&mut self, a: &Type, b: &Type) -> bool {
        self.all_assignable(std::slice::from_ref(a), std::slice::from_ref(b))
    }

    pub fn all_assignable(&mut self, a: &[Type], b: &[Type]) -> bool {
        self.changes.clear();
        let holds = self.lists(a, b, 0);
        if !holds {
            while let Some((at, before)) = self.changes.pop() {
                self.bindings[at] = before;
            }
        }
        holds
    }

    fn lists(&mut self, a: &[Type], b: &[Type], depth: u16) -> bool {
        a.len() == b.len() && a.iter().zip(b).all(|(a, b)| self.holds(a, b, depth))
    }

    fn holds(&mut self, a: &Type, b: &Type, depth: u16) -> bool {
        if !self.step(depth) {
            return true;
        }
        if let Type::Variable(_) = b {
            let (valid, known) = self.substitute(a, b, depth);
            if valid || known {
                return valid;
            }
        }
        if let Type::Variable(_) = a {
            return self.substitute(b, a, depth).0;
        }
        match (a, b) {
            (Type::Dyn | Type::Named(ANY) | Type::Error, _)
            | (_, Type::Dyn | Type::Named(ANY) | Type::Error)
            | (Type::Type(_), Type::Type(_)) => true,
            (Type::Null, other) | (other, Type::Null) => is_nullable(other),
            (Type::List(a), Type::List(b))
            | (Type::Map(a), Type::Map(b))
            | (Type::Optional(a), Type::Optional(b)) => self.lists(a, b, depth + 1),
            _ => a == b,
        }
    }

    /// Unifies `variable` with `of`. Returns whether that succeeded, and whether the variable was already
    /// bound.
    fn substitute(&mut self, of: &Type, variable: &Type, depth: u16) -> (bool, bool) {
        if of == variable {
            return (true, true);
        }
        if let Some(known) = self.binding(variable).cloned() {
            if *of == known {
                return (true, true);
            }
            if !self.holds(of, &known, depth + 1) {
                return (false, true);
            }
            let general = if is_as_general(of, &known) { of.clone() } else { known };
            if !self.occurs(variable, &general, depth) {
                self.bind(variable, general);
            }
            return (true, true);
        }
        if self.occurs(variable, of, depth) {
            return (false, false);
        }
        self.bind(variable, of.clone());
        (true, false)
    }

    /// The occurs check: whether a type contains the variable, which then cannot be bound to it.
    fn occurs(&mut self, variable: &Type, within: &Type, depth: u16) -> bool {
        if !self.step(depth) || variable == within {
            return true;
        }
        if let Some(known) = self.binding(within).cloned() {
            return self.occurs(variable, &known, depth + 1);
        }
        within.parameters().iter().any(|of| self.occurs(variable, of, depth + 1))
    }
}

fn is_nullable(of: &Type) -> bool {
    matches!(
        of,
        Type::Null | Type::Object(_) | Type::Named(_) | Type::Optional(_) | Type::Duration | Type::Timestamp
    )
}

/// Whether `a` is at least as general as `b`.
pub(super) fn is_as_general(a: &Type, b: &Type) -> bool {
    match (a, b) {
        (Type::Dyn | Type::Named(ANY) | Type::Variable(_), _) | (Type::Type(_), Type::Type(_)) => true,
        (_, Type::Dyn | Type::Named(ANY) | Type::Variable(_)) => false,
        (Type::List(a), Type::List(b))
        | (Type::Map(a), Type::Map(b))
        | (Type::Optional(a), Type::Optional(b)) => a.iter().zip(&**b).all(|(a, b)| is_as_general(a, b)),
        _ => a == b,
    }
}
