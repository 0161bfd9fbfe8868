//! Response representations: protobuf, CBOR, tables, pretty-printed JSON and WebSockets.

use api::{GroupVersionKind, protobuf, schema::Table};
use futures::StreamExt;
use http::Method;
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use kontiki_apiserver::cbor;
use serde_json::{Value, json};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{Message, protocol::Role},
};

use crate::{
    connect,
    harness::{ACCOUNTS, BufferedResponse, Client, Cluster, DEADLINE, wait_for},
};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn config_map(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"k": "v"}})
}

fn decoded(response: &BufferedResponse, kind: &str) -> Value {
    let kind = GroupVersionKind::new("", "v1", kind);
    protobuf::decode(Table::builtin(), &kind, &response.body).unwrap()
}

#[tokio::test]
async fn clients_that_prefer_protobuf_get_it() {
    let cluster = Cluster::start().await;
    let mut plain = cluster.admin().await;
    assert_eq!(plain.post(CONFIG_MAPS, &config_map("a")).await.code, 201);
    let mut client =
        cluster.admin().await.with("accept", "application/vnd.kubernetes.protobuf,application/json");
    let one = decoded(&client.get(&format!("{CONFIG_MAPS}/a")).await, "ConfigMap");
    assert_eq!(one, plain.get(&format!("{CONFIG_MAPS}/a")).await.json());
    let list = decoded(&client.get(CONFIG_MAPS).await, "ConfigMapList");
    let first = list["items"].as_array().unwrap().iter().find(|o| o["metadata"]["name"] == "a").unwrap();
    assert_eq!(first["data"], json!({"k": "v"}));
    let missing = client.get(&format!("{CONFIG_MAPS}/none")).await;
    assert_eq!(missing.code, 404);
    assert_eq!(decoded(&missing, "Status")["message"], "configmaps \"none\" not found");
    let gone = client.delete(&format!("{CONFIG_MAPS}/a")).await;
    assert_eq!(decoded(&gone, "Status")["status"], "Success");
}

#[tokio::test]
async fn an_eviction_may_have_the_beta_version() {
    const PODS: &str = "/api/v1/namespaces/default/pods";
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    admin.create(ACCOUNTS, &json!({"metadata": {"name": "default"}})).await;
    let in_json = |version: &str, name: &str| {
        json!({"apiVersion": version, "kind": "Eviction", "metadata": {"name": name}})
            .to_string()
            .into_bytes()
    };
    let in_protobuf = b"k8s\0\x0a\x1a\x0a\x0epolicy/v1beta1\x12\x08Eviction\x12\x05\x0a\x03\x0a\x01b";
    for (name, media, body, code) in [
        ("a", "application/json", in_json("policy/v1beta1", "a"), 201),
        ("b", protobuf::MEDIA_TYPE, in_protobuf.to_vec(), 201),
        ("c", "application/json", in_json("policy/v2", "c"), 400),
    ] {
        let pod = json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
        admin.create(PODS, &pod).await;
        let response = admin.send(Method::POST, &format!("{PODS}/{name}/eviction"), media, body).await;
        assert_eq!(response.code, code, "{name}: {}", response.message());
    }
}

#[tokio::test]
async fn cached_protobuf_lists_equal_the_encoding_of_the_json_list() {
    let cluster = Cluster::start().await;
    let mut plain = cluster.admin().await;
    let count = registry::limits::DELTA_OBJECTS_MIN + 10;
    for number in 0..count {
        let mut object = config_map(&format!("c{number}"));
        object["data"]["k"] = format!("{number}{}", "x".repeat(4000 + number % 2 * 2000)).into();
        assert_eq!(plain.post(CONFIG_MAPS, &object).await.code, 201);
    }
    let whole = ("", protobuf::Encoder::new(&GroupVersionKind::new("", "v1", "ConfigMap")).unwrap());
    let partial = (";as=PartialObjectMetadataList;v=v1;g=meta.k8s.io", protobuf::Encoder::partial("v1"));
    for (round, (shape, encoder)) in [&partial, &whole, &whole, &partial].into_iter().enumerate() {
        let patch = json!({"metadata": {"labels": {"changed": "true"}}}).to_string();
        assert_eq!(plain.merge(&format!("{CONFIG_MAPS}/c{}", count - 1 - round), patch).await.code, 200);
        let list = plain.get(CONFIG_MAPS).await.json();
        let mut client = cluster.admin().await.with("accept", &format!("{}{shape}", protobuf::MEDIA_TYPE));
        let body = client.get(CONFIG_MAPS).await.body;
        let mut expected = protobuf::wire::Writer::default();
        for item in list["items"].as_array().unwrap() {
            let name = item["metadata"]["name"].as_str().unwrap();
            encoder.item(&mut expected, &plain.get(&format!("{CONFIG_MAPS}/{name}")).await.body).unwrap();
        }
        let mut envelope = protobuf::wire::Reader::new(&body[4..]);
        envelope.next_field().unwrap();
        let Ok(Some((2, protobuf::wire::Wire::Bytes(raw)))) = envelope.next_field() else {
            panic!("no list")
        };
        assert!(!expected.is_empty() && raw.ends_with(&expected.finish()), "round {round}");
    }
}

#[tokio::test]
async fn a_custom_resource_watch_in_yaml_is_offered_protobuf() {
    let cluster = Cluster::start().await;
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let definition = json!({"metadata": {"name": "ships.a.io"}, "spec": {"group": "a.io", "scope": "Cluster",
        "names": {"plural": "ships", "kind": "Ship"}, "versions": [version]}});
    let mut admin = cluster.admin().await;
    admin.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &definition).await;
    wait_for("the CRD", async || admin.get("/apis/a.io/v1/ships").await.code == 200).await;
    let refused = admin.with("accept", "application/yaml").get("/apis/a.io/v1/ships?watch=true").await;
    assert_eq!(refused.code, 406);
    assert!(String::from_utf8_lossy(&refused.body).contains("protobuf;stream=watch"));
}

#[tokio::test]
async fn a_watch_in_protobuf_frames_its_events() {
    let cluster = Cluster::start().await;
    let mut plain = cluster.admin().await;
    plain.post(CONFIG_MAPS, &config_map("a")).await;
    let mut client = cluster.admin().await.with("accept", "application/vnd.kubernetes.protobuf;stream=watch");
    let path = format!("{CONFIG_MAPS}?watch=true&fieldSelector=metadata.name%3Da");
    let response = client.open(Method::GET, &path, "", "").await;
    assert_eq!(response.headers()["content-type"], "application/vnd.kubernetes.protobuf;stream=watch");
    let mut body = response.into_body();
    let mut got = Vec::new();
    while got.len() < 4 || got.len() < 4 + u32::from_be_bytes(got[..4].try_into().unwrap()) as usize {
        let frame = tokio::time::timeout(DEADLINE, body.frame()).await.expect("in time").unwrap().unwrap();
        got.extend_from_slice(frame.data_ref().unwrap());
    }
    assert!(got[4..].starts_with(b"\x0a\x05ADDED\x12"), "{got:x?}");
    let at = got.windows(4).position(|window| window == b"k8s\0").expect("the body of the object");
    let kind = GroupVersionKind::new("", "v1", "ConfigMap");
    assert_eq!(protobuf::decode(Table::builtin(), &kind, &got[at..]).unwrap()["metadata"]["name"], "a");
}

fn from_cbor(body: &[u8]) -> Value {
    serde_json::from_slice(&cbor::to_json(body).unwrap()).unwrap()
}

#[tokio::test]
async fn cbor_responses_match_json() {
    let cluster = Cluster::start().await;
    let (mut plain, mut client) =
        (cluster.admin().await, cluster.admin().await.with("accept", cbor::MEDIA_TYPE));
    let in_cbor = |value: Value| cbor::from_json(value.to_string().as_bytes()).unwrap();
    let created = client.send(Method::POST, CONFIG_MAPS, cbor::MEDIA_TYPE, in_cbor(config_map("a"))).await;
    let path = format!("{CONFIG_MAPS}/a");
    assert_eq!(from_cbor(&created.body), plain.get(&path).await.json());

    let applied = format!("{path}?fieldManager=test");
    for (patch, key) in [("apply-patch", "x"), ("strategic-merge-patch", "y")] {
        let body =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {key: patch}});
        let result =
            client.send(Method::PATCH, &applied, &format!("application/{patch}+cbor"), in_cbor(body)).await;
        assert_eq!(from_cbor(&result.body)["data"][key], patch);
    }
    let (object, only) =
        (plain.get(&path).await.json(), format!("{CONFIG_MAPS}?fieldSelector=metadata.name%3Da"));
    let item = json!({"metadata": object["metadata"], "data": object["data"]});
    let list = from_cbor(&client.get(&only).await.body);
    assert_eq!((&list["kind"], &list["items"]), (&json!("ConfigMapList"), &json!([item])));
    let mut tables = cluster.admin().await.with("accept", "application/cbor;as=Table;v=v1;g=meta.k8s.io");
    assert_eq!(from_cbor(&tables.get(&only).await.body)["rows"][0]["cells"][0], "a");
    let refused = client.send(Method::POST, CONFIG_MAPS, cbor::MEDIA_TYPE, vec![0xa1]).await;
    assert_eq!(from_cbor(&refused.body)["reason"], "BadRequest");

    let response = client.open(Method::GET, &format!("{only}&watch=true"), "", "").await;
    assert_eq!(response.headers()["content-type"], cbor::SEQUENCE_MEDIA_TYPE);
    let (mut body, mut got) = (response.into_body(), Vec::new());
    while cbor::to_json(&got) == Err(cbor::Error::Truncated) {
        let frame = tokio::time::timeout(DEADLINE, body.frame()).await.expect("in time").unwrap().unwrap();
        got.extend_from_slice(frame.data_ref().unwrap());
    }
    assert_eq!(from_cbor(&got), json!({"type": "ADDED", "object": object}));
}

#[tokio::test]
async fn virtual_resources_have_no_table() {
    let cluster = Cluster::start().await;
    let mut client = cluster.admin().await.with("accept", "application/json;as=Table;v=v1;g=meta.k8s.io");
    let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview",
        "spec": {"resourceAttributes": {"verb": "get", "resource": "pods"}}});
    let refused = client.post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", &review).await;
    assert_eq!((refused.code.as_u16(), refused.json()["reason"].as_str()), (406, Some("NotAcceptable")));
    let components = client.get("/api/v1/componentstatuses").await.json();
    let cells: Vec<&Value> = components["rows"].as_array().unwrap().iter().map(|row| &row["cells"]).collect();
    assert_eq!(
        cells[1],
        &json!(["scheduler", "Unhealthy", "leases.coordination.k8s.io \"kube-scheduler\" not found", ""])
    );
    assert_eq!(cells[2], &json!(["etcd-0", "Healthy", "ok", ""]));
    let selected = client.get("/api/v1/componentstatuses?fieldSelector=metadata.name%3Detcd-0").await.json();
    assert_eq!(selected["rows"].as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn json_is_pretty_printed_only_for_interactive_clients() {
    let cluster = Cluster::start().await;
    let mut program = cluster.admin().await;
    let line = program.get("/apis/apps").await;
    assert!(line.body.starts_with(b"{\"kind\":\"APIGroup\",\"apiVersion\":\"v1\",\"name\":\"apps\""));
    assert!(line.body.ends_with(b"}\n"));
    let mut person = cluster.admin().await.with("user-agent", "curl/8.5.0");
    let read = person.get("/apis/apps").await;
    assert!(
        read.body.starts_with(b"{\n  \"kind\": \"APIGroup\",\n  \"apiVersion\": \"v1\","),
        "{:?}",
        read.body
    );
    assert_eq!(read.json(), line.json());
    assert!(person.get("/api/v1/pods/x/y").await.body.starts_with(b"{\n  "));
    let missing = program.get(&format!("{CONFIG_MAPS}/none?pretty=true")).await;
    assert!(missing.body.starts_with(b"{\n  \"kind\": \"Status\","), "{:?}", missing.body);
}

#[tokio::test]
async fn some_deletions_show_the_object() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let path = "/api/v1/namespaces/default/podtemplates";
    let spec = json!({"containers": [{"name": "c", "image": "i"}]});
    let template = json!({"apiVersion": "v1", "kind": "PodTemplate", "metadata": {"name": "t"},
        "template": {"spec": spec}});
    assert_eq!(admin.post(path, &template).await.code, 201);
    assert_eq!(admin.delete(&format!("{path}/t")).await.json()["kind"], "PodTemplate");
}

#[tokio::test]
async fn debugging_pages_are_text_unless_their_kind_is_requested() {
    let cluster = Cluster::start().await;
    assert_eq!(
        cluster.admin().await.get("/livez/poststarthook/apiservice-discovery-controller").await.code,
        200
    );
    for (path, kind, field) in [("/flagz", "Flagz", "/flags/v"), ("/statusz", "Statusz", "/uptimeSeconds")] {
        assert!(cluster.admin().await.with("accept", "*/*").get(path).await.body.starts_with(b"\napiserver"));
        assert_eq!(cluster.admin().await.with("accept", "application/json").get(path).await.code, 406);
        let accept = format!("application/json;g=config.k8s.io;v=v1beta1;as={kind}");
        let page = cluster.admin().await.with("accept", &accept).get(path).await.json();
        assert!(page["kind"] == kind && page.pointer(field).is_some(), "{page}");
    }
}

#[tokio::test]
async fn the_served_versions_have_api_services() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let service = admin.get("/apis/apiregistration.k8s.io/v1/apiservices/v1.apps").await.json();
    assert_eq!(
        service["metadata"]["labels"],
        json!({"kube-aggregator.kubernetes.io/automanaged": "onstart"})
    );
    assert_eq!(service["status"]["conditions"][0]["status"], "True");
}

/// Upgrades a connection and returns the WebSocket.
async fn socket(mut client: Client, path: &str) -> WebSocketStream<TokioIo<hyper::upgrade::Upgraded>> {
    let response = client.open(Method::GET, path, "", "").await;
    assert_eq!(response.status(), 101, "{path}");
    assert_eq!(response.headers()["sec-websocket-accept"], "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    let upgraded = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
    WebSocketStream::from_raw_socket(upgraded, Role::Client, None).await
}

async fn next(socket: &mut WebSocketStream<TokioIo<hyper::upgrade::Upgraded>>) -> Message {
    tokio::time::timeout(DEADLINE, socket.next()).await.expect("in time").expect("a message").unwrap()
}

#[tokio::test]
async fn a_watch_streams_over_a_websocket() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let path = format!("{CONFIG_MAPS}?watch=true&fieldSelector=metadata.name%3Da");
    let mut watch = socket(cluster.admin().await.upgrading(), &path).await;
    admin.post(CONFIG_MAPS, &config_map("a")).await;
    let Message::Text(event) = next(&mut watch).await else { panic!("JSON is text") };
    let event: Value = serde_json::from_str(&event).unwrap();
    assert_eq!((&event["type"], &event["object"]["metadata"]["name"]), (&json!("ADDED"), &json!("a")));

    let mut watch = socket(admin.upgrading().with("accept", protobuf::MEDIA_TYPE), &path).await;
    assert!(next(&mut watch).await.into_data().starts_with(b"\x0a\x05ADDED"), "no length prefix");
}

#[tokio::test]
async fn a_table_watch_without_objects_still_marks_the_end_of_its_initial_events() {
    let cluster = Cluster::start().await;
    let client =
        cluster.admin().await.upgrading().with("accept", "application/json;as=Table;v=v1;g=meta.k8s.io");
    let path = "/api/v1/watch/nodes/none?allowWatchBookmarks=true&includeObject=None";
    let event = next(&mut socket(client, path).await).await;
    assert!(event.to_text().unwrap().contains("k8s.io/initial-events-end"), "{event}");
}

#[tokio::test]
async fn a_watch_with_a_negative_timeout_ends_at_once() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let watch = admin.get("/api/v1/nodes?watch=true&timeoutSeconds=-1");
    assert_eq!(tokio::time::timeout(DEADLINE, watch).await.expect("in time").code, 200);
}

#[tokio::test]
async fn a_refusal_has_the_requested_encoding_and_cannot_be_sniffed() {
    let cluster = Cluster::start().await;
    let bob = cluster.as_user("bob", &[]).await;
    let mut bob = bob.with("accept", "application/yaml").with("impersonate-user", "ann");
    let response = bob.open(Method::GET, "/api", "", "").await;
    assert_eq!(response.headers()["content-type"], "application/yaml");
    assert_eq!(response.headers()["x-content-type-options"], "nosniff");
}

#[tokio::test]
async fn a_log_streams_over_a_websocket() {
    let cluster = Cluster::start().await;
    let admin = connect::pod(&cluster).await;
    let path = format!("{}/log?container=c", connect::POD);
    let client = admin.upgrading().with("sec-websocket-protocol", "binary.k8s.io");
    let mut log = socket(client, &path).await;
    let mut messages = Vec::new();
    while let Message::Binary(message) = next(&mut log).await {
        messages.push(message);
    }
    assert!(messages[0].is_empty(), "the first one says that the connection stands");
    assert_eq!(messages.concat(), b"asked for /containerLogs/default/p/c?\n");
}

#[tokio::test]
async fn a_proxy_root_redirects_to_a_trailing_slash() {
    let cluster = Cluster::start().await;
    let mut admin = connect::pod(&cluster).await;
    let response = admin.open(Method::GET, "/api/v1/nodes/n1/proxy?a=b", "", "").await;
    assert_eq!(
        (response.status().as_u16(), &response.headers()["location"]),
        (301, &"/api/v1/nodes/n1/proxy/?a=b".parse().unwrap())
    );
    let options_response = admin.open(Method::OPTIONS, "/api/v1/nodes/n1/proxy/", "", "").await;
    assert_ne!(options_response.status().as_u16(), 405, "the proxied backend handles OPTIONS");
}

#[tokio::test]
async fn a_token_is_valid_until_its_service_account_is_deleted() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let token = admin.create_service_account("bot").await;
    let mut bot = cluster.with_token(&token).await;
    for _ in 0..3 {
        assert_eq!(bot.get("/version").await.code, 200);
    }
    let labels = r#"{"metadata":{"labels":{"a":"b"}}}"#;
    admin.merge(&format!("{ACCOUNTS}/bot"), labels).await;
    assert_eq!(bot.get("/version").await.code, 200);
    admin.delete(&format!("{ACCOUNTS}/bot")).await;
    wait_for("the token to be refused", async || bot.get("/version").await.code == 401).await;
}

#[tokio::test]
async fn discovery_is_available_as_yaml() {
    let cluster = Cluster::start().await;
    let mut client = cluster.admin().await.with("accept", "application/yaml");
    for path in ["/api", "/apis", "/apis/apps", "/apis/apps/v1"] {
        let response = client.get(path).await;
        assert!(String::from_utf8_lossy(&response.body).contains("kind: API"), "{path}");
        assert_eq!(cluster.admin().await.with("accept", "application").get(path).await.code, 406);
    }
    let accept = "application/yaml;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
    let response = cluster.admin().await.with("accept", accept).get("/apis").await;
    assert!(String::from_utf8_lossy(&response.body).contains("kind: APIGroupDiscoveryList"));
}

#[tokio::test]
async fn aggregated_discovery_is_served_if_any_entry_accepts_it() {
    const AGGREGATED: &str = "g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
    let cluster = Cluster::start().await;
    for (accept, kind) in [
        (format!("application/json,application/json;{AGGREGATED}"), "APIGroupDiscoveryList"),
        (format!("application/vnd.kubernetes.protobuf;{AGGREGATED}"), "APIGroupDiscoveryList"),
        (format!("application/json,application/json;{AGGREGATED};q=0"), "APIGroupList"),
    ] {
        let response = cluster.admin().await.with("accept", &accept).get("/apis").await;
        assert_eq!(response.json()["kind"], kind, "{accept}");
    }
}
