//! Tests of list consistency, pagination and selectors.

use api::Reason;
use registry::{ListOptions, WatchOptions, limits::UNCACHED_LIST_BYTES_MAX};
use serde_json::json;

use crate::support::{World, config_map, gvr, names, next, pod, world};

async fn filled(count: usize) -> World {
    let world = world().await;
    for n in 0..count {
        world
            .create("configmaps", config_map(&format!("c{n}"), json!({"n": (n % 2).to_string()})))
            .await
            .unwrap();
    }
    world
}

#[tokio::test]
async fn a_list_contains_every_write_acknowledged_before_it() {
    let world = world().await;
    for n in 0..20 {
        let created = world.create("configmaps", config_map(&format!("c{n}"), json!({}))).await.unwrap();
        let listed = world.list("configmaps", ListOptions::default()).await.unwrap();
        assert_eq!(listed.items.len(), n + 1);
        assert!(
            listed.revision
                >= created["metadata"]["resourceVersion"].as_str().unwrap().parse::<i64>().unwrap()
        );
    }
}

#[tokio::test]
async fn pages_come_from_one_snapshot() {
    let world = filled(5).await;
    let first = world.list("configmaps", ListOptions { limit: 2, ..Default::default() }).await.unwrap();
    assert_eq!((names(&first), first.remaining), (vec!["c0", "c1"], Some(3)));
    world.create("configmaps", config_map("c2b", json!({}))).await.unwrap();
    world.delete("configmaps", "c4", json!({})).await.unwrap();
    let mut seen = Vec::new();
    let mut token = first.continue_token;
    while !token.is_empty() {
        let options = ListOptions { limit: 2, continue_token: token, ..Default::default() };
        let page = world.list("configmaps", options).await.unwrap();
        assert_eq!(page.revision, first.revision);
        assert_eq!(page.remaining, seen.is_empty().then_some(1));
        seen.extend(names(&page).into_iter().map(str::to_owned));
        token = page.continue_token;
    }
    assert_eq!(seen, ["c2", "c3", "c4"]);
}

#[tokio::test]
async fn a_page_whose_snapshot_is_gone_comes_from_the_store_or_is_expired() {
    use store_client::Kv as _;
    let world = filled(4).await;
    let first = world.list("configmaps", ListOptions { limit: 1, ..Default::default() }).await.unwrap();
    // Start enough paginated lists to evict the first pinned snapshot.
    for n in 0..20 {
        world.create("configmaps", config_map(&format!("x{n}"), json!({}))).await.unwrap();
        world.list("configmaps", ListOptions { limit: 1, ..Default::default() }).await.unwrap();
    }
    let options = ListOptions { limit: 2, continue_token: first.continue_token, ..Default::default() };
    let second = world.list("configmaps", options.clone()).await.unwrap();
    assert_eq!((names(&second), second.remaining), (vec!["c1", "c2"], Some(1)));
    world.kv.compact(world.kv.revision()).await.unwrap();
    let expired = world.list("configmaps", options).await.unwrap_err();
    assert_eq!((expired.reason, expired.code), (Some(Reason::Expired), 410));
    // The new token continues at the current revision, and later pages are consistent with it.
    let status = serde_json::to_value(&expired).unwrap();
    let continue_token = status["metadata"]["continue"].as_str().expect("a token").to_owned();
    let page = world.list("configmaps", ListOptions { limit: 2, continue_token, ..Default::default() });
    let page = page.await.unwrap();
    assert_eq!(names(&page), ["c1", "c2"]);
    assert!(page.revision > first.revision && page.remaining.is_some());
    let options = ListOptions { limit: 1, continue_token: page.continue_token, ..Default::default() };
    assert_eq!(world.list("configmaps", options).await.unwrap().revision, page.revision);
}

#[tokio::test(start_paused = true)]
async fn list_pagination_expires() {
    let world = filled(3).await;
    let first = world.list("configmaps", ListOptions { limit: 1, ..Default::default() }).await.unwrap();
    let next =
        || ListOptions { limit: 1, continue_token: first.continue_token.clone(), ..Default::default() };
    for minute in 0..20 {
        world.create("configmaps", config_map(&format!("x{minute}"), json!({}))).await.unwrap();
        match world.list("configmaps", next()).await {
            Ok(_) => tokio::time::advance(std::time::Duration::from_secs(60)).await,
            Err(status) => return assert!(status.is(Reason::Expired) && minute >= 5, "{status:?} {minute}"),
        }
    }
    panic!("the first page is old and can still be continued");
}

#[tokio::test]
async fn selectors_filter_lists() {
    let world = filled(4).await;
    let odd = ListOptions { label_selector: "n=1".into(), ..Default::default() };
    assert_eq!(names(&world.list("configmaps", odd).await.unwrap()), ["c1", "c3"]);
    let one = ListOptions { field_selector: "metadata.name=c2".into(), ..Default::default() };
    assert_eq!(names(&world.list("configmaps", one).await.unwrap()), ["c2"]);
    let unknown = ListOptions { field_selector: "spec.foo=1".into(), ..Default::default() };
    let refused = world.list("configmaps", unknown).await.unwrap_err();
    assert_eq!((refused.code, refused.message.as_str()), (400, "field label not supported: spec.foo"));
    world.create("pods", pod("p")).await.unwrap();
    let pending =
        ListOptions { field_selector: "status.phase=Pending,spec.nodeName=".into(), ..Default::default() };
    assert_eq!(names(&world.list("pods", pending).await.unwrap()), ["p"]);
}

#[tokio::test]
async fn bad_positions_are_refused() {
    let world = filled(1).await;
    for (options, code) in [
        (ListOptions { continue_token: "%%%".into(), ..Default::default() }, 400),
        (ListOptions { resource_version: "abc".into(), ..Default::default() }, 422),
        (
            ListOptions {
                resource_version: "abc".into(),
                continue_token: "%%%".into(),
                ..Default::default()
            },
            400,
        ),
        (ListOptions { resource_version_match: "Exact".into(), ..Default::default() }, 422),
    ] {
        assert_eq!(world.list("configmaps", options.clone()).await.unwrap_err().code, code, "{options:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_revision_from_the_future_times_out() {
    let world = filled(1).await;
    let options = ListOptions { resource_version: "99999".into(), ..Default::default() };
    let status = world.list("configmaps", options).await.unwrap_err();
    assert_eq!((status.reason, status.code), (Some(Reason::Timeout), 504));
}

#[tokio::test]
async fn lists_by_node_and_by_name_follow_bindings_and_deletions_in_a_large_cache() {
    let world = world().await;
    let count = registry::limits::DELTA_OBJECTS_MIN + 212;
    let mut last = json!(null);
    for n in 0..count {
        last = world.create("pods", pod(&format!("p{n:03}"))).await.unwrap();
    }
    assert_eq!(world.get("pods", last["metadata"]["name"].as_str().unwrap()).await.unwrap(), last);
    for (name, node) in [("p001", "n1"), ("p002", "n2"), ("p270", "n1"), ("p271", "n1")] {
        world.bind(name, node).await.unwrap();
    }
    world.delete("pods", "p270", json!({"gracePeriodSeconds": 0})).await.unwrap();
    let list = |fields: &str| {
        world.list("pods", ListOptions { field_selector: fields.into(), ..Default::default() })
    };
    assert_eq!(names(&list("spec.nodeName=n1").await.unwrap()), ["p001", "p271"]);
    assert_eq!(list("spec.nodeName=").await.unwrap().items.len(), count - 4);
    assert_eq!(names(&list("metadata.name=p002").await.unwrap()), ["p002"]);
    assert!(list("metadata.name=p002,spec.nodeName=n1").await.unwrap().items.is_empty());
    let mut everywhere = crate::support::scope("pods");
    everywhere.namespace.clear();
    let named = ListOptions { field_selector: "metadata.name=p002".into(), ..Default::default() };
    assert_eq!(names(&world.registry.list(&everywhere, &named).await.unwrap()), ["p002"]);
}

async fn report(world: &World, name: &str, message: &str) {
    let about = json!({"kind": "Pod", "namespace": "d", "name": "p"});
    let event = json!({"metadata": {"name": name}, "message": message, "involvedObject": about});
    world.create("events", event).await.unwrap();
}

#[tokio::test]
async fn the_events_of_a_namespace_are_read_without_caching_all_events() {
    let world = world().await;
    for name in ["a", "b", "c"] {
        report(&world, name, "m").await;
    }
    world.get("events", "a").await.unwrap();
    let first = world.list("events", ListOptions { limit: 2, ..Default::default() }).await.unwrap();
    report(&world, "later", "m").await;
    let rest = ListOptions { continue_token: first.continue_token.clone(), ..Default::default() };
    let second = world.list("events", rest).await.unwrap();
    assert_eq!((names(&first), names(&second)), (vec!["a", "b"], vec!["c"]));
    assert_eq!((first.remaining, second.remaining), (Some(1), None));
    assert!(world.registry.cached(&gvr("events")).is_none());

    let from_list = WatchOptions { resource_version: second.revision.to_string(), ..Default::default() };
    assert_eq!(next(&mut world.watch("events", from_list).await.unwrap()).await.1, "later");
}

#[tokio::test]
async fn a_long_list_of_events_is_whole_and_comes_from_the_cache() {
    let (world, message) = (world().await, "m".repeat(1 << 20));
    let count = UNCACHED_LIST_BYTES_MAX / message.len() + 2;
    for n in 0..count {
        report(&world, &format!("e{n}"), &message).await;
    }
    assert_eq!(world.list("events", ListOptions::default()).await.unwrap().items.len(), count);
    assert!(world.registry.cached(&gvr("events")).is_some());
}
