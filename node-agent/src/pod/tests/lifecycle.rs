//! Tests of how pods start, restart and complete.

use std::time::Duration;

use k8s_openapi::api::{core::v1::Pod, node::v1::RuntimeClass};
use serde_json::json;

use super::{Node, is_ready, phase, restarts, row, waiting};
use crate::{
    cri::{Error, Kind},
    limits,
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
    let web =
        json!({"name": "web", "image": "web:1", "volumeMounts": [{"name": "scratch", "mountPath": "/v"}]});
    node.create(json!({"containers": [web], "volumes": volumes})).await;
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
async fn a_sandbox_is_created_while_its_runtime_class_cannot_be_read() {
    let node = Node::start().await;
    for name in ["safe", "other"] {
        let class = json!({"metadata": {"name": name}, "handler": ""});
        node.client.create::<RuntimeClass>(&serde_json::from_value(class).unwrap()).await.unwrap();
    }
    node.runtime.refuse("run_sandbox", 3, crate::cri::Error::new(crate::cri::Kind::Failed, "not yet"));
    node.create(json!({"runtimeClassName": "safe", "containers": [{"name": "web", "image": "web:1"}]})).await;
    node.wait_for_event("FailedCreatePodSandBox", "not yet").await;
    // Make lists, watches and reads of the class fail.
    node.objects
        .fail_conversion(&api::GroupVersionResource::new("node.k8s.io", "v1", "runtimeclasses"), true);
    node.objects.refuse_watches(true);
    node.objects.break_watches();
    node.client.all::<RuntimeClass>().delete("safe").await.unwrap();
    node.wait_until("it runs", || node.runtime.running() == ["web"]).await;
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
async fn a_restored_pod_with_a_claim_waits_for_its_replacement_to_stop() {
    for status in [json!({"startTime": "2020-01-01T00:00:00Z"}), json!({"phase": "Pending"})] {
        let mut node = Node::start().await;
        let spec = |name: &str| {
            json!({"nodeName": "n1", "terminationGracePeriodSeconds": 600,
            "containers": [{"name": name, "image": "web:1"}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]})
        };
        node.create(spec("replacement")).await;
        node.wait_for_pod("ready", is_ready).await;
        node.stop_agent().await;
        let deletion = client::DeleteParams::default().grace_period(0);
        node.client.namespaced::<Pod>("default").delete_with("p", &deletion).await.unwrap();
        let metadata = json!({"name": "q", "namespace": "default", "uid": "uid-0"});
        let restored = json!({"metadata": metadata, "spec": spec("restored")});
        node.client.create::<Pod>(&serde_json::from_value(restored).unwrap()).await.unwrap();
        node.client.namespaced::<Pod>("default").merge_status("q", &json!({"status": status})).await.unwrap();
        for call in ["stop_container", "stop_sandbox"] {
            node.runtime.refuse(call, 1, Error::new(Kind::Timeout, "still stopping"));
        }
        node.start_agent();
        node.wait_until("it starts", || node.count("start_container restored") == 1).await;
        assert_eq!(node.runtime.running(), ["restored"], "{status}");
    }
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
            "Pod was rejected: Node didn't have enough resource: cpu, requested: 5000, used: 0, capacity: 2000",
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
async fn a_terminal_phase_from_another_writer_ends_the_pod() {
    for terminal in ["Failed", "Succeeded"] {
        let node = Node::start().await;
        node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
        node.wait_for_pod("ready", is_ready).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        // The status writer gets to run before the worker has computed a new status.
        node.runtime.script_slow_sandbox_status(Duration::from_secs(1));
        let patch = json!({"status": {"phase": terminal, "reason": "Drained"}}).to_string();
        let target = api::objects::Target::new(client::typed::resource_of::<Pod>(), "default", "p");
        let write = api::objects::Write::Patch(
            target.subresource("status"),
            api::objects::PatchType::Strategic,
            patch.into(),
        );
        node.client.objects().batch(vec![write], node.client.write_options()).await.unwrap();
        let undone = node.wait_for_pod("undone", |pod| phase(pod) != terminal);
        assert!(tokio::time::timeout(Duration::from_secs(60), undone).await.is_err(), "{terminal}");
        let pod = node.pod().await.unwrap();
        assert_eq!(json!(pod.status)["reason"], "Drained");
        assert!(!is_ready(&pod) && node.runtime.running().is_empty());
        assert_eq!(node.count("start_container"), 1);
    }
}
