//! Writes that leave parts of an object unparsed have the same results as writes that parse all of it.

use std::sync::Arc;

use api::Status;
use registry::{
    Options, PatchBody,
    admission::{AdmissionPlugin, Request},
};
use serde_json::{Value, json};

use crate::{
    custom::{boat, boats},
    support::{World, as_node, at, deployment, pod, with_options, world},
};

/// An admission plugin that rejects pods whose containers were left unparsed. If the flag is `true`, it also
/// forces writes to parse `managedFields`.
struct Inspector(bool);

#[async_trait::async_trait]
impl AdmissionPlugin for Inspector {
    fn name(&self) -> &str {
        "Inspector"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.stores_object()
    }

    fn reads_managed_fields(&self) -> bool {
        self.0
    }

    async fn validate(&self, request: &Request<'_>, object: &Value) -> Result<(), Status> {
        let is_partial = request.is_for("", "pods") && object["spec"]["containers"].is_null();
        if is_partial { Err(request.forbid("no containers")) } else { Ok(()) }
    }
}

fn remove_volatile_fields(value: &mut Value) {
    const VOLATILE: [&str; 5] = ["uid", "resourceVersion", "creationTimestamp", "time", "lastTransitionTime"];
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|key, _| !VOLATILE.contains(&key.as_str()));
        fields.values_mut().for_each(remove_volatile_fields);
    }
    value.as_array_mut().into_iter().flatten().for_each(remove_volatile_fields);
}

/// Returns the response to each write in the life of a pod, a Deployment and a custom resource.
async fn responses(world: &World) -> Value {
    let mut object = pod("p");
    object["spec"]["automountServiceAccountToken"] = json!(false);
    object["spec"]["volumes"] = json!([{"name": "v"}]);
    object["spec"]["containers"][0]["env"] = json!([{"name": "B", "value": "]\\\""}, {"name": "A"}]);
    let mut all = vec![world.create("pods", object).await.unwrap()];
    world.bind("p", "n").await.unwrap();
    let status = at("pods", "p").subresource("status");
    let ready = |value: &str| json!({"status": {"conditions": [{"type": "Ready", "status": value}]}});
    for (node, patch, is_accepted) in [
        ("n", ready("False"), true),
        ("n", ready("False"), true),
        ("other", ready("True"), false),
        ("n", ready("True"), true),
        ("n", json!({"metadata": {"annotations": {"a": "b"}}, "status": {"conditions": null}}), true),
        ("n", json!({"metadata": {"labels": {"a": "b"}}}), false),
        ("n", json!({"status": {"phase": 1}}), false),
        ("n", json!({"spec": {"containers": [{"name": "c", "image": "ignored"}]}}), true),
        ("n", json!({"spec": {"containers": [{"name": "c", "unknown": 1}]}}), false),
        ("n", json!({"metadata": {"managedFields": [{}]}, "status": {"phase": "Running"}}), true),
    ] {
        let body = PatchBody::Strategic(patch.clone());
        let result = world.registry.patch(&as_node(node), &status, body, &World::strict()).await;
        assert_eq!(result.is_ok(), is_accepted, "{patch}");
        all.push(match result {
            Ok(written) => serde_json::from_slice(&written.json).unwrap(),
            Err(status) => json!(status.message),
        });
    }
    let status = at("deployments", "w").subresource("status");
    let mut object = world.create("deployments", deployment("w")).await.unwrap();
    object["status"]["replicas"] = json!(1);
    object["spec"]["template"]["spec"]["hostname"] = json!("ignored");
    all.push(world.update_at(&status, object).await.unwrap());
    all.push(world.merge(&status, json!({"status": {"replicas": 2}})).await.unwrap());
    let refused = world.merge(&status, json!({"status": {"replicas": "x"}})).await.unwrap_err();
    all.push(json!(refused.code));
    all.extend(Box::pin(custom_responses(world)).await);
    all.iter_mut().for_each(remove_volatile_fields);
    Value::Array(all)
}

async fn custom_responses(world: &World) -> Vec<Value> {
    world.define().await;
    let object = boat("b", json!({"sail": "gaff", "cargo": {"a": {"b": [1], "c": {}}, "d": null}}));
    let mut object = world.create_at(&boats("v1", ""), object).await.unwrap();
    let mut all = vec![object.clone()];
    object["spec"]["crew"] = json!(2);
    all.push(world.update_at(&boats("v1", "b"), object).await.unwrap());
    for (version, subresource, patch) in [
        ("v1", "status", json!({"status": {"speed": 1}, "spec": {"crew": 3}})),
        ("v1beta1", "", json!({"spec": {"cargo": {"a": 1}, "replicas": 1}})),
        ("v1", "scale", json!({"spec": {"replicas": 2}})),
        ("v1", "", json!({"spec": {"cargo": null}})),
    ] {
        all.push(world.merge(&boats(version, "b").subresource(subresource), patch).await.unwrap());
    }
    all
}

#[tokio::test]
async fn creates_bindings_and_status_writes_do_not_depend_on_how_much_is_parsed() {
    let partial = Box::pin(responses(&world().await)).await;
    for reads_managed_fields in [false, true] {
        let mut options = Options::default();
        options.admission.register(Arc::new(Inspector(reads_managed_fields))).unwrap();
        let inspected = with_options(options).await;
        inspected.populate().await;
        assert_eq!(partial, Box::pin(responses(&inspected)).await);
    }
}
