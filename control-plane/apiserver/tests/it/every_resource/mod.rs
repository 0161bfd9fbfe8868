//! Invariant C1 for every resource, subresource and verb in discovery, over REST and gRPC.
//!
//! A new resource fails these tests until `objects.yaml` has an object for it, and a new subresource until
//! [`own_fields`] says what it may change.

mod walk;

use std::collections::{BTreeMap, BTreeSet};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use kontiki_apiserver::Options;
use serde_json::{Value, json};

use self::walk::{Entry, Request, Transport, USER, Walk};
use crate::harness::{Cluster, DEADLINE, https, named, wait_for};

const TRANSPORTS: [Transport; 2] = [Transport::Rest, Transport::Grpc];
const REGISTRATION: &str = "admissionregistration.k8s.io";
/// The message of the policy and the webhooks that deny everything.
const DENIED: &str = "everything is denied";
/// The message for an update with an outdated resource version.
const MODIFIED: &str = "the object has been modified";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Denier {
    Nothing,
    Policy,
    Webhook(&'static str),
}

/// Whether kube-apiserver lets a rule for all resources and operations deny the request.
fn is_denied_upstream(denier: Denier, entry: &Entry, verb: &str) -> bool {
    let is_connect = entry.kind.ends_with("Options");
    let is_admitted = is_connect || !matches!(verb, "get" | "list" | "watch");
    // pkg/kubeapiserver/admission/exclusion, which v1.37 also applies to webhooks.
    let is_review = matches!(entry.group.as_str(), "authentication.k8s.io" | "authorization.k8s.io");
    let is_exempt = match denier {
        Denier::Nothing => true,
        // `admissionResources` in k8s.io/apiserver pkg/admission/plugin/policy/generic.
        Denier::Policy => entry.group == REGISTRATION && entry.resource.contains("admissionpolic"),
        // `IsExemptAdmissionConfigurationResource` in k8s.io/apiserver pkg/admission/plugin/webhook.
        Denier::Webhook(_) => entry.group == REGISTRATION,
    };
    is_admitted && !is_review && !is_exempt
}

/// Sends every verb to every resource and subresource, with writes as dry runs, and checks which are denied.
async fn check_every_request(cluster: &Cluster, walk: &mut Walk, denier: Denier) {
    let mut faults = Vec::new();
    for entry in &walk.entries.clone() {
        for (verb, by) in entry.verbs.iter().flat_map(|verb| TRANSPORTS.map(|by| (verb.as_str(), by))) {
            // The gRPC message for a deletion cannot name a subresource.
            if by == Transport::Grpc && verb == "delete" && !entry.subresource.is_empty() {
                continue;
            }
            let outcome = loop {
                let body = match verb {
                    _ if entry.is_stream() => json!({}),
                    "create" => entry.body.clone(),
                    "update" | "patch" | "apply" => unchanged(walk, entry, verb).await,
                    _ => Value::Null,
                };
                let request = Request { entry, verb, body: &body, manager: "walk", dry_run: true };
                match walk.send(cluster, by, request).await {
                    // One of the server's own controllers has just written the status.
                    Err(status) if status.message.contains(MODIFIED) => {}
                    outcome => break outcome,
                }
            };
            let is_right = match &outcome {
                Err(status) if entry.is_stream() && by == Transport::Grpc => status.code == 405,
                Err(status) if status.message.contains(DENIED) => is_denied_upstream(denier, entry, verb),
                _ if is_denied_upstream(denier, entry, verb) => false,
                Ok(()) => true,
                // No node runs, and admission precedes the check for an existing object.
                Err(status) => {
                    entry.is_stream()
                        || entry.group == "metrics.k8s.io" && (verb, status.code) == ("get", 404)
                        || verb == "create" && status.is(api::Reason::AlreadyExists)
                }
            };
            if !is_right {
                faults.push(format!(
                    "{by:?} {verb} {}: {:?}",
                    entry.path(),
                    outcome.map_err(|why| why.message)
                ));
            }
        }
    }
    assert!(faults.is_empty(), "with {denier:?} denying:\n{}", faults.join("\n"));
}

/// Returns the body of a write that changes nothing.
async fn unchanged(walk: &mut Walk, entry: &Entry, verb: &str) -> Value {
    let path = if entry.serves("get") { entry.path() } else { entry.object() };
    let stored = walk.admin.get(&path).await.json();
    match verb {
        "update" => stored,
        _ => {
            json!({"apiVersion": stored["apiVersion"], "kind": stored["kind"], "metadata": {"name": entry.name}})
        }
    }
}

async fn check_denier(denier: Denier) {
    let cluster = Cluster::start().await;
    let mut walk = Walk::prepare(&cluster).await;
    let rules =
        json!([{"apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*/*"], "operations": ["*"]}]);
    let objects = if let Denier::Webhook(plural) = denier {
        let issued = cluster.authority.issue_server("webhook", &[], &[], &[[127, 0, 0, 1].into()]).unwrap();
        let address = https::serve(&issued, None, |request, _| deny(request)).await;
        let target = json!({"url": format!("https://{address}"), "caBundle": STANDARD.encode(cluster.authority.certificate())});
        let webhook = json!({"name": "deny.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"],
            "clientConfig": target, "rules": rules});
        vec![(plural, "webhooks", json!([webhook]))]
    } else {
        let validations = json!([{"expression": "false", "message": DENIED}]);
        let policy = json!({"matchConstraints": {"resourceRules": rules}, "validations": validations});
        let binding = json!({"policyName": "deny", "validationActions": ["Deny"]});
        vec![
            ("validatingadmissionpolicies", "spec", policy),
            ("validatingadmissionpolicybindings", "spec", binding),
        ]
    };
    for (plural, field, value) in objects {
        let object = json!({"metadata": {"name": "deny"}, field: value});
        walk.admin.create(&format!("/apis/{REGISTRATION}/v1/{plural}"), &object).await;
    }
    let (path, probe) = ("/api/v1/namespaces/default/configmaps?dryRun=All", named("ConfigMap", "probe"));
    wait_for("the denial", async || walk.admin.post(path, &probe).await.message().contains(DENIED)).await;
    check_every_request(&cluster, &mut walk, denier).await;
}

async fn deny(request: http::Request<Incoming>) -> https::Reply {
    let mut review: Value = serde_json::from_slice(&request.into_body().collect().await?.to_bytes()).unwrap();
    review["response"] =
        json!({"uid": review["request"]["uid"], "allowed": false, "status": {"message": DENIED}});
    review["request"].take();
    Ok(http::Response::new(Full::new(Bytes::from(review.to_string()))))
}

#[tokio::test]
async fn a_policy_denies_exactly_what_it_denies_upstream() {
    check_denier(Denier::Policy).await;
}

#[tokio::test]
async fn a_validating_webhook_denies_exactly_what_it_denies_upstream() {
    check_denier(Denier::Webhook("validatingwebhookconfigurations")).await;
}

#[tokio::test]
async fn a_mutating_webhook_denies_exactly_what_it_denies_upstream() {
    check_denier(Denier::Webhook("mutatingwebhookconfigurations")).await;
}

#[tokio::test]
async fn every_request_is_audited_once_and_alike_on_both_transports() {
    let directory = tempfile::tempdir().unwrap();
    let (policy, log) = (directory.path().join("policy.yaml"), directory.path().join("audit.log"));
    let rules = json!([{"level": "RequestResponse", "users": [USER], "omitStages": ["RequestReceived"]}]);
    std::fs::write(
        &policy,
        json!({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": rules}).to_string(),
    )
    .unwrap();
    let mut options = Options::default();
    (options.audit.policy_file, options.audit.log_path) = (Some(policy), Some(log.clone()));
    let cluster = Cluster::start_with(options, Default::default()).await;
    let mut walk = Walk::prepare(&cluster).await;
    check_every_request(&cluster, &mut walk, Denier::Nothing).await;
    let mut sent = std::mem::take(&mut walk.sent);
    let Cluster { stop, served, .. } = cluster;
    drop((walk, stop));
    tokio::time::timeout(DEADLINE, served).await.expect("the server stops in time").unwrap();

    let log = std::fs::read_to_string(log).unwrap();
    assert!(!log.contains("never-logged") && !log.contains(r#""token":"ey"#), "the log has a token");
    let (mut audited, mut shapes) = (Vec::new(), BTreeMap::<_, BTreeSet<_>>::new());
    for event in log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()) {
        if event["stage"] != "ResponseComplete" {
            continue;
        }
        let key = [
            "/verb",
            "/objectRef/apiGroup",
            "/objectRef/apiVersion",
            "/objectRef/resource",
            "/objectRef/subresource",
        ]
        .map(|path| event.pointer(path).and_then(Value::as_str).unwrap_or_default().to_owned());
        let code = event["responseStatus"]["code"].as_u64().unwrap();
        if code < 300 && key[4] != "log" {
            // The walk sends a body with a deletion only over gRPC.
            let has_request = event["requestObject"].is_object() && !key[0].starts_with("delete");
            shapes.entry(key.clone()).or_default().insert((
                code,
                has_request,
                event["responseObject"].is_object(),
            ));
        }
        audited.push(key);
    }
    sent.sort();
    audited.sort();
    let difference = sent.iter().zip(&audited).find(|(sent, audited)| sent != audited);
    assert_eq!((difference, audited.len()), (None, sent.len()));
    shapes.retain(|_, shapes| shapes.len() > 1);
    assert!(shapes.is_empty(), "the code or the recorded objects differ: {shapes:?}");
}

/// The metadata that the tests try to change through every subresource.
const METADATA: [&str; 4] = ["labels", "annotations", "finalizers", "ownerReferences"];

/// Returns the [`METADATA`] that upstream's strategy lets a subresource change, and its other fields.
fn own_fields(entry: &Entry) -> (&'static [&'static str], &'static [&'static str]) {
    match (entry.resource.as_str(), entry.subresource.as_str()) {
        ("deployments", "status") => (&["annotations", "finalizers", "ownerReferences"], &["/status"]),
        ("pods", "status") => (&["labels", "annotations", "finalizers"], &["/status"]),
        (
            "certificatesigningrequests"
            | "cronjobs"
            | "customresourcedefinitions"
            | "daemonsets"
            | "horizontalpodautoscalers"
            | "ingresses"
            | "jobs"
            | "namespaces"
            | "nodes"
            | "persistentvolumeclaims"
            | "persistentvolumes"
            | "poddisruptionbudgets"
            | "replicasets"
            | "replicationcontrollers"
            | "resourcequotas"
            | "services"
            | "statefulsets",
            "status",
        ) => (&METADATA, &["/status"]),
        (_, "status") => (&[], &["/status"]),
        (_, "approval") => (&METADATA, &["/status/conditions"]),
        (_, "finalize") => (&METADATA, &["/spec/finalizers"]),
        ("boats", "scale") => (&[], &["/spec/crew"]),
        (_, "scale") => (&[], &["/spec/replicas"]),
        (_, "ephemeralcontainers") => (&[], &["/spec/ephemeralContainers"]),
        (_, "resize") => (&[], &["/spec/resources"]),
        (_, "binding") => (&["labels", "annotations"], &["/spec/nodeName", "/status/conditions"]),
        (_, "eviction") => (
            &[],
            &["/metadata/deletionTimestamp", "/metadata/deletionGracePeriodSeconds", "/status/conditions"],
        ),
        (_, "token") => (&[], &[]),
        _ => panic!("own_fields lacks {}", entry.path()),
    }
}

/// Changes a body's metadata, and removes the fields of its spec and status that are not in `own`.
fn tamper(body: &mut Value, verb: &str, own: &[&str], mark: &str) {
    for root in ["spec", "status"].into_iter().filter(|root| !own.contains(&format!("/{root}").as_str())) {
        let fields = body.get_mut(root).and_then(Value::as_object_mut).into_iter().flatten();
        for (key, value) in fields.filter(|(key, _)| !own.contains(&format!("/{root}/{key}").as_str())) {
            match key.as_str() {
                // A resize must keep the list of containers.
                "containers" => value[0]["image"] = mark.into(),
                _ => *value = Value::Null,
            }
        }
    }
    let metadata = &mut body["metadata"];
    (metadata["labels"][mark], metadata["annotations"][mark]) = ("a".into(), "a".into());
    metadata["finalizers"] = json!([format!("example.com/{mark}")]);
    metadata["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "Node", "name": mark, "uid": mark}]);
    if verb != "apply" {
        metadata["managedFields"] = json!([{"manager": "forged", "operation": "Apply", "apiVersion": "v1",
            "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {}}}]);
    }
}

/// Returns the pointers of the fields that differ, two levels deep.
fn changes(before: &Value, after: &Value) -> BTreeSet<String> {
    let mut pointers = BTreeSet::new();
    for (root, value) in [before, after].into_iter().flat_map(|object| object.as_object().unwrap()) {
        match value.as_object() {
            Some(fields) => pointers.extend(fields.keys().map(|key| format!("/{root}/{key}"))),
            None => pointers.extend([format!("/{root}")]),
        }
    }
    let kept_by_server = ["/metadata/resourceVersion", "/metadata/generation", "/metadata/managedFields"];
    pointers.retain(|at| before.pointer(at) != after.pointer(at) && !kept_by_server.contains(&at.as_str()));
    pointers
}

#[tokio::test]
async fn a_subresource_changes_only_its_own_fields() {
    let mut faults = Vec::new();
    for by in TRANSPORTS {
        let cluster = Cluster::start().await;
        let mut walk = Walk::prepare(&cluster).await;
        let mut entries = walk.entries.clone();
        entries.retain(|entry| !entry.subresource.is_empty() && !entry.is_stream());
        // The pod is terminating after its eviction.
        entries.sort_by_key(|entry| entry.subresource == "eviction");
        for entry in &entries {
            let (metadata, own) = own_fields(entry);
            for verb in entry.verbs.iter().map(String::as_str).filter(|verb| *verb != "get") {
                let mark = format!("{}-{verb}", entry.subresource);
                let (before, outcome) = loop {
                    let before = walk.admin.get(&entry.object()).await.json();
                    let mut body = match verb {
                        "create" => entry.body.clone(),
                        "apply" => unchanged(&mut walk, entry, verb).await,
                        _ => unchanged(&mut walk, entry, "update").await,
                    };
                    tamper(&mut body, verb, own, &mark);
                    if entry.subresource == "scale" {
                        body["spec"] = json!({"replicas": verb.len() + usize::from(verb == "apply") * 2});
                    }
                    let request = Request { entry, verb, body: &body, manager: &mark, dry_run: false };
                    match walk.send(&cluster, by, request).await {
                        // One of the server's own controllers has just written the status.
                        Err(status) if status.message.contains(MODIFIED) => {}
                        outcome => break (before, outcome),
                    }
                };
                let after = walk.admin.get(&entry.object()).await.json();
                let mut changed = changes(&before, &after);
                let is_scaled = changed.iter().any(|at| own.contains(&at.as_str()));
                changed.retain(|at| !own.iter().any(|own| at.starts_with(own)));
                let expected: BTreeSet<_> =
                    metadata.iter().map(|field| format!("/metadata/{field}")).collect();
                let is_forged = after["metadata"]["managedFields"].to_string().contains("forged");
                if outcome.is_err()
                    || changed != expected
                    || is_forged
                    || entry.subresource == "scale" && !is_scaled
                {
                    let (path, outcome) = (entry.path(), outcome.map_err(|why| why.message));
                    faults.push(format!(
                        "{by:?} {verb} {path}: {outcome:?}, changed {changed:?}, forged: {is_forged}"
                    ));
                }
            }
        }
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}
