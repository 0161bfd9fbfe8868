//! Tests the `kontiki.objects.v1` gRPC API, in memory and over TLS.

use api::Status;
use proto::objects::{
    self as wire, objects_client::ObjectsClient, outcome, watch_event::Type, watch_request::Action,
    write::Request as OneWrite,
};
use registry::Caller;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use crate::harness::{Cluster, DEADLINE, named};

fn v1(group: &str, resource: &str) -> Option<wire::Resource> {
    Some(wire::Resource { group: group.into(), version: "v1".into(), resource: resource.into() })
}

fn create(name: &str) -> wire::CreateRequest {
    let body = named("ConfigMap", name);
    wire::CreateRequest {
        resource: v1("", "configmaps"),
        namespace: "default".into(),
        body: body.to_string().into(),
        ..wire::CreateRequest::default()
    }
}

fn get(name: &str) -> wire::GetRequest {
    wire::GetRequest {
        resource: v1("", "configmaps"),
        namespace: "default".into(),
        name: name.into(),
        ..wire::GetRequest::default()
    }
}

async fn connect(cluster: &Cluster, tls: ClientTlsConfig) -> ObjectsClient<Channel> {
    let tls = tls.ca_certificate(Certificate::from_pem(cluster.authority.certificate()));
    let endpoint = Endpoint::from_shared(format!("https://{}", cluster.address)).unwrap();
    ObjectsClient::new(endpoint.tls_config(tls.domain_name("localhost")).unwrap().connect().await.unwrap())
}

fn status(failure: &tonic::Status) -> Status {
    let bytes = failure.metadata().get_bin("kontiki-status-bin").expect("a Status").to_bytes().unwrap();
    serde_json::from_slice(&bytes).unwrap()
}

#[tokio::test]
async fn the_verbs_work_in_memory() {
    let cluster = Cluster::start().await;
    let mut client = ObjectsClient::new(cluster.channel());
    let created: Value =
        serde_json::from_slice(&client.create(create("a")).await.unwrap().get_ref().body).unwrap();
    let again = client.create(create("a")).await.unwrap_err();
    assert_eq!(status(&again).message, "configmaps \"a\" already exists");
    let got: Value = serde_json::from_slice(&client.get(get("a")).await.unwrap().get_ref().body).unwrap();
    assert_eq!(got["metadata"]["uid"], created["metadata"]["uid"]);
    let patch = wire::PatchRequest {
        resource: v1("", "configmaps"),
        namespace: "default".into(),
        name: "a".into(),
        r#type: wire::patch_request::Type::Merge.into(),
        body: r#"{"data":{"k":"v"}}"#.into(),
        ..wire::PatchRequest::default()
    };
    let patched: Value = serde_json::from_slice(&client.patch(patch).await.unwrap().get_ref().body).unwrap();
    assert_eq!(patched["data"]["k"], "v");
    let list = wire::ListRequest { resource: v1("", "configmaps"), ..wire::ListRequest::default() };
    let mut chunks = client.list(list).await.unwrap().into_inner();
    let first = chunks.message().await.unwrap().unwrap();
    assert!(!first.resource_version.is_empty());
    let names: Vec<Value> = first.items.iter().map(|i| serde_json::from_slice::<Value>(i).unwrap()).collect();
    assert!(names.iter().any(|o| o["metadata"]["name"] == "a"));
}

#[tokio::test]
async fn options_are_validated_as_in_rest() {
    let cluster = Cluster::start().await;
    let mut client = ObjectsClient::new(cluster.channel());
    let unprintable = wire::CreateRequest { field_manager: "a\nb".into(), ..create("a") };
    assert_eq!(status(&client.create(unprintable).await.unwrap_err()).code, 422);
    client.create(create("a")).await.unwrap();
    let other_kind = wire::DeleteRequest {
        resource: v1("", "configmaps"),
        namespace: "default".into(),
        name: "a".into(),
        options: r#"{"kind": "Eviction"}"#.into(),
        fence: None,
    };
    assert_eq!(status(&client.delete(other_kind).await.unwrap_err()).code, 400);
}

#[tokio::test]
async fn batch_results_are_in_request_order() {
    let cluster = Cluster::start().await;
    let mut client = ObjectsClient::new(cluster.channel());
    let writes = ["a", "b", "a"].map(|name| wire::Write { request: Some(OneWrite::Create(create(name))) });
    let response = client.batch(wire::BatchRequest { writes: writes.to_vec() }).await.unwrap().into_inner();
    let outcomes: Vec<bool> =
        response.outcomes.iter().map(|o| matches!(o.result, Some(outcome::Result::Object(_)))).collect();
    assert_eq!(outcomes.len(), 3);
    assert!(outcomes[1]);
    assert_eq!(outcomes.iter().filter(|ok| **ok).count(), 2, "one of the two equal names is refused");
}

#[tokio::test]
async fn many_watches_share_one_stream() {
    let cluster = Cluster::start().await;
    let mut client = ObjectsClient::new(cluster.channel());
    client.create(create("old")).await.unwrap();
    let (requests, stream) = mpsc::channel(8);
    let start = |id, selector: &str| wire::WatchRequest {
        watch_id: id,
        action: Some(Action::Start(wire::WatchStart {
            resource: v1("", "configmaps"),
            namespace: "default".into(),
            field_selector: selector.into(),
            send_initial_events: true,
            bookmarks: selector.ends_with("old"),
            ..wire::WatchStart::default()
        })),
    };
    requests.send(start(1, "metadata.name=old")).await.unwrap();
    requests.send(start(2, "metadata.name=new")).await.unwrap();
    let mut responses = client.watch(ReceiverStream::new(stream)).await.unwrap().into_inner();
    let mut seen: Vec<(u64, Type, bool)> = Vec::new();
    let mut created = false;
    while !seen.contains(&(2, Type::Added, false)) {
        let response =
            tokio::time::timeout(DEADLINE, responses.message()).await.expect("in time").unwrap().unwrap();
        seen.extend(response.events.iter().map(|e| (response.watch_id, e.r#type(), e.initial_events_end)));
        let both = [1, 2].iter().all(|id| seen.contains(&(*id, Type::Bookmark, true)));
        if both && !std::mem::replace(&mut created, true) {
            client.create(create("new")).await.unwrap();
        }
    }
    assert!(seen.contains(&(1, Type::Added, false)));
    requests
        .send(wire::WatchRequest { watch_id: 1, action: Some(Action::Stop(wire::WatchStop {})) })
        .await
        .unwrap();
    loop {
        let response =
            tokio::time::timeout(DEADLINE, responses.message()).await.expect("in time").unwrap().unwrap();
        if response.ended {
            assert_eq!((response.watch_id, response.status.len()), (1, 0));
            break;
        }
    }
    requests.send(start(2, "")).await.unwrap();
    let refused =
        tokio::time::timeout(DEADLINE, responses.message()).await.expect("in time").unwrap().unwrap();
    assert!(refused.ended && !refused.status.is_empty(), "an id is used once at a time");
    // The first watch has ended too, so its ID is free.
    requests.send(start(2, "")).await.unwrap();
    let reopened =
        tokio::time::timeout(DEADLINE, responses.message()).await.expect("in time").unwrap().unwrap();
    assert!(!reopened.ended && reopened.watch_id == 2);
}

#[tokio::test]
async fn a_local_channel_is_authorized_like_any_other() {
    let cluster = Cluster::start().await;
    let mut client = ObjectsClient::new(cluster.channel_as("plugin", &[]));
    let refused = client.create(create("a")).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::PermissionDenied);
    assert!(
        status(&refused)
            .message
            .starts_with(r#"configmaps is forbidden: User "plugin" cannot create resource"#)
    );
}

#[tokio::test]
async fn a_client_certificate_is_the_identity_over_tls() {
    let cluster = Cluster::start().await;
    let issued = cluster.authority.issue_client("system:node:n1", &["system:nodes"]).unwrap();
    let identity = Identity::from_pem(issued.certificate, issued.key);
    let mut client = connect(&cluster, ClientTlsConfig::new().identity(identity)).await;
    let request = |name: &str| wire::CreateRequest {
        resource: v1("", "nodes"),
        body: named("Node", name).to_string().into(),
        ..wire::CreateRequest::default()
    };
    client.create(request("n1")).await.unwrap();
    let refused = client.create(request("n2")).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::PermissionDenied, "{refused}");
}

#[tokio::test]
async fn unauthenticated_calls_are_rejected() {
    let cluster = Cluster::start().await;
    let mut client = connect(&cluster, ClientTlsConfig::new()).await;
    assert_eq!(client.get(get("a")).await.unwrap_err().code(), tonic::Code::Unauthenticated);
}

#[tokio::test]
async fn pod_addresses_expose_only_network_policy_fields() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    admin.post("/api/v1/namespaces/default/serviceaccounts", &named("ServiceAccount", "default")).await;
    let mut create_pod = async |name: &str| {
        let ports = json!([{"name": "web", "containerPort": 80}, {"containerPort": 81}]);
        let container = json!({"name": "hidden", "image": "hidden", "env": [{"name": "A", "value": "hidden"}], "ports": ports});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": {"nodeName": "n2", "containers": [container]},
            "metadata": {"name": name, "labels": {"app": "shop"}, "annotations": {"a": "hidden"}}});
        admin.create("/api/v1/namespaces/default/pods", &pod).await;
    };
    let check = |shown: &[u8], name: &str| {
        let pod: Value = serde_json::from_slice(shown).unwrap();
        assert!(!pod.to_string().contains("hidden"), "{pod}");
        assert_eq!(
            (&pod["metadata"]["name"], &pod["metadata"]["labels"]),
            (&json!(name), &json!({"app": "shop"}))
        );
        let ports = json!([{"name": "web", "protocol": "TCP", "containerPort": 80}]);
        assert_eq!(pod["spec"]["containers"], json!([{"ports": ports}]));
    };
    let client = |user: &str, group: &str| ObjectsClient::new(cluster.channel_as(user, &[group]));
    let list = |group: &str, resource: &str| wire::ListRequest {
        resource: v1(group, resource),
        ..wire::ListRequest::default()
    };
    let addresses = list("networking.kontiki.io", "podaddresses");
    let mut node = client("system:node:n1", "system:nodes");

    create_pod("first").await;
    let listed = node.list(addresses.clone()).await.unwrap().into_inner().message().await.unwrap().unwrap();
    check(&listed.items[0], "first");
    let start = wire::WatchStart {
        resource: addresses.resource.clone(),
        resource_version: listed.resource_version,
        ..wire::WatchStart::default()
    };
    let requests = tokio_stream::once(wire::WatchRequest { watch_id: 1, action: Some(Action::Start(start)) });
    let mut watch = node.watch(requests).await.unwrap().into_inner();
    create_pod("second").await;
    let seen = tokio::time::timeout(DEADLINE, watch.message()).await.unwrap().unwrap().unwrap();
    check(&seen.events[0].object, "second");

    let by_field =
        wire::ListRequest { field_selector: "spec.serviceAccountName=a".into(), ..addresses.clone() };
    assert_eq!(status(&node.list(by_field).await.unwrap_err()).code, 400);
    assert_eq!(status(&node.list(list("", "pods")).await.unwrap_err()).code, 403);
    assert_eq!(status(&client("ann", "people").list(addresses).await.unwrap_err()).code, 403);
}

#[tokio::test]
async fn a_node_address_watch_skips_heartbeats() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    admin.create("/api/v1/nodes", &named("Node", "n2")).await;
    let mut node = ObjectsClient::new(cluster.channel_as("system:node:n1", &["system:nodes"]));
    let mut watches = Vec::new();
    for selector in ["!watch.kontiki.io/addresses-only", "!watch.kontiki.io/addresses-and-readiness-only"] {
        let resource = v1("", "nodes");
        let start =
            wire::WatchStart { resource, label_selector: selector.into(), ..wire::WatchStart::default() };
        let requests =
            tokio_stream::once(wire::WatchRequest { watch_id: 1, action: Some(Action::Start(start)) });
        let mut watch = node.watch(requests).await.unwrap().into_inner();
        assert_eq!(watch.message().await.unwrap().unwrap().events.len(), 1);
        watches.push(watch);
    }
    let ready = |second: u8| json!({"conditions": [{"type": "Ready", "status": "True", "lastHeartbeatTime": format!("2026-01-01T00:00:0{second}Z")}]});
    for status in [ready(1), ready(2), json!({"addresses": [{"type": "InternalIP", "address": "192.0.2.2"}]})]
    {
        let patch = json!({"status": status}).to_string();
        let response = admin.merge("/api/v1/nodes/n2/status", patch).await;
        assert_eq!(response.code, 200, "{}", response.message());
    }
    for (mut watch, expect) in watches.into_iter().zip([1, 2]) {
        let mut seen: Vec<Value> = Vec::new();
        while seen.last().is_none_or(|node| node["status"]["addresses"].is_null()) {
            let message = tokio::time::timeout(DEADLINE, watch.message()).await.unwrap().unwrap().unwrap();
            seen.extend(
                message.events.iter().map(|event| serde_json::from_slice::<Value>(&event.object).unwrap()),
            );
        }
        assert_eq!(seen.len(), expect);
    }
}

#[tokio::test]
async fn a_call_waits_until_a_starting_server_knows_its_access_rules() {
    let (_, server, registry, shutdown) =
        Cluster::bind(Default::default(), Default::default(), Default::default()).await;
    registry::bootstrap::ensure(&registry).await.unwrap();
    let caller = Caller { user: "system:kube-controller-manager".into(), ..Caller::default() };
    let mut client = ObjectsClient::new(server.local_channel(caller));
    let mut call = Box::pin(client.get(get("a")));
    assert!(tokio::time::timeout(DEADLINE / 100, &mut call).await.is_err(), "the call returned too early");
    tokio::spawn(server.run(shutdown.clone()));
    assert_eq!(status(&call.await.unwrap_err()).code, 404);
    shutdown.cancel();
}
