//! Resource usage statistics for containers and pods.

use std::fs;
use std::sync::Arc;
use std::time::Instant;

use proto::cri::{
    ContainerAttributes, ContainerStats, CpuUsage, FilesystemIdentifier, FilesystemUsage, IoUsage,
    LinuxPodSandboxStats, MemoryUsage, NetworkInterfaceUsage, NetworkUsage, PodSandboxAttributes,
    PodSandboxStats, ProcessUsage, UInt64Value,
};

use super::container::Container;
use super::sandbox::Sandbox;
use super::status::listed;
use super::{Runtime, blocking, now_ns};
use crate::error::Result;
use crate::limits::{CPU_WINDOW_MIN, WALK_AGE_MAX, WALK_ALWAYS_INODES_MAX, WALK_DISK_PERCENT};
use crate::sys::cgroup::Usage;
use crate::sys::files;

/// The disk usage found by walking a writable layer.
#[derive(Clone, Copy, Debug)]
pub struct Walk {
    at: Instant,
    /// The disk's free blocks and inodes when the walk started.
    free: [u64; 2],
    bytes: u64,
    inodes: u64,
}

impl Walk {
    /// Whether this disk usage measurement can be reused instead of walking the writable layer again.
    fn is_reusable(&self, now: Instant, free: [u64; 2]) -> bool {
        let is_alike = |(then, now): (u64, u64)| then.abs_diff(now) <= then / 100 * WALK_DISK_PERCENT;
        self.inodes > WALK_ALWAYS_INODES_MAX
            && now.duration_since(self.at) < WALK_AGE_MAX
            && self.free.into_iter().zip(free).all(is_alike)
    }
}

fn value(value: u64) -> Option<UInt64Value> {
    Some(UInt64Value { value })
}

impl Container {
    /// Returns the writable layer's disk usage. Blocks the calling thread. Concurrent callers share one walk.
    fn walk(&self) -> Walk {
        let mut last = self.last_walk.lock();
        let free = rustix::fs::statvfs(&self.directory).map_or([0; 2], |disk| [disk.f_bfree, disk.f_ffree]);
        if let Some(walk) = last.filter(|walk| walk.is_reusable(Instant::now(), free)) {
            return walk;
        }
        // Writes to the image's `VOLUME`s also count toward the container's ephemeral storage limit.
        let [root, volumes] =
            ["upper", super::record::ANONYMOUS_VOLUMES].map(|name| files::usage(&self.directory.join(name)));
        *last.insert(Walk { at: Instant::now(), free, bytes: root.0 + volumes.0, inodes: root.1 + volumes.1 })
    }
}

/// Measures a CPU rate between requests. There is no background sampling, which would cost an idle node CPU time.
#[derive(Debug, Default)]
pub struct CpuRate {
    last: parking_lot::Mutex<Option<Sample>>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    at_ns: i64,
    cpu_ns: u64,
    /// The average usage since the sample before this one.
    nanocores: Option<u64>,
}

impl CpuRate {
    /// Returns the average usage since the previous sample, or since `created_ns` if there is none, in nanocores.
    /// A recent rate is reused, so that one client's request does not shrink another's window.
    fn measure(&self, created_ns: i64, at_ns: i64, cpu_ns: u64) -> Option<u64> {
        let mut slot = self.last.lock();
        let last = slot.unwrap_or(Sample { at_ns: created_ns, cpu_ns: 0, nanocores: None });
        if last.nanocores.is_some() && u128::from(at_ns.abs_diff(last.at_ns)) < CPU_WINDOW_MIN.as_nanos() {
            return last.nanocores;
        }
        let elapsed = u64::try_from(at_ns - last.at_ns).ok().filter(|elapsed| *elapsed > 0);
        let nanocores = elapsed.map(|elapsed| {
            let used = u128::from(cpu_ns.saturating_sub(last.cpu_ns)) * 1_000_000_000 / u128::from(elapsed);
            u64::try_from(used).unwrap_or(u64::MAX)
        });
        *slot = Some(Sample { at_ns, cpu_ns, nanocores });
        nanocores
    }
}

impl Runtime {
    /// Returns the resource usage of a container. Only a running one has CPU and memory usage.
    pub async fn container_stats(&self, container: &Arc<Container>) -> Result<ContainerStats> {
        let upper = container.directory.join("upper");
        let walked = Arc::clone(container);
        // The sandbox's files are writable too. Their first block holds the generated content.
        let shared = self.sandbox(&container.sandbox).ok().map(|sandbox| sandbox.etc_files());
        let (Walk { bytes, inodes, .. }, added) = blocking(move || {
            let added = shared.iter().flatten().map(|(path, _)| files::usage(path).0.saturating_sub(4096));
            Ok((walked.walk(), added.sum::<u64>()))
        })
        .await?;
        let now = now_ns();
        let usage = container.check_running().ok().map(|()| self.cgroups.usage(&container.record.cgroup));
        Ok(ContainerStats {
            attributes: Some(ContainerAttributes {
                id: container.id.clone(),
                metadata: container.config.metadata.clone(),
                labels: listed(&container.config.labels),
                annotations: listed(&container.config.annotations),
            }),
            cpu: usage.map(|usage| cpu(now, &usage, &container.cpu_rate, container.record.created_ns)),
            memory: usage.map(|usage| memory(now, &usage)),
            writable_layer: Some(FilesystemUsage {
                timestamp: now,
                fs_id: Some(FilesystemIdentifier { mountpoint: upper.display().to_string() }),
                used_bytes: value(bytes + added),
                inodes_used: value(inodes),
            }),
            swap: None,
            io: usage.and_then(|usage| io(now, &usage)),
        })
    }

    /// Returns the resource usage of a pod and its containers.
    pub async fn sandbox_stats(&self, sandbox: &Arc<Sandbox>) -> Result<PodSandboxStats> {
        let mut containers = Vec::new();
        for container in self.containers_of(&sandbox.id) {
            containers.push(self.container_stats(&container).await?);
        }
        let now = now_ns();
        let usage = self.cgroups.usage(&sandbox.record.lock().cgroup);
        let created_ns = sandbox.record.lock().created_ns;
        let shim = sandbox.description.lock().as_ref().map(|description| description.pid);
        let network =
            shim.filter(|_| sandbox.is_ready() && !sandbox.on_host_network()).map(|pid| network(now, pid));
        let linux = LinuxPodSandboxStats {
            cpu: Some(cpu(now, &usage, &sandbox.cpu_rate, created_ns)),
            memory: Some(memory(now, &usage)),
            network,
            process: Some(ProcessUsage { timestamp: now, process_count: value(usage.pids) }),
            containers,
            io: io(now, &usage),
        };
        Ok(PodSandboxStats {
            attributes: Some(PodSandboxAttributes {
                id: sandbox.id.clone(),
                metadata: sandbox.config.metadata.clone(),
                labels: listed(&sandbox.config.labels),
                annotations: listed(&sandbox.config.annotations),
            }),
            linux: Some(linux),
            windows: None,
        })
    }
}

fn cpu(timestamp: i64, usage: &Usage, rate: &CpuRate, created_ns: i64) -> CpuUsage {
    let usage_nano_cores = rate.measure(created_ns, timestamp, usage.cpu_ns).and_then(value);
    CpuUsage {
        timestamp,
        usage_core_nano_seconds: value(usage.cpu_ns),
        usage_nano_cores,
        psi: usage.cpu_pressure,
    }
}

fn io(timestamp: i64, usage: &Usage) -> Option<IoUsage> {
    usage.io_pressure.map(|psi| IoUsage { timestamp, psi: Some(psi) })
}

fn memory(timestamp: i64, usage: &Usage) -> MemoryUsage {
    let limit = usage.memory_limit_bytes;
    MemoryUsage {
        timestamp,
        working_set_bytes: value(usage.working_set_bytes),
        available_bytes: (limit > 0)
            .then(|| UInt64Value { value: limit.saturating_sub(usage.working_set_bytes) }),
        usage_bytes: value(usage.memory_bytes),
        rss_bytes: value(usage.rss_bytes),
        page_faults: value(usage.page_faults),
        major_page_faults: value(usage.major_page_faults),
        psi: usage.memory_pressure,
    }
}

/// Reads the pod's interface counters through the shim, which runs in the pod's network namespace.
fn network(timestamp: i64, shim: u32) -> NetworkUsage {
    let table = fs::read_to_string(format!("/proc/{shim}/net/dev")).unwrap_or_default();
    let interfaces = interfaces(&table);
    NetworkUsage { timestamp, default_interface: default_interface(&interfaces).cloned(), interfaces }
}

/// Prefers `eth0`, because kernel modules add devices such as `tunl0` to every network namespace.
fn default_interface(all: &[NetworkInterfaceUsage]) -> Option<&NetworkInterfaceUsage> {
    all.iter().find(|interface| interface.name == "eth0").or(all.first())
}

fn interfaces(table: &str) -> Vec<NetworkInterfaceUsage> {
    let rows = table.lines().filter_map(|line| line.split_once(':'));
    let rows = rows.map(|(name, rest)| (name.trim(), rest)).filter(|(name, _)| *name != "lo");
    rows.map(|(name, rest)| {
        let numbers: Vec<u64> = rest.split_whitespace().map(|word| word.parse().unwrap_or(0)).collect();
        let at = |position: usize| value(numbers.get(position).copied().unwrap_or(0));
        NetworkInterfaceUsage {
            name: name.into(),
            rx_bytes: at(0),
            rx_errors: at(2),
            tx_bytes: at(8),
            tx_errors: at(10),
        }
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_layer_is_walked_once_a_minute_unless_its_disk_fills() {
        let large = Walk { at: Instant::now(), free: [1000, 0], bytes: 0, inodes: 100_000 };
        let soon = large.at + WALK_AGE_MAX / 2;
        assert!(large.is_reusable(soon, [995, 0]));
        assert!(!large.is_reusable(soon, [980, 0]));
        assert!(!large.is_reusable(large.at + WALK_AGE_MAX, large.free));
        assert!(!Walk { inodes: 20, ..large }.is_reusable(soon, large.free));
    }

    #[test]
    fn a_cpu_rate_is_reused_for_a_second() {
        let rate = CpuRate::default();
        for (at_ms, cpu_ms, millicores) in [(3000, 1000, 500), (3001, 1001, 500), (4000, 1250, 250)] {
            let measured = rate.measure(1_000_000_000, at_ms * 1_000_000, cpu_ms * 1_000_000);
            assert_eq!(measured, Some(millicores * 1_000_000), "{at_ms}");
        }
    }

    #[test]
    fn interface_counters_are_read_from_the_kernel_table() {
        let table = "Inter-|   Receive  |  Transmit\n face |bytes packets errs\n    lo: 5 1 0 0 0 0 0 0 5 1 0 0 0 0 0 0\n  \
                     eth0: 1500 10 1 0 0 0 0 0 900 9 2 0 0 0 0 0\n";
        let all = interfaces(table);
        assert_eq!(all.len(), 1);
        let one = &all[0];
        assert_eq!(one.name, "eth0");
        let numbers =
            [one.rx_bytes, one.rx_errors, one.tx_bytes, one.tx_errors].map(|field| field.unwrap().value);
        assert_eq!(numbers, [1500, 1, 900, 2]);
    }

    #[test]
    fn the_default_interface_is_eth0_if_it_exists() {
        for (table, expected) in [("tunl0: 0\neth0: 1", "eth0"), ("net1: 0\nnet2: 1", "net1")] {
            assert_eq!(default_interface(&interfaces(table)).unwrap().name, expected);
        }
    }
}
