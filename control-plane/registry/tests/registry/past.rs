//! Historical reads inside and outside the store's compaction window, and the change log.

use api::{
    GroupResource, GroupVersionResource, Reason, Status,
    objects::{Scope, Target},
};
use futures::{FutureExt as _, StreamExt as _};
use registry::{
    EventKind, ListOptions, Registry, WatchOptions,
    past::{Action, Change, Changes, PointInTime, Purged},
};
use serde_json::{Value, json};
use store_client::{KeyRange, Kv as _, Range};

use crate::{
    custom::{boat, boats, definitions},
    support::{World, at, config_map, names, next, scope, world},
};

impl World {
    pub fn now(&self) -> PointInTime {
        PointInTime::Revision(self.kv.revision().0)
    }

    /// Sets the key `k` of a ConfigMap or a Secret.
    pub async fn set(&self, plural: &str, name: &str, value: &str) {
        self.merge(&at(plural, name), json!({"data": {"k": value}})).await.unwrap();
    }

    /// Reads the data key `k` at a point in time.
    pub async fn value_at(&self, moment: PointInTime, plural: &str, name: &str) -> Result<Value, Status> {
        let json = self.registry.at(moment).await?.get(&at(plural, name), "").await?;
        Ok(serde_json::from_slice::<Value>(&json).unwrap()["data"]["k"].clone())
    }

    /// Compacts the store, so that old values survive only for resources that have their own history
    /// retention.
    pub async fn outlive_window(&self) {
        self.kv.compact(self.kv.revision()).await.unwrap();
    }

    async fn purge(&self, name: &str) -> Purged {
        self.registry.purge(&of("secrets", name).resource.unwrap(), "d", name).await.unwrap()
    }

    /// All changes, read in pages of two.
    async fn changes(&self, mut query: Changes) -> Vec<Change> {
        let mut all = Vec::new();
        query.limit = 2;
        loop {
            let page = self.registry.changes(&query).await.unwrap();
            all.extend(page.changes);
            let Some(next) = page.next else { return all };
            query.until = next;
        }
    }

    /// Returns the store keys outside `/registry/`.
    async fn other_keys(&self) -> Vec<String> {
        let all = self.kv.range(Range::new(KeyRange::prefix("/"))).await.unwrap().kvs;
        let keys = all.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned());
        keys.filter(|key| !key.starts_with("/registry/")).collect()
    }
}

fn of(plural: &str, name: &str) -> Changes {
    let resource = Some(GroupResource { group: String::new(), resource: plural.into() });
    Changes { resource, namespace: "d".into(), name: name.into(), ..Changes::default() }
}

/// The names of all ConfigMaps with a label, read in pages of two.
async fn paged(then: &Registry, labels: &str) -> Vec<String> {
    let mut options = ListOptions { limit: 2, label_selector: labels.into(), ..ListOptions::default() };
    let mut all = Vec::new();
    loop {
        let listed = then.list(&scope("configmaps"), &options).await.unwrap();
        assert!(listed.items.len() <= 2 && Some(listed.revision) == then.revision());
        all.extend(names(&listed).into_iter().map(str::to_owned));
        if listed.continue_token.is_empty() {
            return all;
        }
        options.continue_token = listed.continue_token;
    }
}

#[tokio::test]
async fn history_outlives_the_window_according_to_resource_retention() {
    let mut world = world().await;
    for (name, tier) in [("a", "x"), ("a-b", "y"), ("b", "x"), ("c", "x"), ("gone", "x")] {
        world.create("configmaps", config_map(name, json!({"tier": tier}))).await.unwrap();
    }
    world.delete("configmaps", "gone", Value::Null).await.unwrap();
    // Write more versions before and after the target revision than fit in one read.
    let mut moment = world.now();
    for round in 0..1200 {
        world.caller.user = format!("user-{}", round % 2);
        world.set("configmaps", "a", &round.to_string()).await;
        moment = if round == 600 { world.now() } else { moment };
    }
    world.delete("configmaps", "b", Value::Null).await.unwrap();
    world.create("configmaps", config_map("later", json!({"tier": "x"}))).await.unwrap();
    for is_old in [false, true] {
        if is_old {
            world.outlive_window().await;
            world.kv.forget("/registry/coordination.k8s.io/leases/", world.kv.revision());
        }
        let then = world.registry.at(moment).await.unwrap();
        assert_eq!(paged(&then, "").await, ["a", "a-b", "b", "c"]);
        assert_eq!(paged(&then, "tier=x").await, ["a", "b", "c"]);
        assert_eq!(world.value_at(moment, "configmaps", "a").await.unwrap(), "600");
        for absent in ["gone", "later"] {
            assert!(world.value_at(moment, "configmaps", absent).await.unwrap_err().is(Reason::NotFound));
        }
        let write = then.delete(&world.caller, &at("configmaps", "c"), Value::Null, &World::strict()).await;
        assert_eq!(write.unwrap_err().code, 405);
        let leases = then.list(&scope("leases"), &ListOptions::default()).await;
        let is_too_old =
            leases.is_err_and(|status| status.code == 410 && status.message.contains("the oldest"));
        assert_eq!(is_too_old, is_old);
    }
}

#[tokio::test]
async fn changes_record_their_author_and_can_be_found_by_time() {
    let mut world = world().await;
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    (world.caller.user, world.caller.impersonator) = ("bob".into(), "carol".into());
    world.set("configmaps", "a", "new").await;
    world.create("leases", json!({"metadata": {"name": "noise"}})).await.unwrap();
    world.delete("configmaps", "a", Value::Null).await.unwrap();
    let value = |json: &Option<bytes::Bytes>| {
        json.as_ref()
            .map_or(Value::Null, |json| serde_json::from_slice::<Value>(json).unwrap()["data"]["k"].clone())
    };
    let changes = world.changes(of("configmaps", "a")).await;
    let reported: Vec<_> = changes
        .iter()
        .map(|one| json!([one.user, one.impersonator, value(&one.before), value(&one.after)]))
        .collect();
    assert_eq!(
        json!(reported),
        json!([["bob", "carol", "new", null], ["bob", "carol", "v", "new"], ["alice", "", null, "v"]])
    );
    let actions: Vec<_> = changes.iter().map(|change| change.action).collect();
    assert_eq!(actions, [Action::Deleted, Action::Updated, Action::Created]);
    let in_namespace = world.changes(Changes { namespace: "d".into(), ..Changes::default() }).await;
    let in_namespace: Vec<_> = in_namespace.iter().map(|change| change.name.as_str()).collect();
    assert_eq!(in_namespace, ["a", "a", "a", "default", "d"]);
    for is_old in [false, true] {
        if is_old {
            world.outlive_window().await;
        }
        for change in &changes {
            assert_eq!(
                world.registry.resolve(PointInTime::Time(change.time)).await.unwrap().revision,
                change.revision
            );
        }
    }
    let oldest = world.registry.oldest(None).await.unwrap();
    let refused = world.registry.resolve("2001-01-01T00:00:00Z".parse().unwrap()).await.unwrap_err();
    assert!(refused.code == 410 && refused.message.contains(&oldest.to_string()), "{refused}");
}

#[tokio::test]
async fn a_historical_watch_sends_only_initial_objects() {
    let world = world().await;
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    let then = world.registry.at(world.now()).await.unwrap();
    world.delete("configmaps", "a", Value::Null).await.unwrap();
    let options = WatchOptions { send_initial_events: true, bookmarks: true, ..WatchOptions::default() };
    let mut events = then.watch(&scope("configmaps"), &options).await.unwrap();
    let revision = then.revision().unwrap();
    assert_eq!(next(&mut events).await, (EventKind::Added, "a".into(), revision));
    assert_eq!(next(&mut events).await, (EventKind::InitialEventsEnd, String::new(), revision));
    assert!(events.next().now_or_never().is_none());
}

#[tokio::test(start_paused = true)]
async fn custom_resources_are_read_after_their_definition_is_gone() {
    let world = world().await;
    let before = world.now();
    world.define().await;
    world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff"}))).await.unwrap();
    let (moment, definition) = (world.now(), definitions("boats.example.com"));
    world.registry.delete(&world.caller, &definition, Value::Null, &World::strict()).await.unwrap();
    while world.registry.get(&definition, "").await.is_ok() {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    world.outlive_window().await;
    let json = world.registry.at(moment).await.unwrap().get(&boats("v1beta1", "a"), "").await.unwrap();
    let read: Value = serde_json::from_slice(&json).unwrap();
    assert_eq!((&read["apiVersion"], &read["spec"]["sail"]), (&json!("example.com/v1beta1"), &json!("gaff")));
    assert!(!world.registry.at(before).await.unwrap().catalog().has_version("example.com", "v1"));
}

#[tokio::test]
async fn short_retention_affects_only_its_own_resource() {
    let world = world().await;
    world.create("secrets", json!({"metadata": {"name": "s"}, "data": {"k": "b2xk"}})).await.unwrap();
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    let moment = world.now();
    world.set("secrets", "s", "bmV3").await;
    world.set("configmaps", "a", "oldest").await;
    let floor = world.kv.revision();
    world.set("configmaps", "a", "newest").await;
    world.outlive_window().await;
    world.kv.forget("/registry/core/configmaps/", floor);
    assert_eq!(world.value_at(moment, "secrets", "s").await.unwrap(), "b2xk");
    let oldest = world.registry.oldest(of("configmaps", "").resource.as_ref()).await.unwrap();
    let refused = world.value_at(moment, "configmaps", "a").await.unwrap_err();
    assert!(refused.code == 410 && refused.message.contains(&oldest.to_string()), "{refused}");
    assert_eq!(
        world.value_at(PointInTime::Revision(oldest.revision), "configmaps", "a").await.unwrap(),
        "oldest"
    );
    let changes = world.changes(of("configmaps", "a")).await;
    assert!(changes.len() == 1 && changes[0].before.is_some());
}

#[tokio::test]
async fn every_step_of_a_burst_is_listed_and_written_once() {
    let world = world().await;
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    let before = world.kv.revision().0;
    for round in 0..200 {
        world.set("configmaps", "a", &round.to_string()).await;
    }
    world.outlive_window().await;
    let changes = world.changes(Changes { namespace: "d".into(), ..Changes::default() }).await;
    assert!(changes.is_sorted_by(|newer, older| newer.revision > older.revision));
    assert_eq!(changes.iter().filter(|change| change.name == "a").count(), 201);
    assert_eq!(world.kv.revision().0, before + 200);
    assert!(world.other_keys().await.is_empty());
}

#[tokio::test]
async fn namespace_history_starts_at_its_creation() {
    let world = world().await;
    let created = world.registry.namespace_created("d").await.unwrap().unwrap();
    world.registry.check_same_namespace("d", created).await.unwrap();
    for (name, revision) in [("d", created - 1), ("absent", created)] {
        assert_eq!(world.registry.check_same_namespace(name, revision).await.unwrap_err().code, 410);
    }
}

#[tokio::test]
async fn a_purge_takes_the_old_values_of_one_secret_and_leaves_their_authors() {
    let world = world().await;
    for (name, value) in [("a", "bGVha2Vk"), ("b", "a2VwdA==")] {
        world.create("secrets", json!({"metadata": {"name": name}, "data": {"k": value}})).await.unwrap();
    }
    let leaked = world.now();
    world.set("secrets", "a", "bmV3").await;
    let replaced = world.now();
    assert_eq!(world.purge("a").await.values, 1);
    assert_eq!(world.purge("a").await.values, 0);
    for is_old in [false, true] {
        if is_old {
            world.outlive_window().await;
        }
        assert!(world.value_at(leaked, "secrets", "a").await.unwrap_err().is(Reason::Gone));
        assert_eq!(world.value_at(replaced, "secrets", "a").await.unwrap(), "bmV3");
        let then = world.registry.at(leaked).await.unwrap();
        let (listed, left_out) = then.list_past(&scope("secrets"), &ListOptions::default()).await.unwrap();
        assert_eq!((names(&listed), left_out[0].name.as_str()), (vec!["b"], "a"));
    }
    let changes = world.changes(of("secrets", "a")).await;
    assert!(changes.iter().all(|change| change.user == "alice"));
    assert_eq!(
        changes.iter().map(|change| change.unreadable.as_deref().unwrap()).collect::<Vec<_>>(),
        ["the previous revision is unavailable: its value was purged", "its value was purged"]
    );
    assert!(changes[0].before.is_none() && changes[0].after.is_some() && changes[1].after.is_none());

    // An existing Secret gets a purge marker even if this store member has no old values of it, because
    // another member may have some.
    for name in ["b", "never"] {
        assert_eq!(world.purge(name).await.values, 0);
    }
    let marks = ["a", "b"].map(|name| format!("/history/purged/registry/core/secrets/d/{name}"));
    assert_eq!(world.other_keys().await, marks);
}

#[tokio::test(start_paused = true)]
async fn a_purge_reaches_the_copies_in_works_and_reports_those_that_lag() {
    let (world, group) = (world().await, "multicluster.kontiki.io");
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let spec = json!({"group": group, "scope": "Namespaced", "names": {"plural": "works", "kind": "Work"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]});
    let definition = json!({"metadata": {"name": format!("works.{group}")}, "spec": spec});
    world.create_at(&definitions(""), definition).await.unwrap();
    world.registry.definitions_current().await.unwrap();
    let work = |name: &str| Target::new(GroupVersionResource::new(group, "v1", "works"), "d", name);
    let secret =
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a"}, "data": {"k": "b2xk"}});
    for name in ["d.web", "other.web"] {
        let object = json!({"apiVersion": format!("{group}/v1"), "kind": "Work", "metadata": {"name": name}, "spec": [secret]});
        world.create_at(&work(""), object).await.unwrap();
    }
    world.create("secrets", secret).await.unwrap();
    let then = world.registry.at(world.now()).await.unwrap();
    world.set("secrets", "a", "bmV3").await;
    assert_eq!(world.purge("a").await, Purged { values: 1, differing_copies: 1 });
    for name in ["d.web", "other.web"] {
        world.registry.delete(&world.caller, &work(name), Value::Null, &World::strict()).await.unwrap();
    }
    assert_eq!(world.purge("a").await, Purged { values: 0, differing_copies: 0 });
    assert_eq!(then.get(&work("d.web"), "").await.unwrap_err().code, 410);
    then.get(&work("other.web"), "").await.unwrap();
}

/// Resumes a watch after `revision` and returns the first event's type or the error code.
async fn resume(world: &World, scope: &Scope, revision: i64, labels: &str) -> Result<EventKind, u16> {
    let options = WatchOptions {
        resource_version: revision.to_string(),
        label_selector: labels.into(),
        bookmarks: true,
        starts_with_bookmark: true,
        ..WatchOptions::default()
    };
    let first = world.registry.watch(scope, &options).await.unwrap().next().await.unwrap();
    first.map(|event| event.kind).map_err(|status| status.code)
}

pub fn exactly(revision: i64) -> ListOptions {
    ListOptions {
        resource_version: revision.to_string(),
        resource_version_match: "Exact".into(),
        ..ListOptions::default()
    }
}

#[tokio::test(start_paused = true)]
async fn c9_only_reads_that_would_return_a_purged_value_expire_on_any_server() {
    let (world, secrets) = (world().await, scope("secrets"));
    let empty = world.kv.revision().0;
    for name in ["a", "b"] {
        world.create("secrets", json!({"metadata": {"name": name}, "data": {"k": "b2xk"}})).await.unwrap();
    }
    let page = world.list("secrets", ListOptions { limit: 1, ..ListOptions::default() }).await.unwrap();
    let rest = ListOptions { continue_token: page.continue_token, ..ListOptions::default() };
    world.set("secrets", "b", "bmV3").await;
    let replaced = world.kv.revision().0;
    world.purge("b").await;
    let restarted = World::start(world.kv.clone(), Default::default(), Default::default()).await;
    restarted.registry.ready().await.unwrap();
    for server in [&world, &restarted] {
        for options in [exactly(page.revision), rest.clone()] {
            assert!(server.list("secrets", options).await.unwrap_err().is(Reason::Expired));
        }
        assert_eq!(names(&server.list("secrets", exactly(replaced)).await.unwrap()), ["a", "b"]);
        assert_eq!(resume(server, &secrets, empty, "").await, Err(410));
        assert_eq!(resume(server, &secrets, page.revision, "").await, Ok(EventKind::Modified));
    }
    // A deletion event carries the object's last value.
    world.delete("secrets", "b", Value::Null).await.unwrap();
    assert_eq!(resume(&restarted, &secrets, replaced, "").await, Ok(EventKind::Deleted));
    world.purge("b").await;
    assert_eq!(resume(&restarted, &secrets, replaced, "").await, Err(410));
}

#[tokio::test(start_paused = true)]
async fn c9_a_recreated_namespace_hides_the_objects_of_the_earlier_one() {
    let (world, maps) = (world().await, scope("configmaps"));
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    let occupied = world.kv.revision().0;
    world.delete("configmaps", "a", Value::Null).await.unwrap();
    let vacated = world.kv.revision().0;
    world.delete("namespaces", "d", Value::Null).await.unwrap();
    let mut namespace = world.get("namespaces", "d").await.unwrap();
    namespace["spec"]["finalizers"] = json!([]);
    world.update_at(&at("namespaces", "d").subresource("finalize"), namespace).await.unwrap();
    world.create("namespaces", json!({"metadata": {"name": "d"}})).await.unwrap();
    world.registry.ready().await.unwrap();

    assert!(world.list("configmaps", exactly(occupied)).await.unwrap_err().is(Reason::Expired));
    for labels in ["", "guess=wrong"] {
        assert_eq!(resume(&world, &maps, occupied, labels).await, Err(410));
    }
    assert_eq!(resume(&world, &maps, vacated, "").await, Ok(EventKind::Bookmark));
    let everywhere = Scope { namespace: String::new(), ..maps };
    assert_eq!(resume(&world, &everywhere, occupied, "").await, Ok(EventKind::Deleted));
}
