use std::{fs, time::Duration};

use k8s_openapi::api::core::v1::{Node as ApiNode, Service};
use serde_json::json;

use super::{Node, Pod, is_ready, phase};
use crate::{
    limits,
    manifest::MIRROR,
    pod::{plan::Stop, supervisor::StopRequest},
};

fn manifest(image: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: p}}\nspec:\n  containers: [{{name: web, image: \"{image}\"}}]\n"
    )
}

impl Node {
    async fn mirror(&self, what: &str, check: impl Fn(&Pod) -> bool) -> Pod {
        let find = async |_: &client::fake::Objects| {
            self.client.namespaced::<Pod>("default").get_opt("p-n1").await.unwrap().filter(|pod| check(pod))
        };
        let found = tokio::time::timeout(Duration::from_secs(3_600), self.objects.wait_for(find)).await;
        found.unwrap_or_else(|_| panic!("{what} never held; calls: {:#?}", self.runtime.calls()))
    }
}

#[tokio::test(start_paused = true)]
async fn a_manifest_runs_and_shows_in_the_api() {
    let node = Node::start().await;
    let own = json!({"metadata": {"name": "n1"}});
    let own = node.client.create::<ApiNode>(&serde_json::from_value(own).unwrap()).await.unwrap();
    let manifest_dir = node.dir.path().join("manifests");
    fs::create_dir(&manifest_dir).unwrap();
    fs::write(manifest_dir.join("p.yaml"), manifest("web:1")).unwrap();
    let first = node.mirror("a ready mirror", is_ready).await;
    assert_eq!(Some(&first.metadata.owner_references.as_ref().unwrap()[0].uid), own.metadata.uid.as_ref());

    // Deleting the mirror pod does not stop the static pod, and the mirror is recreated.
    let deleted_at = tokio::time::Instant::now();
    node.client.namespaced::<Pod>("default").delete("p-n1").await.unwrap();
    node.mirror("another mirror", |pod| pod.metadata.uid != first.metadata.uid && is_ready(pod)).await;
    assert!(deleted_at.elapsed() < limits::RELIST_SLOW / 4);
    assert_eq!((node.count("run_sandbox"), node.count("stop_container")), (1, 0));

    // Changing the manifest creates a new pod, which starts after the old one terminates.
    fs::write(manifest_dir.join("p.yaml"), manifest("setup:1")).unwrap();
    let hash = |pod: &Pod| pod.metadata.annotations.as_ref().and_then(|a| a.get(MIRROR)).cloned();
    node.mirror("the mirror of the new one", |pod| hash(pod) != hash(&first) && is_ready(pod)).await;
    let calls = node.runtime.calls();
    let at = |call: &str| calls.iter().rposition(|c| c.starts_with(call)).unwrap();
    assert!(at("stop_sandbox") < at("run_sandbox"), "{calls:?}");

    fs::remove_file(manifest_dir.join("p.yaml")).unwrap();
    node.wait_until("nothing is left", || node.runtime.counts() == (0, 0)).await;
}

#[tokio::test(start_paused = true)]
async fn a_mirror_pod_stays_until_its_static_pod_has_stopped() {
    let mut node = Node::start().await;
    let own = json!({"metadata": {"name": "n1"}});
    node.client.create::<ApiNode>(&serde_json::from_value(own).unwrap()).await.unwrap();
    let (dir, aside) = (node.dir.path().join("manifests"), node.dir.path().join("aside"));
    let text =
        manifest("web:1").replace("name: web", "name: web, lifecycle: {preStop: {sleep: {seconds: 25}}}");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("p.yaml"), text).unwrap();
    let first = node.mirror("a ready mirror", is_ready).await.metadata.uid;
    let client = node.client.clone();
    let mirror_after = async |delay: Duration| {
        tokio::time::sleep(delay).await;
        client.namespaced::<Pod>("default").get_opt("p-n1").await.unwrap().and_then(|pod| pod.metadata.uid)
    };

    // A symlink to itself makes the directory unreadable, even for root.
    node.stop_agent().await;
    fs::rename(&dir, &aside).unwrap();
    std::os::unix::fs::symlink(&dir, &dir).unwrap();
    node.start_agent();
    assert_eq!(mirror_after(Duration::from_secs(30)).await, first);
    fs::remove_file(&dir).unwrap();
    fs::rename(&aside, &dir).unwrap();
    assert_eq!(mirror_after(Duration::from_secs(60)).await, first);

    fs::remove_file(dir.join("p.yaml")).unwrap();
    assert_eq!(mirror_after(limits::MANIFESTS_CHECK + Duration::from_secs(2)).await, first);
    assert_eq!(mirror_after(Duration::from_secs(120)).await, None);
}

#[tokio::test(start_paused = true)]
async fn an_evicted_pod_fails_and_releases_its_resources() {
    let node = Node::start().await;
    node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
    let pod = node.wait_for_pod("ready", is_ready).await;
    let stop = Stop {
        is_disruption: true,
        grace_s: Some(limits::EVICTION_GRACE_S),
        annotations: [("starved_resource".into(), "memory".into())].into(),
        ..Stop::new("Evicted", "The node was low on resource: memory. ")
    };
    let order = StopRequest { uid: pod.metadata.uid.clone().unwrap(), stop };
    node.orders.as_ref().unwrap().send(order).await.unwrap();
    let pod = node.wait_for_pod("failed", |p| phase(p) == "Failed").await;
    let status = pod.status.unwrap();
    assert_eq!(status.reason.as_deref(), Some("Evicted"));
    let disrupted = status.conditions.unwrap().into_iter().find(|c| c.type_ == "DisruptionTarget").unwrap();
    assert_eq!(disrupted.reason.as_deref(), Some("TerminationByKubelet"));
    node.wait_until("stopped at once", || node.count("stop_container web 2") == 1).await;
    let event = node.wait_for_event("Evicted", "The node was low on resource").await;
    assert_eq!(event.metadata.annotations.unwrap()["starved_resource"], "memory");
}

#[tokio::test(start_paused = true)]
async fn disk_pressure_removes_pod_files_and_the_pod_stays_terminated() {
    for (exit_code, phase_after, reason) in [(None, "Failed", Some("Evicted")), (Some(0), "Succeeded", None)]
    {
        let node = Node::start().await;
        let volumes = json!([{"name": "v", "emptyDir": {}}]);
        let web =
            json!({"name": "web", "image": "web:1", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
        node.create(json!({"restartPolicy": "Never", "volumes": volumes, "containers": [web]})).await;
        let uid = node.wait_for_pod("ready", is_ready).await.metadata.uid.unwrap();
        let logs = node.dir.path().join(format!("logs/pods/default_p_{uid}"));
        let scratch = node.dir.path().join(format!("pods/{uid}/volumes/kubernetes.io~empty-dir/v"));
        assert!(logs.exists() && scratch.exists());
        if let Some(code) = exit_code {
            node.runtime.exit("web", code);
            node.wait_for_pod("ended", |pod| phase(pod) == phase_after).await;
        }
        // A runtime may need free disk space to stop a sandbox.
        node.runtime.refuse("stop_sandbox", 3, crate::cri::Error::new(crate::cri::Kind::Failed, "no space"));
        let stop = Stop { discards_files: true, ..Stop::new("Evicted", "") };
        node.orders.as_ref().unwrap().send(StopRequest { uid, stop }).await.unwrap();
        node.wait_until("the logs are gone", || !logs.exists()).await;
        assert!(!scratch.exists() && node.runtime.counts().1 == 0);
        tokio::time::sleep(limits::POD_RESYNC).await;
        let pod = node.pod().await.unwrap();
        assert_eq!((phase(&pod), pod.status.as_ref().unwrap().reason.as_deref()), (phase_after, reason));
        assert!(super::row(&pod, "web").unwrap().state.as_ref().unwrap().terminated.is_some());
        assert_eq!(node.count("create_container"), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_makes_a_pod_unready_first_and_leaves_no_trace_if_interrupted() {
    for is_interrupted in [true, false] {
        let mut node = Node::start().await;
        node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
        let uid = node.wait_for_pod("ready", is_ready).await.metadata.uid.unwrap();
        let not_before = Some(node.clock.now() + limits::SHUTDOWN_ENDPOINTS_DELAY_MAX);
        let stop = Stop { is_disruption: true, not_before, ..Stop::new("Terminated", "shutdown") };
        node.orders.as_ref().unwrap().send(StopRequest { uid, stop }).await.unwrap();
        node.wait_for_pod("unready", |pod| !is_ready(pod)).await;
        assert_eq!(node.count("stop_container"), 0);
        if !is_interrupted {
            node.wait_for_pod("failed", |pod| phase(pod) == "Failed").await;
        }
        node.stop_agent().await;
        node.start_agent();
        tokio::time::sleep(limits::POD_RESYNC).await;
        let status =
            node.wait_for_pod("settled", |pod| is_ready(pod) == is_interrupted).await.status.unwrap();
        assert_eq!([status.reason.is_some(), status.message.is_some()], [!is_interrupted; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn only_static_pods_start_before_the_services_are_listed() {
    let mut node = Node::start().await;
    node.stop_agent().await;
    let service = json!({"metadata": {"name": "kubernetes", "namespace": "default"},
        "spec": {"clusterIP": "10.96.0.1", "ports": [{"port": 443}]}});
    node.client.create::<Service>(&serde_json::from_value(service).unwrap()).await.unwrap();
    let services = api::GroupVersionResource::new("", "v1", "services");
    node.objects.fail_conversion(&services, true);
    fs::create_dir(node.dir.path().join("manifests")).unwrap();
    fs::write(node.dir.path().join("manifests/p.yaml"), manifest("web:1")).unwrap();
    node.create(json!({"containers": [{"name": "app", "image": "web:1"}]})).await;
    node.start_agent();
    node.wait_for_event("Failed", "services have not yet been read at least once").await;
    assert_eq!(node.runtime.running(), ["web"]);

    node.objects.fail_conversion(&services, false);
    node.wait_for_pod("ready", is_ready).await;
    let has_address =
        || node.runtime.config("app").unwrap().envs.iter().any(|one| one.key == "KUBERNETES_SERVICE_HOST");
    assert!(has_address());

    // Once they are known, containers restart even if the Services cannot be listed again.
    node.objects.fail_conversion(&services, true);
    node.objects.refuse_watches(true);
    node.objects.compact();
    node.objects.break_watches();
    tokio::time::sleep(Duration::from_secs(60)).await;
    node.runtime.exit("app", 1);
    node.wait_until("it has restarted", || node.count("start_container app") == 2).await;
    assert!(has_address());
}

#[tokio::test(start_paused = true)]
async fn static_pods_are_restarted_and_replaced_before_the_pods_are_listed() {
    let mut node = Node::start().await;
    node.create(json!({"containers": [{"name": "app", "image": "web:1"}]})).await;
    node.wait_for_pod("ready", is_ready).await;
    node.stop_agent().await;
    node.objects.fail_conversion(&api::GroupVersionResource::new("", "v1", "pods"), true);
    let file = node.dir.path().join("manifests/p.yaml");
    fs::create_dir(node.dir.path().join("manifests")).unwrap();
    fs::write(&file, manifest("web:1")).unwrap();
    node.start_agent();
    let pause = || tokio::time::sleep(Duration::from_secs(30));
    pause().await;

    node.runtime.exit("web", 1);
    pause().await;
    assert_eq!(node.count("start_container web"), 2);
    fs::write(&file, manifest("setup:1")).unwrap();
    pause().await;
    assert_eq!(node.count("start_container web"), 3);
    assert_eq!(node.count("stop_container app"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_returns_while_it_is_removed_as_an_orphan_starts_afterward() {
    let mut node = Node::start().await;
    let own = json!({"metadata": {"name": "n1"}});
    node.client.create::<ApiNode>(&serde_json::from_value(own).unwrap()).await.unwrap();
    let file = node.dir.path().join("manifests/p.yaml");
    let text =
        manifest("web:1").replace("name: web", "name: web, lifecycle: {preStop: {sleep: {seconds: 25}}}");
    fs::create_dir(node.dir.path().join("manifests")).unwrap();
    fs::write(&file, &text).unwrap();
    node.mirror("a ready mirror", is_ready).await;
    node.stop_agent().await;
    fs::remove_file(&file).unwrap();
    node.start_agent();
    tokio::time::sleep(Duration::from_secs(2)).await;
    fs::write(&file, &text).unwrap();
    node.mirror("another ready mirror", is_ready).await;
    assert_eq!((node.count("remove_sandbox"), node.count("run_sandbox")), (1, 2));
}
