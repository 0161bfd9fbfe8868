//! One measurement of the node, its pods and their containers, from which every statistics endpoint renders.
//!
//! The runtime names the running containers and measures their writable layers. Everything else comes from
//! cgroups and `/proc`. The runtime's CPU and memory usage is the fallback for a container without a cgroup.

use std::{
    collections::{BTreeMap, HashMap},
    fs,
    path::Path,
};

use jiff::Timestamp;

use crate::{
    cri::{self, Selector, v1},
    resources::{self, Qos},
    shared::Shared,
    sys::{
        cgroup,
        clock::from_nanos,
        counters::{self, Group, Row},
        facts::{self, Consumption},
    },
};

/// The resource usage of a node at one time.
#[derive(Debug, Default)]
pub struct Snapshot {
    pub at: Timestamp,
    pub node: Cgroup,
    /// The node's network interfaces, without the loopback interface.
    pub interfaces: Vec<Row>,
    /// The filesystem of the agent's root directory.
    pub disk: Disk,
    /// The cgroups of the agent and of all pods together, by their names in the summary.
    pub system: Vec<(&'static str, Cgroup)>,
    /// The pods that have a running container.
    pub pods: Vec<Pod>,
    /// Why the runtime did not list the pods.
    pub error: Option<cri::Error>,
}

/// A cgroup's counters, and the time from which they count.
#[derive(Debug, Default)]
pub struct Cgroup {
    pub created_at: Timestamp,
    pub counters: Group,
}

/// The resource usage of a pod, which includes its exited containers and memory-backed volumes.
#[derive(Debug, Default)]
pub struct Pod {
    pub metadata: v1::PodSandboxMetadata,
    pub sandbox_id: String,
    pub cgroup: Cgroup,
    /// Empty on the host network, whose traffic is the node's.
    pub interfaces: Vec<Row>,
    pub containers: Vec<Container>,
}

/// The resource usage of a running container.
#[derive(Debug, Default)]
pub struct Container {
    pub id: String,
    pub name: String,
    pub image: String,
    pub cgroup: Cgroup,
    /// The writable layer's share of its filesystem.
    pub layer: Option<Disk>,
}

/// The size of a filesystem, and how much of it is used.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    /// The device number, as `major:minor`.
    pub device: String,
    /// Available, total and used bytes.
    pub bytes: [u64; 3],
    /// Available, total and used inodes.
    pub inodes: [u64; 3],
}

impl Snapshot {
    /// Measures the node.
    pub async fn take(shared: &Shared) -> Self {
        let runtime = &shared.runtime;
        let listed = tokio::try_join!(
            runtime.list_sandboxes(Selector::new()),
            runtime.list_containers(Selector::new()),
            runtime.container_stats()
        );
        let (at, swap_bytes) = (shared.clock.now(), shared.facts.swap_bytes);
        let (root, root_dir) = (shared.options.cgroup_root.clone(), shared.options.root_dir.clone());
        let read = move || {
            let reader = Reader { mount: Path::new(cgroup::MOUNT), proc: Path::new("/proc"), root: &root };
            let (node, error) = (reader.node(swap_bytes), listed.as_ref().err().cloned());
            let (sandboxes, containers, stats) = listed.unwrap_or_default();
            Self {
                at,
                system: reader.system(node.created_at),
                node,
                interfaces: interfaces(&reader.proc.join("thread-self")),
                disk: Disk::of(&root_dir),
                pods: reader.pods(sandboxes, containers, stats),
                error,
            }
        };
        tokio::task::spawn_blocking(read).await.unwrap_or_default()
    }
}

impl Disk {
    /// Measures the filesystem that contains `path`. All values are zero if it cannot be read.
    pub fn of(path: &Path) -> Self {
        let (Ok(disk), Ok(file)) = (rustix::fs::statvfs(path), rustix::fs::stat(path)) else {
            return Self::default();
        };
        let blocks = [disk.f_bavail, disk.f_blocks, disk.f_blocks.saturating_sub(disk.f_bfree)];
        Self {
            device: format!("{}:{}", rustix::fs::major(file.st_dev), rustix::fs::minor(file.st_dev)),
            bytes: blocks.map(|count| count.saturating_mul(disk.f_frsize)),
            inodes: [disk.f_ffree, disk.f_files, disk.f_files.saturating_sub(disk.f_ffree)],
        }
    }

    /// Converts the usage that the runtime reports for one of its directories.
    pub fn of_runtime(usage: &v1::FilesystemUsage) -> Self {
        let disk = usage.fs_id.as_ref().map(|id| Self::of(Path::new(&id.mountpoint))).unwrap_or_default();
        disk.with_usage((value(usage.used_bytes.as_ref()), value(usage.inodes_used.as_ref())))
    }

    /// Returns the same filesystem with the bytes and inodes of one user.
    pub fn with_usage(&self, (bytes, inodes): (u64, u64)) -> Self {
        let mut share = self.clone();
        (share.bytes[2], share.inodes[2]) = (bytes, inodes);
        share
    }
}

/// Unwraps an optional CRI integer, defaulting to 0.
pub fn value(number: Option<&v1::UInt64Value>) -> u64 {
    number.map_or(0, |n| n.value)
}

/// Where the kernel's counters are.
struct Reader<'a> {
    mount: &'a Path,
    proc: &'a Path,
    /// The parent of the `kubepods` cgroup.
    root: &'a str,
}

impl Reader<'_> {
    /// The root of cgroup v2 has no memory usage, so the node's totals come from `/proc`.
    fn node(&self, swap_bytes: u64) -> Cgroup {
        let (used, number) = (Consumption::read(), |n: u64| Some(n as f64));
        let counters = Group {
            cpu_nanos: number(used.cpu_nanos),
            memory_bytes: number(used.memory_usage_bytes),
            working_set_bytes: number(used.working_set_bytes),
            rss_bytes: number(used.rss_bytes),
            memory_limit_bytes: number(used.working_set_bytes + used.available_bytes),
            swap_bytes: number(used.swap_bytes),
            swap_limit_bytes: number(swap_bytes),
            ..Group::read(self.mount, "/")
        };
        Cgroup { created_at: facts::boot_time(), counters }
    }

    fn system(&self, created_at: Timestamp) -> Vec<(&'static str, Cgroup)> {
        let table = counters::text(self.proc.join("self/cgroup"));
        let of = |controllers: &str| table.lines().find_map(|line| Some(line.split_once(controllers)?.1));
        let own = of(":memory:").or_else(|| of("0::")).filter(|path| *path != "/");
        let pods = resources::class_cgroup(self.root, Qos::Guaranteed);
        let read = |(name, path): (&'static str, Option<&str>)| {
            Some((name, Cgroup { created_at, counters: Group::find(self.mount, path?)? }))
        };
        [("kubelet", own), ("pods", Some(pods.as_str()))].into_iter().filter_map(read).collect()
    }

    fn pods(
        &self,
        sandboxes: Vec<v1::PodSandbox>,
        containers: Vec<v1::Container>,
        stats: Vec<v1::ContainerStats>,
    ) -> Vec<Pod> {
        let mut stats: HashMap<String, v1::ContainerStats> =
            stats.into_iter().filter_map(|one| Some((one.attributes.as_ref()?.id.clone(), one))).collect();
        let mut running = BTreeMap::<String, Vec<(v1::Container, v1::ContainerStats)>>::new();
        for container in containers {
            if container.state() == v1::ContainerState::ContainerRunning
                && let Some(stats) = stats.remove(&container.id)
            {
                running.entry(container.pod_sandbox_id.clone()).or_default().push((container, stats));
            }
        }
        let pod = |sandbox: v1::PodSandbox| {
            let containers = running.remove(&sandbox.id)?;
            Some(self.pod(sandbox, containers))
        };
        sandboxes.into_iter().filter_map(pod).collect()
    }

    fn pod(&self, sandbox: v1::PodSandbox, running: Vec<(v1::Container, v1::ContainerStats)>) -> Pod {
        let metadata = sandbox.metadata.unwrap_or_default();
        let path = |class: Qos| format!("{}/pod{}", resources::class_cgroup(self.root, class), metadata.uid);
        let classes = [Qos::Burstable, Qos::BestEffort, Qos::Guaranteed];
        let found = classes.into_iter().find_map(|class| Group::find(self.mount, &path(class)));
        let mut counters = found.unwrap_or_else(|| Group { path: path(Qos::Guaranteed), ..Group::default() });
        let containers: Vec<Container> = running
            .into_iter()
            .map(|(listed, stats)| self.container(&counters.path, listed, &stats))
            .collect();
        let total = |of: fn(&Group) -> Option<f64>| -> Option<f64> {
            containers.iter().map(|container| of(&container.cgroup.counters)).sum()
        };
        counters.cpu_nanos = counters.cpu_nanos.or(total(|group| group.cpu_nanos));
        counters.memory_bytes = counters.memory_bytes.or(total(|group| group.memory_bytes));
        counters.working_set_bytes = counters.working_set_bytes.or(total(|group| group.working_set_bytes));
        counters.rss_bytes = counters.rss_bytes.or(total(|group| group.rss_bytes));
        let node = fs::read_link(self.proc.join("thread-self/ns/net")).ok();
        let isolated = containers
            .iter()
            .filter_map(|container| Some(self.proc.join(container.cgroup.counters.process?.to_string())))
            .find(|process| fs::read_link(process.join("ns/net")).is_ok_and(|its| Some(its) != node));
        Pod {
            metadata,
            sandbox_id: sandbox.id,
            cgroup: Cgroup { created_at: from_nanos(sandbox.created_at).unwrap_or_default(), counters },
            interfaces: isolated.as_deref().map(interfaces).unwrap_or_default(),
            containers,
        }
    }

    fn container(&self, pod: &str, listed: v1::Container, stats: &v1::ContainerStats) -> Container {
        let missing = || Group { path: format!("{pod}/{}", listed.id), ..Group::default() };
        let mut counters = Group::of_container(self.mount, pod, &listed.id).unwrap_or_else(missing);
        let (cpu, memory) = (stats.cpu.unwrap_or_default(), stats.memory.unwrap_or_default());
        for (counter, reported) in [
            (&mut counters.cpu_nanos, cpu.usage_core_nano_seconds),
            (&mut counters.memory_bytes, memory.usage_bytes),
            (&mut counters.working_set_bytes, memory.working_set_bytes),
            (&mut counters.rss_bytes, memory.rss_bytes),
            (&mut counters.page_faults, memory.page_faults),
            (&mut counters.major_page_faults, memory.major_page_faults),
        ] {
            *counter = counter.or(reported.map(|number| number.value as f64));
        }
        Container {
            id: listed.id,
            name: listed.metadata.unwrap_or_default().name,
            image: listed.image.map(cri::image_name).unwrap_or_default(),
            cgroup: Cgroup { created_at: from_nanos(listed.created_at).unwrap_or_default(), counters },
            layer: stats.writable_layer.as_ref().map(Disk::of_runtime),
        }
    }
}

/// Returns a process's interfaces, except for loopback and the host side of pod interfaces.
fn interfaces(process: &Path) -> Vec<Row> {
    let mut all = counters::interfaces(process);
    all.retain(|(name, _)| name != "lo" && !counters::is_pod_interface(name));
    all
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::sys::counters::tests::tree;

    /// Measures a node with three pods: `p` has cgroups, `host` is on the host network, and `sandboxed` has
    /// no cgroups. Each has an exited container and two running ones.
    pub(crate) fn snapshot() -> Snapshot {
        let stalls = "some avg10=1.50 avg60=0.00 avg300=0.00 total=2000000\nfull avg10=0.00 total=500000\n";
        let mount = tree(&[
            ("cgroup.controllers", ""),
            ("kubepods/memory.current", "9000\n"),
            ("kubepods/burstable/podp/cpu.stat", "usage_usec 9000000\n"),
            ("kubepods/burstable/podp/memory.current", "8000\n"),
            ("kubepods/burstable/podp/memory.events", "oom_kill 1\n"),
            ("kubepods/burstable/podp/p-a/memory.events", "oom_kill 1\n"),
            ("kubepods/burstable/podp/p-a/cgroup.procs", "1\n4\n"),
            ("kubepods/burstable/podp/p-a/cpu.stat", "usage_usec 2000000\nnr_periods 10\nnr_throttled 4\n"),
            ("kubepods/burstable/podp/p-a/cpu.pressure", stalls),
            ("kubepods/burstable/podp/p-a/memory.current", "600\n"),
            ("kubepods/burstable/podp/p-a/memory.stat", "inactive_file 100\npgfault 3\n"),
            ("kubepods/burstable/podp/p-a/memory.max", "2000\n"),
            ("kubepods/burstable/podp/p-a/memory.swap.current", "7\n"),
            ("kubepods/burstable/podp/p-a/memory.swap.max", "10\n"),
            ("kubepods/burstable/podp/p-a/io.stat", "8:0 rbytes=512 wbytes=1024 rios=1 wios=2\n"),
            ("kubepods/burstable/podp/p-b/cgroup.procs", "2\n"),
            ("kubepods/podhost/host-a/cgroup.procs", "3\n"),
        ]);
        let proc = tree(&[("self/cgroup", "0::/\n")]);
        for (process, namespace) in [("thread-self", "node"), ("1", "pod"), ("2", "pod"), ("3", "node")] {
            let process = proc.path().join(process);
            for name in ["ns", "net"] {
                fs::create_dir_all(process.join(name)).unwrap();
            }
            std::os::unix::fs::symlink(namespace, process.join("ns/net")).unwrap();
            fs::write(process.join("net/dev"), "lo: 1\ntunl0: 0\neth0: 900 9 1\n").unwrap();
        }
        let (mut sandboxes, mut containers, mut stats) = (Vec::new(), Vec::new(), Vec::new());
        let number = |value| Some(v1::UInt64Value { value });
        for pod in ["p", "host", "sandboxed"] {
            let metadata = v1::PodSandboxMetadata {
                name: pod.into(),
                uid: pod.into(),
                namespace: "ns".into(),
                attempt: 0,
            };
            let (metadata, created_at) = (Some(metadata), 1_000_000_000);
            sandboxes.push(v1::PodSandbox { id: pod.into(), metadata, created_at, ..Default::default() });
            let [running, exited] =
                [v1::ContainerState::ContainerRunning, v1::ContainerState::ContainerExited];
            for (id, name, state) in [("old", "a", exited), ("a", "a", running), ("b", "b", running)] {
                let id = format!("{pod}-{id}");
                containers.push(v1::Container {
                    id: id.clone(),
                    pod_sandbox_id: pod.into(),
                    metadata: Some(v1::ContainerMetadata { name: name.into(), attempt: 0 }),
                    image: Some(v1::ImageSpec { image: "web:1".into(), ..Default::default() }),
                    state: state as i32,
                    created_at: 5_000_000_000,
                    ..Default::default()
                });
                stats.push(v1::ContainerStats {
                    attributes: Some(v1::ContainerAttributes { id, ..Default::default() }),
                    cpu: Some(v1::CpuUsage {
                        usage_core_nano_seconds: number(1_500_000_000),
                        ..Default::default()
                    }),
                    memory: Some(v1::MemoryUsage { working_set_bytes: number(4096), ..Default::default() }),
                    writable_layer: Some(v1::FilesystemUsage {
                        used_bytes: number(50),
                        ..Default::default()
                    }),
                    ..Default::default()
                });
            }
        }
        let reader = Reader { mount: mount.path(), proc: proc.path(), root: "/" };
        let counters = Group { path: "/".into(), cpu_nanos: Some(2e10), ..Group::default() };
        Snapshot {
            at: Timestamp::from_second(9).unwrap(),
            node: Cgroup { counters, ..Cgroup::default() },
            disk: Disk { device: "8:0".into(), bytes: [60, 100, 30], inodes: [6, 10, 4] },
            system: reader.system(Timestamp::UNIX_EPOCH),
            pods: reader.pods(sandboxes, containers, stats),
            ..Snapshot::default()
        }
    }

    #[test]
    fn a_pod_is_measured_by_its_cgroup_and_lists_only_running_containers() {
        let row = |pod: &Pod| {
            let Group { cpu_nanos, working_set_bytes, .. } = pod.cgroup.counters;
            (cpu_nanos, working_set_bytes, pod.containers.len(), pod.interfaces.len())
        };
        let expected = [
            (Some(9e9), Some(8000.0), 2, 2),
            (Some(3e9), Some(8192.0), 2, 0),
            (Some(3e9), Some(8192.0), 2, 0),
        ];
        assert_eq!(snapshot().pods.iter().map(row).collect::<Vec<_>>(), expected);
    }
}
