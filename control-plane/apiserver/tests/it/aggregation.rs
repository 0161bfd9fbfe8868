//! API aggregation: the requests that an extension server receives, and the responses passed back.

use api::{
    GroupVersionResource, Reason,
    objects::{Fence, ListOptions, Objects as _, PatchType, Target, WatchEvent, WatchOptions, WriteOptions},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures::StreamExt as _;
use http::{Method, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::harness::{Cluster, DEADLINE, https, wait_for};

const THINGS: &str = "/apis/behind.io/v1/things";
const SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

thread_local! {
    /// The availability checks of `behind.io/v1`. Each test runs its servers on its own thread.
    static CHECKS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Echoes the request and its connection number as JSON.
async fn echo_request(mut request: Request<Incoming>, connection: usize) -> https::Reply {
    let headers: Value = request
        .headers()
        .iter()
        .map(|(name, value)| {
            (name.to_string(), String::from_utf8_lossy(value.as_bytes()).into_owned().into())
        })
        .collect::<serde_json::Map<_, _>>()
        .into();
    let path = request.uri().path().to_owned();
    CHECKS.set(CHECKS.get() + usize::from(path == "/apis/behind.io/v1"));
    if connection == 0 {
        // The first connection reaches a broken replica.
        return Ok(Response::builder().status(500).body(Full::default()).unwrap());
    }
    if request.uri().query() == Some("stuck") {
        std::future::pending::<()>().await;
    }
    if request.headers().contains_key("upgrade") {
        let upgrade = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let mut stream = TokioIo::new(upgrade.await.unwrap());
            stream.write_all(headers["x-remote-user"].as_str().unwrap().as_bytes()).await.unwrap();
        });
        let response =
            Response::builder().status(101).header("connection", "upgrade").header("upgrade", "chat");
        return Ok(response.body(Full::default()).unwrap());
    }
    let line = format!("{} {}", request.method(), request.uri());
    let body = request.into_body().collect().await?.to_bytes();
    let echoed = json!({"kind": "Told", "line": line, "metadata": {}, "headers": headers, "connection": connection, "length": body.len()});
    let response = Response::builder().header("content-type", "application/json");
    let thing = json!({"properties": {"size": {"type": "integer"}}});
    let published = match path.as_str() {
        "/apis/behind.io/v1" => json!({"resources": [{"name": "things", "kind": "Thing", "verbs": ["get"]},
            {"name": "workers/load", "kind": "Load", "verbs": ["get"]}]}),
        "/apis/behind.io/v4" => json!({"resources": []}),
        "/apis/behind.io/v3" => return Ok(response.body(Full::from(vec![b' '; 33 << 20])).unwrap()),
        "/apis" if echoed["headers"]["accept"].to_string().contains("APIGroupDiscoveryList") => {
            let version =
                |name: &str| json!({"version": name, "resources": [{"resource": "jobs", "verbs": ["get"]}]});
            json!({"items": [{"metadata": {"name": "behind.io"}, "versions": [version("v2"), version("v4")]}]})
        }
        "/openapi/v3" => {
            let url = json!({"serverRelativeURL": "/openapi/v3/apis/behind.io/v1?hash=ABC"});
            json!({"paths": {"apis/behind.io/v1": url, "apis/apps/v1": url, "apis/other.io/v1": url}})
        }
        "/openapi/v3/apis/behind.io/v1" => json!({"components": {"schemas": {"io.behind.Thing": thing}}}),
        "/openapi/v2" => json!({"definitions": {"io.behind.Thing": thing},
            "paths": {THINGS: {"get": {"responses": {"200": {"schema": {"$ref": "#/definitions/io.behind.Thing"}}}}}}}),
        _ => Value::Null,
    };
    Ok(match path.rsplit('/').next().unwrap_or_default() {
        _ if !published.is_null() => response.body(Full::from(published.to_string())),
        "boats" if line.contains("watch=true") => {
            response.body(Full::from(format!("{}\n", json!({"type": "ADDED", "object": echoed}))))
        }
        "boats" => {
            let list = json!({"kind": "BoatList", "metadata": {"resourceVersion": "9"}, "items": [echoed]});
            response.body(Full::from(list.to_string()))
        }
        "elsewhere" => response.status(302).header("location", "https://example.com/").body(Full::default()),
        // The body is not valid gzip, and must be passed through unchanged.
        "packed" => response.header("content-encoding", "gzip").body(Full::from("{ not gzip }")),
        _ => response.body(Full::from(echoed.to_string())),
    }
    .unwrap())
}

/// Starts an extension server and registers it through a Service that resolves to localhost.
async fn behind(cluster: &Cluster) {
    let issued = cluster.authority.issue_server("behind", &[], &["behind.default.svc".into()], &[]).unwrap();
    let address = https::serve(&issued, None, echo_request).await;
    let mut admin = cluster.admin().await;
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "behind"},
        "spec": {"type": "ExternalName", "externalName": "localhost"}});
    admin.create("/api/v1/namespaces/default/services", &service).await;
    let to = json!({"name": "behind", "namespace": "default", "port": address.port()});
    let bundle = STANDARD.encode(cluster.authority.certificate());
    let api_service = json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService",
        "metadata": {"name": "v1.behind.io"}, "spec": {"group": "behind.io", "version": "v1", "service": to,
            "caBundle": bundle, "groupPriorityMinimum": 1000, "versionPriority": 15}});
    admin.create(SERVICES, &api_service).await;
    wait_for("the extension server to be available", async || {
        let echoed = admin.get(&format!("{SERVICES}/v1.behind.io")).await.json();
        echoed["status"]["conditions"][0]["status"] == "True"
    })
    .await;
}

fn ships(group: &str) -> Value {
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": format!("ships.{group}")},
        "spec": {"group": group, "scope": "Cluster", "names": {"plural": "ships", "kind": "Ship"}, "versions": [version]}})
}

#[tokio::test]
async fn a_definition_cannot_take_over_the_group_version_of_an_extension_server() {
    let cluster = Cluster::start().await;
    behind(&cluster).await;
    let mut admin = cluster.admin().await;
    admin.create(DEFINITIONS, &ships("behind.io")).await;
    let index = admin.get("/openapi/v3").await.json();
    assert_eq!(
        index["paths"]["apis/behind.io/v1"]["serverRelativeURL"],
        "/openapi/v3/apis/behind.io/v1?hash=ABC"
    );
    assert_eq!(admin.get(THINGS).await.json()["kind"], "Told");
    admin.delete(&format!("{SERVICES}/v1.behind.io")).await;
    wait_for("the CRD", async || admin.get("/apis/behind.io/v1/ships").await.json()["kind"] == "ShipList")
        .await;
}

#[tokio::test]
async fn extension_servers_receive_the_user_without_spoofed_headers() {
    let cluster = Cluster::start().await;
    behind(&cluster).await;
    let mut admin = cluster
        .admin()
        .await
        .with("x-remote-user", "somebody else")
        .with("x_remote_group", "somebody else")
        .with("x-remote-extra-scope", "all")
        .with("connection", "keep-alive, x-remote-user")
        .with("x-forwarded-for", "1.1.1.1");
    let echoed = admin.send(Method::POST, THINGS, "application/json", "x".repeat(100_000)).await.json();
    assert_eq!(
        (&echoed["length"], &echoed["headers"]["x-remote-user"]),
        (&json!(100_000), &json!("admin")),
        "{echoed}"
    );
    assert_eq!(echoed["headers"]["x-forwarded-for"], "1.1.1.1, 127.0.0.1");
    assert!(
        !echoed.to_string().contains("somebody else") && !echoed.to_string().contains("scope"),
        "{echoed}"
    );
    let first = echoed["connection"].clone();
    for _ in 0..5 {
        assert_eq!(admin.get(THINGS).await.json()["connection"], first, "connections are used again");
    }
    let mut talking = cluster.admin().await.with("connection", "upgrade").with("upgrade", "chat");
    let opened = talking.open(Method::GET, &format!("{THINGS}/one"), "", "").await;
    assert_eq!(opened.status(), 101);
    let mut received = [0; 5];
    let mut stream = TokioIo::new(hyper::upgrade::on(opened).await.unwrap());
    tokio::time::timeout(DEADLINE, stream.read_exact(&mut received)).await.expect("in time").unwrap();
    assert_eq!(&received, b"admin");
}

#[tokio::test]
async fn extension_server_responses_are_passed_through() {
    let cluster = Cluster::start().await;
    behind(&cluster).await;
    let mut person = cluster.admin().await.with("user-agent", "curl/8").with("accept-encoding", "gzip");
    let packed = person.get(&format!("{THINGS}/packed")).await;
    assert_eq!(packed.body, "{ not gzip }");
    let grpc_web = person.send(Method::POST, THINGS, "application/grpc-web", "").await;
    assert_eq!(grpc_web.json()["headers"]["content-type"], "application/grpc-web");
    let led_away = person.get(&format!("{THINGS}/elsewhere")).await;
    let expected = "the backend attempted to redirect this request, which is not permitted\n";
    assert_eq!((led_away.code.as_u16(), &led_away.body[..]), (502, expected.as_bytes()));
    assert_eq!(person.get("/apis/behind.io/v1?stuck").await.code, 503);
    // Once the Service is deleted, requests fail immediately.
    assert_eq!(person.delete("/api/v1/namespaces/default/services/behind").await.code, 200);
    wait_for("the extension server to be unavailable", async || {
        let gone = person.get(THINGS).await;
        gone.code == 503 && gone.body == "service unavailable\n"
    })
    .await;
}

#[tokio::test]
async fn an_unavailable_extension_server_causes_no_checks_of_the_others() {
    let cluster = Cluster::start().await;
    behind(&cluster).await;
    let mut admin = cluster.admin().await;
    let before = CHECKS.get();
    let mut broken = admin.get(&format!("{SERVICES}/v1.behind.io")).await.json();
    broken["metadata"] = json!({"name": "v9.behind.io"});
    (broken["spec"]["version"], broken["spec"]["service"]["name"]) = (json!("v9"), json!("none"));
    admin.create(SERVICES, &broken).await;
    for (service, reason) in [("none", "ServiceNotFound"), ("behind", "Passed")] {
        let path = format!("{SERVICES}/v9.behind.io");
        admin.merge(&path, json!({"spec": {"service": {"name": service}}}).to_string()).await;
        wait_for(reason, async || {
            admin.get(&path).await.json()["status"]["conditions"][0]["reason"] == reason
        })
        .await;
    }
    assert_eq!(CHECKS.get(), before);
}

#[tokio::test]
async fn uninstalling_metrics_server_restores_the_built_in_api() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let path = format!("{SERVICES}/v1beta1.metrics.k8s.io");
    let before = admin.get(&path).await.json()["metadata"]["uid"].clone();
    assert_eq!(admin.delete(&path).await.code, 200);
    wait_for("another APIService", async || {
        let now = admin.get(&path).await;
        now.code == 200 && now.json()["metadata"]["uid"] != before
    })
    .await;
    assert_eq!(admin.get(&path).await.json()["status"]["conditions"][0]["reason"], "Local");
}

#[tokio::test]
async fn the_condition_follows_the_service() {
    let cluster = Cluster::start().await;
    let (mut admin, path) = (cluster.admin().await, format!("{SERVICES}/v1beta1.metrics.k8s.io"));
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "m"}, "spec": {"ports": [{"port": 443}]}});
    admin.create("/api/v1/namespaces/default/services", &service).await;
    for (service, reason) in
        [(json!({"name": "m", "namespace": "default"}), "EndpointsNotFound"), (Value::Null, "Local")]
    {
        admin.merge(&path, json!({"spec": {"service": service}}).to_string()).await;
        wait_for(reason, async || {
            admin.get(&path).await.json()["status"]["conditions"][0]["reason"] == reason
        })
        .await;
    }
}

#[tokio::test]
async fn definitions_are_registered_and_groups_are_sorted_by_priority() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    admin.create(DEFINITIONS, &ships("a.io")).await;
    let path = format!("{SERVICES}/v1.a.io");
    wait_for("the APIService of the CRD", async || admin.get(&path).await.code == 200).await;
    for version in ["v1beta1", "v1beta2"] {
        let api_service = json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": format!("{version}.b.io")},
            "spec": {"group": "b.io", "version": version, "service": {"name": "none", "namespace": "default"},
                "groupPriorityMinimum": 1500, "versionPriority": 15}});
        admin.create(SERVICES, &api_service).await;
    }
    let listed = admin.get("/apis").await.json();
    let groups = listed["groups"].as_array().unwrap();
    let place = |name: &str| groups.iter().position(|group| group["name"] == name).unwrap();
    assert!(["apiregistration.k8s.io", "apps", "b.io", "a.io"].map(place).is_sorted(), "{listed}");
    assert_eq!(groups[place("b.io")]["preferredVersion"]["version"], "v1beta2");
    assert!(admin.get("/").await.json()["paths"].as_array().unwrap().contains(&json!("/apis/b.io/v1beta2")));

    let configuration = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
    assert_eq!(admin.delete(configuration).await.code, 200);
    admin.delete(&format!("{DEFINITIONS}/ships.a.io")).await;
    wait_for("the deletion of the APIService", async || admin.get(&path).await.code == 404).await;
    wait_for("the authentication configuration", async || admin.get(configuration).await.code == 200).await;
}

#[tokio::test]
async fn a_group_is_in_discovery_and_in_openapi_as_soon_as_it_is_available() {
    let cluster = Cluster::start().await;
    behind(&cluster).await;
    let accept = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
    let groups = cluster.admin().await.with("accept", accept).get("/apis").await.json();
    let group =
        groups["items"].as_array().unwrap().iter().find(|group| group["metadata"]["name"] == "behind.io");
    let version = &group.unwrap()["versions"][0];
    assert_eq!(
        (&version["freshness"], &version["resources"][0]["resource"]),
        (&json!("Current"), &json!("things"))
    );
    let built_in = &groups["items"][0]["versions"][0]["resources"][0]["responseKind"];
    assert_eq!([&built_in["group"], &built_in["version"]], ["", ""]);
    let implied = &version["resources"][1];
    assert_eq!(
        [&implied["resource"], &implied["responseKind"]["kind"], &implied["subresources"][0]["subresource"]],
        ["workers", "", "load"]
    );

    let mut admin = cluster.admin().await;
    let index = admin.get("/openapi/v3").await.json();
    let url = |path: &str| index["paths"][path]["serverRelativeURL"].as_str().unwrap_or_default();
    assert_eq!(url("apis/behind.io/v1"), "/openapi/v3/apis/behind.io/v1?hash=ABC");
    assert!(url("apis/apps/v1").contains("apps") && url("apis/other.io/v1").is_empty(), "{index}");
    let document = admin.get(url("apis/behind.io/v1")).await.json();
    assert!(document["components"]["schemas"]["io.behind.Thing"].is_object(), "{document}");
    let response = cluster.admin().await.open(Method::GET, url("apis/behind.io/v1"), "", "").await;
    assert_eq!(response.headers()["cache-control"], "public, immutable");
    let merged = admin.get("/openapi/v2").await.json();
    assert!(merged["definitions"]["io.behind.Thing"].is_object() && merged["paths"][THINGS].is_object());
    assert!(merged["definitions"]["io.k8s.api.core.v1.Pod"].is_object());
    let protocol = &merged["definitions"]["io.k8s.api.core.v1.ContainerPort"]["properties"]["protocol"];
    assert_eq!(protocol["enum"], json!(["SCTP", "TCP", "UDP"]));
}

#[tokio::test]
async fn an_extension_server_may_publish_only_aggregated_discovery() {
    assert_aggregated_discovery_is_used("v2").await;
}

#[tokio::test]
async fn aggregated_discovery_takes_precedence_over_a_resource_list() {
    assert_aggregated_discovery_is_used("v4").await;
}

async fn assert_aggregated_discovery_is_used(version: &str) {
    let cluster = Cluster::start().await;
    behind(&cluster).await;
    let mut admin = cluster.admin().await;
    let mut second = admin.get(&format!("{SERVICES}/v1.behind.io")).await.json();
    second["metadata"] = json!({"name": format!("{version}.behind.io")});
    second["spec"]["version"] = version.into();
    admin.create(SERVICES, &second).await;
    let mut admin =
        admin.with("accept", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList");
    let resources = json!([{"resource": "jobs", "responseKind": {}, "verbs": ["get"]}]);
    let expected = json!({"version": version, "resources": resources, "freshness": "Current"});
    wait_for("the resources of the version", async || {
        let groups = admin.get("/apis").await.json();
        groups["items"].as_array().unwrap().iter().any(|group| group["versions"][0] == expected)
    })
    .await;
}

#[tokio::test]
async fn an_extension_server_with_a_large_discovery_document_is_available() {
    let cluster = Cluster::start().await;
    behind(&cluster).await;
    let mut admin = cluster.admin().await;
    let mut large = admin.get(&format!("{SERVICES}/v1.behind.io")).await.json();
    large["metadata"] = json!({"name": "v3.behind.io"});
    large["spec"]["version"] = "v3".into();
    admin.create(SERVICES, &large).await;
    wait_for("v3 to be available", async || {
        let stored = admin.get(&format!("{SERVICES}/v3.behind.io")).await.json();
        stored["status"]["conditions"][0]["status"] == "True"
    })
    .await;
}

#[tokio::test]
async fn grpc_reaches_aggregated_resources_as_its_authorized_user() {
    let cluster = Cluster::start().await;
    behind(&cluster).await;
    let (remote, boats) = (cluster.remote(), GroupVersionResource::new("behind.io", "v1", "boats"));
    assert!(remote.discover().await.unwrap().find_kind("behind.io", "Thing").unwrap().aggregated);
    let (target, options) = (Target::new(boats, "n", "a"), WriteOptions::default());
    let line = |body: &Bytes| {
        let echoed: Value = serde_json::from_slice(body).unwrap();
        assert_eq!(echoed["headers"]["x-remote-user"], "admin");
        echoed["line"].as_str().unwrap().replace("/apis/behind.io/v1/namespaces/n/", "")
    };
    assert!(line(&remote.get(&target).await.unwrap()).starts_with("GET boats/a"));
    let cut = remote.read("/apis/behind.io/v1/namespaces/n/boats/#a").await;
    assert!(cut.unwrap_err().is(Reason::BadRequest));
    let applied = remote.patch(&target, PatchType::Apply { force: true }, "{}".into(), &options).await;
    assert_eq!(line(&applied.unwrap()), "PATCH boats/a?fieldManager=admin&force=true");
    assert!(
        line(&remote.delete(&target, Bytes::new(), &options).await.unwrap()).starts_with("DELETE boats/a")
    );
    let selected = ListOptions { label_selector: "a=b".into(), ..ListOptions::default() };
    let list = remote.list(&target.scope, &selected).await.unwrap();
    assert_eq!(
        (list.resource_version.as_str(), line(&list.items[0]).as_str()),
        ("9", "GET boats?labelSelector=a%3Db")
    );
    let mut events = remote.watch(&target.scope, &WatchOptions::default()).await.unwrap();
    let Some(Ok(WatchEvent::Added(added))) = events.next().await else { panic!("no event") };
    assert_eq!(line(&added), "GET boats?watch=true");
    remote.delete_collection(&target.scope, &selected, Bytes::new(), &options).await.unwrap();

    assert!(remote.impersonating("nobody", &[]).get(&target).await.unwrap_err().is(Reason::Forbidden));
    let lost =
        Fence { namespace: "default".into(), name: "gone".into(), holder: "me".into(), transitions: 0 };
    let fenced = WriteOptions { fence: Some(lost), ..WriteOptions::default() };
    assert!(remote.update(&target, "{}".into(), &fenced).await.unwrap_err().is(Reason::Conflict));
}
