//! Tracks the resources and host ports allocated to pods.
//!
//! A resize can request more than the node has available. The pod then keeps running with its current
//! allocation. Allocations are checkpointed in the pod's directory, so that a restarted agent does not
//! mistake desired resources for allocated ones.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use k8s_openapi::api::core::v1::{Container, Node, Pod, ResourceRequirements};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{
    admission::Rejection,
    fit::{Footprint, HostPort, Quantities, Room},
    preemption::Victims,
    resources::{self, Qos},
};
use crate::spec;

/// The key for pod-level resources in maps keyed by container name or ID. Never a valid name or ID.
pub const POD_LEVEL: &str = "";

/// The resources allocated to a pod and its containers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Grant(BTreeMap<String, ResourceRequirements>);

impl Grant {
    /// Returns the desired resources from the pod's spec.
    pub fn wanted(pod: &Pod) -> Self {
        let containers =
            spec::containers(pod).map(|(_, c)| (c.name.clone(), c.resources.clone().unwrap_or_default()));
        Self(
            containers
                .chain(spec::of(pod).resources.clone().map(|own| (POD_LEVEL.to_owned(), own)))
                .collect(),
        )
    }

    /// Returns the pod with its desired resources replaced by the allocated ones.
    pub fn apply(&self, pod: &Arc<Pod>) -> Arc<Pod> {
        if *self == Self::wanted(pod) {
            return Arc::clone(pod);
        }
        let mut given = Pod::clone(pod);
        if let Some(spec) = &mut given.spec {
            let all = spec.init_containers.iter_mut().flatten().chain(&mut spec.containers);
            all.for_each(|container| self.apply_to(container));
            spec.resources = self.0.get(POD_LEVEL).cloned();
        }
        Arc::new(given)
    }

    fn apply_to(&self, container: &mut Container) {
        if let Some(given) = self.0.get(&container.name) {
            container.resources = Some(given.clone());
        }
    }
}

/// The checkpoint of a pod's resources and pending restarts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The allocated resources.
    pub grant: Grant,
    /// Resources applied by in-place resizes, by container ID. The pod's cgroup uses the key [`POD_LEVEL`].
    pub applied: BTreeMap<String, ResourceRequirements>,
    /// Whether the pod's cgroup still has to be updated to match the allocation.
    pub pod_limits_due: bool,
    /// IDs of containers that were stopped in order to be restarted. Their exit codes do not show this.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub again: BTreeSet<String>,
}

impl Record {
    /// Loads a pod's checkpoint. Returns `None` if it is missing or was truncated by a power failure.
    pub fn load(pod_dir: &Path) -> Option<Self> {
        api::json::from_slice(&fs::read(pod_dir.join("resources.json")).ok()?).ok()
    }

    /// Saves the checkpoint without fsync, because no container survives a power failure.
    pub fn save(&self, pod_dir: &Path) -> io::Result<()> {
        fs::create_dir_all(pod_dir)?;
        durable_file::Options::new()
            .no_sync()
            .write(&pod_dir.join("resources.json"), serde_json::to_vec(self)?)
    }
}

/// A quantity of node resources.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amount {
    /// CPU in millicores.
    pub cpu_millis: i64,
    /// Memory in bytes.
    pub memory_bytes: i64,
    /// Number of pods.
    pub pods: i64,
}

/// Whether a pod's allocation counts against other pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    Active,
    /// The pod has left the API, so the scheduler considers its resources free.
    Removed,
    /// The pod's resources were given to a critical pod.
    Preempted,
}

/// The resources allocated to one pod.
#[derive(Debug)]
struct PodAllocation {
    footprint: Footprint,
    standing: Standing,
    /// The desired resources of a deferred resize, and its position in the order of arrival.
    deferred: Option<Box<(Footprint, u64)>>,
}

impl PodAllocation {
    fn of(pod: &Pod) -> Self {
        Self { footprint: Footprint::of(pod), standing: Standing::Active, deferred: None }
    }

    /// Returns the rank of a deferred resize, lowest first: resizes that need no more resources, then by
    /// priority, then Guaranteed pods, then the oldest.
    fn rank(&self) -> Option<(bool, Reverse<i32>, bool, u64)> {
        let (wanted, position) = self.deferred.as_deref()?;
        let grows = wanted.requests.iter().any(|(name, amount)| *amount > self.footprint.request(name));
        Some((grows, Reverse(wanted.priority.unwrap_or(0)), wanted.qos != Qos::Guaranteed, *position))
    }
}

type Pods = BTreeMap<String, PodAllocation>;

/// The resource allocations of all pods on the node.
#[derive(Debug, Default)]
pub struct Allocations {
    capacity: Quantities,
    /// The agent's own port, which pods cannot use.
    own_port: Option<HostPort>,
    pods: Mutex<Pods>,
    is_complete: AtomicBool,
    freed: watch::Sender<()>,
    preemptions: watch::Sender<()>,
}

impl Allocations {
    /// Creates an empty set of allocations. A capacity of zero means unknown, and that resource is not
    /// checked.
    pub fn new(Amount { cpu_millis, memory_bytes, pods }: Amount) -> Self {
        Self::default().with("cpu", cpu_millis).with("memory", memory_bytes).with("pods", pods)
    }

    /// Sets the allocatable ephemeral storage.
    #[must_use]
    pub fn with_disk(self, bytes: u64) -> Self {
        self.with("ephemeral-storage", i64::try_from(bytes).unwrap_or(i64::MAX))
    }

    /// Sets the huge page capacity, given as page counts by page size in bytes.
    #[must_use]
    pub fn with_huge_pages(self, pages: &BTreeMap<u64, u64>) -> Self {
        pages.iter().fold(self, |all, (size, count)| {
            all.with(&resources::huge_pages_name(*size), i64::try_from(size * count).unwrap_or(i64::MAX))
        })
    }

    fn with(mut self, resource: &str, amount: i64) -> Self {
        if amount > 0 {
            self.capacity.insert(resource.to_owned(), amount);
        }
        self
    }

    /// Reserves the agent's listening port.
    #[must_use]
    pub fn without_port(self, number: u16) -> Self {
        Self { own_port: Some(HostPort::tcp(number)), ..self }
    }

    /// Allocates a new pod's resources and host ports, given the node's `extended` resources. The pod must not
    /// start before the returned pods have terminated.
    pub fn admit(
        &self,
        uid: &str,
        pod: &Pod,
        node: &Node,
        extended: Quantities,
    ) -> Result<Victims, Rejection> {
        let mut pods = self.pods.lock();
        let mut room = self.room(&pods, uid, node);
        room.capacity.extend(extended);
        let victims = room.admit(pod, None)?;
        self.allocate(&mut pods, uid, pod, &victims);
        Ok(victims)
    }

    /// Updates a pod's allocation. If it does not fit, the resize is queued until the next call of this
    /// method or of [`Self::withdraw_resize`]. The resize must not be applied before the returned pods have
    /// terminated.
    pub fn resize(&self, uid: &str, pod: &Pod, node: &Node) -> Result<Victims, Rejection> {
        let mut pods = self.pods.lock();
        let last = pods.values().filter_map(|one| Some(one.deferred.as_ref()?.1)).max().unwrap_or(0);
        // A pod that has terminated needs no resources.
        let Some(own) = pods.get_mut(uid) else { return Ok(Victims::default()) };
        let position = own.deferred.as_ref().map_or(last + 1, |deferred| deferred.1);
        let before = own.deferred.replace(Box::new((Footprint::of(pod), position)));
        if before.is_some() && before != own.deferred {
            self.freed.send_replace(());
        }
        let (had, rank) = (own.footprint.clone(), own.rank());
        let mut room = self.room(&pods, uid, node);
        room.others.insert(uid, had.clone());
        let mut earlier: Vec<_> =
            pods.iter().filter(|(_, one)| one.rank().is_some() && one.rank() < rank).collect();
        earlier.sort_by_key(|(_, one)| one.rank());
        // Leave room for the earlier resizes that fit. Their workers apply them in any order.
        for (other, one) in earlier {
            let Some((wanted, _)) = one.deferred.as_deref() else { continue };
            let Some(mut has) = room.others.remove(other.as_str()) else { continue };
            if room.shortages(wanted, Some(&has)).is_empty() {
                for (name, amount) in &wanted.requests {
                    let larger = has.request(name).max(*amount);
                    has.requests.insert(name.clone(), larger);
                }
            }
            room.others.insert(other.as_str(), has);
        }
        room.others.remove(uid);
        let outcome = room.admit(pod, Some(&had));
        match &outcome {
            Ok(victims) => self.allocate(&mut pods, uid, pod, victims),
            Err(Rejection::Shortage(_) | Rejection::NoVictims(_)) => {}
            // Free resources would not help, so none are left for this resize.
            Err(_) => {
                if let Some(own) = pods.get_mut(uid) {
                    own.deferred = None;
                }
                if before.is_some() {
                    self.freed.send_replace(());
                }
            }
        }
        outcome
    }

    /// Gives up a resize that has not been applied. `pod` has the resources that it keeps.
    pub fn withdraw_resize(&self, uid: &str, pod: &Pod) {
        let (mut pods, footprint) = (self.pods.lock(), Footprint::of(pod));
        if let Some(own) =
            pods.get_mut(uid).filter(|own| own.deferred.is_some() || own.footprint != footprint)
        {
            (own.footprint, own.deferred) = (footprint, None);
            self.freed.send_replace(());
        }
    }

    fn room<'a>(&'a self, pods: &'a Pods, uid: &str, node: &'a Node) -> Room<'a> {
        let others = pods.iter().filter(|(other, one)| *other != uid && one.standing == Standing::Active);
        let others = others.map(|(other, one)| (other.as_str(), one.footprint.clone())).collect();
        Room { node, capacity: self.capacity.clone(), own_port: self.own_port.as_ref(), others }
    }

    fn allocate(&self, pods: &mut Pods, uid: &str, pod: &Pod, victims: &Victims) {
        for victim in &victims.uids {
            if let Some(victim) = pods.get_mut(victim) {
                victim.standing = Standing::Preempted;
                self.preemptions.send_replace(());
            }
        }
        let standing = pods.get(uid).map_or(Standing::Active, |own| own.standing);
        let new = PodAllocation { standing, ..PodAllocation::of(pod) };
        let is_same = pods.get(uid).is_some_and(|own| own.footprint == new.footprint);
        pods.insert(uid.to_owned(), new);
        if !is_same {
            self.freed.send_replace(());
        }
    }

    /// Records an existing allocation without checking capacity.
    pub fn keep(&self, uid: &str, pod: &Pod) {
        self.allocate(&mut self.pods.lock(), uid, pod, &Victims::default());
    }

    /// Records that a pod has been removed. Its resources are available to other pods while it terminates.
    pub fn set_removed(&self, uid: &str) {
        if let Some(own) = self.pods.lock().get_mut(uid).filter(|own| own.standing == Standing::Active) {
            own.standing = Standing::Removed;
            self.freed.send_replace(());
        }
    }

    /// Releases a pod's allocation.
    pub fn release(&self, uid: &str) {
        if self.pods.lock().remove(uid).is_some() {
            self.freed.send_replace(());
        }
    }

    /// Records that the allocations of the pods in the API have been restored since the agent started.
    pub fn set_complete(&self) {
        self.is_complete.store(true, Ordering::Release);
    }

    /// Whether [`Self::set_complete`] was called. Until then, a pod without an allocation may be running.
    pub fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::Acquire)
    }

    /// Whether a pod has an allocation.
    pub fn holds(&self, uid: &str) -> bool {
        self.pods.lock().contains_key(uid)
    }

    /// Whether a pod has an allocation, and has been neither removed nor preempted.
    pub fn is_active(&self, uid: &str) -> bool {
        self.pods.lock().get(uid).is_some_and(|own| own.standing == Standing::Active)
    }

    /// Whether a pod must stop, because a critical pod needs its resources.
    pub fn is_preempted(&self, uid: &str) -> bool {
        self.pods.lock().get(uid).is_some_and(|own| own.standing == Standing::Preempted)
    }

    /// Returns the longest grace period of these pods in seconds, or `None` if all have terminated.
    pub fn longest_grace_s(&self, uids: &[String]) -> Option<i64> {
        let pods = self.pods.lock();
        uids.iter().filter_map(|uid| pods.get(uid)).map(|one| one.footprint.grace_s).max()
    }

    /// The sum of the CPU requests of Burstable pods.
    pub fn burstable_cpu_millis(&self) -> i64 {
        let pods = self.pods.lock();
        pods.values()
            .filter(|allocated| allocated.footprint.qos == Qos::Burstable)
            .map(|allocated| allocated.footprint.request("cpu"))
            .fold(0, i64::saturating_add)
    }

    /// Subscribes to allocation changes, which may free capacity.
    pub fn freed(&self) -> watch::Receiver<()> {
        self.freed.subscribe()
    }

    /// Subscribes to the preemption of any pod.
    pub fn preemptions(&self) -> watch::Receiver<()> {
        self.preemptions.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(cpu: &str, memory: &str) -> Pod {
        let resources = json!({"requests": {"cpu": cpu, "memory": memory}});
        serde_json::from_value(json!({"spec": {"containers": [{"name": "a", "resources": resources}]}}))
            .unwrap()
    }

    fn admit(node: &Allocations, uid: &str, pod: &Pod) -> Result<(), String> {
        node.admit(uid, pod, &Node::default(), Quantities::new()).map(drop).map_err(|why| why.to_string())
    }

    fn resizes(node: &Allocations, uid: &str, pod: &Pod) -> bool {
        node.resize(uid, pod, &Node::default()).is_ok()
    }

    #[test]
    fn allocation_is_limited_by_capacity() {
        let node = Allocations::new(Amount { cpu_millis: 2_000, memory_bytes: 1 << 30, pods: 2 });
        assert_eq!(admit(&node, "a", &pod("1500m", "100Mi")), Ok(()));
        assert_eq!(
            admit(&node, "b", &pod("1", "1Mi")).unwrap_err(),
            "Node didn't have enough resource: cpu, requested: 1000, used: 1500, capacity: 2000"
        );
        let mut freed = node.freed();
        assert!(resizes(&node, "a", &pod("500m", "100Mi")) && freed.has_changed().unwrap());
        assert_eq!(admit(&node, "b", &pod("1", "1Mi")), Ok(()));
        assert!(admit(&node, "c", &pod("0", "0")).unwrap_err().contains("resource: pods"));
        freed.mark_unchanged();
        node.release("b");
        assert!(freed.has_changed().unwrap());
        assert_eq!(admit(&node, "c", &pod("0", "0")), Ok(()));
    }

    #[test]
    fn an_overcommitted_pod_can_shrink() {
        let node = Allocations::new(Amount { cpu_millis: 1_000, memory_bytes: 0, pods: 0 });
        node.keep("a", &pod("3", "1Mi"));
        node.keep("b", &pod("1", "1Mi"));
        assert!(resizes(&node, "a", &pod("2", "5Gi")));
        assert!(!resizes(&node, "a", &pod("2500m", "5Gi")));
    }

    #[test]
    fn deferred_resizes_are_served_by_priority_class_and_age() {
        let sized = |cpu: &str, priority: i32, is_guaranteed: bool| -> Pod {
            let half = if is_guaranteed { "limits" } else { "requests" };
            let container = json!({"name": "a", "resources": {half: {"cpu": cpu, "memory": "1Mi"}}});
            serde_json::from_value(json!({"spec": {"priority": priority, "containers": [container]}}))
                .unwrap()
        };
        for (older, newer, is_newer_served) in [
            (sized("2", 0, false), sized("2", 0, false), false),
            (sized("2", 0, false), sized("2", 0, true), true),
            (sized("2", 0, true), sized("2", 1, false), true),
            (sized("2", 1, false), sized("2", 0, true), false),
            (sized("3", 1, true), sized("2", 0, false), true),
        ] {
            for order in [[0, 1], [1, 0]] {
                let node = Allocations::new(Amount { cpu_millis: 3_000, memory_bytes: 0, pods: 0 });
                for uid in ["older", "newer", "other"] {
                    node.keep(uid, &pod("1", "1Mi"));
                }
                let both = [("older", &older, !is_newer_served), ("newer", &newer, is_newer_served)];
                assert!(both.iter().all(|(uid, pod, _)| !resizes(&node, uid, pod)));
                node.release("other");
                for (uid, pod, is_served) in order.map(|at: usize| both[at]) {
                    assert_eq!(resizes(&node, uid, pod), is_served, "{uid} of {:?}", older.spec);
                }
            }
        }
    }

    #[test]
    fn allocated_resources_replace_desired_resources() {
        let (small, large) = (Arc::new(pod("1", "1Mi")), Arc::new(pod("2", "1Mi")));
        let directory = tempfile::tempdir().unwrap();
        let record = Record { grant: Grant::wanted(&small), ..Record::default() };
        record.save(directory.path()).unwrap();
        let grant = Record::load(directory.path()).unwrap().grant;
        assert_eq!(grant.apply(&large).spec, small.spec);
        assert!(Arc::ptr_eq(&grant.apply(&small), &small));
    }

    #[test]
    fn huge_pages_are_counted_by_their_size() {
        let requesting = |name: &str, bytes: &str| -> Pod {
            let resources = json!({"limits": {name: bytes}});
            serde_json::from_value(json!({"spec": {"containers": [{"name": "a", "resources": resources}]}}))
                .unwrap()
        };
        let node = Allocations::new(Amount::default()).with_huge_pages(&[(2 << 20, 3)].into());
        assert_eq!(admit(&node, "a", &requesting("hugepages-2Mi", "4Mi")), Ok(()));
        assert!(admit(&node, "b", &requesting("hugepages-2Mi", "4Mi")).is_err());
        node.release("a");
        assert_eq!(admit(&node, "b", &requesting("hugepages-2Mi", "6Mi")), Ok(()));
    }
}
