use api::{
    Reason,
    objects::{Objects as _, Scope, Target, WatchEvent, WatchOptions},
};
use futures::StreamExt;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Pod};
use serde_json::{Value, json};

use super::*;
use crate::{
    Client,
    typed::{DeleteParams, resource_of},
};

fn client() -> (Objects, Client) {
    let objects = Objects::new();
    let client = Client::new(Arc::new(objects.clone()));
    (objects, client)
}

fn pod(value: Value) -> Pod {
    serde_json::from_value(value).unwrap()
}

#[tokio::test]
async fn a_stale_resource_version_and_a_foreign_uid_are_conflicts() {
    let (_, client) = client();
    let old = client.create(&pod(json!({"metadata": {"name": "a", "namespace": "ns"}}))).await.unwrap();
    client.namespaced::<Pod>("ns").merge("a", &json!({"metadata": {"labels": {"x": "y"}}})).await.unwrap();
    assert!(client.update(&old).await.unwrap_err().is_conflict());
    assert!(
        client
            .namespaced::<Pod>("ns")
            .delete_with("a", &DeleteParams::of_uid("other"))
            .await
            .unwrap_err()
            .is_conflict()
    );
    assert!(client.create(&old).await.unwrap_err().is_already_exists());
}

#[tokio::test]
async fn status_and_spec_update_separately_and_generation_tracks_the_spec() {
    let (_, client) = client();
    let created =
        client.create(&pod(json!({"metadata": {"generateName": "a-", "namespace": "ns"}}))).await.unwrap();
    let name = created.metadata.name.clone().unwrap();
    assert!(name.starts_with("a-") && name.len() == 7);
    let mut changed = created.clone();
    changed.status = Some(serde_json::from_value(json!({"phase": "Running"})).unwrap());
    changed.spec = Some(serde_json::from_value(json!({"nodeName": "n", "containers": []})).unwrap());
    let with_status = client.update_status(&changed).await.unwrap();
    assert_eq!((with_status.spec.as_ref(), with_status.metadata.generation), (None, Some(1)));
    changed.metadata.resource_version = None;
    changed.status = None;
    let with_spec = client.update(&changed).await.unwrap();
    assert_eq!(with_spec.status.unwrap().phase.as_deref(), Some("Running"));
    assert_eq!(with_spec.metadata.generation, Some(2));
}

#[tokio::test]
async fn deletion_waits_for_finalizers_and_for_bound_pods() {
    let (_, client) = client();
    client.create(&pod(json!({"metadata": {"name": "a", "namespace": "ns"}}))).await.unwrap();
    let foreground = DeleteParams::foreground();
    client.namespaced::<Pod>("ns").delete_with("a", &foreground).await.unwrap();
    let held = client.namespaced::<Pod>("ns").get("a").await.unwrap();
    assert!(held.metadata.deletion_timestamp.is_some());
    client.namespaced::<Pod>("ns").merge("a", &json!({"metadata": {"finalizers": null}})).await.unwrap();
    assert!(client.namespaced::<Pod>("ns").get_opt("a").await.unwrap().is_none());

    client.create(&pod(json!({"metadata": {"name": "b", "namespace": "ns"}}))).await.unwrap();
    let binding = Target::new(resource_of::<Pod>(), "ns", "b").subresource("binding");
    let body = bytes::Bytes::from_static(br#"{"target":{"name":"n"}}"#);
    client.objects().create(&binding, body, &Default::default()).await.unwrap();
    client.namespaced::<Pod>("ns").delete("b").await.unwrap();
    assert!(client.namespaced::<Pod>("ns").get("b").await.unwrap().metadata.deletion_timestamp.is_some());
    let now = DeleteParams::default().grace_period(0);
    client.namespaced::<Pod>("ns").delete_with("b", &now).await.unwrap();
    assert!(client.namespaced::<Pod>("ns").get_opt("b").await.unwrap().is_none());
}

#[tokio::test]
async fn a_terminating_namespace_rejects_creates_and_is_deleted_once_finalized() {
    let (_, client) = client();
    let namespace: Namespace = serde_json::from_value(json!({"metadata": {"name": "ns"}})).unwrap();
    client.create(&namespace).await.unwrap();
    client.all::<Namespace>().delete("ns").await.unwrap();
    let mut ending = client.all::<Namespace>().get("ns").await.unwrap();
    assert_eq!(ending.status.as_ref().unwrap().phase.as_deref(), Some("Terminating"));
    let refused =
        client.create(&pod(json!({"metadata": {"name": "a", "namespace": "ns"}}))).await.unwrap_err();
    assert!(refused.is(Reason::Forbidden) && refused.is_namespace_terminating());
    ending.spec.as_mut().unwrap().finalizers = None;
    client.replace(&ending, "finalize").await.unwrap();
    assert!(client.all::<Namespace>().get_opt("ns").await.unwrap().is_none());
}

#[tokio::test]
async fn a_watch_resumes_and_selectors_turn_updates_into_adds_and_deletes() {
    let (objects, client) = client();
    let first = json!({"metadata": {"name": "first", "namespace": "ns"}});
    client.create(&serde_json::from_value::<Pod>(first).unwrap()).await.unwrap();
    let start = objects.revision();
    let map = json!({"metadata": {"name": "a", "namespace": "ns", "labels": {"k": "1"}}});
    client.create(&serde_json::from_value::<ConfigMap>(map).unwrap()).await.unwrap();
    client
        .namespaced::<ConfigMap>("ns")
        .merge("a", &json!({"metadata": {"labels": {"k": "2"}}}))
        .await
        .unwrap();
    client.namespaced::<ConfigMap>("ns").delete("a").await.unwrap();
    let scope = Scope { resource: resource_of::<ConfigMap>(), namespace: String::new() };
    for (selector, expect) in [("k=1", "AD"), ("k=2", "AD"), ("", "AMD"), ("k", "AMD"), ("!k", "")] {
        let options = WatchOptions {
            resource_version: start.to_string(),
            label_selector: selector.into(),
            bookmarks: true,
            ..WatchOptions::default()
        };
        let mut events = objects.watch(&scope, &options).await.unwrap();
        let mut trace = String::new();
        while trace.len() < expect.len() {
            trace.push(match events.next().await.unwrap().unwrap() {
                WatchEvent::Added(_) => 'A',
                WatchEvent::Modified(_) => 'M',
                WatchEvent::Deleted(_) => 'D',
                WatchEvent::Bookmark { .. } => 'B',
            });
        }
        assert_eq!(trace, expect, "{selector}");
    }
    objects.compact();
    let old = WatchOptions { resource_version: "1".into(), ..WatchOptions::default() };
    assert!(objects.watch(&scope, &old).await.is_err_and(|s| s.is(Reason::Expired)));
}

#[tokio::test]
async fn an_empty_namespace_does_not_select_all_namespaces() {
    let (_, client) = client();
    assert!(client.namespaced::<Pod>("").list().await.unwrap_err().is(Reason::BadRequest));
    assert!(client.all::<Pod>().list().await.is_ok());
}
