//! Temporary failures and stalls must neither fail a container nor leave anything behind.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use proto::cri::*;

use crate::support::*;

/// Writes to a pod's cgroup. Each alternative is a cgroup root, a file and a value.
pub fn set(node: &Node, pod: &str, alternatives: [(&str, &str, &str); 2]) {
    let (root, file, value) =
        alternatives[usize::from(Path::new("/sys/fs/cgroup/cgroup.controllers").exists())];
    fs::write(format!("/sys/fs/cgroup/{root}{}/kubepods/{pod}/{file}", node.cgroup()), value).unwrap();
}

#[test]
fn a_creation_that_fails_with_eagain_can_be_retried() {
    in_a_pod("again", async |node, pod| {
        set(node, "again", ["pids", ""].map(|root| (root, "pids.max", "0")));
        if let Ok(id) = node.try_create(pod, shell("main", "true")).await {
            panic!("the container was created: {:?}", node.status(&id).await);
        }
        set(node, "again", ["pids", ""].map(|root| (root, "pids.max", "max")));
        assert_eq!(node.run_to_exit(pod, shell("main", "true")).await.exit_code, 0);
    });
}

#[test]
fn the_cleanup_of_a_failed_sandbox_is_retried() {
    on_a_node("undo", async |node| {
        let pod = node.run_pod(&node.pod("first")).await;
        node.remove_pod(&pod).await;
        // The invalid port fails the setup, and the stray file fails the release of the address.
        let stray = node.path("runtime/network/addresses/stray");
        fs::write(&stray, "").unwrap();
        let port_mappings = vec![PortMapping { host_port: 70_000, ..PortMapping::default() }];
        let config = Some(PodSandboxConfig { port_mappings, ..node.pod("second") });
        let request = RunPodSandboxRequest { config, ..Default::default() };
        node.runtime.run_pod_sandbox(request).await.unwrap_err();
        // On the host network, the replacement needs no address.
        let on_host = NamespaceOption { network: NamespaceMode::Node.into(), ..NamespaceOption::default() };
        let config = sandbox_with(node, "second", &on_host);
        let replacement = node.run_pod(&config).await;
        let is_pending = || fs::read_dir(node.path("runtime/sandboxes")).unwrap().count() > 1;
        assert!(is_pending());
        fs::remove_file(stray).unwrap();
        until("the sandbox is removed", async || !is_pending()).await;
        // This fails if the cleanup has removed the cgroup that both sandboxes share.
        set(node, "second", ["pids", ""].map(|root| (root, "pids.max", "max")));
        node.remove_pod(&replacement).await;
    });
}

#[test]
fn a_shim_has_memory_and_process_limits() {
    in_a_pod("limited", async |node, pod| {
        let read = |root: &str, file: &str| {
            fs::read_to_string(format!("/sys/fs/cgroup/{root}{}/shims/{pod}/{file}", node.cgroup()))
        };
        let memory = read("", "memory.max").or_else(|_| read("memory", "memory.limit_in_bytes")).unwrap();
        let processes = read("", "pids.max").or_else(|_| read("pids", "pids.max")).unwrap();
        assert_eq!((memory.trim(), processes.trim()), ("1073741824", "4096"));
    });
}

#[test]
fn a_shim_process_that_ignores_the_shutdown_is_killed() {
    on_a_node("linger", async |node| {
        let pod = node.run_pod(&node.pod("linger")).await;
        // This process stands in for a shim that confirms the shutdown and does not exit.
        let mut process = tokio::process::Command::new("sleep").arg("60").kill_on_drop(true).spawn().unwrap();
        let root = if Path::new("/sys/fs/cgroup/cgroup.controllers").exists() { "" } else { "pids" };
        let members = format!("/sys/fs/cgroup/{root}{}/shims/{pod}/cgroup.procs", node.cgroup());
        fs::write(members, process.id().unwrap().to_string()).unwrap();
        node.remove_pod(&pod).await;
        assert!(!tokio::time::timeout(TIMEOUT, process.wait()).await.unwrap().unwrap().success());
    });
}

mod nightly {
    use kontiki_runtime::limits::{SHIM_RECOVERY_WAIT, SHIM_REQUEST_TIMEOUT};

    use super::*;

    const STALL: Duration = SHIM_REQUEST_TIMEOUT.saturating_add(Duration::from_secs(5));

    #[test]
    fn a_stalled_start_succeeds_late() {
        in_a_pod("frozen", async |node, pod| {
            let container_id = node.create(pod, shell("main", "sleep 1000")).await;
            set(node, "frozen", [("freezer", "freezer.state", "FROZEN"), ("", "cgroup.freeze", "1")]);
            let mut runtime = node.runtime.clone();
            let thaw = async {
                tokio::time::sleep(STALL).await;
                set(node, "frozen", [("freezer", "freezer.state", "THAWED"), ("", "cgroup.freeze", "0")]);
            };
            tokio::join!(runtime.start_container(StartContainerRequest { container_id }), thaw).0.unwrap();
        });
    }

    #[test]
    fn a_stalled_shim_completes_a_creation_and_drops_an_abandoned_exec() {
        in_a_pod("stalled", async |node, pod| {
            let id = node.run_container(pod, shell("main", "sleep 1000")).await;
            let (shim, mut runtime) = (node.shim_pid(pod).await.to_string(), node.runtime.clone());
            assert!(run("kill", &["-STOP", &shim]));
            let exec = async {
                let request = ExecSyncRequest {
                    container_id: id.clone(),
                    cmd: strings(&["touch", "/late"]),
                    timeout: 1,
                };
                let (outcome, ()) = tokio::join!(runtime.exec_sync(request), tokio::time::sleep(STALL));
                assert!(run("kill", &["-CONT", &shim]));
                outcome
            };
            let (created, exec) = tokio::join!(node.try_create(pod, shell("late", "true")), exec);
            assert_eq!(exec.unwrap_err().code(), tonic::Code::DeadlineExceeded);
            node.start_container(&created.unwrap()).await;
            assert_eq!(node.exec(&id, &["test", "-e", "/late"]).await.1, 1);
        });
    }

    #[test]
    fn a_restarted_runtime_keeps_the_containers_of_a_stalled_shim() {
        in_a_pod("adopt", async |node, pod| {
            let id = node.run_container(pod, shell("main", "sleep 1000")).await;
            let shim = node.shim_pid(pod).await.to_string();
            assert!(run("kill", &["-STOP", &shim]));
            node.kill_and_restart().await;
            let state = node.status(&id).await.state();
            assert!(run("kill", &["-CONT", &shim]));
            assert_eq!(state, ContainerState::ContainerRunning);
            assert_eq!(node.exec(&id, &["true"]).await.1, 0);
        });
    }

    #[test]
    fn a_restarted_runtime_waits_for_all_stalled_shims_at_once() {
        on_a_node("several", async |node| {
            let mut stalled = Vec::new();
            for name in ["a", "b", "c"] {
                let pod = node.run_pod(&node.pod(name)).await;
                let id = node.run_container(&pod, shell("main", "sleep 1000")).await;
                let shim = node.shim_pid(&pod).await.to_string();
                assert!(run("kill", &["-STOP", &shim]));
                stalled.push((pod, id, shim));
            }
            let start = Instant::now();
            node.kill_and_restart().await;
            node.status(&stalled[0].1).await;
            let elapsed = start.elapsed();
            for (pod, _, shim) in stalled {
                assert!(run("kill", &["-CONT", &shim]));
                node.remove_pod(&pod).await;
            }
            assert!(elapsed < SHIM_RECOVERY_WAIT * 3, "{elapsed:?}");
        });
    }
}
