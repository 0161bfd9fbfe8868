//! CSI tests from driver registration to pod teardown. They run the whole agent with an in-memory runtime and
//! API, and a driver that performs real mounts.

mod driver;
mod limit;
mod maintenance;
mod restart;
mod teardown;

use std::{fs, path::PathBuf, sync::Arc, time::Duration};

use client::{Client, attachments, fake};
use k8s_openapi::api::{
    core::v1::{Event, Namespace, Node as ApiNode, PersistentVolume, PersistentVolumeClaim, Pod, Secret},
    storage::v1::{CSIDriver, CSINode, VolumeAttachment},
};
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::driver::{Driver, Memory, NAME, WAIT_TIMEOUT};
use super::{layout::Layout, record};
use crate::{
    Agent, Options,
    cri::fake::Fake,
    sys::{Clock, Kernel, Linux},
};

struct Node {
    objects: fake::Objects,
    client: Client,
    runtime: Arc<Fake>,
    dir: tempfile::TempDir,
    agent: Option<(CancellationToken, JoinHandle<()>)>,
    driver: Option<Driver>,
    memory: Arc<Memory>,
}

impl Drop for Node {
    fn drop(&mut self) {
        // Unmount even after a test failure, so that removing the directory does not delete mounted data.
        for point in Linux.mounts_below(self.dir.path()).unwrap_or_default() {
            drop(Linux.unmount(&point));
        }
    }
}

impl Node {
    /// Starts a node with a driver. Returns `None` if not running as root.
    async fn start(driver: Value) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            test_support::skip("root");
            return None;
        }
        let objects = fake::Objects::new();
        let client = Client::new(Arc::new(objects.clone()));
        let mut node = Self {
            runtime: Arc::new(Fake::new(Clock::System, &["web:1"])),
            dir: tempfile::tempdir().unwrap(),
            agent: None,
            driver: None,
            memory: Arc::default(),
            objects,
            client,
        };
        for namespace in ["default", "kube-node-lease"] {
            node.create::<Namespace>(json!({"metadata": {"name": namespace}})).await;
        }
        node.create::<CSIDriver>(json!({"metadata": {"name": NAME}, "spec": driver})).await;
        node.start_agent();
        node.start_driver();
        node.wait("the driver is known", async |node| {
            let found = node.client.all::<CSINode>().get_opt("n1").await.unwrap()?;
            let was_notified = !node.memory.registrations.lock().is_empty();
            (was_notified && !found.spec.drivers.is_empty()).then_some(())
        })
        .await;
        Some(node)
    }

    fn root(&self) -> PathBuf {
        self.dir.path().join("agent")
    }

    fn start_agent(&mut self) {
        let options = Options {
            node_name: "n1".into(),
            root_dir: self.root(),
            resolv_conf: self.dir.path().join("resolv.conf"),
            status_interval: Duration::from_secs(1),
            // Disable eviction, because the test machine's disk may be nearly full.
            eviction_hard: Default::default(),
            ..Options::default()
        };
        let agent = Agent::new(options, Arc::new(self.objects.clone()), self.runtime.clone()).unwrap();
        let shutdown = CancellationToken::new();
        let running = agent.run(shutdown.clone());
        self.agent = Some((shutdown, tokio::spawn(async move { running.await.unwrap() })));
    }

    async fn stop_agent(&mut self) {
        let (shutdown, task) = self.agent.take().unwrap();
        shutdown.cancel();
        task.await.unwrap();
    }

    fn start_driver(&mut self) {
        let data = self.dir.path().join("data");
        fs::create_dir_all(&data).unwrap();
        self.driver = Some(Driver::start(&self.root(), &data, &self.memory));
    }

    async fn create<K: client::Object>(&self, object: Value) -> K {
        self.client.create(&serde_json::from_value::<K>(object).unwrap()).await.unwrap()
    }

    /// Creates a PersistentVolume and a claim bound to it.
    async fn create_volume(&self, name: &str, more: Value) {
        let claim = json!({"metadata": {"name": name, "namespace": "default"},
            "spec": {"volumeName": name}, "status": {"phase": "Bound", "capacity": {"storage": "1Gi"}}});
        let claim: PersistentVolumeClaim = self.create(claim).await;
        let mut spec = json!({
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "mountOptions": ["noatime"],
            "csi": {"driver": NAME, "volumeHandle": name, "fsType": "ext4", "volumeAttributes": {"colour": "red"}},
            "claimRef": {"name": name, "namespace": "default", "uid": claim.metadata.uid},
        });
        for (key, value) in more.as_object().unwrap() {
            spec[key] = value.clone();
        }
        self.create::<PersistentVolume>(json!({"metadata": {"name": name}, "spec": spec})).await;
    }

    async fn create_pod(&self, name: &str, mut volume: Value, mut container: Value) -> String {
        volume["name"] = json!("v");
        (container["name"], container["image"]) = (json!(name), json!("web:1"));
        let spec = json!({"nodeName": "n1", "containers": [container], "volumes": [volume],
            "serviceAccountName": "robot", "terminationGracePeriodSeconds": 1});
        let pod: Pod =
            self.create(json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec})).await;
        pod.metadata.uid.unwrap()
    }

    async fn create_user(&self, name: &str, claim: &str) -> String {
        let mounts = json!({"volumeMounts": [{"name": "v", "mountPath": "/data"}]});
        self.create_pod(name, json!({"persistentVolumeClaim": {"claimName": claim}}), mounts).await
    }

    async fn delete_pod(&self, name: &str) {
        self.client.namespaced::<Pod>("default").delete(name).await.unwrap();
    }

    async fn remove_pod(&self, name: &str) {
        self.delete_pod(name).await;
        self.wait_gone(name).await;
    }

    async fn wait<T>(&self, what: &str, mut check: impl AsyncFnMut(&Self) -> Option<T>) -> T {
        let deadline = tokio::time::Instant::now() + WAIT_TIMEOUT;
        loop {
            if let Some(found) = check(self).await {
                return found;
            }
            if tokio::time::Instant::now() > deadline {
                let events = self.client.all::<Event>().list().await.unwrap();
                let events: Vec<_> = events.into_iter().filter_map(|event| event.message).collect();
                panic!("{what} never held; calls: {:?}; events: {events:#?}", self.memory.calls.lock());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn wait_running(&self, name: &str) {
        let is_running = async |node: &Self| node.runtime.running().contains(&name.to_owned()).then_some(());
        self.wait(&format!("{name} runs"), is_running).await;
    }

    async fn wait_gone(&self, name: &str) {
        let is_gone = async |node: &Self| {
            node.client.namespaced::<Pod>("default").get_opt(name).await.unwrap().is_none().then_some(())
        };
        self.wait(&format!("{name} is gone"), is_gone).await;
    }

    /// Drains the recorded driver calls.
    fn calls(&self) -> Vec<String> {
        std::mem::take(&mut *self.memory.calls.lock())
    }

    /// Makes a driver call hang until the returned token is canceled.
    fn hang(&self, call: &'static str) -> CancellationToken {
        self.memory.hanging.lock().entry(call).or_default().clone()
    }

    /// Skips ahead to the next round of maintenance, and waits until it has completed a volume.
    async fn maintain(&self) {
        // The first attempt skips a volume whose previous round is just ending.
        for _ in 0..2 {
            let measured = self.memory.measured.notified();
            tokio::time::pause();
            tokio::time::advance(crate::limits::VOLUME_UPKEEP).await;
            tokio::time::resume();
            if tokio::time::timeout(Duration::from_secs(10), measured).await.is_ok() {
                return;
            }
        }
        panic!("no volume was maintained");
    }

    /// Waits until no volume is staged.
    async fn wait_unstaged(&self) {
        let layout = Layout::new(&self.root());
        self.wait("nothing is staged", async |_| record::staged(&layout).unwrap().is_empty().then_some(()))
            .await;
    }

    /// Returns the host path that the container mounts at `/data`.
    fn mounted(&self, container: &str) -> PathBuf {
        let config = self.runtime.config(container).unwrap();
        config.mounts.iter().find(|mount| mount.container_path == "/data").unwrap().host_path.clone().into()
    }

    async fn in_use(&self) -> Vec<String> {
        let node = self.client.all::<ApiNode>().get("n1").await.unwrap();
        node.status.unwrap().volumes_in_use.unwrap_or_default()
    }
}

#[tokio::test]
async fn pods_share_a_volume_and_the_last_one_releases_it() {
    let Some(mut node) = Node::start(json!({"attachRequired": false, "podInfoOnMount": true})).await else {
        return;
    };
    let known = node.client.all::<CSINode>().get("n1").await.unwrap();
    let row = &known.spec.drivers[0];
    assert_eq!((row.name.as_str(), row.node_id.as_str()), (NAME, "the-node"));
    assert_eq!(row.allocatable.as_ref().unwrap().count, Some(5));
    assert_eq!(row.topology_keys.as_deref().unwrap(), ["topology.example.com/node"]);
    let api = node.client.all::<ApiNode>().get("n1").await.unwrap();
    assert_eq!(api.metadata.labels.unwrap()["topology.example.com/node"], "n1");
    assert!(api.metadata.annotations.unwrap()["csi.volume.kubernetes.io/nodeid"].contains("the-node"));
    assert!(node.memory.registrations.lock()[0].plugin_registered);

    node.create_volume("disk", json!({})).await;
    let uid = node.create_user("one", "disk").await;
    node.wait_running("one").await;
    assert_eq!(node.calls(), ["stage disk", "publish disk"]);
    let request = node.memory.published.lock()["disk"].clone();
    let place = format!("/var/lib/kubelet/pods/{uid}/volumes/kubernetes.io~csi/disk/mount");
    assert_eq!(request.target_path, place);
    assert!(request.staging_target_path.ends_with("/globalmount"), "{}", request.staging_target_path);
    assert_eq!(request.volume_context["colour"], "red");
    assert_eq!(request.volume_context["csi.storage.k8s.io/pod.name"], "one");
    fs::write(node.mounted("one").join("row"), "kept").unwrap();

    node.create_user("two", "disk").await;
    node.wait_running("two").await;
    assert_eq!(node.calls(), ["publish disk"]);
    assert_eq!(fs::read_to_string(node.mounted("two").join("row")).unwrap(), "kept");
    node.remove_pod("one").await;
    assert_eq!(node.calls(), ["unpublish disk"]);

    // A restarted agent must tear down the volumes using only their metadata records on disk.
    node.stop_agent().await;
    node.delete_pod("two").await;
    node.start_agent();
    node.wait_gone("two").await;
    node.wait_unstaged().await;
    assert_eq!(node.calls(), ["unpublish disk", "unstage disk"]);
    assert!(Linux.mounts_below(&node.root()).unwrap().is_empty());
    assert_eq!(fs::read_to_string(node.dir.path().join("data/disk/row")).unwrap(), "kept");
}

#[tokio::test]
async fn a_single_pod_volume_is_reusable_after_its_pod_is_gone() {
    let Some(node) = Node::start(json!({"attachRequired": false})).await else { return };
    node.create_volume("disk", json!({"accessModes": ["ReadWriteOncePod"]})).await;
    node.create_user("one", "disk").await;
    node.wait_running("one").await;
    node.create_user("two", "disk").await;
    node.wait("the second is refused", async |node| {
        let events = node.client.all::<Event>().list().await.unwrap();
        events
            .into_iter()
            .filter_map(|event| event.message)
            .find(|text| text.contains("in use by another pod"))
    })
    .await;
    node.delete_pod("one").await;
    node.wait_running("two").await;
    node.remove_pod("two").await;
}

#[tokio::test]
async fn a_volume_that_grew_while_unused_is_expanded_before_its_pod_starts() {
    let Some(node) = Node::start(json!({"attachRequired": false})).await else { return };
    node.create_volume("disk", json!({})).await;
    let claims = node.client.namespaced::<PersistentVolumeClaim>("default");
    let pending = json!({"status": {"capacity": {"storage": "512Mi"},
        "allocatedResourceStatuses": {"storage": "NodeResizePending"}}});
    claims.merge_status("disk", &pending).await.unwrap();
    node.create_user("web", "disk").await;
    node.wait_running("web").await;
    assert_eq!(node.calls(), ["stage disk", "publish disk", "expand disk"]);
    assert_eq!(claims.get("disk").await.unwrap().status.unwrap().capacity.unwrap()["storage"].0, "1Gi");
}

#[tokio::test]
async fn drivers_register_again_with_a_recreated_node() {
    let Some(node) = Node::start(json!({})).await else { return };
    node.client.all::<CSINode>().delete("n1").await.unwrap();
    node.client.all::<ApiNode>().delete("n1").await.unwrap();
    node.wait("the driver is known again", async |node| {
        let found = node.client.all::<CSINode>().get_opt("n1").await.unwrap()?;
        (!found.spec.drivers.is_empty()).then_some(())
    })
    .await;
    let labels = node.client.all::<ApiNode>().get("n1").await.unwrap().metadata.labels.unwrap();
    assert_eq!(labels["topology.example.com/node"], "n1");
}

#[tokio::test]
async fn a_driver_limit_is_refreshed_if_configured() {
    let Some(node) = Node::start(json!({"nodeAllocatableUpdatePeriodSeconds": 1})).await else { return };
    let mut known = node.client.all::<CSINode>().get("n1").await.unwrap();
    let reported = known.spec.drivers[0].allocatable.take();
    let collision = json!({"metadata": {"labels": {"topology.example.com/node": "other"}}});
    node.client.all::<ApiNode>().merge("n1", &collision).await.unwrap();
    node.client.update(&known).await.unwrap();
    node.wait("the limit is back", async |node| {
        let known = node.client.all::<CSINode>().get("n1").await.unwrap();
        (known.spec.drivers[0].allocatable == reported).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_volume_is_used_only_once_attached_and_reported_in_use() {
    let Some(node) = Node::start(json!({"attachRequired": true})).await else { return };
    node.create_volume("disk", json!({})).await;
    node.create_user("web", "disk").await;
    let name = attachments::volume_name(NAME, "disk");
    node.wait("the volume is in use", async |node| (node.in_use().await == [name.as_str()]).then_some(()))
        .await;
    assert!(node.calls().is_empty(), "it is not here yet");
    let attachment = attachments::attachment_name(NAME, "disk", "n1");
    node.create::<VolumeAttachment>(json!({
        "metadata": {"name": attachment},
        "spec": {"attacher": NAME, "nodeName": "n1", "source": {"persistentVolumeName": "disk"}},
        "status": {"attached": true, "attachmentMetadata": {"device": "/dev/x"}},
    }))
    .await;
    let kubelet_path = json!({"status": {"volumesAttached": [{"name": name, "devicePath": ""}]}});
    node.client.all::<ApiNode>().merge_status("n1", &kubelet_path).await.unwrap();
    node.wait_running("web").await;
    assert_eq!(node.memory.published.lock()["disk"].publish_context["device"], "/dev/x");
    node.remove_pod("web").await;
    node.wait("the volume is free", async |node| node.in_use().await.is_empty().then_some(())).await;
}

#[tokio::test]
async fn failed_operations_are_retried_across_restarts() {
    let Some(mut node) = Node::start(json!({"attachRequired": false})).await else { return };
    node.create_volume("disk", json!({})).await;
    node.memory.failures.lock().push(("publish", Status::internal("the disk is tired")));
    node.create_user("web", "disk").await;
    let reported = async |node: &Node| {
        let events = node.client.namespaced::<Event>("default").list().await.unwrap();
        let mut failed = events.into_iter().filter(|event| event.reason.as_deref() == Some("FailedMount"));
        failed.find_map(|event| event.message)
    };
    let message = node.wait("an event says why", reported).await;
    assert_eq!(
        message,
        "MountVolume.SetUp failed for volume \"v\" : rpc error: code = Internal desc = the disk is tired"
    );
    node.wait_running("web").await;

    // The pod is deleted while both the driver and the agent are down.
    node.driver = None;
    node.stop_agent().await;
    node.delete_pod("web").await;
    node.calls();
    node.start_agent();
    node.wait("the pod has stopped", async |node| node.runtime.running().is_empty().then_some(())).await;
    assert!(!Linux.mounts_below(&node.root()).unwrap().is_empty(), "only its driver may take a volume away");
    node.memory.failures.lock().push(("unstage", Status::unavailable("busy")));
    node.start_driver();
    node.wait_gone("web").await;
    node.wait_unstaged().await;
    assert_eq!(node.calls(), ["unpublish disk", "unstage disk", "unstage disk"]);
    assert!(Linux.mounts_below(&node.root()).unwrap().is_empty());
}

#[tokio::test]
async fn block_and_inline_volumes_are_published() {
    let driver = json!({"attachRequired": true, "volumeLifecycleModes": ["Persistent", "Ephemeral"]});
    let Some(node) = Node::start(driver).await else { return };
    node.create::<Secret>(
        json!({"metadata": {"name": "key", "namespace": "default"}, "data": {"word": "b3Blbg=="}}),
    )
    .await;
    let inline = json!({"csi": {"driver": NAME, "readOnly": true, "nodePublishSecretRef": {"name": "key"}}});
    let mounts = json!({"volumeMounts": [{"name": "v", "mountPath": "/data"}]});
    node.create_pod("inline", inline, mounts).await;
    node.wait_running("inline").await;
    let (handle, request) = node.memory.published.lock().pop_first().unwrap();
    assert_eq!(node.calls(), [format!("publish {handle}")], "it is neither attached nor staged");
    assert_eq!((request.secrets["word"].as_str(), request.readonly), ("open", true));
    node.remove_pod("inline").await;
    assert_eq!(node.calls(), [format!("unpublish {handle}")]);

    let patch = json!({"spec": {"attachRequired": false}});
    node.client.all::<CSIDriver>().merge(NAME, &patch).await.unwrap();
    node.create_volume("raw", json!({"volumeMode": "Block"})).await;
    let devices = json!({"volumeDevices": [{"name": "v", "devicePath": "/dev/raw"}]});
    let uid = node.create_pod("raw", json!({"persistentVolumeClaim": {"claimName": "raw"}}), devices).await;
    node.wait_running("raw").await;
    let device = node.runtime.config("raw").unwrap().devices[0].clone();
    assert_eq!(device.container_path, "/dev/raw");
    if fs::File::open(&device.host_path).is_ok() {
        let open = crate::volume::entries("/proc/self/fd".as_ref()).unwrap();
        assert!(open.iter().flat_map(fs::read_link).any(|to| to.as_os_str() == device.host_path.as_str()));
    }
    let kind =
        std::os::unix::fs::FileTypeExt::is_block_device(&fs::metadata(device.host_path).unwrap().file_type());
    assert!(kind);
    assert!(node.root().join(format!("pods/{uid}/volumeDevices/kubernetes.io~csi/raw")).exists());
    // A driver may leave its own files in the staging directory of a block volume.
    fs::write(node.root().join("plugins/kubernetes.io/csi/volumeDevices/staging/raw/state"), "").unwrap();
    node.remove_pod("raw").await;
    node.wait_unstaged().await;
    assert_eq!(node.calls(), ["stage raw", "publish raw", "unpublish raw", "unstage raw"]);
}

#[tokio::test]
async fn a_volume_is_staged_again_after_an_unstage_call_times_out() {
    let Some(node) = Node::start(json!({"attachRequired": false})).await else { return };
    node.create_volume("disk", json!({})).await;
    node.create_user("one", "disk").await;
    node.wait_running("one").await;
    *node.memory.failures.lock() = vec![("unstage", tonic::Status::deadline_exceeded("")); 100];
    node.delete_pod("one").await;
    node.wait("unstaging", async |node| node.calls().contains(&"unstage disk".into()).then_some(())).await;
    node.create_user("two", "disk").await;
    node.wait_running("two").await;
    assert!(node.calls().contains(&"stage disk".into()));
}

#[tokio::test]
async fn a_pod_stops_waiting_for_an_attachment_that_is_no_longer_required() {
    let Some(node) = Node::start(json!({"attachRequired": true})).await else { return };
    node.create_volume("disk", json!({})).await;
    node.create_user("web", "disk").await;
    node.wait("the volume is in use", async |node| node.in_use().await.pop()).await;
    node.client.all::<CSIDriver>().merge(NAME, &json!({"spec": {"attachRequired": false}})).await.unwrap();
    node.wait_running("web").await;
    node.wait("the volume is free", async |node| node.in_use().await.is_empty().then_some(())).await;
}

#[tokio::test]
async fn a_new_annotation_republishes_the_volumes_of_its_pod() {
    let Some(node) = Node::start(json!({"attachRequired": false, "requiresRepublish": true})).await else {
        return;
    };
    node.create_volume("disk", json!({})).await;
    node.create_user("web", "disk").await;
    node.wait_running("web").await;
    node.calls();
    let patch = json!({"metadata": {"annotations": {"refresh": "1"}}});
    node.client.namespaced::<Pod>("default").merge("web", &patch).await.unwrap();
    let is_republished = async |node: &Node| node.calls().contains(&"publish disk".into()).then_some(());
    let before_next_round = crate::limits::VOLUME_UPKEEP / 2;
    tokio::time::timeout(before_next_round, node.wait("republishing", is_republished)).await.unwrap();
}
