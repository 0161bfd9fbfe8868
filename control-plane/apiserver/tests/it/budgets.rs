//! Tests that the API server enforces per-tenant limits on memory, and on every in-process service, so that
//! services need not implement their own.

use std::sync::Arc;

use api::Status;
use http::Method;
use kontiki_apiserver::endpoint::{Call, Service, ServiceResponse};
use proto::objects::{self as wire, objects_client::ObjectsClient};
use serde_json::json;

use crate::harness::{Cluster, wait_for};

struct Endless;

#[async_trait::async_trait]
impl Service for Endless {
    fn streams_max(&self) -> usize {
        4
    }

    async fn serve(&self, _: Call) -> Result<ServiceResponse, Status> {
        Ok(ServiceResponse::stream("text/plain", futures::stream::pending()))
    }
}

#[tokio::test]
async fn service_accounts_share_a_budget_and_administrators_have_a_reserve() {
    let cluster = Cluster::start().await;
    cluster.handle.access().serve("endless", Arc::new(Endless));
    let mut open = Vec::new();
    for (user, group, code) in [
        ("system:serviceaccount:evil:a", "dev", 200),
        ("system:serviceaccount:evil:b", "dev", 200),
        ("system:serviceaccount:evil:c", "dev", 429),
        ("system:serviceaccount:shop:a", "dev", 200),
        ("ann", "dev", 200),
        ("bob", "dev", 429),
        ("root", "system:masters", 200),
    ] {
        let mut client = cluster.as_user(user, &[group]).await;
        let response = client.open(Method::GET, "/kontiki/v1/endless", "", "").await;
        assert_eq!(response.status().as_u16(), code, "{user}");
        open.push((client, response));
    }
}

#[tokio::test]
async fn unread_lists_and_uploads_share_the_memory_of_their_tenant() {
    const STORED: &str = "/apis/example.com/v1/blobs";
    const CONVERTED: &str = "/apis/example.com/v2/blobs";
    let cluster = Cluster::start().await;
    let (mut admin, mut ann) = (cluster.admin().await, cluster.as_user("ann", &[]).await);
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let version =
        |name: &str| json!({"name": name, "served": true, "storage": name == "v1", "schema": schema});
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "blobs.example.com"}, "spec": {"group": "example.com", "scope": "Cluster",
        "names": {"plural": "blobs", "kind": "Blob"}, "versions": [version("v1"), version("v2")]}});
    admin.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &definition).await;
    admin.grant("ann", &json!([{"apiGroups": ["example.com"], "resources": ["*"], "verbs": ["*"]}])).await;
    wait_for("the resource", async || ann.get(CONVERTED).await.code == 200).await;
    let blob = |bytes: usize| json!({"apiVersion": "example.com/v1", "kind": "Blob", "metadata": {"generateName": "b"}, "data": "x".repeat(bytes)});
    for _ in 0..22 {
        admin.create(STORED, &blob(1 << 20)).await;
    }

    let mut grpc = ObjectsClient::new(cluster.channel_as("ann", &[]));
    let resource = |version: &str| {
        Some(wire::Resource {
            group: "example.com".into(),
            version: version.into(),
            resource: "blobs".into(),
        })
    };
    let list = wire::ListRequest { resource: resource("v2"), ..wire::ListRequest::default() };
    let unread = [grpc.list(list.clone()).await.unwrap(), grpc.list(list.clone()).await.unwrap()];
    let mut slow = cluster.as_user("ann", &[]).await;
    let unsent = slow.open(Method::GET, CONVERTED, "", "").await;
    assert_eq!(unsent.status(), 200);

    assert_eq!(ann.get(CONVERTED).await.code, 429);
    assert_eq!(grpc.list(list).await.unwrap_err().code(), tonic::Code::ResourceExhausted);
    let body = blob(100_000).to_string().into();
    let create = wire::CreateRequest { resource: resource("v1"), body, ..wire::CreateRequest::default() };
    assert_eq!(grpc.create(create.clone()).await.unwrap_err().code(), tonic::Code::ResourceExhausted);
    assert_eq!(cluster.as_user("ann", &[]).await.post(STORED, &blob(100_000)).await.code, 429);
    let deleted = ann.delete(&format!("{STORED}?dryRun=All")).await;
    assert_eq!((deleted.code.as_u16(), &deleted.json()["status"]), (200, &json!("Success")));
    ann.create(STORED, &blob(1)).await;
    assert_eq!(ann.get(STORED).await.code, 200, "the cache has these objects");

    drop((unread, unsent));
    wait_for("the memory to be released", async || grpc.create(create.clone()).await.is_ok()).await;
}

#[tokio::test]
async fn an_oversized_request_fails_the_watch_stream_of_a_tenant() {
    let cluster = Cluster::start().await;
    let start = wire::WatchStart { label_selector: "x".repeat(100_000), ..wire::WatchStart::default() };
    let request = wire::WatchRequest { watch_id: 1, action: Some(wire::watch_request::Action::Start(start)) };
    let mut grpc = ObjectsClient::new(cluster.channel_as("ann", &[]));
    let mut responses = grpc.watch(tokio_stream::iter([request])).await.unwrap().into_inner();
    assert_eq!(responses.message().await.unwrap_err().code(), tonic::Code::OutOfRange);
}
