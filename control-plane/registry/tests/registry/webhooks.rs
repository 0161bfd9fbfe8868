//! Admission webhooks: matching, request contents and response handling.

use std::{sync::Arc, time::Duration};

use api::{Reason, objects::Target};
use async_trait::async_trait;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use parking_lot::Mutex;
use registry::{
    Caller, PatchBody, WriteOptions,
    outbound::{CallError, Webhooks},
};
use serde_json::{Value, json};

use crate::{
    custom::{boat, boats, definition},
    policies::bind,
    support::{World, as_node, at, config_map, gvr, pod, scope, service, world},
};

type Responder = fn(&str, &Value) -> Result<Value, CallError>;

/// A fake webhook client that records requests and computes each response from the webhook's name and the
/// request.
struct Fake {
    responder: Responder,
    received: Mutex<Vec<(String, Value)>>,
}

#[async_trait]
impl Webhooks for Fake {
    async fn call(&self, config: &Value, body: Bytes, _: Duration) -> Result<Bytes, CallError> {
        let name = config["url"].as_str().unwrap().rsplit('/').next().unwrap().to_owned();
        let review: Value = serde_json::from_slice(&body).unwrap();
        let mut response = (self.responder)(&name, &review["request"])?;
        response["uid"] = review["request"]["uid"].clone();
        self.received.lock().push((name, review["request"].clone()));
        let responder =
            json!({"kind": "AdmissionReview", "apiVersion": review["apiVersion"], "response": response});
        Ok(Bytes::from(responder.to_string()))
    }
}

impl Fake {
    fn names(&self) -> Vec<String> {
        self.received.lock().iter().map(|(name, _)| name.clone()).collect()
    }

    /// Returns and clears the recorded requests.
    fn requests(&self) -> Vec<Value> {
        std::mem::take(&mut *self.received.lock()).into_iter().map(|(_, request)| request).collect()
    }
}

fn allow() -> Result<Value, CallError> {
    Ok(json!({"allowed": true}))
}

fn patch(operations: &Value) -> Result<Value, CallError> {
    Ok(json!({"allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(operations.to_string())}))
}

/// A webhook for all operations on `resources`, with further fields.
fn webhook(name: &str, resources: &[&str], fields: Value) -> Value {
    let mut webhook = json!({"name": format!("{name}.x.io"), "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"url": format!("https://x.io/{name}")},
        "rules": [{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": resources}]});
    for (field, value) in fields.as_object().unwrap() {
        webhook[field] = value.clone();
    }
    webhook
}

async fn configure(world: &World, kind: &str, name: &str, webhooks: Value) {
    let plural = format!("{kind}webhookconfigurations");
    world.create(&plural, json!({"metadata": {"name": name}, "webhooks": webhooks})).await.unwrap();
    // Wait until the configuration is cached.
    world.get(&plural, name).await.unwrap();
}

async fn with(responder: Responder) -> (World, Arc<Fake>) {
    let world = world().await;
    let fake = Arc::new(Fake { responder, received: Mutex::default() });
    world.registry.set_webhooks(fake.clone());
    (world, fake)
}

#[tokio::test]
async fn mutating_webhooks_see_earlier_mutations() {
    let (world, fake) = with(|name, request| match (name, &request["object"]["data"]) {
        ("one", _) => patch(&json!([{"op": "add", "path": "/data/one", "value": "1"}])),
        ("two", data) if data["one"] == "1" => {
            patch(&json!([{"op": "add", "path": "/data/two", "value": "2"}]))
        }
        _ => allow(),
    })
    .await;
    // Configurations are called in name order.
    configure(&world, "mutating", "b", json!([webhook("two", &["configmaps"], json!({}))])).await;
    configure(&world, "mutating", "a", json!([webhook("one", &["configmaps"], json!({}))])).await;
    let created = world.create("configmaps", config_map("c", json!({}))).await.unwrap();
    assert_eq!(created["data"], json!({"k": "v", "one": "1", "two": "2"}));
    assert_eq!(fake.names(), ["one", "two"]);
}

#[tokio::test]
async fn a_webhook_sets_the_status_of_a_node_only_on_create() {
    let (world, _) = with(|_, request| {
        let status = json!({"nodeInfo": {"bootID": request["operation"]}});
        patch(&json!([{"op": "add", "path": "/status", "value": status}]))
    })
    .await;
    configure(&world, "mutating", "a", json!([webhook("status", &["nodes"], json!({}))])).await;
    world.create("nodes", json!({"metadata": {"name": "new"}})).await.unwrap();
    let updated = world.merge(&at("nodes", "new"), json!({"spec": {"unschedulable": true}})).await.unwrap();
    assert_eq!(updated["status"]["nodeInfo"]["bootID"], "CREATE");
}

#[tokio::test]
async fn pod_fields_added_by_a_webhook_are_defaulted() {
    let (world, fake) = with(|name, request| match name {
        "add" => patch(&json!([{"op": "add", "path": "/spec/initContainers",
            "value": [{"name": "i", "image": "i", "resources": {}, "unknown": 1}]}])),
        _ if request["object"]["spec"]["initContainers"].is_null() => allow(),
        _ => patch(&json!([{"op": "add", "path": "/metadata/labels/seen", "value": "yes"}])),
    })
    .await;
    let again = webhook("again", &["pods"], json!({"reinvocationPolicy": "IfNeeded"}));
    configure(&world, "mutating", "a", json!([again, webhook("add", &["pods"], json!({}))])).await;
    let created = world.create("pods", pod("p")).await.unwrap();
    let added = &created["spec"]["initContainers"][0];
    assert_eq!(added["terminationMessagePolicy"], "File");
    assert_eq!(added["volumeMounts"][0]["mountPath"], "/var/run/secrets/kubernetes.io/serviceaccount");
    assert!(added.get("unknown").is_none());
    assert_eq!(created["metadata"]["labels"]["seen"], "yes");
    assert_eq!(fake.names(), ["again", "add", "again"]);
}

#[tokio::test]
async fn validating_webhooks_refuse_writes_and_deletions() {
    let (world, fake) = with(|_, request| {
        let is_bad = |object: &Value| object["data"]["k"] == "bad";
        match is_bad(&request["object"]) || is_bad(&request["oldObject"]) && request["operation"] == "DELETE" {
            true => Ok(json!({"allowed": false, "status": {"message": "bad data", "code": 403, "reason": "Forbidden"}})),
            false => Ok(json!({"allowed": true, "warnings": ["mind the gap"]})),
        }
    })
    .await;
    let bad = || {
        let mut object = config_map("c", json!({}));
        object["data"]["k"] = json!("bad");
        object
    };
    world.create("configmaps", bad()).await.unwrap();
    configure(&world, "validating", "a", json!([webhook("v", &["configmaps"], json!({}))])).await;
    let refused = world.delete("configmaps", "c", json!({"gracePeriodSeconds": 3})).await.unwrap_err();
    assert_eq!(refused.message, "admission webhook \"v.x.io\" denied the request: bad data");
    assert_eq!((refused.code, refused.reason), (403, Some(Reason::Forbidden)));
    let received = fake.requests().remove(0);
    assert_eq!((&received["operation"], &received["object"]), (&json!("DELETE"), &Value::Null));
    assert_eq!(
        received["options"],
        json!({"kind": "DeleteOptions", "apiVersion": "meta.k8s.io/v1", "gracePeriodSeconds": 3})
    );
    let target = at("configmaps", "c");
    let good = PatchBody::Merge(json!({"data": {"k": "good"}}));
    let written = world.registry.patch(&world.caller, &target, good, &WriteOptions::default()).await.unwrap();
    assert_eq!(written.warnings, ["mind the gap"]);
    fake.requests();
    // Wait until the cache reflects the patch. Otherwise the update would go through admission twice.
    world.get("configmaps", "c").await.unwrap();
    world.update("configmaps", bad()).await.unwrap_err();
    assert_eq!(fake.requests().len(), 1, "the webhook is called once per object version");
    let target = at("configmaps", "c");
    let deletion = world.registry.delete(&world.caller, &target, json!({}), &WriteOptions::default()).await;
    assert_eq!(deletion.unwrap().warnings, ["mind the gap"]);
}

#[tokio::test]
async fn a_failed_call_follows_the_failure_policy() {
    let (world, _) = with(|_, _| Err(CallError::Timeout { url: "https://x.io/v?timeout=10s".into() })).await;
    let open = webhook("open", &["configmaps"], json!({"failurePolicy": "Ignore"}));
    configure(&world, "validating", "a", json!([open])).await;
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    configure(&world, "validating", "b", json!([webhook("closed", &["configmaps"], json!({}))])).await;
    let refused = world.create("configmaps", config_map("b", json!({}))).await.unwrap_err();
    assert_eq!(
        refused.message,
        "Internal error occurred: failed calling webhook \"closed.x.io\": failed to call webhook: \
         Post \"https://x.io/v?timeout=10s\": context deadline exceeded"
    );
    assert_eq!(refused.code, 500);
    // A configuration that blocks all writes can still be deleted.
    world.delete("validatingwebhookconfigurations", "b", json!({})).await.unwrap();
}

#[tokio::test]
async fn labels_of_namespace_and_object_select() {
    let (world, fake) = with(|_, _| allow()).await;
    let by_namespace =
        json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "other"}}});
    let by_object = json!({"objectSelector": {"matchLabels": {"a": "1"}}});
    let webhooks = json!([
        webhook("namespace", &["configmaps"], by_namespace),
        webhook("object", &["configmaps"], by_object),
    ]);
    configure(&world, "validating", "a", webhooks).await;
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    assert_eq!(fake.names(), [""; 0]);
    world.create("configmaps", config_map("b", json!({"a": "1"}))).await.unwrap();
    // The update that removes the label still matches the webhook's selector, because the old object has the
    // label.
    world.update("configmaps", config_map("b", json!({}))).await.unwrap();
    assert_eq!(fake.names(), ["object", "object"]);
}

#[tokio::test]
async fn a_dry_run_calls_no_webhook_with_side_effects() {
    let (world, fake) = with(|_, _| allow()).await;
    configure(&world, "validating", "a", json!([webhook("v", &["configmaps"], json!({}))])).await;
    let dry = WriteOptions { dry_run: true, ..WriteOptions::default() };
    let object = config_map("a", json!({}));
    world.create_with("configmaps", object, &dry).await.unwrap();
    let received = fake.requests().remove(0);
    assert_eq!((&received["dryRun"], &received["options"]["dryRun"]), (&json!(true), &json!(["All"])));
}

#[tokio::test]
async fn a_webhook_sees_the_version_that_it_knows() {
    let (world, fake) = with(|_, _| patch(&json!([{"op": "replace", "path": "/spec/metrics/0/resource/target/averageUtilization", "value": 7}]))).await;
    let rules = json!([{"operations": ["CREATE"], "apiGroups": ["autoscaling"], "apiVersions": ["v2"], "resources": ["*"]}]);
    configure(&world, "mutating", "a", json!([webhook("v", &[], json!({"rules": rules}))])).await;
    let object = json!({"metadata": {"name": "a"}, "spec": {"maxReplicas": 3, "targetCPUUtilizationPercentage": 50,
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "w"}}});
    let created = world.create("horizontalpodautoscalers", object).await.unwrap();
    assert_eq!(created["apiVersion"], "autoscaling/v1");
    assert_eq!(created["spec"]["targetCPUUtilizationPercentage"], 7);
    let received = fake.requests().remove(0);
    assert_eq!(received["kind"]["version"], json!("v2"));
    assert_eq!(received["requestKind"]["version"], json!("v1"));
    assert_eq!(received["object"]["apiVersion"], "autoscaling/v2");
}

#[tokio::test]
async fn the_deletion_of_a_collection_has_no_name() {
    let (world, fake) = with(|_, _| allow()).await;
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    configure(&world, "validating", "a", json!([webhook("v", &["configmaps"], json!({}))])).await;
    let (all, list, write) = (scope("configmaps"), registry::ListOptions::default(), WriteOptions::default());
    world.registry.delete_collection(&world.caller, &all, &list, Value::Null, &write).await.unwrap();
    let request = fake.requests().remove(0);
    assert_eq!((request.get("name"), &request["oldObject"]["metadata"]["name"]), (None, &json!("a")));
}

#[tokio::test]
async fn an_eviction_spends_the_budget_as_the_server() {
    let (world, fake) = with(|_, _| Ok(json!({"allowed": true}))).await;
    world.create("pods", pod("p")).await.unwrap();
    let budget = json!({"metadata": {"name": "b"}, "spec": {"selector": {}}});
    world.create("poddisruptionbudgets", budget).await.unwrap();
    for (target, status) in [
        (at("pods", "p"), json!({"phase": "Running"})),
        (at("poddisruptionbudgets", "b"), json!({"disruptionsAllowed": 1, "observedGeneration": 1})),
    ] {
        world.merge(&target.subresource("status"), json!({"status": status})).await.unwrap();
    }
    configure(&world, "validating", "a", json!([webhook("v", &["poddisruptionbudgets/status"], json!({}))]))
        .await;
    world
        .create_at(&at("pods", "p").subresource("eviction"), json!({"metadata": {"name": "p"}}))
        .await
        .unwrap();
    assert_eq!(fake.requests()[0]["userInfo"]["username"], "system:apiserver");
    let budget = world.get("poddisruptionbudgets", "b").await.unwrap();
    assert_eq!(budget["status"]["disruptionsAllowed"], 0);
}

#[tokio::test]
async fn a_mutating_webhook_sees_the_default_labels_of_a_job() {
    let (world, fake) = with(|_, _| Ok(json!({"allowed": true}))).await;
    configure(&world, "mutating", "a", json!([webhook("m", &["jobs"], json!({}))])).await;
    let spec = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]});
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": spec});
    world.create("jobs", json!({"metadata": {"name": "j"}, "spec": {"template": template}})).await.unwrap();
    assert_eq!(fake.requests().remove(0)["object"]["metadata"]["labels"], json!({"a": "b"}));
}

#[tokio::test]
async fn webhooks_receive_bindings_evictions_and_connections() {
    let (world, fake) = with(|_, request| match request["subResource"].as_str() {
        Some("attach") => Ok(json!({"allowed": false, "status": {"message": "not here"}})),
        _ => allow(),
    })
    .await;
    configure(&world, "validating", "a", json!([webhook("v", &["pods", "pods/*"], json!({}))])).await;
    world.create("pods", pod("p")).await.unwrap();
    let binding = json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n1"}});
    world.create_at(&at("pods", "p").subresource("binding"), binding).await.unwrap();
    let connect = at("pods", "p").subresource("attach");
    let options = json!({"kind": "PodAttachOptions", "apiVersion": "v1", "stdin": true});
    let refused =
        world.registry.admit_connect(&world.caller, &connect, options, Default::default()).await.unwrap_err();
    assert_eq!(refused.message, "admission webhook \"v.x.io\" denied the request: not here");
    let eviction = json!({"metadata": {"name": "p"}});
    world.create_at(&at("pods", "p").subresource("eviction"), eviction).await.unwrap();
    let received = fake.requests();
    let received: Vec<String> = received
        .iter()
        .map(|r| format!("{} {} {}", r["operation"], r["subResource"], r["object"]["kind"]).replace('"', ""))
        .collect();
    // The pod update caused by a binding and the deletion caused by an eviction are not admitted again.
    assert_eq!(
        received,
        [
            "CREATE null Pod",
            "CREATE binding Binding",
            "CONNECT attach PodAttachOptions",
            "CREATE eviction Eviction"
        ]
    );
}

#[tokio::test]
async fn a_no_op_update_is_admitted_once() {
    let (world, fake) = with(|_, _| allow()).await;
    configure(&world, "mutating", "a", json!([webhook("m", &["configmaps"], json!({}))])).await;
    let created = world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    // Wait until the object is cached.
    world.get("configmaps", "a").await.unwrap();
    assert_eq!(world.update("configmaps", created.clone()).await.unwrap(), created);
    assert_eq!(fake.names(), ["m", "m"]);
}

#[tokio::test]
async fn a_deferred_deletion_is_admitted_once() {
    let (world, fake) = with(|_, _| allow()).await;
    configure(&world, "validating", "a", json!([webhook("v", &["configmaps"], json!({}))])).await;
    let mut held = config_map("a", json!({}));
    held["metadata"]["finalizers"] = json!(["x.io/a"]);
    world.create("configmaps", held).await.unwrap();
    world.delete("configmaps", "a", json!({})).await.unwrap();
    let free = json!({"metadata": {"finalizers": null}});
    world.merge(&at("configmaps", "a"), free).await.unwrap();
    let operations: Vec<Value> = fake.requests().iter().map(|r| r["operation"].clone()).collect();
    assert_eq!(operations, ["CREATE", "DELETE", "UPDATE"]);
}

#[tokio::test]
async fn names_are_generated_after_mutating_webhooks() {
    let (world, fake) = with(|_, _| allow()).await;
    configure(&world, "mutating", "a", json!([webhook("m", &["configmaps"], json!({}))])).await;
    configure(&world, "validating", "a", json!([webhook("v", &["configmaps"], json!({}))])).await;
    let object = json!({"metadata": {"generateName": "a-"}});
    let created = world.create("configmaps", object).await.unwrap();
    let received = fake.requests();
    assert_eq!(received[0]["name"], Value::Null);
    assert_eq!(received[0]["object"]["metadata"]["uid"], Value::Null);
    assert_eq!(received[1]["name"], created["metadata"]["name"]);
    assert_eq!(received[1]["object"]["metadata"]["uid"], created["metadata"]["uid"]);
}

#[tokio::test]
async fn subresources_are_shown_as_they_are_served() {
    let (world, fake) = with(|_, request| match request["subResource"].as_str() {
        Some("scale") => patch(&json!([{"op": "replace", "path": "/spec/replicas", "value": 5}])),
        // A webhook cannot change the spec during a status update.
        Some("status") => patch(&json!([{"op": "replace", "path": "/spec/type", "value": "NodePort"}])),
        _ => allow(),
    })
    .await;
    world.create("deployments", crate::support::deployment("w")).await.unwrap();
    world
        .create("services", service("s", json!({"type": "LoadBalancer", "ports": [{"port": 80}]})))
        .await
        .unwrap();
    configure(&world, "mutating", "a", json!([webhook("m", &["*/scale", "*/status"], json!({}))])).await;
    let three = PatchBody::Merge(json!({"spec": {"replicas": 3}}));
    let scale: Target = at("deployments", "w").subresource("scale");
    assert_eq!(world.patch(&scale, three).await.unwrap()["spec"]["replicas"], 5);
    assert_eq!(fake.requests()[0]["object"]["kind"], "Scale");
    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": "1.2.3.4"}]}}});
    let service = world.merge(&at("services", "s").subresource("status"), status).await.unwrap();
    assert_eq!(service["spec"]["type"], "LoadBalancer");
}

#[tokio::test]
async fn match_conditions_filter_webhook_requests() {
    let (world, fake) = with(|_, _| allow()).await;
    let conditions = json!([{"name": "skip-me", "expression": "object.metadata.name != 'skip-me'"},
        {"name": "people", "expression": "!request.userInfo.username.startsWith('system:')"},
        {"name": "rights", "expression": "!has(request.subResource)"}]);
    let conditions = json!({ "matchConditions": conditions });
    configure(&world, "mutating", "a", json!([webhook("m", &["configmaps"], conditions)])).await;
    world.create("configmaps", config_map("skip-me", json!({}))).await.unwrap();
    assert_eq!(fake.names(), [""; 0]);
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    assert_eq!(fake.names(), ["m"]);
    // An evaluation error rejects the request, because the failure policy is `Fail`.
    let missing = json!({"matchConditions": [{"name": "x", "expression": "object.data.none == 'a'"}]});
    configure(&world, "validating", "a", json!([webhook("v", &["configmaps"], missing)])).await;
    let refused = world.create("configmaps", config_map("b", json!({}))).await.unwrap_err();
    assert_eq!(
        refused.message,
        "configmaps \"b\" is forbidden: expression 'object.data.none == 'a'' resulted in error: no such key: none"
    );
    let wrong = json!({"matchConditions": [{"name": "x", "expression": "... [] bad expression"}]});
    let wrong = json!({"metadata": {"name": "b"}, "webhooks": [webhook("w", &["pods"], wrong)]});
    let refused = world.create("validatingwebhookconfigurations", wrong).await.unwrap_err();
    assert!(refused.message.contains("compilation failed"), "{refused}");
}

#[tokio::test]
async fn custom_resource_fields_added_by_a_webhook_are_pruned() {
    let (world, fake) = with(|_, _| {
        patch(&json!([{"op": "add", "path": "/spec/motor", "value": 1}, {"op": "add", "path": "/spec/crew", "value": 2}]))
    })
    .await;
    world.define().await;
    configure(&world, "mutating", "a", json!([webhook("m", &["boats"], json!({}))])).await;
    let created = world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff"}))).await.unwrap();
    assert_eq!(created["spec"], json!({"sail": "gaff", "crew": 2}));
    let received = fake.requests().remove(0);
    assert_eq!((&received["kind"]["kind"], &received["object"]["spec"]["crew"]), (&json!("Boat"), &json!(6)));
}

#[tokio::test]
async fn webhooks_annotate_the_audit_record() {
    let (world, _) = with(|name, _| match name {
        "add" => patch(&json!([{"op": "add", "path": "/data/one", "value": "1"}])),
        "say" => Ok(json!({"allowed": true, "auditAnnotations": {"why": "because"}})),
        _ => Err(CallError::Refused("down".into())),
    })
    .await;
    configure(&world, "mutating", "m", json!([webhook("add", &["configmaps"], json!({}))])).await;
    let down = webhook("down", &["configmaps"], json!({"failurePolicy": "Ignore"}));
    configure(&world, "validating", "v", json!([webhook("say", &["configmaps"], json!({})), down])).await;
    for (name, with_contents) in [("a", false), ("b", true)] {
        let options =
            WriteOptions { audit: registry::AuditAnnotations::recorded(with_contents), ..World::strict() };
        world.create_with("configmaps", config_map(name, json!({})), &options).await.unwrap();
        let all = options.audit.all();
        assert_eq!(all["say.x.io/why"], "because");
        assert_eq!(all["failed-open.validating.webhook.admission.k8s.io/round_0_index_1"], "down.x.io");
        assert_eq!(
            all["mutation.webhook.admission.k8s.io/round_0_index_0"],
            r#"{"configuration":"m","webhook":"add.x.io","mutated":true}"#
        );
        assert_eq!(all.contains_key("patch.webhook.admission.k8s.io/round_0_index_0"), with_contents);
    }
}

#[tokio::test]
async fn a_webhook_does_not_block_recovery() {
    let down: Responder = |_, _| Err(CallError::Refused("no endpoints".into()));
    let denying: Responder = |_, _| Ok(json!({"allowed": false}));
    for (responder, is_down) in [(down, true), (denying, false)] {
        let (world, _) = with(responder).await;
        for kind in ["mutating", "validating"] {
            configure(&world, kind, "all", json!([webhook("all", &["*/*"], json!({}))])).await;
        }
        let master = |name| Caller::new(name, &["system:masters"]);
        let scheduler = Caller::new("system:kube-scheduler", &[]);
        for (caller, plural, namespace, name, is_allowed) in [
            (master("system:apiserver"), "namespaces", "", "impostor", false),
            (Caller::server(), "namespaces", "", "kube-system", true),
            (Caller::server(), "namespaces", "", "kube-node-lease", true),
            (master("kontiki-admin"), "secrets", "kube-system", "bootstrap-token-a", true),
            (master("kontiki-admin"), "secrets", "d", "a", false),
            (master("alice"), "secrets", "kube-system", "bootstrap-token-b", false),
            (Caller::new("kontiki-admin", &[]), "secrets", "kube-system", "bootstrap-token-c", false),
            (scheduler, "leases", "kube-system", "kube-scheduler", true),
            (as_node("n1"), "leases", "kube-node-lease", "n1", true),
            (as_node("n1"), "nodes", "", "n1", is_down),
            (master("alice"), "nodes", "", "n2", false),
        ] {
            let (target, object) =
                (Target::new(gvr(plural), namespace, ""), json!({"metadata": {"name": name}}));
            match world.registry.create(&caller, &target, object, &World::strict()).await {
                Ok(_) => assert!(is_allowed, "{plural} {name}"),
                Err(why) => {
                    assert!(!is_allowed && why.message.contains("all.x.io"), "{plural} {name}: {why}")
                }
            }
        }
    }
}

/// A webhook client whose calls never get a response, except that the webhook `deny` rejects after a second.
struct Hanging;

#[async_trait]
impl Webhooks for Hanging {
    async fn call(&self, config: &Value, body: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
        let latency = Duration::from_secs(1);
        if config["url"] == "https://x.io/deny" && timeout > latency {
            tokio::time::sleep(latency).await;
            let deny = Fake { responder: |_, _| Ok(json!({"allowed": false})), received: Mutex::default() };
            return deny.call(config, body, timeout).await;
        }
        tokio::time::sleep(timeout).await;
        Err(CallError::Timeout { url: String::new() })
    }
}

#[tokio::test(start_paused = true)]
async fn hanging_webhooks_do_not_time_out_a_registration() {
    let world = world().await;
    world.registry.set_webhooks(Arc::new(Hanging));
    for kind in ["mutating", "validating"] {
        let all = ["a", "b", "c"].map(|name| webhook(name, &["*/*"], json!({"timeoutSeconds": 30})));
        configure(&world, kind, "all", json!(all)).await;
    }
    let master = |name| Caller::new(name, &["system:masters"]);
    let placeholder = json!({"name": "n1", "annotations": {api::identity::RESERVED: "true"}});
    for (caller, metadata, expected) in [
        (master("kontiki-admin"), placeholder, (true, 6)),
        (as_node("n1"), json!({"name": "n1"}), (true, 24)),
        (master("alice"), json!({"name": "n2"}), (false, 30)),
    ] {
        let (target, started) = (Target::new(gvr("nodes"), "", ""), tokio::time::Instant::now());
        let node = json!({"metadata": metadata, "status": {"nodeInfo": {"machineID": caller.user}}});
        let result = world.registry.create(&caller, &target, node, &World::strict()).await.map(drop);
        assert_eq!((result.is_ok(), started.elapsed().as_secs()), expected, "{}: {result:?}", caller.user);
    }
}

#[tokio::test(start_paused = true)]
async fn a_webhook_after_a_hanging_one_can_still_reject_a_node() {
    let world = world().await;
    world.registry.set_webhooks(Arc::new(Hanging));
    let all = [("hang", "nodes"), ("unrelated", "pods"), ("deny", "nodes")];
    let all = all.map(|(name, resource)| webhook(name, &[resource], json!({})));
    configure(&world, "mutating", "all", json!(all)).await;
    let (target, node) = (Target::new(gvr("nodes"), "", ""), json!({"metadata": {"name": "n1"}}));
    let result = world.registry.create(&as_node("n1"), &target, node, &World::strict()).await;
    let why = result.map(drop).unwrap_err();
    assert!(why.message.contains("deny.x.io"), "{why}");
}

#[tokio::test]
async fn metadata_that_a_webhook_damages_is_repaired_with_a_warning() {
    fn owner() -> Value {
        json!({"apiVersion": "v1", "kind": "Node", "name": "n", "uid": "u"})
    }
    let (world, _) = with(|_, request| match request["name"].as_str().unwrap() {
        "owners" => patch(&json!([{"op": "add", "path": "/metadata/ownerReferences/-", "value": owner()}])),
        "managers" => {
            patch(&json!([{"op": "add", "path": "/metadata/managedFields", "value": [{"manager": "x"}]}]))
        }
        _ => allow(),
    })
    .await;
    configure(&world, "mutating", "m", json!([webhook("m", &["configmaps"], json!({}))])).await;
    for (name, owners, expected) in [
        ("client", 2, "ownerReferences contains duplicate entries;"),
        ("owners", 1, "ownerReferences contains duplicate entries after mutating admission"),
        ("managers", 1, "managedFields was in an invalid state after admission"),
    ] {
        let object = json!({"metadata": {"name": name, "ownerReferences": vec![owner(); owners]}});
        let written = world
            .registry
            .create(&world.caller, &at("configmaps", ""), object, &World::strict())
            .await
            .unwrap();
        assert!(matches!(&written.warnings[..], [only] if only.contains(expected)), "{:?}", written.warnings);
        let stored: Value = serde_json::from_slice(&written.json).unwrap();
        assert_eq!(stored["metadata"]["ownerReferences"], json!([owner()]), "{name}");
        assert_ne!(stored["metadata"]["managedFields"][0]["manager"], "x", "{name}");
    }
}

#[tokio::test]
async fn a_failed_conversion_follows_the_failure_policy_of_a_policy() {
    let validating = json!({"validations": [{"expression": "true"}]});
    let mutating = json!({"reinvocationPolicy": "Never",
        "mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": "Object{}"}}]});
    let mut conditional = mutating.clone();
    conditional["matchConditions"] = json!([{"name": "c", "expression": "true"}]);
    for (kind, mut spec, binding, code) in [
        ("validating", validating, json!({"validationActions": ["Deny"]}), 422),
        ("mutating", mutating, json!({}), 403),
        ("mutating", conditional, json!({}), 403),
    ] {
        let (world, _) = with(|_, _| Err(CallError::Refused("down".into()))).await;
        let mut defined = definition();
        defined["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": {
            "clientConfig": {"url": "https://x.io/convert"}, "conversionReviewVersions": ["v1"]}});
        world.define_as(defined).await;
        spec["matchConstraints"] = json!({"resourceRules": [{"apiGroups": ["example.com"],
            "apiVersions": ["v1beta1"], "operations": ["CREATE"], "resources": ["boats"]}]});
        for (name, failure_policy, expected) in [("a", "Ignore", Ok(())), ("b", "Fail", Err(code))] {
            spec["failurePolicy"] = failure_policy.into();
            bind(&world, kind, name, spec.clone(), binding.clone()).await;
            let created = world.create_at(&boats("v1", ""), boat(name, json!({"sail": "gaff"}))).await;
            assert_eq!(created.map(drop).map_err(|refused| refused.code), expected, "{spec}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_earliest_rejection_of_a_validating_webhook_is_reported() {
    let world = world().await;
    world.registry.set_webhooks(Arc::new(Hanging));
    let all = ["hang", "deny"].map(|name| webhook(name, &["configmaps"], json!({})));
    configure(&world, "validating", "all", json!(all)).await;
    let refused = world.create("configmaps", config_map("c", json!({}))).await.unwrap_err();
    assert_eq!(refused.code, 400, "{refused}");
}

#[tokio::test]
async fn a_patch_that_is_not_a_list_of_operations_follows_the_failure_policy() {
    let (world, _) = with(|_, _| patch(&json!([[]]))).await;
    let open = webhook("open", &["configmaps"], json!({"failurePolicy": "Ignore"}));
    configure(&world, "mutating", "a", json!([open])).await;
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
}

#[tokio::test]
async fn node_restriction_checks_a_write_before_and_after_its_mutation() {
    // The webhook replaces the metadata fields that the annotation `set` has.
    let (world, fake) = with(|_, request| {
        let fields = api::meta::annotation(&request["object"], "set").unwrap_or("{}");
        let fields: serde_json::Map<String, Value> = serde_json::from_str(fields).unwrap();
        let add = |(key, value)| json!({"op": "add", "path": format!("/metadata/{key}"), "value": value});
        patch(&fields.into_iter().map(add).collect())
    })
    .await;
    configure(&world, "mutating", "a", json!([webhook("m", &["nodes"], json!({}))])).await;
    let role = json!({"node-role.kubernetes.io/worker": ""});
    let owners = json!([{"apiVersion": "v1", "kind": "Namespace", "name": "d", "uid": "1"}]);
    for (mut metadata, set, expected, calls) in [
        (json!({"name": "n1", "labels": role}), json!({"labels": {}}), Err(403), 0),
        (json!({"name": "n1", "finalizers": ["a.io/b"]}), json!({"finalizers": []}), Err(403), 0),
        (json!({"name": "n1", "ownerReferences": owners}), json!({}), Err(403), 0),
        (json!({"name": "Invalid Name"}), json!({}), Err(403), 0),
        (json!({"generateName": "n1"}), json!({"name": "n1"}), Err(403), 0),
        (json!({"name": "n1"}), json!({"labels": role}), Err(403), 1),
        (json!({"name": "n1"}), json!({"name": "n2"}), Err(403), 1),
        (json!({"name": "n1"}), json!({"finalizers": ["a.io/b"], "ownerReferences": owners}), Ok(()), 1),
    ] {
        metadata["annotations"] = json!({"set": set.to_string()});
        let (node, body) = (as_node("n1"), json!({"metadata": metadata}));
        let created = world.registry.create(&node, &at("nodes", ""), body, &World::strict()).await;
        let outcome = (created.map(drop).map_err(|refused| refused.code), fake.requests().len());
        assert_eq!(outcome, (expected, calls), "{metadata}");
    }
}

#[tokio::test]
async fn a_mutation_cannot_move_an_object_or_replace_its_identity() {
    let (world, _) = with(|_, request| match request["object"]["data"]["change"].as_str() {
        Some(field) => patch(&json!([{"op": "add", "path": format!("/metadata/{field}"), "value": "other"}])),
        None => allow(),
    })
    .await;
    configure(&world, "mutating", "a", json!([webhook("m", &["configmaps"], json!({}))])).await;
    world.create("configmaps", config_map("c", json!({}))).await.unwrap();
    for (field, of_post, of_apply, of_update) in
        [("namespace", Some(400), Some(400), 400), ("name", None, Some(400), 422), ("uid", None, None, 422)]
    {
        let object = |name: &str| json!({"metadata": {"name": name}, "data": {"change": field}});
        let code = |written: Result<Value, api::Status>| written.err().map(|refused| refused.code);
        assert_eq!(code(world.create("configmaps", object(field)).await), of_post, "{field}");
        let apply = PatchBody::Apply { object: object("new"), force: false };
        assert_eq!(code(world.patch(&at("configmaps", "new"), apply).await), of_apply, "{field}");
        assert_eq!(code(world.update("configmaps", object("c")).await), Some(of_update), "{field}");
    }
}

#[tokio::test]
async fn a_request_keeps_its_submitted_name_when_its_object_is_renamed() {
    for (field, expected) in [("name", ["old", "old", "old"]), ("generateName", ["", "", "new"])] {
        let (world, fake) = with(|name, _| match name {
            "rename" => patch(&json!([{"op": "add", "path": "/metadata/name", "value": "new"}])),
            _ => allow(),
        })
        .await;
        let [rename, later] = ["rename", "later"].map(|name| webhook(name, &["configmaps"], json!({})));
        configure(&world, "mutating", "a", json!([rename, later])).await;
        configure(&world, "validating", "a", json!([later])).await;
        world.create("configmaps", json!({"metadata": {field: "old"}})).await.unwrap();
        let requests = fake.requests();
        let names: Vec<_> = requests.iter().map(|one| one["name"].as_str().unwrap_or_default()).collect();
        assert_eq!(names, expected);
    }
}

#[tokio::test]
async fn later_mutating_webhooks_see_an_unknown_field_of_a_custom_resource() {
    let (world, fake) = with(|name, _| match name {
        "add" => patch(&json!([{"op": "add", "path": "/spec/unknown", "value": 1}])),
        _ => allow(),
    })
    .await;
    world.define().await;
    configure(
        &world,
        "mutating",
        "a",
        json!(["add", "later"].map(|name| webhook(name, &["boats"], json!({})))),
    )
    .await;
    let created = world.create_at(&boats("v1", ""), boat("b", json!({"sail": "gaff"}))).await.unwrap();
    assert_eq!(fake.requests()[1]["object"]["spec"]["unknown"], 1);
    assert_eq!(created["spec"].get("unknown"), None);
}

#[tokio::test]
async fn a_large_patch_is_audited_whole() {
    let (world, _) =
        with(|_, _| patch(&json!([{"op": "add", "path": "/data/k", "value": "x".repeat(20_000)}]))).await;
    configure(&world, "mutating", "a", json!([webhook("m", &["configmaps"], json!({}))])).await;
    let options = WriteOptions { audit: registry::AuditAnnotations::recorded(true), ..World::strict() };
    world.create_with("configmaps", config_map("c", json!({})), &options).await.unwrap();
    let recorded = &options.audit.all()["patch.webhook.admission.k8s.io/round_0_index_0"];
    assert_eq!(serde_json::from_str::<Value>(recorded).unwrap()["patchType"], "JSONPatch");
}

#[tokio::test(start_paused = true)]
async fn all_validating_webhooks_are_called_at_once() {
    let world = world().await;
    world.registry.set_webhooks(Arc::new(Hanging));
    let fields = json!({"failurePolicy": "Ignore", "timeoutSeconds": 5});
    let all = (0..100).map(|n| webhook(&format!("w{n}"), &["configmaps"], fields.clone()));
    configure(&world, "validating", "all", all.collect()).await;
    let started = tokio::time::Instant::now();
    world.create("configmaps", config_map("c", json!({}))).await.unwrap();
    assert_eq!(started.elapsed().as_secs(), 5);
}

#[tokio::test]
async fn a_field_set_that_a_webhook_makes_unreadable_is_restored() {
    let (world, _) = with(|_, _| {
        patch(
            &json!([{"op": "replace", "path": "/metadata/managedFields/0/fieldsV1", "value": {"spec": {}}}]),
        )
    })
    .await;
    configure(&world, "mutating", "a", json!([webhook("m", &["configmaps"], json!({}))])).await;
    let created = world.create("configmaps", config_map("c", json!({}))).await.unwrap();
    assert!(created["metadata"]["managedFields"][0]["fieldsV1"]["f:data"].is_object(), "{created}");
}
