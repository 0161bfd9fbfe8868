//! Computes one minute's samples from node summaries and pod resource requests. Performs no I/O.
//!
//! A node's report is trusted only for the pods bound to it. Its timestamps are ignored.

use std::{collections::HashMap, sync::Arc};

use registry::Encoded;
use serde::Serialize;
use tokio::time::Instant;

use super::{
    day::{Day, key},
    limits,
    pod::Facts,
    series::{CPU, CPU_REQUEST, MEMORY, MEMORY_REQUEST, RECEIVE, RESTARTS, Sample, TRANSMIT},
    summary::{FilesystemUsage, Stats, Summary},
};

/// Node and volume usage as of the last round.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Usage {
    /// The time of the last round in Unix seconds; `None` before the first round.
    pub time: Option<i64>,
    /// All nodes, sorted by name.
    pub nodes: Vec<NodeUsage>,
    /// The volumes that are nearly full, the fullest first.
    pub volumes: Vec<VolumeUsage>,
}

/// Resource usage of a node. Values that its agent did not report are `None`.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeUsage {
    /// The node name.
    pub name: String,
    /// CPU usage in cores.
    pub cpu: Option<f64>,
    /// Memory usage in bytes.
    pub memory: Option<f64>,
    /// Total CPU requests of the node's pods, in cores.
    pub cpu_request: f64,
    /// Total memory requests of the node's pods, in bytes.
    pub memory_request: f64,
    /// The number of non-terminated pods.
    pub pods: u32,
    /// Usage of the file system that holds the agent's directory.
    pub disk: Option<FilesystemUsage>,
}

/// Usage of a claim's volume.
#[derive(Clone, Debug, Serialize)]
pub struct VolumeUsage {
    /// The namespace of the claim.
    pub namespace: String,
    /// The name of the claim.
    pub claim: String,
    /// The reporting node.
    pub node: String,
    /// The file system usage.
    #[serde(flatten)]
    pub fill: FilesystemUsage,
}

/// Per-node state carried between sampling rounds. It has entries for exactly the node's current pods.
#[derive(Debug, Default)]
pub struct NodeState {
    /// The time of the last scrape, if it failed.
    pub failed_at: Option<Instant>,
    /// When the previous round processed this node.
    last_round_s: Option<f64>,
    counters: Counters,
    /// Per-pod state, keyed by UID.
    pods: HashMap<Box<str>, PodState>,
}

#[derive(Debug, Default)]
struct PodState {
    revision: i64,
    facts: Facts,
    counters: Counters,
}

/// A timestamped reading of [`Stats::counters`].
#[derive(Clone, Copy, Debug, Default)]
struct Counters(Option<(f64, [Option<f64>; 3])>);

impl Counters {
    /// Returns the usage since the previous reading. A counter that decreased, as after a restart, yields no
    /// rate.
    fn advance(&mut self, stats: Option<&Stats>, now_s: f64) -> Sample {
        let mut sample = Sample::default();
        let Some(stats) = stats else { return sample };
        sample[MEMORY] = stats.memory();
        let counters = stats.counters();
        if let Some((then_s, before)) =
            self.0.replace((now_s, counters)).filter(|(then_s, _)| *then_s < now_s)
        {
            for (at, column) in [CPU, RECEIVE, TRANSMIT].into_iter().enumerate() {
                let used = counters[at].zip(before[at]).map(|(now, before)| now - before);
                sample[column] = used.filter(|used| *used >= 0.0).map(|used| used / (now_s - then_s));
            }
        }
        sample
    }
}

/// One sampling round over all nodes.
#[derive(Debug)]
pub struct Round {
    minute: u32,
    workloads: HashMap<String, Sample>,
    usage: Usage,
}

impl Round {
    /// Starts a round for `minute`, counted from the Unix epoch.
    pub fn new(minute: u32) -> Self {
        Self { minute, workloads: HashMap::new(), usage: Usage::default() }
    }

    /// Records a node and its non-terminated pods. `now_s` must come from a monotonic clock.
    pub fn add(
        &mut self,
        day: &mut Day,
        (name, memory): (&str, &mut NodeState),
        pods: &[Arc<Encoded>],
        summary: Option<&Summary>,
        now_s: f64,
    ) {
        let reported = summary.iter().flat_map(|summary| &summary.pods);
        // Match by name, because a static pod and its mirror pod have different UIDs.
        let reported: HashMap<(&str, &str), &Stats> =
            reported.map(|pod| ((pod.pod_ref.namespace.as_str(), pod.pod_ref.name.as_str()), pod)).collect();
        let mut before = std::mem::replace(&mut memory.pods, HashMap::with_capacity(pods.len()));
        let last_round_s = memory.last_round_s.replace(now_s);
        let mut node = memory.counters.advance(summary.map(|summary| &summary.node), now_s);
        let (mut sums, disk) = ([0.0; 3], summary.and_then(|summary| summary.node.fs));
        for pod in pods {
            let known = before.remove(pod.uid.as_str());
            let is_comparable = known.is_some() || last_round_s.is_some();
            // The counters of a pod created since the last round start at zero.
            let counters = Counters(last_round_s.map(|then_s| (then_s, [Some(0.0); 3])));
            let mut known = known.unwrap_or(PodState { counters, ..PodState::default() });
            let restarts = known.facts.restarts;
            if known.revision != pod.revision {
                (known.revision, known.facts) = (pod.revision, Facts::of(&pod.json.bytes()));
            }
            let stats = reported.get(&(pod.namespace.as_str(), pod.name.as_str())).copied();
            let mut sample = known.counters.advance(stats, now_s);
            let restarts = if is_comparable { known.facts.restarts.saturating_sub(restarts) } else { 0 };
            let values = [f64::from(restarts), known.facts.requests[0], known.facts.requests[1]];
            for (at, column) in [RESTARTS, CPU_REQUEST, MEMORY_REQUEST].into_iter().enumerate() {
                sample[column] = Some(values[at]);
                sums[at] += values[at];
            }
            day.record(&key("pods", &pod.namespace, &pod.name), self.minute, &sample);
            for workload in &known.facts.workloads {
                add(self.workloads.entry(workload.clone()).or_default(), &sample);
            }
            if let Some(stats) = stats {
                self.add_volumes(name, disk, &pod.namespace, stats);
            }
            memory.pods.insert(pod.uid.as_str().into(), known);
        }
        [node[RESTARTS], node[CPU_REQUEST], node[MEMORY_REQUEST]] = sums.map(Some);
        day.record(&key("nodes", "", name), self.minute, &node);
        self.usage.nodes.push(NodeUsage {
            name: name.to_owned(),
            cpu: node[CPU],
            memory: node[MEMORY],
            cpu_request: sums[1],
            memory_request: sums[2],
            pods: u32::try_from(pods.len()).unwrap_or(u32::MAX),
            disk,
        });
    }

    /// Records nearly full volumes. A volume that is a directory without a quota reports the usage of the
    /// node's whole `disk`. Such volumes are skipped, so that the disk is listed once instead of once per
    /// claim.
    fn add_volumes(&mut self, node: &str, disk: Option<FilesystemUsage>, namespace: &str, stats: &Stats) {
        let is_own =
            |fill: FilesystemUsage| disk.is_none_or(|disk| disk.capacity_bytes != fill.capacity_bytes);
        for volume in
            stats.volume.iter().filter(|it| it.fill.used() >= limits::NEARLY_FULL && is_own(it.fill))
        {
            let claim = volume.pvc_ref.as_ref().filter(|claim| api::names::is_dns_subdomain(&claim.name));
            let Some(claim) = claim else { continue };
            let (namespace, claim, node) = (namespace.to_owned(), claim.name.clone(), node.to_owned());
            self.usage.volumes.push(VolumeUsage { namespace, claim, node, fill: volume.fill });
            if self.usage.volumes.len() >= 2 * limits::VOLUMES_MAX {
                self.keep_fullest_volumes();
            }
        }
    }

    /// Keeps the fullest volumes, removing duplicates reported by pods that share a claim.
    fn keep_fullest_volumes(&mut self) {
        let volumes = &mut self.usage.volumes;
        volumes.sort_by(|a, b| (&a.namespace, &a.claim).cmp(&(&b.namespace, &b.claim)));
        volumes.dedup_by(|a, b| a.namespace == b.namespace && a.claim == b.claim);
        volumes.sort_by(|a, b| b.fill.used().total_cmp(&a.fill.used()));
        volumes.truncate(limits::VOLUMES_MAX);
    }

    /// Finishes the round by recording the workload totals.
    pub fn end(mut self, day: &mut Day, unix_s: i64) -> Usage {
        for (key, sample) in &self.workloads {
            day.record(key, self.minute, sample);
        }
        day.fit(self.minute);
        self.keep_fullest_volumes();
        self.usage.nodes.sort_by(|a, b| a.name.cmp(&b.name));
        Usage { time: Some(unix_s), ..self.usage }
    }
}

fn add(sum: &mut Sample, sample: &Sample) {
    for (sum, value) in sum.iter_mut().zip(sample) {
        if let Some(value) = value {
            *sum = Some(sum.unwrap_or(0.0) + value);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const START: u32 = 29_000_000;

    fn pod(name: &str, restarts: i64) -> Arc<Encoded> {
        let owners = json!([{"kind": "StatefulSet", "name": "db", "controller": true}]);
        let json = json!({"metadata": {"namespace": "a", "ownerReferences": owners},
            "spec": {"containers": [{"resources": {"requests": {"cpu": "100m"}}}]},
            "status": {"containerStatuses": [{"restartCount": restarts}]}});
        Arc::new(Encoded {
            json: json.to_string().into(),
            revision: 1 + restarts,
            namespace: "a".into(),
            name: name.into(),
            uid: name.into(),
            labels: Vec::new().into(),
            fields: Default::default(),
        })
    }

    fn reported(name: &str, cpu_s: f64) -> Value {
        let volume = |claim: &str, free: i64| json!({"pvcRef": {"name": claim}, "capacityBytes": 100, "availableBytes": free});
        json!({"podRef": {"namespace": "a", "name": name}, "cpu": {"usageCoreNanoSeconds": cpu_s * 1e9},
            "memory": {"workingSetBytes": 100}, "volume": [volume("full", 5), volume("empty", 95),
                {"pvcRef": {"name": "shared"}, "capacityBytes": 900, "availableBytes": 1}]})
    }

    #[test]
    fn rates_and_restarts_are_deltas_between_rounds() {
        let rounds = [
            (vec![pod("db-0", 7)], Some(vec![reported("db-0", 500.0)])),
            (
                vec![pod("db-0", 9), pod("db-1", 1)],
                Some(vec![reported("db-0", 530.0), reported("db-1", 6.0), reported("far", 1.0)]),
            ),
            (vec![pod("db-0", 9)], None),
            (
                vec![pod("db-0", 9), pod("db-2", 0)],
                Some(vec![reported("db-0", 554.0), reported("db-2", 0.0)]),
            ),
        ];
        let (mut day, mut memory, mut usage) = (Day::default(), NodeState::default(), Usage::default());
        for (minute, (pods, reported)) in (0..).zip(rounds) {
            let summary: Option<Summary> = reported.map(|pods| {
                serde_json::from_value(json!({"node": {"fs": {"capacityBytes": 900}}, "pods": pods})).unwrap()
            });
            let mut round = Round::new(START + minute);
            round.add(&mut day, ("n1", &mut memory), &pods, summary.as_ref(), f64::from(minute * 60));
            usage = round.end(&mut day, 0);
        }
        let workload = day.get("statefulsets/a/db").unwrap().chart(0, i64::MAX);
        assert_eq!(workload.cpu, [None, Some(0.6), None, Some(0.2)]);
        assert_eq!(workload.memory, [Some(100.0), Some(200.0), None, Some(200.0)]);
        assert_eq!(workload.restarts, [0.0, 3.0, 0.0, 0.0].map(Some));
        assert_eq!(
            day.get("nodes//n1").unwrap().chart(0, i64::MAX).cpu_request,
            [0.1, 0.2, 0.1, 0.2].map(Some)
        );
        assert!(day.get("pods/a/db-1").is_some(), "a pod that is gone keeps its series");
        assert!(day.get("pods/a/far").is_none(), "a node is not believed about the pods of others");
        assert_eq!(memory.pods.len(), 2);
        let volumes: Vec<_> = usage.volumes.iter().map(|volume| volume.claim.as_str()).collect();
        assert_eq!(volumes, ["full"]);
    }
}
