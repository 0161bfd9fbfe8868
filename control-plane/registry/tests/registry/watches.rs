//! Watches: ordering, selectors, resumption, bookmarks and slow readers.

use std::time::Duration;

use api::Reason;
use futures::StreamExt as _;
use registry::{EventKind, ListOptions, PatchBody, WatchOptions};
use serde_json::json;

use crate::support::{at, config_map, event, next, pod, world};

fn label(selector: &str) -> WatchOptions {
    WatchOptions { label_selector: selector.into(), ..Default::default() }
}

#[tokio::test]
async fn changes_of_matching_turn_into_added_and_deleted() {
    let world = world().await;
    let mut watch = world.watch("configmaps", label("on=yes")).await.unwrap();
    world.create("configmaps", config_map("a", json!({"on": "no"}))).await.unwrap();
    let set =
        |value: &str| PatchBody::Merge(json!({"metadata": {"labels": {"on": value}}, "data": {"n": value}}));
    world.patch(&at("configmaps", "a"), set("yes")).await.unwrap();
    world.merge(&at("configmaps", "a"), json!({"data": {"n": "2"}})).await.unwrap();
    let left = world.patch(&at("configmaps", "a"), set("no")).await.unwrap();
    let (kind, _, _) = next(&mut watch).await;
    assert_eq!(kind, EventKind::Added);
    assert_eq!(next(&mut watch).await.0, EventKind::Modified);
    let gone = event(&mut watch).await;
    assert_eq!(gone.kind, EventKind::Deleted);
    let object: serde_json::Value = serde_json::from_slice(&gone.object.unwrap().json.bytes()).unwrap();
    assert_eq!(object["metadata"]["labels"]["on"], "yes", "the last state that matched");
    assert_eq!(object["metadata"]["resourceVersion"], left["metadata"]["resourceVersion"]);
}

#[tokio::test]
async fn a_deletion_carries_the_revision_of_the_deletion() {
    let world = world().await;
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    let listed = world.list("configmaps", ListOptions::default()).await.unwrap();
    let options = WatchOptions { resource_version: listed.revision.to_string(), ..Default::default() };
    let mut watch = world.watch("configmaps", options).await.unwrap();
    world.delete("configmaps", "a", json!({})).await.unwrap();
    let gone = event(&mut watch).await;
    assert_eq!((gone.kind, gone.revision), (EventKind::Deleted, world.kv.revision().0));
    let object: serde_json::Value = serde_json::from_slice(&gone.object.unwrap().json.bytes()).unwrap();
    assert_eq!(object["metadata"]["resourceVersion"], world.kv.revision().0.to_string());
}

#[tokio::test]
async fn a_watch_resumes_from_the_past_without_a_gap() {
    let world = world().await;
    let start = world.list("configmaps", ListOptions::default()).await.unwrap().revision;
    for n in 0..3 {
        world.create("configmaps", config_map(&format!("c{n}"), json!({}))).await.unwrap();
    }
    let options = WatchOptions { resource_version: start.to_string(), ..Default::default() };
    let mut watch = world.watch("configmaps", options).await.unwrap();
    world.create("configmaps", config_map("c3", json!({}))).await.unwrap();
    let mut last = start;
    for n in 0..4 {
        let (kind, name, revision) = next(&mut watch).await;
        assert_eq!((kind, name), (EventKind::Added, format!("c{n}")));
        assert!(revision > last);
        last = revision;
    }
}

#[tokio::test]
async fn a_watch_from_a_compacted_revision_expires() {
    let world = world().await;
    // The watch cache is loaded only by this first list, so it holds no changes from before it.
    world.list("podtemplates", ListOptions::default()).await.unwrap();
    store_client::Kv::compact(&world.kv, world.kv.revision()).await.unwrap();
    let options = WatchOptions { resource_version: "1".into(), ..Default::default() };
    let mut watch = world.watch("podtemplates", options).await.expect("it begins, and ends with an error");
    let status = watch.next().await.unwrap().unwrap_err();
    assert_eq!((status.reason, status.code), (Some(Reason::Expired), 410));
    assert!(status.message.starts_with("too old resource version: 1 ("), "{status}");
    assert!(watch.next().await.is_none());
}

#[tokio::test]
async fn initial_events_end_with_a_bookmark() {
    let world = world().await;
    for name in ["a", "b"] {
        world.create("configmaps", config_map(name, json!({}))).await.unwrap();
    }
    let options = WatchOptions { send_initial_events: true, bookmarks: true, ..Default::default() };
    let mut watch = world.watch("configmaps", options).await.unwrap();
    assert_eq!(next(&mut watch).await.1, "a");
    assert_eq!(next(&mut watch).await.1, "b");
    let (kind, _, revision) = next(&mut watch).await;
    assert_eq!((kind, revision), (EventKind::InitialEventsEnd, world.kv.revision().0));
    world.create("configmaps", config_map("c", json!({}))).await.unwrap();
    assert_eq!(next(&mut watch).await.1, "c");
}

#[tokio::test(start_paused = true)]
async fn bookmarks_advance_without_matching_events() {
    let world = world().await;
    let options = WatchOptions { bookmarks: true, ..label("none=such") };
    let mut watch = world.watch("configmaps", options).await.unwrap();
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    let (kind, _, revision) = next(&mut watch).await;
    assert_eq!((kind, revision), (EventKind::Bookmark, world.kv.revision().0));
}

#[tokio::test(start_paused = true)]
async fn a_resumed_watch_can_tell_at_once_that_it_has_caught_up() {
    let world = world().await;
    let resource_version = world.kv.revision().0.to_string();
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    let options =
        WatchOptions { resource_version, bookmarks: true, starts_with_bookmark: true, ..Default::default() };
    let (mut watch, started) =
        (world.watch("configmaps", options).await.unwrap(), tokio::time::Instant::now());
    world.create("configmaps", config_map("b", json!({}))).await.unwrap();
    tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    assert_eq!(next(&mut watch).await.1, "a");
    let (_, name, delivered) = next(&mut watch).await;
    assert_eq!(name, "b");
    let (kind, _, revision) = next(&mut watch).await;
    assert_eq!((kind, revision), (EventKind::Bookmark, delivered), "a bookmark never goes back");
    assert_eq!(started.elapsed().as_secs(), 0);
}

#[tokio::test]
async fn a_watch_by_node_sees_only_pods_bound_to_that_node() {
    let world = world().await;
    let options = WatchOptions { field_selector: "spec.nodeName=n1".into(), ..Default::default() };
    let mut watch = world.watch("pods", options).await.unwrap();
    for (name, node) in [("p2", "n2"), ("p1", "n1")] {
        world.create("pods", pod(name)).await.unwrap();
        world.bind(name, node).await.unwrap();
    }
    assert_eq!(next(&mut watch).await.1, "p1");
}

#[tokio::test]
async fn a_watcher_that_does_not_keep_up_is_cut_off_and_resumes() {
    let world = world().await;
    let mut watch = world.watch("configmaps", WatchOptions::default()).await.unwrap();
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    for n in 0..registry::limits::WATCHER_QUEUE_MAX + 10 {
        let patch = json!({"data": {"n": n.to_string()}});
        world.merge(&at("configmaps", "a"), patch).await.unwrap();
    }
    // Wait until the cache has applied all writes. The watcher has not read any event yet.
    world.get("configmaps", "a").await.unwrap();
    let (mut count, mut last) = (0, 0);
    while let Some(event) =
        tokio::time::timeout(Duration::from_secs(30), watch.next()).await.expect("an end in time")
    {
        (count, last) = (count + 1, event.unwrap().revision);
    }
    assert_eq!(count, registry::limits::WATCHER_QUEUE_MAX);
    let options = WatchOptions { resource_version: last.to_string(), ..WatchOptions::default() };
    assert_eq!(next(&mut world.watch("configmaps", options).await.unwrap()).await.2, last + 1);
}

#[tokio::test]
async fn a_stalled_watcher_of_large_objects_is_cut_off_without_skipping_a_change() {
    const BYTES: usize = 1_000_000;
    let world = world().await;
    let mut stalled = world.watch("configmaps", WatchOptions::default()).await.unwrap();
    let mut reading = world.watch("configmaps", WatchOptions::default()).await.unwrap();
    for n in 0..=registry::limits::WATCHER_BACKLOG_BYTES_MAX / BYTES + 1 {
        let name = format!("large-{n}");
        world.create("configmaps", config_map(&name, json!({}))).await.unwrap();
        world.merge(&at("configmaps", &name), json!({"data": {"k": "x".repeat(BYTES)}})).await.unwrap();
        for _ in 0..2 {
            assert_eq!(next(&mut reading).await.1, name);
        }
    }
    assert!(stalled.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn watches_of_one_client_get_their_bookmarks_together() {
    let (world, period) = (world().await, registry::limits::BOOKMARK_PERIOD);
    let options = WatchOptions { bookmarks: true, bookmark_phase: Some(12_345), ..Default::default() };
    let mut first = world.watch("configmaps", options.clone()).await.unwrap();
    assert_eq!(next(&mut first).await.0, EventKind::Bookmark);
    let since = tokio::time::Instant::now();
    tokio::time::sleep(period / 2).await;
    let mut second = world.watch("configmaps", options).await.unwrap();
    assert_eq!(next(&mut second).await.0, EventKind::Bookmark);
    assert!(since.elapsed().abs_diff(period).as_millis() < 10);
}

#[tokio::test]
async fn a_stalled_watch_discards_its_unsent_objects_and_a_slow_one_does_not() {
    let (world, period) = (world().await, registry::limits::WATCH_STALL_PERIOD);
    let start = world.list("configmaps", ListOptions::default()).await.unwrap().revision;
    for name in ["a", "b", "c", "d"] {
        let mut object = config_map(name, json!({"on": "yes"}));
        object["data"]["k"] = "x".repeat(registry::limits::WATCH_STALL_BYTES_MAX).into();
        world.create("configmaps", object).await.unwrap();
    }
    world.list("configmaps", ListOptions::default()).await.unwrap();
    tokio::time::pause();
    let mut slow = world.watch("configmaps", label("on=yes")).await.unwrap();
    let mut stalled = world.watch("configmaps", label("on=yes")).await.unwrap();
    let options = WatchOptions { resource_version: start.to_string(), ..label("on=yes") };
    let mut resumed = world.watch("configmaps", options).await.unwrap();
    assert_eq!(next(&mut stalled).await.1, "a");
    for name in ["a", "b", "c", "d"] {
        tokio::time::sleep(period * 3 / 5).await;
        assert_eq!(next(&mut slow).await.1, name);
    }
    assert!(stalled.next().await.unwrap().unwrap_err().is(Reason::Expired));
    assert!(resumed.next().await.is_none(), "the client can resume again");
}

#[tokio::test(start_paused = true)]
async fn a_bookmark_precedes_the_timeout() {
    let world = world().await;
    for (timeout_s, expected) in [(10, vec![8]), (90, vec![60, 88])] {
        let timeout = Some(std::time::Duration::from_secs(timeout_s));
        let options = WatchOptions { bookmarks: true, timeout, ..Default::default() };
        let mut watch = world.watch("configmaps", options).await.unwrap();
        let since = tokio::time::Instant::now();
        for at_s in expected {
            assert_eq!(next(&mut watch).await.0, EventKind::Bookmark);
            assert_eq!(since.elapsed().as_secs(), at_s);
        }
    }
}
