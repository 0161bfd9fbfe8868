//! Extracts the pod fields that the charts need. A pod is parsed again only when it changes.

use api::quantity::Quantity;
use serde::Deserialize;

use super::day::key;

/// A pod's resource requests, restart count and owners.
#[derive(Debug, Default, PartialEq)]
pub struct Facts {
    /// Requested CPU in cores and memory in bytes.
    pub requests: [f64; 2],
    /// Total restart count of all containers.
    pub restarts: u32,
    /// The series keys of the workloads that own the pod.
    pub workloads: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Pod {
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    namespace: String,
    labels: Labels,
    owner_references: Vec<Owner>,
}

#[derive(Default, Deserialize)]
struct Labels {
    #[serde(rename = "pod-template-hash")]
    hash: Option<String>,
}

#[derive(Deserialize)]
struct Owner {
    kind: String,
    name: String,
    controller: Option<bool>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    containers: Vec<Container>,
    init_containers: Vec<Container>,
    resources: Resources,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    resources: Resources,
    restart_policy: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Resources {
    requests: Requests,
}

#[derive(Default, Deserialize)]
struct Requests {
    cpu: Option<String>,
    memory: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    container_statuses: Vec<ContainerStatus>,
    init_container_statuses: Vec<ContainerStatus>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerStatus {
    restart_count: u32,
}

impl Facts {
    /// Parses a pod's JSON. Returns the default if it is invalid.
    pub fn of(json: &[u8]) -> Self {
        let Ok(Pod { metadata, spec, status }) = api::json::trusted::from_slice(json) else {
            return Self::default();
        };
        let sidecars =
            spec.init_containers.iter().filter(|init| init.restart_policy.as_deref() == Some("Always"));
        let running: Vec<_> =
            spec.containers.iter().chain(sidecars).map(|each| each.resources.numbers()).collect();
        let request = |at: usize| {
            spec.resources.numbers()[at]
                .unwrap_or(running.iter().filter_map(|each| each[at]).fold(0.0, |a, b| a + b))
        };
        let statuses = status.container_statuses.iter().chain(&status.init_container_statuses);
        Self {
            requests: [request(0), request(1)],
            restarts: statuses.fold(0, |sum: u32, status| sum.saturating_add(status.restart_count)),
            workloads: workloads(&metadata),
        }
    }
}

impl Resources {
    fn numbers(&self) -> [Option<f64>; 2] {
        let number = |text: &Option<String>| Some(text.as_ref()?.parse::<Quantity>().ok()?.approximate());
        [number(&self.requests.cpu), number(&self.requests.memory)]
    }
}

/// Returns the series keys of a pod's workloads. A Deployment or CronJob is inferred from the owner's name,
/// which avoids reading a second object.
fn workloads(metadata: &Metadata) -> Vec<String> {
    let owner = metadata.owner_references.iter().find(|owner| owner.controller == Some(true));
    let Some(Owner { kind, name, .. }) = owner.filter(|owner| api::names::is_dns_subdomain(&owner.name))
    else {
        return Vec::new();
    };
    let (stem, end) = name.rsplit_once('-').unwrap_or_default();
    let is_minute = end.len() >= 8 && end.bytes().all(|letter| letter.is_ascii_digit());
    let (resource, above) = match kind.as_str() {
        "ReplicaSet" => {
            ("replicasets", (metadata.labels.hash.as_deref() == Some(end)).then_some("deployments"))
        }
        "Job" => ("jobs", is_minute.then_some("cronjobs")),
        "StatefulSet" => ("statefulsets", None),
        "DaemonSet" => ("daemonsets", None),
        _ => return Vec::new(),
    };
    let above = above.map(|above| key(above, &metadata.namespace, stem));
    [key(resource, &metadata.namespace, name)].into_iter().chain(above).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn facts(pod: &Value) -> Facts {
        Facts::of(pod.to_string().as_bytes())
    }

    #[test]
    fn a_pod_counts_toward_its_direct_and_indirect_owners() {
        for (kind, name, expect) in [
            ("ReplicaSet", "my-web-abc", &["replicasets/a/my-web-abc", "deployments/a/my-web"][..]),
            ("ReplicaSet", "by-hand", &["replicasets/a/by-hand"][..]),
            ("Job", "report-29000000", &["jobs/a/report-29000000", "cronjobs/a/report"][..]),
            ("Job", "migrate-2", &["jobs/a/migrate-2"][..]),
            ("StatefulSet", "db", &["statefulsets/a/db"][..]),
            ("StatefulSet", "../b/db", &[][..]),
            ("Node", "n1", &[][..]),
        ] {
            let owners = json!([{"kind": kind, "name": name, "controller": true}]);
            let metadata =
                json!({"namespace": "a", "labels": {"pod-template-hash": "abc"}, "ownerReferences": owners});
            assert_eq!(facts(&json!({"metadata": metadata})).workloads, expect);
        }
    }

    #[test]
    fn pod_level_requests_override_container_requests() {
        let requesting = json!({"requests": {"cpu": "250m", "memory": "1Ki"}});
        let spec = json!({"containers": [{"resources": requesting}, {}], "resources": {"requests": {"memory": "4Ki"}},
            "initContainers": [{"resources": requesting}, {"resources": requesting, "restartPolicy": "Always"}]});
        assert_eq!(facts(&json!({"spec": spec})).requests, [0.5, 4096.0]);
    }
}
