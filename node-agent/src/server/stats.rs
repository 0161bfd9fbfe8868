//! `/stats/summary`: node, pod and container resource usage in the kubelet's format.

use std::{
    collections::{BTreeMap, HashMap},
    path::Path,
};

use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::{
    cri::{Selector, labels, v1},
    csi::maintenance,
    shared::Shared,
    sys::{
        clock::{from_nanos, to_nanos},
        counters,
        facts::{self, Consumption},
    },
};

/// Sandbox-level statistics of a pod.
#[derive(Default)]
struct SandboxStats {
    network: Option<v1::NetworkUsage>,
    processes: Option<u64>,
}

/// Container creation times in nanoseconds since the epoch, by ID.
type Starts = HashMap<String, i64>;

/// Stores the last CPU time samples to compute usage rates.
#[derive(Default)]
pub struct Sampler {
    last: Mutex<HashMap<String, Sample>>,
}

#[derive(Clone, Copy)]
struct Sample {
    at_nanos: i64,
    cpu_nanos: u64,
    rate: u64,
}

impl Sampler {
    /// Returns the CPU usage since the last sample, in nanocores.
    fn rate(&self, key: &str, at_nanos: i64, cpu_nanos: u64) -> u64 {
        let mut last = self.last.lock();
        let rate = match last.get(key) {
            Some(before) if at_nanos > before.at_nanos && cpu_nanos >= before.cpu_nanos => {
                let used = u128::from(cpu_nanos - before.cpu_nanos) * 1_000_000_000;
                let span = u128::try_from(at_nanos - before.at_nanos).unwrap_or(1);
                u64::try_from(used / span).unwrap_or(0)
            }
            Some(before) => before.rate,
            None => 0,
        };
        last.insert(key.to_owned(), Sample { at_nanos, cpu_nanos, rate });
        rate
    }

    /// Drops the samples of removed containers.
    fn retain(&self, present: &[String]) {
        self.last.lock().retain(|key, _| key.is_empty() || present.contains(key));
    }
}

/// Builds the `/stats/summary` response.
pub async fn summary(shared: &Shared, sampler: &Sampler) -> Value {
    let now = shared.clock.now();
    // Omit statistics that the runtime cannot provide.
    let (containers, sandboxes, listed) = tokio::join!(
        shared.runtime.container_stats(),
        shared.runtime.sandbox_stats(),
        shared.runtime.list_containers(Selector::new())
    );
    let containers = containers.unwrap_or_default();
    let ids: Vec<String> =
        containers.iter().filter_map(|c| c.attributes.as_ref()).map(|a| a.id.clone()).collect();
    sampler.retain(&ids);
    let sandboxes = sandboxes.unwrap_or_default().into_iter().filter_map(|s| {
        let uid = s.attributes?.labels.get(labels::POD_UID)?.clone();
        let linux = s.linux?;
        let processes = linux.process.and_then(|process| process.process_count).map(|count| count.value);
        Some((uid, SandboxStats { network: linux.network, processes }))
    });
    let started = listed.unwrap_or_default().into_iter().map(|c| (c.id, c.created_at)).collect();
    json!({
        "node": node(shared, sampler, now),
        "pods": with_volumes(shared, &now.to_string(), pods(sampler, &containers, &sandboxes.collect(), &started)),
    })
}

/// Adds the available volume usage statistics to each pod.
fn with_volumes(shared: &Shared, time: &str, mut pods: Vec<Value>) -> Vec<Value> {
    let usages = shared.csi.usages();
    for pod in &mut pods {
        let reference = pod["podRef"].clone();
        let Some(volumes) = reference["uid"].as_str().and_then(|uid| usages.get(uid)) else { continue };
        let row = |usage: &maintenance::Usage| {
            let ([available, capacity, used], [free, inodes, inodes_used]) = (usage.bytes, usage.inodes);
            let mut row = json!({
                "time": time, "name": usage.volume,
                "availableBytes": available, "capacityBytes": capacity, "usedBytes": used,
                "inodesFree": free, "inodes": inodes, "inodesUsed": inodes_used,
            });
            if let Some(claim) = &usage.claim {
                row["pvcRef"] = json!({"name": claim, "namespace": reference["namespace"]});
            }
            row
        };
        pod["volume"] = volumes.iter().map(row).collect();
    }
    pods
}

fn node(shared: &Shared, sampler: &Sampler, now: Timestamp) -> Value {
    let used = Consumption::read();
    let time = now.to_string();
    let (processes, ids) = facts::processes();
    json!({
        "nodeName": shared.options.node_name,
        "startTime": facts::boot_time().to_string(),
        "rlimit": {"time": time, "maxpid": ids, "curproc": processes},
        "swap": {"time": time, "swapUsageBytes": used.swap_bytes},
        "cpu": {
            "time": time,
            "usageNanoCores": sampler.rate("", to_nanos(now), used.cpu_nanos),
            "usageCoreNanoSeconds": used.cpu_nanos,
        },
        "memory": {
            "time": time,
            "availableBytes": used.available_bytes,
            "usageBytes": used.memory_usage_bytes,
            "workingSetBytes": used.working_set_bytes,
            "rssBytes": used.rss_bytes,
        },
        "network": counters::main_interface(Path::new("/proc/thread-self")).map(|(name, row)| {
            let bytes = |at: usize| row.get(at).map(|bytes| *bytes as u64);
            json!({"time": time, "name": name, "rxBytes": bytes(0), "txBytes": bytes(8)})
        }),
        "fs": file_system(&shared.options.root_dir, &time),
    })
}

fn file_system(path: &Path, time: &str) -> Value {
    let (capacity, available) = facts::disk(path).unwrap_or_default();
    let (inodes, free) = facts::inodes(path).unwrap_or_default();
    json!({
        "time": time,
        "capacityBytes": capacity,
        "availableBytes": available,
        "usedBytes": capacity.saturating_sub(available),
        "inodes": inodes,
        "inodesFree": free,
        "inodesUsed": inodes.saturating_sub(free),
    })
}

fn pods(
    sampler: &Sampler,
    containers: &[v1::ContainerStats],
    sandboxes: &BTreeMap<String, SandboxStats>,
    started: &Starts,
) -> Vec<Value> {
    let mut by_pod: BTreeMap<&str, Vec<&v1::ContainerStats>> = BTreeMap::new();
    for stats in containers {
        let uid = stats.attributes.as_ref().and_then(|a| a.labels.get(labels::POD_UID));
        if let Some(uid) = uid {
            by_pod.entry(uid).or_default().push(stats);
        }
    }
    by_pod.into_iter().map(|(uid, stats)| pod(sampler, uid, &stats, sandboxes.get(uid), started)).collect()
}

fn pod(
    sampler: &Sampler,
    uid: &str,
    stats: &[&v1::ContainerStats],
    sandbox_usage: Option<&SandboxStats>,
    started: &Starts,
) -> Value {
    let label = |key: &str| {
        let first = stats.first().and_then(|s| s.attributes.as_ref());
        first.and_then(|a| a.labels.get(key)).cloned().unwrap_or_default()
    };
    let rows: Vec<Usage> = stats.iter().map(|s| Usage::of(s, sampler, started)).collect();
    let mut pod = json!({
        "startTime": rows.iter().map(|r| r.started).min().map(|at| at.to_string()),
        "podRef": {"name": label(labels::POD_NAME), "namespace": label(labels::POD_NAMESPACE), "uid": uid},
        "containers": rows.iter().map(Usage::json).collect::<Vec<_>>(),
        "cpu": {
            "time": rows.first().map(|r| r.time.clone()),
            "usageNanoCores": rows.iter().map(|r| r.rate).sum::<u64>(),
            "usageCoreNanoSeconds": rows.iter().map(|r| r.cpu_nanos).sum::<u64>(),
        },
        "memory": {
            "time": rows.first().map(|r| r.time.clone()),
            "usageBytes": rows.iter().map(|r| r.usage_bytes).sum::<u64>(),
            "workingSetBytes": rows.iter().map(|r| r.working_set_bytes).sum::<u64>(),
            "rssBytes": rows.iter().map(|r| r.rss_bytes).sum::<u64>(),
        },
    });
    if let Some(count) = sandbox_usage.and_then(|sandbox_usage| sandbox_usage.processes) {
        pod["process_stats"] = json!({ "process_count": count });
    }
    let network = sandbox_usage.and_then(|sandbox_usage| sandbox_usage.network.as_ref());
    if let Some(interface) = network.and_then(|n| n.default_interface.as_ref()) {
        pod["network"] = json!({
            "time": rows.first().map(|r| r.time.clone()),
            "name": interface.name,
            "rxBytes": value(interface.rx_bytes.as_ref()),
            "txBytes": value(interface.tx_bytes.as_ref()),
        });
    }
    pod
}

/// The resource usage of one container.
pub struct Usage {
    name: String,
    started: Timestamp,
    time: String,
    cpu_nanos: u64,
    rate: u64,
    usage_bytes: u64,
    working_set_bytes: u64,
    rss_bytes: u64,
    rootfs_bytes: u64,
}

impl Usage {
    fn of(stats: &v1::ContainerStats, sampler: &Sampler, started: &Starts) -> Self {
        let cpu = stats.cpu.unwrap_or_default();
        let memory = stats.memory.unwrap_or_default();
        let attributes = stats.attributes.clone().unwrap_or_default();
        let cpu_nanos = value(cpu.usage_core_nano_seconds.as_ref());
        let reported = value(cpu.usage_nano_cores.as_ref());
        let rate =
            if reported > 0 { reported } else { sampler.rate(&attributes.id, cpu.timestamp, cpu_nanos) };
        let started = started.get(&attributes.id).copied().unwrap_or(0);
        Self {
            started: from_nanos(started).unwrap_or(Timestamp::UNIX_EPOCH),
            name: attributes.labels.get(labels::CONTAINER_NAME).cloned().unwrap_or_default(),
            time: from_nanos(cpu.timestamp).unwrap_or(Timestamp::UNIX_EPOCH).to_string(),
            cpu_nanos,
            rate,
            usage_bytes: value(memory.usage_bytes.as_ref()),
            working_set_bytes: value(memory.working_set_bytes.as_ref()),
            rss_bytes: value(memory.rss_bytes.as_ref()),
            rootfs_bytes: value(stats.writable_layer.as_ref().and_then(|l| l.used_bytes.as_ref())),
        }
    }

    fn json(&self) -> Value {
        json!({
            "name": self.name,
            "startTime": self.started.to_string(),
            "cpu": {
                "time": self.time,
                "usageNanoCores": self.rate,
                "usageCoreNanoSeconds": self.cpu_nanos,
            },
            "memory": {
                "time": self.time,
                "usageBytes": self.usage_bytes,
                "workingSetBytes": self.working_set_bytes,
                "rssBytes": self.rss_bytes,
            },
            "rootfs": {"time": self.time, "usedBytes": self.rootfs_bytes},
        })
    }
}

/// Unwraps an optional CRI integer, defaulting to 0.
pub fn value(number: Option<&v1::UInt64Value>) -> u64 {
    number.map_or(0, |n| n.value)
}

#[cfg(test)]
mod tests {
    use super::Sampler;

    #[test]
    fn rates_are_computed_from_two_samples() {
        let sampler = Sampler::default();
        assert_eq!(sampler.rate("c", 1_000, 0), 0);
        assert_eq!(sampler.rate("c", 2_000, 500), 500_000_000);
        assert_eq!(sampler.rate("c", 2_000, 500), 500_000_000, "the same sample again says the same");
    }
}
