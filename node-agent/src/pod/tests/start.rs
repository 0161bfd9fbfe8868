//! Tests of failing and slow container starts.

use k8s_openapi::api::core::v1::{Event, Node as NodeObject, Pod, Secret};
use serde_json::json;
use tokio::time::Instant;

use super::{Node, is_ready, phase, row, waiting};
use crate::{
    cri::{Error, Kind},
    limits,
};

const WHY: &str = "exec: \"nothing\": executable file not found in $PATH";

async fn without_program(restart_policy: &str) -> Node {
    let node = Node::start().await;
    let error = Error::new(Kind::Failed, format!("rpc error: code = Unknown desc = {WHY}"));
    node.runtime.refuse("start_container", u32::MAX, error);
    node.create(json!({"restartPolicy": restart_policy, "containers": [{"name": "web", "image": "web:1"}]}))
        .await;
    node
}

async fn count_events(node: &Node, reason: &str) -> usize {
    let events = node.client.namespaced::<Event>("default").list().await.unwrap();
    events.iter().filter(|event| event.reason.as_deref() == Some(reason)).count()
}

#[tokio::test(start_paused = true)]
async fn a_container_without_an_executable_is_never_reported_as_started() {
    let node = without_program("Always").await;
    let pod = node.wait_for_pod("failed to run", |p| waiting(p, "web") == "RunContainerError").await;
    let status = json!(row(&pod, "web"));
    assert_eq!(status["state"]["waiting"]["message"], WHY);
    assert_eq!(status["lastState"]["terminated"]["reason"], "StartError");
    let event = node.wait_for_event("Failed", &format!("Error: {WHY}")).await;
    assert_eq!(event.type_.as_deref(), Some("Warning"));
    node.wait_for_pod("backing off", |p| waiting(p, "web") == "CrashLoopBackOff").await;
    node.wait_for_event("BackOff", "restarting failed container").await;
    assert_eq!(count_events(&node, "Started").await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_relative_termination_message_path_starts_at_the_root() {
    let node = Node::start().await;
    node.create(json!({"containers": [{"name": "web", "image": "web:1", "terminationMessagePath": "end"}]}))
        .await;
    node.wait_for_pod("ready", is_ready).await;
    assert!(node.runtime.config("web").unwrap().mounts.iter().any(|mount| mount.container_path == "/end"));
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_never_restarts_fails_with_the_reason() {
    let node = without_program("Never").await;
    let pod = node.wait_for_pod("failed", |p| phase(p) == "Failed").await;
    let end = row(&pod, "web").unwrap().state.clone().unwrap().terminated.unwrap();
    assert_eq!(
        (end.exit_code, end.reason.as_deref(), end.message.as_deref()),
        (128, Some("StartError"), Some(WHY))
    );
    assert_eq!(node.count("start_container"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_long_pull_reports_progress_at_growing_intervals() {
    let node = Node::start().await;
    node.runtime.script_slow_pull("web:1", 400);
    let containers = json!([{"name": "web", "image": "web:1"}, {"name": "side", "image": "side:1"}]);
    node.create(json!({"containers": containers})).await;
    node.wait_for_event("PullProgress", "Still pulling image \"web:1\" after 10s: downloaded ").await;
    node.wait_for_event("PullProgress", "of 400.0 MiB (77%)").await;
    node.wait_for_event("Pulled", "\"web:1\" in 6m40s (6m40s including waiting). Image size: 1000 bytes.")
        .await;
    assert_eq!(count_events(&node, "PullProgress").await, 5);
}

#[tokio::test(start_paused = true)]
async fn progress_events_do_not_displace_other_events() {
    let node = Node::start().await;
    let images = ["web:1", "web:2", "setup:1", "side:1"];
    images.iter().for_each(|image| node.runtime.script_slow_pull(image, 200));
    let containers = images.map(|image| json!({"name": image.replace(':', "-"), "image": image}));
    node.create(json!({"containers": containers})).await;
    node.wait_for_pod("ready", is_ready).await;
    for image in images {
        let field = format!("spec.containers{{{}}}", image.replace(':', "-"));
        node.wait_for_event_about(&field, "Started", "Container started").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_registry_delays_no_pull_from_another() {
    let node = Node::start().await;
    for number in 0..=limits::PULLS_MAX {
        let image = format!("silent.example/app:{number}");
        node.runtime.script_slow_pull(&image, 1_000);
        let spec = json!({"nodeName": "n1", "containers": [{"name": "c", "image": image}]});
        let pod =
            json!({"metadata": {"name": format!("silent-{number}"), "namespace": "default"}, "spec": spec});
        node.client.create::<Pod>(&serde_json::from_value(pod).unwrap()).await.unwrap();
    }
    node.wait_until("they pull", || node.count("pull_image") >= limits::PULLS_MAX).await;
    let begin = Instant::now();
    node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
    node.wait_for_pod("ready", is_ready).await;
    assert!(begin.elapsed().as_secs() < 60, "{:?}", begin.elapsed());
    assert_eq!(node.count("pull_image"), limits::PULLS_MAX + 1);
}

/// Starts a node with a pod whose image pull backoff has grown to minutes.
async fn in_long_back_off() -> Node {
    let node = Node::start().await;
    node.create(json!({"containers": [{"name": "web", "image": "nowhere:1"}]})).await;
    node.wait_until("many pulls failed", || node.count("pull_image") >= 6).await;
    node.wait_for_pod("backing off", |p| waiting(p, "web") == "ImagePullBackOff").await;
    node
}

#[tokio::test(start_paused = true)]
async fn an_imported_image_ends_the_back_off() {
    let node = in_long_back_off().await;
    let begin = Instant::now();
    node.runtime.import("nowhere:1");
    node.wait_for_pod("ready", is_ready).await;
    assert!(begin.elapsed() < 2 * limits::IMAGE_RECHECK, "{:?}", begin.elapsed());
    assert_eq!(node.count("pull_image"), 6);
}

#[tokio::test(start_paused = true)]
async fn a_corrected_image_is_pulled_at_once() {
    let node = in_long_back_off().await;
    let begin = Instant::now();
    node.merge(json!({"spec": {"containers": [{"name": "web", "image": "web:1"}]}})).await;
    node.wait_for_pod("ready", is_ready).await;
    assert!(begin.elapsed() < limits::IMAGE_RECHECK, "{:?}", begin.elapsed());
}

#[tokio::test(start_paused = true)]
async fn the_cgroups_around_a_container_are_set_before_it_runs() {
    let node = Node::start().await;
    let resources = json!({"requests": {"cpu": "500m"}});
    node.create(json!({"containers": [{"name": "web", "image": "web:1", "resources": resources}]})).await;
    node.wait_for_pod("ready", is_ready).await;
    let shares = ["/kubepods/burstable", "/kubepods/besteffort"]
        .map(|group| node.kernel.cgroups.lock()[group].cpu_shares);
    assert_eq!(shares, [512, 2]);
    let limits = node.runtime.config("web").unwrap().linux.unwrap().resources.unwrap();
    assert_eq!(limits.unified["memory.oom.group"], "1");
    let group = crate::resources::cgroup_parent("", &node.pod().await.unwrap());
    let of_pod = || node.kernel.cgroups.lock().get(&group).cloned();
    assert_eq!(of_pod().map(|limits| (limits.cpu_shares, limits.pids)), Some((512, Some(16_384))));
    node.client.namespaced::<Pod>("default").delete("p").await.unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(120)).await;
    assert_eq!(of_pod(), None);
}

#[tokio::test(start_paused = true)]
async fn an_fqdn_that_is_too_long_for_a_hostname_prevents_the_sandbox() {
    for (length, sandboxes) in [(1, 1), (60, 0)] {
        let node = Node::start().await;
        let containers = json!([{"name": "web", "image": "web:1"}]);
        node.create(
            json!({"containers": containers, "subdomain": "s".repeat(length), "setHostnameAsFQDN": true}),
        )
        .await;
        tokio::time::sleep(std::time::Duration::from_secs(30)).await;
        assert_eq!(node.count("run_sandbox"), sandboxes);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_selector_rejects_only_new_pods() {
    for (zone, expected) in [("a", "Running"), ("b", "Failed")] {
        let mut node = Node::start().await;
        let labeled = |zone: &str| json!({"metadata": {"name": "n1", "labels": {"zone": zone}}});
        node.client.create::<NodeObject>(&serde_json::from_value(labeled(zone)).unwrap()).await.unwrap();
        node.create(
            json!({"nodeSelector": {"zone": "a"}, "containers": [{"name": "web", "image": "web:1"}]}),
        )
        .await;
        let status = node.wait_for_pod(expected, |pod| phase(pod) == expected).await.status.unwrap();
        if expected == "Failed" {
            assert_eq!(status.reason.as_deref(), Some("NodeAffinity"));
            assert_eq!((status.host_ip, status.conditions), (None, None));
            continue;
        }
        node.stop_agent().await;
        node.client.all::<NodeObject>().merge("n1", &labeled("b")).await.unwrap();
        node.start_agent();
        tokio::time::sleep(std::time::Duration::from_secs(60)).await;
        assert_eq!(node.runtime.running().len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn failed_stops_are_retried_after_a_delay() {
    for call in ["stop_container", "stop_sandbox"] {
        let node = Node::start().await;
        node.runtime.refuse("stop_sandbox", u32::MAX, Error::new(Kind::Failed, "busy"));
        node.runtime.refuse(call, 5, Error::new(Kind::Failed, "busy"));
        node.create(json!({"activeDeadlineSeconds": 5, "containers": [{"name": "web", "image": "web:1"}]}))
            .await;
        node.wait_until("the first attempt", || node.count(call) > 0).await;
        let start = tokio::time::Instant::now();
        node.wait_until("the successful attempt", || node.count(call) > 5).await;
        assert!(start.elapsed() >= 3 * limits::OBSERVE_RETRY, "{call}: {:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_image_cancels_the_pull_of_the_previous_one() {
    let node = Node::start().await;
    node.runtime.script_slow_pull("web:1", 10_000);
    node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
    node.wait_until("the pull begins", || node.count("pull_image") == 1).await;
    node.merge(json!({"spec": {"containers": [{"name": "web", "image": "web:2"}]}})).await;
    node.wait_for_pod("ready", is_ready).await;
    assert_eq!(node.count("create_container"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_post_start_hook_holds_the_containers_after_it() {
    let node = Node::start().await;
    let mut proxy = json!({"name": "proxy", "image": "side:1"});
    proxy["lifecycle"] = json!({"postStart": {"sleep": {"seconds": 20}}});
    let app = |name: &str| json!({"name": name, "image": "web:1"});
    node.create(json!({"containers": [app("before"), proxy, app("after")]})).await;
    tokio::time::sleep(std::time::Duration::from_secs(15)).await;
    assert_eq!((node.count("start_container"), node.count("start_container after")), (2, 0));
    assert_eq!(waiting(&node.pod().await.unwrap(), "proxy"), "ContainerCreating");
    node.wait_for_pod("ready", is_ready).await;
}

#[tokio::test(start_paused = true)]
async fn only_reserved_host_ports_are_mapped() {
    let node = Node::start().await;
    let port = |number: i32| json!([{"containerPort": number, "hostPort": number}]);
    node.create(
        json!({"containers": [{"name": "web", "image": "web:1", "ports": port(82)}], "initContainers": [
            {"name": "setup", "image": "setup:1", "ports": port(80)},
            {"name": "side", "image": "side:1", "restartPolicy": "Always", "ports": port(81)},
        ]}),
    )
    .await;
    node.wait_until("a container runs", || !node.runtime.running().is_empty()).await;
    let mappings = node.runtime.sandbox_config().unwrap().port_mappings;
    assert_eq!(mappings.iter().map(|mapping| mapping.host_port).collect::<Vec<_>>(), [81, 82]);
}

#[tokio::test(start_paused = true)]
async fn a_binary_secret_in_a_variable_is_reported() {
    let node = Node::start().await;
    let secret = json!({"metadata": {"name": "s", "namespace": "default"}, "data": {"KEY": "Yf8="}});
    node.client.create::<Secret>(&serde_json::from_value(secret).unwrap()).await.unwrap();
    let web = json!({"name": "web", "image": "web:1", "envFrom": [{"secretRef": {"name": "s"}}]});
    node.create(json!({"containers": [web]})).await;
    node.wait_for_event("InvalidEnvironmentVariableValue", "variable KEY").await;
    node.wait_for_pod("ready", is_ready).await;
}

#[tokio::test(start_paused = true)]
async fn a_missing_pull_secret_is_reported() {
    let node = Node::start().await;
    let web = json!({"name": "web", "image": "web:1"});
    node.create(json!({"containers": [web], "imagePullSecrets": [{"name": "login"}]})).await;
    node.wait_for_event("FailedToRetrieveImagePullSecret", "(login)").await;
    node.wait_for_pod("ready", is_ready).await;
}

#[tokio::test(start_paused = true)]
async fn a_sandbox_is_annotated_with_the_source_of_its_pod() {
    let node = Node::start().await;
    node.create(json!({"containers": [{"name": "web", "image": "web:1"}]})).await;
    node.wait_for_pod("ready", is_ready).await;
    assert_eq!(node.runtime.sandbox_config().unwrap().annotations[crate::manifest::SOURCE], "api");
}

#[tokio::test(start_paused = true)]
async fn a_container_is_annotated_with_its_ports() {
    let node = Node::start().await;
    node.create(json!({"containers": [{"name": "web", "image": "web:1", "ports": [{"containerPort": 80}]}]}))
        .await;
    node.wait_for_pod("ready", is_ready).await;
    let annotations = node.runtime.config("web").unwrap().annotations;
    assert!(annotations[crate::cri::labels::PORTS].contains(r#""containerPort":80"#));
}

#[tokio::test(start_paused = true)]
async fn the_node_can_disable_cpu_quotas_and_shorten_the_restart_backoff() {
    let mut node = Node::start().await;
    node.stop_agent().await;
    let restart_delay_max = Some(std::time::Duration::from_secs(2));
    node.start_agent_with(crate::Options { cpu_cfs_quota: false, restart_delay_max, ..Default::default() });
    let resources = json!({"limits": {"cpu": "500m"}});
    node.create(json!({"containers": [{"name": "web", "image": "web:1", "resources": resources}]})).await;
    node.wait_for_pod("ready", is_ready).await;
    assert_eq!(node.runtime.config("web").unwrap().linux.unwrap().resources.unwrap().cpu_quota, -1);
    for starts in 2..5 {
        node.runtime.exit("web", 1);
        tokio::time::sleep(std::time::Duration::from_secs(5)).await;
        assert_eq!(node.count("start_container web"), starts);
    }
}

#[tokio::test(start_paused = true)]
async fn the_mounts_of_a_device_plugin_are_mapped_into_a_user_namespace() {
    use base64::{Engine, engine::general_purpose::STANDARD};
    use prost::Message;
    use proto::device_plugin::{ContainerAllocateResponse, Mount};

    let mut node = Node::start().await;
    node.stop_agent().await;
    let mounts = vec![Mount { container_path: "/driver".into(), host_path: "/opt".into(), read_only: true }];
    let response =
        STANDARD.encode(ContainerAllocateResponse { mounts, ..Default::default() }.encode_to_vec());
    let given =
        json!({"bootId": "", "preStart": false, "containers": {"web": {"ids": ["0"], "response": response}}});
    let root = node.dir.path();
    crate::checkpoint::write(&root.join("device_plugins.json"), &json!({"a.com/gpu": ["0"]})).unwrap();
    let web = json!({"name": "web", "image": "web:1", "resources": {"limits": {"a.com/gpu": "1"}}});
    let pod = node.create(json!({"hostUsers": false, "containers": [web]})).await;
    let checkpoint = root.join(format!("pods/{}/devices.json", crate::spec::uid(&pod)));
    crate::checkpoint::write(&checkpoint, &json!({"a.com/gpu": given})).unwrap();
    node.start_agent();
    node.wait_for_pod("ready", is_ready).await;
    let mounts = node.runtime.config("web").unwrap().mounts;
    assert!(mounts.iter().any(|mount| mount.container_path == "/driver" && !mount.uid_mappings.is_empty()));
}
