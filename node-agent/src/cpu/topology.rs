//! CPU topology.
//!
//! Groups CPUs by core and NUMA node, and selects CPUs for containers accordingly.

use std::{collections::BTreeMap, fs, path::Path};

use super::set::{self, CpuSet};

/// Files that list the CPUs available to pods, in order of preference: cgroup v2, cgroup v1, all online CPUs.
const USABLE: [&str; 3] = [
    "/sys/fs/cgroup/cpuset.cpus.effective",
    "/sys/fs/cgroup/cpuset/cpuset.effective_cpus",
    "/sys/devices/system/cpu/online",
];

/// A machine's logical CPUs, grouped by NUMA node and then by core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology(pub Vec<Vec<CpuSet>>);

impl Topology {
    /// Reads the topology from sysfs. Falls back to one core per CPU and a single NUMA node.
    pub fn read() -> Self {
        let list = |path: &Path| set::parse(&fs::read_to_string(path).ok()?).filter(|cpus| !cpus.is_empty());
        let usable = USABLE.into_iter().find_map(|path| list(Path::new(path))).unwrap_or_default();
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
}
