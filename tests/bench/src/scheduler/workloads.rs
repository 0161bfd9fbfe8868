//! Workloads modeled on Kubernetes' scheduler_perf: nodes with 4 CPUs and 32 GiB in three zones, and pods
//! that request 100m and 500 MiB.

use serde_json::{Value, json};

use super::stage::Stage;

/// Namespace of the pods that are measured.
pub(super) const MEASURED: &str = "measured";
/// Namespace of the pods that are bound before the measurement.
const EXISTING: &str = "existing";
pub(super) const HOST: &str = "kubernetes.io/hostname";
pub(super) const ZONE: &str = "topology.kubernetes.io/zone";
pub(super) const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
const DRA: &str = "/apis/resource.k8s.io/v1";

/// The scheduling constraints of a workload's pods.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shape {
    Plain,
    NodeAffinity,
    /// An inter-pod affinity term. The fields select required or preferred, affinity or anti-affinity, and
    /// the topology key.
    PodAffinity(&'static str, &'static str, &'static str),
    /// A topology spread constraint with this `whenUnsatisfiable` value.
    Spread(&'static str),
    Devices,
    /// Each pod must preempt three of the four pods on a full node.
    Preemptor,
    Gang,
}

pub(super) struct Workload {
    /// The name that `--only` selects.
    pub(super) name: &'static str,
    shape: Shape,
    /// The numbers of existing and measured pods per 100 nodes.
    sizes: (usize, usize),
}

const fn workload(name: &'static str, shape: Shape, existing: usize, measured: usize) -> Workload {
    Workload { name, shape, sizes: (existing, measured) }
}

pub(super) const WORKLOADS: [Workload; 11] = [
    workload("Basic", Shape::Plain, 20, 200),
    workload("NodeAffinity", Shape::NodeAffinity, 100, 200),
    workload("PodAffinity", Shape::PodAffinity(REQUIRED, "podAffinity", ZONE), 100, 100),
    workload("PodAntiAffinity", Shape::PodAffinity(REQUIRED, "podAntiAffinity", HOST), 20, 40),
    workload("PreferredPodAffinity", Shape::PodAffinity(PREFERRED, "podAffinity", HOST), 100, 100),
    workload("PreferredPodAntiAffinity", Shape::PodAffinity(PREFERRED, "podAntiAffinity", HOST), 100, 100),
    workload("TopologySpreading", Shape::Spread("DoNotSchedule"), 100, 100),
    workload("PreferredTopologySpreading", Shape::Spread("ScheduleAnyway"), 100, 100),
    workload("ResourceClaims", Shape::Devices, 0, 50),
    workload("Preemption", Shape::Preemptor, 400, 20),
    workload("Gang", Shape::Gang, 0, 20),
];

impl Workload {
    /// Creates everything except the measured pods.
    pub(super) async fn set_up(&self, stage: &Stage, nodes: usize) -> anyhow::Result<()> {
        let namespaces = [EXISTING, MEASURED].map(|name| json!({"metadata": {"name": name}}));
        stage.create("/api/v1/namespaces", namespaces.into()).await?;
        stage.create_nodes((0..nodes).map(node).collect()).await?;
        let existing = |at: usize| {
            let mut pod = match self.shape {
                Shape::Preemptor => pod(at, "900m"),
                Shape::PodAffinity(..) => self.pod(at, nodes),
                _ => pod(at, "100m"),
            };
            pod["spec"]["nodeName"] = json!(node_name(at % nodes));
            pod
        };
        let path = format!("/api/v1/namespaces/{EXISTING}/pods");
        stage.create(&path, (0..nodes * self.sizes.0 / 100).map(existing).collect()).await?;
        if self.shape == Shape::Preemptor {
            let class = json!({"metadata": {"name": "high"}, "value": 10});
            stage.create("/apis/scheduling.k8s.io/v1/priorityclasses", vec![class]).await?;
        }
        if self.shape == Shape::Devices {
            let selector = json!({"cel": {"expression": "device.driver == 'gpu.example.com'"}});
            let class = json!({"metadata": {"name": "gpu"}, "spec": {"selectors": [selector]}});
            stage.create(&format!("{DRA}/deviceclasses"), vec![class]).await?;
            stage.create(&format!("{DRA}/resourceslices"), (0..nodes).map(slice).collect()).await?;
            let requests = json!([{"name": "gpu", "exactly": {"deviceClassName": "gpu"}}]);
            let claim = |at: usize| json!({"metadata": {"name": format!("claim-{at}")}, "spec": {"devices": {"requests": requests}}});
            let path = format!("{DRA}/namespaces/{MEASURED}/resourceclaims");
            stage.create(&path, (0..self.count(nodes)).map(claim).collect()).await?;
        }
        Ok(())
    }

    pub(super) fn measured(&self, nodes: usize) -> Vec<Value> {
        (0..self.count(nodes)).map(|at| self.pod(at, nodes)).collect()
    }

    fn count(&self, nodes: usize) -> usize {
        nodes * self.sizes.1 / 100
    }

    fn pod(&self, at: usize, nodes: usize) -> Value {
        let mut pod = pod(at, if self.shape == Shape::Preemptor { "3" } else { "100m" });
        let blue = json!({"matchLabels": {"color": "blue"}});
        pod["metadata"]["labels"] = json!({"color": "blue"});
        match self.shape {
            Shape::Plain => {}
            Shape::NodeAffinity => {
                let term = json!({"matchExpressions": [{"key": ZONE, "operator": "In", "values": ["zone-0", "zone-1"]}]});
                pod["spec"]["affinity"] = json!({"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [term]}}});
            }
            Shape::PodAffinity(when, kind, key) => {
                let term =
                    json!({"labelSelector": blue, "topologyKey": key, "namespaces": [EXISTING, MEASURED]});
                let term =
                    if when == PREFERRED { json!({"weight": 1, "podAffinityTerm": term}) } else { term };
                pod["spec"]["affinity"] = json!({kind: {when: [term]}});
            }
            Shape::Spread(action) => {
                let constraint = json!({"maxSkew": 5, "topologyKey": ZONE, "whenUnsatisfiable": action, "labelSelector": blue});
                pod["spec"]["topologySpreadConstraints"] = json!([constraint]);
            }
            Shape::Devices => {
                pod["spec"]["resourceClaims"] =
                    json!([{"name": "gpu", "resourceClaimName": format!("claim-{at}")}]);
            }
            Shape::Preemptor => pod["spec"]["priorityClassName"] = json!("high"),
            Shape::Gang => {
                pod["metadata"]["labels"] = json!({"pod-group.scheduling.sigs.k8s.io/name": "gang",
                    "pod-group.scheduling.sigs.k8s.io/min-available": self.count(nodes).to_string()});
            }
        }
        pod
    }
}

/// A pod that fits anywhere.
pub(super) fn first_pod() -> Value {
    pod(0, "1m")
}

/// Builds a pod without a grace period, because no node would confirm its termination.
pub(super) fn pod(at: usize, cpu: &str) -> Value {
    let requests = json!({"cpu": cpu, "memory": "500Mi"});
    json!({"metadata": {"name": format!("pod-{at}")}, "spec": {"terminationGracePeriodSeconds": 0, "containers": [
        {"name": "pause", "image": "registry.k8s.io/pause:3.10", "ports": [{"containerPort": 80}],
            "resources": {"requests": requests, "limits": requests}}]}})
}

pub(super) fn node_name(at: usize) -> String {
    format!("node-{at}")
}

pub(super) fn node(at: usize) -> Value {
    let amounts = json!({"cpu": "4", "memory": "32Gi", "pods": "110"});
    json!({"metadata": {"name": node_name(at), "labels": {HOST: node_name(at), ZONE: format!("zone-{}", at % 3)}},
        "spec": {}, "status": {"capacity": amounts, "allocatable": amounts, "conditions": [{"type": "Ready", "status": "True"}]}})
}

fn slice(at: usize) -> Value {
    let devices: Vec<Value> = (0..10).map(|at| json!({"name": format!("gpu-{at}")})).collect();
    json!({"metadata": {"name": node_name(at)}, "spec": {"driver": "gpu.example.com", "nodeName": node_name(at),
        "pool": {"name": node_name(at), "generation": 1, "resourceSliceCount": 1}, "devices": devices}})
}
