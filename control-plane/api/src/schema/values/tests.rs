//! Checks that validation errors match upstream's messages.

use serde_json::{Value, json};

use super::{Validator, formats};

fn faults(schema: &Value, new: Value, old: Option<Value>) -> Vec<String> {
    let schema = json!({"type": "object", "properties": {"spec": schema}});
    let validator = Validator::new(&schema).expect("the schema compiles");
    let wrap = |spec: Value| json!({ "spec": spec });
    let causes = validator.validate(&wrap(new), old.map(wrap).as_ref());
    causes.into_iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect()
}

#[test]
fn error_messages_match_upstream() {
    let cases = [
        (
            json!({"type": "integer"}),
            json!("a"),
            r#"spec: Invalid value: "string": spec in body must be of type integer: "string""#,
        ),
        (
            json!({"type": "string"}),
            json!(null),
            r#"spec: Invalid value: "null": spec in body must be of type string: "null""#,
        ),
        (
            json!({"type": "string", "pattern": r"^[[]\d&&{x}\z"}),
            json!("b"),
            r#"spec: Invalid value: "b": spec in body should match '^[[]\d&&{x}\z'"#,
        ),
        (
            json!({"type": "string", "maxLength": 2}),
            json!("abc"),
            "spec: Too long: may not be more than 2 bytes",
        ),
        (
            json!({"type": "string", "enum": ["a", "b"]}),
            json!("c"),
            r#"spec: Unsupported value: "c": supported values: "a", "b""#,
        ),
        (
            json!({"type": "integer", "minimum": 1}),
            json!(0),
            "spec: Invalid value: 0: spec in body should be greater than or equal to 1",
        ),
        (
            json!({"type": "object", "additionalProperties": false}),
            json!({"a": 1}),
            r#"spec: Invalid value: "a": spec.a in body is a forbidden property"#,
        ),
        (json!({"type": "object", "required": ["a"]}), json!({}), "spec.a: Required value"),
        (
            json!({"additionalProperties": {"x-kubernetes-list-type": "set"}}),
            json!({"a": [1, 1]}),
            "spec[a][1]: Duplicate value: 1",
        ),
        (
            json!({"additionalProperties": {"x-kubernetes-embedded-resource": true}}),
            json!({"a": {"apiVersion": "v1"}}),
            "spec[a].kind: Required value",
        ),
        (
            json!({"type": "array", "items": {"type": "object", "properties": {"a": {"type": "boolean"}}}}),
            json!([{"a": 1}]),
            r#"spec[0].a: Invalid value: "integer": spec[0].a in body must be of type boolean: "integer""#,
        ),
        (
            json!({"type": "array", "maxItems": 1}),
            json!([1, 2]),
            "spec: Too many: 2: must have at most 1 item",
        ),
        (
            json!({"type": "string", "format": "ipv4"}),
            json!("x"),
            r#"spec: Invalid value: "x": spec in body must be of type ipv4: "x""#,
        ),
        (
            json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"]}),
            json!([{"k": 1, "v": 1}, {"k": 1}]),
            r#"spec[1]: Duplicate value: {"k":1}"#,
        ),
        (
            json!({"type": "object", "x-kubernetes-embedded-resource": true}),
            json!({"kind": "A"}),
            "spec.apiVersion: Required value",
        ),
    ];
    for (schema, value, expected) in cases {
        assert_eq!(faults(&schema, value, None), [expected], "{schema}");
    }
}

#[test]
fn alternatives_report_errors_of_the_closest_match() {
    let schema = json!({"type": "object", "oneOf": [{"required": ["a"]}, {"required": ["b"]}]});
    assert_eq!(faults(&schema, json!({"a": 1}), None), [""; 0]);
    assert_eq!(
        faults(&schema, json!({}), None),
        [
            r#"<nil>: Invalid value: "": "spec" must validate one and only one schema (oneOf). Found none valid"#,
            "spec.a: Required value"
        ]
    );
    assert_eq!(
        faults(&schema, json!({"a": 1, "b": 1}), None),
        [
            r#"<nil>: Invalid value: "": "spec" must validate one and only one schema (oneOf). Found 2 valid alternatives"#
        ]
    );
}

#[test]
fn unchanged_values_are_not_revalidated() {
    let schema = json!({"type": "object", "properties": {"a": {"type": "string", "maxLength": 1}, "b": {"type": "string", "maxLength": 1}}});
    let old = json!({"a": "long", "b": "x"});
    assert_eq!(faults(&schema, json!({"a": "long", "b": "y"}), Some(old.clone())), [""; 0]);
    assert_eq!(
        faults(&schema, json!({"a": "longer", "b": "y"}), Some(old)),
        ["spec.a: Too long: may not be more than 1 byte"]
    );
}

#[test]
fn a_changed_set_is_revalidated_as_a_whole() {
    let schema = json!({"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string", "maxLength": 1}});
    assert_eq!(faults(&schema, json!(["long"]), Some(json!(["long"]))), [""; 0]);
    assert_eq!(
        faults(&schema, json!(["long", "x"]), Some(json!(["long"]))),
        ["spec[0]: Too long: may not be more than 1 byte"]
    );
}

#[test]
fn numbers_and_nulls_fit_where_json_lets_them() {
    assert_eq!(faults(&json!({"type": "integer"}), json!(1.0), None), [""; 0]);
    assert_eq!(faults(&json!({"type": "number"}), json!(1), None), [""; 0]);
    assert_eq!(faults(&json!({"x-kubernetes-int-or-string": true}), json!("50%"), None), [""; 0]);
    assert_eq!(faults(&json!({"type": "string", "nullable": true}), json!(null), None), [""; 0]);
}

#[test]
fn string_formats_are_validated() {
    let cases = [
        ("date-time", "2026-01-02T03:04:05Z", "2026-01-02"),
        ("date", "2026-01-02", "2026-13-02"),
        ("duration", "1h30m", "soon"),
        ("duration", "2 days", "days"),
        ("uuid", "123e4567-e89b-12d3-a456-426614174000", "123e4567"),
        ("cidr", "10.0.0.0/8", "10.0.0.0/33"),
        ("ipv6", "::1", "1.2.3.4"),
        ("uri", "https://example.com/a", "example com"),
        ("hostname", "example.com", "a b"),
        ("email", "a@example.com", "example.com"),
        ("byte", "YQ==", "%"),
        ("mac", "00:00:5e:00:53:01", "00:00"),
        ("isbn", "978-0321751041", "978-0321751042"),
        ("rgbcolor", "rgb(1,2,255)", "rgb(1,2,256)"),
        ("hexcolor", "#fff", "#ff"),
        ("ssn", "123-45-6789", "1"),
        ("k8s-short-name", "a-b", "A"),
        ("uri", "https://example.com/a b?c=%", "https://example.com/%zz"),
        ("uri", "https://a:b@[::1]:8", "https://example.com:port"),
        ("uri", "mailto:a@example.com", "https://a b"),
        ("ipv4", "010.0.0.1", "+10.0.0.1"),
        ("ipv4", "::ffff:10.0.0.1", "::1"),
        ("cidr", "010.0.0.0/8", "10.0.0/8"),
        ("byte", "YR==", ""),
        ("mac", "0200.5e10.0000.0001", "00:00-5e:00:53:01"),
        ("mac", "00005e005301", "00005e00530"),
        ("email", "A <\"a b\"@example.com>", "a@b@example.com"),
        ("creditcard", "4111 1111 1111 1111", "4111 1111 1111 1112"),
        ("date-time", "2026-01-02t03:04:05.6+01:00", "20260102T03:04:05Z"),
        ("uuid", "123e4567e89b12d3a456426614174000", "123-e4567e89b12d3a456426614174000"),
        ("isbn", "0-8044-2957-X", "ISBN 0321751043"),
        ("rgbcolor", "rgb(0, 0, 0)", "rgb(01,0,0)"),
        ("ssn", "123 45 6789", "123456789"),
    ];
    for (format, right, wrong) in cases {
        assert!(formats::matches(format, right), "{format}: {right}");
        assert!(!formats::matches(format, wrong), "{format}: {wrong}");
    }
    assert!(!formats::matches("hostname", &format!("a-{}", "a".repeat(62))));
    assert!(formats::matches("of my own", "anything"));
}

#[test]
fn errors_do_not_repeat_a_long_key() {
    let schema = json!({"type": "object", "additionalProperties": {"type": "string"}});
    let found = faults(&schema, json!({"€".repeat(10_000): 1}), None);
    assert!(found[0].len() < 2_000);
}

#[test]
fn a_reordered_keyed_list_is_unchanged() {
    let list = json!({"type": "array", "maxItems": 1, "x-kubernetes-list-type": "map",
        "x-kubernetes-list-map-keys": ["id"], "items": {"type": "object"}});
    let schema = json!({"type": "object", "minProperties": 2, "properties": {"all": list}});
    let with = |first: u8, second: u8| json!({"all": [{"id": first}, {"id": second}]});
    assert_eq!(faults(&schema, with(2, 1), Some(with(1, 2))), [""; 0]);
    assert_eq!(faults(&schema, with(3, 1), Some(with(1, 2))).len(), 2);
}

#[test]
fn a_rule_for_the_api_version_is_not_ratcheted() {
    let schema =
        json!({"type": "object", "properties": {"apiVersion": {"type": "string", "enum": ["a/v1"]}}});
    let object = json!({"apiVersion": "a/v2"});
    assert_eq!(Validator::new(&schema).unwrap().validate(&object, Some(&object)).len(), 1);
}

#[test]
fn numbers_must_fit_their_type_and_multiples_tolerate_rounding() {
    for (schema, value, is_valid) in [
        (json!({"type": "number", "multipleOf": 0.1}), json!(0.3), true),
        (json!({"type": "number", "multipleOf": 0.1}), json!(0.35), false),
        (json!({"type": "integer", "multipleOf": 2}), json!(i64::MAX), false),
        (json!({"type": "integer"}), json!(u64::MAX), false),
        (json!({"type": "integer"}), json!(1e30), false),
        (json!({"type": "number", "format": "float"}), json!(1e39), false),
        (json!({"type": "number", "format": "int32"}), json!(1e10), true),
    ] {
        assert_eq!(faults(&schema, value.clone(), None).is_empty(), is_valid, "{schema}: {value}");
    }
}

#[test]
fn messages_about_a_status_update_are_relative_to_the_status() {
    let status = json!({"type": "object", "properties": {"n": {"type": "integer", "maximum": 1}}});
    let validator = Validator::new(&json!({"type": "object", "properties": {"status": status}})).unwrap();
    let cause = &validator.validate_status(&json!({"status": {"n": 2}}), None)[0];
    assert_eq!(cause.field, "status.n");
    assert_eq!(cause.message, "Invalid value: 2: n in body should be less than or equal to 1");
}

#[test]
fn a_negative_maximum_rejects_every_value() {
    for (keyword, value) in [("maxLength", json!("")), ("maxItems", json!([])), ("maxProperties", json!({}))]
    {
        assert_eq!(faults(&json!({keyword: -1}), value, None).len(), 1, "{keyword}");
    }
}
