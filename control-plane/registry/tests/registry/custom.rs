//! The lifecycle of custom resources and their CRDs.

use std::{sync::Arc, time::Duration};

use api::{
    GroupVersionResource,
    objects::{Scope, Target},
};
use async_trait::async_trait;
use bytes::Bytes;
use registry::{
    EventKind, ListOptions, PatchBody, WatchOptions, WriteOptions,
    admission::{AdmissionPlugin, Request},
    outbound::{CallError, Webhooks},
};
use serde_json::{Value, json};

use crate::support::{World, at, event, names, next, until, world};

pub fn definitions(name: &str) -> Target {
    Target::new(
        GroupVersionResource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions"),
        "",
        name,
    )
}

pub fn boats(version: &str, name: &str) -> Target {
    Target::new(GroupVersionResource::new("example.com", version, "boats"), "d", name)
}

pub fn definition() -> Value {
    let spec = json!({"type": "object", "required": ["sail"], "properties": {
        "sail": {"type": "string", "enum": ["square", "gaff"]},
        "crew": {"type": "integer", "default": 6, "minimum": 1},
        "cargo": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
        "replicas": {"type": "integer"}}});
    let status = json!({"type": "object", "properties": {"speed": {"type": "integer"}, "replicas": {"type": "integer"}}});
    let version = |name: &str, storage: bool| {
        json!({"name": name, "served": true, "storage": storage,
            "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}},
            "selectableFields": [{"jsonPath": ".spec.sail"}],
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec, "status": status}}}})
    };
    json!({"metadata": {"name": "boats.example.com"}, "spec": {
        "group": "example.com", "scope": "Namespaced", "names": {"plural": "boats", "kind": "Boat", "shortNames": ["bo"]},
        "versions": [version("v1", true), version("v1beta1", false)]}})
}

pub fn boat(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Boat", "metadata": {"name": name}, "spec": spec})
}

impl World {
    /// Creates the `boats` CRD and waits until it is established.
    pub async fn define(&self) -> Value {
        self.define_as(definition()).await
    }

    pub async fn define_as(&self, definition: Value) -> Value {
        self.establish("boats.example.com", definition).await
    }

    async fn establish(&self, name: &str, definition: Value) -> Value {
        self.create_at(&definitions(""), definition).await.unwrap();
        let read = async || self.read(&definitions(name)).await.unwrap();
        let is_established = |c: &Value| c["type"] == "Established" && c["status"] == "True";
        until("the CRD to be established", async || {
            read().await["status"]["conditions"].as_array().is_some_and(|all| all.iter().any(is_established))
        })
        .await;
        read().await
    }

    pub async fn undefine(&self, name: &str) {
        let target = definitions(name);
        self.registry.delete(&self.caller, &target, Value::Null, &WriteOptions::default()).await.unwrap();
        until("the CRD to go", async || self.read(&target).await.is_err_and(|why| why.code == 404)).await;
    }
}

#[tokio::test]
async fn a_defined_resource_is_served_as_soon_as_it_is_established() {
    let world = world().await;
    let defined = world.define().await;
    assert_eq!(defined["status"]["acceptedNames"]["listKind"], "BoatList");
    assert_eq!(defined["status"]["storedVersions"], json!(["v1"]));
    assert!(world.registry.resource(&boats("v1", "").scope.resource).await.is_some());
    let created =
        world.create_at(&boats("v1", ""), boat("kon-tiki", json!({"sail": "square"}))).await.unwrap();
    assert_eq!((&created["spec"]["crew"], &created["metadata"]["generation"]), (&json!(6), &json!(1)));
    // Read the same object in the other API version.
    let other = world.read(&boats("v1beta1", "kon-tiki")).await.unwrap();
    assert_eq!((&other["apiVersion"], &other["spec"]), (&json!("example.com/v1beta1"), &created["spec"]));
}

#[tokio::test]
async fn the_schema_prunes_and_validates() {
    let world = world().await;
    world.define().await;
    let unknown =
        world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff", "motor": 1}))).await.unwrap_err();
    assert_eq!(
        (unknown.code, unknown.message.contains("unknown field \"spec.motor\"")),
        (400, true),
        "{unknown}"
    );
    let wrong = world.create_at(&boats("v1", ""), boat("a", json!({"crew": 0}))).await.unwrap_err();
    assert_eq!(
        wrong.message,
        "Boat.example.com \"a\" is invalid: [spec.crew: Invalid value: 0: spec.crew in body should be greater than or equal to 1, spec.sail: Required value]"
    );
    let cargo = json!({"sail": "gaff", "cargo": {"coconuts": 200}});
    let created = world.create_at(&boats("v1", ""), boat("a", cargo)).await.unwrap();
    assert_eq!(created["spec"]["cargo"]["coconuts"], 200);
}

#[tokio::test]
async fn status_scale_and_selectable_fields_are_the_definitions() {
    let world = world().await;
    world.define().await;
    for (name, sail) in [("a", "square"), ("b", "gaff")] {
        world.create_at(&boats("v1", ""), boat(name, json!({"sail": sail, "replicas": 1}))).await.unwrap();
    }
    let mut changed = world.read(&boats("v1", "a")).await.unwrap();
    changed["status"] = json!({"speed": 2, "replicas": 1});
    changed["spec"]["crew"] = json!(7);
    let changed = world.update_at(&boats("v1", "a").subresource("status"), changed).await.unwrap();
    assert_eq!((&changed["status"]["speed"], &changed["spec"]["crew"]), (&json!(2), &json!(6)));
    assert_eq!(changed["metadata"]["generation"], 1);
    let scale = boats("v1", "a").subresource("scale");
    let scaled = world.merge(&scale, json!({"spec": {"replicas": 3}})).await.unwrap();
    assert_eq!((&scaled["kind"], &scaled["spec"]["replicas"]), (&json!("Scale"), &json!(3)));
    let scope: Scope = boats("v1", "").scope;
    let select = |field: &str| ListOptions { field_selector: field.into(), ..ListOptions::default() };
    let listed = world.registry.list(&scope, &select("spec.sail=gaff")).await.unwrap();
    assert_eq!(names(&listed), ["b"]);
    assert!(world.registry.list(&scope, &select("spec.crew=6")).await.is_err());
}

#[tokio::test]
async fn a_new_default_applies_to_stored_objects() {
    let world = world().await;
    let mut defined = world.define().await;
    world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff"}))).await.unwrap();
    for version in defined["spec"]["versions"].as_array_mut().unwrap() {
        version["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["raft"] =
            json!({"type": "boolean", "default": true});
    }
    world.update_at(&definitions("boats.example.com"), defined).await.unwrap();
    until("the new default", async || world.read(&boats("v1", "a")).await.unwrap()["spec"]["raft"] == true)
        .await;
}

#[tokio::test]
async fn deleting_a_crd_deletes_its_objects() {
    let world = world().await;
    world.define().await;
    world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff"}))).await.unwrap();
    world.undefine("boats.example.com").await;
    let gone = world.registry.list(&boats("v1", "").scope, &ListOptions::default()).await;
    assert_eq!(gone.unwrap_err().code, 404);
    // Recreating the CRD does not bring back old objects.
    world.define().await;
    let listed = world.registry.list(&boats("v1", "").scope, &ListOptions::default()).await.unwrap();
    assert!(listed.items.is_empty());
}

#[tokio::test]
async fn a_definition_that_is_not_structural_is_refused() {
    let world = world().await;
    let refuse = async |change: &dyn Fn(&mut Value)| {
        let mut defined = definition();
        change(&mut defined);
        world.create_at(&definitions(""), defined).await.unwrap_err().message
    };
    let schema = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/sail";
    let message =
        refuse(&|defined| _ = defined.pointer_mut(schema).unwrap().as_object_mut().unwrap().remove("type"))
            .await;
    assert!(
        message.contains("spec.versions[0].schema.openAPIV3Schema.properties[spec].properties[sail].type: Required value: must not be empty for specified object fields"),
        "{message}"
    );
    let message = refuse(&|defined| defined.pointer_mut(schema).unwrap()["pattern"] = json!("(?=a)")).await;
    assert!(
        message.contains("properties[sail].pattern: Invalid value: \"(?=a)\": must be a valid regular expression, but isn't: error parsing regexp: "),
        "{message}"
    );
    let message = refuse(&|defined| defined["metadata"]["name"] = json!("other.example.com")).await;
    assert!(message.contains("must be spec.names.plural+\".\"+spec.group"), "{message}");
    let message = refuse(&|defined| defined["spec"]["versions"][1]["storage"] = json!(true)).await;
    assert!(message.contains("must have exactly one version marked as storage version"), "{message}");
}

/// A conversion webhook that converts between the v1 field `at: "HOST:PORT"` and the v2 field `host`.
struct Ports;

#[async_trait]
impl Webhooks for Ports {
    async fn call(&self, _: &Value, body: Bytes, _: Duration) -> Result<Bytes, CallError> {
        let mut review: Value = serde_json::from_slice(&body).unwrap();
        let request = review["request"].take();
        let wanted = request["desiredAPIVersion"].as_str().unwrap();
        let convert = |object: &Value| {
            let mut object = object.clone();
            object["apiVersion"] = wanted.into();
            let fields = object.as_object_mut().unwrap();
            if wanted.ends_with("v2") {
                let at = fields.remove("at").unwrap();
                fields.insert("host".into(), at.as_str().unwrap().trim_end_matches(":80").into());
            } else {
                let host = fields.remove("host").unwrap();
                fields.insert("at".into(), format!("{}:80", host.as_str().unwrap()).into());
            }
            object
        };
        let converted: Vec<Value> = request["objects"].as_array().unwrap().iter().map(convert).collect();
        review["response"] =
            json!({"uid": request["uid"], "convertedObjects": converted, "result": {"status": "Success"}});
        Ok(Bytes::from(review.to_string()))
    }
}

#[tokio::test]
async fn a_selector_matches_webhook_generated_fields() {
    let world = world().await;
    world.registry.set_webhooks(Arc::new(Ports));
    let version = |name: &str, field: &str| {
        json!({"name": name, "served": true, "storage": name == "v1", "selectableFields": [{"jsonPath": format!(".{field}")}],
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {field: {"type": "string"}}}}})
    };
    let webhook =
        json!({"clientConfig": {"url": "https://x.io/convert"}, "conversionReviewVersions": ["v1"]});
    let definition = json!({"metadata": {"name": "ports.example.com"}, "spec": {
        "group": "example.com", "scope": "Namespaced", "names": {"plural": "ports", "kind": "Port"},
        "conversion": {"strategy": "Webhook", "webhook": webhook},
        "versions": [version("v1", "at"), version("v2", "host")]}});
    world.establish("ports.example.com", definition).await;
    let resource = GroupVersionResource::new("example.com", "v2", "ports");
    let port = |name: &str, host: &str| json!({"apiVersion": "example.com/v2", "kind": "Port", "metadata": {"name": name}, "host": host});
    let target = |name: &str| Target::new(resource.clone(), "d", name);
    world.create_at(&target(""), port("a", "callao")).await.unwrap();
    world.create_at(&target(""), port("b", "raroia")).await.unwrap();
    let scope = Scope { resource: resource.clone(), namespace: "d".into() };
    let field_selector = "host=callao".to_owned();
    let options = ListOptions { field_selector: field_selector.clone(), ..ListOptions::default() };
    let listed = world.registry.list(&scope, &options).await.unwrap();
    assert_eq!(names(&listed), ["a"]);

    let options = WatchOptions { field_selector, ..WatchOptions::default() };
    let mut events = world.registry.watch(&scope, &options).await.unwrap();
    let (kind, name, _) = next(&mut events).await;
    assert_eq!((kind, name.as_str()), (EventKind::Added, "a"));
    for (name, host) in [("b", "callao"), ("a", "raroia")] {
        world.merge(&target(name), json!({"host": host})).await.unwrap();
    }
    let (kind, name, _) = next(&mut events).await;
    assert_eq!((kind, name.as_str()), (EventKind::Added, "b"));
    let gone = event(&mut events).await;
    assert_eq!(gone.kind, EventKind::Deleted);
    let last: Value = serde_json::from_slice(&gone.object.unwrap().json.bytes()).unwrap();
    assert_eq!(last["host"], "callao", "the last state that was selected");
    assert_eq!(last["metadata"]["resourceVersion"], gone.revision.to_string());
}

#[tokio::test]
async fn a_terminating_crd_allows_finalizer_removal_but_rejects_creates() {
    let world = world().await;
    world.define().await;
    let mut held = boat("held", json!({"sail": "gaff"}));
    held["metadata"]["finalizers"] = json!(["example.com/hold"]);
    world.create_at(&boats("v1", ""), held).await.unwrap();
    let name = definitions("boats.example.com");
    world.registry.delete(&world.caller, &name, Value::Null, &WriteOptions::default()).await.unwrap();
    until("the deletion", async || {
        api::meta::is_terminating(&world.read(&boats("v1", "held")).await.unwrap())
    })
    .await;
    let late = boat("late", json!({"sail": "gaff"}));
    let refused = world.create_at(&boats("v1", ""), late).await.unwrap_err();
    assert_eq!((refused.code, refused.message.contains("terminating")), (403, true), "{refused}");
    let release = json!({"metadata": {"finalizers": null}});
    world.merge(&boats("v1", "held"), release).await.unwrap();
    until("the definition to go", async || world.read(&name).await.is_err_and(|status| status.code == 404))
        .await;
}

#[tokio::test]
async fn a_status_gets_its_defaults_before_its_rules_are_applied() {
    let world = world().await;
    let mut defined = definition();
    for version in defined["spec"]["versions"].as_array_mut().unwrap() {
        version["schema"]["openAPIV3Schema"]["properties"]["status"]["properties"]["speed"] = json!({
            "type": "integer", "default": 1, "x-kubernetes-validations": [{"rule": "self >= oldSelf", "message": "never slower"}]});
    }
    world.define_as(defined).await;
    world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff"}))).await.unwrap();
    let target = boats("v1", "a").subresource("status");
    let write = async |status: Value| world.merge(&target, json!({"status": status})).await;
    assert_eq!(write(json!({"replicas": 1})).await.unwrap()["status"]["speed"], 1);
    let mut fast = write(json!({"speed": 5})).await.unwrap();
    assert!(write(json!({"speed": null})).await.unwrap_err().message.contains("never slower"));
    fast["status"] = json!({});
    assert!(world.update_at(&target, fast).await.unwrap_err().message.contains("never slower"));
}

#[tokio::test]
async fn a_strategic_patch_is_unsupported_even_for_a_missing_custom_resource() {
    let world = world().await;
    world.define().await;
    let refused = world.patch(&boats("v1", "none"), PatchBody::Strategic(json!({}))).await.unwrap_err();
    assert_eq!(refused.code, 415);
}

#[tokio::test]
async fn a_strategic_patch_of_the_scale_may_name_the_kind_of_the_parent() {
    let world = world().await;
    world.create("deployments", crate::support::deployment("web")).await.unwrap();
    let patch = json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"replicas": 4}});
    let target = crate::support::at("deployments", "web").subresource("scale");
    let scale = world.patch(&target, PatchBody::Strategic(patch)).await.unwrap();
    assert_eq!((&scale["kind"], &scale["spec"]["replicas"]), (&json!("Scale"), &json!(4)));
    let refused = world.merge(&target, json!({"metadata": {"labels": {"a b": "c"}}})).await.unwrap_err();
    assert!(refused.message.contains("metadata.labels"), "{refused}");
}

#[tokio::test]
async fn a_write_waits_until_a_changed_definition_is_compiled() {
    let mut options = registry::Options::default();
    options.converters.insert("boats.example.com".to_owned(), registry::Converter::default());
    let world = crate::support::with_options(options).await;
    world.populate().await;
    let mut versions = world.define().await["spec"]["versions"].take();
    for field in (0..10).map(|number| format!("field{number}")) {
        versions[0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"][&field] =
            json!({"type": "string"});
        world
            .merge(&definitions("boats.example.com"), json!({"spec": {"versions": versions}}))
            .await
            .unwrap();
        let mut object = boat(&field, json!({"sail": "gaff"}));
        object["spec"][&field] = "new".into();
        let created = world.create_at(&boats("v1", ""), object).await.unwrap();
        assert_eq!(created["spec"][&field], "new");
    }
}

#[tokio::test]
async fn a_stored_object_gets_the_defaults_of_its_own_version() {
    let world = world().await;
    let mut versions = world.define().await["spec"]["versions"].take();
    world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff"}))).await.unwrap();
    for (at, default, is_current) in [(0_usize, 1, false), (1, 1000, true)] {
        let version = &mut versions[at];
        version["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["replicas"]["default"] =
            json!(default);
        version["storage"] = json!(is_current);
        version["served"] = json!(is_current);
    }
    world.merge(&definitions("boats.example.com"), json!({"spec": {"versions": versions}})).await.unwrap();
    let target = boats("v1beta1", "a");
    until("a default", async || {
        world.read(&target).await.is_ok_and(|read| read["spec"]["replicas"].is_number())
    })
    .await;
    let rewritten = world.merge(&target, json!({"spec": {"crew": 7}})).await.unwrap();
    assert_eq!(rewritten["spec"]["replicas"], 1);
}

/// Blocks the task that compiles definitions when it writes the status of `rafts.example.com`.
struct Stall;

#[async_trait]
impl AdmissionPlugin for Stall {
    fn name(&self) -> &str {
        "Stall"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.name() == "rafts.example.com" && request.old_object().is_some()
    }

    async fn validate(&self, _: &Request<'_>, _: &Value) -> Result<(), api::Status> {
        std::future::pending().await
    }
}

#[tokio::test]
async fn a_write_does_not_wait_for_other_definitions_if_its_schema_is_unchanged() {
    let mut options = registry::Options::default();
    options.admission.register(Arc::new(Stall)).unwrap();
    options.converters.insert("boats.example.com".to_owned(), registry::Converter::default());
    let world = crate::support::with_options(options).await;
    world.populate().await;
    world.define().await;
    let mut rafts = definition();
    rafts["metadata"]["name"] = json!("rafts.example.com");
    rafts["spec"]["names"] = json!({"plural": "rafts", "kind": "Raft"});
    world.create_at(&definitions(""), rafts).await.unwrap();
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    world.merge(&definitions("boats.example.com"), label).await.unwrap();
    world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff"}))).await.unwrap();
}

fn definition_of(plural: &str, group: &str, kind: &str) -> Value {
    let mut definition = definition();
    let annotations = json!({"api-approved.kubernetes.io": "unapproved, for a test"});
    definition["metadata"] = json!({"name": format!("{plural}.{group}"), "annotations": annotations});
    definition["spec"]["group"] = json!(group);
    definition["spec"]["names"] = json!({"plural": plural, "kind": kind});
    definition
}

#[tokio::test]
async fn deleting_a_crd_named_like_a_built_in_resource_keeps_its_objects_and_watches() {
    let world = world().await;
    let lease = world.create("leases", json!({"metadata": {"name": "a"}})).await.unwrap();
    let mut watch = world.watch("leases", WatchOptions::default()).await.unwrap();
    let name = "leases.coordination.k8s.io";
    world.establish(name, definition_of("leases", "coordination.k8s.io", "Lease")).await;
    world.undefine(name).await;
    // CRDs are processed in order, so the removal has taken effect once another CRD is established.
    world.define().await;
    assert_eq!(world.read(&at("leases", "a")).await.unwrap(), lease);
    world.create("leases", json!({"metadata": {"name": "b"}})).await.unwrap();
    while next(&mut watch).await.1 != "b" {}
}

#[tokio::test]
async fn a_crd_with_a_built_in_kind_or_group_version_is_not_served() {
    let (world, group) = (world().await, "coordination.k8s.io");
    for (plural, kind) in [("aaa", "Lease"), ("bbb", "Raft")] {
        world.establish(&format!("{plural}.{group}"), definition_of(plural, group, kind)).await;
        for version in ["v1", "v1beta1"] {
            let target = Target::new(GroupVersionResource::new(group, version, plural), "d", "");
            let object = json!({"apiVersion": format!("{group}/{version}"), "kind": kind,
                "metadata": {"name": "a"}, "spec": {"sail": "gaff"}});
            let refusal = world.create_at(&target, object).await.err().map(|status| status.code);
            assert_eq!(refusal, (kind == "Lease" || version == "v1").then_some(404));
        }
    }
}

#[tokio::test]
async fn a_forged_accepted_name_does_not_claim_the_objects_of_another_resource() {
    let world = world().await;
    world.define().await;
    world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff"}))).await.unwrap();
    // The plural conflicts with the short name of boats, so the server does not correct the forged name.
    world.create_at(&definitions(""), definition_of("bo", "example.com", "Raft")).await.unwrap();
    let status = json!({"acceptedNames": {"plural": "boats", "kind": "Raft"},
        "conditions": [{"type": "Established", "status": "True"}]});
    world
        .merge(&definitions("bo.example.com").subresource("status"), json!({"status": status}))
        .await
        .unwrap();
    world.undefine("bo.example.com").await;
    world.read(&boats("v1", "a")).await.unwrap();
}

#[tokio::test]
async fn a_status_update_cannot_claim_the_kind_of_another_crd() {
    let mut world = world().await;
    world.define().await;
    world.establish("rafts.example.com", definition_of("rafts", "example.com", "Raft")).await;
    world.caller = registry::Caller::new("operator", &[]);
    let target = definitions("rafts.example.com").subresource("status");
    for (kind, code) in [("Boat", Some(403)), ("Raft", None)] {
        let written = world.merge(&target, json!({"status": {"acceptedNames": {"kind": kind}}})).await;
        assert_eq!(written.err().map(|status| status.code), code);
    }
}

#[tokio::test]
async fn the_crd_of_every_protected_resource_is_protected() {
    let mut world = world().await;
    world.caller = registry::Caller::new("operator", &[]);
    for row in
        api::protected::TABLE.iter().filter(|row| !row.group.is_empty() && !row.group.ends_with(".k8s.io"))
    {
        let created =
            world.create_at(&definitions(""), definition_of(row.resource, row.group, row.kind)).await;
        assert_eq!(created.unwrap_err().code, 403, "{}", row.id);
    }
    world.establish("rafts.notkontiki.io", definition_of("rafts", "notkontiki.io", "Raft")).await;
}
