//! CPU topology.
//!
//! Groups CPUs by core and NUMA node, and selects CPUs for containers accordingly.

use std::{collections::BTreeMap, fs, path::Path};

use super::set::{self, CpuSet};

/// A machine's logical CPUs, grouped by NUMA node and then by core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology(pub Vec<Vec<CpuSet>>);

impl Topology {
    /// Reads the topology from sysfs. Falls back to one core per CPU and a single NUMA node.
    pub fn read() -> Self {
        let usable = usable(Path::new("/sys"));
        let mut nodes: BTreeMap<Option<String>, Vec<CpuSet>> = BTreeMap::new();
        for cpu in &usable {
            let dir = Path::new("/sys/devices/system/cpu").join(format!("cpu{cpu}"));
            let siblings = list(&dir.join("topology/thread_siblings_list")).filter(|all| all.contains(cpu));
            let core = siblings.map_or_else(|| [*cpu].into(), |siblings| &siblings & &usable);
            let mut names = fs::read_dir(dir)
                .into_iter()
                .flatten()
                .filter_map(|e| e.ok()?.file_name().into_string().ok());
            let cores = nodes.entry(names.find(|name| name.starts_with("node"))).or_default();
            if !cores.contains(&core) {
                cores.push(core);
            }
        }
        Self(nodes.into_values().collect())
    }

    /// All CPUs.
    pub fn cpus(&self) -> CpuSet {
        self.0.iter().flatten().flatten().copied().collect()
    }

    /// Selects `count` free CPUs from as few NUMA nodes as possible, preferring whole cores. Returns `None`
    /// if too few are free.
    pub fn take(&self, free: &CpuSet, count: usize) -> Option<CpuSet> {
        let room = |cores: &[CpuSet]| cores.iter().flatten().filter(|cpu| free.contains(cpu)).count();
        let mut nodes: Vec<&[CpuSet]> = self.0.iter().map(Vec::as_slice).collect();
        nodes.sort_by_key(|cores| room(cores));
        let mut taken = CpuSet::new();
        while taken.len() < count {
            let missing = count - taken.len();
            // Use best fit, which leaves the NUMA nodes with more free CPUs for larger containers. If no NUMA
            // node has enough, take all free CPUs from the one that has the most.
            let at = nodes.iter().position(|cores| room(cores) >= missing).or(nodes.len().checked_sub(1))?;
            taken.extend(take_from(nodes.remove(at), free, missing));
        }
        Some(taken)
    }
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

/// Selects up to `count` CPUs from one NUMA node.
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
        let machine = Topology(vec![node([0, 1]), node([2, 3])]);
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
    fn each_cpu_of_this_machine_is_in_one_core() {
        let machine = Topology::read();
        assert!(!machine.cpus().is_empty());
        assert_eq!(machine.0.iter().flatten().map(CpuSet::len).sum::<usize>(), machine.cpus().len());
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
