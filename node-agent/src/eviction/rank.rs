//! Eviction order.
//!
//! Ranks pods for eviction and builds the eviction message.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use api::quantity::Quantity;
use k8s_openapi::api::core::v1::Pod;

use super::signal::{Observations, Signal, Threshold};
use crate::{resources, spec, sys::Pressure};

/// A pod's resource usage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Whether the runtime has no statistics for the pod.
    pub is_missing: bool,
    /// The memory working set, in bytes.
    pub memory_bytes: u64,
    /// Ephemeral storage used, in bytes.
    pub disk_bytes: u64,
    /// Inodes used.
    pub inodes: u64,
    /// Processes and threads.
    pub processes: u64,
    /// Memory and disk usage in bytes, by container name.
    pub containers: BTreeMap<String, (u64, u64)>,
}

/// A pod that may be evicted.
#[derive(Clone, Debug)]
pub struct Candidate {
    /// The pod.
    pub pod: Arc<Pod>,
    /// The pod's resource usage.
    pub usage: Usage,
    /// Whether the pod has terminated, so that only its files can be reclaimed.
    pub has_ended: bool,
}

impl Candidate {
    fn requests(&self, resource: &str) -> u64 {
        u64::try_from(resources::pod_request(&self.pod, resource).units()).unwrap_or(0)
    }

    /// Returns the pod's usage and request for the signal's resource.
    pub fn share(&self, signal: Signal) -> (u64, u64) {
        match signal {
            Signal::Memory | Signal::AllocatableMemory => (self.usage.memory_bytes, self.requests("memory")),
            Signal::Disk | Signal::ImageDisk => (self.usage.disk_bytes, self.requests("ephemeral-storage")),
            Signal::Inodes | Signal::ImageInodes => (self.usage.inodes, 0),
            Signal::Processes => (self.usage.processes, 0),
        }
    }
}

/// The running pod to evict next.
///
/// As upstream, pods are ranked by whether usage exceeds requests, then by lowest priority, then by usage
/// above requests. Process IDs have no requests, so only priority and usage count.
pub fn choose(mut candidates: Vec<Candidate>, signal: Signal) -> Option<Candidate> {
    candidates.retain(|candidate| !candidate.has_ended);
    sort(&mut candidates, signal);
    candidates.into_iter().next()
}

/// The largest combined usage of the pods of one namespace.
pub(super) fn largest_namespace(candidates: &[Candidate], signal: Signal) -> u64 {
    let mut totals = BTreeMap::<&str, u64>::new();
    for candidate in candidates {
        *totals.entry(spec::namespace(&candidate.pod)).or_default() += candidate.share(signal).0;
    }
    totals.into_values().max().unwrap_or(0)
}

fn sort(candidates: &mut [Candidate], signal: Signal) {
    candidates.sort_by_cached_key(|candidate| {
        let (used, requested) = candidate.share(signal);
        let is_measured = !candidate.usage.is_missing;
        let class = (signal != Signal::Processes).then_some((is_measured, used <= requested));
        let priority = spec::of(&candidate.pod).priority.unwrap_or(0);
        (class, priority, is_measured, Reverse(i128::from(used) - i128::from(requested)))
    });
}

pub(super) fn bytes(amount: u64) -> Quantity {
    Quantity::from_bytes(i64::try_from(amount).unwrap_or(i64::MAX))
}

/// Builds the eviction message and the annotations of its event, with upstream's wording.
pub fn explain(
    candidate: &Candidate,
    threshold: &Threshold,
    observed: &Observations,
) -> (String, BTreeMap<String, String>) {
    let signal = threshold.signal;
    let resource = signal.resource();
    let render = |amount: u64| match signal {
        Signal::Memory | Signal::AllocatableMemory | Signal::Disk | Signal::ImageDisk => {
            bytes(amount).to_string()
        }
        Signal::Inodes | Signal::ImageInodes | Signal::Processes => amount.to_string(),
    };
    let mut text = format!("The node was low on resource: {resource}. ");
    if let Some(seen) = observed.get(&signal) {
        let (threshold, available) = (render(threshold.amount(seen.capacity)), render(seen.available));
        text.push_str(&format!("Threshold quantity: {threshold}, available: {available}. "));
    }
    let (pod, usage, mut annotations) = (&candidate.pod, &candidate.usage, BTreeMap::new());
    if usage.is_missing {
        return (text, annotations);
    }
    let mut annotate = |key: &str, value: String| _ = annotations.insert(key.to_owned(), value);
    let mut blame = |what: String, used: Quantity, request: Quantity| {
        text.push_str(&format!(
            "{what} was using {used}, request is {request}, has larger consumption of {resource}. "
        ));
    };
    let is_memory = signal.pressure() == Pressure::Memory;
    let pod_level =
        spec::of(pod).resources.as_ref().and_then(|own| spec::value(own.requests.as_ref(), resource));
    if let Some(request) = pod_level.filter(|_| is_memory) {
        let used = bytes(usage.memory_bytes);
        blame(format!("Pod {}", spec::name(pod)), used, request);
        annotate("offending_pod", spec::name(pod).to_owned());
        annotate("offending_pod_usage", used.to_string());
    }
    let (mut names, mut amounts) = (Vec::new(), Vec::new());
    let has_requests = is_memory || matches!(signal, Signal::Disk | Signal::ImageDisk);
    for (_, container) in spec::containers(pod).filter(|_| has_requests) {
        let (memory, disk) = usage.containers.get(&container.name).copied().unwrap_or_default();
        let used = bytes(if is_memory { memory } else { disk });
        let request = spec::request(container, resource).unwrap_or_default();
        if used > request {
            blame(format!("Container {}", container.name), used, request);
            names.push(container.name.as_str());
            amounts.push(used.to_string());
        }
    }
    annotate("offending_containers", names.join(","));
    annotate("offending_containers_usage", amounts.join(","));
    annotate("starved_resource", resource.to_owned());
    (text, annotations)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::signal::{Bound, Observation};
    use super::*;

    fn candidate(name: &str, priority: i32, request: &str, used_mib: u64) -> Candidate {
        let container = json!({"name": "c", "resources": {"requests": {"memory": request}}});
        let pod =
            json!({"metadata": {"name": name}, "spec": {"priority": priority, "containers": [container]}});
        let memory_bytes = used_mib << 20;
        let usage = Usage {
            memory_bytes,
            disk_bytes: memory_bytes,
            processes: used_mib,
            containers: [("c".to_owned(), (memory_bytes, 0))].into(),
            ..Usage::default()
        };
        Candidate { pod: Arc::new(serde_json::from_value(pod).unwrap()), usage, has_ended: false }
    }

    #[test]
    fn pods_exceeding_their_requests_are_evicted_first() {
        let mut all = vec![
            candidate("modest", -5, "1Gi", 900),
            candidate("important", 100, "0", 500),
            candidate("greedy", 0, "100Mi", 300),
            candidate("greedier", 0, "0", 250),
        ];
        let names = |all: &[Candidate]| -> Vec<String> {
            all.iter().map(|candidate| spec::name(&candidate.pod).to_owned()).collect()
        };
        sort(&mut all, Signal::Memory);
        assert_eq!(names(&all), ["greedier", "greedy", "important", "modest"]);
        sort(&mut all, Signal::Processes);
        assert_eq!(names(&all), ["modest", "greedy", "greedier", "important"]);
        all[3].usage = Usage { is_missing: true, ..Usage::default() };
        sort(&mut all, Signal::Memory);
        assert_eq!(names(&all)[0], "important");
    }

    #[test]
    fn a_pod_is_compared_with_the_request_that_the_scheduler_reserved() {
        let requesting = |memory: &str| json!({"requests": {"memory": memory}});
        let container = json!([{"name": "c", "resources": requesting("100Mi")}]);
        for (spec, request_mib) in [
            (json!({"containers": container, "resources": requesting("1Gi")}), 1024),
            (json!({"containers": container, "initContainers": container}), 100),
            (json!({"containers": container, "overhead": {"memory": "20Mi"}}), 120),
        ] {
            let pod = Arc::new(serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap());
            let candidate = Candidate { pod, usage: Usage::default(), has_ended: false };
            assert_eq!(candidate.share(Signal::Memory), (0, request_mib << 20));
        }
    }

    #[test]
    fn the_eviction_message_gives_the_cause() {
        let threshold = Threshold { signal: Signal::Memory, bound: Bound::Amount(100 << 20), reclaim: None };
        let observed = [(Signal::Memory, Observation { available: 52 << 20, capacity: 1 << 30 })].into();
        let (message, annotations) = explain(&candidate("p", 0, "10Mi", 300), &threshold, &observed);
        assert_eq!(
            json!(annotations),
            json!({"starved_resource": "memory", "offending_containers": "c", "offending_containers_usage": "300Mi"})
        );
        assert_eq!(
            message,
            "The node was low on resource: memory. Threshold quantity: 100Mi, available: 52Mi. \
             Container c was using 300Mi, request is 10Mi, has larger consumption of memory. "
        );
    }

    #[test]
    fn priority_counts_before_disk_usage() {
        let ended = Candidate { has_ended: true, ..candidate("ended", -1, "0", 500) };
        let all = vec![candidate("important", 1_000, "0", 900), candidate("small", 0, "0", 1), ended];
        assert_eq!(spec::name(&choose(all, Signal::Disk).unwrap().pod), "small");
    }

    #[test]
    fn the_pods_of_a_namespace_count_together() {
        let candidates = [("a", 30), ("a", 30), ("b", 50)].map(|(namespace, disk_bytes)| {
            let mut pod = Pod::default();
            pod.metadata.namespace = Some(namespace.to_owned());
            Candidate {
                pod: Arc::new(pod),
                usage: Usage { disk_bytes, ..Usage::default() },
                has_ended: false,
            }
        });
        assert_eq!(largest_namespace(&candidates, Signal::Disk), 60);
    }
}
