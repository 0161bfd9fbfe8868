//! End-to-end tests of expression results, compile errors and costs.

mod costs;
mod hostile;
mod language;
mod library;
mod policies;
mod rules;

mod nightly {
    mod upstream;
}

use kontiki_expressions::{Bindings, Budget, Environment, Expression, Type};
use serde_json::Value as Json;

/// Evaluates an expression and returns its result as JSON, or the error message.
fn evaluate(text: &str, environment: &Environment, bindings: &Bindings<'_>) -> String {
    let expression = match Expression::compile(text, environment, &Type::Dyn) {
        Ok(expression) => expression,
        Err(error) => return error.to_string(),
    };
    let mut budget = Budget::new(Budget::OBJECT);
    let result = expression.evaluate(bindings, &mut budget).and_then(|value| value.to_json());
    result.map_or_else(|error| format!("error: {error}"), |json| json.to_string())
}

/// Asserts that each expression yields the expected JSON or error prefix.
fn table(cases: &[(&str, &str)]) {
    for (text, expected) in cases {
        let found = evaluate(text, &Environment::new(), &Bindings::new());
        let same =
            if expected.starts_with("error: ") { found.starts_with(expected) } else { found == *expected };
        assert!(same, "{text}\n  expected {expected}\n  found    {found}");
    }
}

/// Asserts that each expression fails to compile with an error that contains the expected text.
fn refused(environment: &Environment, cases: &[(&str, &str)]) {
    for (text, expected) in cases {
        let fault = Expression::compile(text, environment, &Type::Dyn).err().map(|error| error.to_string());
        assert!(fault.as_ref().is_some_and(|fault| fault.contains(expected)), "{text}\n  found {fault:?}");
    }
}

/// Returns an environment that declares `self` with this schema.
fn object(schema: &Json) -> Environment {
    Environment::new()
        .variable("self", Type::of_schema(schema, false).expect("expressions can see the value"))
}
