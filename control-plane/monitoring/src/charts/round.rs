//! From what nodes say and what pods request to the samples of one minute; pure.
//!
//! A node is believed only about the pods that are bound to it, and never about the time.

use std::{collections::HashMap, sync::Arc};

use registry::Encoded;
use serde::Serialize;
use tokio::time::Instant;

use super::{
    day::{Day, key},
    limits,
    pod::Facts,
    series::{CPU, CPU_REQUEST, MEMORY, MEMORY_REQUEST, RECEIVE, RESTARTS, Sample, TRANSMIT},
    summary::{Fill, Stats, Summary},
};

/// What nodes and volumes use, as of the last round.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Usage {
    /// When that was, in seconds since 1970; `None` before the first.
    pub time: Option<i64>,
    /// All nodes, by name.
    pub nodes: Vec<NodeUsage>,
    /// The volumes that are nearly full, the fullest first.
    pub volumes: Vec<VolumeUsage>,
}

/// What a node uses. What its agent did not say is `None`.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeUsage {
    /// Which node.
    pub name: String,
    /// Cores in use.
    pub cpu: Option<f64>,
    /// Bytes in use.
    pub memory: Option<f64>,
    /// Cores that its pods request.
    pub cpu_request: f64,
    /// Bytes that they request.
    pub memory_request: f64,
    /// Its pods that have not ended.
    pub pods: u32,
    /// The file system of the agent's directory.
    pub disk: Option<Fill>,
}

/// How full the volume of a claim is.
#[derive(Clone, Debug, Serialize)]
pub struct VolumeUsage {
    /// The namespace of the claim.
    pub namespace: String,
    /// Its name.
    pub claim: String,
    /// The node that says so.
    pub node: String,
    /// How full.
    #[serde(flatten)]
    pub fill: Fill,
}

/// What is remembered of a node from one round to the next. It has a row for each of the node's pods, and no other.
#[derive(Debug, Default)]
pub struct NodeMemory {
    /// When its agent was last asked, if it did not answer then.
    pub failed_at: Option<Instant>,
    /// When the last round came to it.
    looked_s: Option<f64>,
    counters: Counters,
    /// By UID.
    pods: HashMap<Box<str>, PodMemory>,
}

#[derive(Debug, Default)]
struct PodMemory {
    revision: i64,
    facts: Facts,
    counters: Counters,
}

/// [`Stats::counters`], and when they were read.
#[derive(Clone, Copy, Debug, Default)]
struct Counters(Option<(f64, [Option<f64>; 3])>);

impl Counters {
    /// What was used since the last reading. A counter that went back, as after a restart, gives no rate.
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

/// One round over all nodes.
#[derive(Debug)]
pub struct Round {
    minute: u32,
    workloads: HashMap<String, Sample>,
    usage: Usage,
}

impl Round {
    /// For a minute since 1970.
    pub fn new(minute: u32) -> Self {
        Self { minute, workloads: HashMap::new(), usage: Usage::default() }
    }

    /// Takes in a node, with the pods on it that have not ended. `now_s` is of a clock that nobody sets.
    pub fn add(
        &mut self,
        day: &mut Day,
        (name, memory): (&str, &mut NodeMemory),
        pods: &[Arc<Encoded>],
        summary: Option<&Summary>,
        now_s: f64,
    ) {
        let said = summary.iter().flat_map(|summary| &summary.pods);
        // By name, since a static pod has another UID than its mirror.
        let said: HashMap<(&str, &str), &Stats> =
            said.map(|pod| ((pod.pod_ref.namespace.as_str(), pod.pod_ref.name.as_str()), pod)).collect();
        let mut before = std::mem::replace(&mut memory.pods, HashMap::with_capacity(pods.len()));
        let looked_s = memory.looked_s.replace(now_s);
        let mut node = memory.counters.advance(summary.map(|summary| &summary.node), now_s);
        let (mut sums, disk) = ([0.0; 3], summary.and_then(|summary| summary.node.fs));
        for pod in pods {
            let known = before.remove(pod.uid.as_str());
            let is_comparable = known.is_some() || looked_s.is_some();
            // A pod that came since the last round began at zero.
            let counters = Counters(looked_s.map(|then_s| (then_s, [Some(0.0); 3])));
            let mut known = known.unwrap_or(PodMemory { counters, ..PodMemory::default() });
            let restarts = known.facts.restarts;
            if known.revision != pod.revision {
                (known.revision, known.facts) = (pod.revision, Facts::of(&pod.json.bytes()));
            }
            let stats = said.get(&(pod.namespace.as_str(), pod.name.as_str())).copied();
            let mut sample = known.counters.advance(stats, now_s);
            let restarts = if is_comparable { known.facts.restarts.saturating_sub(restarts) } else { 0 };
            let told = [f64::from(restarts), known.facts.requests[0], known.facts.requests[1]];
            for (at, column) in [RESTARTS, CPU_REQUEST, MEMORY_REQUEST].into_iter().enumerate() {
                sample[column] = Some(told[at]);
                sums[at] += told[at];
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

    /// A directory without a quota has the figures of the node's `disk`, which is reported once and not for each claim.
    fn add_volumes(&mut self, node: &str, disk: Option<Fill>, namespace: &str, stats: &Stats) {
        let is_own = |fill: Fill| disk.is_none_or(|disk| disk.capacity_bytes != fill.capacity_bytes);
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

    /// Pods that share a claim say the same.
    fn keep_fullest_volumes(&mut self) {
        let volumes = &mut self.usage.volumes;
        volumes.sort_by(|a, b| (&a.namespace, &a.claim).cmp(&(&b.namespace, &b.claim)));
        volumes.dedup_by(|a, b| a.namespace == b.namespace && a.claim == b.claim);
        volumes.sort_by(|a, b| b.fill.used().total_cmp(&a.fill.used()));
        volumes.truncate(limits::VOLUMES_MAX);
    }

    /// Records the workloads, whose pods are now all known.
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

    fn said(name: &str, cpu_s: f64) -> Value {
        let volume = |claim: &str, free: i64| json!({"pvcRef": {"name": claim}, "capacityBytes": 100, "availableBytes": free});
        json!({"podRef": {"namespace": "a", "name": name}, "cpu": {"usageCoreNanoSeconds": cpu_s * 1e9},
            "memory": {"workingSetBytes": 100}, "volume": [volume("full", 5), volume("empty", 95),
                {"pvcRef": {"name": "shared"}, "capacityBytes": 900, "availableBytes": 1}]})
    }

    #[test]
    fn rates_and_restarts_are_what_happened_between_two_rounds() {
        let rounds = [
            (vec![pod("db-0", 7)], Some(vec![said("db-0", 500.0)])),
            (
                vec![pod("db-0", 9), pod("db-1", 1)],
                Some(vec![said("db-0", 530.0), said("db-1", 6.0), said("far", 1.0)]),
            ),
            (vec![pod("db-0", 9)], None),
            (vec![pod("db-0", 9), pod("db-2", 0)], Some(vec![said("db-0", 554.0), said("db-2", 0.0)])),
        ];
        let (mut day, mut memory, mut usage) = (Day::default(), NodeMemory::default(), Usage::default());
        for (minute, (pods, said)) in (0..).zip(rounds) {
            let summary: Option<Summary> = said.map(|pods| {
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
