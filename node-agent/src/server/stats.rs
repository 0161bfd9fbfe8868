//! `/stats/summary`: node, pod and container resource usage in the kubelet's format.

use std::{collections::HashMap, path::Path, sync::Arc};

use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};

pub use super::usage::value;
use super::usage::{Cgroup, Disk, Pod, Snapshot};
use crate::{
    cri,
    csi::maintenance::{Usage, Usages},
    limits,
    options::Options,
    pod::start::WRITABLE_ENTRIES,
    shared::Shared,
    sys::{
        counters::{self, Row, Stalls},
        facts, tree,
    },
};

/// Stores the last CPU time samples, by cgroup, to compute usage rates.
#[derive(Default)]
pub struct Sampler {
    last: Mutex<Samples>,
    /// When the agent started.
    started_at: Timestamp,
}

type Samples = HashMap<String, Sample>;

#[derive(Clone, Copy)]
struct Sample {
    at: Timestamp,
    cpu_nanos: f64,
    nano_cores: f64,
}

impl Sampler {
    /// Creates a sampler for an agent that started at `started_at`.
    pub fn new(started_at: Timestamp) -> Self {
        Self { last: Mutex::default(), started_at }
    }

    /// Computes the CPU usage of every cgroup since its last sample or, at first, since its creation.
    fn sample(&self, snapshot: &Snapshot) -> Samples {
        let pods = snapshot.pods.iter().map(|pod| &pod.cgroup);
        let containers = snapshot.pods.iter().flat_map(|pod| &pod.containers).map(|one| &one.cgroup);
        let system = snapshot.system.iter().map(|(_, cgroup)| cgroup);
        let mut last = self.last.lock();
        let sample = |cgroup: &Cgroup| {
            let (at, cpu_nanos, path) = (snapshot.at, cgroup.counters.cpu_nanos?, &cgroup.counters.path);
            let known = last.get(path).copied().filter(|last| last.cpu_nanos <= cpu_nanos && last.at <= at);
            let before = known.unwrap_or(Sample { at: cgroup.created_at, cpu_nanos: 0.0, nano_cores: 0.0 });
            let span_s = at.duration_since(before.at).as_secs_f64();
            let is_recent = known.is_some() && span_s < limits::CPU_SAMPLE_INTERVAL_MIN.as_secs_f64();
            let nano_cores = if span_s > 0.0 { (cpu_nanos - before.cpu_nanos) / span_s } else { 0.0 };
            Some((path.clone(), if is_recent { before } else { Sample { at, cpu_nanos, nano_cores } }))
        };
        let samples: Samples =
            system.chain([&snapshot.node]).chain(pods).chain(containers).filter_map(sample).collect();
        last.clone_from(&samples);
        samples
    }
}

/// Builds the `/stats/summary` response. Fails if the runtime does not list the pods.
pub async fn summary(shared: &Arc<Shared>, sampler: &Sampler, is_brief: bool) -> cri::Result<Value> {
    let snapshot = Box::pin(Snapshot::take(shared)).await;
    if let Some(error) = snapshot.error {
        return Err(error);
    }
    let (samples, started_at, shared) = (sampler.sample(&snapshot), sampler.started_at, Arc::clone(shared));
    let images = if is_brief { Vec::new() } else { shared.runtime.image_fs().await?.image_filesystems };
    let write = move || {
        let (usages, images) = (shared.csi.usages(), images.first().map(Disk::of_runtime));
        let writer = Writer { options: &shared.options, snapshot: &snapshot, samples, started_at, is_brief };
        writer.summary(&usages, images.as_ref())
    };
    Ok(tokio::task::spawn_blocking(write).await.unwrap_or_default())
}

/// Renders a snapshot. Performs blocking I/O to measure logs.
struct Writer<'a> {
    options: &'a Options,
    snapshot: &'a Snapshot,
    samples: Samples,
    started_at: Timestamp,
    /// Whether to omit everything but CPU, memory and swap.
    is_brief: bool,
}

impl Writer<'_> {
    fn summary(&self, usages: &Usages, images: Option<&Disk>) -> Value {
        let snapshot = self.snapshot;
        let mut node = self.cgroup(&snapshot.node);
        node["nodeName"] = json!(self.options.node_name);
        let system = |(name, cgroup): &(&str, Cgroup)| {
            let mut row = self.cgroup(cgroup);
            row["name"] = json!(name);
            // Monitoring tools detect restarts by this time, and the cgroup can outlive the agent.
            if *name == "kubelet" {
                row["startTime"] = json!(time(self.started_at));
            }
            row
        };
        node["systemContainers"] = snapshot.system.iter().map(system).collect();
        if !self.is_brief {
            let (processes, ids) = facts::processes();
            let main = counters::main_interface(Path::new("/proc/thread-self"));
            let images = images.map(|disk| self.disk(disk));
            node["rlimit"] = json!({"time": time(snapshot.at), "maxpid": ids, "curproc": processes});
            node["network"] = self.network(&snapshot.interfaces, main.as_ref());
            node["fs"] = self.disk(&snapshot.disk);
            node["runtime"] = json!({"imageFs": images, "containerFs": images});
        }
        let pod = |pod: &Pod| self.pod(pod, usages.get(&pod.metadata.uid).map_or(&[][..], Vec::as_slice));
        let mut summary = json!({"node": node, "pods": snapshot.pods.iter().map(pod).collect::<Value>()});
        remove_nulls(&mut summary);
        summary
    }

    fn pod(&self, pod: &Pod, volumes: &[Usage]) -> Value {
        let (namespace, name, uid) = (&pod.metadata.namespace, &pod.metadata.name, &pod.metadata.uid);
        let (disk, log_dir) = (&self.snapshot.disk, self.options.pod_log_dir(namespace, name, uid));
        let (mut used, mut containers) = (Vec::new(), Vec::new());
        for container in &pod.containers {
            let mut row = self.cgroup(&container.cgroup);
            row["name"] = json!(container.name);
            if !self.is_brief {
                let logs = tree::measure(&log_dir.join(&container.name));
                row["logs"] = self.disk(&disk.with_usage(logs));
                row["rootfs"] = json!(container.layer.as_ref().map(|layer| self.disk(layer)));
                used.push(logs);
                used.extend(container.layer.as_ref().map(|layer| (layer.bytes[2], layer.inodes[2])));
            }
            containers.push(row);
        }
        let mut row = self.cgroup(&pod.cgroup);
        row["podRef"] = json!({"name": name, "namespace": namespace, "uid": uid});
        row["containers"] = Value::Array(containers);
        if self.is_brief {
            return row;
        }
        used.extend(WRITABLE_ENTRIES.map(|entry| tree::measure(&self.options.pod_dir(uid).join(entry))));
        let mut rows = Vec::new();
        for usage in volumes {
            let [bytes, inodes] = [usage.bytes, usage.inodes].map(|all| all.map(|n| n.max(0).unsigned_abs()));
            used.extend(usage.is_ephemeral_storage.then_some((bytes[2], inodes[2])));
            let mut volume = self.disk(&Disk { bytes, inodes, ..Disk::default() });
            volume["name"] = json!(usage.volume);
            volume["pvcRef"] =
                json!(usage.claim.as_ref().map(|claim| json!({"name": claim, "namespace": namespace})));
            rows.push(volume);
        }
        let total = used.iter().fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
        // Kernel modules add devices such as `tunl0` to every network namespace.
        let main = pod.interfaces.iter().find(|(name, _)| name == "eth0").or(pod.interfaces.first());
        row["volume"] = json!((!rows.is_empty()).then_some(rows));
        row["ephemeral-storage"] = self.disk(&disk.with_usage(total));
        row["network"] = self.network(&pod.interfaces, main);
        let processes = pod
            .containers
            .iter()
            .filter_map(|one| one.cgroup.counters.processes)
            .reduce(|sum, more| sum + more);
        row["process_stats"] = json!({"process_count": whole(processes)});
        row
    }

    /// Renders the fields that nodes, pods and containers share.
    fn cgroup(&self, cgroup: &Cgroup) -> Value {
        let (group, now) = (&cgroup.counters, time(self.snapshot.at));
        let left =
            |limit: Option<f64>, used: Option<f64>| whole(limit.zip(used).map(|(all, used)| all - used));
        let [cpu, memory, io] = group.pressure.map(|stalls| stalls.map(pressure));
        let io = io.filter(|_| !self.is_brief).map(|psi| json!({"time": now, "psi": psi}));
        let rate = self.samples.get(&group.path).map(|sample| sample.nano_cores);
        let memory_limit = group.memory_limit_bytes.filter(|bytes| *bytes > 0.0);
        json!({
            "startTime": time(cgroup.created_at),
            "cpu": {
                "time": now,
                "usageNanoCores": whole(rate),
                "usageCoreNanoSeconds": whole(group.cpu_nanos),
                "psi": cpu,
            },
            "memory": {
                "time": now,
                "availableBytes": left(memory_limit, group.working_set_bytes),
                "usageBytes": whole(group.memory_bytes),
                "workingSetBytes": whole(group.working_set_bytes),
                "rssBytes": whole(group.rss_bytes),
                "pageFaults": whole(group.page_faults),
                "majorPageFaults": whole(group.major_page_faults),
                "psi": memory,
            },
            "swap": {
                "time": now,
                "swapUsageBytes": whole(group.swap_bytes),
                "swapAvailableBytes": left(group.swap_limit_bytes, group.swap_bytes),
            },
            "io": io,
        })
    }

    fn network(&self, interfaces: &[Row], main: Option<&Row>) -> Value {
        let interface = |(name, row): &Row| {
            let [rx, rx_errors, tx, tx_errors] = [0_usize, 2, 8, 10].map(|at| whole(row.get(at).copied()));
            json!({"name": name, "rxBytes": rx, "rxErrors": rx_errors, "txBytes": tx, "txErrors": tx_errors})
        };
        let Some(main) = main.or(interfaces.first()) else { return Value::Null };
        let mut network = interface(main);
        network["time"] = json!(time(self.snapshot.at));
        network["interfaces"] = interfaces.iter().map(interface).collect();
        network
    }

    fn disk(&self, disk: &Disk) -> Value {
        let ([available, capacity, used], [free, inodes, inodes_used]) = (disk.bytes, disk.inodes);
        json!({
            "time": time(self.snapshot.at),
            "availableBytes": available, "capacityBytes": capacity, "usedBytes": used,
            "inodesFree": free, "inodes": inodes, "inodesUsed": inodes_used,
        })
    }
}

fn pressure(stalls: Stalls) -> Value {
    let [some, full] = stalls.map(|[avg10, avg60, avg300, total]| {
        json!({"avg10": avg10, "avg60": avg60, "avg300": avg300, "total": whole(Some(total))})
    });
    json!({"some": some, "full": full})
}

/// Converts a counter to an integer, as clients require. A negative value becomes 0.
fn whole(number: Option<f64>) -> Option<u64> {
    number.map(|number| number as u64)
}

fn time(at: Timestamp) -> String {
    client::clock::whole_seconds(at).0.to_string()
}

fn remove_nulls(value: &mut Value) {
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|_, field| !field.is_null());
        fields.values_mut().for_each(remove_nulls);
    } else if let Some(items) = value.as_array_mut() {
        items.iter_mut().for_each(remove_nulls);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::usage::tests::snapshot;

    #[test]
    fn frequent_requests_do_not_shorten_the_cpu_sampling_interval() {
        let (sampler, mut snapshot) = (Sampler::default(), snapshot());
        let rates = [(10, 2e10), (11, 2.9e10), (20, 3e10)].map(|(at_s, cpu_nanos)| {
            snapshot.at = Timestamp::from_second(at_s).unwrap();
            snapshot.node.counters.cpu_nanos = Some(cpu_nanos);
            sampler.sample(&snapshot)["/"].nano_cores
        });
        assert_eq!(rates, [2e9, 2e9, 1e9]);
    }

    #[test]
    fn the_summary_has_the_kubelets_fields() {
        let (dir, mut snapshot) = (tempfile::tempdir().unwrap(), snapshot());
        snapshot.system.push(("kubelet", Cgroup::default()));
        let started_at = Timestamp::from_second(2).unwrap();
        let options = Options { root_dir: dir.path().to_owned(), ..Options::default() };
        let volume = |is_ephemeral_storage| Usage {
            volume: "v".into(),
            claim: None,
            is_ephemeral_storage,
            bytes: [60, 100, 20],
            inodes: [6, 10, 4],
        };
        let usages = Usages::from([("p".to_owned(), vec![volume(true), volume(false)])]);
        let [all, brief] = [false, true].map(|is_brief| {
            let samples = Sampler::default().sample(&snapshot);
            Writer { options: &options, snapshot: &snapshot, samples, started_at, is_brief }
                .summary(&usages, Some(&snapshot.disk))
        });
        for (path, expected, is_in_brief) in [
            ("/node/systemContainers/0/name", json!("pods"), true),
            ("/node/systemContainers/1/startTime", json!("1970-01-01T00:00:02Z"), true),
            ("/node/runtime/imageFs/usedBytes", json!(30), false),
            ("/pods/0/startTime", json!("1970-01-01T00:00:01Z"), true),
            ("/pods/0/ephemeral-storage/usedBytes", json!(120), false),
            ("/pods/0/volume/1/usedBytes", json!(20), false),
            ("/pods/0/network/rxErrors", json!(1), false),
            ("/pods/0/network/interfaces/0/name", json!("tunl0"), false),
            ("/pods/0/process_stats/process_count", json!(3), false),
            ("/pods/0/containers/0/cpu/usageNanoCores", json!(500_000_000), true),
            ("/pods/0/containers/0/cpu/psi/some/avg10", json!(1.5), true),
            ("/pods/0/containers/0/memory/availableBytes", json!(1500), true),
            ("/pods/0/containers/0/memory/pageFaults", json!(3), true),
            ("/pods/0/containers/0/swap/swapAvailableBytes", json!(3), true),
            ("/pods/0/containers/0/logs/capacityBytes", json!(100), false),
            ("/pods/0/containers/0/rootfs/usedBytes", json!(50), false),
        ] {
            assert_eq!(all.pointer(path), Some(&expected), "{path}");
            assert_eq!(brief.pointer(path).is_some(), is_in_brief, "{path}");
        }
        assert!(!all.to_string().contains("null"));
    }
}
