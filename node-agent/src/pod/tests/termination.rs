//! Tests of pod deletion, deadlines and finished pods.

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::{Event, Pod};
use serde_json::json;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::{Node, is_ready, phase};
use crate::{
    cri::{Error, Kind},
    limits,
    pod::{plan::Stop, supervisor::StopRequest, worker::Handle},
};

#[tokio::test(start_paused = true)]
async fn a_deleted_pod_gets_its_grace_period_and_is_cleaned_up() {
    let node = Node::start().await;
    let spec = json!({
        "terminationGracePeriodSeconds": 7,
        "containers": [{"name": "web", "image": "web:1",
            "volumeMounts": [{"name": "scratch", "mountPath": "/v"}],
            "lifecycle": {"preStop": {"exec": {"command": ["drain"]}}}}],
        "volumes": [{"name": "scratch", "emptyDir": {"medium": "Memory"}}],
    });
    node.create(spec).await;
    let pod = node.wait_for_pod("ready", is_ready).await;
    let pod_dir = node.dir.path().join("pods").join(pod.metadata.uid.as_deref().unwrap());
    assert!(pod_dir.exists());
    node.client.namespaced::<Pod>("default").delete("p").await.unwrap();
    node.wait_for_no_pod().await;
    node.wait_until("the runtime is empty", || node.runtime.counts() == (0, 0)).await;
    node.wait_until("the directory is gone", || !pod_dir.exists()).await;
    let calls = node.runtime.calls();
    let at = |call: &str| {
        calls.iter().position(|c| c.starts_with(call)).unwrap_or_else(|| panic!("{call}: {calls:?}"))
    };
    assert!(at("exec_sync web drain") < at("stop_container web"));
    assert!(at("stop_container web") < at("stop_sandbox"));
    assert!(at("stop_sandbox") < at("remove_sandbox"));
    assert!(calls.iter().any(|c| c == "stop_container web 7" || c == "stop_container web 30"), "{calls:?}");
    node.wait_for_event("Killing", "Stopping container web").await;
}

#[tokio::test(start_paused = true)]
async fn a_removed_pod_keeps_its_grace_period_unless_it_was_force_deleted() {
    for (is_forced, stop) in [(true, "stop_container web 2"), (false, "stop_container web 300")] {
        let node = Node::start().await;
        let web = json!({"name": "web", "image": "web:1"});
        node.create(json!({"terminationGracePeriodSeconds": 300, "containers": [web]})).await;
        // The fake API announces a removal only if the pod has a finalizer.
        node.merge(json!({"metadata": {"finalizers": is_forced.then_some(["example.com/a"])}})).await;
        node.wait_for_pod("ready", is_ready).await;
        let deletion = client::DeleteParams::default().grace_period(0);
        node.client.namespaced::<Pod>("default").delete_with("p", &deletion).await.unwrap();
        if is_forced {
            node.merge(json!({"metadata": {"finalizers": null}})).await;
        }
        node.wait_until("it is removed", || node.runtime.counts() == (0, 0)).await;
        assert_eq!(node.count(stop), 1, "{:?}", node.runtime.calls());
    }
}

#[tokio::test(start_paused = true)]
async fn sidecars_run_their_hooks_at_once_and_share_the_grace_period() {
    let node = Node::start().await;
    let sidecar = |name: &str| {
        json!({"name": name, "image": "side:1", "restartPolicy": "Always",
            "lifecycle": {"preStop": {"exec": {"command": ["drain"]}}}})
    };
    node.create(json!({"initContainers": [sidecar("s1"), sidecar("s2")], "containers": [
        {"name": "web", "image": "web:1", "lifecycle": {"preStop": {"sleep": {"seconds": 20}}}}]}))
        .await;
    node.wait_for_pod("ready", is_ready).await;
    node.client.namespaced::<Pod>("default").delete("p").await.unwrap();
    node.wait_until("the hooks have run", || node.count("exec_sync") == 2).await;
    assert_eq!(node.runtime.running().len(), 3);
    node.wait_for_no_pod().await;
    let mut stops = node.runtime.calls();
    stops.retain(|call| call.starts_with("stop_container"));
    assert_eq!(stops, ["stop_container web 10", "stop_container s2 10", "stop_container s1 10"]);
}

#[tokio::test(start_paused = true)]
async fn an_http_hook_can_use_the_whole_grace_period() {
    let (node, silent) = (Node::start().await, std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let get = json!({"host": "127.0.0.1", "port": silent.local_addr().unwrap().port()});
    node.create(json!({"activeDeadlineSeconds": 10, "terminationGracePeriodSeconds": 300, "containers": [
        {"name": "web", "image": "web:1", "lifecycle": {"preStop": {"httpGet": get}}}]}))
        .await;
    node.wait_for_event("FailedPreStopHook", "within the grace period of 300s").await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_runs_again_when_a_restore_undoes_its_deletion() {
    let mut node = Node::start().await;
    node.stop_agent().await;
    let shared = node.start_agent();
    node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
    let mut deleted = node.wait_for_pod("ready", is_ready).await;
    // No API request can undo a deletion, so only a worker of the earlier agent sees it.
    node.stop_agent().await;
    node.objects.fail_writes(u32::MAX, api::Status::bad_request("the cluster is down"));
    deleted.metadata.deletion_timestamp = Some(client::clock::time());
    let (_handle, worker) = Handle::new(shared, deleted.into());
    tokio::select! {
        _ = worker.run(Arc::new(Semaphore::new(1)), CancellationToken::new()) => panic!("the worker exits"),
        () = node.wait_until("the pod has stopped", || node.count("stop_sandbox") > 0) => {}
    }
    assert!(node.runtime.running().is_empty());

    node.objects.fail_writes(0, api::Status::bad_request(""));
    node.start_agent();
    node.wait_until("the pod runs again", || node.runtime.running() == ["web"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_deleted_before_starting_is_failed() {
    let mut node = Node::start().await;
    node.stop_agent().await;
    node.create(json!({"restartPolicy": "Never", "containers": [{"name": "web", "image": "web:1"}]})).await;
    let finalizer = json!({"metadata": {"finalizers": ["batch.kubernetes.io/job-tracking"]}});
    node.merge(finalizer).await;
    node.client.namespaced::<Pod>("default").delete("p").await.unwrap();
    node.start_agent();
    node.wait_for_pod("failed", |pod| phase(pod) == "Failed").await;
    assert_eq!(node.runtime.counts(), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn logs_are_removed_even_if_nothing_else_is_left_of_their_pod() {
    let mut node = Node::start().await;
    let pod = node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
    node.wait_for_pod("ready", is_ready).await;
    node.stop_agent().await;
    let logs = node.dir.path().join("logs/pods");
    let foreign = ["lost+found", "a_b_", "a_b_.", "a_b_.."].map(|name| logs.join(name));
    let leaked = logs.join("default_deleted_uid-0");
    for dir in foreign.iter().chain([&leaked]) {
        std::fs::create_dir_all(dir.join("web")).unwrap();
    }
    node.start_agent();
    node.wait_until("the logs are gone", || !leaked.exists()).await;
    tokio::time::sleep(limits::VOLUME_GC).await;
    assert!(logs.join(format!("default_p_{}", crate::spec::uid(&pod))).exists());
    assert!(foreign.iter().all(|dir| dir.exists()));
}

#[tokio::test(start_paused = true)]
async fn a_deadline_terminates_a_pod() {
    let node = Node::start().await;
    node.create(json!({"activeDeadlineSeconds": 20, "containers": [{"name": "web", "image": "web:1"}]}))
        .await;
    node.wait_for_pod("ready", is_ready).await;
    let pod = node.wait_for_pod("failed", |p| phase(p) == "Failed").await;
    assert_eq!(pod.status.unwrap().reason.as_deref(), Some("DeadlineExceeded"));
    node.wait_until("nothing runs", || node.runtime.running().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn finished_pods_keep_few_workers_and_do_not_keep_new_pods_from_starting() {
    let mut node = Node::start().await;
    node.stop_agent().await;
    let shared = node.start_agent();
    let container = json!({"name": "web", "image": "web:1"});
    let spec = json!({"nodeName": "n1", "containers": [container], "os": {"name": "windows"}});
    for number in 0..2_100 {
        let pod =
            json!({"metadata": {"name": format!("done-{number}"), "namespace": "default"}, "spec": spec});
        node.client.create::<Pod>(&serde_json::from_value(pod).unwrap()).await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(5)).await;
    let pod = node.create(json!({"restartPolicy": "Never", "containers": [container]})).await;
    node.wait_for_pod("ready", is_ready).await;
    node.runtime.exit("web", 0);
    node.wait_for_pod("succeeded", |pod| phase(pod) == "Succeeded").await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    // Each worker holds a reference.
    assert!(Arc::strong_count(&shared) < 2 * limits::FINISHED_WORKERS_MAX);

    // Without its worker, the pod can still be evicted and deleted.
    assert_eq!(node.runtime.counts(), (1, 1));
    let stop = Stop { discards_files: true, ..Stop::new("Evicted", "") };
    let order = StopRequest { uid: crate::spec::uid(&pod).to_owned(), stop };
    node.orders.as_ref().unwrap().send(order).await.unwrap();
    node.wait_until("its container is removed", || node.runtime.counts() == (1, 0)).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(phase(&node.pod().await.unwrap()), "Succeeded");
    let deletion = client::DeleteParams::default().grace_period(0);
    node.client.namespaced::<Pod>("default").delete_with("p", &deletion).await.unwrap();
    node.wait_until("its sandbox is removed", || node.runtime.counts() == (0, 0)).await;
}

#[tokio::test(start_paused = true)]
async fn an_eviction_is_not_lost_while_a_worker_retires() {
    let node = Node::start().await;
    let container = json!({"name": "web", "image": "web:1"});
    let spec = json!({"nodeName": "n1", "containers": [container], "os": {"name": "windows"}});
    for number in 0..limits::FINISHED_WORKERS_MAX {
        let pod =
            json!({"metadata": {"name": format!("done-{number}"), "namespace": "default"}, "spec": spec});
        node.client.create::<Pod>(&serde_json::from_value(pod).unwrap()).await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(60)).await;
    let pod = node.create(json!({"restartPolicy": "Never", "containers": [container]})).await;
    node.wait_for_pod("ready", is_ready).await;
    node.runtime.exit("web", 0);
    node.wait_for_pod("succeeded", |pod| phase(pod) == "Succeeded").await;
    tokio::time::sleep(Duration::from_secs(60)).await;

    // The first request starts a worker that has nothing to do. The second arrives during its only pass.
    assert_eq!(node.runtime.counts(), (1, 1));
    node.runtime.script_slow_sandbox_status(Duration::from_secs(2));
    for discards_files in [false, true] {
        let stop = Stop { discards_files, ..Stop::new("Evicted", "") };
        let order = StopRequest { uid: crate::spec::uid(&pod).to_owned(), stop };
        node.orders.as_ref().unwrap().send(order).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    node.wait_until("its container is removed", || node.runtime.counts() == (1, 0)).await;
}

#[tokio::test(start_paused = true)]
async fn only_unfinished_pods_have_their_references_watched() {
    let mut node = Node::start().await;
    node.stop_agent().await;
    let shared = node.start_agent();
    let container =
        json!({"name": "web", "image": "web:1", "envFrom": [{"secretRef": {"name": "s", "optional": true}}]});
    node.create(json!({"containers": [container], "activeDeadlineSeconds": 100})).await;
    node.wait_for_pod("ready", is_ready).await;
    assert_eq!(shared.references.len(), 1);
    node.wait_for_pod("failed", |pod| phase(pod) == "Failed").await;
    node.wait_until("the watch stops", || shared.references.is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn events_omit_the_command_and_output_of_a_failed_hook() {
    for (field, name) in [("postStart", "PostStartHook"), ("preStop", "PreStopHook")] {
        let node = Node::start().await;
        node.runtime.script_exec("web", 1);
        let hooks = json!({field: {"exec": {"command": ["login", "s3cret"]}}});
        let web = json!({"name": "web", "image": "web:1", "lifecycle": hooks});
        node.create(json!({"activeDeadlineSeconds": 10, "containers": [web]})).await;
        let event = node.wait_for_event(&format!("Failed{name}"), "").await;
        assert_eq!(event.message.unwrap(), format!("{name} failed"));
        tokio::time::sleep(Duration::from_secs(60)).await;
        let events = node.client.all::<Event>().list().await.unwrap();
        assert!(!json!(events).to_string().contains("s3cret"), "{events:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_pre_stop_hook_runs_for_an_orphan_and_after_a_failed_post_start_hook() {
    for is_orphan in [true, false] {
        let mut node = Node::start().await;
        let mut hooks = json!({"preStop": {"exec": {"command": ["drain"]}}});
        if !is_orphan {
            hooks["postStart"] = json!({"exec": {"command": ["fail"]}});
            node.runtime.script_exec("web", 1);
        }
        node.create(json!({"containers": [{"name": "web", "image": "web:1", "lifecycle": hooks}]})).await;
        if is_orphan {
            node.wait_for_pod("ready", is_ready).await;
            node.stop_agent().await;
            let deletion = client::DeleteParams::default().grace_period(0);
            node.client.namespaced::<Pod>("default").delete_with("p", &deletion).await.unwrap();
            node.start_agent();
        }
        node.wait_until("it is stopped", || node.count("stop_container web 30") > 0).await;
        assert!(node.count("exec_sync web drain") > 0, "{is_orphan}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_orphan_keeps_its_cgroup_while_the_runtime_is_down() {
    let mut node = Node::start().await;
    let pod = node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
    node.wait_for_pod("ready", is_ready).await;
    node.stop_agent().await;
    let deletion = client::DeleteParams::default().grace_period(0);
    node.client.namespaced::<Pod>("default").delete_with("p", &deletion).await.unwrap();
    node.runtime.refuse("list_sandboxes", u32::MAX, Error::new(Kind::Failed, "down"));
    node.start_agent();
    tokio::time::sleep(limits::VOLUME_GC * 2).await;
    assert!(node.kernel.cgroups.lock().contains_key(&crate::resources::cgroup_parent("", &pod)));
}

#[tokio::test(start_paused = true)]
async fn a_container_that_cannot_be_stopped_is_killed_with_its_sandbox() {
    let node = Node::start().await;
    node.runtime.refuse("stop_container", u32::MAX, Error::new(Kind::Failed, "stuck"));
    node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
    node.wait_for_pod("ready", is_ready).await;
    node.client.namespaced::<Pod>("default").delete("p").await.unwrap();
    node.wait_for_event("FailedKillPod", "stuck").await;
    node.wait_for_no_pod().await;
}

#[tokio::test(start_paused = true)]
async fn a_deletion_does_not_repeat_the_stop_that_follows_a_failed_hook() {
    let node = Node::start().await;
    node.runtime.script_exec("web", 1);
    let hooks = json!({"postStart": {"exec": {"command": ["false"]}}, "preStop": {"sleep": {"seconds": 20}}});
    node.create(json!({"containers": [{"name": "web", "image": "web:1", "lifecycle": hooks}]})).await;
    node.wait_until("the hook has failed", || node.count("exec_sync") > 0).await;
    node.client.namespaced::<Pod>("default").delete("p").await.unwrap();
    node.wait_for_no_pod().await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    let events = node.client.namespaced::<Event>("default").list().await.unwrap();
    let stops = events.iter().filter(|event| event.reason.as_deref() == Some("Killing"));
    let messages: Vec<_> = stops.map(|event| event.message.as_deref()).collect();
    assert_eq!(messages, [Some("FailedPostStartHook")]);
}
