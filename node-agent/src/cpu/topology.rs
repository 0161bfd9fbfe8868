//! CPU topology.
//!
//! Groups CPUs by core, socket and NUMA node, and selects CPUs for containers accordingly.

use std::{collections::BTreeMap, fs, path::Path};

use super::set::{self, CpuSet};

/// A machine's logical CPUs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    /// The CPUs, grouped by NUMA node and then by core.
    nodes: Vec<Vec<CpuSet>>,
    /// The socket of each CPU, if it is known.
    sockets: BTreeMap<u32, u32>,
}

impl Topology {
    /// Creates a topology with one socket from the cores of each NUMA node.
    pub fn new(nodes: Vec<Vec<CpuSet>>) -> Self {
        Self { nodes, sockets: BTreeMap::new() }
    }

    /// Reads the topology from sysfs. Falls back to one core per CPU and a single NUMA node.
    pub fn read() -> Self {
        let usable = usable(Path::new("/sys"));
        let mut nodes: BTreeMap<Option<String>, Vec<CpuSet>> = BTreeMap::new();
        let mut sockets = BTreeMap::new();
        for cpu in &usable {
            let dir = Path::new("/sys/devices/system/cpu").join(format!("cpu{cpu}"));
            let siblings = list(&dir.join("topology/thread_siblings_list")).filter(|all| all.contains(cpu));
            let core = siblings.map_or_else(|| [*cpu].into(), |siblings| &siblings & &usable);
            let socket = fs::read_to_string(dir.join("topology/physical_package_id")).unwrap_or_default();
            sockets.extend(socket.trim().parse::<u32>().ok().map(|socket| (*cpu, socket)));
            let mut names = fs::read_dir(dir)
                .into_iter()
                .flatten()
                .filter_map(|e| e.ok()?.file_name().into_string().ok());
            let cores = nodes.entry(names.find(|name| name.starts_with("node"))).or_default();
            if !cores.contains(&core) {
                cores.push(core);
            }
        }
        Self { nodes: nodes.into_values().collect(), sockets }
    }

    /// All CPUs.
    pub fn cpus(&self) -> CpuSet {
        self.nodes.iter().flatten().flatten().copied().collect()
    }

    /// Selects `count` free CPUs from as few NUMA nodes and sockets as possible, preferring whole cores.
    /// Returns `None` if too few are free.
    pub fn take(&self, free: &CpuSet, count: usize) -> Option<CpuSet> {
        let from_nodes = |nodes: &[Vec<CpuSet>], count: usize| {
            best_fit(nodes, free, count, |of_node, count| {
                best_fit(&self.by_socket(of_node), free, count, |cores, count| take_from(cores, free, count))
            })
        };
        let sockets = self.by_socket(&self.nodes.concat());
        let taken =
            if sockets.len() < self.nodes.len() && self.nodes.iter().all(|cores| room(cores, free) < count) {
                // A socket has several NUMA nodes, and the container needs more than one.
                best_fit(&sockets, free, count, |of_socket, count| {
                    let mut nodes = self.nodes.clone();
                    nodes.iter_mut().for_each(|cores| cores.retain(|core| of_socket.contains(core)));
                    from_nodes(&nodes, count)
                })
            } else {
                from_nodes(&self.nodes, count)
            };
        (taken.len() == count).then_some(taken)
    }

    fn by_socket(&self, cores: &[CpuSet]) -> Vec<Vec<CpuSet>> {
        let mut groups: BTreeMap<Option<&u32>, Vec<CpuSet>> = BTreeMap::new();
        for core in cores {
            groups.entry(core.first().and_then(|cpu| self.sockets.get(cpu))).or_default().push(core.clone());
        }
        groups.into_values().collect()
    }
}

/// Selects up to `count` CPUs from as few groups of cores as possible. `take` selects within a group.
fn best_fit(
    groups: &[Vec<CpuSet>],
    free: &CpuSet,
    count: usize,
    take: impl Fn(&[CpuSet], usize) -> CpuSet,
) -> CpuSet {
    let mut groups: Vec<&[CpuSet]> = groups.iter().map(Vec::as_slice).collect();
    groups.sort_by_key(|cores| room(cores, free));
    let mut taken = CpuSet::new();
    while taken.len() < count && !groups.is_empty() {
        let missing = count - taken.len();
        // Leave the groups with more free CPUs for larger containers. If no group has enough, take all free
        // CPUs from the one that has the most.
        let at = groups.iter().position(|cores| room(cores, free) >= missing).unwrap_or(groups.len() - 1);
        taken.extend(take(groups.remove(at), missing));
    }
    taken
}

/// Counts the free CPUs of these cores.
fn room(cores: &[CpuSet], free: &CpuSet) -> usize {
    cores.iter().flatten().filter(|cpu| free.contains(cpu)).count()
}

/// Returns the number of CPUs of the node, given where sysfs is mounted. The agent's own affinity and quota
/// do not apply to pods, but the quota of a container that runs the whole node does.
pub fn count(sys: &Path) -> u64 {
    let read = |file: &str| fs::read_to_string(sys.join("fs/cgroup").join(file)).unwrap_or_default();
    let text = ["cpu.max", "cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us"].map(read).join(" ");
    let mut numbers = text.split_whitespace().map(|word| word.parse::<u64>().ok());
    let quota = numbers.next().flatten().zip(numbers.next().flatten());
    let cap = quota.and_then(|(quota, period)| quota.checked_div(period)).unwrap_or(u64::MAX);
    (usable(sys).len() as u64).min(cap).max(1)
}

/// Returns the CPUs available to pods: those of the root cgroup on v2 or v1, or else all online CPUs.
fn usable(sys: &Path) -> CpuSet {
    let files = [
        "fs/cgroup/cpuset.cpus.effective",
        "fs/cgroup/cpuset/cpuset.effective_cpus",
        "devices/system/cpu/online",
    ];
    files.into_iter().find_map(|file| list(&sys.join(file))).unwrap_or_default()
}

fn list(path: &Path) -> Option<CpuSet> {
    set::parse(&fs::read_to_string(path).ok()?).filter(|cpus| !cpus.is_empty())
}

/// Selects up to `count` CPUs from one socket of a NUMA node.
fn take_from(cores: &[CpuSet], free: &CpuSet, count: usize) -> CpuSet {
    let mut taken = CpuSet::new();
    for core in cores.iter().filter(|core| core.is_subset(free)) {
        if taken.len() + core.len() <= count {
            taken.extend(core);
        }
    }
    // Prefer threads of partially used cores to avoid fragmenting free cores.
    let mut rest: Vec<CpuSet> = cores.iter().map(|core| &(core & free) - &taken).collect();
    rest.sort_by_key(CpuSet::len);
    let missing = count - taken.len();
    taken.extend(rest.into_iter().flatten().take(missing));
    taken
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_gets_whole_cores_of_one_node_where_it_can() {
        // Two NUMA nodes with two cores each. CPUs n and n + 4 are threads of the same core.
        let node = |cores: [u32; 2]| cores.map(|cpu| CpuSet::from([cpu, cpu + 4])).to_vec();
        let machine = Topology::new(vec![node([0, 1]), node([2, 3])]);
        for (free, count, expected) in [
            ("1-7", 1, Some("4")),
            ("1-7", 2, Some("1,5")),
            ("1-7", 3, Some("1,4-5")),
            ("1-7", 4, Some("2-3,6-7")),
            ("1-7", 6, Some("1-3,5-7")),
            ("0-1,4-7", 2, Some("6-7")),
            ("1-7", 8, None),
        ] {
            let taken = machine.take(&set::parse(free).unwrap(), count);
            assert_eq!(taken.as_ref().map(set::format).as_deref(), expected, "{count} of {free}");
        }
    }

    #[test]
    fn a_container_stays_on_one_socket_of_a_node() {
        let nodes = vec![(0..6).map(|cpu| [cpu].into()).collect()];
        let machine = Topology { nodes, sockets: (0..6).map(|cpu| (cpu, cpu / 3)).collect() };
        assert_eq!(machine.take(&(1..6).collect(), 3), Some([3, 4, 5].into()));
    }

    #[test]
    fn a_container_stays_on_the_nodes_of_one_socket() {
        let nodes = (0..4).map(|node| vec![[2 * node].into(), [2 * node + 1].into()]).collect();
        let machine = Topology { nodes, sockets: (0..8).map(|cpu| (cpu, cpu / 4)).collect() };
        assert_eq!(machine.take(&(1..8).collect(), 4), Some([4, 5, 6, 7].into()));
    }

    #[test]
    fn each_cpu_of_this_machine_is_in_one_core() {
        let machine = Topology::read();
        assert!(!machine.cpus().is_empty());
        assert_eq!(machine.nodes.iter().flatten().map(CpuSet::len).sum::<usize>(), machine.cpus().len());
    }

    #[test]
    fn the_capacity_is_that_of_the_root_cgroup() {
        let sys = tempfile::tempdir().unwrap();
        let cgroup = sys.path().join("fs/cgroup");
        fs::create_dir_all(&cgroup).unwrap();
        fs::write(cgroup.join("cpuset.cpus.effective"), "0-63\n").unwrap();
        for (quota, expected) in
            [("", 64), ("max 100000\n", 64), ("250000 100000\n", 2), ("50000 100000\n", 1)]
        {
            fs::write(cgroup.join("cpu.max"), quota).unwrap();
            assert_eq!(count(sys.path()), expected, "{quota}");
        }
    }
}
