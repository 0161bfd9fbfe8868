//! In-place pod resize.
//!
//! Changes the CPU and memory of running containers.
//!
//! A container's *applied* resources are those it was started with or last resized to. When its allocation
//! ([`super::allocation`]) differs, its limits are updated, or it is restarted if its `resizePolicy` requires
//! that. The same applies to pod-level resources, which limit containers that have no limits of their own.

use std::{collections::BTreeMap, sync::Arc};

use api::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod, ResourceRequirements};
use serde_json::json;

use super::{allocation::POD_LEVEL, cgroup, observed::Container, resources};
use crate::{
    cri::{self, v1::LinuxContainerResources},
    shared::Shared,
    spec,
};

/// Why a resize was not applied.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("unable to read memory usage")]
    Usage(#[source] cri::Error),
    #[error("cannot decrease memory limits: {}", aggregate(.0))]
    BelowUsage(Vec<String>),
    #[error("cannot set the limits of the pod's cgroup")]
    Cgroup(#[source] std::io::Error),
    #[error(transparent)]
    Runtime(#[from] cri::Error),
}

/// Why a resize cannot be allocated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The resize waits for capacity.
    Deferred,
    /// The resize is impossible on this node.
    Infeasible,
}

impl Obstacle {
    /// Returns the reason of the `PodResizePending` condition.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Deferred => "Deferred",
            Self::Infeasible => "Infeasible",
        }
    }
}

/// A resize that is not allocated yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pending {
    /// Why the resize is pending.
    pub reason: Obstacle,
    /// A human-readable message.
    pub message: String,
    /// The pod generation that requested the resize.
    pub generation: Option<i64>,
}

/// A worker's resize state.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    /// Set while a requested resize cannot be allocated.
    pub pending: Option<Pending>,
    /// The applied pod-level resources.
    pub pod_level: Option<ResourceRequirements>,
    /// Whether the allocation changed since the pod's cgroup was last updated.
    pub pod_limits_due: bool,
    /// The error from the last resize attempt.
    pub error: Option<String>,
}

/// The change needed to apply a running container's allocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The resources already match.
    None,
    /// Update the limits in place.
    Limits,
    /// Restart the container.
    Restart,
}

fn aggregate(faults: &[String]) -> String {
    if let [one] = faults { one.clone() } else { format!("[{}]", faults.join(", ")) }
}

fn limit(resources: &ResourceRequirements, resource: &str) -> Option<Quantity> {
    spec::value(resources.limits.as_ref(), resource)
}

/// Returns a resource request, which defaults to the limit as in the API.
fn request(resources: &ResourceRequirements, resource: &str) -> Option<Quantity> {
    spec::value(resources.requests.as_ref(), resource).or_else(|| limit(resources, resource))
}

/// Determines the change needed for a container running with the `applied` resources.
pub fn change(container: &ContainerSpec, applied: &ResourceRequirements) -> Change {
    let given = container.resources.clone().unwrap_or_default();
    let differs = |resource: &&str| {
        limit(&given, resource) != limit(applied, resource)
            || request(&given, resource) != request(applied, resource)
    };
    let changed: Vec<&str> = ["cpu", "memory"].into_iter().filter(differs).collect();
    let mut policies = container.resize_policy.iter().flatten();
    let restarts = policies.any(|policy| {
        policy.restart_policy == "RestartContainer" && changed.contains(&policy.resource_name.as_str())
    });
    match (changed.is_empty(), restarts) {
        (true, _) => Change::None,
        (false, false) => Change::Limits,
        (false, true) => Change::Restart,
    }
}

/// Whether a container must restart because an inherited pod-level limit changed. `applied` holds the current
/// pod-level resources.
pub fn restarts_with_pod(
    pod: &Pod,
    container: &ContainerSpec,
    applied: Option<&ResourceRequirements>,
) -> bool {
    container.resize_policy.iter().flatten().any(|policy| {
        let resource = policy.resource_name.as_str();
        let of = |own: Option<&ResourceRequirements>| limit(own?, resource);
        policy.restart_policy == "RestartContainer"
            && spec::limit(container, resource).is_none()
            && of(spec::of(pod).resources.as_ref()) != of(applied)
    })
}

/// An in-place resize of a pod and its containers.
pub struct Resize {
    /// State shared by all workers.
    pub shared: Arc<Shared>,
    /// The pod, with its allocated resources.
    pub pod: Arc<Pod>,
    /// The currently applied pod-level resources.
    pub pod_level: Option<ResourceRequirements>,
    /// The pod's sandbox.
    pub sandbox_id: String,
    /// The container instances to resize.
    pub containers: Vec<Container>,
}

/// The currently applied resources, by container ID.
pub type Applied = BTreeMap<String, ResourceRequirements>;

impl Resize {
    /// Applies the resize, ordering the updates so that the pod's limits always cover its containers' limits.
    /// Returns the updates that took effect, also after a failure.
    pub async fn run(self) -> (Applied, Result<(), Error>) {
        let mut applied = Applied::new();
        let outcome = self.apply(&mut applied).await;
        (applied, outcome)
    }

    async fn apply(&self, applied: &mut Applied) -> Result<(), Error> {
        self.check_memory().await?;
        let (before, after) =
            (cgroup::of_pod(&self.shared, &self.before()), cgroup::of_pod(&self.shared, &self.pod));
        self.limit_pod(max_limits(&before, &after)).await?;
        let mut containers: Vec<_> = self
            .containers
            .iter()
            .filter_map(|c| Some((c, spec::container(&self.pod, &c.name)?.1)))
            .collect();
        // Shrink containers before growing others.
        containers.sort_by_key(|(seen, container)| {
            let had = seen.resources.as_ref().and_then(|r| limit(r, "memory")).map_or(0, Quantity::units);
            spec::limit(container, "memory").map_or(0, Quantity::units) - had
        });
        for (seen, container) in containers {
            let limits = cgroup::of_container(&self.shared, &self.pod, &container);
            self.shared.runtime.update_container(&seen.id, limits).await?;
            applied.insert(seen.id.clone(), container.resources.clone().unwrap_or_default());
        }
        self.limit_pod(after).await?;
        applied.extend(spec::of(&self.pod).resources.clone().map(|own| (POD_LEVEL.to_owned(), own)));
        Ok(())
    }

    /// Returns the pod with its currently applied resources.
    fn before(&self) -> Pod {
        let mut pod = Pod::clone(&self.pod);
        if let Some(spec) = &mut pod.spec {
            spec.resources.clone_from(&self.pod_level);
        }
        let lists =
            pod.spec.as_mut().map(|s| s.init_containers.iter_mut().flatten().chain(&mut s.containers));
        for container in lists.into_iter().flatten() {
            let seen = self.containers.iter().find(|c| c.name == container.name);
            if let Some(applied) = seen.and_then(|c| c.resources.clone()) {
                container.resources = Some(applied);
            }
        }
        pod
    }

    async fn limit_pod(&self, limits: LinuxContainerResources) -> Result<(), Error> {
        // The runtime goes first, because it may have to lift the quotas of exited containers.
        match self.shared.runtime.update_sandbox(&self.sandbox_id, limits.clone()).await {
            // The call is optional for runtimes.
            Err(e) if e.kind != cri::Kind::Unimplemented => Err(e.into()),
            _ => cgroup::limit_pod(&self.shared, &self.pod, &limits).map_err(Error::Cgroup),
        }
    }

    /// Rejects memory limits below current usage, which would trigger an OOM kill.
    async fn check_memory(&self) -> Result<(), Error> {
        let shrinks = |c: &&Container| {
            let wanted =
                spec::container(&self.pod, &c.name).and_then(|(_, spec)| spec::limit(&spec, "memory"));
            let had = c.resources.as_ref().and_then(|r| limit(r, "memory"));
            wanted.is_some_and(|wanted| had.is_none_or(|had| wanted < had))
        };
        let shrinking: Vec<&Container> = self.containers.iter().filter(shrinks).collect();
        let [pod_had, pod_limit] =
            [&self.before(), &*self.pod].map(|pod| resources::of_pod(pod).memory_limit_in_bytes);
        let pod_shrinks = pod_limit > 0 && (pod_had == 0 || pod_limit < pod_had);
        let stats = if pod_shrinks || !shrinking.is_empty() {
            self.shared.runtime.container_stats().await.map_err(Error::Usage)?
        } else {
            Vec::new()
        };
        let usage_of = |seen: &Container| {
            let of = stats.iter().find(|s| s.attributes.as_ref().is_some_and(|a| a.id == seen.id));
            // A container without statistics has exited, and uses no memory.
            of.map_or(Some(0), |s| Some(s.memory.as_ref()?.usage_bytes?.value))
        };
        let mut faults = Vec::new();
        let of_pod = match self.pod_usage().await {
            Ok(usage) => usage,
            // Such a runtime enforces only the containers' limits.
            Err(error) if error.kind == cri::Kind::Unimplemented => Some(0),
            Err(error) if pod_shrinks => return Err(Error::Usage(error)),
            Err(_) => None,
        };
        if pod_shrinks && of_pod.is_none() {
            faults.push("missing pod memory usage".to_owned());
        }
        let usage = of_pod.unwrap_or(0).max(self.containers.iter().filter_map(usage_of).sum());
        // The old limit of a container that restarts for the resize is unknown here. Usage above the pod's
        // new limit proves that the limit shrinks.
        let excess = i128::from(usage) - i128::from(pod_limit);
        if pod_limit > 0 && (excess > 0 || (pod_shrinks && excess == 0)) {
            faults.push(format!(
                "attempting to set pod memory limit ({pod_limit}) below current usage ({usage})"
            ));
        }
        for seen in shrinking {
            let Some(usage) = usage_of(seen) else {
                faults.push(format!("missing container {:?} memory usage", seen.name));
                continue;
            };
            let limit = spec::container(&self.pod, &seen.name).and_then(|(_, c)| spec::limit(&c, "memory"));
            let limit = limit.map_or(0, Quantity::units);
            if i64::try_from(usage).unwrap_or(i64::MAX) >= limit {
                let name = &seen.name;
                faults.push(format!(
                    "attempting to set container {name:?} memory limit ({limit}) below current usage ({usage})"
                ));
            }
        }
        if faults.is_empty() { Ok(()) } else { Err(Error::BelowUsage(faults)) }
    }

    /// Returns the memory usage of the pod's cgroup in bytes. It includes the files that earlier containers
    /// left in memory-backed volumes.
    async fn pod_usage(&self) -> cri::Result<Option<u64>> {
        let all = self.shared.runtime.sandbox_stats().await?;
        let own = all.into_iter().find(|s| s.attributes.as_ref().is_some_and(|a| a.id == self.sandbox_id));
        Ok(own.and_then(|s| s.linux?.memory?.usage_bytes).map(|usage| usage.value))
    }
}

/// Returns the larger value of each limit, where 0 means unlimited.
fn max_limits(one: &LinuxContainerResources, two: &LinuxContainerResources) -> LinuxContainerResources {
    let wider = |a: i64, b: i64| if a == 0 || b == 0 { 0 } else { a.max(b) };
    LinuxContainerResources {
        cpu_shares: one.cpu_shares.max(two.cpu_shares),
        cpu_quota: wider(one.cpu_quota, two.cpu_quota),
        memory_limit_in_bytes: wider(one.memory_limit_in_bytes, two.memory_limit_in_bytes),
        ..two.clone()
    }
}

/// Formats the message of a resize event, matching upstream.
pub fn summary(pod: &Pod, what: &str, error: Option<&str>) -> String {
    let list = |containers: &[ContainerSpec]| {
        let row =
            |c: &ContainerSpec| json!({"name": c.name, "resources": c.resources.clone().unwrap_or_default()});
        containers.iter().map(row).collect::<Vec<_>>()
    };
    let mut summary = serde_json::Map::new();
    for (name, rows) in [("initContainers", list(spec::init(pod))), ("containers", list(spec::regular(pod)))]
    {
        if !rows.is_empty() {
            summary.insert(name.into(), rows.into());
        }
    }
    if let Some(own) = &spec::of(pod).resources {
        summary.insert("resources".into(), json!(own));
    }
    summary.insert("generation".into(), json!(pod.metadata.generation.unwrap_or(0)));
    if let Some(error) = error {
        summary.insert("error".into(), json!(error));
    }
    format!("Pod resize {what}: {}", serde_json::Value::Object(summary))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resources(cpu: &str, memory: &str) -> ResourceRequirements {
        serde_json::from_value(json!({"limits": {"cpu": cpu, "memory": memory}})).unwrap()
    }

    #[test]
    fn limits_change_in_place_unless_the_policy_wants_a_restart() {
        let policy = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"},
            {"resourceName": "cpu", "restartPolicy": "NotRequired"}]);
        let container = json!({"name": "a", "resizePolicy": policy, "resources": resources("1", "1Gi")});
        let container: ContainerSpec = serde_json::from_value(container).unwrap();
        for (applied, expected) in [
            (resources("1000m", "1024Mi"), Change::None),
            (resources("2", "1Gi"), Change::Limits),
            (resources("1", "2Gi"), Change::Restart),
            (ResourceRequirements::default(), Change::Restart),
        ] {
            assert_eq!(change(&container, &applied), expected, "{applied:?}");
        }
    }

    #[test]
    fn a_pod_has_the_larger_limits_during_a_resize() {
        let limits = |quota, memory| LinuxContainerResources {
            cpu_quota: quota,
            memory_limit_in_bytes: memory,
            ..LinuxContainerResources::default()
        };
        assert_eq!(max_limits(&limits(5, 0), &limits(3, 9)), limits(5, 0));
        assert_eq!(max_limits(&limits(5, 7), &limits(6, 9)), limits(6, 9));
    }
}
