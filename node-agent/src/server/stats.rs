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
        Some((uid, s.linux?))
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
    sandboxes: &BTreeMap<String, v1::LinuxPodSandboxStats>,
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
    sandbox: Option<&v1::LinuxPodSandboxStats>,
    started: &Starts,
) -> Value {
    let label = |key: &str| {
        let first = stats.first().and_then(|s| s.attributes.as_ref());
        first.and_then(|a| a.labels.get(key)).cloned().unwrap_or_default()
    };
    let rows: Vec<Value> = stats.iter().map(|s| container(s, sampler, started)).collect();
    let time = rows.first().map(|row| &row["cpu"]["time"]);
    let total =
        |group: &str, field: &str| rows.iter().filter_map(|row| row[group][field].as_u64()).sum::<u64>();
    let mut pod = json!({
        "startTime": stats.iter().map(|s| start_time(s, started)).min().map(|at| at.to_string()),
        "podRef": {"name": label(labels::POD_NAME), "namespace": label(labels::POD_NAMESPACE), "uid": uid},
        "containers": rows,
        "cpu": {
            "time": time,
            "usageNanoCores": total("cpu", "usageNanoCores"),
            "usageCoreNanoSeconds": total("cpu", "usageCoreNanoSeconds"),
        },
        "memory": {
            "time": time,
            "usageBytes": total("memory", "usageBytes"),
            "workingSetBytes": total("memory", "workingSetBytes"),
            "rssBytes": total("memory", "rssBytes"),
        },
    });
    if let Some(count) = sandbox.and_then(|sandbox| sandbox.process.as_ref()?.process_count.as_ref()) {
        pod["process_stats"] = json!({ "process_count": count.value });
    }
    let network = sandbox.and_then(|sandbox| sandbox.network.as_ref());
    if let Some(interface) = network.and_then(|n| n.default_interface.as_ref()) {
        pod["network"] = json!({
            "time": time,
            "name": interface.name,
            "rxBytes": value(interface.rx_bytes.as_ref()),
            "txBytes": value(interface.tx_bytes.as_ref()),
        });
    }
    pod
}

/// The resource usage of one container.
fn container(stats: &v1::ContainerStats, sampler: &Sampler, started: &Starts) -> Value {
    let cpu = stats.cpu.unwrap_or_default();
    let memory = stats.memory.unwrap_or_default();
    let attributes = stats.attributes.clone().unwrap_or_default();
    let cpu_nanos = value(cpu.usage_core_nano_seconds.as_ref());
    let reported = value(cpu.usage_nano_cores.as_ref());
    let rate = if reported > 0 { reported } else { sampler.rate(&attributes.id, cpu.timestamp, cpu_nanos) };
    let time = from_nanos(cpu.timestamp).unwrap_or(Timestamp::UNIX_EPOCH).to_string();
    let rootfs_bytes = value(stats.writable_layer.as_ref().and_then(|layer| layer.used_bytes.as_ref()));
    json!({
        "name": attributes.labels.get(labels::CONTAINER_NAME).cloned().unwrap_or_default(),
        "startTime": start_time(stats, started).to_string(),
        "cpu": {"time": time, "usageNanoCores": rate, "usageCoreNanoSeconds": cpu_nanos},
        "memory": {
            "time": time,
            "usageBytes": value(memory.usage_bytes.as_ref()),
            "workingSetBytes": value(memory.working_set_bytes.as_ref()),
            "rssBytes": value(memory.rss_bytes.as_ref()),
        },
        "rootfs": {"time": time, "usedBytes": rootfs_bytes},
    })
}

fn start_time(stats: &v1::ContainerStats, started: &Starts) -> Timestamp {
    let created = stats.attributes.as_ref().and_then(|attributes| started.get(&attributes.id));
    created.copied().and_then(from_nanos).unwrap_or(Timestamp::UNIX_EPOCH)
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
