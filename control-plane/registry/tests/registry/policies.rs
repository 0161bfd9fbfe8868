//! CEL admission policies: matching, validation, warnings and mutation.

use std::sync::Arc;

use api::Reason;
use registry::Caller;
use serde_json::{Value, json};

use crate::{
    protected::ByName,
    support::{World, at, config_map, deployment, pod, world},
};

/// The default match constraints for these tests.
fn config_maps() -> Value {
    json!({"resourceRules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE", "UPDATE"], "resources": ["configmaps"]}]})
}

/// Creates a policy and a binding with the same name, and waits until both are cached.
pub async fn bind(world: &World, kind: &str, name: &str, mut spec: Value, mut binding: Value) {
    let (policies, bindings) = (format!("{kind}admissionpolicies"), format!("{kind}admissionpolicybindings"));
    if spec["matchConstraints"].is_null() {
        spec["matchConstraints"] = config_maps();
    }
    world.create(&policies, json!({"metadata": {"name": name}, "spec": spec})).await.unwrap();
    binding["policyName"] = name.into();
    world.create(&bindings, json!({"metadata": {"name": name}, "spec": binding})).await.unwrap();
    world.get(&bindings, name).await.unwrap();
}

#[tokio::test]
async fn a_validating_policy_refuses_warns_and_explains() {
    let world = world().await;
    let spec = json!({
        "variables": [{"name": "size", "expression": "size(object.data)"}],
        "validations": [
            {"expression": "variables.size < 3", "messageExpression": "'too many: ' + string(variables.size)"},
            {"expression": "!('secret' in object.data)", "message": "no secrets here", "reason": "Forbidden"},
        ],
    });
    bind(&world, "validating", "small", spec.clone(), json!({"validationActions": ["Deny"]})).await;
    world.create("configmaps", config_map("right", json!({}))).await.unwrap();
    let refused = world
        .create("configmaps", json!({"metadata": {"name": "c"}, "data": {"a": "", "b": "", "c": ""}}))
        .await
        .unwrap_err();
    let why = "configmaps \"c\" is forbidden: ValidatingAdmissionPolicy 'small' with binding 'small' denied request: too many: 3";
    assert_eq!((refused.code, refused.message.as_str()), (422, why));
    assert_eq!(refused.details.unwrap().causes[0].kind, api::status::CauseType::Unspecified);
    let refused = world
        .create("configmaps", json!({"metadata": {"name": "c"}, "data": {"secret": ""}}))
        .await
        .unwrap_err();
    assert_eq!((refused.code, refused.reason), (403, Some(Reason::Forbidden)));
    assert!(refused.message.ends_with("denied request: no secrets here"), "{refused}");

    let mut policy = world.get("validatingadmissionpolicybindings", "small").await.unwrap();
    policy["spec"]["validationActions"] = json!(["Warn"]);
    world.update("validatingadmissionpolicybindings", policy).await.unwrap();
    world.get("validatingadmissionpolicybindings", "small").await.unwrap();
    let object = json!({"metadata": {"name": "c"}, "data": {"secret": ""}});
    let written = world.create_with("configmaps", object, &World::strict()).await.unwrap();
    let why = "Validation failed for ValidatingAdmissionPolicy 'small' with binding 'small': no secrets here";
    assert_eq!(written.warnings, [why]);
}

#[tokio::test]
async fn policies_apply_to_no_op_updates() {
    let world = world().await;
    world.create("configmaps", config_map("older", json!({}))).await.unwrap();
    let spec = json!({"validations": [{"expression": "false"}]});
    bind(&world, "validating", "never", spec, json!({"validationActions": ["Deny"]})).await;
    let same = world.get("configmaps", "older").await.unwrap();
    let refused = world.update("configmaps", same).await.unwrap_err();
    assert!(refused.message.ends_with("failed expression: false"), "{refused}");
}

#[tokio::test]
async fn parameters_conditions_and_selectors_scope_a_policy() {
    let world = world().await;
    world
        .create(
            "configmaps",
            json!({"metadata": {"name": "limits", "labels": {"limits": "yes"}}, "data": {"max": "1"}}),
        )
        .await
        .unwrap();
    let spec = json!({
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "matchConditions": [{"name": "others", "expression": "request.userInfo.username != 'admin'"}],
        "validations": [{"expression": "size(object.data) <= int(params.data.max)"}],
    });
    let binding = json!({
        "validationActions": ["Deny"],
        "paramRef": {"name": "limits", "namespace": "d", "parameterNotFoundAction": "Deny"},
        "matchResources": {"objectSelector": {"matchLabels": {"limited": "yes"}}},
    });
    bind(&world, "validating", "limits", spec, binding).await;
    let two = |name: &str, labels: Value| json!({"metadata": {"name": name, "labels": labels}, "data": {"a": "", "b": ""}});
    world.create("configmaps", two("free", json!({}))).await.unwrap();
    let refused = world.create("configmaps", two("c", json!({"limited": "yes"}))).await.unwrap_err();
    let why = "denied request: failed expression: size(object.data) <= int(params.data.max)";
    assert!(refused.message.ends_with(why), "{refused}");
    let admin = Caller { user: "admin".into(), ..world.caller.clone() };
    let (target, object) = (at("configmaps", ""), two("c", json!({"limited": "yes"})));
    world.registry.create(&admin, &target, object, &World::strict()).await.unwrap();
}

#[tokio::test]
async fn evaluation_errors_follow_the_failure_policy() {
    let world = world().await;
    let spec = |fails: &str| json!({"failurePolicy": fails, "validations": [{"expression": "object.data.missing == 'x'"}]});
    bind(&world, "validating", "open", spec("Ignore"), json!({"validationActions": ["Deny"]})).await;
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    bind(&world, "validating", "shut", spec("Fail"), json!({"validationActions": ["Deny"]})).await;
    let refused = world.create("configmaps", config_map("b", json!({}))).await.unwrap_err();
    assert!(refused.message.contains("no such key: missing"), "{refused}");
}

#[tokio::test]
async fn a_mutating_policy_changes_objects_by_configuration_and_by_patch() {
    let world = world().await;
    let spec = json!({"reinvocationPolicy": "Never", "mutations": [
        {"patchType": "ApplyConfiguration", "applyConfiguration": {
            "expression": "Object{metadata: Object.metadata{labels: {'team': 'a'}}}"}},
        {"patchType": "JSONPatch", "jsonPatch": {
            "expression": "[JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('x.io/y'), value: object.metadata.labels.team}]"}},
    ]});
    bind(&world, "mutating", "teams", spec, json!({})).await;
    let created = world.create("configmaps", config_map("c", json!({}))).await.unwrap();
    assert_eq!(created["metadata"]["labels"], json!({"team": "a", "x.io/y": "a"}));
}

#[tokio::test]
async fn a_mutating_policy_may_match_every_operation_except_delete() {
    let world = world().await;
    let spec = |operation: &str| {
        let mut constraints = config_maps();
        constraints["resourceRules"][0]["operations"] = json!([operation]);
        json!({"matchConstraints": constraints, "reinvocationPolicy": "Never", "mutations": [
            {"patchType": "JSONPatch", "jsonPatch": {
                "expression": "[JSONPatch{op: 'add', path: '/data', value: {'name': object.metadata.name}}]"}}]})
    };
    for (operation, expected) in [("CONNECT", Ok(())), ("DELETE", Err(422))] {
        let policy = json!({"metadata": {"name": operation.to_lowercase()}, "spec": spec(operation)});
        let created = world.create("mutatingadmissionpolicies", policy).await;
        assert_eq!(created.map(drop).map_err(|refused| refused.code), expected, "{operation}");
    }
    bind(&world, "mutating", "all", spec("*"), json!({})).await;
    let created = world.create("configmaps", config_map("c", json!({}))).await.unwrap();
    assert_eq!(created["data"]["name"], "c");
    // The expression would fail for a deletion, which has no object.
    world.delete("configmaps", "c", json!({})).await.unwrap();
}

#[tokio::test]
async fn expressions_that_do_not_compile_are_refused_when_they_are_written() {
    let world = world().await;
    let policy = json!({"metadata": {"name": "p"}, "spec": {
        "matchConstraints": config_maps(), "validations": [{"expression": "object.data +"}]}});
    let refused = world.create("validatingadmissionpolicies", policy).await.unwrap_err();
    assert_eq!(refused.code, 422);
    assert!(refused.message.contains("spec.validations[0].expression"), "{refused}");
}

#[tokio::test]
async fn policies_apply_to_bindings_evictions_and_connections() {
    let world = world().await;
    let rules = json!([{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE", "CONNECT"],
        "resources": ["pods/binding", "pods/eviction", "pods/exec"]}]);
    let spec = json!({"matchConstraints": {"resourceRules": rules}, "validations": [
        {"expression": "object.kind != 'Binding' || object.target.name == 'n1'", "message": "only n1"},
        {"expression": "object.kind != 'Eviction'", "message": "no evictions"},
        {"expression": "object.kind != 'PodExecOptions' || !has(object.tty) || !object.tty", "message": "no terminals"},
    ]});
    bind(&world, "validating", "p", spec, json!({"validationActions": ["Deny"]})).await;
    world.create("pods", pod("p")).await.unwrap();
    let post = async |subresource: &str, body: Value| {
        let posted = world.create_at(&at("pods", "p").subresource(subresource), body).await;
        posted.map(drop).map_err(|refused| refused.message)
    };
    let bind_to = |node: &str| json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": node}});
    let refused = post("binding", bind_to("n2")).await.unwrap_err();
    assert!(refused.ends_with("denied request: only n1"), "{refused}");
    // The pod update caused by the binding is not admitted again.
    post("binding", bind_to("n1")).await.unwrap();
    let refused = post("eviction", json!({"metadata": {"name": "p"}})).await.unwrap_err();
    assert!(refused.ends_with("denied request: no evictions"), "{refused}");
    let exec = at("pods", "p").subresource("exec");
    for (tty, is_refused) in [(true, true), (false, false)] {
        let options = json!({"kind": "PodExecOptions", "apiVersion": "v1", "tty": tty});
        let result = world.registry.admit_connect(&world.caller, &exec, options, Default::default()).await;
        assert_eq!(result.is_err(), is_refused, "{result:?}");
    }
}

#[tokio::test]
async fn a_policy_annotates_the_audit_record() {
    let world = world().await;
    let spec = json!({
        "validations": [{"expression": "true"}, {"expression": "false", "message": "never"}],
        "auditAnnotations": [
            {"key": "name", "valueExpression": "'is ' + string(object.metadata.name)"},
            {"key": "nothing", "valueExpression": "null"},
        ],
    });
    bind(&world, "validating", "noted", spec, json!({"validationActions": ["Audit"]})).await;
    let options =
        registry::WriteOptions { audit: registry::AuditAnnotations::recorded(false), ..World::strict() };
    world.create_with("configmaps", config_map("c", json!({})), &options).await.unwrap();
    let all = options.audit.all();
    assert_eq!((all.len(), all["noted/name"].as_str()), (2, "is c"), "{all:?}");
    assert_eq!(
        all["validation.policy.admission.k8s.io/validation_failure"],
        r#"[{"message":"never","policy":"noted","binding":"noted","expressionIndex":1,"validationActions":["Audit"]}]"#
    );
}

#[tokio::test]
async fn a_policy_sees_managed_fields() {
    let world = world().await;
    let rule =
        "has(object.metadata.managedFields) && (oldObject == null || has(oldObject.metadata.managedFields))";
    let spec = json!({"validations": [{"expression": rule}]});
    bind(&world, "validating", "whole", spec, json!({"validationActions": ["Deny"]})).await;
    let mut object = world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    object["data"]["k"] = json!("other");
    world.update("configmaps", object).await.unwrap();
}

#[tokio::test]
async fn policies_apply_to_webhook_configurations_but_not_to_policies() {
    let world = world().await;
    let on = |operation: &str| {
        json!({"resourceRules": [{"apiGroups": ["admissionregistration.k8s.io"], "apiVersions": ["*"],
            "operations": [operation], "resources": ["*/*"]}]})
    };
    let label = "Object{metadata: Object.metadata{labels: {'seen': 'yes'}}}";
    let mutating = json!({"matchConstraints": on("CREATE"), "reinvocationPolicy": "Never",
        "mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": label}}]});
    let validating = json!({"matchConstraints": on("DELETE"), "validations": [{"expression": "false"}]});
    bind(&world, "mutating", "first", mutating.clone(), json!({})).await;
    bind(&world, "validating", "first", validating.clone(), json!({"validationActions": ["Deny"]})).await;
    let binding = json!({"policyName": "none"});
    let denying = json!({"policyName": "none", "validationActions": ["Deny"]});
    for (plural, mut object, applies) in [
        ("mutatingwebhookconfigurations", json!({}), true),
        ("validatingwebhookconfigurations", json!({}), true),
        ("mutatingadmissionpolicies", json!({"spec": mutating}), false),
        ("mutatingadmissionpolicybindings", json!({"spec": binding}), false),
        ("validatingadmissionpolicies", json!({"spec": validating}), false),
        ("validatingadmissionpolicybindings", json!({"spec": denying}), false),
    ] {
        object["metadata"] = json!({"name": "second"});
        let created = world.create(plural, object).await.unwrap();
        assert_eq!(created["metadata"]["labels"]["seen"] == "yes", applies, "{plural}");
        assert_eq!(world.delete(plural, "second", Value::Null).await.is_err(), applies, "{plural}");
    }
}

#[tokio::test]
async fn policies_apply_to_the_legacy_bindings_resource() {
    let world = world().await;
    let rules = json!({"resourceRules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"],
        "resources": ["bindings"]}]});
    let validating =
        json!({"matchConstraints": rules, "validations": [{"expression": "object.target.name == 'n1'"}]});
    bind(&world, "validating", "p", validating, json!({"validationActions": ["Deny"]})).await;
    let label = "Object{metadata: Object.metadata{labels: {'seen': 'yes'}}}";
    let mutating = json!({"matchConstraints": rules, "reinvocationPolicy": "Never",
        "mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": label}}]});
    bind(&world, "mutating", "p", mutating, json!({})).await;
    world.create("pods", pod("p")).await.unwrap();
    let to = |node: &str| json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": node}});
    let refused = world.create("bindings", to("n2")).await.unwrap_err();
    assert!(refused.message.contains("denied request"), "{refused}");
    world.create("bindings", to("n1")).await.unwrap();
    let bound = world.get("pods", "p").await.unwrap();
    assert_eq!(
        (&bound["spec"]["nodeName"], &bound["metadata"]["labels"]["seen"]),
        (&json!("n1"), &json!("yes"))
    );
}

#[tokio::test]
async fn the_author_of_a_policy_or_binding_must_be_able_to_read_its_parameters() {
    let mut world = world().await;
    world.registry.set_authorization(Arc::new(ByName));
    let policy = json!({"matchConstraints": config_maps(), "validations": [{"expression": "true"}],
        "paramKind": {"apiVersion": "v1", "kind": "Secret"}});
    let binding = |policy: &str, mut reference: Value| {
        reference["parameterNotFoundAction"] = "Allow".into();
        json!({"policyName": policy, "validationActions": ["Deny"], "paramRef": reference})
    };
    let (policies, bindings) = ("validatingadmissionpolicies", "validatingadmissionpolicybindings");
    for (plural, name, spec, permission) in [
        (policies, "p", policy, "get secrets/ */*"),
        (bindings, "a", binding("p", json!({"namespace": "d", "name": "s"})), "get secrets/ d/s"),
        (bindings, "b", binding("p", json!({"selector": {}})), "list secrets/ /"),
        (bindings, "c", binding("later", json!({"name": "s"})), "get */ /s"),
    ] {
        let object = json!({"metadata": {"name": name}, "spec": spec});
        world.caller = Caller::new("nobody", &[]);
        let refused = world.create(plural, object.clone()).await.unwrap_err();
        assert!(refused.code == 422 && refused.message.contains("permission"), "{refused}");
        world.caller = Caller::new(permission, &[]);
        world.create(plural, object).await.unwrap();
    }
    world.caller = Caller::new("nobody", &[]);
    world.merge(&at(bindings, "a"), json!({"metadata": {"labels": {"a": "b"}}})).await.unwrap();
    for change in [json!({"policyName": "other"}), json!({"validationActions": ["Warn"]})] {
        world.merge(&at(bindings, "a"), json!({"spec": change})).await.unwrap_err();
    }
    world.merge(&at(policies, "p"), json!({"spec": {"paramKind": {"kind": "Pod"}}})).await.unwrap_err();
}

/// Match constraints for all operations on a resource.
fn matching(resource: &str) -> Value {
    json!({"resourceRules": [
        {"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": [resource]}]})
}

#[tokio::test]
async fn the_request_resource_check_names_the_whole_request() {
    let world = world().await;
    world.create("pods", pod("p")).await.unwrap();
    let spec = json!({"matchConstraints": matching("pods/status"),
        "validations": [{"expression": "authorizer.requestResource.check('approve').allowed()"}]});
    bind(&world, "validating", "p", spec, json!({"validationActions": ["Deny"]})).await;
    world.registry.set_authorization(Arc::new(ByName));
    let target = at("pods", "p").subresource("status");
    for (user, is_allowed) in [("approve pods/ /", false), ("approve pods/status d/p", true)] {
        let patch = registry::PatchBody::Merge(json!({"status": {"message": "m"}}));
        let patched = world.patch_as(&Caller::new(user, &[]), &target, patch).await;
        assert_eq!(patched.is_ok(), is_allowed, "{user}");
    }
}

#[tokio::test]
async fn a_validating_policy_gets_its_inputs_as_in_kubernetes() {
    let deny = |message: &str| json!([{"expression": "false", "messageExpression": message}]);
    let condition = json!([{"name": "c", "expression": "namespaceObject == null"}]);
    let long = format!("{:?}", [0; 40]);
    let costly = format!("{long}.all(a, {long}.all(b, {long}.all(c, {long}.all(d, object != null))))");
    let unread: Vec<Value> =
        (0..11).map(|at| json!({"name": format!("v{at}"), "expression": costly})).collect();
    let unknown = json!({"apiVersion": "x.io/v1", "kind": "X"});
    for (spec, expected) in [
        (json!({"validations": deny("namespaceObject.metadata.name")}), "request: d"),
        (json!({"matchConditions": condition, "validations": deny("'matched'")}), "request: matched"),
        (json!({"variables": unread, "validations": deny("request.name")}), "request: c"),
        (json!({"paramKind": unknown, "validations": [{"expression": "true"}]}), "is not served"),
    ] {
        let world = world().await;
        bind(&world, "validating", "p", spec, json!({"validationActions": ["Deny"]})).await;
        let refused = world.create("configmaps", config_map("c", json!({}))).await.unwrap_err();
        assert!(refused.message.ends_with(expected), "{refused}");
    }
}

#[tokio::test]
async fn match_conditions_see_the_requested_version_of_the_resource() {
    let world = world().await;
    let mut constraints = matching("horizontalpodautoscalers");
    constraints["resourceRules"][0]["apiVersions"] = json!(["v2"]);
    let spec = json!({"matchConstraints": constraints,
        "matchConditions": [{"name": "c", "expression": "request.resource.version == 'v1'"}],
        "validations": [{"expression": "false", "messageExpression": "request.resource.version"}]});
    bind(&world, "validating", "p", spec, json!({"validationActions": ["Deny"]})).await;
    let autoscaler = json!({"metadata": {"name": "h"}, "spec": {"maxReplicas": 2,
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "w"}}});
    let refused = world.create("horizontalpodautoscalers", autoscaler).await.unwrap_err();
    assert!(refused.message.ends_with("denied request: v2"), "{refused}");
}

#[tokio::test]
async fn a_namespace_finds_its_parameters_in_itself() {
    let world = world().await;
    world.create("configmaps", config_map("c", json!({}))).await.unwrap();
    let spec = json!({"matchConstraints": matching("namespaces"),
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "validations": [{"expression": "params.data.k == 'v'"}]});
    let reference = json!({"name": "c", "parameterNotFoundAction": "Deny"});
    bind(&world, "validating", "p", spec, json!({"validationActions": ["Deny"], "paramRef": reference}))
        .await;
    world.get("configmaps", "c").await.unwrap();
    world.merge(&at("namespaces", "d"), json!({"metadata": {"labels": {"a": "b"}}})).await.unwrap();
}

fn json_patch(operations: &str) -> Value {
    json!({"patchType": "JSONPatch", "jsonPatch": {"expression": format!("[{operations}]")}})
}

fn applied(fields: &str) -> Value {
    json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": format!("Object{{{fields}}}")}})
}

#[tokio::test]
async fn each_mutation_of_a_matching_policy_is_applied_skipped_or_rejected() {
    let test = |path: &str| json_patch(&format!("JSONPatch{{op: 'test', path: '{path}', value: 'other'}}"));
    let add = |path: &str| json_patch(&format!("JSONPatch{{op: 'add', path: '{path}', value: 'x'}}"));
    let atomic = applied("spec: Object.spec{tolerations: [Object.spec.tolerations{operator: 'Exists'}]}");
    for (first, failure_policy, expected) in [
        // This mutation makes the match condition false.
        (add("/metadata/labels/app2"), "Fail", Ok(())),
        (test("/metadata/labels/app"), "Fail", Ok(())),
        (test("/metadata/labels/absent"), "Fail", Ok(())),
        (test("/metadata/absent/absent"), "Fail", Err(403)),
        (test("/metadata/absent/absent"), "Ignore", Ok(())),
        (add("/spec/misspelled"), "Ignore", Err(500)),
        (atomic, "Fail", Err(403)),
        (applied("spec: Object.spec{misspelled: 1}"), "Fail", Err(403)),
        (applied("spec: Object.spec{hostname: 1}"), "Ignore", Ok(())),
    ] {
        let world = world().await;
        let spec = json!({"matchConstraints": matching("pods"), "reinvocationPolicy": "Never",
            "matchConditions": [{"name": "c", "expression": "!('app2' in object.metadata.labels)"}],
            "failurePolicy": failure_policy, "mutations": [first, add("/metadata/labels/last")]});
        bind(&world, "mutating", "p", spec, json!({})).await;
        let created = world.create("pods", pod("p")).await.map_err(|refused| refused.code);
        let last = created.map(|pod| pod["metadata"]["labels"]["last"].clone());
        assert_eq!(last, expected.map(|()| json!("x")), "{first} {failure_policy}");
    }
}

#[tokio::test]
async fn a_policy_that_did_not_match_is_not_reinvoked() {
    let world = world().await;
    let label = |key: &str| {
        let mutation = applied(&format!("metadata: Object.metadata{{labels: {{'{key}': 'x'}}}}"));
        json!({"reinvocationPolicy": "IfNeeded", "mutations": [mutation]})
    };
    let selected = json!({"matchResources": {"objectSelector": {"matchLabels": {"b": "x"}}}});
    bind(&world, "mutating", "a", label("a"), selected).await;
    bind(&world, "mutating", "b", label("b"), json!({})).await;
    let created = world.create("configmaps", config_map("c", json!({}))).await.unwrap();
    assert_eq!(created["metadata"]["labels"], json!({"b": "x"}));
}

#[tokio::test]
async fn a_scale_has_no_labels_and_its_own_schema() {
    let world = world().await;
    let mut labeled = deployment("w");
    labeled["metadata"]["labels"] = json!({"skip": "yes"});
    world.create("deployments", labeled).await.unwrap();
    let spec = json!({"matchConstraints": matching("deployments/scale"), "reinvocationPolicy": "Never",
        "mutations": [applied("spec: Object.spec{replicas: 7}")]});
    let selector = json!({"matchExpressions": [{"key": "skip", "operator": "DoesNotExist"}]});
    bind(&world, "mutating", "p", spec, json!({"matchResources": {"objectSelector": selector}})).await;
    let scale = at("deployments", "w").subresource("scale");
    assert_eq!(world.merge(&scale, json!({"spec": {"replicas": 3}})).await.unwrap()["spec"]["replicas"], 7);
}

#[tokio::test]
async fn a_mutation_can_rename_a_new_object() {
    for field in ["name", "generateName"] {
        let world = world().await;
        let rename = applied(&format!("metadata: Object.metadata{{{field}: 'new'}}"));
        let spec = json!({"reinvocationPolicy": "Never", "mutations": [rename]});
        bind(&world, "mutating", "p", spec, json!({})).await;
        let created = world.create("configmaps", json!({"metadata": {field: "old"}})).await.unwrap();
        let name = api::meta::name(&created);
        assert!(name.starts_with("new"), "{name}");
        world.get("configmaps", name).await.unwrap();
    }
}

#[tokio::test]
async fn each_failed_mutation_is_a_cause_of_the_error() {
    let world = world().await;
    let failing = json_patch("JSONPatch{op: 'remove', path: '/absent'}");
    let spec = json!({"reinvocationPolicy": "Never", "mutations": [failing, failing]});
    bind(&world, "mutating", "p", spec, json!({})).await;
    let refused = world.create("configmaps", config_map("c", json!({}))).await.unwrap_err();
    assert_eq!(refused.details.unwrap().causes.len(), 2);
}

#[tokio::test]
async fn the_conditions_of_a_mutating_policy_are_evaluated_in_both_rounds() {
    let world = world().await;
    let spec = json!({"reinvocationPolicy": "Never",
        "matchConditions": [{"name": "a", "expression": "object.metadata.labels.a == 'x'"}],
        "mutations": [json_patch("JSONPatch{op: 'remove', path: '/metadata/labels/a'}")]});
    bind(&world, "mutating", "p", spec, json!({})).await;
    let refused = world.create("configmaps", config_map("c", json!({"a": "x", "b": "x"}))).await.unwrap_err();
    assert!(refused.message.contains("no such key: a"), "{refused}");
}

#[tokio::test]
async fn an_audit_annotation_has_an_unprefixed_key_and_a_short_expression() {
    let world = world().await;
    for (key, length, field) in [("example.com/a", 1, "key"), ("a", 5 * 1024, "valueExpression")] {
        let annotation = json!({"key": key, "valueExpression": format!("'{}'", "x".repeat(length))});
        let spec = json!({"matchConstraints": config_maps(), "auditAnnotations": [annotation]});
        let policy = json!({"metadata": {"name": "p"}, "spec": spec});
        let refused = world.create("validatingadmissionpolicies", policy).await.unwrap_err();
        assert!(refused.message.contains(&format!("spec.auditAnnotations[0].{field}")), "{refused}");
    }
}

#[tokio::test]
async fn the_variables_that_a_policy_names_share_a_budget() {
    // Each search has almost the maximum cost of one expression.
    let search = "object.data.k.contains(object.data.k)";
    let mut variables: Vec<_> =
        (0..12).map(|n| json!({"name": format!("v{n}"), "expression": search})).collect();
    variables.push(json!({"name": "last", "expression": "variables.v11"}));
    let all = (0..12).map(|n| format!("variables.v{n}")).collect::<Vec<_>>().join(" && ");
    for (expression, code) in
        [("variables.last", None), ("dyn(variables).v0 == true", None), (all.as_str(), Some(422))]
    {
        let world = world().await;
        let spec = json!({"variables": variables, "validations": [{"expression": expression}]});
        bind(&world, "validating", "p", spec, json!({"validationActions": ["Deny"]})).await;
        let object = json!({"metadata": {"name": "c"}, "data": {"k": "x".repeat(9_900)}});
        assert_eq!(world.create("configmaps", object).await.err().map(|why| why.code), code, "{expression}");
    }
}
