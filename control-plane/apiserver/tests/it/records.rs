//! Tests that the audit log is complete, regardless of how a request ends.

use std::path::PathBuf;

use api::identity;
use http::Method;
use http_body_util::BodyExt as _;
use kontiki_apiserver::Options;
use proto::objects::{self as wire, objects_client::ObjectsClient, watch_request::Action};
use registry::encryption::Encryption;
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt as _, sync::mpsc};
use tokio_stream::wrappers::ReceiverStream;

use crate::{
    connect::{POD, pod},
    harness::{ACCOUNTS, Cluster, DEADLINE, named, wait_for},
};

const SECRETS: &str = "/api/v1/namespaces/default/secrets";

struct Log {
    path: PathBuf,
    _dir: tempfile::TempDir,
}

impl Log {
    fn read(&self) -> Vec<Value> {
        let text = std::fs::read_to_string(&self.path).unwrap();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Returns the stage and status code of each event for a path.
    fn about(&self, path: &str) -> Vec<(String, u64)> {
        let mut records = self.read();
        records.retain(|record| record["requestURI"].as_str().unwrap().starts_with(path));
        let summary = |record: &Value| {
            (record["stage"].as_str().unwrap().to_owned(), record["responseStatus"]["code"].as_u64().unwrap())
        };
        records.iter().map(summary).collect()
    }

    async fn wait_for(&self, path: &str, expected: &[(&str, u64)]) {
        let expected: Vec<_> = expected.iter().map(|(stage, code)| ((*stage).to_owned(), *code)).collect();
        wait_for(&format!("{expected:?}"), async || self.about(path) == expected).await;
    }
}

async fn recorded() -> (Cluster, Log) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit.log");
    let mut options = Options::default();
    options.audit.log_path = Some(path.clone());
    let cluster = Cluster::start_with(options, Encryption::default()).await;
    (cluster, Log { path, _dir: dir })
}

#[tokio::test]
async fn every_write_refusal_and_read_of_a_secret_leaves_one_record() {
    let (cluster, log) = recorded().await;
    let mut admin = cluster.admin().await;
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}, "stringData": {"k": "never told"}});
    admin.post(SECRETS, &secret).await;
    admin.get(&format!("{SECRETS}/s")).await;
    admin.get("/api/v1/pods").await;
    let mut acting = cluster.admin().await.with("impersonate-user", "bob");
    acting.delete(&format!("{SECRETS}/s")).await;
    let mut wrong = cluster.without_certificate().await.with("authorization", "Bearer wrong");
    wrong.get("/api/v1/pods/x%0A%7B%22kind%22:%22Event%22%7D").await;

    let expected =
        [("create", "admin", 201), ("get", "admin", 200), ("delete", "admin", 403), ("get", "", 401)];
    wait_for("the records", async || log.read().len() >= expected.len()).await;
    let records = log.read();
    assert!(!json!(records).to_string().contains("never told"));
    let found: Vec<_> = records
        .iter()
        .map(|record| {
            let user = record["user"]["username"].as_str().unwrap_or_default();
            (record["verb"].as_str().unwrap(), user, record["responseStatus"]["code"].as_i64().unwrap())
        })
        .collect();
    assert_eq!(found, expected);
    assert_eq!(records[3]["stage"], STARTED, "a failed authentication has only this stage");
    assert_eq!(records[2]["impersonatedUser"]["username"], "bob");
    assert_eq!(records[0]["objectRef"]["name"], "s");
    assert_eq!(records[2]["authenticationMetadata"]["impersonationConstraint"], "impersonate:user-info");
}

#[tokio::test]
async fn an_event_has_the_audit_id_and_authorization_decision() {
    let (cluster, log) = recorded().await;
    let clients = [
        (cluster.admin().await, SECRETS, json!("allow")),
        (cluster.admin().await.with("audit-id", "mine"), SECRETS, json!("allow")),
        // This request is audited only because it is denied.
        (cluster.admin().await.with("impersonate-user", "bob"), "/api/v1/pods", json!("forbid")),
        (cluster.without_certificate().await, SECRETS, json!("forbid")),
        (cluster.with_token("wrong").await, SECRETS, Value::Null),
    ];
    let mut expected = Vec::new();
    for (mut client, path, decision) in clients {
        let response = client.open(Method::GET, path, "", "").await;
        expected.push(json!([response.headers()["audit-id"].to_str().unwrap(), decision]));
    }
    assert_eq!(expected[1][0], "mine");
    wait_for("the records", async || log.read().len() >= expected.len()).await;
    let summary =
        |record: &Value| json!([record["auditID"], record["annotations"]["authorization.k8s.io/decision"]]);
    assert_eq!(log.read().iter().map(summary).collect::<Vec<_>>(), expected);
}

#[tokio::test]
async fn the_issue_and_the_use_of_tokens_are_annotated() {
    let (cluster, log) = recorded().await;
    let mut admin = cluster.admin().await;
    admin.create_service_account("bot").await;
    let secret = json!({"metadata": {"name": "s", "annotations": {identity::ACCOUNT_NAME: "bot"}},
        "type": identity::TOKEN_SECRET_TYPE});
    admin.create(SECRETS, &secret).await;
    let legacy = json!({"metadata": {"annotations": {identity::LEGACY_TOKEN: ""}},
        "spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Secret", "name": "s"}}});
    let token = admin.create(&format!("{ACCOUNTS}/bot/token"), &legacy).await["status"]["token"].take();
    let mut bot = cluster.with_token(token.as_str().unwrap()).await;
    let (secret, account) = (format!("{SECRETS}/s"), format!("{ACCOUNTS}/bot"));
    let invalid = json!({"metadata": {"labels": {"kubernetes.io/legacy-token-invalid-since": "2026-01-01"}}});
    for (path, patch, key, expected) in [
        (&secret, json!({"stringData": {"token": token}}), "manual-secret", (403, false)),
        (&account, json!({"secrets": [{"name": "s"}]}), "autogenerated-secret", (403, true)),
        (&secret, invalid, "invalidated", (401, false)),
    ] {
        assert_eq!(admin.merge(path, patch.to_string()).await.code, 200);
        admin.get(path).await;
        let response = bot.send(Method::GET, "/api/v1/pods", "", "").await;
        let has_warning =
            bot.open(Method::HEAD, "/api/v1/pods", "", "").await.headers().contains_key("warning");
        assert_eq!((response.code.as_u16(), has_warning), expected, "{key}");
        let key = format!("authentication.k8s.io/legacy-token-{key}");
        wait_for(&key, async || log.read().iter().any(|event| event["annotations"][&key].is_string())).await;
    }
    let issued =
        |event: &Value| event["annotations"]["authentication.kubernetes.io/issued-credential-id"].is_string();
    assert_eq!(log.read().into_iter().filter(issued).count(), 1);
}

const STARTED: &str = "ResponseStarted";
const COMPLETE: &str = "ResponseComplete";

#[tokio::test]
async fn a_watch_leaves_a_record_when_it_ends() {
    let (cluster, log) = recorded().await;
    let path = format!("{SECRETS}?watch=1");
    let mut admin = cluster.admin().await;
    let mut body = admin.open(Method::GET, &path, "", "").await.into_body();
    log.wait_for(&path, &[(STARTED, 200)]).await;
    cluster.admin().await.post(SECRETS, &named("Secret", "s")).await;
    tokio::time::timeout(DEADLINE, body.frame()).await.expect("an event").unwrap().unwrap();
    drop((body, admin));
    log.wait_for(&path, &[(STARTED, 200), (COMPLETE, 200)]).await;

    let mut plugin = ObjectsClient::new(cluster.channel_as("plugin", &["system:masters"]));
    let (requests, stream) = mpsc::channel(1);
    let mut events = plugin.watch(ReceiverStream::new(stream)).await.unwrap().into_inner();
    let resource = wire::Resource { group: String::new(), version: "v1".into(), resource: "secrets".into() };
    let start = wire::WatchStart {
        resource: Some(resource),
        send_initial_events: true,
        ..wire::WatchStart::default()
    };
    requests.send(wire::WatchRequest { watch_id: 1, action: Some(Action::Start(start)) }).await.unwrap();
    events.message().await.unwrap();
    let of_plugin = || {
        let mut records = log.read();
        records.retain(|record| record["user"]["username"] == "plugin");
        records.iter().map(|record| record["stage"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    wait_for("the begin of the watch", async || of_plugin() == [STARTED]).await;
    drop((requests, events));
    wait_for("its end", async || of_plugin() == [STARTED, COMPLETE]).await;
}

#[tokio::test]
async fn a_shell_leaves_a_record_when_it_ends() {
    let (cluster, log) = recorded().await;
    let mut admin = pod(&cluster).await.upgrading();
    let path = format!("{POD}/exec?container=c&command=sh&stdout=true");
    let tunnel = hyper::upgrade::on(admin.open(Method::GET, &path, "", "").await).await.unwrap();
    log.wait_for(&path, &[(STARTED, 101)]).await;
    drop(tunnel);
    log.wait_for(&path, &[(STARTED, 101), (COMPLETE, 101)]).await;
}

#[tokio::test]
async fn a_call_without_credentials_leaves_a_record() {
    let (cluster, log) = recorded().await;
    let mut anonymous = cluster.without_certificate().await;
    let path = "/kontiki.objects.v1.Objects/Create";
    let response = anonymous.open(Method::POST, path, "application/grpc", "").await;
    assert_eq!(response.headers()["grpc-status"], "16");
    log.wait_for(path, &[(COMPLETE, 401)]).await;
}

/// Sends the headers and part of the body of a write request.
async fn begin(cluster: &Cluster, name: &str) -> tokio_rustls::client::TlsStream<tokio::net::TcpStream> {
    let mut stream = cluster.admin_stream().await;
    let head = format!("POST {SECRETS}?{name} HTTP/1.1\r\nhost: x\r\ncontent-length: 100\r\n\r\n{{\"kind\"");
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    stream
}

#[tokio::test]
async fn a_write_that_is_cut_off_leaves_a_record() {
    let (cluster, log) = recorded().await;
    drop(begin(&cluster, "gone").await);
    wait_for("the record", async || log.about(SECRETS).len() == 1).await;
    assert!(log.about(SECRETS)[0].1 >= 400, "{:?}", log.read());

    // Stop the server during a slow upload and an open watch.
    let _slow = begin(&cluster, "slow").await;
    let mut admin = cluster.admin().await;
    let watch = format!("{SECRETS}?watch=1");
    let _body = admin.open(Method::GET, &watch, "", "").await;
    let Cluster { stop, served, .. } = cluster;
    drop(stop);
    tokio::time::timeout(DEADLINE, served).await.expect("the server stops in time").unwrap();
    assert_eq!(log.about(&watch).len(), 2, "{:?}", log.read());
    assert_eq!(log.about(&format!("{SECRETS}?slow")).len(), 1, "{:?}", log.read());
}

#[tokio::test]
async fn admission_policy_annotations_are_audited() {
    let (cluster, log) = recorded().await;
    let mut admin = cluster.admin().await;
    let group = "/apis/admissionregistration.k8s.io/v1";
    let rule =
        json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["secrets"]});
    let policy = json!({"metadata": {"name": "p"}, "spec": {"matchConstraints": {"resourceRules": [rule]},
        "auditAnnotations": [{"key": "type", "valueExpression": "string(object.type)"}]}});
    let binding =
        json!({"metadata": {"name": "p"}, "spec": {"policyName": "p", "validationActions": ["Audit"]}});
    for (plural, object) in
        [("validatingadmissionpolicies", policy), ("validatingadmissionpolicybindings", binding)]
    {
        admin.create(&format!("{group}/{plural}"), &object).await;
        admin.get(&format!("{group}/{plural}/p")).await;
    }
    assert_eq!(admin.post(SECRETS, &json!({"metadata": {"name": "s"}})).await.code, 201);
    wait_for("the annotation", async || {
        std::fs::read_to_string(&log.path)
            .unwrap()
            .contains(r#""authorization.k8s.io/reason":"","p/type":"Opaque"}"#)
    })
    .await;
}

#[tokio::test]
async fn an_event_has_the_response_that_was_sent() {
    let dir = tempfile::tempdir().unwrap();
    let (path, policy) = (dir.path().join("audit.log"), dir.path().join("policy"));
    let rules = "omitStages: [RequestReceived], rules: [{level: RequestResponse}]";
    std::fs::write(&policy, format!("{{apiVersion: audit.k8s.io/v1, kind: Policy, {rules}}}")).unwrap();
    let mut options = Options::default();
    (options.audit.log_path, options.audit.policy_file) = (Some(path.clone()), Some(policy));
    let (cluster, log) = (Cluster::start_with(options, Encryption::default()).await, Log { path, _dir: dir });
    let table = "application/json;as=Table;g=meta.k8s.io;v=v1";
    for (path, accept, field) in [
        ("/api/v1/namespaces?limit=1", "application/json", "/metadata/continue"),
        ("/api/v1/namespaces?limit=2", table, "/rows"),
        ("/api/v1/namespaces/default?table", table, "/rows"),
        ("/apis/apps/v1", "application/json", "/resources"),
        ("/version", "application/json", "/none"),
    ] {
        let sent = cluster.admin().await.with("accept", accept).get(path).await.json();
        log.wait_for(path, &[(COMPLETE, 200)]).await;
        let event = log.read().into_iter().find(|event| event["requestURI"] == path).unwrap();
        assert_eq!(event["responseObject"].pointer(field), sent.pointer(field), "{path}");
        assert_eq!(event["annotations"]["authorization.k8s.io/decision"], "allow", "{path}");
    }
}
