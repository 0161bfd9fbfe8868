use std::{sync::Arc, time::Duration};

use api::{
    Health, Reason, Status,
    objects::{Fence, Objects as _, Target, WriteOptions},
};
use async_trait::async_trait;
use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{ConfigMap, Node, Pod, Secret},
    rbac::v1::{ClusterRole, Role, RoleBinding},
};
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use serde_json::json;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{
    Connection, Context, Identity, Leadership, Monitor, Permissions, Plugin, PluginError, Supervisor,
    SupervisorError,
    grant::{Grant, Granter},
};
use crate::{
    Client, ObjectKey,
    driver::After,
    fake,
    finalizer::{self, Cleanup},
    informer::Selection,
    refs,
};

const MINUTE: Duration = Duration::from_secs(60);

/// A test plugin. If it is flaky, its first three runs fail in different ways.
#[derive(Clone)]
struct Probe {
    name: &'static str,
    leadership: Leadership,
    is_flaky: bool,
    /// Every run fails.
    is_broken: bool,
    runs: Arc<Mutex<Vec<Context>>>,
    /// Counts live tasks and handlers: each run's task and handler hold a clone.
    held: Arc<RefCounter>,
}

#[derive(Default)]
struct RefCounter(Arc<()>);

impl Probe {
    fn new(name: &'static str, leadership: Leadership) -> Self {
        Self {
            name,
            leadership,
            is_flaky: false,
            is_broken: false,
            runs: Arc::default(),
            held: Arc::default(),
        }
    }

    fn runs(&self) -> usize {
        self.runs.lock().len()
    }

    fn holders(&self) -> usize {
        Arc::strong_count(&self.held.0) - 1
    }
}

#[async_trait]
impl Plugin for Probe {
    fn name(&self) -> &str {
        self.name
    }

    fn permissions(&self) -> Permissions {
        Permissions::new().read::<ConfigMap>()
    }

    fn leadership(&self) -> Leadership {
        self.leadership.clone()
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        self.runs.lock().push(context.clone());
        let (by_task, by_handler) = (Arc::clone(&self.held.0), Arc::clone(&self.held.0));
        context.informers.get::<ConfigMap>().on_change(move |_| drop(by_handler.clone()));
        context.spawn(async move {
            std::future::pending::<()>().await;
            drop(by_task);
        });
        let gauge: Gauge = Gauge::default();
        context.register_metric("depth", "A depth", gauge);
        match (self.is_flaky, self.runs()) {
            (true, 1) => return Err("no".into()),
            (true, 2) => panic!("a bug"),
            (true, 3) => context.spawn(async { panic!("a bug in a task") }),
            _ if self.is_broken => return Err("no disk".into()),
            _ => {}
        }
        Ok(())
    }
}

fn start(objects: &fake::Objects, plugins: &[&Probe]) -> (Monitor, CancellationToken) {
    let new = Supervisor::new("test", Arc::new(objects.clone()));
    let supervisor = plugins.iter().fold(new, |supervisor, probe| supervisor.plugin(Probe::clone(probe)));
    let (monitor, shutdown) = (supervisor.monitor(), CancellationToken::new());
    tokio::spawn(supervisor.prepare(shutdown.clone()).unwrap());
    (monitor, shutdown)
}

#[tokio::test(start_paused = true)]
async fn a_plugin_that_fails_is_restarted_alone_and_leaves_nothing_behind() {
    let group = Leadership::Group("group".into());
    let flaky = Probe { is_flaky: true, ..Probe::new("flaky", group.clone()) };
    let steady = Probe::new("steady", group);
    let (monitor, shutdown) = start(&fake::Objects::new(), &[&flaky, &steady]);
    sleep(Duration::from_millis(100)).await;
    assert_eq!(
        monitor.health(),
        [("flaky".to_owned(), Health::Unhealthy("no".to_owned())), ("steady".to_owned(), Health::Healthy)]
    );
    assert_eq!(flaky.holders(), 0);
    sleep(MINUTE).await;
    assert_eq!((flaky.runs(), flaky.holders(), steady.runs(), steady.holders()), (4, 2, 1, 2));
    assert!(monitor.health().iter().all(|(_, health)| *health == Health::Healthy));
    let mut text = String::new();
    monitor.write_metrics(&mut text);
    assert!(text.contains("kontiki_plugin_restarts_total{plugin=\"flaky\"} 3\n"), "{text}");
    assert_eq!(text.matches("\nflaky_depth 0\n").count(), 1, "{text}");
    shutdown.cancel();
    sleep(MINUTE).await;
    assert_eq!((flaky.holders(), steady.holders()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_restarted_plugin_waits_until_its_cache_shows_its_earlier_writes() {
    let (objects, probe) = (fake::Objects::new(), Probe::new("probe", Leadership::Elected));
    let (_, _shutdown) = start(&objects, &[&probe]);
    sleep(MINUTE).await;
    objects.refuse_watches(true);
    objects.break_watches();
    let first = probe.runs.lock()[0].clone();
    first.client.create(&config_map("one")).await.unwrap();
    first.spawn(async { panic!("a bug in a task") });
    sleep(MINUTE).await;
    let second = probe.runs.lock()[1].clone();
    assert!(tokio::time::timeout(MINUTE, second.informers.wait_synced()).await.is_err());
    objects.refuse_watches(false);
    second.informers.wait_synced().await;
    assert_eq!(second.informers.get::<ConfigMap>().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_standby_is_not_run_until_it_leads_and_the_former_leader_cannot_write() {
    let objects = fake::Objects::new();
    let (first, second) = (Probe::new("one", Leadership::Elected), Probe::new("one", Leadership::Elected));
    let everywhere = Probe::new("all", Leadership::None);
    let (_, leader) = start(&objects, &[&first, &everywhere]);
    sleep(MINUTE).await;
    start(&objects, &[&second, &everywhere]);
    sleep(MINUTE).await;
    assert_eq!((first.runs(), second.runs(), everywhere.runs()), (1, 0, 2));
    leader.cancel();
    sleep(MINUTE).await;
    let map = config_map("a");
    let old = first.runs.lock()[0].client.clone();
    let new = second.runs.lock()[0].client.clone();
    assert!(old.create(&map).await.unwrap_err().is_conflict());
    new.create(&map).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_standby_restores_the_right_to_the_lease() {
    const NAME: &str = "kontiki:plugin:one:kube-system";
    let objects = Arc::new(fake::Objects::new());
    let (client, connection) = (Client::new(objects.clone()), Connection::new(objects.clone()));
    let lease = json!({"metadata": {"name": "one", "namespace": "kube-system"},
        "spec": {"holderIdentity": "other", "leaseDurationSeconds": 3600}});
    client.create(&serde_json::from_value::<Lease>(lease).unwrap()).await.unwrap();
    let probe = Probe::new("one", Leadership::Elected);
    let supervisor = Supervisor::new("test", objects.clone()).identities(move |_| Ok(connection.clone()));
    tokio::spawn(supervisor.plugin(probe.clone()).prepare(CancellationToken::new()).unwrap());
    sleep(MINUTE / 2).await;
    let binding = Target::new(crate::typed::resource_of::<RoleBinding>(), "kube-system", NAME);
    objects.delete(&binding, bytes::Bytes::new(), &WriteOptions::default()).await.unwrap();
    sleep(2 * MINUTE).await;
    assert_eq!(probe.runs(), 0);
    client.namespaced::<RoleBinding>("kube-system").get(NAME).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_plugin_that_keeps_failing_hands_its_lease_to_a_standby() {
    for leadership in [Leadership::Elected, Leadership::Group("group".into())] {
        let (objects, standby) = (fake::Objects::new(), Probe::new("one", leadership.clone()));
        let broken = Probe { is_broken: true, ..Probe::new("one", leadership) };
        let (monitor, _) = start(&objects, &[&broken]);
        sleep(Duration::from_secs(1)).await;
        let (_, successor) = start(&objects, &[&standby]);
        sleep(MINUTE).await;
        assert_eq!((broken.runs(), standby.runs()), (5, 1));
        assert_eq!(monitor.health()[0].1, Health::Healthy);
        successor.cancel();
        sleep(MINUTE).await;
        assert!(broken.runs() > 10, "without a standby it keeps trying");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failing_member_rarely_interrupts_its_group() {
    let group = Leadership::Group("group".into());
    let broken = Probe { is_broken: true, ..Probe::new("broken", group.clone()) };
    let steady = Probe::new("steady", group);
    start(&fake::Objects::new(), &[&broken, &steady]);
    sleep(9 * MINUTE).await;
    assert_eq!((steady.runs(), steady.holders()), (2, 2));
}

/// Waits for retries to settle, then asserts that the only plugin is unhealthy for `reason`, or healthy if it
/// is `None`.
async fn assert_problem(monitor: &Monitor, reason: Option<&str>) {
    sleep(2 * MINUTE).await;
    match (monitor.health().remove(0).1, reason) {
        (Health::Unhealthy(actual), Some(reason)) => assert!(actual.contains(reason), "{actual}"),
        other => assert_eq!(other, (Health::Healthy, None)),
    }
}

fn config_map(name: &str) -> ConfigMap {
    serde_json::from_value(json!({"metadata": {"name": name, "namespace": "ns"}})).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_plugin_with_an_invalid_selector_is_unhealthy() {
    let probe = Probe::new("one", Leadership::Elected);
    let (monitor, _) = start(&fake::Objects::new(), &[&probe]);
    assert_problem(&monitor, None).await;
    let context = probe.runs.lock()[0].clone();
    context.informers.select::<ConfigMap>(Selection::default().labels("a in ("));
    assert_problem(&monitor, Some("selector")).await;
}

#[tokio::test(start_paused = true)]
async fn a_plugin_names_a_missing_permission_until_it_is_granted() {
    let (objects, probe) = (fake::Objects::new(), Probe::new("one", Leadership::Elected));
    let forbid_writes = |count: u32, why: &str| {
        objects.fail_writes(count, Status::failure(Reason::Forbidden, format!("it is forbidden: {why}")));
    };
    forbid_writes(u32::MAX, r#"User "one" cannot create resource "leases""#);
    objects.forbid_watches(true);
    let (monitor, _) = start(&objects, &[&probe]);
    assert_problem(&monitor, Some(r#"cannot create resource "leases""#)).await;
    forbid_writes(1, "for the last time");
    assert_problem(&monitor, Some("configmaps is forbidden")).await;
    objects.forbid_watches(false);
    assert_problem(&monitor, None).await;

    let context = probe.runs.lock()[0].clone();
    context.client.create(&config_map("a")).await.unwrap();
    forbid_writes(u32::MAX, "exceeded quota");
    let controller = context.controller("deleter").reconciles(&context.informers.get::<ConfigMap>());
    controller.run_fn(|_, context| async move {
        context.client.namespaced::<ConfigMap>("ns").delete("a").await.map(|()| After::Change)
    });
    assert_problem(&monitor, None).await;
    forbid_writes(u32::MAX, r#"User "one" cannot delete resource "configmaps""#);
    assert_problem(&monitor, Some(r#"cannot delete resource "configmaps""#)).await;
    forbid_writes(1, "for the last time");
    assert_problem(&monitor, None).await;
    assert_eq!(probe.runs(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_child_triggers_its_namespaced_or_cluster_scoped_owner() {
    async fn check<O: crate::Object>(owner: O) {
        let context = Context::new(Arc::new(fake::Objects::new()), "test", CancellationToken::new());
        let owner = context.client.create(&owner).await.unwrap();
        let passes = Arc::new(Mutex::new(Vec::new()));
        let recorded = passes.clone();
        let controller = context.controller("owner").reconciles(&context.informers.get::<O>());
        controller.owns(&context.informers.get::<ConfigMap>()).run_fn(move |owner, _| {
            recorded.lock().push(ObjectKey::of(owner.metadata()));
            async { Ok(After::Change) }
        });
        sleep(MINUTE).await;
        let mut child = config_map("child");
        child.metadata.owner_references = Some(vec![refs::controller_reference(&owner)]);
        context.client.create(&child).await.unwrap();
        sleep(MINUTE).await;
        context.client.namespaced::<ConfigMap>("ns").delete("child").await.unwrap();
        sleep(MINUTE).await;
        // A non-controller owner reference does not trigger a reconcile.
        child.metadata.owner_references.as_mut().unwrap()[0].controller = None;
        context.client.create(&child).await.unwrap();
        sleep(MINUTE).await;
        assert_eq!(*passes.lock(), vec![ObjectKey::of(owner.metadata()); 3]);
    }
    check(Secret { metadata: config_map("owner").metadata, ..Secret::default() }).await;
    check::<Node>(serde_json::from_value(json!({"metadata": {"name": "owner"}})).unwrap()).await;
}

#[tokio::test]
async fn a_finalizer_is_stored_before_apply_and_removed_after_cleanup() {
    const APPLIED: After = After::Delay(Duration::from_secs(1));
    async fn pass(client: &Client, cleanup: Cleanup) -> After {
        let map = client.namespaced::<ConfigMap>("ns").get("a").await.unwrap();
        finalizer::run(client, &map, "example.com/f", async { Ok(APPLIED) }, async { Ok(cleanup) })
            .await
            .unwrap()
    }
    let client = Client::new(Arc::new(fake::Objects::new()));
    client.create(&config_map("a")).await.unwrap();
    assert_eq!(pass(&client, Cleanup::Done).await, After::Change);
    assert_eq!(pass(&client, Cleanup::Done).await, APPLIED);
    client.namespaced::<ConfigMap>("ns").delete("a").await.unwrap();
    assert_eq!(pass(&client, Cleanup::Pending(After::Delay(MINUTE))).await, After::Delay(MINUTE));
    assert_eq!(pass(&client, Cleanup::Done).await, After::Change);
    assert!(client.namespaced::<ConfigMap>("ns").get_opt("a").await.unwrap().is_none());
}

#[test]
fn names_that_clash_or_cannot_name_a_lease_are_refused() {
    let refusal = |first: Probe, second: Probe| {
        let supervisor = Supervisor::new("test", Arc::new(fake::Objects::new())).plugin(first).plugin(second);
        supervisor.prepare(CancellationToken::new()).err()
    };
    let elected = |name| Probe::new(name, Leadership::Elected);
    assert!(refusal(elected("a"), elected("b")).is_none());
    assert!(matches!(refusal(elected("a"), elected("a")), Some(SupervisorError::DuplicateName(_))));
    assert!(matches!(refusal(elected("a"), elected("B:")), Some(SupervisorError::InvalidName(_))));
    let member = Probe::new("b", Leadership::Group("a".into()));
    assert!(matches!(refusal(elected("a"), member), Some(SupervisorError::DuplicateName(_))));
}

#[test]
fn an_empty_namespace_grants_nothing() {
    let permissions = Permissions::new().in_namespace("", Permissions::new().read::<Secret>());
    assert!(!permissions.allows("get", "", "secrets", "kube-system", "a"));
}

#[test]
fn informers_get_only_the_reads() {
    let permissions = Permissions::new().write::<Pod>().read::<Pod>().allow(&["get"], "", &["secrets"]);
    let reads =
        permissions.in_namespace("ns", Permissions::new().allow(&["*"], "", &["configmaps"])).for_informers();
    let allows = |verb, resource, namespace| reads.allows(verb, "", resource, namespace, "");
    assert!(allows("watch", "pods", "") && allows("list", "configmaps", "ns"));
    assert!(!allows("delete", "pods", "") && !allows("list", "secrets", ""));
    assert!(!allows("list", "configmaps", "other") && !allows("create", "configmaps", "ns"));
}

#[tokio::test]
async fn only_a_leader_revokes_permissions_and_unchanged_ones_are_not_written() {
    let objects = fake::Objects::new();
    let client = Client::new(Arc::new(objects.clone()));
    let lease = json!({"metadata": {"name": "p", "namespace": "kube-system"},
        "spec": {"holderIdentity": "me", "leaseTransitions": 1}});
    client.create(&serde_json::from_value::<Lease>(lease).unwrap()).await.unwrap();
    let granter = |permissions: &Permissions, transitions: Option<i64>| {
        let grant =
            Grant { name: "r".into(), identity: Identity::plugin("p"), permissions: permissions.clone() };
        let fence = transitions.map(|transitions| Fence {
            namespace: "kube-system".into(),
            name: "p".into(),
            holder: "me".into(),
            transitions,
        });
        Granter::new(client.clone().fenced(fence), "p", vec![grant.into()])
    };
    let old = Permissions::new().read::<Pod>().in_namespace("ns", Permissions::new().read::<Secret>());
    let new = Permissions::new().read::<ConfigMap>();
    for permissions in [&old, &new] {
        granter(permissions, None).attempt().await.unwrap();
    }
    let revision = objects.revision();
    for permissions in [&old, &new] {
        granter(permissions, None).attempt().await.unwrap();
    }
    assert_eq!(objects.revision(), revision);
    granter(&new, Some(0)).attempt().await.unwrap_err();
    assert_eq!(client.all::<ClusterRole>().get("r").await.unwrap().rules.unwrap().len(), 2);
    granter(&new, Some(1)).attempt().await.unwrap();
    assert_eq!(client.all::<ClusterRole>().get("r").await.unwrap().rules.unwrap().len(), 1);
    assert!(client.all::<ClusterRole>().get_opt("r:ns").await.unwrap().is_none());
    assert!(client.namespaced::<RoleBinding>("ns").get_opt("r:ns").await.unwrap().is_none());
}

#[tokio::test]
async fn the_administrator_of_a_namespace_gains_nothing_by_taking_the_name_of_a_grant() {
    let client = Client::new(Arc::new(fake::Objects::new()));
    let metadata = json!({"name": "r:ns", "namespace": "ns", "labels": {"kontiki.io/plugin": "p"}});
    let binding = json!({"metadata": metadata, "subjects": [{"kind": "User", "name": "eve"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "r:ns"}});
    client.create(&serde_json::from_value::<Role>(json!({"metadata": metadata})).unwrap()).await.unwrap();
    client.create(&serde_json::from_value::<RoleBinding>(binding).unwrap()).await.unwrap();
    let permissions = Permissions::new().in_namespace("ns", Permissions::new().read::<Secret>());
    let grant = Grant { name: "r".into(), identity: Identity::plugin("p"), permissions };
    Granter::new(client.clone(), "p", vec![grant.into()]).attempt().await.unwrap();
    assert_eq!(client.namespaced::<Role>("ns").get("r:ns").await.unwrap().rules, None);
    let binding = client.namespaced::<RoleBinding>("ns").get("r:ns").await.unwrap();
    assert_eq!(binding.role_ref.kind, "ClusterRole");
    let subjects: Vec<String> = binding.subjects.unwrap().into_iter().map(|subject| subject.name).collect();
    assert_eq!(subjects, ["system:kontiki:plugin:p"]);
}
