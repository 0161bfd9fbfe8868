//! Tracks the CPU, memory and host ports allocated to pods.
//!
//! A resize can request more than the node has available. The pod then keeps running with its current
//! allocation. Allocations are checkpointed in the pod's directory, so that a restarted agent does not
//! mistake desired resources for allocated ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::Path,
    sync::Arc,
};

use k8s_openapi::api::core::v1::{Container, ContainerPort, Pod, ResourceRequirements};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::resources;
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

impl Amount {
    /// Pairs each quantity with its resource name.
    fn rows(self) -> [(&'static str, i64); 3] {
        [("cpu", self.cpu_millis), ("memory", self.memory_bytes), ("pods", self.pods)]
    }
}

/// A resource request that the node cannot satisfy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// The insufficient resource: `cpu`, `memory`, `pods` or a huge page size.
    pub resource: String,
    requested: i64,
    used: i64,
    capacity: i64,
}

impl Shortage {
    /// Whether the request exceeds the node's total capacity.
    pub fn is_infeasible(&self) -> bool {
        self.requested > self.capacity
    }

    /// Returns upstream's message for this shortage.
    pub fn message(&self) -> String {
        let Self { resource, requested, used, capacity } = self;
        if self.is_infeasible() {
            return format!(
                "Node didn't have enough capacity: {resource}, requested: {requested}, capacity: {capacity}"
            );
        }
        format!(
            "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}"
        )
    }
}

/// The reason a new pod does not fit on the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// A requested host port is in use.
    Ports,
    /// A resource is insufficient.
    Shortage(Shortage),
}

impl Refusal {
    /// Returns the value for `status.reason`.
    pub fn reason(&self) -> String {
        match self {
            Self::Ports => "NodePorts".into(),
            Self::Shortage(shortage) => format!("OutOf{}", shortage.resource),
        }
    }

    /// Returns upstream's rejection message.
    pub fn message(&self) -> String {
        match self {
            Self::Ports => {
                "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports"
                    .into()
            }
            Self::Shortage(shortage) => shortage.message(),
        }
    }
}

/// A host port used by a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
struct HostPort {
    /// The host IP, or `None` for all addresses.
    address: Option<String>,
    protocol: String,
    number: i32,
}

impl HostPort {
    fn all(pod: &Pod) -> Vec<Self> {
        let host_port = |port: &ContainerPort| {
            let address = port.host_ip.clone().filter(|ip| !["", "0.0.0.0", "::"].contains(&ip.as_str()));
            let number = port.host_port.filter(|number| *number > 0)?;
            Some(Self { address, protocol: port.protocol.clone().unwrap_or_else(|| "TCP".into()), number })
        };
        spec::ports(pod).filter_map(host_port).collect()
    }

    fn conflicts_with(&self, other: &Self) -> bool {
        let somewhere = self.address.is_none() || other.address.is_none() || self.address == other.address;
        somewhere && self.number == other.number && self.protocol == other.protocol
    }
}

/// The resources allocated to one pod.
#[derive(Debug, Default)]
struct PodAllocation {
    amount: Amount,
    is_burstable: bool,
    /// Allocated huge pages in bytes, by resource name.
    huge_pages: BTreeMap<String, i64>,
    ports: Vec<HostPort>,
}

impl PodAllocation {
    fn of(pod: &Pod) -> Self {
        Self {
            amount: resources::requested(pod),
            is_burstable: resources::qos(pod) == resources::Qos::Burstable,
            huge_pages: resources::huge_pages(pod),
            ports: HostPort::all(pod),
        }
    }
}

/// The resource allocations of all pods on the node.
#[derive(Debug, Default)]
pub struct Allocations {
    capacity: Amount,
    /// Huge page capacity in bytes, by resource name.
    huge_pages: BTreeMap<String, i64>,
    /// The agent's own port, which pods cannot use.
    own_port: Option<HostPort>,
    pods: Mutex<BTreeMap<String, PodAllocation>>,
    freed: watch::Sender<()>,
}

impl Allocations {
    /// Creates an empty set of allocations. A capacity of zero means unknown, and that resource is not
    /// checked.
    pub fn new(capacity: Amount) -> Self {
        Self { capacity, ..Self::default() }
    }

    /// Sets the huge page capacity, given as page counts by page size in bytes.
    #[must_use]
    pub fn with_huge_pages(self, pages: &BTreeMap<u64, u64>) -> Self {
        let bytes = |(size, count): (&u64, &u64)| {
            (resources::huge_pages_name(*size), i64::try_from(size * count).unwrap_or(i64::MAX))
        };
        Self { huge_pages: pages.iter().map(bytes).collect(), ..self }
    }

    /// Reserves the agent's listening port.
    #[must_use]
    pub fn without_port(self, number: u16) -> Self {
        let port = HostPort { address: None, protocol: "TCP".into(), number: number.into() };
        Self { own_port: Some(port), ..self }
    }

    /// Allocates a new pod's resources and host ports, if they are available.
    pub fn admit(&self, uid: &str, pod: &Pod) -> Result<(), Refusal> {
        let mut pods = self.pods.lock();
        let wanted = HostPort::all(pod);
        let others =
            pods.iter().filter(|(other, _)| *other != uid).flat_map(|(_, allocated)| &allocated.ports);
        let mut taken = others.chain(&self.own_port);
        if taken.any(|port| wanted.iter().any(|wanted| wanted.conflicts_with(port))) {
            return Err(Refusal::Ports);
        }
        for (resource, requested) in resources::huge_pages(pod) {
            let others = pods.iter().filter(|(other, _)| *other != uid);
            let used: i64 = others.filter_map(|(_, allocated)| allocated.huge_pages.get(&resource)).sum();
            let capacity = self.huge_pages.get(&resource).copied().unwrap_or(0);
            if used.saturating_add(requested) > capacity {
                return Err(Refusal::Shortage(Shortage { resource, requested, used, capacity }));
            }
        }
        self.take_from(&mut pods, uid, pod).map_err(Refusal::Shortage)
    }

    /// Updates a pod's allocation. Fails if an increased request does not fit.
    pub fn take(&self, uid: &str, pod: &Pod) -> Result<(), Shortage> {
        self.take_from(&mut self.pods.lock(), uid, pod)
    }

    fn take_from(
        &self,
        pods: &mut BTreeMap<String, PodAllocation>,
        uid: &str,
        pod: &Pod,
    ) -> Result<(), Shortage> {
        let wanted = resources::requested(pod);
        let has = pods.get(uid).map(|allocated| allocated.amount).unwrap_or_default();
        let others = |of: fn(Amount) -> i64| -> i64 {
            pods.iter().filter(|(other, _)| *other != uid).map(|(_, allocated)| of(allocated.amount)).sum()
        };
        let used = Amount {
            cpu_millis: others(|a| a.cpu_millis),
            memory_bytes: others(|a| a.memory_bytes),
            pods: others(|a| a.pods),
        };
        let rows = wanted.rows().into_iter().zip(has.rows()).zip(used.rows()).zip(self.capacity.rows());
        for ((((resource, requested), (_, had)), (_, used)), (_, capacity)) in rows {
            if capacity > 0 && requested > had && used.saturating_add(requested) > capacity {
                return Err(Shortage { resource: resource.to_owned(), requested, used, capacity });
            }
        }
        pods.insert(uid.to_owned(), PodAllocation::of(pod));
        if wanted != has {
            self.freed.send_replace(());
        }
        Ok(())
    }

    /// Records an existing allocation without checking capacity.
    pub fn keep(&self, uid: &str, pod: &Pod) {
        self.pods.lock().insert(uid.to_owned(), PodAllocation::of(pod));
        self.freed.send_replace(());
    }

    /// Releases a pod's allocation.
    pub fn release(&self, uid: &str) {
        if self.pods.lock().remove(uid).is_some() {
            self.freed.send_replace(());
        }
    }

    /// Whether a pod has an allocation.
    pub fn holds(&self, uid: &str) -> bool {
        self.pods.lock().contains_key(uid)
    }

    /// The sum of the CPU requests of Burstable pods.
    pub fn burstable_cpu_millis(&self) -> i64 {
        let pods = self.pods.lock();
        pods.values()
            .filter(|allocated| allocated.is_burstable)
            .map(|allocated| allocated.amount.cpu_millis)
            .fold(0, i64::saturating_add)
    }

    /// Subscribes to allocation changes, which may free capacity.
    pub fn freed(&self) -> watch::Receiver<()> {
        self.freed.subscribe()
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

    #[test]
    fn allocation_is_limited_by_capacity() {
        let node = Allocations::new(Amount { cpu_millis: 2_000, memory_bytes: 1 << 30, pods: 2 });
        assert_eq!(node.take("a", &pod("1500m", "100Mi")), Ok(()));
        let short = node.take("b", &pod("1", "1Mi")).unwrap_err();
        assert_eq!(
            short.message(),
            "Node didn't have enough resource: cpu, requested: 1000, used: 1500, capacity: 2000"
        );
        assert!(!short.is_infeasible());
        assert!(node.take("b", &pod("3", "1Mi")).unwrap_err().is_infeasible());
        let mut freed = node.freed();
        assert_eq!(node.take("a", &pod("500m", "100Mi")), Ok(()));
        assert!(freed.has_changed().unwrap());
        assert_eq!(node.take("b", &pod("1", "1Mi")), Ok(()));
        assert_eq!(node.take("c", &pod("0", "0")).unwrap_err().resource, "pods");
        freed.mark_unchanged();
        node.release("b");
        assert!(freed.has_changed().unwrap());
        assert_eq!(node.take("c", &pod("0", "0")), Ok(()));
    }

    #[test]
    fn host_ports_are_exclusive() {
        let with = |port: serde_json::Value| -> Pod {
            serde_json::from_value(json!({"spec": {"containers": [{"name": "a", "ports": [port]}]}})).unwrap()
        };
        let node = Allocations::new(Amount::default()).without_port(10250);
        let agent = with(json!({"containerPort": 80, "hostPort": 10250}));
        assert_eq!(node.admit("a", &agent), Err(Refusal::Ports));
        let everywhere = with(json!({"containerPort": 80, "hostPort": 80}));
        assert_eq!(node.admit("a", &everywhere), Ok(()));
        assert_eq!(node.admit("b", &everywhere).unwrap_err().reason(), "NodePorts");
        assert_eq!(node.admit("b", &with(json!({"containerPort": 80}))), Ok(()));
        assert_eq!(
            node.admit("c", &with(json!({"containerPort": 80, "hostPort": 80, "protocol": "UDP"}))),
            Ok(())
        );
        let somewhere = |ip: &str| with(json!({"containerPort": 80, "hostPort": 80, "hostIP": ip}));
        assert_eq!(node.admit("d", &somewhere("10.0.0.1")), Err(Refusal::Ports));
        node.release("a");
        assert_eq!(node.admit("d", &somewhere("10.0.0.1")), Ok(()));
        assert_eq!(node.admit("e", &somewhere("10.0.0.2")), Ok(()));
        assert_eq!(node.admit("a", &everywhere), Err(Refusal::Ports));
    }

    #[test]
    fn an_overcommitted_pod_can_shrink() {
        let node = Allocations::new(Amount { cpu_millis: 1_000, memory_bytes: 0, pods: 0 });
        node.keep("a", &pod("3", "1Mi"));
        node.keep("b", &pod("1", "1Mi"));
        assert_eq!(node.take("a", &pod("2", "5Gi")), Ok(()));
        assert!(node.take("a", &pod("2500m", "5Gi")).is_err());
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
        assert_eq!(node.admit("a", &requesting("hugepages-2Mi", "4Mi")), Ok(()));
        assert_eq!(
            node.admit("b", &requesting("hugepages-2Mi", "4Mi")).unwrap_err().reason(),
            "OutOfhugepages-2Mi"
        );
        assert_eq!(
            node.admit("b", &requesting("hugepages-1Gi", "1Gi")).unwrap_err().reason(),
            "OutOfhugepages-1Gi"
        );
        node.release("a");
        assert_eq!(node.admit("b", &requesting("hugepages-2Mi", "6Mi")), Ok(()));
    }
}
