//! The lifetime of watches on both transports.

use api::{
    GroupVersionResource,
    objects::{Objects as _, Scope, WatchEvent, WatchOptions},
};
use futures::StreamExt as _;
use http::Method;
use http_body_util::BodyExt as _;
use serde_json::Value;
use tokio::time::timeout;

use crate::harness::{Cluster, DEADLINE, named};

const NAMESPACES: &str = "/api/v1/namespaces";
const SHOP: &str = "/api/v1/namespaces/shop";
const SECRETS: &str = "/api/v1/namespaces/shop/secrets";

#[tokio::test]
async fn a_watch_ends_with_its_namespace_after_the_deletion_of_the_contents() {
    let cluster = Cluster::start().await;
    let (mut admin, mut watcher, remote) = (cluster.admin().await, cluster.admin().await, cluster.remote());
    // Both watches start before the namespace exists.
    let rest = watcher.open(Method::GET, &format!("{SECRETS}?watch=1"), "", "").await;
    let scope = Scope { resource: GroupVersionResource::new("", "v1", "secrets"), namespace: "shop".into() };
    let options = WatchOptions {
        field_selector: "metadata.name=db".into(),
        send_initial_events: true,
        bookmarks: true,
        ..WatchOptions::default()
    };
    let mut grpc = remote.watch(&scope, &options).await.unwrap();
    assert!(matches!(grpc.next().await, Some(Ok(WatchEvent::Bookmark { .. }))));

    admin.create(NAMESPACES, &named("Namespace", "shop")).await;
    admin.create(SECRETS, &named("Secret", "db")).await;
    assert_eq!(admin.delete(SHOP).await.code, 200);
    assert_eq!(admin.delete(&format!("{SECRETS}/db")).await.code, 200);
    let mut namespace = admin.get(SHOP).await.json();
    namespace["spec"]["finalizers"] = Value::Array(Vec::new());
    assert_eq!(admin.put(&format!("{SHOP}/finalize"), &namespace).await.code, 200);
    admin.create(NAMESPACES, &named("Namespace", "shop")).await;
    admin.create(SECRETS, &named("Secret", "db")).await;

    let body = timeout(DEADLINE, rest.into_body().collect()).await.expect("the REST watch ends");
    let body = body.unwrap().to_bytes();
    let events = serde_json::Deserializer::from_slice(&body).into_iter::<Value>();
    let types: Vec<_> = events.map(|event| event.unwrap()["type"].clone()).collect();
    assert_eq!(types, ["ADDED", "DELETED"]);

    let mut events = timeout(DEADLINE, grpc.collect::<Vec<_>>()).await.expect("the gRPC watch ends");
    events.retain(|event| !matches!(event, Ok(WatchEvent::Bookmark { .. })));
    let [Ok(WatchEvent::Added(_)), Ok(WatchEvent::Deleted(_)), Err(status)] = events.as_slice() else {
        panic!("{events:?}");
    };
    // Informers resume after a 503 without listing again.
    assert_eq!(status.code, 503);
}
