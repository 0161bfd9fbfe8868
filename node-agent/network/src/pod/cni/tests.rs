//! Tests of the contract with plugins, using scripts that record their input.

use serde_json::json;

use super::*;
use crate::pod::{PodNetwork, PortMapping};

const NAMESPACE: &str = "/proc/self/ns/net";

struct Node {
    directory: tempfile::TempDir,
    options: Options,
}

impl Node {
    /// Installs the plugins `first` and `second`, which return different addresses.
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut options = Options::new("test", directory.path().join("state"));
        assert_eq!(options.cni.conf_dir, None, "CNI must be selected deliberately");
        options.cni.conf_dir = Some(directory.path().into());
        options.cni.bin_dirs = vec![directory.path().into()];
        let node = Self { directory, options };
        node.install("first", r#"echo '{"ips": [{"address": "10.9.0.2/24"}]}'"#);
        node.install("second", r#"echo '{"ips": [{"address": "fd09::2/64"}]}'"#);
        node.configure("1.0.0");
        node
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn install(&self, name: &str, body: &str) {
        let script = format!(
            r#"#!/bin/sh
            cd "$CNI_PATH"
            printf '{{"call": "%s", "arguments": "%s", "namespace": "%s", "input": %s}}\n' \
                "$CNI_COMMAND {name} $CNI_IFNAME" "$CNI_ARGS" "$CNI_NETNS" "$(cat)" >>calls
            {body}"#
        );
        fs::write(self.path("script"), script).unwrap();
        // If this process wrote the executable, a concurrent fork could hold it open and cause ETXTBSY.
        let paths = [self.path("script"), self.path(name)];
        assert!(std::process::Command::new("install").args(paths).status().unwrap().success());
    }

    fn configure(&self, version: &str) {
        let list = json!({"cniVersion": "0.3.1", "cniVersions": [version, "9.0.0"], "name": "test",
            "plugins": [{"type": "first"},
                {"type": "second", "capabilities": {"portMappings": true, "bandwidth": true, "cgroupPath": false}}]});
        fs::write(self.path("10-test.conflist"), list.to_string()).unwrap();
    }

    async fn add(&self, pod: &PodConfig) -> Result<Attachment> {
        add(&self.options, "pod", Path::new(NAMESPACE), pod).await
    }

    async fn delete(&self) -> Result<()> {
        delete(&self.options, "pod", Path::new(NAMESPACE)).await
    }

    /// Returns one field of every call so far.
    fn calls(&self, pointer: &str) -> Value {
        let text = fs::read_to_string(self.path("calls")).unwrap();
        let calls = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        calls.map(|call| call.pointer(pointer).cloned()).collect()
    }
}

#[tokio::test]
async fn plugins_are_chained_and_undone_in_reverse() {
    let node = Node::new();
    let port = PortMapping { protocol: "tcp".into(), host_ip: None, host_port: 81, container_port: 80 };
    let pod = PodConfig {
        namespace: "shop".into(),
        name: "web".into(),
        uid: "u".into(),
        annotations: [("kubernetes.io/egress-bandwidth".into(), "1M".into())].into(),
        port_mappings: vec![port],
        ..PodConfig::default()
    };
    assert_eq!(json!(node.add(&pod).await.unwrap().addresses), json!(["fd09::2"]));
    assert!(maps_ports(&node.options, "pod"));
    node.delete().await.unwrap();
    node.delete().await.unwrap();
    let calls = ["ADD first eth0", "ADD second eth0", "DEL second eth0", "DEL first eth0"];
    assert_eq!(node.calls("/call"), json!(calls));
    let arguments = "IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web;K8S_POD_INFRA_CONTAINER_ID=pod;K8S_POD_UID=u";
    assert_eq!(node.calls("/arguments"), json!(vec![arguments; 4]));
    assert_eq!(node.calls("/namespace"), json!(vec![NAMESPACE; 4]));
    let previous = json!([null, "10.9.0.2/24", "fd09::2/64", "fd09::2/64"]);
    assert_eq!(node.calls("/input/prevResult/ips/0/address"), previous);
    let declared = json!({"bandwidth": {"egressRate": 1_000_000, "egressBurst": u32::MAX},
        "portMappings": [{"hostPort": 81, "containerPort": 80, "protocol": "tcp", "hostIP": ""}]});
    assert_eq!(node.calls("/input/runtimeConfig"), json!([null, declared, declared, null]));
}

#[tokio::test]
async fn a_pod_of_an_earlier_version_is_detached_after_a_reboot() {
    let node = Node::new();
    let record = json!({"arguments": "A=1", "result": {"ips": []}, "list": {"cniVersion": "0.3.1",
        "name": "old", "plugins": [{"type": "first", "capabilities": {"portMappings": true}}]}});
    fs::create_dir_all(node.path("state/cni")).unwrap();
    fs::write(node.path("state/cni/pod"), record.to_string()).unwrap();
    assert!(!maps_ports(&node.options, "pod"));
    delete(&node.options, "pod", &node.path("script")).await.unwrap();
    let fields = ["/arguments", "/namespace", "/input/prevResult"].map(|field| node.calls(field));
    assert_eq!(json!(fields), json!([["A=1"], [""], [null]]));
}

#[tokio::test]
async fn a_failing_plugin_does_not_hold_a_pod_forever() {
    let remedies: [fn(&mut Node); 4] = [
        |node| fs::write(node.path("00.conf"), r#"{"name": "new", "type": "first"}"#).unwrap(),
        |node| node.install("second", "echo link not found >&2; exit 1"),
        |node| node.options.cni.force_detach = true,
        |node| forget(&node.options, "pod").unwrap(),
    ];
    for remedy in remedies {
        let mut node = Node::new();
        node.install("second", r#"echo "{\"msg\": \"cannot $CNI_COMMAND\"}"; exit 1"#);
        assert!(node.add(&PodConfig::default()).await.unwrap_err().to_string().ends_with("cannot ADD"));
        assert!(node.delete().await.unwrap_err().to_string().ends_with("cannot DEL"));
        remedy(&mut node);
        node.delete().await.unwrap();
        assert!(!node.path("state/cni/pod").exists());
    }
}

#[tokio::test]
async fn readiness_follows_the_first_configuration_and_its_status() {
    let node = Node::new();
    let network = PodNetwork::new(node.options.clone()).unwrap();
    fs::create_dir(node.path("test")).unwrap();
    fs::write(node.path("test/more.conf"), r#"{"type": "third"}"#).unwrap();
    node.install("third", "exit 1");
    assert_eq!(network.not_ready().await, None);
    node.configure("1.1.0");
    assert!(network.not_ready().await.unwrap().contains("third STATUS"));
    fs::write(node.path("00.conf"), "{").unwrap();
    assert!(network.not_ready().await.unwrap().contains("00.conf"));
    fs::remove_dir_all(node.directory.path()).unwrap();
    assert!(network.not_ready().await.unwrap().contains("no CNI configuration"));
}

#[test]
fn pod_ips_are_the_first_of_each_family_on_the_default_interface() {
    let current = json!({"interfaces": [{"name": "net1"}, {"name": "eth0"}], "ips": [
        {"interface": 0, "address": "10.0.0.1/8"}, {"address": "fd00::2/64"},
        {"interface": 1, "address": "10.0.0.2/8"}, {"interface": 1, "address": "10.0.0.3/8"}]});
    for result in [current, json!({"ip4": {"ip": "10.0.0.2/8"}, "ip6": {"ip": "fd00::2/64"}})] {
        assert_eq!(json!(addresses(&result, Family::V4)), json!(["10.0.0.2", "fd00::2"]));
        assert_eq!(json!(addresses(&result, Family::V6)), json!(["fd00::2", "10.0.0.2"]));
    }
}

#[tokio::test]
async fn a_hung_plugin_is_killed_with_its_children_and_undone() {
    let (node, pod) = (Node::new(), PodConfig::default());
    // DEL needs the lock that a child process of ADD holds.
    node.install("second", "flock -w 20 lock sh -c '[ $CNI_COMMAND = DEL ] || (touch hung; sleep 60)'");
    let expire = async {
        while !node.path("hung").exists() {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        tokio::time::pause();
        tokio::time::advance(CNI_TIMEOUT).await;
        tokio::time::resume();
    };
    let (added, ()) = tokio::join!(node.add(&pod), expire);
    let error = added.unwrap_err().to_string();
    assert!(error.contains("ADD") && error.contains("timed out"), "{error}");
    node.delete().await.unwrap();
    assert_eq!(node.calls("/call")[3], "DEL first eth0");
}

#[tokio::test]
async fn the_output_of_a_plugin_is_bounded() {
    let (node, pod) = (Node::new(), PodConfig::default());
    node.install("first", "seq 300000 >&2 && echo {}");
    node.add(&pod).await.expect("a verbose log is not an error");
    for (script, expected) in [
        ("seq 300000", "the result exceeds"),
        ("seq 9000 >&2; echo the cause >&2; seq 9000; exit 1", "the cause"),
    ] {
        node.install("first", script);
        let error = node.add(&pod).await.unwrap_err().to_string();
        assert!(error.contains(expected) && error.len() < 5000, "{error}");
    }
}
