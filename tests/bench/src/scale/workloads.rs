//! Object definitions for the ClusterLoader2 load test (kubernetes/perf-tests, `testing/load`).
//!
//! There is one namespace per 100 nodes, and there are 30 pods per node. Half of the pods are in groups of 5,
//! a quarter in groups of 30 and a quarter in groups of 250. Most groups are Deployments, each with a
//! ConfigMap and a Secret. One in ten Deployments mounts these, and one in two has a Service. The pod
//! templates come from real applications. In each namespace, one small and one medium group are StatefulSets,
//! and one group of each size is a long-running Job.

use api::{objects::Target, resource::GroupVersionResource};
use serde_json::{Value, json};

use crate::real_pods;

pub(super) const PODS_PER_NODE: usize = 30;
const NODES_PER_NAMESPACE: usize = 100;
const SMALL: usize = 5;
const MEDIUM: usize = 30;
const BIG: usize = 250;

/// A kind that the benchmark creates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Namespace,
    Node,
    ServiceAccount,
    ConfigMap,
    Secret,
    Service,
    Pod,
    Deployment,
    StatefulSet,
    DaemonSet,
    Job,
    Lease,
}

impl Kind {
    pub(super) fn target(self, namespace: &str, name: &str) -> Target {
        let group = match self {
            Self::Namespace
            | Self::Node
            | Self::ServiceAccount
            | Self::ConfigMap
            | Self::Secret
            | Self::Service
            | Self::Pod => "",
            Self::Deployment | Self::StatefulSet | Self::DaemonSet => "apps",
            Self::Job => "batch",
            Self::Lease => "coordination.k8s.io",
        };
        let plural = format!("{self:?}s").to_lowercase();
        Target::new(GroupVersionResource::new(group, "v1", &plural), namespace, name)
    }

    /// Builds an object of this kind with additional top-level `fields`.
    pub(super) fn object(self, namespace: &str, name: &str, mut fields: Value) -> (Target, Value) {
        let target = self.target(namespace, name);
        fields["apiVersion"] = target.scope.resource.api_version().into();
        fields["kind"] = format!("{self:?}").into();
        fields["metadata"]["name"] = name.into();
        (target, fields)
    }
}

/// A group of pods with its controller.
#[derive(Clone, Debug)]
pub(super) struct Workload {
    pub(super) kind: Kind,
    pub(super) namespace: String,
    pub(super) replicas: usize,
    /// An index that is unique within the namespace. Determines which Deployments have a Service and volumes.
    pub(super) index: usize,
}

impl Workload {
    pub(super) fn name(&self) -> String {
        format!("{:?}-{}", self.kind, self.index).to_lowercase()
    }

    pub(super) fn target(&self) -> Target {
        self.kind.target(&self.namespace, &self.name())
    }

    /// Returns the workload's objects in creation order.
    pub(super) fn objects(&self) -> Vec<(Target, Value)> {
        let (name, mut objects) = (self.name(), Vec::new());
        let mut add = |kind: Kind, fields| objects.push(kind.object(&self.namespace, &name, fields));
        let (selector, ports) = (json!({"name": name}), json!([{"port": 80, "targetPort": 8080}]));
        let mut template = real_pods::template(self.index, &format!("{}-{}", self.namespace, self.index));
        template["metadata"]["labels"]["name"] = name.as_str().into();
        let mut spec = json!({"selector": {"matchLabels": selector}, "template": template});
        if self.kind == Kind::Deployment {
            add(Kind::ConfigMap, json!({"data": {"data.yaml": "a: 1\nb: 2\nc: 3\n"}}));
            add(Kind::Secret, json!({"stringData": {"password": "not a secret"}}));
            if self.index.is_multiple_of(2) {
                add(Kind::Service, json!({"spec": {"selector": selector, "ports": ports}}));
            }
            if self.index % 10 == 9 {
                let pod = &mut spec["template"]["spec"];
                push(&mut pod["volumes"], json!({"name": "config", "configMap": {"name": name}}));
                push(&mut pod["volumes"], json!({"name": "secret", "secret": {"secretName": name}}));
                for volume in ["config", "secret"] {
                    let mount = json!({"name": volume, "mountPath": format!("/{volume}")});
                    push(&mut pod["containers"][0]["volumeMounts"], mount);
                }
            }
            spec["replicas"] = self.replicas.into();
        } else if self.kind == Kind::StatefulSet {
            add(Kind::Service, json!({"spec": {"clusterIP": "None", "selector": selector, "ports": ports}}));
            spec["serviceName"] = name.as_str().into();
            spec["podManagementPolicy"] = "Parallel".into();
            spec["replicas"] = self.replicas.into();
        } else if self.kind == Kind::Job {
            spec["manualSelector"] = true.into();
            spec["parallelism"] = self.replicas.into();
            spec["template"]["spec"]["restartPolicy"] = "Never".into();
            spec["template"]["metadata"]["annotations"] = json!({node_sim::annotations::RUN_FOR: "forever"});
        }
        add(self.kind, json!({"spec": spec}));
        objects
    }

    /// Returns only a Deployment, whose template is that of every twelfth one except for the labels. A node then
    /// shares its watches of ConfigMaps and Secrets among its pods.
    pub(super) fn standalone(&self) -> (Target, Value) {
        let (name, mut template) = (self.name(), real_pods::template(self.index, "app"));
        // With the template's own labels, a pod's anti-affinity would select a twelfth of the cluster's pods.
        template["metadata"]["labels"] = json!({"name": name});
        let selector = json!({"matchLabels": {"name": name}});
        let spec = json!({"replicas": self.replicas, "selector": selector, "template": template});
        Kind::Deployment.object(&self.namespace, &name, json!({"spec": spec}))
    }

    /// Whether the workload's API object reports all pods as ready and up to date.
    pub(super) fn is_ready(&self, object: &Value) -> bool {
        let status = &object["status"];
        if self.kind == Kind::Job {
            return status["ready"] == self.replicas;
        }
        let counts: &[&str] = match self.kind {
            Kind::DaemonSet => &["numberReady", "updatedNumberScheduled"],
            _ => &["replicas", "updatedReplicas", "readyReplicas"],
        };
        status["observedGeneration"] == object["metadata"]["generation"]
            && counts.iter().all(|count| status[count] == self.replicas)
    }
}

fn push(list: &mut Value, item: Value) {
    match list.as_array_mut() {
        Some(items) => items.push(item),
        None => *list = Value::Array(vec![item]),
    }
}

/// Metadata and spec of a minimal pod, for measuring startup latency.
pub(super) fn pod(name: &str) -> Value {
    json!({
        "metadata": {"labels": {"name": name, "group": "load"}},
        "spec": {
            "terminationGracePeriodSeconds": 1,
            "enableServiceLinks": false,
            "containers": [{"name": "app", "image": "example.invalid/app:1", "ports": [{"containerPort": 8080}],
                "resources": {"requests": {"cpu": "10m", "memory": "10Mi"}}}],
        },
    })
}

pub(super) fn namespaces(nodes: usize) -> Vec<String> {
    (0..(nodes / NODES_PER_NAMESPACE).max(1)).map(|number| format!("load-{number}")).collect()
}

/// Returns the workloads for a cluster of `nodes` nodes. Sizes are interleaved, so that any part of the list
/// is representative.
pub(super) fn load(nodes: usize) -> Vec<Workload> {
    let namespaces = namespaces(nodes);
    let pods = nodes * PODS_PER_NODE / namespaces.len();
    let (big, medium) = (pods / 4 / BIG, pods / 4 / MEDIUM);
    let small = (pods - big * BIG - medium * MEDIUM) / SMALL;
    let mut groups = Vec::new();
    for (replicas, count) in [(SMALL, small), (MEDIUM, medium), (BIG, big)] {
        for number in 0..count {
            let kind = match number {
                1 => Kind::Job,
                2 if replicas != BIG => Kind::StatefulSet,
                _ => Kind::Deployment,
            };
            groups.push(((2 * number + 1) * pods / count, kind, replicas));
        }
    }
    groups.sort_by_key(|(position, ..)| *position);
    let of_namespace = |namespace: String| {
        let groups = groups.iter().enumerate();
        groups.map(move |(index, &(_, kind, replicas))| Workload {
            kind,
            namespace: namespace.clone(),
            replicas,
            index,
        })
    };
    namespaces.into_iter().flat_map(of_namespace).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_full_size_is_the_maximum_of_kubernetes() {
        let load = load(5000);
        let pods = |size| load.iter().filter(|group| group.replicas == size).count() * size;
        assert_eq!([SMALL, MEDIUM, BIG].map(pods), [75_000, 37_500, 37_500]);
        let objects = load.iter().flat_map(Workload::objects);
        assert_eq!(objects.filter(|(_, object)| object["kind"] == "Service").count() / 500, 16);
    }

    #[test]
    fn a_deployment_is_not_ready_while_old_pods_are_left() {
        let workload = Workload { kind: Kind::Deployment, namespace: "a".into(), replicas: 5, index: 0 };
        let with = |replicas: usize| {
            json!({"metadata": {"generation": 2},
                "status": {"observedGeneration": 2, "replicas": replicas, "updatedReplicas": 5, "readyReplicas": 5}})
        };
        assert!(workload.is_ready(&with(5)) && !workload.is_ready(&with(6)));
    }
}
