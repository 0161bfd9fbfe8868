//! Expressions as their users write them: what they answer, what they are refused for, and what they cost.

mod costs;
mod hostile;
mod language;
mod library;
mod policies;
mod rules;
mod specification;

use kontiki_expressions::{Bindings, Budget, Environment, Expression, Type};
use serde_json::Value as Json;

/// The answer as JSON text, or the fault.
fn answer(text: &str, environment: &Environment, bindings: &Bindings<'_>) -> String {
    let expression = match Expression::compile(text, environment, &Type::Dyn) {
        Ok(expression) => expression,
        Err(error) => return error.to_string(),
    };
    let mut budget = Budget::new(Budget::OBJECT);
    let answer = expression.evaluate(bindings, &mut budget).and_then(|value| value.to_json());
    answer.map_or_else(|error| format!("error: {error}"), |json| json.to_string())
}

/// Each expression with its answer as JSON, or with the beginning of its fault.
fn table(cases: &[(&str, &str)]) {
    for (text, expected) in cases {
        let found = answer(text, &Environment::new(), &Bindings::new());
        let same =
            if expected.starts_with("error: ") { found.starts_with(expected) } else { found == *expected };
        assert!(same, "{text}\n  expected {expected}\n  found    {found}");
    }
}

/// Each expression, which must be refused with a fault that has these words.
fn refused(environment: &Environment, cases: &[(&str, &str)]) {
    for (text, expected) in cases {
        let fault = Expression::compile(text, environment, &Type::Dyn).err().map(|error| error.to_string());
        assert!(fault.as_ref().is_some_and(|fault| fault.contains(expected)), "{text}\n  found {fault:?}");
    }
}

/// `self` with a schema.
fn object(schema: &Json) -> Environment {
    Environment::new()
        .variable("self", Type::of_schema(schema, false).expect("expressions can see the value"))
}
