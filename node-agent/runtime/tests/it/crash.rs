//! Kills the runtime after each side effect of an image import, a pod setup and a pod cleanup in turn. The
//! restarted runtime must neither leak nor lose anything.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use kontiki_runtime::image::Store;
use kontiki_runtime::image::build::{Content, Recipe, build};

use crate::support::tracer::Traced;
use crate::support::*;

#[test]
fn a_container_of_a_stopped_pod_has_exited_even_if_that_was_not_recorded() {
    in_a_pod("unrecorded", async |node, pod| {
        let id = node.run_container(pod, shell("main", "sleep 1000")).await;
        let path = node.path(&format!("runtime/sandboxes/{pod}/containers/{id}/state.json"));
        let running = fs::read(&path).unwrap();
        let request = proto::cri::StopPodSandboxRequest { pod_sandbox_id: pod.into() };
        node.runtime.stop_pod_sandbox(request).await.unwrap();
        fs::write(&path, running).unwrap();
        node.kill_and_restart().await;
        assert_eq!(node.wait_exited(&id).await.exit_code, 255);
    });
}

#[test]
fn an_interrupted_import_is_completed() {
    interrupt_startup(|directory| add_archive(directory, "new"));
}

#[test]
fn an_interrupted_recovery_from_a_power_failure_leaves_no_image_without_its_layers() {
    interrupt_startup(|directory| {
        for path in lines(directory, "ls runtime/images/layers/*.json") {
            let path = directory.join(path);
            let mut record: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
            record["unflushed_in"] = "an earlier boot".into();
            fs::write(path, record.to_string()).unwrap();
        }
    });
}

/// Applies `change` to a node that has one image, and interrupts the next startup at every step. After a
/// restart, the image store must equal that of an uninterrupted startup.
fn interrupt_startup(change: impl Fn(&Path)) {
    if !isolate() {
        return;
    }
    // `purge` starts up like `serve`, but then exits.
    let startup = |directory: &Path| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kontiki-cri"));
        command
            .arg("purge")
            .arg(directory)
            .arg(format!("import{}", std::process::id()))
            .stderr(Stdio::null());
        command
    };
    let complete = |directory: &Path| {
        assert!(startup(directory).status().unwrap().success());
        // A later write removes the temporary files of `durable_file`.
        lines(
            directory,
            "cd runtime/images && find . ! -name '*.kontiki.tmp' -printf '%p %m\\n' && cat images.json",
        )
    };
    // Every import syncs its whole file system, which can take long on a disk.
    let root = tempfile::tempdir_in("/dev/shm").unwrap();
    let (before, node) = (root.path().join("before"), root.path().join("node"));
    add_archive(&before, "old");
    complete(&before);
    fs::remove_file(before.join("images/old.tar")).unwrap();
    change(&before);
    let reset = || lines(root.path(), "rm -rf node && cp -a before node");
    reset();
    let expected = complete(&node);
    for steps in 1.. {
        reset();
        if !Traced::spawn(startup(&node), steps).wait() {
            return assert!(steps > 1, "no side effect was counted");
        }
        // The archive may be gone after the restart, so every image must be usable without another import.
        let store = Store::open(node.join("runtime/images")).unwrap();
        for image in store.list() {
            let data = fs::read_to_string(store.layer_paths(&image)[0].join("etc/data"));
            assert_eq!(data.ok().map(|text| text.len()), Some(3), "after {steps} steps: {image:?}");
            store.document(&image.id).unwrap();
        }
        assert_eq!(complete(&node), expected, "after {steps} steps");
    }
}

fn add_archive(directory: &Path, version: &str) {
    fs::create_dir_all(directory.join("images")).unwrap();
    let recipe = Recipe::new(IMAGE).file("etc/data", 0o644, Content::Bytes(version.into()));
    build(&recipe, &directory.join(format!("images/{version}.tar"))).unwrap();
}

/// Returns the lines that a shell script prints.
fn lines(directory: &Path, script: &str) -> BTreeSet<String> {
    let output = Command::new("sh").args(["-c", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect()
}

mod nightly {
    use std::time::{Duration, Instant};

    use proto::cri::*;

    use super::*;

    #[test]
    fn an_interrupted_pod_setup_can_be_continued() {
        at_every_step("setup", async |node, steps| {
            let (config, mut acknowledged, mut started) = (pod(node, "victim", 18081), None, None);
            let set_up = async |node: &mut Node| {
                let request = RunPodSandboxRequest { config: Some(config.clone()), ..Default::default() };
                let pod = acknowledged
                    .insert(node.runtime.run_pod_sandbox(request).await?.into_inner().pod_sandbox_id);
                started = Some(start(node, pod, 0).await?);
                Ok(())
            };
            let has_crashed = node.crash_after(steps, set_up).await;
            let found = victim(node).await;
            assert!(acknowledged.is_none() || found == acknowledged, "the sandbox is lost");
            let pod = match found {
                Some(pod) => pod,
                None => node.run_pod(&config).await,
            };
            let container = match started {
                Some(container) => container,
                None => start(node, &pod, 1).await.unwrap(),
            };
            assert_eq!(node.exec(&container, &["ping", "-c", "1", "-W", "15", "10.77.0.1"]).await.1, 0);
            has_crashed
        });
    }

    #[test]
    fn an_interrupted_pod_cleanup_can_be_repeated() {
        at_every_step("clean", async |node, steps| {
            let pod = node.run_pod(&pod(node, "victim", 18081)).await;
            let container_id = start(node, &pod, 0).await.unwrap();
            start(node, &pod, 1).await.unwrap();
            let clean_up = async |node: &mut Node| {
                node.runtime.remove_container(RemoveContainerRequest { container_id }).await?;
                node.runtime.stop_pod_sandbox(StopPodSandboxRequest { pod_sandbox_id: pod.clone() }).await?;
                node.runtime
                    .remove_pod_sandbox(RemovePodSandboxRequest { pod_sandbox_id: pod })
                    .await
                    .map(drop)
            };
            node.crash_after(steps, clean_up).await
        });
    }

    /// Repeats a scenario beside another pod, with one more step each time, until it reports no crash.
    /// Removing the scenario's pod must restore the node's earlier state.
    fn at_every_step(name: &str, scenario: impl AsyncFn(&mut Node, usize) -> bool) {
        on_a_node(name, async |node| {
            fs::remove_file(node.path("images/hello-1.tar")).unwrap();
            let bystander = node.run_pod(&pod(node, "bystander", 18080)).await;
            let container = start(node, &bystander, 0).await.unwrap();
            let before = resources(node);
            for steps in 1.. {
                println!("allowing {steps} side effects");
                let has_crashed = scenario(node, steps).await;
                if let Some(pod) = victim(node).await {
                    node.remove_pod(&pod).await;
                }
                let deadline = Instant::now() + TIMEOUT;
                while resources(node) != before {
                    assert!(Instant::now() < deadline, "leaked or lost: {:#?}", &resources(node) ^ &before);
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                assert_eq!(node.status(&container).await.state(), ContainerState::ContainerRunning);
                if !has_crashed {
                    assert!(steps > 1, "no side effect was counted");
                    break;
                }
            }
            node.remove_pod(&bystander).await;
        });
    }

    fn pod(node: &Node, name: &str, host_port: i32) -> PodSandboxConfig {
        let port_mappings = vec![PortMapping { container_port: 80, host_port, ..PortMapping::default() }];
        PodSandboxConfig { port_mappings, ..node.pod(name) }
    }

    async fn start(node: &mut Node, pod: &str, attempt: u32) -> Result<String, tonic::Status> {
        let metadata = Some(ContainerMetadata { name: "main".into(), attempt });
        let config = Some(ContainerConfig { metadata, ..shell("main", "exec sleep 100000") });
        let request = CreateContainerRequest { pod_sandbox_id: pod.into(), config, sandbox_config: None };
        let id = node.runtime.create_container(request).await?.into_inner().container_id;
        node.runtime.start_container(StartContainerRequest { container_id: id.clone() }).await?;
        Ok(id)
    }

    async fn victim(node: &mut Node) -> Option<String> {
        let pods =
            node.runtime.list_pod_sandbox(ListPodSandboxRequest::default()).await.unwrap().into_inner();
        pods.items.into_iter().find(|pod| pod.labels["app"] == "victim").map(|pod| pod.id)
    }

    /// Lists the node's files, mounts, cgroups, interfaces, routes and rules. A leaked process keeps its
    /// cgroup.
    fn resources(node: &Node) -> BTreeSet<String> {
        let script = format!(
            "find run runtime -xdev -path runtime/images -prune -o -print
            grep -o \" $PWD/[^ ]*\" /proc/mounts
            find /sys/fs/cgroup{0} /sys/fs/cgroup/*{0} -type d
            ip -br link | cut -d' ' -f1 && ip route && nft list ruleset",
            node.cgroup()
        );
        lines(node.directory.path(), &script)
    }
}
