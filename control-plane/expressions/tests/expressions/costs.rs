//! Costs determine which rules a cluster accepts, so they must match upstream exactly.

use kontiki_expressions::{Bindings, Budget, Expression, Type};
use serde_json::{Value as Json, json};

use super::object;

fn schema() -> Json {
    json!({"type": "object", "properties": {
        "count": {"type": "integer"},
        "name": {"type": "string"},
        "short": {"type": "string", "maxLength": 10},
        "numbers": {"type": "array", "items": {"type": "integer"}},
        "names": {"type": "array", "maxItems": 10, "items": {"type": "string", "maxLength": 5}},
        "labels": {"type": "object", "additionalProperties": {"type": "string"}},
    }})
}

#[test]
fn estimates_follow_from_the_schema() {
    let environment = object(&schema());
    let cases = [
        // The variable read, the field selection and the comparison each cost one CEL cost unit.
        ("self.count > 1", 3),
        ("has(self.name)", 1),
        // A string without `maxLength` can be as large as a request (3 MiB), and comparing it costs 0.1 units
        // per byte.
        ("self.name == self.name", 314_577),
        ("self.short == self.short", 8),
        ("self.short.matches('^[a-z]+$')", 12),
        // 1,572,863 numbers fit into a request, and each is compared.
        ("1 in self.numbers", 1_572_865),
        ("self.numbers.all(n, n > 0)", 7_864_318),
        ("self.names.all(n, n.startsWith('a'))", 53),
        ("self.labels.all(k, k == 'a')", 1_572_863),
    ];
    for (text, expected) in cases {
        let expression = Expression::compile(text, &environment, &Type::Bool).unwrap();
        assert_eq!(expression.cost(), expected, "{text}");
    }
}

#[test]
fn runtime_costs_match_upstream() {
    let environment = object(&schema());
    let value = json!({"count": 3, "name": "abcdefghijkl", "numbers": [1, 2, 3], "names": ["a", "b"], "labels": {"a": "b"}});
    let cases = [
        ("self.count > 1", 3),
        ("self.count > 1 || self.count > 2", 3),
        ("self.name == 'abcdefghijkl'", 4),
        // Constant lists and lookups in them are free.
        ("self.count in [1, 2, 3]", 2),
        ("self.numbers.exists(n, n == 1)", 12),
        ("self.numbers.map(n, n + 1).size() == 3", 47),
        ("self.labels['a'] == 'b'", 4),
        ("has(self.labels.a) ? true : false", 2),
    ];
    for (text, expected) in cases {
        let expression = Expression::compile(text, &environment, &Type::Bool).unwrap();
        let mut budget = Budget::new(1_000);
        let result = expression.evaluate(&Bindings::new().json("self", &value), &mut budget).unwrap();
        assert_eq!(result.as_bool(), Some(true), "{text}");
        assert_eq!(1_000 - budget.remaining(), expected, "{text}");
    }
}
