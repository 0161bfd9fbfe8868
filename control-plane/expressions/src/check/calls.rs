//! Overload resolution.
//!
//! Determines which overloads a function call can refer to.

use super::Checker;
use crate::library::{self, Overload};
use crate::syntax::{Call, Id, Kind, Literal, Node, qualified};
use crate::types::Type;

impl Checker<'_> {
    pub(super) fn call(&mut self, node: &mut Node) {
        let id = node.id;
        let Kind::Call(call) = &mut node.kind else { return };
        if call.function == "_?._" {
            return self.optional_field(id, call);
        }
        for arg in &mut call.args {
            self.check(arg);
        }
        self.qualify(call);
        if let Some(target) = &mut call.target {
            self.check(target);
        }
        let function = call.function.trim_start_matches('.').to_owned();
        let known = library::find(&function).filter(|_| self.environment.allows(&function));
        match known {
            Some(overloads) => self.resolve(id, call, overloads),
            None => self.undeclared(id, &function),
        }
    }

    /// Resolves `a.b.c()` to a function with that qualified name, if one exists. Otherwise it is the method
    /// `c` on `a.b`.
    fn qualify(&self, call: &mut Call) {
        let Some(prefix) = call.target.as_deref().and_then(qualified) else { return };
        let name = format!("{prefix}.{}", call.function);
        if library::find(&name).is_some() {
            call.function = name;
            call.target = None;
        }
    }

    fn optional_field(&mut self, id: Id, call: &mut Call) {
        let [operand, field] = &mut call.args[..] else { return };
        let Kind::Literal(Literal::String(name)) = &field.kind else { return };
        let name = name.clone();
        self.types[field.id] = Type::String;
        let of = self.field(id, operand, &name);
        let of = if matches!(of, Type::Optional(_)) { of } else { Type::optional(of) };
        self.types[id] = self.inference.resolve(&of, false);
        self.overloads[id] = library::find("_?._").into_iter().flatten().collect();
    }

    fn resolve(&mut self, id: Id, call: &Call, overloads: &'static [Overload]) {
        let nodes = call.target.as_deref().into_iter().chain(&call.args);
        let found: Vec<Type> = nodes.map(|node| self.types[node.id].clone()).collect();
        if matches!(call.function.as_str(), "_&&_" | "_||_") {
            return self.logic(id, call, overloads);
        }
        let member = call.target.is_some();
        let mut result: Option<Type> = None;
        for overload in overloads.iter().filter(|overload| overload.member == member) {
            let (arguments, evaluated) = self.inference.instantiate(&overload.arguments, &overload.result);
            if !self.inference.all_assignable(&found, &arguments) {
                continue;
            }
            self.overloads[id].push(overload);
            let evaluated = self.inference.resolve(&evaluated, false);
            result = Some(match result {
                None => evaluated,
                Some(before) if before == evaluated => before,
                Some(_) => Type::Dyn,
            });
        }
        match result {
            Some(result) => self.types[id] = result,
            None => self.no_overload(id, call, &found),
        }
    }

    fn logic(&mut self, id: Id, call: &Call, overloads: &'static [Overload]) {
        let mut of = Type::Bool;
        for arg in &call.args {
            let found = self.types[arg.id].clone();
            if !self.inference.assignable(&found, &Type::Bool) {
                self.mismatch(arg.id, &Type::Bool, &found);
                of = Type::Error;
            }
        }
        self.types[id] = of;
        self.overloads[id] = overloads.iter().collect();
    }

    fn no_overload(&mut self, id: Id, call: &Call, found: &[Type]) {
        let names: Vec<String> =
            found.iter().map(|of| self.inference.resolve(of, true).to_string()).collect();
        let signature = match (&names[..], call.target.is_some()) {
            ([target, rest @ ..], true) => format!("{target}.({})", rest.join(", ")),
            (all, _) => format!("({})", all.join(", ")),
        };
        self.fault(
            id,
            format!("found no matching overload for '{}' applied to '{signature}'", call.function),
        );
    }
}
