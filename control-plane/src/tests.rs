//! Tests of in-memory servers through the embedding API.

use std::time::Duration;

use api::{
    GroupVersionResource,
    objects::{Objects as _, Target, WriteOptions},
};
use k8s_openapi::api::core::v1::{Namespace, Secret, ServiceAccount};
use serde_json::{Value, json};
use tokio::{sync::mpsc, time::timeout};

use crate::{Context, ControlPlane, Error, Permissions, Plugin, PluginError, async_trait};

pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(90);

/// Polls a condition, and fails the test if it does not hold in time.
pub(crate) async fn until(condition: impl AsyncFn() -> bool) {
    let waiting = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(TEST_TIMEOUT, waiting).await.unwrap();
}

fn crd() -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "backups.example.com"},
        "spec": {
            "group": "example.com", "scope": "Cluster", "names": {"plural": "backups", "kind": "Backup"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    })
}

fn backup(name: &str) -> Target {
    Target::new(GroupVersionResource::new("example.com", "v1", "backups"), "", name)
}

async fn create_backup(server: &ControlPlane, name: &str) {
    let body = json!({"apiVersion": "example.com/v1", "kind": "Backup", "metadata": {"name": name}});
    server.objects().create(&backup(name), body.to_string().into(), &WriteOptions::default()).await.unwrap();
}

/// A plugin that reports its server's name whenever it becomes the leader.
struct Leader(&'static str, mpsc::Sender<String>);

#[async_trait]
impl Plugin for Leader {
    fn name(&self) -> &str {
        self.0
    }

    fn permissions(&self) -> Permissions {
        Permissions::new()
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        self.1.send(context.instance().to_owned()).await?;
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_in_memory_outlives_a_dropped_server() {
    let (sender, mut terms) = mpsc::channel(16);
    // The plugin has the name of a built-in controller. Startup succeeds only if it replaces that controller,
    // because duplicate names are rejected.
    let builder =
        ControlPlane::builder().in_memory().generic().crd(crd()).plugin(Leader("namespace", sender));
    let mut servers = timeout(TEST_TIMEOUT, builder.start_cluster(3)).await.unwrap().unwrap();
    for server in &servers {
        create_backup(server, server.name()).await;
    }
    let first = timeout(TEST_TIMEOUT, terms.recv()).await.unwrap().unwrap();
    servers.retain(|server| server.name() != first);
    assert_eq!(servers.len(), 2);
    while timeout(TEST_TIMEOUT, terms.recv()).await.unwrap().unwrap() == first {}
    timeout(TEST_TIMEOUT, servers[0].ready()).await.unwrap().unwrap();
    servers[0].objects().get(&backup(&first)).await.unwrap();
}

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread")]
async fn a_restart_keeps_the_objects_of_a_crd() {
    let dir = tempfile::tempdir().unwrap();
    let builder = ControlPlane::builder().data_dir(dir.path()).generic().without_controllers().crd(crd());
    let server = builder.clone().create_cluster().start().await.unwrap();
    create_backup(&server, "first").await;
    server.stop().await.unwrap();
    let server = timeout(TEST_TIMEOUT, builder.start()).await.unwrap().unwrap();
    server.objects().get(&backup("first")).await.unwrap();
}

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread")]
async fn a_generic_control_plane_refuses_the_data_of_a_kubernetes_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let builder = ControlPlane::builder().data_dir(dir.path()).without_controllers().without_scheduler();
    let server = builder.clone().create_cluster().start().await.unwrap();
    let node = serde_json::from_value(json!({"metadata": {"name": "n"}})).unwrap();
    server.client().create::<k8s_openapi::api::core::v1::Node>(&node).await.unwrap();
    server.stop().await.unwrap();
    let refused = timeout(TEST_TIMEOUT, builder.generic().start()).await.unwrap().err();
    assert!(matches!(refused, Some(Error::NotGeneric)), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_generic_control_plane_has_no_pods_and_deletes_a_namespace_with_its_custom_resources() {
    let mut namespaced = crd();
    namespaced["spec"]["scope"] = "Namespaced".into();
    let server = ControlPlane::builder().in_memory().generic().crd(namespaced).start().await.unwrap();
    let (objects, client) = (server.objects(), server.client());
    let discovery = objects.discover().await.unwrap();
    let is_served = |kind: &str| discovery.resources.iter().any(|resource| resource.kind == kind);
    for kind in ["Namespace", "Secret", "Lease", "Role", "Backup"] {
        assert!(is_served(kind), "{kind}");
    }
    for kind in ["Pod", "Node", "Service", "Deployment", "PersistentVolume", "PodMetrics"] {
        assert!(!is_served(kind), "{kind}");
    }

    let team: Namespace = serde_json::from_value(json!({"metadata": {"name": "team"}})).unwrap();
    client.create(&team).await.unwrap();
    let target = Target::new(GroupVersionResource::new("example.com", "v1", "backups"), "team", "b");
    let body = json!({"apiVersion": "example.com/v1", "kind": "Backup", "metadata": {"name": "b"}});
    objects.create(&target, body.to_string().into(), &WriteOptions::default()).await.unwrap();
    client.all::<Namespace>().delete("team").await.unwrap();
    until(async || client.all::<Namespace>().get_opt("team").await.unwrap().is_none()).await;
    assert_eq!(objects.get(&target).await.unwrap_err().code, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_token_controller_has_permission_to_populate_a_secret() {
    let server = ControlPlane::builder().in_memory().generic().start().await.unwrap();
    let account = json!({"metadata": {"name": "robot", "namespace": "default"}});
    let secret = json!({"type": "kubernetes.io/service-account-token", "metadata": {"name": "robot",
        "namespace": "default", "annotations": {"kubernetes.io/service-account.name": "robot"}}});
    let client = server.client();
    client.create(&serde_json::from_value::<ServiceAccount>(account).unwrap()).await.unwrap();
    client.create(&serde_json::from_value::<Secret>(secret).unwrap()).await.unwrap();
    let has_token = |secret: Secret| secret.data.is_some_and(|data| data.contains_key("token"));
    until(async || has_token(client.namespaced("default").get("robot").await.unwrap())).await;
}

#[tokio::test]
async fn an_invalid_crd_fails_the_start() {
    let mut invalid = crd();
    invalid["spec"]["scope"] = "Galaxy".into();
    let started = ControlPlane::builder().in_memory().generic().crd(invalid).start().await;
    assert!(matches!(started, Err(Error::Crd { why, .. }) if why.contains("spec.scope")));
}

/// This test measures process-wide resources, so it re-executes the test binary to run without other tests.
#[cfg(target_os = "linux")]
#[test]
fn dropped_servers_leave_nothing_behind() {
    const ALONE: &str = "KONTIKI_TEST_ALONE";
    if std::env::var_os(ALONE).is_none() {
        let mut again = std::process::Command::new(std::env::current_exe().unwrap());
        again.args(["--exact", "tests::dropped_servers_leave_nothing_behind", "--nocapture"]);
        // Use a single malloc arena, because glibc retains freed memory in each arena, which would look like
        // a leak.
        let output = again.env(ALONE, "1").env("MALLOC_ARENA_MAX", "1").output().unwrap();
        let printed = [output.stdout, output.stderr].concat();
        let printed = String::from_utf8_lossy(&printed);
        assert!(output.status.success() && printed.contains("1 passed"), "{printed}");
        return;
    }
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime =
        runtime.worker_threads(2).thread_keep_alive(Duration::from_millis(10)).enable_all().build().unwrap();
    let count = |dir: &str| std::fs::read_dir(dir).unwrap().count();
    let held = || (runtime.metrics().num_alive_tasks(), count("/proc/self/task"), count("/proc/self/fd"));
    let at_first = held();
    let memory_kib_after = |servers: usize| {
        for _ in 0..servers {
            runtime.block_on(async {
                let server = ControlPlane::builder().in_memory().start().await.unwrap();
                server.client().all::<Namespace>().get("default").await.unwrap();
            });
        }
        let deadline = std::time::Instant::now() + Duration::from_secs(30);
        while held() != at_first && std::time::Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
        assert_eq!(held(), at_first, "tasks, threads and descriptors");
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.split_whitespace().next().unwrap().parse::<u64>().unwrap()
    };
    let (warm, last) = (memory_kib_after(20), memory_kib_after(180));
    // Each server uses several megabytes, so leaking 180 servers would add hundreds of megabytes.
    assert!(last < warm + 40 * 1024, "{warm} KiB after 20 servers, {last} KiB after 200");
}

#[tokio::test(flavor = "multi_thread")]
async fn manifests_are_applied_in_order_and_pruned_only_when_all_files_are_sound() {
    use std::fs;

    use k8s_openapi::api::core::v1::{ConfigMap, Event};

    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
    let map = "{apiVersion: v1, kind: ConfigMap, metadata: {name: m, namespace: made}}";
    write(
        "a.yaml",
        &format!("{map}\n---\n{{apiVersion: example.com/v1, kind: Backup, metadata: {{name: b}}}}"),
    );
    write(
        "z.yaml",
        &format!("{}\n---\n{{apiVersion: v1, kind: Namespace, metadata: {{name: made}}}}", crd()),
    );
    let with_manifests = |options: &mut crate::Options| options.manifests_dir = Some(dir.path().to_owned());
    let server = ControlPlane::builder().in_memory().configure(with_manifests).start().await.unwrap();
    let client = client::Client::new(std::sync::Arc::new(server.objects()));
    let wait_for = async |words: &str| {
        let has_words = |event: &Event| event.message.as_ref().is_some_and(|text| text.contains(words));
        let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
        while !client.namespaced::<Event>("kube-system").list().await.unwrap().iter().any(has_words) {
            assert!(tokio::time::Instant::now() < deadline, "no event says {words:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    wait_for("applied Backup b").await;
    let existing =
        serde_json::json!({"metadata": {"namespace": "default", "name": "own"}, "data": {"a": "b"}});
    let existing: ConfigMap = client.create(&serde_json::from_value(existing).unwrap()).await.unwrap();
    write("label.yaml", "{apiVersion: v1, kind: ConfigMap, metadata: {name: own, labels: {team: a}}}");
    wait_for("applied ConfigMap default/own").await;
    fs::remove_file(dir.path().join("label.yaml")).unwrap();
    write("a.yaml", "kind: [");
    wait_for("a.yaml: ").await;
    client.namespaced::<ConfigMap>("made").get("m").await.unwrap();
    write("a.yaml", map);
    wait_for("deleted Backup b").await;
    let released = client.namespaced::<ConfigMap>("default").get("own").await.unwrap();
    assert_eq!((released.data, released.metadata.labels.unwrap_or_default().len()), (existing.data, 0));
    server.objects().get(&backup("b")).await.unwrap_err();
    client.namespaced::<ConfigMap>("made").get("m").await.unwrap();
    server.stop().await.unwrap();
}
