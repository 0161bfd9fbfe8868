//! What the node has given to its pods: processor time and memory, by container, and ports of its own.
//!
//! The specification says what a pod wants. It may want more while it runs than the node has left; until there is room it keeps what it was given,
//! and runs on. That is written down in the pod's directory, so that a new agent does not take the wish for the gift.

use std::{collections::BTreeMap, fs, io, path::Path, sync::Arc};

use k8s_openapi::api::core::v1::{Container, ContainerPort, Pod, ResourceRequirements};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::resources;
use crate::spec;

/// Stands for the pod as a whole where resources are kept by the name or the id of a container. No container is called so.
pub const POD_LEVEL: &str = "";

/// What a pod and its containers were given.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Grant(BTreeMap<String, ResourceRequirements>);

impl Grant {
    /// What a pod wants.
    pub fn wanted(pod: &Pod) -> Self {
        let containers =
            spec::containers(pod).map(|(_, c)| (c.name.clone(), c.resources.clone().unwrap_or_default()));
        Self(
            containers
                .chain(spec::of(pod).resources.clone().map(|own| (POD_LEVEL.to_owned(), own)))
                .collect(),
        )
    }

    /// The pod as it is to run: with what it was given in the place of what it wants.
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

/// What is written down about a pod's resources.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// What it was given.
    pub grant: Grant,
    /// Limits that were changed while a container ran, by its id, and those of the pod's own cgroup as [`POD_LEVEL`].
    pub applied: BTreeMap<String, ResourceRequirements>,
    /// The pod's own cgroup does not have the limits that follow from the grant yet.
    #[serde(default)]
    pub pod_limits_due: bool,
}

impl Record {
    /// Reads that of a pod; `None` if it has none, or one that a power cut cut short.
    pub fn load(pod_dir: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(pod_dir.join("resources.json")).ok()?).ok()
    }

    /// Writes it without syncing: no container outlives a power failure.
    pub fn save(&self, pod_dir: &Path) -> io::Result<()> {
        fs::create_dir_all(pod_dir)?;
        durable_file::Options::new()
            .no_sync()
            .write(&pod_dir.join("resources.json"), serde_json::to_vec(self)?)
    }
}

/// What is asked of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amount {
    /// Thousandths of a processor.
    pub cpu_millis: i64,
    /// Memory.
    pub memory_bytes: i64,
    /// Pods.
    pub pods: i64,
}

impl Amount {
    /// With upstream's names of resources.
    fn rows(self) -> [(&'static str, i64); 3] {
        [("cpu", self.cpu_millis), ("memory", self.memory_bytes), ("pods", self.pods)]
    }
}

/// Why a pod does not get what it wants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// What there is too little of: `cpu`, `memory`, `pods` or a size of huge pages.
    pub resource: String,
    requested: i64,
    used: i64,
    capacity: i64,
}

impl Shortage {
    /// Whether the node could not even give it if nobody else were there.
    pub fn is_for_good(&self) -> bool {
        self.requested > self.capacity
    }

    /// In upstream's words.
    pub fn message(&self) -> String {
        let Self { resource, requested, used, capacity } = self;
        if self.is_for_good() {
            return format!(
                "Node didn't have enough capacity: {resource}, requested: {requested}, capacity: {capacity}"
            );
        }
        format!(
            "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}"
        )
    }
}

/// Why a new pod cannot be here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Another pod has a port of the node that it wants.
    Ports,
    /// There is too little of something.
    Shortage(Shortage),
}

impl Refusal {
    /// For `status.reason`.
    pub fn reason(&self) -> String {
        match self {
            Self::Ports => "NodePorts".into(),
            Self::Shortage(shortage) => format!("OutOf{}", shortage.resource),
        }
    }

    /// In upstream's words.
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

/// A port of the node that leads to a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
struct HostPort {
    /// `None` for every address.
    address: Option<String>,
    protocol: String,
    number: i32,
}

impl HostPort {
    fn all(pod: &Pod) -> Vec<Self> {
        let sidecars = spec::init(pod).iter().filter(|c| spec::is_sidecar(c));
        let ports = sidecars.chain(spec::regular(pod)).flat_map(|c| c.ports.iter().flatten());
        let host_port = |port: &ContainerPort| {
            let address = port.host_ip.clone().filter(|ip| !["", "0.0.0.0", "::"].contains(&ip.as_str()));
            let number = port.host_port.filter(|number| *number > 0)?;
            Some(Self { address, protocol: port.protocol.clone().unwrap_or_else(|| "TCP".into()), number })
        };
        ports.filter_map(host_port).collect()
    }

    fn meets(&self, other: &Self) -> bool {
        let somewhere = self.address.is_none() || other.address.is_none() || self.address == other.address;
        somewhere && self.number == other.number && self.protocol == other.protocol
    }
}

/// What one pod has.
#[derive(Debug, Default)]
struct Held {
    amount: Amount,
    is_burstable: bool,
    /// Bytes, by resource.
    huge_pages: BTreeMap<String, i64>,
    ports: Vec<HostPort>,
}

impl Held {
    fn of(pod: &Pod) -> Self {
        Self {
            amount: resources::requested(pod),
            is_burstable: resources::qos(pod) == resources::Qos::Burstable,
            huge_pages: resources::huge_pages(pod),
            ports: HostPort::all(pod),
        }
    }
}

/// What all pods of the node have.
#[derive(Debug)]
pub struct Allocations {
    capacity: Amount,
    /// Bytes, by resource.
    huge_pages: BTreeMap<String, i64>,
    /// By which the agent itself is reached: no pod gets it.
    own_port: Option<HostPort>,
    pods: Mutex<BTreeMap<String, Held>>,
    freed: watch::Sender<()>,
}

impl Allocations {
    /// Starts with an empty node. A resource whose capacity is zero is unknown, and is not counted.
    pub fn new(capacity: Amount) -> Self {
        Self {
            capacity,
            huge_pages: BTreeMap::new(),
            own_port: None,
            pods: Mutex::default(),
            freed: watch::Sender::new(()),
        }
    }

    /// With so many huge pages of each size in bytes.
    #[must_use]
    pub fn with_huge_pages(self, pages: &BTreeMap<u64, u64>) -> Self {
        let bytes = |(size, count): (&u64, &u64)| {
            (resources::huge_pages_name(*size), i64::try_from(size * count).unwrap_or(i64::MAX))
        };
        Self { huge_pages: pages.iter().map(bytes).collect(), ..self }
    }

    /// Keeps the port at which the agent listens.
    #[must_use]
    pub fn without_port(self, number: u16) -> Self {
        let port = HostPort { address: None, protocol: "TCP".into(), number: number.into() };
        Self { own_port: Some(port), ..self }
    }

    /// Gives a new pod what it wants, if no other has it.
    pub fn admit(&self, uid: &str, pod: &Pod) -> Result<(), Refusal> {
        let mut pods = self.pods.lock();
        let wanted = HostPort::all(pod);
        let others = pods.iter().filter(|(other, _)| *other != uid).flat_map(|(_, held)| &held.ports);
        let mut taken = others.chain(&self.own_port);
        if taken.any(|port| wanted.iter().any(|wanted| wanted.meets(port))) {
            return Err(Refusal::Ports);
        }
        for (resource, requested) in resources::huge_pages(pod) {
            let others = pods.iter().filter(|(other, _)| *other != uid);
            let used: i64 = others.filter_map(|(_, held)| held.huge_pages.get(&resource)).sum();
            let capacity = self.huge_pages.get(&resource).copied().unwrap_or(0);
            if used.saturating_add(requested) > capacity {
                return Err(Refusal::Shortage(Shortage { resource, requested, used, capacity }));
            }
        }
        self.take_from(&mut pods, uid, pod).map_err(Refusal::Shortage)
    }

    /// Gives a pod what it wants if there is room for what it wants more than it has.
    pub fn take(&self, uid: &str, pod: &Pod) -> Result<(), Shortage> {
        self.take_from(&mut self.pods.lock(), uid, pod)
    }

    fn take_from(&self, pods: &mut BTreeMap<String, Held>, uid: &str, pod: &Pod) -> Result<(), Shortage> {
        let wanted = resources::requested(pod);
        let has = pods.get(uid).map(|held| held.amount).unwrap_or_default();
        let others = |of: fn(Amount) -> i64| -> i64 {
            pods.iter().filter(|(other, _)| *other != uid).map(|(_, held)| of(held.amount)).sum()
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
        pods.insert(uid.to_owned(), Held::of(pod));
        if wanted != has {
            self.freed.send_replace(());
        }
        Ok(())
    }

    /// Takes note of what a pod has already.
    pub fn keep(&self, uid: &str, pod: &Pod) {
        self.pods.lock().insert(uid.to_owned(), Held::of(pod));
        self.freed.send_replace(());
    }

    /// The pod uses nothing any more.
    pub fn release(&self, uid: &str) {
        if self.pods.lock().remove(uid).is_some() {
            self.freed.send_replace(());
        }
    }

    /// Whether a pod still uses anything.
    pub fn holds(&self, uid: &str) -> bool {
        self.pods.lock().contains_key(uid)
    }

    /// The sum of the CPU requests of Burstable pods.
    pub fn burstable_cpu_millis(&self) -> i64 {
        let pods = self.pods.lock();
        pods.values()
            .filter(|held| held.is_burstable)
            .map(|held| held.amount.cpu_millis)
            .fold(0, i64::saturating_add)
    }

    /// Changes whenever what pods have changes: there may be more room.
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
    fn a_node_gives_what_it_has() {
        let node = Allocations::new(Amount { cpu_millis: 2_000, memory_bytes: 1 << 30, pods: 2 });
        assert_eq!(node.take("a", &pod("1500m", "100Mi")), Ok(()));
        let short = node.take("b", &pod("1", "1Mi")).unwrap_err();
        assert_eq!(
            short.message(),
            "Node didn't have enough resource: cpu, requested: 1000, used: 1500, capacity: 2000"
        );
        assert!(!short.is_for_good());
        assert!(node.take("b", &pod("3", "1Mi")).unwrap_err().is_for_good());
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
    fn a_port_of_the_node_leads_to_one_pod() {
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
    fn a_pod_that_has_too_much_may_have_less() {
        let node = Allocations::new(Amount { cpu_millis: 1_000, memory_bytes: 0, pods: 0 });
        node.keep("a", &pod("3", "1Mi"));
        node.keep("b", &pod("1", "1Mi"));
        assert_eq!(node.take("a", &pod("2", "5Gi")), Ok(()));
        assert!(node.take("a", &pod("2500m", "5Gi")).is_err());
    }

    #[test]
    fn what_was_given_takes_the_place_of_what_is_wanted() {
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
        let asking = |name: &str, bytes: &str| -> Pod {
            let resources = json!({"limits": {name: bytes}});
            serde_json::from_value(json!({"spec": {"containers": [{"name": "a", "resources": resources}]}}))
                .unwrap()
        };
        let node = Allocations::new(Amount::default()).with_huge_pages(&[(2 << 20, 3)].into());
        assert_eq!(node.admit("a", &asking("hugepages-2Mi", "4Mi")), Ok(()));
        assert_eq!(
            node.admit("b", &asking("hugepages-2Mi", "4Mi")).unwrap_err().reason(),
            "OutOfhugepages-2Mi"
        );
        assert_eq!(
            node.admit("b", &asking("hugepages-1Gi", "1Gi")).unwrap_err().reason(),
            "OutOfhugepages-1Gi"
        );
        node.release("a");
        assert_eq!(node.admit("b", &asking("hugepages-2Mi", "6Mi")), Ok(()));
    }
}
