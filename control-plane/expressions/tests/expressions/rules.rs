//! Custom resource validation rules.

use kontiki_expressions::Budget;
use kontiki_expressions::rules::{Outcome, Rules};
use serde_json::{Value as Json, json};

fn compiled(schema: &Json) -> Rules {
    Rules::compile(schema).unwrap_or_else(|faults| panic!("{faults:#?}"))
}

fn check(schema: &Json, new: &Json, old: Option<&Json>) -> Outcome {
    compiled(schema).check(new, old, &mut Budget::new(Budget::OBJECT))
}

/// Returns each validation error as `path: message`.
fn causes(schema: &Json, new: &Json, old: Option<&Json>) -> Vec<String> {
    check(schema, new, old).causes.iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect()
}

fn faults(schema: &Json) -> Vec<String> {
    let faults = Rules::compile(schema).err().unwrap_or_default();
    faults.iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect()
}

/// A resource whose `spec` has this schema.
fn resource(spec: Json) -> Json {
    json!({"type": "object", "properties": {"spec": spec}})
}

#[test]
fn a_failed_rule_reports_its_path_and_message() {
    let schema = json!({
        "type": "object",
        "x-kubernetes-validations": [{"rule": "self.metadata.name != 'root'", "message": "no root"}],
        "properties": {"spec": {
            "type": "object",
            "properties": {"min": {"type": "integer"}, "max": {"type": "integer"}, "name": {
                "type": "string", "maxLength": 20, "x-kubernetes-validations": [{"rule": "self.startsWith('a')"}],
            }},
            "x-kubernetes-validations": [
                {"rule": "self.min <= self.max", "messageExpression": "'min is %d, max is %d'.format([self.min, self.max])"},
                {"rule": "self.max < 100", "message": "too many", "reason": "FieldValueForbidden", "fieldPath": ".max"},
                {"rule": "self.max / self.min > 0"},
            ],
        }},
    });
    let good = json!({"metadata": {"name": "a"}, "spec": {"min": 1, "max": 2, "name": "ab"}});
    assert_eq!(causes(&schema, &good, None), Vec::<String>::new());
    let bad = json!({"metadata": {"name": "root"}, "spec": {"min": 200, "max": 100, "name": "b"}});
    assert_eq!(
        causes(&schema, &bad, None),
        [
            "<nil>: Invalid value: no root",
            "spec: Invalid value: min is 200, max is 100",
            "spec.max: Forbidden: too many",
            "spec: Invalid value: failed rule: self.max / self.min > 0",
            "spec.name: Invalid value: \"b\": failed rule: self.startsWith('a')",
        ]
    );
    let failing = json!({"metadata": {"name": "a"}, "spec": {"min": 0, "max": 2}});
    assert_eq!(
        causes(&schema, &failing, None),
        ["spec: Invalid value: \"object\": division by zero evaluating rule: self.max / self.min > 0"]
    );
}

#[test]
fn transition_rules_compare_with_the_old_object() {
    let schema = resource(json!({"type": "object", "properties": {
        "size": {"type": "integer", "x-kubernetes-validations": [{"rule": "self >= oldSelf", "message": "cannot shrink"}]},
        "class": {"type": "string", "maxLength": 10, "x-kubernetes-validations": [
            {"rule": "!oldSelf.hasValue() || oldSelf.value() == self", "optionalOldSelf": true, "message": "immutable"},
        ]},
        "ports": {
            "type": "array", "maxItems": 10, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
            "items": {"type": "object", "required": ["name"], "properties": {
                "name": {"type": "string", "maxLength": 10},
                "port": {"type": "integer", "x-kubernetes-validations": [{"rule": "self == oldSelf", "message": "fixed"}]},
            }},
        },
    }}));
    let old = json!({"spec": {"size": 2, "class": "a", "ports": [{"name": "a", "port": 1}, {"name": "b", "port": 2}]}});
    let moved = json!({"spec": {"size": 3, "class": "a", "ports": [{"name": "b", "port": 2}, {"name": "c", "port": 9}]}});
    assert_eq!(causes(&schema, &old, None), Vec::<String>::new());
    assert_eq!(causes(&schema, &moved, Some(&old)), Vec::<String>::new());
    let changed = json!({"spec": {"size": 1, "class": "b", "ports": [{"name": "b", "port": 3}]}});
    assert_eq!(
        causes(&schema, &changed, Some(&old)),
        [
            "spec.class: Invalid value: \"b\": immutable",
            "spec.ports[0].port: Invalid value: 3: fixed",
            "spec.size: Invalid value: 1: cannot shrink",
        ]
    );
}

#[test]
fn violations_in_unchanged_values_are_warnings() {
    let schema = resource(json!({"type": "object", "properties": {
        "name": {"type": "string", "maxLength": 9, "x-kubernetes-validations": [{"rule": "self != 'bad'", "message": "bad"}]},
        "list": {"type": "array", "maxItems": 9, "items": {
            "type": "integer", "x-kubernetes-validations": [{"rule": "self > 0", "message": "positive"}],
        }},
        "other": {"type": "integer"},
    }}));
    let old = json!({"spec": {"name": "bad", "list": [0], "other": 1}});
    let new = json!({"spec": {"name": "bad", "list": [0], "other": 2}});
    let outcome = check(&schema, &new, Some(&old));
    assert_eq!(outcome.causes, []);
    assert_eq!(
        outcome.warnings,
        ["spec.list[0]: Invalid value: 0: positive", "spec.name: Invalid value: \"bad\": bad"]
    );
    // Validation ratcheting treats a list without key fields as one value, so any change to the list
    // revalidates all of its elements.
    let longer = json!({"spec": {"name": "bad", "list": [0, 1], "other": 1}});
    assert_eq!(causes(&schema, &longer, Some(&old)), ["spec.list[0]: Invalid value: 0: positive"]);
}

#[test]
fn list_comparison_follows_the_schema() {
    let element = json!({"type": "object", "required": ["k"], "properties": {"k": {"type": "string"}, "v": {"type": "string"}}});
    let schema = |rule: &str| {
        json!({"type": "object", "x-kubernetes-validations": [{"rule": rule}], "properties": {
            "set": {"type": "array", "maxItems": 5, "x-kubernetes-list-type": "set", "items": {"type": "string", "maxLength": 5}},
            "map": {"type": "array", "maxItems": 5, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"], "items": element},
            "more": {"type": "array", "maxItems": 5, "items": element},
            "port": {"x-kubernetes-int-or-string": true, "maxLength": 10},
            "at": {"type": "string", "format": "date-time"},
            "wait": {"type": "string", "format": "duration"},
            "raw": {"type": "string", "format": "byte", "maxLength": 10},
            "x-y": {"type": "integer"},
            "unset": {"type": "string", "nullable": true},
        }})
    };
    let value = json!({
        "set": ["a", "b"], "map": [{"k": "a", "v": "1"}, {"k": "b", "v": "2"}], "port": "http", "x-y": 5, "unset": null,
        "at": "2024-01-01T00:00:00Z", "wait": "1h", "raw": "QUI=",
    });
    for rule in [
        "self.set == ['b', 'a']",
        "self.set + ['b', 'c'] == ['a', 'b', 'c']",
        "self.map == [self.map[1], self.map[0]]",
        "(self.map + self.map).size() == 2",
        "type(self.port) == string && self.port == 'http' && self.port != 80",
        "self.at < timestamp('2025-01-01T00:00:00Z') && self.wait == duration('60m') && self.raw == b'AB'",
        "self.x__dash__y == 5 && !has(self.unset) && !has(self.metadata)",
    ] {
        assert_eq!(causes(&schema(rule), &value, None), Vec::<String>::new(), "{rule}");
    }
}

#[test]
fn wrong_rules_are_refused_with_the_definition() {
    let rule = |rule: Json| {
        resource(json!({
            "type": "object", "x-kubernetes-validations": [rule],
            "properties": {"a": {"type": "integer"}, "s": {"type": "string"}},
        }))
    };
    let at = "openAPIV3Schema.properties[spec].x-kubernetes-validations[0]";
    let cases = [
        (json!({"rule": " "}), "rule: Required value: rule is not specified"),
        (json!({"rule": "self.a"}), "cel expression must evaluate to a bool"),
        (json!({"rule": "self.b == 1"}), "compilation failed: ERROR: <input>:1:5: undefined field 'b'"),
        (
            json!({"rule": "true", "message": "a\nb"}),
            "message: Invalid value: \"a\\nb\": must not contain line breaks",
        ),
        (
            json!({"rule": "true ||\n true"}),
            "message: Required value: message must be specified if rule contains line breaks",
        ),
        (json!({"rule": "true", "messageExpression": "1"}), "messageExpression must evaluate to a string"),
        (
            json!({"rule": "true", "messageExpression": "self.b"}),
            "messageExpression compilation failed: ERROR",
        ),
        (
            json!({"rule": "true", "fieldPath": ".b"}),
            "fieldPath: Invalid value: \".b\": must be a valid path",
        ),
        (
            json!({"rule": "true", "reason": "Why"}),
            "reason: Unsupported value: \"Why\": supported values: \"FieldValueDuplicate\"",
        ),
        (
            json!({"rule": "true", "optionalOldSelf": true}),
            "optionalOldSelf: Invalid value: true: may not be set if oldSelf is not used in rule",
        ),
    ];
    for (json, expected) in cases {
        let faults = faults(&rule(json.clone()));
        assert!(
            faults.len() == 1 && faults[0].starts_with(at) && faults[0].contains(expected),
            "{json}\n{faults:#?}"
        );
    }
}

#[test]
fn old_self_requires_a_correlatable_value() {
    let list = |kind: &str| {
        resource(json!({
            "type": "array", "maxItems": 5, "x-kubernetes-list-type": kind, "x-kubernetes-list-map-keys": ["k"],
            "items": {"type": "object", "properties": {"k": {"type": "string", "maxLength": 5}},
                "x-kubernetes-validations": [{"rule": "self.k == oldSelf.k"}]},
        }))
    };
    assert_eq!(faults(&list("map")), Vec::<String>::new());
    assert_eq!(
        faults(&list("atomic")),
        [
            "openAPIV3Schema.properties[spec].items.x-kubernetes-validations[0].rule: Invalid value: \"self.k == oldSelf.k\": \
         oldSelf cannot be used on the uncorrelatable portion of the schema within openAPIV3Schema.properties[spec]"
        ]
    );
}

#[test]
fn expensive_rules_are_refused_with_the_definition() {
    let list = |limits: Json| {
        let mut list = json!({"type": "array", "items": {"type": "string"}});
        list.as_object_mut().unwrap().extend(limits.as_object().unwrap().clone());
        list["x-kubernetes-validations"] = json!([{"rule": "self.all(a, self.all(b, a == b))"}]);
        resource(list)
    };
    let hint = "(try simplifying the rule, or adding maxItems, maxProperties, and maxLength where arrays, maps, and strings \
                are declared)";
    let at = "openAPIV3Schema.properties[spec].x-kubernetes-validations[0].rule";
    assert_eq!(
        faults(&list(json!({}))),
        [
            format!("{at}: Forbidden: estimated rule cost exceeds budget by factor of more than 100x {hint}"),
            format!(
                "{at}: Forbidden: contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema"
            ),
            format!(
                "openAPIV3Schema: Forbidden: x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema \
                 exceeds budget by factor of more than 100x {hint}"
            ),
        ]
    );
    assert_eq!(
        faults(&list(json!({"maxItems": 5, "items": {"type": "string", "maxLength": 10}}))),
        Vec::<String>::new()
    );
}

#[test]
fn rules_of_real_operators_work() {
    // Abridged schemas of a Gateway API address, a MetalLB pool and a CloudNativePG cluster.
    let schema = resource(json!({"type": "object", "properties": {
        "addresses": {
            "type": "array", "maxItems": 16,
            "items": {
                "type": "object", "properties": {
                    "type": {"type": "string", "maxLength": 253}, "value": {"type": "string", "maxLength": 253},
                },
                "x-kubernetes-validations": [{
                    "rule": "self.type == 'Hostname' ? self.value.matches(r\"\"\"^(\\*\\.)?[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$\"\"\"): true",
                    "message": "Hostname value must only contain valid characters (matching ^(\\*\\.)?[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$)",
                }],
            },
            "x-kubernetes-validations": [{
                "rule": "self.all(a1, a1.type == 'IPAddress' && has(a1.value) ? self.exists_one(a2, a2.type == a1.type && has(a2.value) && a2.value == a1.value) : true )",
                "message": "IPAddress values must be unique",
            }],
        },
        "storage": {
            "type": "object", "properties": {"size": {"type": "string", "maxLength": 20}},
            "x-kubernetes-validations": [{
                "rule": "!has(self.size) || quantity(self.size).isGreaterThan(quantity('1Gi'))", "message": "too small",
            }],
        },
    }}));
    let good = json!({"spec": {"addresses": [{"type": "Hostname", "value": "*.a.b"}, {"type": "IPAddress", "value": "1.2.3.4"}], "storage": {"size": "2Gi"}}});
    assert_eq!(causes(&schema, &good, None), Vec::<String>::new());
    let twice = json!({"type": "IPAddress", "value": "1.2.3.4"});
    let bad = json!({"spec": {"addresses": [twice, twice, {"type": "Hostname", "value": "A"}], "storage": {"size": "1Mi"}}});
    let causes = causes(&schema, &bad, None);
    assert_eq!(causes.len(), 3, "{causes:#?}");
    assert_eq!(causes[0], "spec.addresses: Invalid value: IPAddress values must be unique");
    assert!(causes[1].starts_with("spec.addresses[2]: Invalid value: Hostname value"));
    assert_eq!(causes[2], "spec.storage: Invalid value: too small");
}

#[test]
fn exceeding_the_cost_limit_aborts_validation() {
    let schema = resource(json!({"type": "object", "properties": {
        "list": {"type": "array", "maxItems": 100, "items": {"type": "integer"}},
    }, "x-kubernetes-validations": [{"rule": "self.list.all(a, a >= 0)"}, {"rule": "false"}]}));
    let value = json!({"spec": {"list": vec![1; 100]}});
    let causes = compiled(&schema).validate(&value, None, &mut Budget::new(50));
    assert_eq!(causes.len(), 1);
    assert_eq!(
        causes[0].message,
        "Invalid value: \"object\": validation failed due to running out of cost budget, no further validation rules will be run"
    );
}

#[test]
fn an_invalid_stored_rule_rejects_objects_but_not_the_crd() {
    let schema = resource(json!({"type": "integer", "x-kubernetes-validations": [{"rule": "self == 'a'"}]}));
    assert_eq!(faults(&schema).len(), 1);
    let rules = Rules::of_stored(&schema);
    let causes = rules.validate(&json!({"spec": 1}), None, &mut Budget::new(Budget::OBJECT));
    assert!(
        causes[0]
            .message
            .starts_with("Invalid value: \"integer\": rule compile error: compilation failed: ERROR")
    );
    assert_eq!(rules.validate(&json!({}), None, &mut Budget::new(Budget::OBJECT)), []);
}

#[test]
fn compiled_rules_are_shared_by_threads() {
    fn shared<T: Send + Sync>() {}
    shared::<Rules>();
    shared::<kontiki_expressions::Expression>();
}

#[test]
fn only_a_stored_constant_pattern_may_compile_slowly() {
    let slow = r"(?i)\p{Any}".repeat(8);
    let schema = |rule: &str| {
        json!({"type": "object", "properties": {
    "a": {"type": "string", "maxLength": 99, "x-kubernetes-validations": [{"rule": rule}]}}})
    };
    let causes = |schema| {
        Rules::of_stored(&schema).validate(&json!({"a": slow}), None, &mut Budget::new(Budget::OBJECT))
    };
    let constant = schema(&format!("self.matches(r'{slow}')"));
    assert!(Rules::compile(&constant).is_err());
    assert!(causes(constant).is_empty());
    assert!(causes(schema("self.matches(self)"))[0].message.contains("expression too large"));
}

#[test]
fn a_constant_pattern_may_repeat_a_unicode_class() {
    let rules = json!([{"rule": r"self.matches(r'^[\p{L}\p{N}]{1,128}$')"}]);
    let schema = json!({"type": "object", "properties": {
        "a": {"type": "string", "maxLength": 128, "x-kubernetes-validations": rules}}});
    assert!(Rules::compile(&schema).is_ok());
}

#[test]
fn a_rule_below_an_untyped_field_is_compiled_but_does_not_run() {
    let schema = |rule: &str| {
        let inner = json!({"type": "integer", "x-kubernetes-validations": [{"rule": rule}]});
        let open = json!({"x-kubernetes-preserve-unknown-fields": true, "properties": {"a": inner}});
        json!({"type": "object", "properties": {"open": open}})
    };
    assert_eq!(faults(&schema("other > 1")).len(), 1);
    assert!(causes(&schema("self > 1"), &json!({"open": {"a": 0}}), None).is_empty());
}

#[test]
fn the_bound_of_a_name_limits_the_estimated_cost_unless_an_ancestor_has_rules() {
    let rule = format!("self.matches('{}')", "a".repeat(200));
    let name = json!({"type": "string", "maxLength": 63, "x-kubernetes-validations": [{"rule": rule}]});
    let mut schema = json!({"type": "object", "properties": {"metadata": {"type": "object", "properties": {"name": name}}}});
    assert_eq!(faults(&schema), [""; 0]);
    schema["x-kubernetes-validations"] = json!([{"rule": "true"}]);
    assert!(faults(&schema)[0].contains("estimated rule cost"));
}
