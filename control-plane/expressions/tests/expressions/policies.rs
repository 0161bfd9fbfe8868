//! Features specific to admission policies.

use api::GroupVersionKind;
use kontiki_expressions::{Bindings, Budget, Environment, Expression, Type};
use serde_json::json;

use super::{evaluate, refused};

#[test]
fn objects_without_a_schema_are_read_as_they_are() {
    let environment = Environment::new().variable("object", Type::Dyn);
    let object = json!({"spec": {"replicas": 3, "a-b": 1, "none": null}});
    let bindings = Bindings::new().json("object", &object);
    let cases = [
        ("object.spec.replicas <= 5", "true"),
        ("object.spec['a-b']", "1"),
        ("has(object.spec.missing)", "false"),
        ("object.spec.none == null", "true"),
        ("object.spec.missing", "error: no such key: missing"),
        ("object.spec.replicas == 'a'", "false"),
        ("object.spec.replicas + 'a'", "error: no such overload"),
    ];
    for (text, expected) in cases {
        assert_eq!(evaluate(text, &environment, &bindings), expected, "{text}");
    }
}

#[test]
fn builtin_kinds_have_types() {
    let kind = GroupVersionKind { group: "apps".into(), version: "v1".into(), kind: "Deployment".into() };
    let environment = Environment::new().variable("object", Type::of_kind(&kind).unwrap());
    let container =
        "object.spec.template.spec.containers.all(c, c.image.startsWith('a') && c.?name.hasValue())";
    assert!(Expression::compile(container, &environment, &Type::Bool).is_ok());
    refused(
        &environment,
        &[
            ("object.spec.replicas == 'a'", "applied to '(int, string)'"),
            ("object.spec.replica == 1", "undefined field 'replica'"),
        ],
    );
}

#[test]
fn results_become_variables_whose_errors_surface_only_when_read() {
    let first = Expression::compile("[1, 2]", &Environment::new(), &Type::Dyn).unwrap();
    let second = Expression::compile("1 / 0", &Environment::new(), &Type::Dyn).unwrap();
    let fields = [("good", &first), ("bad", &second)];
    let of = fields.map(|(name, expression)| (name.to_owned(), expression.result_type().clone()));
    let environment = Environment::new().variable("variables", Type::record("Variables", of));
    let mut budget = Budget::new(100);
    let values = fields
        .map(|(name, expression)| (name.to_owned(), expression.evaluate(&Bindings::new(), &mut budget)));
    let bindings = Bindings::new().fields("variables", values);
    assert_eq!(evaluate("variables.good.size() == 2 || variables.bad == 1", &environment, &bindings), "true");
    assert_eq!(evaluate("variables.bad == 1", &environment, &bindings), "error: division by zero");
    refused(&environment, &[("variables.good == 1", "applied to '(list(int), int)'")]);
    let reader = Expression::compile("variables.good.size()", &environment, &Type::Int).unwrap();
    assert!(reader.reads("variables.good") && !reader.reads("variables.bad"));
}

#[test]
fn mutations_build_objects_and_patches() {
    let environment = Environment::new().variable("object", Type::Dyn).with_mutations();
    let object = json!({"metadata": {"name": "a"}});
    let bindings = Bindings::new().json("object", &object);
    let apply = "Object{metadata: Object.metadata{labels: {'name': object.metadata.name}}}";
    assert!(Expression::compile(apply, &environment, &Type::apply_configuration()).is_ok());
    assert_eq!(evaluate(apply, &environment, &bindings), r#"{"metadata":{"labels":{"name":"a"}}}"#);
    let patch = "[JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('a/b~c'), value: 1}]";
    assert!(Expression::compile(patch, &environment, &Type::list(Type::JSON_PATCH)).is_ok());
    assert_eq!(
        evaluate(patch, &environment, &bindings),
        r#"[{"op":"add","path":"/metadata/labels/a~1b~0c","value":1}]"#
    );
    refused(
        &environment,
        &[
            ("JSONPatch{ops: 'add'}", "undefined field 'ops'"),
            ("JSONPatch{op: 1}", "expected type of field 'op' is 'string' but provided type is 'int'"),
        ],
    );
}

#[test]
fn a_budget_is_shared_by_evaluations() {
    let expression =
        Expression::compile("[1, 2, 3].all(x, x > 0)", &Environment::new(), &Type::Bool).unwrap();
    let mut budget = Budget::new(30);
    assert!(expression.evaluate(&Bindings::new(), &mut budget).is_ok());
    assert!(budget.remaining() < 30);
    let error = expression.evaluate(&Bindings::new(), &mut budget).unwrap_err();
    assert_eq!(error, kontiki_expressions::EvaluationError::OutOfBudget);
}
