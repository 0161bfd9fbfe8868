//! Crashes the agent after each side effect of pod setup and cleanup in turn. The restarted agent must finish
//! the work, without leaking or losing anything.

pub(super) mod fuse;

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use client::DeleteParams;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use serde_json::{from_value, json};

use self::fuse::Fuse;
use super::{Node, is_ready, phase};
use crate::{spec, sys::Kernel, volume};

#[tokio::test(start_paused = true)]
async fn an_interrupted_setup_is_completed() {
    at_every_step(async |run| {
        run.arm();
        run.create().await;
        run.until(Goal::Ready).await;
        run.restart().await;
        run.until(Goal::Ready).await;
        for call in ["run_sandbox", "start_container setup", "start_container web"] {
            assert_eq!(run.node.count(call), 1, "{:#?}", run.node.runtime.calls());
        }
        for (volume, text) in [("/settings", "blue"), ("/secret", "red")] {
            assert_eq!(fs::read_to_string(run.mount("web", volume).join("color")).unwrap(), text);
            // The link to the file, `..data`, and a single generation of files.
            assert_eq!(volume::entries(&run.mount("web", volume)).unwrap().len(), 3);
        }
        for volume in ["/secret", "/memory", "/part"] {
            assert!(run.node.kernel.is_mount_point(&run.mount("web", volume)).unwrap(), "{volume}");
        }
        assert!(run.mount("web", "/scratch").join("setup").exists(), "the init container's output is lost");
        run.delete(None).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_setup_is_undone_if_the_pod_is_deleted_meanwhile() {
    for grace_seconds in [None, Some(0)] {
        at_every_step(async |run| {
            run.arm();
            run.create().await;
            run.until(Goal::Ready).await;
            run.stop().await;
            run.delete(grace_seconds).await;
            run.node.start_agent();
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_cleanup_is_completed() {
    for (grace_seconds, is_orphan) in [(None, false), (Some(0), false), (Some(0), true)] {
        at_every_step(async |run| {
            run.create().await;
            run.until(Goal::Ready).await;
            if is_orphan {
                run.stop().await;
            }
            run.arm();
            run.delete(grace_seconds).await;
            if is_orphan {
                run.node.start_agent();
            }
            run.until(Goal::Removed).await;
            run.restart().await;
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_completed_pod_keeps_its_result_and_does_not_run_again() {
    at_every_step(async |run| {
        run.create().await;
        run.until(Goal::Ready).await;
        run.arm();
        run.node.runtime.exit("web", 0);
        run.until(Goal::Succeeded).await;
        run.restart().await;
        run.until(Goal::Succeeded).await;
        assert_eq!(run.node.count("start_container"), 2);
        assert!(run.logs.iter().all(|log| log.exists()));
        run.delete(None).await;
    })
    .await;
}

/// Repeats a scenario with a crash after 0, 1, 2, ... side effects, until a run completes without a crash.
/// The scenario must delete its pod.
async fn at_every_step(scenario: impl AsyncFn(&mut Run)) {
    for steps in 0.. {
        println!("allowing {steps} side effects");
        let fuse = Arc::<Fuse>::default();
        let node = Node::start_with(Some(fuse.clone())).await;
        let mut run = Run { node, fuse, steps, has_crashed: false, logs: Vec::new() };
        scenario(&mut run).await;
        run.until(Goal::Removed).await;
        run.stop().await;
        for log in &run.logs {
            assert!(run.fuse.archived.lock().contains(log), "{log:?} was not archived");
        }
        assert!(run.node.dir.path().join("host/part/data").exists(), "data on the host is lost");
        if !run.has_crashed {
            return assert!(steps > 0, "no side effect was counted");
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Goal {
    Ready,
    /// The pod has succeeded, and its volumes are unmounted.
    Succeeded,
    /// Nothing is left of the pod.
    Removed,
}

/// One run of a scenario.
struct Run {
    node: Node,
    fuse: Arc<Fuse>,
    steps: usize,
    has_crashed: bool,
    /// The log files that containers have written.
    logs: Vec<PathBuf>,
}

impl Run {
    /// Starts the countdown to the crash.
    fn arm(&self) {
        *self.fuse.steps_left.lock() = Some(self.steps);
    }

    async fn stop(&mut self) {
        self.has_crashed |= self.fuse.has_blown();
        self.node.stop_agent().await;
        // Paused time advances only after the agent's blocking tasks have finished.
        tokio::time::sleep(Duration::from_secs(1)).await;
        *self.fuse.steps_left.lock() = None;
    }

    async fn restart(&mut self) {
        self.stop().await;
        self.node.start_agent();
    }

    async fn create(&self) {
        let Node { client, dir, .. } = &self.node;
        fs::create_dir_all(dir.path().join("host/part/data")).unwrap();
        let object =
            |color| json!({"metadata": {"name": "c", "namespace": "default"}, "data": {"color": color}});
        client.create::<ConfigMap>(&from_value(object("blue")).unwrap()).await.unwrap();
        client.create::<Secret>(&from_value(object("cmVk")).unwrap()).await.unwrap();
        let mount = |name: &str| json!({"name": name, "mountPath": format!("/{name}")});
        let spec = json!({
            "restartPolicy": "Never", "hostUsers": false, "securityContext": {"fsGroup": 7},
            "initContainers": [{"name": "setup", "image": "setup:1", "volumeMounts": [mount("scratch")]}],
            "containers": [{"name": "web", "image": "web:1",
                "lifecycle": {"preStop": {"exec": {"command": ["drain"]}}},
                "volumeMounts": [mount("scratch"), mount("memory"), mount("settings"), mount("secret"),
                    {"name": "host", "mountPath": "/part", "subPath": "part"}]}],
            "volumes": [
                {"name": "scratch", "emptyDir": {}},
                {"name": "memory", "emptyDir": {"medium": "Memory"}},
                {"name": "settings", "configMap": {"name": "c"}},
                {"name": "secret", "secret": {"secretName": "c"}},
                {"name": "host", "hostPath": {"path": dir.path().join("host")}}],
        });
        self.node.create(spec).await;
    }

    async fn delete(&self, grace_seconds: Option<i64>) {
        let deletion = DeleteParams::default().grace_period(grace_seconds);
        self.node.client.namespaced::<Pod>("default").delete_with("p", &deletion).await.unwrap();
    }

    /// Waits until the goal is reached or the agent has crashed.
    async fn until(&mut self, goal: Goal) {
        for _ in 0..300 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let pod = self.node.pod().await;
            let is_reached = match goal {
                Goal::Ready => pod.inspect(|pod| self.run_containers(pod)).is_some_and(|pod| is_ready(&pod)),
                Goal::Succeeded => {
                    pod.is_some_and(|pod| phase(&pod) == "Succeeded") && self.mounts().is_empty()
                }
                Goal::Removed => {
                    pod.is_none() && self.node.runtime.counts() == (0, 0) && self.paths().is_empty()
                }
            };
            if is_reached || self.fuse.has_blown() {
                return;
            }
        }
        let status = self.node.pod().await.map(|pod| pod.status);
        panic!("never {goal:?}: {status:?}, {:?}, {:#?}", self.node.runtime.calls(), self.paths());
    }

    /// Makes each running container write a log and a file, and the init container exit.
    fn run_containers(&mut self, pod: &Pod) {
        let logs = self.node.dir.path().join(format!("logs/pods/default_p_{}", spec::uid(pod)));
        for name in self.node.runtime.running() {
            let log = logs.join(self.node.runtime.config(&name).unwrap().log_path);
            fs::create_dir_all(logs.join(&name)).unwrap();
            fs::write(&log, "").unwrap();
            self.logs.push(log);
            fs::write(self.mount(&name, "/scratch").join(&name), "").unwrap();
        }
        self.node.runtime.exit("setup", 0);
    }

    /// Returns the host path of a container's mount.
    fn mount(&self, container: &str, path: &str) -> PathBuf {
        let mut mounts = self.node.runtime.config(container).unwrap().mounts.into_iter();
        mounts.find(|mount| mount.container_path == path).unwrap().host_path.into()
    }

    fn mounts(&self) -> Vec<PathBuf> {
        self.node.kernel.mounts_below(Path::new("/")).unwrap()
    }

    /// Lists all mounts, and all files except those that outlive pods.
    fn paths(&self) -> Vec<PathBuf> {
        let root = self.node.dir.path();
        let permanent =
            ["pods", "logs/pods", "logs/containers", "host/part/data", "image_manager/pulls.json"]
                .map(|name| root.join(name));
        let files =
            below(root).into_iter().filter(|path| !permanent.iter().any(|kept| kept.starts_with(path)));
        files.chain(self.mounts()).collect()
    }
}

fn below(dir: &Path) -> Vec<PathBuf> {
    volume::entries(dir)
        .unwrap()
        .into_iter()
        .flat_map(|path| below(&path).into_iter().chain([path]))
        .collect()
}
