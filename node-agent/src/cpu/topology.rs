//! CPU topology.
//!
//! Which CPUs are threads of one core and which share their memory, and so which ones a container gets.

use std::{collections::BTreeMap, fs, path::Path};

use super::set::{self, CpuSet};

/// Where the kernel lists the CPUs that pods can be given: cgroup v2, cgroup v1, and all of the machine.
const USABLE: [&str; 3] = [
    "/sys/fs/cgroup/cpuset.cpus.effective",
    "/sys/fs/cgroup/cpuset/cpuset.effective_cpus",
    "/sys/devices/system/cpu/online",
];

/// The CPUs of a machine: its NUMA nodes, each with its cores, each with its threads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology(pub Vec<Vec<CpuSet>>);

impl Topology {
    /// Asks the kernel. Where it does not tell, each CPU is a core and all are one node.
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

    /// Chooses CPUs among the free ones: from as few NUMA nodes as possible, and whole cores before single threads. Nothing if there are too few.
    pub fn take(&self, free: &CpuSet, count: usize) -> Option<CpuSet> {
        let room = |cores: &[CpuSet]| cores.iter().flatten().filter(|cpu| free.contains(cpu)).count();
        let mut nodes: Vec<&[CpuSet]> = self.0.iter().map(Vec::as_slice).collect();
        nodes.sort_by_key(|cores| room(cores));
        let mut taken = CpuSet::new();
        while taken.len() < count {
            let missing = count - taken.len();
            // The fullest node that has enough leaves the emptier ones to larger containers. If none has, the emptiest gives all it has.
            let at = nodes.iter().position(|cores| room(cores) >= missing).or(nodes.len().checked_sub(1))?;
            taken.extend(take_from(nodes.remove(at), free, missing));
        }
        Some(taken)
    }
}

/// At most so many CPUs of one node.
fn take_from(cores: &[CpuSet], free: &CpuSet, count: usize) -> CpuSet {
    let mut taken = CpuSet::new();
    for core in cores.iter().filter(|core| core.is_subset(free)) {
        if taken.len() + core.len() <= count {
            taken.extend(core);
        }
    }
    // Threads of cores that are in use already, so that whole cores stay whole.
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
        // Two nodes of two cores; CPU n and CPU n + 4 are threads of one core.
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
