use kontiki_expressions::{Bindings, Environment};
use serde_json::json;

use super::{evaluate, object, refused, table};

#[test]
fn operators_follow_their_precedence() {
    table(&[
        ("1 + 2 * 3 - 8 / 4", "5"),
        ("(1 + 2) * 3 % 5", "4"),
        ("-(3 - 5) == 2 && !(1 > 2)", "true"),
        ("false || true && false", "false"),
        ("1 < 2 ? 'less' : 'more'", "\"less\""),
        ("false ? 1 : true ? 2 : 3", "2"),
        ("'a' + 'b' == 'ab'", "true"),
        ("[1] + [2, 3]", "[1,2,3]"),
        ("b'a' + b'b' == b'ab'", "true"),
        ("2 in [1, 2] && !('c' in {'a': 1})", "true"),
        ("{'a': [{'b': 1}, {'b': 2}]}.a[1].b", "2"),
    ]);
}

#[test]
fn arithmetic_fails_instead_of_wrapping() {
    table(&[
        ("9223372036854775807 + 1", "error: integer overflow"),
        ("-9223372036854775808 - 1", "error: integer overflow"),
        ("-(-9223372036854775808)", "error: integer overflow"),
        ("1u - 2u", "error: unsigned integer overflow"),
        ("5 / 0", "error: division by zero"),
        ("5 % 0", "error: modulus by zero"),
        ("1.0 / 0.0 > 1e300", "true"),
    ]);
}

#[test]
fn numbers_are_compared_across_types() {
    table(&[
        ("1 < 1.5 && 2u > 1 && 3.0 >= 3u", "true"),
        ("dyn(1) == 1.0 && dyn(1u) == 1", "true"),
        ("-1 < 18446744073709551615u", "true"),
        ("{1: 'a'}[dyn(1.0)]", "\"a\""),
        ("dyn('1') == 1", "false"),
    ]);
}

#[test]
fn logic_ignores_failures_that_do_not_matter() {
    table(&[
        ("1 / 0 == 1 || true", "true"),
        ("1 / 0 == 1 && false", "false"),
        ("1 / 0 == 1 || false", "error: division by zero"),
        ("[1, 0].exists(x, 1 / x == 1)", "true"),
        ("[0, 1].exists(x, 1 / x == 1)", "true"),
        ("[0, 2].all(x, 1 / x == 1)", "false"),
        ("[0, 1].all(x, 1 / x == 1)", "error: division by zero"),
        ("[0, 1].exists_one(x, 1 / x == 1)", "error: division by zero"),
    ]);
}

#[test]
fn macros_walk_over_lists_and_maps() {
    table(&[
        ("[1, 2, 3].map(x, x * x)", "[1,4,9]"),
        ("[1, 2, 3].map(x, x > 1, x * x)", "[4,9]"),
        ("[1, 2, 3].filter(x, x % 2 == 1)", "[1,3]"),
        ("{'a': 1, 'b': 2}.filter(k, k > 'a')", "[\"b\"]"),
        ("[1, 2, 2].exists_one(x, x == 1)", "true"),
        ("[1, 2, 2].existsOne(x, x == 2)", "false"),
        ("[[1, 2], [3]].map(x, x.map(x, x + 1))", "[[2,3],[4]]"),
        ("has({'a': 1}.a) && !has({'a': 1}.b)", "true"),
        ("[5, 6].all(i, x, x == i + 5)", "true"),
        ("{'a': 1}.exists(k, v, k == 'a' && v == 1)", "true"),
        ("[1, 2].transformList(i, x, i > 0, x * 10)", "[20]"),
        ("{'a': 1, 'b': 2}.transformMap(k, v, v + 1)", "{\"a\":2,\"b\":3}"),
        ("{'a': 'x'}.transformMapEntry(k, v, {v: k})", "{\"x\":\"a\"}"),
        ("[1, 1].transformMapEntry(i, v, {v: i})", "error: insert failed: key 1 already exists"),
        ("[3, 1, 2].sortBy(x, -x)", "[3,2,1]"),
    ]);
}

#[test]
fn optional_values_may_be_absent() {
    table(&[
        ("{'a': {'b': 1}}.?a.?b.orValue(0)", "1"),
        ("{'a': {'b': 1}}.?x.b.orValue(0)", "0"),
        ("[1, 2][?5].hasValue()", "false"),
        ("optional.none().or(optional.of(3)).value()", "3"),
        ("optional.of(2).optMap(x, x * 2).value()", "4"),
        ("optional.of({'a': 1}).optFlatMap(x, x.?b).hasValue()", "false"),
        ("optional.ofNonZeroValue('').hasValue()", "false"),
        ("[?optional.none(), ?optional.of(1)]", "[1]"),
        ("{?'a': optional.none(), 'b': 2}", "{\"b\":2}"),
        ("optional.none().value()", "error: optional.none() dereference"),
        ("[1, 2].last().value() + [1].first().value()", "3"),
    ]);
}

#[test]
fn times_are_computed_exactly() {
    table(&[
        ("timestamp('2024-02-28T23:00:00Z') + duration('2h')", "\"2024-02-29T01:00:00Z\""),
        ("timestamp('2024-03-01T00:00:00Z') - timestamp('2024-02-28T00:00:00Z') == duration('48h')", "true"),
        ("timestamp('2024-02-28T23:30:00Z').getHours('+01:00')", "0"),
        ("timestamp('2024-07-14T10:30:45.123Z').getMonth()", "6"),
        ("timestamp('2024-07-14T10:30:45.123Z').getDayOfWeek()", "0"),
        ("duration('90m').getHours()", "1"),
        ("string(duration('1h30m'))", "\"5400s\""),
        ("int(timestamp('1970-01-01T00:01:00Z'))", "60"),
        ("timestamp('9999-12-31T23:59:59Z') + duration('1s')", "error: timestamp overflow"),
    ]);
}

#[test]
fn values_are_converted() {
    table(&[
        ("int('12') + int(3.9) + int(4u)", "19"),
        ("double('1.5') + double(1)", "2.5"),
        ("string(1.5) + string(true) + string(b'x')", "\"1.5truex\""),
        ("type(1) == int && type([]) == list && type(type(1)) == type", "true"),
        ("type(null) == null_type && type(duration('1s')) == google.protobuf.Duration", "true"),
        ("[1].map(x, int('a' + string(x)))", "error: type conversion error from 'string' to 'int'"),
    ]);
}

#[test]
fn a_type_error_reports_its_location() {
    let environment = object(&json!({"type": "object", "properties": {
        "count": {"type": "integer"}, "name": {"type": "string"},
        "spec": {"type": "object", "properties": {"a": {"type": "string"}}},
        "other": {"type": "object", "properties": {"a": {"type": "string"}}},
    }}));
    let fault = evaluate("self.count == 'a'", &environment, &Bindings::new());
    let expected = "compilation failed: ERROR: <input>:1:12: found no matching overload for '_==_' applied to \
                    '(int, string)'\n | self.count == 'a'\n | ...........^";
    assert_eq!(fault, expected);
    refused(
        &environment,
        &[
            ("self.missing", "undefined field 'missing'"),
            ("self.count.x", "type 'int' does not support field selection"),
            ("other", "undeclared reference to 'other' (in container '')"),
            ("self.name.all(c, true)", "expression of type 'string' cannot be range of a comprehension"),
            ("self.count && true", "expected type 'bool' but found 'int'"),
            ("self.name.size(1)", "found no matching overload for 'size' applied to 'string.(int)'"),
            ("self.spec == self.other", "found no matching overload for '_==_'"),
            ("[1, 'a']", "expected type 'int' but found 'string'"),
            ("self.name.nothing()", "undeclared reference to 'nothing'"),
            ("self.name.matches('(')", "invalid matches argument"),
            ("duration('1 day')", "invalid duration argument"),
            ("'%d'.format(['a'])", "decimal clause can only be used on integers, was given string"),
            ("int('a') == 1", "program instantiation failed: type conversion error from 'string' to 'int'"),
            ("cel.bind(a, 1, a)", "undeclared reference to 'cel'"),
            ("Object{}", "undeclared reference to 'Object'"),
        ],
    );
}

#[test]
fn some_environments_have_more_macros() {
    let environment = Environment::new().with_bind();
    assert_eq!(evaluate("cel.bind(a, [1, 2], a + a)", &environment, &Bindings::new()), "[1,2,1,2]");
}
