use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Event, Service};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::{Client, fake};

fn config(name: &str) -> ConfigMap {
    serde_json::from_value(json!({"metadata": {"name": name, "namespace": "ns"}})).unwrap()
}

struct Rig {
    objects: fake::Objects,
    client: Client,
    informer: Informer<ConfigMap>,
    informers: Informers,
    shutdown: CancellationToken,
}

async fn rig() -> Rig {
    let objects = fake::Objects::new();
    let client = Client::new(Arc::new(objects.clone()));
    client.create(&config("a")).await.unwrap();
    let shutdown = CancellationToken::new();
    let informers = Informers::new(Arc::new(objects.clone()), shutdown.clone());
    let informer = informers.get::<ConfigMap>();
    informers.wait_synced().await;
    Rig { objects, client, informer, informers, shutdown }
}

async fn wait_until(changes: &mut Changes, informer: &Informer<ConfigMap>, names: &[&str]) {
    loop {
        let present: Vec<String> = informer.list().iter().map(|c| c.metadata.name.clone().unwrap()).collect();
        if present == names {
            return;
        }
        changes.next().await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_store_follows_and_handlers_see_every_change_in_order() {
    let rig = rig().await;
    let seen = Arc::new(Mutex::new(Vec::new()));
    let log = seen.clone();
    rig.informer.on_change(move |change| {
        log.lock().push((change.key().name, change.old.is_some(), change.new.is_some()));
    });
    let mut changes = rig.informer.changes();
    rig.client.create(&config("b")).await.unwrap();
    rig.client.namespaced::<ConfigMap>("ns").merge("a", &json!({"data": {"k": "v"}})).await.unwrap();
    rig.client.namespaced::<ConfigMap>("ns").delete("a").await.unwrap();
    wait_until(&mut changes, &rig.informer, &["b"]).await;
    let name = |n: &str| n.to_owned();
    let expect = [
        (name("a"), false, true),
        (name("b"), false, true),
        (name("a"), true, true),
        (name("a"), true, false),
    ];
    assert_eq!(*seen.lock(), expect);
    assert_eq!(rig.informer.revision(), rig.objects.revision());
    rig.shutdown.cancel();
    rig.informers.stopped().await;
}

#[tokio::test(start_paused = true)]
async fn a_broken_watch_resumes_and_an_expired_one_relists() {
    let rig = rig().await;
    let mut changes = rig.informer.changes();
    rig.objects.break_watches();
    rig.client.create(&config("b")).await.unwrap();
    wait_until(&mut changes, &rig.informer, &["a", "b"]).await;
    rig.objects.break_watches();
    rig.client.namespaced::<ConfigMap>("ns").delete("a").await.unwrap();
    rig.client.create(&config("c")).await.unwrap();
    rig.objects.compact();
    wait_until(&mut changes, &rig.informer, &["b", "c"]).await;
}

#[tokio::test(start_paused = true)]
async fn informers_of_a_resource_are_shared_and_indexed() {
    let rig = rig().await;
    rig.informer.add_index("first-letter", |c| {
        c.metadata.name.iter().filter_map(|n| n.get(..1)).map(str::to_owned).collect()
    });
    let again = rig.informers.get::<ConfigMap>();
    assert_eq!(again.by_index("first-letter", "a").len(), 1);
    assert_eq!(again.in_namespace("ns").len(), 1);
    assert!(again.in_namespace("n").is_empty());
    assert!(again.owned_by("nobody").is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_stopped_informer_gets_no_updates_but_its_successor_does() {
    let rig = rig().await;
    rig.informers.stop::<ConfigMap>(&crate::typed::resource_of::<ConfigMap>());
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    rig.client.create(&config("b")).await.unwrap();
    let successor = rig.informers.get::<ConfigMap>();
    rig.informers.wait_synced().await;
    assert_eq!((rig.informer.is_stopped(), rig.informer.len()), (true, 1));
    assert_eq!((successor.is_stopped(), successor.len()), (false, 2));
}

#[tokio::test(start_paused = true)]
async fn the_lists_of_a_cached_object_have_no_spare_room() {
    let rig = rig().await;
    let (mut changes, mut held) = (rig.informer.changes(), config("b"));
    held.metadata.finalizers = Some(vec!["example.com/held".into()]);
    rig.client.create(&held).await.unwrap();
    wait_until(&mut changes, &rig.informer, &["a", "b"]).await;
    assert_eq!(rig.informer.find("ns", "b").unwrap().metadata.finalizers.as_ref().unwrap().capacity(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_object_that_cannot_be_decoded_is_left_out_alone_with_an_event() {
    let rig = rig().await;
    let mut changes = rig.informer.changes();
    rig.client.namespaced::<ConfigMap>("ns").merge("a", &json!({"data": 7})).await.unwrap_err();
    rig.client.create(&config("b")).await.unwrap();
    wait_until(&mut changes, &rig.informer, &["b"]).await;
    let event = rig
        .objects
        .wait_for(async |_| rig.client.namespaced::<Event>("ns").list().await.unwrap().pop())
        .await;
    assert_eq!(event.reason.as_deref(), Some("FailedDecode"));
    assert_eq!(event.involved_object.name.as_deref(), Some("a"));
    rig.client.namespaced::<ConfigMap>("ns").merge("a", &json!({"data": null})).await.unwrap();
    wait_until(&mut changes, &rig.informer, &["a", "b"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_condition_without_its_time_does_not_hide_a_service_or_its_deletion() {
    let rig = rig().await;
    let services = rig.informers.get::<Service>();
    let mut changes = services.changes();
    rig.client.create(&Service { metadata: config("s").metadata, ..Service::default() }).await.unwrap();
    let patch = json!({"status": {"conditions": [{"type": "Odd", "status": "True"}]}});
    rig.client.namespaced::<Service>("ns").merge_status("s", &patch).await.unwrap();
    while services.find("ns", "s").is_none_or(|s| s.status.iter().all(|status| status.conditions.is_none())) {
        changes.next().await;
    }
    rig.client.namespaced::<Service>("ns").delete("s").await.unwrap();
    while !services.is_empty() {
        changes.next().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_or_an_index_that_panics_does_not_stop_the_informer() {
    let rig = rig().await;
    rig.informer.on_change(|change| assert_ne!(change.key().name, "b"));
    rig.informer.add_index("fussy", |config| {
        assert_ne!(config.metadata.name.as_deref(), Some("b"));
        Vec::new()
    });
    let mut changes = rig.informer.changes();
    rig.client.create(&config("b")).await.unwrap();
    rig.client.create(&config("c")).await.unwrap();
    wait_until(&mut changes, &rig.informer, &["a", "b", "c"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_polling_informer_sees_a_change_with_its_next_list() {
    let (rig, period, start) = (rig().await, std::time::Duration::from_secs(60), tokio::time::Instant::now());
    let polled =
        Informers::polling(Arc::new(rig.objects.clone()), rig.shutdown.clone(), period).get::<ConfigMap>();
    let mut changes = polled.changes();
    polled.wait_synced().await;
    rig.client.create(&config("b")).await.unwrap();
    wait_until(&mut changes, &polled, &["a", "b"]).await;
    assert!(start.elapsed() >= period);
}

#[test]
fn retries_honor_the_server_delay_and_wait_longest_for_a_missing_resource() {
    let seconds = |status: api::Status, failures| {
        reflect::retry_delay(&status, failures, Some(limits::ABSENT_RETRY_MAX)).as_secs_f64()
    };
    assert!((4.0..=8.0).contains(&seconds(api::Status::too_many_requests("busy", 4), 1)));
    assert!(seconds(api::Status::too_many_requests("busy", u32::MAX), 1) <= 30.0);
    assert!(seconds(api::Status::unavailable("gone"), 100) <= 5.0);
    assert!(seconds(api::Status::no_such_resource(), 1) <= 0.1);
    assert!(seconds(api::Status::no_such_resource(), 100) >= 15.0);
    assert!(reflect::retry_delay(&api::Status::no_such_resource(), 100, None).as_secs() <= 5);
}

#[test]
fn the_absence_of_an_optional_resource_is_not_logged() {
    let (absent, down) = (api::Status::no_such_resource(), api::Status::unavailable("gone"));
    assert!(!reflect::is_logged(&absent, 5, true));
    assert!(reflect::is_logged(&absent, 5, false) && reflect::is_logged(&down, 5, true));
}

#[tokio::test(start_paused = true)]
async fn an_informer_that_retries_on_demand_rarely_polls() {
    let informer = rig().await.informer;
    let (retry, shared) = (informer.retry_on_demand(), &informer.shared);
    let delay = reflect::retry_delay(&api::Status::no_such_resource(), 100, *shared.absent_retry_max.lock());
    assert!(delay.as_secs() >= 300);
    retry();
    assert!(tokio::time::timeout(delay, shared.maybe_installed.notified()).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn later_changes_omits_existing_objects() {
    let rig = rig().await;
    let mut changes = rig.informer.later_changes();
    rig.client.create(&config("b")).await.unwrap();
    assert_eq!(Vec::from_iter(changes.next_batch().await), [ObjectKey::new("ns", "b")]);
}

#[tokio::test(start_paused = true)]
async fn a_custom_decoder_receives_the_cached_object_and_may_fall_back() {
    let rig = rig().await;
    rig.informer.decode_with(|json, previous| {
        let data = previous?.data.clone();
        Some(ConfigMap { data, ..serde_json::from_str::<ConfigMap>(json).ok()? })
    });
    let mut changes = rig.informer.changes();
    let patch = json!({"data": {"k": "v"}, "immutable": true});
    rig.client.namespaced::<ConfigMap>("ns").merge("a", &patch).await.unwrap();
    rig.client.create(&config("b")).await.unwrap();
    wait_until(&mut changes, &rig.informer, &["a", "b"]).await;
    let all = rig.informer.list();
    assert_eq!((all[0].immutable, all[0].data.is_some()), (Some(true), false));
}

#[tokio::test(start_paused = true)]
async fn a_standby_applies_only_the_last_state_of_each_object_and_does_so_atomically() {
    for trigger in ["election", "failure", "bookmark"] {
        let (rig, seen) = (rig().await, Arc::new(Mutex::new(Vec::new())));
        let settle = || tokio::time::sleep(std::time::Duration::from_secs(1));
        let (log, informer) = (seen.clone(), rig.informer.clone());
        rig.informer.on_later_change(move |change| log.lock().push((change.key().name, informer.revision())));
        rig.informers.set_standby(true);
        let maps = rig.client.namespaced::<ConfigMap>("ns");
        rig.client.create(&config("b")).await.unwrap();
        maps.delete("a").await.unwrap();
        maps.merge("b", &json!({"immutable": true})).await.unwrap();
        settle().await;
        assert!(seen.lock().is_empty());
        match trigger {
            "election" => rig.informers.set_standby(false),
            "failure" => rig.objects.break_watches(),
            _ => {
                let unrelated = Service { metadata: config("s").metadata, ..Service::default() };
                rig.client.create(&unrelated).await.unwrap();
            }
        }
        settle().await;
        assert_eq!(*seen.lock(), ["a", "b"].map(|name| (name.to_owned(), rig.objects.revision())));
        assert_eq!(Vec::from_iter(rig.informer.list().iter().map(|map| map.immutable)), [Some(true)]);
    }
}

#[tokio::test(start_paused = true)]
async fn initial_events_time_out_only_if_they_stall() {
    use api::objects::{WatchEvent, WatchStream};
    use futures::StreamExt as _;

    let timeout = crate::limits::CALL_TIMEOUT;
    for (gap, expected) in [(timeout / 2, (Some("7"), 3)), (timeout * 2, (None, 0))] {
        let end = WatchEvent::Bookmark { resource_version: "7".to_owned(), initial_events_end: true };
        let sent = (0..3).map(|_| WatchEvent::Added(bytes::Bytes::new())).chain([end]);
        let mut events: WatchStream = Box::pin(futures::stream::iter(sent).then(move |event| async move {
            tokio::time::sleep(gap).await;
            Ok::<_, api::Status>(event)
        }));
        let mut count = 0;
        let listed = reflect::initial_events(&mut events, |_| count += 1).await.ok();
        assert_eq!((listed.as_deref(), count), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_streaming_informer_lists_only_if_its_watch_fails() {
    for refuses_watches in [false, true] {
        let rig = rig().await;
        rig.objects.refuse_watches(refuses_watches);
        // This makes lists fail.
        rig.objects.fail_conversion(&crate::typed::resource_of::<ConfigMap>(), !refuses_watches);
        let maps =
            Informers::streaming(Arc::new(rig.objects.clone()), rig.shutdown.clone()).get::<ConfigMap>();
        tokio::time::timeout(std::time::Duration::from_secs(1), maps.wait_synced()).await.unwrap();
        assert_eq!((maps.len(), maps.revision()), (1, rig.objects.revision()));
        rig.objects.refuse_watches(false);
        rig.client.create(&config("b")).await.unwrap();
        wait_until(&mut maps.changes(), &maps, &["a", "b"]).await;
    }
}
