//! Cgroups of node daemons.
//!
//! Control groups for processes of the node that are no containers.

use proto::cri::LinuxContainerResources as Resources;

use crate::error::Result;
use crate::sys::cgroup::Layout;

/// Moves a process into the cgroup `group`, which is made if need be. Beyond `memory_bytes` the kernel kills it.
pub fn limit_memory(group: &str, pid: u32, memory_bytes: u64) -> Result<()> {
    let cgroups = Layout::detect()?;
    cgroups.create(group)?;
    let memory_limit_in_bytes = i64::try_from(memory_bytes).unwrap_or(-1);
    cgroups.update(group, &Resources { memory_limit_in_bytes, ..Resources::default() })?;
    cgroups.join(group, pid)
}

/// Kills what is in a cgroup and removes it, which fails until all of that has ended. That it is not there is success.
pub fn remove(group: &str) -> Result<()> {
    let cgroups = Layout::detect()?;
    cgroups.kill(group);
    cgroups.remove(group)
}
