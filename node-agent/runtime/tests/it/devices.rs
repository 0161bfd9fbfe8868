//! Tests for CDI device injection.

use proto::cri::*;
use serde_json::json;

use crate::support::{in_a_pod, shell, until};

#[test]
fn a_container_gets_the_cdi_device_that_it_names() {
    in_a_pod("cdi", async |node, pod| {
        std::fs::create_dir(node.path("cdi")).unwrap();
        std::fs::write(node.path("library"), "driver\n").unwrap();
        let note = format!("cat > {}", node.path("hook").display());
        let spec = json!({
            "cdiVersion": "0.7.0", "kind": "example.com/log",
            "containerEdits": {
                "mounts": [{"hostPath": node.path("library"), "containerPath": "/opt/lib", "options": ["ro", "bind"]}],
                "hooks": [{"hookName": "createContainer", "path": "/bin/sh", "args": ["sh", "-c", note]}],
            },
            // `/dev/kmsg` exists on every machine and is denied to containers by default.
            "devices": [{"name": "0", "containerEdits": {"env": ["LOG=0"], "additionalGids": [44], "deviceNodes": [
                {"path": "/dev/log0", "type": "c", "major": 1, "minor": 11, "permissions": "wm"}]}}],
        });
        std::fs::write(node.path("cdi/example.json"), spec.to_string()).unwrap();
        let requesting = |name: &str, device: &str| ContainerConfig {
            cdi_devices: vec![CdiDevice { name: device.into() }],
            ..shell(name, "sleep 1000")
        };

        let with = node.run_container(pod, requesting("with", "example.com/log=0")).await;
        let script = "echo $LOG; id -G; cat /opt/lib; true > /dev/log0";
        assert_eq!(node.exec(&with, &["sh", "-c", script]).await, ("0\n0 44\ndriver\n".into(), 0));
        assert!(std::fs::read_to_string(node.path("hook")).unwrap().contains(&with), "hooks get the state");
        let state = std::fs::read_to_string(node.path("hook")).unwrap();
        assert!(state.contains("io.kubernetes.cri.sandbox-id") && state.contains(pod), "{state}");
        assert_eq!(node.status(&with).await.user.unwrap().linux.unwrap().supplemental_groups, [0, 44]);

        let without = node.run_container(pod, shell("without", "sleep 1000")).await;
        let (output_text, _) =
            node.exec(&without, &["sh", "-c", "mknod /dev/log0 c 1 11; true > /dev/log0"]).await;
        assert!(output_text.contains("not permitted"), "{output_text}");

        let refused = node.try_create(pod, requesting("other", "example.com/log=1")).await.unwrap_err();
        assert!(refused.message().contains("unresolvable CDI device \"example.com/log=1\""), "{refused}");

        let note = format!(": > {}", node.path("stopped").display());
        let hooks = json!([
            {"hookName": "poststop", "path": "/bin/sh", "args": ["sh", "-c", note]},
            {"hookName": "poststart", "path": "/bin/sh", "args": ["sh", "-c", "exit 1"]},
        ]);
        let spec = json!({"kind": "a.com/b", "devices": [{"name": "c", "containerEdits": {"hooks": hooks}}]});
        std::fs::write(node.path("cdi/failing.json"), spec.to_string()).unwrap();
        node.fail_to_start(pod, requesting("failing", "a.com/b=c")).await;
        assert!(node.path("stopped").exists(), "poststop hooks run before the container is removed");
    });
}

#[test]
fn an_image_removal_spares_the_layers_of_a_container_that_is_being_created() {
    in_a_pod("creating", async |node, pod| {
        // The hook of a CDI device pauses the creation.
        let (paused, resumed) = (node.path("paused"), node.path("resumed"));
        let script =
            format!(": > {}; until [ -e {} ]; do sleep 0.05; done", paused.display(), resumed.display());
        let hook = json!({"hookName": "createContainer", "path": "/bin/sh", "args": ["sh", "-c", script]});
        let spec =
            json!({"kind": "a.com/b", "devices": [{"name": "c", "containerEdits": {"hooks": [hook]}}]});
        std::fs::create_dir(node.path("cdi")).unwrap();
        std::fs::write(node.path("cdi/pause.json"), spec.to_string()).unwrap();
        let config = ContainerConfig {
            cdi_devices: vec![CdiDevice { name: "a.com/b=c".into() }],
            ..shell("main", "true")
        };
        let (mut images, request) = (node.images.clone(), RemoveImageRequest { image: config.image.clone() });
        let remove = async {
            until("the hook runs", async || paused.exists()).await;
            images.remove_image(request).await.unwrap();
            std::fs::write(&resumed, "").unwrap();
        };
        let (status, ()) = tokio::join!(node.run_to_exit(pod, config), remove);
        assert_eq!(status.exit_code, 0);
    });
}
