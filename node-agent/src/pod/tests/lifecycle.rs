use std::time::Duration;

use k8s_openapi::api::{
    core::v1::{ConfigMap, PersistentVolume, PersistentVolumeClaim},
    node::v1::RuntimeClass,
};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::{Node, is_ready, phase, restarts, row, waiting};
use crate::{
    cri::{Error, Kind},
    limits,
    pod::{
        tests::Pod,
        worker::{Handle, Input},
    },
};

#[tokio::test(start_paused = true)]
async fn a_pod_starts_and_becomes_ready() {
    let node = Node::start().await;
    node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
    let pod = node.wait_for_pod("ready", is_ready).await;
    assert_eq!(phase(&pod), "Running");
    let status = pod.status.clone().unwrap();
    assert!(status.pod_ip.unwrap().starts_with("10.0.0."));
    assert_eq!(status.host_ip.as_deref(), Some("192.0.2.1"));
    assert_eq!(status.qos_class.as_deref(), Some("BestEffort"));
    let web = row(&pod, "web").unwrap();
    assert!(web.container_id.as_deref().unwrap().starts_with("fake://container-"));
    assert_eq!((web.restart_count, web.started, web.ready), (0, Some(true), true));
    assert_eq!(json!(web.last_state), json!({}));
    for (reason, text) in [
        ("Pulling", "Pulling image \"web:1\""),
        ("Pulled", "Successfully pulled image \"web:1\" in "),
        ("Created", "Container created"),
        ("Started", "Container started"),
    ] {
        let event = node.wait_for_event(reason, text).await;
        assert_eq!(event.involved_object.field_path.as_deref(), Some("spec.containers{web}"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_start_is_measured_once_and_not_again_by_the_next_agent() {
    let mut node = Node::start().await;
    let volumes = json!([{"name": "scratch", "emptyDir": {}}]);
    node.create(json!({"containers": [{"name": "web", "image": "web:1"}], "volumes": volumes})).await;
    node.wait_for_pod("ready", is_ready).await;
    node.stop_agent().await;
    node.start_agent();
    tokio::time::sleep(limits::RELIST_SLOW * 3).await;
    let mut page = prometheus_text::Page::new(prometheus_text::Format::Plain);
    node.measurements.write(&mut page);
    let text = page.end();
    for series in [
        "kubelet_pod_start_duration_seconds_count 1\n",
        r#"kubelet_pod_worker_duration_seconds_count{operation_type="create"} 2"#,
        r#"kubelet_cgroup_manager_duration_seconds_count{operation_type="update"}"#,
        "kubelet_pleg_relist_duration_seconds_count ",
        "kubelet_pleg_relist_interval_seconds_count ",
        r#"storage_operation_errors_total{operation_name="volume_mount",volume_plugin="kubernetes.io/empty-dir"} 0"#,
    ] {
        assert!(text.contains(series), "{series}\n{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn policies_are_enforced_before_anything_runs() {
    let node = Node::start().await;
    node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
    let pod = node.wait_for_pod("ready", is_ready).await;
    let address = pod.status.unwrap().pod_ip.unwrap();
    assert_eq!(*node.isolated.lock(), [("p".to_owned(), vec![address], vec![])]);
}

#[tokio::test(start_paused = true)]
async fn nothing_runs_until_policies_are_enforced() {
    let node = Node::start().await;
    node.create(json!({"hostname": "late", "containers": [{"name": "web", "image": "web:1"}]})).await;
    node.wait_for_pod("ready", is_ready).await;
    node.wait_for_event("NetworkNotReady", "Waiting for the pod's network policies").await;
    let running: Vec<usize> = node.isolated.lock().iter().map(|(_, _, running)| running.len()).collect();
    assert_eq!(running, [0, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_crashing_container_restarts_with_backoff() {
    let node = Node::start().await;
    node.runtime.script_exit("web", &[1, 1, 1]);
    let begun = tokio::time::Instant::now();
    node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
    let pod = node.wait_for_pod("backing off", |p| waiting(p, "web") == "CrashLoopBackOff").await;
    assert_eq!(phase(&pod), "Running");
    let last = row(&pod, "web").unwrap().last_state.clone().unwrap().terminated.unwrap();
    assert_eq!((last.exit_code, last.reason.as_deref()), (1, Some("Error")));
    let message = row(&pod, "web").unwrap().state.clone().unwrap().waiting.unwrap().message.unwrap();
    assert!(message.starts_with("back-off 10s restarting failed container=web pod=p_default("), "{message}");
    node.wait_for_event("BackOff", "Back-off restarting failed container web in pod p_default(").await;
    let pod = node.wait_for_pod("stays up", |p| is_ready(p) && restarts(p, "web") == 3).await;
    // The restarts happen immediately, after 10 s, and after 20 s.
    let waited = begun.elapsed().as_secs();
    assert!((30..40).contains(&waited), "{waited}");
    assert_eq!(row(&pod, "web").unwrap().last_state.clone().unwrap().terminated.unwrap().exit_code, 1);
    node.wait_until("old containers are collected", || node.runtime.counts() == (1, 2)).await;
}

#[tokio::test(start_paused = true)]
async fn init_containers_run_in_turn_and_sidecars_stay() {
    let node = Node::start().await;
    let spec = json!({
        "initContainers": [
            {"name": "first", "image": "setup:1"},
            {"name": "side", "image": "side:1", "restartPolicy": "Always"},
            {"name": "second", "image": "setup:1"},
        ],
        "containers": [{"name": "web", "image": "web:1"}],
    });
    node.create(spec).await;
    let pod =
        node.wait_for_pod("first runs", |p| row(p, "first").is_some_and(|s| s.container_id.is_some())).await;
    assert_eq!(phase(&pod), "Pending");
    assert_eq!(waiting(&pod, "web"), "PodInitializing");
    let initialized = |p: &Pod| {
        let conditions = p.status.as_ref().and_then(|s| s.conditions.clone()).unwrap_or_default();
        conditions.iter().any(|c| c.type_ == "Initialized" && c.status == "True")
    };
    assert!(!initialized(&pod));
    assert_eq!(node.runtime.running(), ["first"]);
    node.runtime.exit("first", 0);
    node.wait_until("second runs", || node.runtime.running() == ["side", "second"]).await;
    node.runtime.exit("second", 0);
    let pod = node.wait_for_pod("ready", is_ready).await;
    assert!(initialized(&pod));
    assert_eq!(node.runtime.running(), ["side", "web"]);
    assert!(row(&pod, "first").unwrap().ready);
}

#[tokio::test(start_paused = true)]
async fn an_image_can_be_a_volume() {
    let node = Node::start().await;
    let mount = json!({"name": "files", "mountPath": "/files", "subPath": "etc"});
    let spec = json!({
        "volumes": [
            {"name": "files", "image": {"reference": "side:1", "pullPolicy": "Always"}},
            {"name": "unused", "image": {"reference": "none:1"}},
        ],
        "containers": [{"name": "web", "image": "web:1", "volumeMounts": [mount]}],
    });
    node.create(spec).await;
    let pod = node.wait_for_pod("ready", is_ready).await;
    let config = node.runtime.config("web").unwrap();
    let mount = config.mounts.iter().find(|m| m.container_path == "/files").unwrap();
    assert_eq!(mount.image.as_ref().unwrap().user_specified_image, "side:1");
    assert_eq!((mount.image_sub_path.as_str(), mount.host_path.as_str(), mount.readonly), ("etc", "", true));
    let mounts = row(&pod, "web").unwrap().volume_mounts.clone().unwrap();
    assert_eq!((mounts[0].name.as_str(), mounts[0].mount_path.as_str()), ("files", "/files"));
}

#[tokio::test(start_paused = true)]
async fn a_user_namespace_applies_to_the_whole_pod() {
    let node = Node::start().await;
    node.create(json!({"hostUsers": false, "runtimeClassName": "safe", "containers": [{
        "name": "web", "image": "web:1", "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    }], "volumes": [{"name": "data", "emptyDir": {}}]}))
        .await;
    node.wait_for_event("FailedCreatePodSandBox", "failed to lookup RuntimeClass safe").await;
    let class = json!({"metadata": {"name": "safe"}, "handler": ""});
    node.client.create::<RuntimeClass>(&serde_json::from_value(class).unwrap()).await.unwrap();
    node.wait_for_pod("ready", is_ready).await;
    let sandbox = node.runtime.sandbox_config().unwrap().linux.unwrap().security_context.unwrap();
    let users = sandbox.namespace_options.unwrap().userns_options.unwrap();
    assert_eq!((users.uids[0].host_id, &users.uids), (65_536, &users.gids));
    let container = node.runtime.config("web").unwrap();
    let context = container.linux.unwrap().security_context.unwrap();
    assert_eq!(context.namespace_options.unwrap().userns_options.as_ref(), Some(&users));
    let targets: Vec<&str> = container.mounts.iter().map(|mount| mount.container_path.as_str()).collect();
    assert_eq!(targets, ["/data", "/etc/hosts", "/dev/termination-log"]);
    assert!(container.mounts.iter().all(|mount| mount.uid_mappings == users.uids));
}

#[tokio::test(start_paused = true)]
async fn a_failed_init_container_fails_a_pod_that_never_restarts() {
    let node = Node::start().await;
    node.runtime.script_exit("setup", &[3]);
    let spec = json!({
        "restartPolicy": "Never",
        "initContainers": [{"name": "setup", "image": "setup:1"}],
        "containers": [{"name": "web", "image": "web:1"}],
    });
    node.create(spec).await;
    let pod = node.wait_for_pod("failed", |p| phase(p) == "Failed").await;
    assert_eq!(row(&pod, "setup").unwrap().state.clone().unwrap().terminated.unwrap().exit_code, 3);
    node.wait_until("its sandbox stops", || node.count("stop_sandbox") > 0).await;
    assert_eq!(node.count("create_container web"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_job_succeeds_once() {
    let node = Node::start().await;
    node.runtime.script_exit("web", &[1, 0]);
    node.create(json!({"restartPolicy": "OnFailure", "containers": [{"name": "web", "image": "web:1"}]}))
        .await;
    let pod = node.wait_for_pod("succeeded", |p| phase(p) == "Succeeded").await;
    assert_eq!(restarts(&pod, "web"), 1);
    let end = row(&pod, "web").unwrap().state.clone().unwrap().terminated.unwrap();
    assert_eq!(end.reason.as_deref(), Some("Completed"));
    assert_eq!(node.count("start_container"), 2);
}

#[tokio::test(start_paused = true)]
async fn a_deleted_pod_gets_its_grace_period_and_is_cleaned_up() {
    let node = Node::start().await;
    let spec = json!({
        "terminationGracePeriodSeconds": 7,
        "containers": [{"name": "web", "image": "web:1",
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
async fn a_worker_makes_way_for_another_when_the_deletion_of_its_pod_is_undone() {
    let mut node = Node::start().await;
    node.stop_agent().await;
    let shared = node.start_agent();
    node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
    let pod = node.wait_for_pod("ready", is_ready).await;
    // No API request can undo a deletion, so the test takes the supervisor's place.
    node.stop_agent().await;
    node.objects.fail_writes(u32::MAX, api::Status::bad_request("the cluster is down"));
    let mut deleted = pod.clone();
    deleted.metadata.deletion_timestamp = Some(client::clock::time());
    let (handle, worker) = Handle::new(shared, deleted.into());
    let restore = async {
        node.wait_until("the pod has stopped", || node.runtime.running().is_empty()).await;
        handle.send_input(Input::Desired(pod.into()));
    };
    let work = tokio::time::timeout(Duration::from_secs(600), worker.run(CancellationToken::new()));
    tokio::join!(work, restore).0.expect("the worker exits");
    assert_eq!(node.runtime.counts(), (0, 0));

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
async fn a_restarted_agent_adopts_running_pods() {
    let mut node = Node::start().await;
    node.runtime.script_exit("web", &[1]);
    let spec = json!({"containers": [{"name": "web", "image": "web:1",
        "readinessProbe": {"exec": {"command": ["true"]}, "periodSeconds": 5}}]});
    node.create(spec).await;
    let before = node.wait_for_pod("ready", |p| is_ready(p) && restarts(p, "web") == 1).await;
    node.stop_agent().await;
    let calls = node.runtime.calls().len();
    node.start_agent();
    node.wait_until("it is probed again", || node.runtime.calls().len() > calls + 2).await;
    let after = node.pod().await.unwrap();
    assert_eq!(before.status, after.status, "adoption shows in nothing");
    let later = &node.runtime.calls()[calls..];
    assert!(later.iter().all(|c| c.starts_with("exec_sync")), "{later:?}");
    // A pod deleted while the agent is down keeps running until the agent returns.
    node.stop_agent().await;
    let deletion = client::DeleteParams::default().grace_period(0);
    node.client.namespaced::<Pod>("default").delete_with("p", &deletion).await.unwrap();
    assert_eq!(node.runtime.running(), ["web"]);
    node.start_agent();
    node.wait_until("the orphan is gone", || node.runtime.counts() == (0, 0)).await;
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
async fn probes_gate_readiness_and_restart_hung_containers() {
    let node = Node::start().await;
    node.runtime.script_exec("web", 1);
    let exec = |more: serde_json::Value| {
        let mut probe = json!({"exec": {"command": ["check"]}, "periodSeconds": 1, "failureThreshold": 2});
        probe.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        probe
    };
    let spec = json!({"containers": [{"name": "web", "image": "web:1",
        "readinessProbe": exec(json!({"periodSeconds": 5})),
        "livenessProbe": exec(json!({"initialDelaySeconds": 30, "terminationGracePeriodSeconds": 3})),
    }]});
    node.create(spec).await;
    let pod = node.wait_for_pod("runs", |p| phase(p) == "Running").await;
    assert!(!is_ready(&pod));
    node.wait_for_event("Unhealthy", "Readiness probe failed: ").await;
    node.runtime.script_exec("web", 0);
    node.wait_for_pod("ready", is_ready).await;
    node.runtime.script_exec("web", 1);
    node.wait_for_event("Unhealthy", "Liveness probe failed: ").await;
    node.wait_for_event("Killing", "Container web failed liveness probe, will be restarted").await;
    node.wait_until("it is killed", || node.runtime.calls().contains(&"stop_container web 3".to_owned()))
        .await;
    node.runtime.script_exec("web", 0);
    node.wait_for_pod("ready again", |p| is_ready(p) && restarts(p, "web") >= 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_probe_that_cannot_run_changes_nothing() {
    let node = Node::start().await;
    let exec = json!({"exec": {"command": ["check"]}, "periodSeconds": 1});
    node.create(json!({"containers": [
        {"name": "web", "image": "web:1", "livenessProbe": exec, "readinessProbe": exec},
        {"name": "side", "image": "side:1", "livenessProbe": {"httpGet": {"port": "undeclared"}}},
    ]}))
    .await;
    node.wait_for_pod("ready", is_ready).await;
    node.runtime.refuse("exec_sync", u32::MAX, Error::new(Kind::Failed, "executable file not found"));
    node.wait_for_event("Unhealthy", "Liveness probe errored").await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(node.count("stop_container"), 0);
    assert!(is_ready(&node.pod().await.unwrap()));
}

#[tokio::test(start_paused = true)]
async fn a_frozen_pod_is_not_restarted_by_its_liveness_probe() {
    let node = Node::start().await;
    node.create(json!({"containers": [{"name": "web", "image": "web:1",
        "livenessProbe": {"exec": {"command": ["check"]}, "periodSeconds": 1, "failureThreshold": 1}}]}))
        .await;
    let pod = node.wait_for_pod("ready", is_ready).await;
    let is_killed = || node.runtime.calls().iter().any(|call| call.starts_with("stop_container"));
    let pause = node.probe_pauses.pause(crate::spec::uid(&pod));
    node.runtime.script_exec("web", 1);
    tokio::time::sleep(crate::limits::FREEZE_TIMEOUT).await;
    assert!(!is_killed());
    drop(pause);
    node.wait_until("it is killed", is_killed).await;
}

#[tokio::test(start_paused = true)]
async fn readiness_is_probed_as_soon_as_the_startup_probe_succeeds() {
    let node = Node::start().await;
    let started = tokio::time::Instant::now();
    node.create(json!({"containers": [{"name": "web", "image": "web:1",
        "startupProbe": {"exec": {"command": ["check"]}, "initialDelaySeconds": 5},
        "readinessProbe": {"exec": {"command": ["check"]}, "periodSeconds": 600},
    }]}))
    .await;
    node.wait_for_pod("ready", is_ready).await;
    assert!((5..10).contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_volume_is_set_up_only_once_a_container_mounts_it() {
    let node = Node::start().await;
    let host = node.dir.path().join("host");
    let volumes = json!([
        {"name": "secret", "secret": {"secretName": "missing"}},
        {"name": "claim", "persistentVolumeClaim": {"claimName": "missing"}},
        {"name": "host", "hostPath": {"path": host, "type": "DirectoryOrCreate"}},
    ]);
    node.create(json!({"containers": [{"name": "web", "image": "web:1"}], "volumes": volumes})).await;
    node.wait_for_pod("ready", is_ready).await;
    assert!(!host.exists());

    let mounts = json!([{"name": "host", "mountPath": "/host"}]);
    let debug = json!({"name": "debug", "image": "web:2", "volumeMounts": mounts});
    node.merge(json!({"spec": {"ephemeralContainers": [debug]}})).await;
    node.wait_until("the debugger starts", || node.count("start_container debug") == 1).await;
    assert!(host.exists());
}

#[tokio::test(start_paused = true)]
async fn a_changed_config_map_shows_in_its_files() {
    let node = Node::start().await;
    let map = |text: &str| -> ConfigMap {
        serde_json::from_value(json!({"metadata": {"name": "settings", "namespace": "default"},
            "data": {"colour": text}}))
        .unwrap()
    };
    let spec = json!({
        "containers": [{"name": "web", "image": "web:1",
            "volumeMounts": [{"name": "settings", "mountPath": "/etc/settings"}]}],
        "volumes": [{"name": "settings", "configMap": {"name": "settings"}}],
    });
    node.create(spec).await;
    node.wait_for_event(
        "FailedMount",
        "MountVolume.SetUp failed for volume \"settings\" : configmap \"settings\" not found",
    )
    .await;
    node.client.create(&map("blue")).await.unwrap();
    node.wait_for_pod("ready", is_ready).await;
    let config = node.runtime.config("web").unwrap();
    let mount = config.mounts.iter().find(|m| m.container_path == "/etc/settings").unwrap();
    assert!(mount.readonly);
    let file = std::path::Path::new(&mount.host_path).join("colour");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "blue");
    node.client
        .namespaced::<ConfigMap>("default")
        .merge("settings", &json!({"data": {"colour": "red"}}))
        .await
        .unwrap();
    node.wait_until("red", || std::fs::read_to_string(&file).is_ok_and(|text| text == "red")).await;
}

#[tokio::test(start_paused = true)]
async fn data_of_a_claim_outlives_its_pod() {
    let mut node = Node::start().await;
    // The metadata file of a local volume records the cluster and machine that own it.
    let system = serde_json::from_value(json!({"metadata": {"name": "kube-system"}})).unwrap();
    node.client.create::<k8s_openapi::api::core::v1::Namespace>(&system).await.unwrap();
    let machine = serde_json::from_value(json!({"metadata": {"name": "n1"}})).unwrap();
    node.client.create::<k8s_openapi::api::core::v1::Node>(&machine).await.unwrap();
    let data = node.dir.path().join("volumes/pvc-1");
    let spec = json!({
        "containers": [{"name": "web", "image": "web:1",
            "volumeMounts": [{"name": "data", "mountPath": "/data"}, {"name": "data", "mountPath": "/sub", "subPath": "a"}]}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "db"}}],
    });
    node.create(spec).await;
    node.wait_for_event("FailedMount", "error processing PVC default/db: failed to fetch PVC").await;
    let claim = json!({"metadata": {"name": "db", "namespace": "default", "uid": "c"}, "spec": {"volumeName": "pvc-1"}});
    let claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
    let claim = node.client.create(&claim).await.unwrap();
    node.wait_for_event("FailedMount", "error processing PVC default/db: PVC is not bound").await;
    let volume = json!({"metadata": {"name": "pvc-1"}, "spec": {
        "local": {"path": data}, "claimRef": {"name": "db", "namespace": "default", "uid": claim.metadata.uid}}});
    node.client.create::<PersistentVolume>(&serde_json::from_value(volume).unwrap()).await.unwrap();
    let bound = json!({"status": {"phase": "Bound"}});
    node.client.namespaced::<PersistentVolumeClaim>("default").merge_status("db", &bound).await.unwrap();
    node.wait_for_pod("ready", is_ready).await;
    let mounts = node.runtime.config("web").unwrap().mounts;
    let host = |path: &str| mounts.iter().find(|m| m.container_path == path).unwrap().host_path.clone();
    assert_eq!(host("/data"), data.to_string_lossy());
    assert!(host("/sub").contains("/subpaths/web/"), "{}", host("/sub"));
    std::fs::write(data.join("row"), "1").unwrap();

    // A restarted agent finds the data without the PersistentVolume object.
    node.stop_agent().await;
    node.client.all::<PersistentVolume>().delete("pvc-1").await.unwrap();
    node.start_agent();
    node.runtime.exit("web", 1);
    node.wait_for_pod("restarted", |p| is_ready(p) && restarts(p, "web") == 1).await;
    node.client.namespaced::<Pod>("default").delete("p").await.unwrap();
    node.wait_for_no_pod().await;
    node.wait_until("the pod's directory is gone", || {
        std::fs::read_dir(node.dir.path().join("pods")).is_ok_and(|mut left| left.next().is_none())
    })
    .await;
    assert_eq!(std::fs::read_to_string(data.join("row")).unwrap(), "1");
}

#[tokio::test(start_paused = true)]
async fn a_missing_image_is_retried() {
    let node = Node::start().await;
    node.create(json!({"containers": [{"name": "web", "image": "nowhere:1"}]})).await;
    let pod = node.wait_for_pod("pull failed", |p| waiting(p, "web") == "ErrImagePull").await;
    assert_eq!(phase(&pod), "Pending");
    node.wait_for_pod("backing off", |p| waiting(p, "web") == "ImagePullBackOff").await;
    node.wait_for_event("Failed", "Failed to pull image \"nowhere:1\": ").await;
    node.wait_for_event("Failed", "Error: ErrImagePull").await;
    node.wait_for_event("BackOff", "Back-off pulling image \"nowhere:1\"").await;
    node.wait_until("tried again", || node.count("pull_image") >= 3).await;
}

#[tokio::test(start_paused = true)]
async fn bad_configuration_waits_with_a_reason() {
    let node = Node::start().await;
    let env = json!([{"name": "X", "valueFrom": {"configMapKeyRef": {"name": "none", "key": "k"}}}]);
    let spec = json!({"containers": [
        {"name": "web", "image": "web:1", "env": env},
        {"name": "bad", "image": "Bad Name"},
        {"name": "never", "image": "web:2", "imagePullPolicy": "Never"},
    ]});
    node.create(spec).await;
    node.wait_for_pod("all wait", |p| {
        waiting(p, "web") == "CreateContainerConfigError"
            && waiting(p, "bad") == "InvalidImageName"
            && waiting(p, "never") == "ErrImageNeverPull"
    })
    .await;
    node.wait_for_event("Failed", "Error: configmap \"none\" not found").await;
    node.wait_for_event("Failed", "Error: InvalidImageName").await;
}

#[tokio::test(start_paused = true)]
async fn failed_sandbox_creation_is_retried() {
    let node = Node::start().await;
    node.runtime.refuse("run_sandbox", 2, Error::new(Kind::Failed, "no network"));
    node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
    node.wait_for_event("FailedCreatePodSandBox", "Failed to create pod sandbox: no network").await;
    node.wait_for_pod("ready", is_ready).await;
    assert_eq!(node.count("run_sandbox"), 3);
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
async fn a_new_image_restarts_its_container() {
    let node = Node::start().await;
    node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
    node.wait_for_pod("ready", is_ready).await;
    node.merge(json!({"spec": {"containers": [{"name": "web", "image": "web:2"}]}})).await;
    node.wait_for_event("Killing", "Container web definition changed, will be restarted").await;
    node.wait_for_pod("restarted", |p| is_ready(p) && restarts(p, "web") == 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_stays_ready_for_a_moment_while_its_image_is_replaced() {
    let node = Node::start().await;
    node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
    node.wait_for_pod("ready", is_ready).await;
    let patch = json!({"spec": {"containers": [{"name": "web", "image": "nowhere:1"}]}});
    let started = tokio::time::Instant::now();
    node.merge(patch).await;
    node.wait_for_pod("not ready", |p| !is_ready(p)).await;
    let took = started.elapsed();
    assert!(took >= limits::REPLACEMENT_UNREPORTED && took < 2 * limits::REPLACEMENT_UNREPORTED, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_dead_sandbox_is_replaced() {
    let node = Node::start().await;
    node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
    node.wait_for_pod("ready", is_ready).await;
    crate::cri::Runtime::stop_sandbox(&*node.runtime, "sandbox-0001").await.unwrap();
    node.wait_for_pod("restarted", |p| is_ready(p) && restarts(p, "web") == 1).await;
    assert_eq!(node.count("run_sandbox"), 2);
}

#[tokio::test(start_paused = true)]
async fn an_ephemeral_container_sees_its_targets_processes_and_never_restarts() {
    let node = Node::start().await;
    let debug =
        json!({"name": "debug", "image": "web:2", "targetContainerName": "web", "stdin": true, "tty": true});
    let spec = json!({"containers": [{"name": "web", "image": "web:1"}], "ephemeralContainers": [debug]});
    node.create(spec).await;
    let of = |pod: &Pod| pod.status.clone().and_then(|s| s.ephemeral_container_statuses?.into_iter().next());
    let runs = |pod: &Pod| of(pod).and_then(|s| s.state?.running).is_some();
    let pod = node.wait_for_pod("debugger runs", runs).await;
    let config = node.runtime.config("debug").unwrap();
    assert!(config.stdin && config.tty);
    let options = config.linux.unwrap().security_context.unwrap().namespace_options.unwrap();
    assert_eq!(options.pid, crate::cri::v1::NamespaceMode::Target as i32);
    let web = row(&pod, "web").unwrap().container_id.clone().unwrap();
    assert_eq!(format!("fake://{}", options.target_id), web);
    node.wait_for_event_about("spec.ephemeralContainers{debug}", "Started", "Container started").await;

    node.runtime.exit("debug", 3);
    let ended = |pod: &Pod| of(pod).and_then(|s| s.state?.terminated).is_some_and(|t| t.exit_code == 3);
    let pod = node.wait_for_pod("debugger ended", ended).await;
    assert!(is_ready(&pod));
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert_eq!(node.count("start_container debug"), 1);
}

fn sized(cpu: &str, memory: &str, policy: &str) -> serde_json::Value {
    json!({"restartPolicy": "OnFailure", "nodeName": "n1", "containers": [{"name": "web", "image": "web:1",
        "resources": {"limits": {"cpu": cpu, "memory": memory}, "requests": {"cpu": cpu, "memory": memory}},
        "resizePolicy": [{"resourceName": "memory", "restartPolicy": policy}]}]})
}

/// Returns the container's CPU limit and the reason of a pod condition.
fn size(pod: &Pod, condition: &str) -> (String, Option<String>) {
    let cpu = row(pod, "web").and_then(|s| s.resources.clone()?.limits?.remove("cpu")).map(|q| q.0);
    let conditions = pod.status.clone().and_then(|s| s.conditions).unwrap_or_default();
    let found = conditions.into_iter().find(|c| c.type_ == condition && c.status == "True");
    (cpu.unwrap_or_default(), found.map(|c| c.reason.unwrap_or_default()))
}

#[tokio::test(start_paused = true)]
async fn a_running_container_is_resized_if_the_node_has_capacity() {
    let node = Node::start().await;
    node.create(sized("500m", "100Mi", "NotRequired")).await;
    let pod = node.wait_for_pod("ready", is_ready).await;
    assert_eq!(size(&pod, "PodResizeInProgress"), ("500m".into(), None));
    assert_eq!(row(&pod, "web").unwrap().allocated_resources.as_ref().unwrap()["memory"].0, "100Mi");

    let wants = async |cpu: &str| {
        node.merge(json!({"spec": sized(cpu, "200Mi", "NotRequired")})).await;
    };
    wants("1").await;
    node.wait_for_pod("has more", |p| size(p, "PodResizeInProgress") == ("1".into(), None)).await;
    assert_eq!(node.runtime.calls().last().unwrap(), "update_sandbox 100000 209715200");
    assert!(node.runtime.calls().contains(&"update_container web 100000 209715200".to_owned()));
    node.wait_for_event("ResizeCompleted", "Pod resize completed: {").await;

    wants("3").await;
    let infeasible = ("1".to_owned(), Some("Infeasible".to_owned()));
    node.wait_for_pod("cannot have it", |p| size(p, "PodResizePending") == infeasible).await;
    wants("1500m").await;
    let pod = node.wait_for_pod("has what there is", |p| size(p, "PodResizePending").0 == "1500m").await;
    assert_eq!(size(&pod, "PodResizePending").1, None);
    assert_eq!((restarts(&pod, "web"), node.count("update_container")), (0, 2));
}

#[tokio::test(start_paused = true)]
async fn a_resize_restarts_a_container_if_its_policy_requires() {
    let mut node = Node::start().await;
    node.create(sized("500m", "100Mi", "RestartContainer")).await;
    node.wait_for_pod("ready", is_ready).await;
    node.merge(json!({"spec": sized("500m", "200Mi", "RestartContainer")})).await;
    node.wait_for_event("Killing", "Container web resize requires restart").await;
    let pod = node.wait_for_pod("starts again", |p| is_ready(p) && restarts(p, "web") == 1).await;
    assert_eq!(row(&pod, "web").unwrap().resources.clone().unwrap().limits.unwrap()["memory"].0, "200Mi");
    assert_eq!(node.count("update_container"), 0);

    // A restarted agent recovers the container's applied resources.
    node.stop_agent().await;
    node.start_agent();
    tokio::time::sleep(Duration::from_secs(300)).await;
    assert_eq!((node.count("start_container"), node.count("update_container")), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_the_node_cannot_take_fails_with_the_reason() {
    let container = json!({"name": "web", "image": "web:1", "resources": {"requests": {"cpu": "5"}}});
    for (spec, reason, message) in [
        (
            json!({"containers": [{"name": "web", "image": "web:1"}],
                "securityContext": {"sysctls": [{"name": "vm.swappiness", "value": "1"}]}}),
            "SysctlForbidden",
            "Pod was rejected: forbidden sysctl: \"vm.swappiness\" not allowlisted",
        ),
        (
            json!({"containers": [container]}),
            "OutOfcpu",
            "Pod was rejected: Node didn't have enough capacity: cpu, requested: 5000, capacity: 2000",
        ),
    ] {
        let node = Node::start().await;
        node.create(spec).await;
        let pod = node.wait_for_pod("refused", |p| phase(p) == "Failed").await;
        let status = pod.status.unwrap();
        assert_eq!((status.reason.as_deref(), status.message.as_deref()), (Some(reason), Some(message)));
        assert_eq!(status.container_statuses, None, "else clients say that it is being created");
        assert_eq!(node.count("run_sandbox"), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn finished_pods_do_not_keep_new_pods_from_starting() {
    let node = Node::start().await;
    let container = json!({"name": "web", "image": "web:1"});
    let spec = json!({"nodeName": "n1", "containers": [container], "os": {"name": "windows"}});
    for number in 0..2_100 {
        let pod =
            json!({"metadata": {"name": format!("done-{number}"), "namespace": "default"}, "spec": spec});
        node.client.create::<Pod>(&serde_json::from_value(pod).unwrap()).await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(5)).await;
    node.create(json!({"containers": [container]})).await;
    node.wait_for_pod("ready", is_ready).await;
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
