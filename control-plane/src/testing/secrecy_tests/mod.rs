//! Checks that no route leaks secret data (invariant C9). The test plants marker strings in a Secret and in a
//! multicluster Work object that embeds it, and searches all responses and audit records for them.
//!
//! The requests are generated from the catalog, the registered endpoints, the console's routes and the gRPC
//! descriptors, so they include any new route.

mod browser;
mod store_ports;

use std::{collections::BTreeSet, time::Duration};

use api::protected;
use apiserver::endpoint::{Access, Action};
use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use bytes::Bytes;
use http::Method;
use http_body_util::{BodyExt as _, Full};
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, prost::Message as _};
use registry::{Caller, Resource};
use serde_json::{Value, json};
use tower::ServiceExt as _;

use self::browser::Browser;
use super::connection::grpc_frame;
use crate::{ControlPlane, tests::until};

const OLD: &str = "marker-replaced";
const CURRENT: &str = "marker-current!";
/// The object that is written and listed last. A watch has sent everything once this name appears.
const LAST: &str = "zz-last-object";
const SECRETS: &str = "/api/v1/namespaces/shop/secrets";
const WORKS: &str = "/apis/multicluster.kontiki.io/v1alpha1/namespaces/shop/works";
/// The name of both the Secret and the Work object that holds its copy.
const NAME: &str = "shop.db";
/// Users and their roles in the namespace. Only `owner` has the `history` verb on Secrets.
const TENANTS: [(&str, &str); 3] = [("owner", "cluster-admin"), ("editor", "edit"), ("viewer", "view")];
/// Username suffix for console requests. A separate user keeps console and API requests from sharing a rate
/// limit.
const IN_CONSOLE: &str = "@console";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Replaced,
    Purged,
    NextTenant,
}

#[derive(Clone)]
struct Probe {
    method: Method,
    uri: String,
    content_type: &'static str,
    body: Bytes,
    /// Describes the request in failure messages.
    label: String,
}

/// A response that contained one of the marker strings planted in the Secret.
struct Sighting {
    phase: Phase,
    user: String,
    marker: &'static str,
    label: String,
    audit_id: String,
}

/// Two store revisions: one just before the Secret was created, and one at which it had its old value.
struct Revisions {
    empty: i64,
    old: i64,
}

#[tokio::test(flavor = "multi_thread")]
async fn c9_no_route_leaks_a_secret_or_reads_it_unaudited() {
    let dir = tempfile::tempdir().unwrap();
    let (policy, log) = (dir.path().join("policy"), dir.path().join("log"));
    let rules = "omitStages: [RequestReceived], rules: [{level: RequestResponse}]";
    std::fs::write(&policy, format!("{{apiVersion: audit.k8s.io/v1, kind: Policy, {rules}}}")).unwrap();
    let builder = ControlPlane::builder().in_memory().crd(work_definition()).configure(|options| {
        options.audit.policy_file = Some(policy);
        options.audit.log_path = Some(log.clone());
        options.console_listen = Some(([127, 0, 0, 1], 0).into());
        options.console_files = Some(console::Files::Embedded(&[("index.html", b"page")]));
    });
    let server = builder.start().await.unwrap();
    let (api, access) = (server.api(), server.api().access());
    create_namespace(&access).await;
    let probes = probes(&api, &plant(&access).await).await;

    let tenants = TENANTS.map(|(user, _)| Caller::new(user, &[]));
    let others = [admin(), Caller::new("stranger", &[]), Caller::new("system:node:n", &["system:nodes"])];
    let everyone = [tenants.clone(), others].concat();
    let mut sightings = sweep(&server, &probes, Phase::Replaced, &everyone).await;
    let purge = format!("/kontiki/v1/purge?resource=secrets&namespace=shop&name={NAME}");
    access.json(&admin(), Method::POST, &purge, None).await.unwrap();
    sightings.extend(sweep(&server, &probes, Phase::Purged, &everyone).await);
    access.json(&admin(), Method::DELETE, "/api/v1/namespaces/shop", None).await.unwrap();
    until(async || access.registry().namespace_created("shop").await.unwrap().is_none()).await;
    create_namespace(&access).await;
    sightings.extend(sweep(&server, &probes, Phase::NextTenant, &tenants[..1]).await);
    server.stop().await.unwrap();

    let failures = failures(&sightings, &std::fs::read_to_string(log).unwrap());
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

impl Sighting {
    fn is_permitted(&self) -> bool {
        let is_history = self.label.contains("/kontiki/v1/");
        let is_explicit = !is_history || self.label.contains("/at/") || self.label.contains(NAME);
        let may_read = match self.user.trim_end_matches(IN_CONSOLE) {
            "admin" | "owner" => is_explicit,
            "editor" => !is_history,
            _ => false,
        };
        match self.phase {
            Phase::Replaced => may_read,
            Phase::Purged => may_read && self.marker == CURRENT,
            Phase::NextTenant => false,
        }
    }
}

fn failures(sightings: &[Sighting], audit_log: &str) -> Vec<String> {
    let (mut failures, mut audited) = (Vec::new(), BTreeSet::new());
    for line in audit_log.lines() {
        failures.extend(markers(line).map(|marker| format!("the audit log holds {marker}: {line}")));
        let record: Value = serde_json::from_str(line).unwrap();
        let text = |path: &str| record.pointer(path).and_then(Value::as_str).unwrap_or_default().to_owned();
        if protected::is_secret(&text("/objectRef/apiGroup"), &text("/objectRef/resource")) {
            audited.insert((text("/auditID"), text("/user/username")));
        }
    }
    for sighting in sightings {
        let Sighting { phase, user, marker, label, audit_id } = sighting;
        if !sighting.is_permitted() {
            failures.push(format!("{phase:?}: {user} reads {marker} by {label}"));
        }
        if !audited.contains(&(audit_id.clone(), user.clone())) {
            failures.push(format!("{phase:?}: no audit record of {user} reading {marker} by {label}"));
        }
    }
    // Positive controls: the generated requests are valid and return the data that the user is allowed to
    // read.
    let past = ["/at/", "/history?", "/diff?", "=Exact", "continue=", "watch=", "DELETE", "/List", "/Watch"];
    let present = ["GET /api", "PATCH", "watch=", "/Get", "/List", "/Watch", "/Patch", "/Batch"];
    for (phase, marker, routes) in [(Phase::Replaced, OLD, &past[..]), (Phase::Purged, CURRENT, &present[..])]
    {
        for (route, resource) in routes
            .iter()
            .flat_map(|route| protected::secret_resources().map(move |(_, resource)| (*route, resource)))
        {
            // For Work objects, use the administrator as the user who must see the data. Some requests are
            // writes, and no tenant may write a Work, even as a dry run.
            let reader = if resource == "secrets" { "owner" } else { "admin" };
            let mut own = sightings
                .iter()
                .filter(|one| one.phase == phase && one.marker == marker && one.user == reader);
            if !own.any(|one| one.label.contains(route) && one.label.contains(resource)) {
                failures.push(format!("{phase:?}: {reader} cannot read {marker} in {resource} by {route}"));
            }
        }
    }
    for marker in [OLD, CURRENT] {
        if !sightings.iter().any(|one| one.marker == marker && one.user.ends_with(IN_CONSOLE)) {
            failures.push(format!("no user can read {marker} in the console"));
        }
    }
    if !audit_log.contains("responseObject") {
        failures.push("the audit log records no objects at all".to_owned());
    }
    failures
}

fn markers(text: &str) -> impl Iterator<Item = &'static str> {
    [OLD, CURRENT]
        .into_iter()
        .filter(move |marker| text.contains(marker) || text.contains(&STANDARD.encode(marker)))
}

fn admin() -> Caller {
    Caller::new("admin", &["system:masters"])
}

fn work_definition() -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "works.multicluster.kontiki.io"},
        "spec": {
            "group": "multicluster.kontiki.io", "scope": "Namespaced", "names": {"plural": "works", "kind": "Work"},
            "versions": [{"name": "v1alpha1", "served": true, "storage": true, "schema": schema, "subresources": {"status": {}}}],
        },
    })
}

/// Returns the revision of the write.
async fn write(access: &Access, method: Method, path: &str, object: Value) -> i64 {
    let written = access.json(&admin(), method, path, Some(&object)).await.unwrap();
    api::meta::resource_version(&written).parse().unwrap()
}

async fn create_namespace(access: &Access) {
    write(access, Method::POST, "/api/v1/namespaces", json!({"metadata": {"name": "shop"}})).await;
    for (user, role) in TENANTS {
        let binding = json!({"metadata": {"name": user}, "subjects": [{"kind": "User", "name": user},
            {"kind": "User", "name": format!("{user}{IN_CONSOLE}")}],
            "roleRef": {"kind": "ClusterRole", "name": role}});
        write(
            access,
            Method::POST,
            "/apis/rbac.authorization.k8s.io/v1/namespaces/shop/rolebindings",
            binding,
        )
        .await;
        let action = Action { verb: "list", resource: "pods", namespace: "shop", ..Action::default() };
        until(async || access.may(&Caller::new(user, &[]), action).await).await;
    }
}

async fn plant(access: &Access) -> Revisions {
    let set = async |method: Method, name: &str, value: &str| {
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": {"k": STANDARD.encode(value)}});
        let work = json!({"apiVersion": "multicluster.kontiki.io/v1alpha1", "kind": "Work", "metadata": {"name": name},
            "spec": {"manifests": [{"resource": "secrets", "object": secret}]}});
        let suffix = if method == Method::POST { String::new() } else { format!("/{name}") };
        write(access, method.clone(), &format!("{SECRETS}{suffix}"), secret).await;
        write(access, method, &format!("{WORKS}{suffix}"), work).await
    };
    let empty = set(Method::POST, LAST, "1").await;
    let old = set(Method::POST, NAME, OLD).await;
    set(Method::PATCH, NAME, CURRENT).await;
    set(Method::PATCH, LAST, "2").await;
    Revisions { empty, old }
}

/// Generates the probe requests. Writes are dry runs, so that all requests see the same state.
async fn probes(api: &apiserver::Handle, revisions: &Revisions) -> Vec<Probe> {
    let (access, old) = (api.access(), revisions.old);
    let root = access.json(&admin(), Method::GET, "/", None).await.unwrap();
    let mut probes: Vec<_> =
        root["paths"].as_array().unwrap().iter().map(|path| get(path.as_str().unwrap())).collect();
    let mut selections = vec![String::new(), "namespace=shop".to_owned()];
    for row in access.registry().catalog().rows() {
        let group = format!("/{}/{}", if row.group.is_empty() { "api" } else { "apis" }, row.api_version());
        let collection =
            format!("{group}{}/{}", if row.namespaced { "/namespaces/shop" } else { "" }, row.plural);
        probes.push(get(&collection));
        probes.extend(row.subresources.iter().map(|sub| get(&format!("{collection}/{NAME}/{}", sub.name))));
        if protected::is_secret(&row.group, &row.plural) {
            probes.extend(rest_probes(&collection, &format!("{group}/{}", row.plural), revisions));
            probes.extend(grpc_probes(row, revisions));
            let kind =
                format!("group={}&version={}&resource={}&namespace=shop", row.group, row.version, row.plural);
            selections.extend([format!("{kind}&name={NAME}"), kind]);
        }
    }
    for path in api.endpoint_paths() {
        for selection in &selections {
            probes.push(get(&format!("{path}?{selection}&from={old}&at={old}&q=db")));
            probes.push(rest(Method::POST, &format!("{path}?{selection}&to={old}&dryRun=true"), ""));
        }
        probes.push(get(&format!("{path}?version=v1&resource=secrets&namespace=shop&all=true&q=db")));
    }
    // The console routes come last, because one of them signs out.
    probes.extend(console::routes().map(|(method, path)| rest(method.parse().unwrap(), path, "")));
    probes
}

fn rest_probes(collection: &str, everywhere: &str, &Revisions { empty, old }: &Revisions) -> Vec<Probe> {
    let (object, exact) =
        (format!("{collection}/{NAME}"), format!("resourceVersion={old}&resourceVersionMatch=Exact"));
    let token =
        URL_SAFE_NO_PAD.encode(json!({"v": "meta.k8s.io/v1", "rv": old, "start": "shop/a"}).to_string());
    let dry_run = format!("{object}?dryRun=All");
    // Use the secret marker string as an invalid label value, so that the error message quotes it.
    let invalid = json!({"metadata": {"labels": {"a": CURRENT}}}).to_string();
    let mut probes = vec![
        get(&format!("{object}?resourceVersion={old}")),
        get(&format!("/kontiki/v1/at/{old}{object}")),
        rest(Method::PATCH, &dry_run, "{}"),
        rest(Method::PATCH, &dry_run, &invalid),
        rest(Method::PUT, &dry_run, &json!({"metadata": {"name": NAME}}).to_string()),
        rest(Method::DELETE, &dry_run, ""),
        // Without a body, the resource version would also be a precondition for each object.
        rest(Method::DELETE, &format!("{collection}?{exact}"), r#"{"dryRun":["All"]}"#),
    ];
    for path in [collection, everywhere] {
        probes.extend([
            get(&format!("{path}?{exact}")),
            get(&format!("{path}?resourceVersion={old}&limit=9")),
            get(&format!("{path}?continue={token}")),
            get(&format!("{path}?watch=1&resourceVersion={empty}")),
            get(&format!("{path}?watch=1&resourceVersion={old}")),
            get(&format!("/kontiki/v1/at/{old}{path}")),
            get(&format!("/kontiki/v1/at/{old}{path}?watch=1")),
        ]);
    }
    probes
}

fn get(uri: &str) -> Probe {
    rest(Method::GET, uri, "")
}

fn rest(method: Method, uri: &str, body: &str) -> Probe {
    let content_type =
        if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
    Probe {
        label: format!("{method} {uri}"),
        method,
        uri: uri.to_owned(),
        content_type,
        body: body.to_owned().into(),
    }
}

fn grpc_probes(row: &Resource, revisions: &Revisions) -> Vec<Probe> {
    let pool = DescriptorPool::decode(proto::objects::DESCRIPTORS).unwrap();
    let mut probes = Vec::new();
    for (revision, matching) in [(revisions.empty, "NotOlderThan"), (revisions.old, "Exact")] {
        let values = json!({
            "group": row.group, "version": row.version, "resource": row.plural, "namespace": "shop", "name": NAME,
            "resource_version": revision.to_string(), "resource_version_match": matching, "type": "MERGE", "dry_run": true,
            "body": STANDARD.encode(json!({"metadata": {"name": NAME}}).to_string()),
            "options": STANDARD.encode(r#"{"dryRun":["All"]}"#), "path": format!("/kontiki/v1/at/{revision}{SECRETS}"),
        });
        for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
            let uri = format!("/{}/{}", method.parent_service().full_name(), method.name());
            for message in messages(&method.input(), &values) {
                let bytes = DynamicMessage::deserialize(method.input(), message).unwrap().encode_to_vec();
                probes.push(Probe {
                    method: Method::POST,
                    uri: uri.clone(),
                    content_type: "application/grpc",
                    body: grpc_frame(&bytes),
                    label: format!("{uri} of {} at {revision}", row.plural),
                });
            }
        }
    }
    probes
}

/// Builds gRPC request messages by filling in fields by name, one message per `oneof` alternative.
fn messages(descriptor: &MessageDescriptor, values: &Value) -> Vec<Value> {
    let (mut common, mut alternatives) = (json!({}), Vec::new());
    for field in descriptor.fields().filter(|field| field.name() != "fence") {
        let choices = match field.kind() {
            Kind::Message(inner) => messages(&inner, values),
            _ => values.get(field.name()).cloned().into_iter().collect(),
        };
        for choice in choices {
            if field.is_list() {
                alternatives.push((field.name().to_owned(), json!([choice])));
            } else if field.containing_oneof().is_some() {
                alternatives.push((field.name().to_owned(), choice));
            } else {
                common[field.name()] = choice;
            }
        }
    }
    let mut messages = vec![common; alternatives.len().max(1)];
    for (message, (name, choice)) in messages.iter_mut().zip(alternatives) {
        message[name] = choice;
    }
    messages
}

/// Sends every probe as every user, to the API server and then to the console's port.
async fn sweep(server: &ControlPlane, probes: &[Probe], phase: Phase, users: &[Caller]) -> Vec<Sighting> {
    let api = server.api();
    let as_user = async |user: &Caller| {
        let mut sightings = Vec::new();
        let twin = Caller { user: format!("{}{IN_CONSOLE}", user.user), ..user.clone() };
        for (user, in_console) in [(user, false), (&twin, true)] {
            let mut browser = if in_console { Some(Browser::sign_in(server, user).await) } else { None };
            for (index, probe) in probes.iter().enumerate() {
                let sending =
                    Box::pin(send(&api, browser.as_mut(), user, probe.clone(), format!("{phase:?}-{index}")));
                let (response, audit_id) = tokio::time::timeout(Duration::from_secs(60), sending)
                    .await
                    .unwrap_or_else(|_| panic!("{phase:?}: {} does not end for {}", probe.label, user.user));
                for marker in markers(&response) {
                    let (user, label, audit_id) = (user.user.clone(), probe.label.clone(), audit_id.clone());
                    sightings.push(Sighting { phase, user, marker, label, audit_id });
                }
            }
        }
        sightings
    };
    futures::future::join_all(users.iter().map(|user| Box::pin(as_user(user))))
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// Returns the headers, body and trailers of the response as text, and its audit ID.
async fn send(
    api: &apiserver::Handle,
    browser: Option<&mut Browser>,
    user: &Caller,
    probe: Probe,
    mut audit_id: String,
) -> (String, String) {
    let is_watch = probe.uri.to_lowercase().contains("watch");
    let request = http::Request::builder().method(probe.method).uri(probe.uri);
    let request = request
        .header("content-type", probe.content_type)
        .header("audit-id", &audit_id)
        .body(probe.body)
        .unwrap();
    let response = if let Some(browser) = browser {
        let response = browser.send(request).await;
        // The console does not let a browser choose the audit ID, so read it from the response.
        if let Some(id) = response.headers().get("audit-id") {
            audit_id = id.to_str().unwrap().to_owned();
        }
        response.map(tonic::body::Body::new)
    } else if probe.content_type == "application/grpc" {
        let request = request.map(|body| tonic::body::Body::new(Full::new(body)));
        api.local_channel(user.clone()).oneshot(request).await.unwrap()
    } else {
        api.access().request(user, request).await.unwrap().map(tonic::body::Body::new)
    };
    let (head, mut body) = response.into_parts();
    assert_ne!(head.status, 429, "a throttled request proves nothing: {}", probe.label);
    let mut text = format!("{:?}", head.headers);
    while !(is_watch && text.contains(LAST))
        && let Some(Ok(frame)) = body.frame().await
    {
        match frame.data_ref() {
            Some(data) => text.push_str(&String::from_utf8_lossy(data)),
            None => text.push_str(&format!("{frame:?}")),
        }
    }
    (text, audit_id)
}
