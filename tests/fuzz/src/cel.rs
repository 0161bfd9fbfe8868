//! CEL expressions, from the parser to the evaluator.

use expressions::{Bindings, Budget, Environment, Expression, Type};
use serde_json::json;

/// Checks that an expression that type-checks as a bool evaluates to a bool, that results and costs are
/// deterministic, and that adding parentheses does not change the result.
pub fn run(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let object = json!({"name": "web-1", "replicas": 3, "labels": {"a": "b"}, "ports": [80, 443]});
    let environment = Environment::new().variable("object", Type::Dyn).with_mutations().with_bind();
    let evaluate = |text: &str| {
        let expression = Expression::compile(text, &environment, &Type::Dyn).ok()?;
        let mut budget = Budget::new(Budget::OBJECT);
        let response = expression.evaluate(&Bindings::new().json("object", &object), &mut budget);
        if let (Type::Bool, Ok(value)) = (expression.result_type(), &response) {
            assert!(value.as_bool().is_some(), "checked as a bool, but answers {value:?}");
        }
        let response = response.and_then(|value| value.to_json());
        Some((response, budget.remaining()))
    };
    let Some(first) = evaluate(&text) else { return };
    assert_eq!(evaluate(&text).as_ref(), Some(&first));
    // The newline terminates a trailing comment. The extra nesting may exceed the depth limit.
    if let Some((response, _)) = evaluate(&format!("({text}\n)")) {
        assert_eq!(response.ok(), first.0.ok());
    }
}

/// Seeds that cover each kind of literal and macro, and each library.
pub fn seeds() -> Vec<Vec<u8>> {
    crate::texts(&[
        "1 + 2 * -3 % 4 < 0x7f ? 9223372036854775807 / 2 : int(1.5e3) - int(7u)",
        r#"size(b'\x00\377') + size("\u00e9\n") + size(r'\d') == 6"#,
        "object.ports.all(p, p > 0) && has(object.labels.a) || object.replicas in [1, 3]",
        "[1, 2, 3].map(x, x * 2).filter(x, x > 2).exists_one(x, x == 4)",
        "{'a': [1], 'b': [2]}.all(k, v, v[0] > 0 && k != '')",
        "object.?labels.?c.orValue('none')",
        "cel.bind(n, 'a-b-c', n.split('-', 2).join('+').substring(1, 4).replace('b', 'xx', 1))",
        "'abc'.charAt(1) + string('abcb'.lastIndexOf('b', 2)) + ' A '.trim().lowerAscii()",
        "'%s %d %.2f %x %e'.format(['a', 1, 2.5, 255, 1.0])",
        "'web-12'.matches('^[a-z]+-\\\\d{1,3}$') && 'a1b2'.findAll('[0-9]', 1) == ['1']",
        "(timestamp('2026-01-02T03:04:05.5Z') + duration('1h2m3.5s')).getHours('+01:30')",
        "quantity('1.5Gi').add(quantity('2e3')).isGreaterThan(quantity('100m'))",
        "cidr('10.0.0.0/8').containsIP(ip('10.1.2.3')) && ip('fd00::1').family() == 6",
        "url('https://a.example:8080/p%20q?k=v').getQuery()",
        "semver('1.2.3-rc.1+b').compareTo(semver('1.10.0'))",
        "sets.contains([1, 2], [1]) && [3, 1].min() + [1, 2].sum() == 4",
        "[JSONPatch{op: 'add', path: '/' + jsonpatch.escapeKey('a/b'), value: Object.spec{a: 1}}]",
    ])
}
