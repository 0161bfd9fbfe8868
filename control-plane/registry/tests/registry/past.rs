//! Reading the past, from the store and from the archive, and who changed what.

use api::{GroupResource, Reason, Status};
use futures::{FutureExt as _, StreamExt as _};
use registry::{
    EventKind, ListOptions, Options, PatchBody, Registry, WatchOptions,
    past::{self, Action, Change, Changes, Moment},
};
use serde_json::{Value, json};
use store_client::{KeyRange, Kv as _, Range};

use crate::{
    custom::{boat, boats, definitions},
    support::{World, at, config_map, names, next, scope, with_options, world},
};

impl World {
    pub fn now(&self) -> Moment {
        Moment::Revision(self.kv.revision().0)
    }

    /// Sets the key `k` of a ConfigMap or a Secret.
    pub async fn set(&self, plural: &str, name: &str, value: &str) {
        self.patch(&at(plural, name), PatchBody::Merge(json!({"data": {"k": value}}))).await.unwrap();
    }

    /// The key `k` at a moment.
    pub async fn value_at(&self, moment: Moment, plural: &str, name: &str) -> Result<Value, Status> {
        let json = self.registry.at(moment).await?.get(&at(plural, name), "").await?;
        Ok(serde_json::from_slice::<Value>(&json).unwrap()["data"]["k"].clone())
    }

    /// Leaves the past to the archive alone.
    pub async fn outlive_window(&self) {
        self.registry.archive().await.unwrap();
        self.kv.compact(self.kv.revision()).await.unwrap();
    }

    /// All changes, read in pages of two.
    async fn changes(&self, mut asked: Changes) -> Vec<Change> {
        let mut all = Vec::new();
        asked.limit = 2;
        loop {
            let page = self.registry.changes(&asked).await.unwrap();
            all.extend(page.changes);
            let Some(next) = page.next else { return all };
            asked.until = next;
        }
    }

    async fn archived(&self) -> Vec<store_client::KeyValue> {
        self.kv.range(Range::new(KeyRange::prefix("/archive/objects/"))).await.unwrap().kvs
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
async fn the_archive_answers_as_the_store_did() {
    let mut world = world().await;
    for (name, tier) in [("a", "x"), ("a-b", "y"), ("b", "x"), ("c", "x"), ("gone", "x")] {
        world.create("configmaps", config_map(name, json!({"tier": tier}))).await.unwrap();
    }
    world.delete("configmaps", "gone", Value::Null).await.unwrap();
    // More versions on each side of the moment than one read takes.
    let mut moment = world.now();
    for round in 0..1200 {
        world.caller.user = format!("user-{}", round % 2);
        world.set("configmaps", "a", &round.to_string()).await;
        moment = if round == 600 { world.now() } else { moment };
    }
    world.delete("configmaps", "b", Value::Null).await.unwrap();
    world.create("configmaps", config_map("later", json!({"tier": "x"}))).await.unwrap();
    for is_archived in [false, true] {
        if is_archived {
            world.outlive_window().await;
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
        assert_eq!(is_too_old, is_archived);
    }
}

#[tokio::test]
async fn changes_name_their_author_and_their_time_leads_back_to_them() {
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
    let told: Vec<_> = changes
        .iter()
        .map(|one| json!([one.user, one.impersonator, value(&one.before), value(&one.after)]))
        .collect();
    assert_eq!(
        json!(told),
        json!([["bob", "carol", "new", null], ["bob", "carol", "v", "new"], ["alice", "", null, "v"]])
    );
    let actions: Vec<_> = changes.iter().map(|change| change.action).collect();
    assert_eq!(actions, [Action::Deleted, Action::Updated, Action::Created]);
    let in_namespace = world.changes(Changes { namespace: "d".into(), ..Changes::default() }).await;
    let in_namespace: Vec<_> = in_namespace.iter().map(|change| change.name.as_str()).collect();
    assert_eq!(in_namespace, ["a", "a", "a", "default", "d"]);
    for is_archived in [false, true] {
        if is_archived {
            world.outlive_window().await;
        }
        for change in &changes {
            assert_eq!(
                world.registry.resolve(Moment::Time(change.time)).await.unwrap().revision,
                change.revision
            );
        }
    }
    let oldest = world.registry.oldest(None).await.unwrap();
    let refused = world.registry.resolve("2001-01-01T00:00:00Z".parse().unwrap()).await.unwrap_err();
    assert!(refused.code == 410 && refused.message.contains(&oldest.to_string()), "{refused}");
}

#[tokio::test]
async fn a_watch_sends_the_objects_of_the_moment_and_stays_quiet() {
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
async fn a_gap_loses_its_steps_and_nothing_before_it() {
    let world = world().await;
    for name in ["a", "b"] {
        world.create("configmaps", config_map(name, json!({}))).await.unwrap();
    }
    let before = world.now();
    world.registry.archive().await.unwrap();
    world.set("configmaps", "a", "lost").await;
    world.set("configmaps", "a", "last").await;
    world.delete("configmaps", "b", Value::Null).await.unwrap();
    world.kv.compact(world.kv.revision()).await.unwrap();
    let after = world.now();
    world.set("configmaps", "a", "newer").await;
    world.outlive_window().await;
    assert_eq!(world.value_at(before, "configmaps", "b").await.unwrap(), "v");
    assert_eq!(world.value_at(after, "configmaps", "a").await.unwrap(), "last");
    assert_eq!(world.value_at(after, "configmaps", "b").await.unwrap_err().code, 404);
    let users: Vec<_> =
        world.changes(of("configmaps", "a")).await.into_iter().map(|change| change.user).collect();
    assert_eq!(users, ["alice", "", "alice"]);
}

#[tokio::test]
async fn a_resource_that_floods_the_archive_loses_its_own_past_only() {
    let history = past::Options { bytes_max: 200_000, ..past::Options::default() };
    let world = with_options(Options { history, ..Options::default() }).await;
    world.populate().await;
    world.create("secrets", json!({"metadata": {"name": "s"}, "data": {"k": "b2xk"}})).await.unwrap();
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    let moment = world.now();
    world.set("secrets", "s", "bmV3").await;
    for round in 0..100 {
        world.set("configmaps", "a", &format!("{round:10000}")).await;
    }
    world.outlive_window().await;
    assert!(world.archived().await.iter().map(|kv| kv.value.len()).sum::<usize>() < 200_000);
    assert_eq!(world.value_at(moment, "secrets", "s").await.unwrap(), "b2xk");
    assert_eq!(world.value_at(moment, "configmaps", "a").await.unwrap_err().code, 410);
    let oldest = world.registry.oldest(of("configmaps", "").resource.as_ref()).await.unwrap();
    world.value_at(Moment::Revision(oldest.revision), "configmaps", "a").await.unwrap();
    let changes = world.changes(of("configmaps", "a")).await;
    assert!(!changes.is_empty() && changes.iter().all(|change| change.before.is_some()));
}

#[tokio::test]
async fn a_burst_keeps_its_beginning_and_its_end_and_leases_cost_no_write() {
    let world = world().await;
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    for round in 0..200 {
        world.set("configmaps", "a", &round.to_string()).await;
    }
    let end = world.now();
    world.create("configmaps", config_map("b", json!({}))).await.unwrap();
    world.outlive_window().await;
    assert_eq!(world.value_at(end, "configmaps", "a").await.unwrap(), "199");
    let changes = world.changes(Changes { namespace: "d".into(), ..Changes::default() }).await;
    assert!(changes.is_sorted_by(|newer, older| newer.revision > older.revision));
    assert!((20..200).contains(&changes.iter().filter(|change| change.name == "a").count()));

    // The first round steps over what the store has compacted.
    for (name, may_write) in [("first", true), ("second", false)] {
        world.create("leases", json!({"metadata": {"name": name}})).await.unwrap();
        let revision = world.kv.revision();
        world.registry.archive().await.unwrap();
        assert!(may_write || world.kv.revision() == revision);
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
    assert_eq!(world.registry.purge_secret("d", "a").await.unwrap(), 1);
    assert!(world.archived().await.iter().all(|kv| !String::from_utf8_lossy(&kv.value).contains("bGVha2Vk")));
    for is_archived in [false, true] {
        if is_archived {
            world.outlive_window().await;
        }
        assert!(world.value_at(leaked, "secrets", "a").await.unwrap_err().is(Reason::Gone));
        assert_eq!(world.value_at(replaced, "secrets", "a").await.unwrap(), "bmV3");
        let then = world.registry.at(leaked).await.unwrap();
        let (listed, left_out) = then.list_past(&scope("secrets"), &ListOptions::default()).await.unwrap();
        assert_eq!((names(&listed), left_out[0].name.as_str()), (vec!["b"], "a"));
    }
    let changes = world.changes(of("secrets", "a")).await;
    assert!(changes.iter().all(|change| change.user == "alice" && change.unreadable.is_some()));
    assert!(changes[0].before.is_none() && changes[0].after.is_some() && changes[1].after.is_none());
}
