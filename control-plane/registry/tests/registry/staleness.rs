//! Checks that a server that cannot stay up to date closes its watches and becomes unready (invariant C7).
//! The tests use a second server whose connection to the store is partitioned, lagging or slow.

use std::{sync::Arc, time::Duration};

use api::{objects::Fence, status::CauseType};
use async_trait::async_trait;
use futures::{StreamExt as _, future::try_join_all};
use registry::{EventKind, ListOptions, Options, PatchBody, Registry, WatchOptions, WriteOptions};
use serde_json::json;
use store_client::{
    Error, Kv, Lease, LeaseId, Op, Range, RangeResult, Revision, Txn, TxnResult, Watch, WatchStream,
    memory::MemoryKv,
};
use tokio::sync::watch;

use crate::{
    custom::{boat, boats, definitions},
    policies::bind,
    quotas::limit,
    support::{World, at, next, scope, until, world},
};

/// The faults injected between the server and the store.
#[derive(Clone, Copy, Default)]
struct Faults {
    quorum: bool,
    changes: bool,
    ranges: bool,
    /// Puts are rejected, as on a full disk.
    puts: bool,
    /// Transactions commit, but their responses time out, as when the Raft leader is lost.
    responses: bool,
    /// Linearizable reads time out.
    reads: bool,
    /// Transactions are refused, because there is no leader.
    leader: bool,
    /// The duration of each transaction.
    latency: Option<Duration>,
}

struct Link {
    kv: MemoryKv,
    faults: watch::Receiver<Faults>,
}

impl Link {
    fn check_reads(&self) -> Result<(), Error> {
        if self.faults.borrow().reads { Err(Error::Timeout("no quorum responded".into())) } else { Ok(()) }
    }
}

async fn released(mut faults: watch::Receiver<Faults>, part: fn(&Faults) -> bool) {
    _ = faults.wait_for(|faults| !part(faults)).await;
}

#[async_trait]
impl Kv for Link {
    async fn range(&self, range: Range) -> Result<RangeResult, Error> {
        released(self.faults.clone(), |faults| faults.ranges).await;
        self.check_reads()?;
        self.kv.range(range).await
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResult, Error> {
        if self.faults.borrow().puts && txn.success.iter().any(|op| matches!(op, Op::Put { .. })) {
            return Err(Error::NoSpace("the disk is full".into()));
        }
        if self.faults.borrow().leader {
            return Err(Error::Outage(store_client::Outage::NoLeader));
        }
        // Yield so that other requests can interleave, as they would over a network.
        tokio::task::yield_now().await;
        let latency = self.faults.borrow().latency;
        if let Some(latency) = latency {
            tokio::time::sleep(latency).await;
        }
        let result = self.kv.txn(txn).await;
        if self.faults.borrow().responses {
            Err(Error::Timeout("the leader was lost".into()))
        } else {
            result
        }
    }

    async fn watch(&self, watch: Watch) -> Result<WatchStream, Error> {
        let faults = self.faults.clone();
        Ok(Box::pin(self.kv.watch(watch).await?.then(move |message| {
            let wait = released(faults.clone(), |faults| faults.changes);
            async move {
                wait.await;
                message
            }
        })))
    }

    async fn read_revision(&self) -> Result<Revision, Error> {
        released(self.faults.clone(), |faults| faults.quorum).await;
        self.check_reads()?;
        self.kv.read_revision().await
    }

    async fn lease_grant(&self, id: LeaseId, ttl_s: i64) -> Result<Lease, Error> {
        self.kv.lease_grant(id, ttl_s).await
    }

    async fn lease_revoke(&self, id: LeaseId) -> Result<Revision, Error> {
        self.kv.lease_revoke(id).await
    }

    async fn lease_keep_alive(&self, id: LeaseId) -> Result<Lease, Error> {
        self.kv.lease_keep_alive(id).await
    }

    async fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Result<Lease, Error> {
        self.kv.lease_time_to_live(id, keys).await
    }

    async fn compact(&self, revision: Revision) -> Result<(), Error> {
        self.kv.compact(revision).await
    }
}

async fn second(world: &World) -> (Registry, watch::Sender<Faults>) {
    let (hold, faults) = watch::channel(Faults::default());
    let link = Arc::new(Link { kv: world.kv.clone(), faults });
    let registry = Registry::start(link, Options::default(), world.shutdown.clone()).await.unwrap();
    registry.wait_until(|now| now.is_complete).await;
    (registry, hold)
}

fn from(revision: i64) -> WatchOptions {
    WatchOptions { resource_version: revision.to_string(), bookmarks: true, ..WatchOptions::default() }
}

async fn create(world: &World, name: &str) {
    world.create("configmaps", json!({"metadata": {"name": name}})).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn c7_a_partition_closes_watches_with_a_bookmark_but_an_election_does_not() {
    let world = world().await;
    let (server, hold) = second(&world).await;
    let mut watch = server.watch(&scope("configmaps"), &from(world.kv.revision().0)).await.unwrap();
    hold.send_replace(Faults { quorum: true, changes: true, ranges: true, ..Faults::default() });
    tokio::time::sleep(Duration::from_secs(3)).await;
    hold.send_replace(Faults::default());
    // A pause of the whole process must not make the server consider itself out of date and close its
    // watches.
    tokio::time::advance(Duration::from_secs(20)).await;
    create(&world, "a").await;
    let (_, name, revision) = next(&mut watch).await;
    assert_eq!(name, "a");

    for faults in [
        Faults { quorum: true, changes: true, ranges: true, ..Faults::default() },
        Faults { changes: true, ..Faults::default() },
    ] {
        let started = tokio::time::Instant::now();
        hold.send_replace(faults);
        world.create("secrets", json!({"metadata": {"generateName": "unseen-"}})).await.unwrap();
        let (kind, _, last) = next(&mut watch).await;
        assert!(kind == EventKind::Bookmark && last >= revision && last < world.kv.revision().0);
        assert!(watch.next().await.is_none() && server.readiness().is_stale);
        assert!(started.elapsed() < Duration::from_secs(7));
        hold.send_replace(Faults::default());
        server.wait_until(|now| !now.is_stale).await;
        watch = server.watch(&scope("configmaps"), &from(last)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_resumes_without_a_list_at_a_server_that_has_just_started() {
    let world = world().await;
    create(&world, "a").await;
    let position = world.kv.revision().0;
    create(&world, "b").await;
    world.merge(&at("configmaps", "a"), json!({"data": {"k": "v"}})).await.unwrap();
    world.delete("configmaps", "b", json!(null)).await.unwrap();
    let (server, _hold) = second(&world).await;
    create(&world, "c").await;
    let versions = [position, 0, world.kv.revision().0];
    assert_eq!(versions.map(|at| server.is_from_before_start(&at.to_string())), [true, false, false]);
    let mut watch = server.watch(&scope("configmaps"), &from(position)).await.unwrap();
    for expected in [
        (EventKind::Added, "b"),
        (EventKind::Modified, "a"),
        (EventKind::Deleted, "b"),
        (EventKind::Added, "c"),
    ] {
        let (kind, name, _) = next(&mut watch).await;
        assert_eq!((kind, name.as_str()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn history_backfill_is_retried_after_a_timeout() {
    let world = world().await;
    create(&world, "a").await;
    let position = world.kv.revision().0;
    create(&world, "b").await;
    let (server, hold) = second(&world).await;
    server.list(&scope("configmaps"), &ListOptions::default()).await.unwrap();
    hold.send_replace(Faults { changes: true, ..Faults::default() });
    let mut watch = server.watch(&scope("configmaps"), &from(position)).await.unwrap();
    assert_eq!(watch.next().await.unwrap().err().unwrap().code, 410);
    hold.send_replace(Faults::default());
    tokio::time::sleep(Duration::from_secs(5)).await;
    let mut watch = server.watch(&scope("configmaps"), &from(position)).await.unwrap();
    assert_eq!(next(&mut watch).await.1, "b");
}

#[tokio::test(start_paused = true)]
async fn a_lagging_server_returns_no_stale_data_or_false_not_found() {
    let world = world().await;
    let (server, hold) = second(&world).await;
    hold.send_replace(Faults { changes: true, ..Faults::default() });
    create(&world, "a").await;
    world.define().await;
    let (any_age, newest) =
        (ListOptions { resource_version: "0".into(), ..ListOptions::default() }, world.kv.revision().0);
    let refusal = async |revision| server.watch(&scope("configmaps"), &from(revision)).await.err().unwrap();
    assert_eq!(server.get(&at("configmaps", "a"), "0").await.unwrap_err().code, 429);
    assert_eq!(server.list(&scope("configmaps"), &any_age).await.err().unwrap().code, 429);
    assert_eq!(server.definitions_current().await.unwrap_err().code, 429);
    assert_eq!((refusal(0).await.code, refusal(newest).await.code), (429, 429));
    assert_eq!(
        refusal(newest + 100).await.details.unwrap().causes[0].kind,
        CauseType::ResourceVersionTooLarge
    );
    hold.send_replace(Faults::default());
    server.definitions_current().await.unwrap();
    assert!(server.catalog().get(&boats("v1", "").scope.resource).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_read_that_waits_for_a_cache_follows_it_through_a_change_of_the_definition() {
    let world = world().await;
    world.define().await;
    world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff"}))).await.unwrap();
    let ((server, hold), target) = (second(&world).await, boats("v1", "a"));
    hold.send_replace(Faults { ranges: true, ..Faults::default() });
    let change = async {
        let patch = PatchBody::Json(json!([{"op": "remove", "path": "/spec/versions/1"}]));
        world.patch(&definitions("boats.example.com"), patch).await.unwrap();
        server.definitions_current().await.unwrap();
        // This lookup replaces the watch cache that the pending read is waiting for.
        assert!(server.cached(&target.scope.resource).is_none());
        hold.send_replace(Faults::default());
    };
    let (read, ()) = tokio::join!(server.get(&target, ""), change);
    read.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_store_without_space_still_deletes() {
    let world = world().await;
    create(&world, "a").await;
    let (server, hold) = second(&world).await;
    hold.send_modify(|faults| faults.puts = true);
    let (target, strict) = (at("configmaps", "a"), World::strict());
    let patch = PatchBody::Merge(json!({"data": {"k": "v"}}));
    assert!(server.patch(&world.caller, &target, patch, &strict).await.is_err_and(|why| why.code == 503));
    server.delete(&world.caller, &target, json!(null), &strict).await.unwrap();
    assert_eq!(server.get(&target, "").await.unwrap_err().code, 404);
    world.create("pods", crate::support::pod("p")).await.unwrap();
    server.delete(&world.caller, &at("pods", "p"), json!(null), &strict).await.unwrap();
    assert_eq!(world.get("pods", "p").await.unwrap_err().code, 404);
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_is_removed_between_the_writes_of_its_deletion_keeps_its_successor() {
    for is_replaced in [false, true] {
        let world = world().await;
        world.create("pods", crate::support::pod("p")).await.unwrap();
        let (server, hold) = second(&world).await;
        hold.send_modify(|faults| faults.latency = Some(Duration::from_secs(2)));
        let (target, strict) = (at("pods", "p"), World::strict());
        let race = async {
            tokio::time::sleep(Duration::from_secs(3)).await;
            assert!(api::meta::is_terminating(&world.get("pods", "p").await.unwrap()));
            world.delete("pods", "p", json!(null)).await.unwrap();
            if is_replaced {
                world.create("pods", crate::support::pod("p")).await.unwrap();
            }
        };
        let (deleted, ()) = tokio::join!(server.delete(&world.caller, &target, json!(null), &strict), race);
        deleted.unwrap();
        assert_eq!(world.get("pods", "p").await.is_ok(), is_replaced);
    }
}

#[tokio::test]
async fn an_apply_or_a_put_that_loses_the_race_to_create_is_an_update() {
    let world = world().await;
    let (server, _hold) = second(&world).await;
    let (server, caller) = (&server, &world.caller);

    let apply = |manager: &'static str| async move {
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {manager: "v"}});
        let options = registry::WriteOptions { field_manager: manager.into(), ..World::strict() };
        let patch = PatchBody::Apply { object, force: false };
        server.patch(caller, &at("configmaps", "a"), patch, &options).await.unwrap().created
    };
    let created = tokio::join!(apply("one"), apply("two"));
    assert_ne!(created.0, created.1);
    assert_eq!(world.get("configmaps", "a").await.unwrap()["data"], json!({"one": "v", "two": "v"}));

    let put = |writer: &'static str| async move {
        let object = json!({"metadata": {"name": "e", "labels": {"writer": writer}}});
        server.update(caller, &at("endpoints", "e"), object, &World::strict()).await.unwrap().created
    };
    let created = tokio::join!(put("one"), put("two"));
    assert_ne!(created.0, created.1);
    let loser = if created.0 { "two" } else { "one" };
    assert_eq!(world.get("endpoints", "e").await.unwrap()["metadata"]["labels"]["writer"], loser);
}

#[tokio::test(start_paused = true)]
async fn a_committed_write_whose_response_is_lost_is_not_applied_again() {
    let world = world().await;
    world
        .create("configmaps", json!({"metadata": {"name": "a"}, "data": {"x": "1", "y": "2"}}))
        .await
        .unwrap();
    create(&world, "b").await;
    let (server, hold) = second(&world).await;
    server.list(&scope("configmaps"), &ListOptions::default()).await.unwrap();
    hold.send_replace(Faults { responses: true, ..Faults::default() });
    let (a, b, options) = (at("configmaps", "a"), at("configmaps", "b"), World::strict());

    let swap = [("x", "t"), ("y", "x"), ("t", "y")].map(
        |(from, to)| json!({"op": "move", "from": format!("/data/{from}"), "path": format!("/data/{to}")}),
    );
    let patched = server.patch(&world.caller, &a, PatchBody::Json(json!(swap)), &options).await;
    assert_eq!(patched.err().unwrap().code, 504);
    assert_eq!(world.read(&a).await.unwrap()["data"], json!({"x": "2", "y": "1"}));

    let deleted = server.delete(&world.caller, &b, json!(null), &options).await;
    assert_eq!(deleted.err().unwrap().code, 504, "the object existed, so this is no 404");
}

#[tokio::test(start_paused = true)]
async fn c12_only_a_request_without_effect_invites_a_retry() {
    let world = world().await;
    create(&world, "a").await;
    let (server, hold) = second(&world).await;
    let (target, options) = (at("configmaps", "a"), World::strict());
    let retry = |status: Option<api::Status>| {
        let status = status.unwrap();
        (status.code, status.details.and_then(|details| details.retry_after_seconds))
    };
    for (faults, expected) in [
        (Faults { reads: true, leader: true, ..Faults::default() }, (503, Some(1))),
        (Faults { reads: true, responses: true, ..Faults::default() }, (504, None)),
    ] {
        hold.send_replace(faults);
        assert_eq!(retry(server.get(&target, "").await.err()), (504, Some(1)));
        assert_eq!(retry(server.list(&scope("events"), &ListOptions::default()).await.err()), (504, Some(1)));
        let object = json!({"metadata": {"generateName": "b-"}});
        let created = server.create(&world.caller, &at("configmaps", ""), object, &options).await;
        assert_eq!(retry(created.err()), expected);
        let patch = PatchBody::Merge(json!({"data": {"k": "v"}}));
        assert_eq!(retry(server.patch(&world.caller, &target, patch, &options).await.err()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_policy_that_cannot_read_its_parameters_invites_a_retry() {
    for (failure_policy, expected) in [("Fail", Some(429)), ("Ignore", None)] {
        let world = world().await;
        let spec = json!({"paramKind": {"apiVersion": "example.com/v1", "kind": "Boat"},
            "failurePolicy": failure_policy, "validations": [{"expression": "true"}]});
        let reference = json!({"name": "a", "parameterNotFoundAction": "Allow"});
        bind(&world, "validating", "p", spec, json!({"validationActions": ["Deny"], "paramRef": reference}))
            .await;
        let (server, hold) = second(&world).await;
        hold.send_replace(Faults { ranges: true, ..Faults::default() });
        world.define().await;
        server.get(&definitions("boats.example.com"), "").await.unwrap();
        let resource = boats("v1", "").scope.resource;
        until("the CRD to be served", async || server.resource(&resource).await.is_some()).await;
        let object = json!({"metadata": {"name": "a"}});
        let refused =
            server.create(&world.caller, &at("configmaps", ""), object, &World::strict()).await.err();
        assert_eq!(refused.as_ref().map(|status| status.code), expected, "{refused:?}");
        assert!(refused.is_none_or(|status| status.message.contains("paramKind")));
    }
}

#[tokio::test(start_paused = true)]
async fn fenced_writes_succeed_when_the_wait_for_a_quota_spans_lease_renewals() {
    let world = world().await;
    limit(&world, json!({"configmaps": "20"}), json!({"configmaps": "0"})).await;
    let lease = json!({"metadata": {"name": "leader"}, "spec": {"holderIdentity": "a"}});
    world.create("leases", lease).await.unwrap();
    let (server, hold) = second(&world).await;
    hold.send_replace(Faults { latency: Some(Duration::from_millis(150)), ..Faults::default() });

    let fence = Fence { namespace: "d".into(), name: "leader".into(), holder: "a".into(), transitions: 0 };
    let (target, options) = (at("configmaps", ""), WriteOptions { fence: Some(fence), ..World::strict() });
    let create =
        |i| server.create(&world.caller, &target, json!({"metadata": {"name": format!("c{i}")}}), &options);
    let renewals = async {
        for second in 0..30 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let renewal = json!({"spec": {"renewTime": format!("2026-01-01T00:00:{second:02}.000000Z")}});
            world.merge(&at("leases", "leader"), renewal).await.unwrap();
        }
    };
    tokio::select! {
        created = try_join_all((0..20).map(create)) => assert_eq!(created.unwrap().len(), 20),
        () = renewals => panic!("the writes have not finished"),
    }
}

#[tokio::test(start_paused = true)]
async fn admission_waits_for_a_first_limit_range_and_a_deleted_namespace() {
    let world = world().await;
    let (server, hold) = second(&world).await;
    let (pods, options) = (at("pods", ""), WriteOptions::default());
    let create_while_lagging = async |name: &str| {
        let release = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            hold.send_replace(Faults::default());
        };
        tokio::join!(server.create(&world.caller, &pods, crate::support::pod(name), &options), release).0
    };
    hold.send_replace(Faults { changes: true, ..Faults::default() });
    let limits = json!([{"type": "Pod", "max": {"cpu": "1"}}]);
    world
        .create("limitranges", json!({"metadata": {"name": "r"}, "spec": {"limits": limits}}))
        .await
        .unwrap();
    assert!(create_while_lagging("a").await.unwrap_err().message.contains("maximum cpu usage"));

    hold.send_replace(Faults { changes: true, ..Faults::default() });
    server.delete(&world.caller, &at("namespaces", "d"), json!({}), &options).await.unwrap();
    assert!(create_while_lagging("b").await.unwrap_err().message.contains("being terminated"));
}

#[tokio::test(start_paused = true)]
async fn writes_that_no_quota_limits_are_committed_concurrently() {
    let world = world().await;
    limit(&world, json!({"pods": "1"}), json!({"pods": "0"})).await;
    let (server, hold) = second(&world).await;
    let latency = Duration::from_millis(100);
    hold.send_replace(Faults { latency: Some(latency), ..Faults::default() });
    let (target, options, started) =
        (at("configmaps", ""), WriteOptions::default(), tokio::time::Instant::now());
    let object = json!({"metadata": {"generateName": "a"}});
    try_join_all((0..10).map(|_| server.create(&world.caller, &target, object.clone(), &options)))
        .await
        .unwrap();
    assert!(started.elapsed() < 5 * latency);
}

#[tokio::test(start_paused = true)]
async fn c3_a_lagging_server_does_not_prune_a_new_field_in_a_conversion() {
    let world = world().await;
    world.define().await;
    let (server, hold) = second(&world).await;
    server.definitions_current().await.unwrap();
    let mut watch = server.watch(&boats("v1beta1", "").scope, &WatchOptions::default()).await.unwrap();
    hold.send_replace(Faults { changes: true, ..Faults::default() });
    let add = |at: u8| {
        let path = format!("/spec/versions/{at}/schema/openAPIV3Schema/properties/spec/properties/flag");
        json!({"op": "add", "path": path, "value": {"type": "string"}})
    };
    world.patch(&definitions("boats.example.com"), PatchBody::Json(json!([add(0), add(1)]))).await.unwrap();
    world.registry.definitions_current().await.unwrap();
    world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff", "flag": "red"}))).await.unwrap();
    hold.send_replace(Faults::default());
    let event = watch.next().await.unwrap();
    assert_eq!(event.map(|event| event.kind).map_err(|refused| refused.code), Err(429));
}
