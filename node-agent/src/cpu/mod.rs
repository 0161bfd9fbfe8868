//! The CPU manager. Under the `static` policy, containers in Guaranteed pods with integer CPU requests get
//! exclusive CPUs.
//!
//! ```text
//! all CPUs = exclusive CPUs, one container each + the shared pool, for all other containers
//!                                                 (includes the reserved CPUs, so it is never empty)
//! ```
//!
//! CPUs are assigned and checkpointed at pod admission. Containers in the shared pool are updated whenever
//! the pool changes.
//!
//! | module | purpose |
//! |---|---|
//! | [`set`] | parses and formats CPU sets |
//! | [`topology`] | cores and NUMA nodes |
//! | [`reconcile`] | updates the cpusets of running containers |

pub mod reconcile;
pub mod set;
pub mod topology;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use self::{set::CpuSet, topology::Topology};
use crate::{
    Error, Options,
    checkpoint::{self, Checkpoints},
    resources::{self, Qos},
    spec::{self, Role},
};

/// An error assigning exclusive CPUs to a pod.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum AdmitError {
    #[error("not enough cpus available to satisfy request: requested={0}, available={1}")]
    NotEnough(usize, usize),
    #[error(transparent)]
    Checkpoint(#[from] checkpoint::Error),
}

/// The CPU manager policy, equivalent to the kubelet's `cpuManagerPolicy`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Policy {
    /// All containers run on all CPUs.
    #[default]
    None,
    /// Eligible containers get exclusive CPUs.
    Static,
}

/// The exclusive CPUs of a pod, by container.
type Assignment = BTreeMap<String, CpuSet>;

/// The node's CPU assignments.
#[derive(Debug)]
pub struct Cpus {
    policy: Policy,
    topology: Topology,
    reserved: CpuSet,
    assigned: Checkpoints<Assignment>,
    /// Serializes assignments, because pods that wait for CPUs retry concurrently.
    choosing: Mutex<()>,
    /// Notified when the shared pool changes.
    changed: Notify,
}

impl Cpus {
    /// Validates the CPU options and loads existing assignments from checkpoints.
    pub fn load(options: &Options, topology: Topology) -> Result<Self, Error> {
        let text = &options.reserved_system_cpus;
        let mut reserved = set::parse(text)
            .ok_or_else(|| Error::Options(format!("{text:?} is not a CPU list such as 0-3,8")))?;
        let all = topology.cpus();
        if !reserved.is_subset(&all) {
            return Err(Error::Options(format!(
                "reservedSystemCPUs are not among the CPUs of this machine, {}",
                set::format(&all)
            )));
        }
        if options.cpu_manager_policy == Policy::Static && reserved.is_empty() {
            let count = usize::try_from(options.reserved_cpu_millis().div_ceil(1_000)).unwrap_or(usize::MAX);
            let why = "cpuManagerPolicy static needs reservedSystemCPUs, or a CPU reservation that is above zero \
                       and fits the machine, so that some CPUs stay shared";
            let taken = topology.take(&all, count).filter(|cpus| !cpus.is_empty());
            reserved = taken.ok_or_else(|| Error::Options(why.into()))?;
        }
        let assigned = Checkpoints::<Assignment>::load(options.pods_dir(), "cpus.json");
        // The machine may have restarted with fewer CPUs. The affected pods get others when they are restored.
        for uid in assigned.uids() {
            if assigned.get(&uid).is_some_and(|has| has.values().any(|cpus| !cpus.is_subset(&all))) {
                assigned.remove(&uid);
            }
        }
        Ok(Self {
            policy: options.cpu_manager_policy,
            topology,
            reserved,
            assigned,
            choosing: Mutex::default(),
            changed: Notify::new(),
        })
    }

    /// Assigns exclusive CPUs to a pod, unless it already has them.
    pub fn admit(&self, uid: &str, pod: &Pod) -> Result<(), AdmitError> {
        let _turn = self.choosing.lock();
        if self.policy == Policy::None || self.assigned.contains(uid) {
            return Ok(());
        }
        let assignment = assign(pod, &self.topology, &self.shared_pool() - &self.reserved)?;
        if !assignment.is_empty() {
            self.assigned.update(uid, |has| *has = assignment)?;
            self.changed.notify_one();
        }
        Ok(())
    }

    /// Whether `pod` can be resized to `wanted` without changing its exclusive CPUs, which are fixed.
    pub fn allows_resize(&self, pod: &Pod, wanted: &Pod) -> bool {
        let counts = |pod| spec::containers(pod).map(move |(_, container)| exclusive_count(pod, container));
        self.policy == Policy::None || counts(pod).eq(counts(wanted))
    }

    /// Releases the exclusive CPUs of a terminated pod.
    pub fn release(&self, uid: &str) {
        if self.assigned.remove(uid) {
            self.changed.notify_one();
        }
    }

    /// Whether any container in the pod has exclusive CPUs.
    pub fn holds(&self, uid: &str) -> bool {
        self.policy == Policy::Static && self.assigned.contains(uid)
    }

    /// Returns the UIDs of the pods that have exclusive CPUs.
    pub fn holders(&self) -> Vec<String> {
        self.assigned.uids()
    }

    /// Returns a container's exclusive CPUs.
    pub fn exclusive(&self, uid: &str, container: &str) -> Option<CpuSet> {
        self.assigned.get(uid).filter(|_| self.policy == Policy::Static)?.remove(container)
    }

    /// Returns the container's cpuset for the runtime. An empty string means no restriction.
    pub fn of_container(&self, uid: &str, container: &str) -> String {
        match self.policy {
            Policy::None => String::new(),
            Policy::Static => {
                set::format(&self.exclusive(uid, container).unwrap_or_else(|| self.shared_pool()))
            }
        }
    }

    /// Returns the CPUs that are eligible for exclusive assignment.
    pub fn allocatable(&self) -> CpuSet {
        match self.policy {
            Policy::None => CpuSet::new(),
            Policy::Static => &self.topology.cpus() - &self.reserved,
        }
    }

    fn shared_pool(&self) -> CpuSet {
        let taken = self
            .assigned
            .with_all(|pods| pods.values().flat_map(BTreeMap::values).flatten().copied().collect());
        // The shared pool always includes the reserved CPUs, even one that was assigned to a pod before it
        // became reserved.
        &(&self.topology.cpus() - &taken) | &self.reserved
    }
}

/// Returns the number of exclusive CPUs for a container. Always 0 if the pod has pod-level resources.
fn exclusive_count(pod: &Pod, container: &Container) -> usize {
    let millis = spec::request(container, "cpu").map_or(0, |cpu| cpu.millis());
    let is_entitled = resources::qos(pod) == Qos::Guaranteed && !resources::has_pod_level(pod);
    if is_entitled && millis % 1000 == 0 { usize::try_from(millis / 1000).unwrap_or(0) } else { 0 }
}

/// Assigns CPUs to all containers in a pod. Sidecars and regular containers choose first, so that they get whole
/// cores. Each init container then borrows the CPUs of the containers that start after it.
fn assign(pod: &Pod, topology: &Topology, mut free: CpuSet) -> Result<Assignment, AdmitError> {
    let mut take = |count: usize, reusable: &CpuSet| -> Result<CpuSet, AdmitError> {
        let reused = topology.take(reusable, count.min(reusable.len())).unwrap_or_default();
        let fresh = topology
            .take(&free, count - reused.len())
            .ok_or_else(|| AdmitError::NotEnough(count, free.len() + reusable.len()))?;
        free = &free - &fresh;
        Ok(&reused | &fresh)
    };
    let all: Vec<_> = spec::containers(pod).filter(|(_, c)| exclusive_count(pod, c) > 0).collect();
    let (mut assignment, mut later) = (Assignment::new(), CpuSet::new());
    for (_, container) in all.iter().filter(|(role, _)| *role != Role::Init) {
        assignment.insert(container.name.clone(), take(exclusive_count(pod, container), &CpuSet::new())?);
    }
    for (role, container) in all.into_iter().rev() {
        if role == Role::Init {
            assignment.insert(container.name.clone(), take(exclusive_count(pod, container), &later)?);
        }
        later = &later | &assignment[&container.name];
    }
    Ok(assignment)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn container(name: &str, cpu: &str) -> Value {
        json!({"name": name, "resources": {"limits": {"cpu": cpu, "memory": "1Gi"}}})
    }

    fn pod(init: &[Value], containers: &[Value]) -> Pod {
        serde_json::from_value(json!({"spec": {"initContainers": init, "containers": containers}})).unwrap()
    }

    fn load(dir: &tempfile::TempDir, cpu_manager_policy: Policy, reserved: &str) -> Result<Cpus, Error> {
        let (root_dir, reserved_system_cpus) = (dir.path().to_owned(), reserved.to_owned());
        let options = Options { root_dir, cpu_manager_policy, reserved_system_cpus, ..Options::default() };
        Cpus::load(&options, Topology::new(vec![(0..6).map(|cpu| [cpu].into()).collect()]))
    }

    #[test]
    fn guaranteed_pods_hold_exclusive_cpus_until_termination() {
        let dir = tempfile::tempdir().unwrap();
        let cpus = load(&dir, Policy::Static, "0").unwrap();
        let containers = [container("one", "1"), container("two", "2"), container("part", "1500m")];
        cpus.admit("a", &pod(&[container("init", "2")], &containers)).unwrap();
        cpus.admit("burstable", &pod(&[], &[container("one", "1"), json!({"name": "free"})])).unwrap();

        let cpus = load(&dir, Policy::Static, "0").unwrap();
        let of = |uid: &str, names: &[&str]| {
            names.iter().map(|name| cpus.of_container(uid, name)).collect::<Vec<_>>()
        };
        assert_eq!(of("a", &["init", "one", "two", "part"]), ["1-2", "1", "2-3", "0,4-5"]);
        assert_eq!(of("burstable", &["one"]), ["0,4-5"]);
        let large = pod(&[], &[container("three", "3")]);
        assert!(cpus.admit("b", &large).unwrap_err().to_string().ends_with("requested=3, available=2"));
        assert_eq!(load(&dir, Policy::None, "").unwrap().of_container("a", "one"), "");
        cpus.release("a");
        cpus.admit("b", &large).unwrap();
        assert_eq!(of("b", &["three", "debug"]), ["1-3", "0,4-5"]);
    }

    #[test]
    fn pods_that_are_admitted_concurrently_get_different_cpus() {
        let dir = tempfile::tempdir().unwrap();
        let cpus = &load(&dir, Policy::Static, "0").unwrap();
        std::thread::scope(|scope| {
            for uid in ["a", "b", "c", "d", "e"] {
                scope.spawn(move || cpus.admit(uid, &pod(&[], &[container("one", "1")])).unwrap());
            }
        });
        assert_eq!(set::format(&cpus.shared_pool()), "0");
    }

    #[test]
    fn the_static_policy_needs_reserved_cpus_and_keeps_exclusive_ones_as_they_are() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(set::format(&load(&dir, Policy::Static, "").unwrap().allocatable()), "1-5");
        let system_reserved = [("cpu".to_owned(), "0".to_owned())].into();
        let options = Options { cpu_manager_policy: Policy::Static, system_reserved, ..Options::default() };
        let unreserved = Cpus::load(&options, Topology::new(vec![vec![[0].into()]]));
        assert!(unreserved.unwrap_err().to_string().contains("needs reservedSystemCPUs"));
        assert!(load(&dir, Policy::None, "5-6").unwrap_err().to_string().contains("not among the CPUs"));
        let allows = |policy, from, to| {
            let [from, to] = [from, to].map(|cpu| pod(&[], &[container("a", cpu)]));
            load(&dir, policy, "0").unwrap().allows_resize(&from, &to)
        };
        assert!(allows(Policy::None, "1", "2") && allows(Policy::Static, "500m", "700m"));
        assert!(!allows(Policy::Static, "1", "2") && !allows(Policy::Static, "500m", "1"));
    }

    #[test]
    fn an_init_container_does_not_split_the_cores_of_later_containers() {
        let machine = Topology::new(vec![(0..4).map(|cpu| [cpu, cpu + 4].into()).collect()]);
        let mut sidecar = container("side", "2");
        sidecar["restartPolicy"] = json!("Always");
        for (init, expected) in [
            (vec![container("init", "1")], vec!["1", "1,5"]),
            (vec![sidecar.clone(), container("init", "3")], vec!["2,4,6", "1,5", "2,6"]),
            (vec![container("init", "4"), sidecar], vec!["1-2,5-6", "1,5", "2,6"]),
        ] {
            let pod = pod(&init, &[container("web", "2")]);
            let assigned = assign(&pod, &machine, (1..8).collect()).unwrap();
            assert_eq!(assigned.values().map(set::format).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn cpus_that_the_machine_has_lost_are_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (root_dir, one) = (dir.path().to_owned(), pod(&[], &[container("one", "1")]));
        let options = Options { root_dir, cpu_manager_policy: Policy::Static, ..Options::default() };
        for (last, expected) in [(7, "7"), (3, "3")] {
            let cpus = Cpus::load(&options, Topology::new(vec![vec![[0].into(), [last].into()]])).unwrap();
            cpus.admit("a", &one).unwrap();
            assert_eq!(cpus.of_container("a", "one"), expected);
        }
    }
}
