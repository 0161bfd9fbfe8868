//! Adversarial expressions. The tests run on 2 MiB stacks.

use std::time::{Duration, Instant};

use kontiki_expressions::{Bindings, Budget, Environment, Expression, Type};
use serde_json::json;

/// Compiles and evaluates an expression, which must finish promptly without overflowing the stack.
fn survive(name: &str, text: &str) -> String {
    let long = json!({"list": vec!["abcdefghij"; 20_000], "text": "a".repeat(200_000)});
    let environment = Environment::new().variable("self", Type::Dyn).with_bind();
    let started = Instant::now();
    let outcome = match Expression::compile(text, &environment, &Type::Dyn) {
        Err(error) => error.to_string(),
        Ok(expression) => {
            let mut budget = Budget::new(Budget::OBJECT);
            let bindings = Bindings::new().json("self", &long);
            let result = expression.evaluate(&bindings, &mut budget);
            result.map_or_else(
                |error| error.to_string(),
                |value| format!("a {}", if value.as_bool().is_some() { "bool" } else { "value" }),
            )
        }
    };
    // The deadline is generous because debug builds on busy machines are slow. Without the evaluation limits,
    // these expressions would take hours.
    assert!(started.elapsed() < Duration::from_secs(60), "{name} took {:?}", started.elapsed());
    outcome
}

fn nest(open: &str, middle: &str, close: &str, depth: usize) -> String {
    format!("{}{middle}{}", open.repeat(depth), close.repeat(depth))
}

const LIMIT: &str = "operation cancelled: actual cost limit exceeded";

#[test]
fn deep_nesting_is_refused() {
    let cases = [
        ("parentheses", nest("(", "1", ")", 30_000)),
        ("lists", nest("[", "1", "]", 30_000)),
        ("maps", nest("{1:", "1", "}", 20_000)),
        ("calls", nest("size(", "''", ")", 10_000)),
        ("fields", format!("self{}", ".a".repeat(40_000))),
        ("sums", format!("1{}", "+1".repeat(40_000))),
        ("choices", format!("{}1", "true?1:".repeat(10_000))),
        ("macros", nest("[1].all(x,", "true", ")", 5_000)),
        ("indices", nest("self[", "1", "]", 10_000)),
    ];
    for (name, text) in cases {
        let outcome = survive(name, &text);
        assert!(outcome.contains("expression recursion limit exceeded: 250"), "{name}: {outcome:.200}");
    }
}

#[test]
fn maximum_nesting_fits_the_stack() {
    let cases = [
        ("parentheses", nest("(", "1", ")", 249)),
        ("lists", nest("[", "1", "]", 248)),
        ("calls", nest("string(dyn(", "self.text", "))", 120)),
        ("macros", nest("[1].all(x,", "true", ")", 80)),
        ("maps of maps", nest("[1].map(x, {'a': ", "x", "})", 60)),
        ("choices", nest("(self.text == 'a' ? 1 : ", "1", ")", 120)),
        ("optionals", nest("optional.of(", "1", ")", 240)),
        ("negations", format!("{}true", "!".repeat(90_000))),
        ("long logic", format!("true{}", "&&true".repeat(16_000))),
    ];
    for (name, text) in cases {
        let outcome = survive(name, &text);
        assert!(outcome.starts_with("a "), "{name}: {outcome:.300}");
    }
}

#[test]
fn types_and_values_do_not_grow_without_bound() {
    // Each level doubles the type's size, or nests it deeper than the source expression.
    let doubled = nest("cel.bind(x, {'a': x, 'b': x}, ", "x", ")", 100);
    let (deep, inner) = (nest("[", "1", "]", 100), nest("[", "x", "]", 100));
    let nested = nest(&format!("cel.bind(x, {inner}, "), "x == x", ")", 100);
    let inferred = format!("{}a0 == [a1] && a1 == [a2]{}", "[].all(a0, [].all(a1, [].all(a2, ", ")))");
    for (name, text) in [
        ("doubled", format!("cel.bind(x, 1, {doubled})")),
        ("nested", format!("cel.bind(x, {deep}, {nested})")),
        ("inferred", inferred),
        ("copied", format!("optional.of(1){}", ".optMap(x, x)".repeat(60))),
    ] {
        survive(name, &text);
    }
}

#[test]
fn loops_and_growing_strings_stop_at_the_limit() {
    let optional = format!(
        "cel.bind(a, optional.none(), lists.range(1000).all(x, [{}].size() == 0))",
        "?a,".repeat(30_000)
    );
    let cases = [
        ("loops that cost nothing", "self.list.all(a, self.list.filter(b, false).size() == 0)"),
        ("optional elements", &optional),
        ("nested loops", "self.list.all(a, self.list.all(b, self.list.all(c, a + b + c != '')))"),
        (
            "growing text",
            "lists.range(1000).map(x, self.text + self.text + self.text + self.text).join().size() > 0",
        ),
        ("long range", "lists.range(9223372036854775807).size() > 0"),
        ("replaced text", "self.text.replace('', self.text).size() > 0"),
        ("padded number", "'%.999999999f'.format([1.0]).size() > 0"),
        (
            "computed patterns",
            "self.list.map(x, x).all(x, ['a', 'b'].all(y, lists.range(100000).all(i, !x.matches('\\\\w{200}' + string(i)))))",
        ),
        ("compared lists", "lists.range(80000).all(x, [self.list] == [self.list.map(y, y)])"),
    ];
    for (name, text) in cases {
        assert_eq!(survive(name, text), LIMIT, "{name}");
    }
}

#[test]
fn many_patterns_are_refused() {
    let text: Vec<String> = (0..1000).map(|at| format!("'a'.matches('\\\\w{{100}}{at}')")).collect();
    assert!(
        survive("patterns", &text.join(" || ")).contains("expression has more than 64 regular expressions")
    );
}

#[test]
fn repeated_reads_of_a_large_field_are_charged() {
    let schema = json!({"type": "object", "properties": {
        "blob": {"type": "string", "format": "byte"}, "wrong": {"type": "string", "format": "date-time"},
        "items": {"type": "array", "items": {"type": "integer"}}}});
    let environment = super::object(&schema);
    let object =
        json!({"blob": "YWFh".repeat(500_000), "wrong": "x".repeat(1_000_000), "items": vec![1; 20_000]});
    let started = Instant::now();
    for (text, expected) in [
        ("self.items.all(i, size(self.blob) > 0)", LIMIT),
        ("self.items.exists(i, self.wrong == timestamp('2026-01-01T00:00:00Z'))", "too long for a time"),
    ] {
        let expression = Expression::compile(text, &environment, &Type::Bool).unwrap();
        let bindings = Bindings::new().json("self", &object);
        let error = expression.evaluate(&bindings, &mut Budget::new(Budget::OBJECT)).unwrap_err();
        assert!(error.to_string().contains(expected), "{text}: {error}");
    }
    assert!(started.elapsed() < Duration::from_secs(60), "{:?}", started.elapsed());
}
