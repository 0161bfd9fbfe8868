//! Tests of volume setup and refresh.

use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume, PersistentVolumeClaim, Pod};
use serde_json::{Value, json};

use super::{Node, is_ready, restarts, row};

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

/// Creates the claim `c`, bound to the PersistentVolume `pv`.
async fn create_claim(node: &Node, annotations: Value, mut spec: Value) {
    let claim = json!({"metadata": {"name": "c", "namespace": "default"}, "spec": {"volumeName": "pv"}});
    let claim = node.client.create::<PersistentVolumeClaim>(&serde_json::from_value(claim).unwrap()).await;
    spec["claimRef"] = json!({"uid": claim.unwrap().metadata.uid});
    let bound = json!({"status": {"phase": "Bound"}});
    node.client.namespaced::<PersistentVolumeClaim>("default").merge_status("c", &bound).await.unwrap();
    let volume = json!({"metadata": {"name": "pv", "annotations": annotations}, "spec": spec});
    node.client.create::<PersistentVolume>(&serde_json::from_value(volume).unwrap()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_claim_must_be_used_in_its_volume_mode() {
    for (mode, (field, path), reason, text) in [
        ("Block", ("volumeMounts", "mountPath"), "FailedMount", "specified in volumeMounts"),
        ("Filesystem", ("volumeDevices", "devicePath"), "FailedMount", "specified in volumeDevices"),
        ("Block", ("volumeDevices", "devicePath"), "FailedMapVolume", "is not a block device"),
    ] {
        let node = Node::start().await;
        create_claim(&node, json!({}), json!({"volumeMode": mode, "local": {"path": node.dir.path()}})).await;
        let web = json!({"name": "web", "image": "web:1", field: [{"name": "v", path: "/v"}]});
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
        node.create(json!({"containers": [web], "volumes": volumes})).await;
        node.wait_for_event(reason, text).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_persistent_volume_can_grant_a_group() {
    let node = Node::start().await;
    let annotations = json!({"pv.beta.kubernetes.io/gid": "1234"});
    create_claim(&node, annotations, json!({"hostPath": {"path": node.dir.path()}})).await;
    let web = json!({"name": "web", "image": "web:1", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
    node.create(json!({"containers": [web], "volumes": volumes})).await;
    node.wait_for_pod("ready", is_ready).await;
    let security = node.runtime.config("web").unwrap().linux.unwrap().security_context.unwrap();
    assert_eq!(security.supplemental_groups, [1234]);
}

#[tokio::test(start_paused = true)]
async fn an_empty_dir_with_an_unknown_medium_is_refused() {
    let node = Node::start().await;
    let volumes = json!([{"name": "v", "emptyDir": {"medium": "memory"}}]);
    let web = json!({"name": "web", "image": "web:1", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    node.create(json!({"containers": [web], "volumes": volumes})).await;
    node.wait_for_event("FailedMount", "unknown storage medium \"memory\"").await;
}

#[tokio::test(start_paused = true)]
async fn downward_api_files_follow_a_resize_but_host_paths_are_checked_once() {
    let node = Node::start().await;
    let flag = node.dir.path().join("flag");
    let containers = |memory: &str| {
        let mounts = ["host", "facts"].map(|name| json!({"name": name, "mountPath": name}));
        let size = json!({"memory": memory});
        let resources = json!({"requests": size, "limits": size});
        json!([{"name": "web", "image": "web:1", "volumeMounts": mounts, "resources": resources}])
    };
    let limit = json!({"containerName": "web", "resource": "limits.memory"});
    let volumes = json!([
        {"name": "host", "hostPath": {"path": flag, "type": "FileOrCreate"}},
        {"name": "facts", "downwardAPI": {"items": [{"path": "limit", "resourceFieldRef": limit}]}},
    ]);
    let pod = node.create(json!({"containers": containers("1Mi"), "volumes": volumes})).await;
    node.wait_for_pod("ready", is_ready).await;
    std::fs::remove_file(&flag).unwrap();
    node.merge(json!({"spec": {"containers": containers("2Mi")}})).await;
    let uid = pod.metadata.uid.unwrap();
    let file = node.dir.path().join(format!("pods/{uid}/volumes/kubernetes.io~downward-api/facts/limit"));
    node.wait_until("the new limit", || std::fs::read_to_string(&file).is_ok_and(|text| text == "2097152"))
        .await;
    assert!(!flag.exists());
}

#[tokio::test(start_paused = true)]
async fn backup_tools_find_an_nfs_volume_under_its_name() {
    let node = Node::start().await;
    create_claim(&node, json!({}), json!({"nfs": {"server": "nas", "path": "/x"}})).await;
    let web = json!({"name": "web", "image": "web:1", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
    let uid = node.create(json!({"containers": [web], "volumes": volumes})).await.metadata.uid.unwrap();
    node.wait_for_pod("ready", is_ready).await;
    assert!(node.dir.path().join(format!("pods/{uid}/volumes/kubernetes.io~nfs/pv")).is_dir());
}

#[test]
fn an_empty_dir_is_needed_only_if_a_container_uses_it() {
    let file = json!({"fileKeyRef": {"volumeName": "env", "path": "a", "key": "A"}});
    let volumes = ["unused", "env"].map(|name| json!({"name": name, "emptyDir": {}}));
    let web = json!({"name": "web", "env": [{"name": "A", "valueFrom": file}]});
    let pod = json!({"metadata": {}, "spec": {"containers": [web], "volumes": volumes}});
    let pod = serde_json::from_value(pod).unwrap();
    let needed: Vec<_> =
        crate::spec::needed_volumes(&pod).iter().map(|volume| volume.name.as_str()).collect();
    assert_eq!(needed, ["env"]);
}

#[tokio::test(start_paused = true)]
async fn a_refresh_does_not_examine_the_host_path_of_a_claim() {
    let node = Node::start().await;
    let share = node.dir.path().join("share");
    create_claim(&node, json!({}), json!({"hostPath": {"path": share, "type": "DirectoryOrCreate"}})).await;
    let mounts = ["v", "facts"].map(|name| json!({"name": name, "mountPath": name}));
    let labels = json!({"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}});
    let volumes = json!([
        {"name": "v", "persistentVolumeClaim": {"claimName": "c"}},
        {"name": "facts", "downwardAPI": {"items": [labels]}},
    ]);
    let web = json!({"name": "web", "image": "web:1", "volumeMounts": mounts});
    let uid = node.create(json!({"containers": [web], "volumes": volumes})).await.metadata.uid.unwrap();
    node.wait_for_pod("ready", is_ready).await;
    std::fs::remove_dir(&share).unwrap();
    node.merge(json!({"metadata": {"labels": {"a": "b"}}})).await;
    let file = node.dir.path().join(format!("pods/{uid}/volumes/kubernetes.io~downward-api/facts/labels"));
    node.wait_until("the new label", || std::fs::read_to_string(&file).is_ok_and(|text| !text.is_empty()))
        .await;
    assert!(!share.exists());
}

#[tokio::test(start_paused = true)]
async fn a_csi_driver_registers_although_a_write_fails() {
    let mut node = Node::start().await;
    node.stop_agent().await;
    let shared = node.start_agent();
    let machine = serde_json::from_value(json!({"metadata": {"name": "n1"}})).unwrap();
    node.client.create::<k8s_openapi::api::core::v1::Node>(&machine).await.unwrap();
    node.objects.fail_writes(2, api::Status::internal("unavailable"));
    let node_info = proto::csi::NodeGetInfoResponse { node_id: "id".into(), ..Default::default() };
    crate::csi::node::install(&shared, "driver", &node_info).await.unwrap();
}

#[tokio::test]
async fn plugins_are_discovered_without_a_csi_node() {
    let mut node = Node::start().await;
    node.stop_agent().await;
    let shared = node.start_agent();
    let registry = shared.csi.layout().registry();
    std::fs::create_dir_all(&registry).unwrap();
    let plugin = tokio::net::UnixListener::bind(registry.join("plugin.sock")).unwrap();
    // The CSINode cannot be created, because there is no Node.
    tokio::select! {
        () = crate::plugin_watcher::run(shared, Default::default()) => panic!("the watcher exited"),
        called = tokio::time::timeout(crate::limits::PLUGIN_TIMEOUT, plugin.accept()) => assert!(called.is_ok()),
    }
}

#[tokio::test(start_paused = true)]
async fn a_config_map_that_does_not_sync_fails_only_its_volume() {
    let node = Node::start().await;
    let map = json!({"metadata": {"name": "map", "namespace": "default"}});
    node.client.create::<ConfigMap>(&serde_json::from_value(map).unwrap()).await.unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    node.objects.forbid_watches(true);
    node.objects.fail_conversion(&api::GroupVersionResource::new("", "v1", "configmaps"), true);
    let name = json!({"path": "name", "fieldRef": {"fieldPath": "metadata.name"}});
    let volumes = json!([
        {"name": "facts", "downwardAPI": {"items": [name]}},
        {"name": "map", "configMap": {"name": "map", "optional": true}},
    ]);
    let mounts = ["facts", "map"].map(|name| json!({"name": name, "mountPath": name}));
    let web = json!({"name": "web", "image": "web:1", "volumeMounts": mounts});
    let uid = node.create(json!({"containers": [web], "volumes": volumes})).await.metadata.uid.unwrap();
    let file = node.dir.path().join(format!("pods/{uid}/volumes/kubernetes.io~downward-api/facts/name"));
    node.wait_until("the other volume", || file.exists()).await;
    node.objects.forbid_watches(false);
    node.wait_for_event("FailedMount", "volume \"map\" : failed to sync").await;
}
