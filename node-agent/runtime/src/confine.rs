//! Cgroups of node daemons.
//!
//! Limits the memory of node processes that do not run in containers.

use proto::cri::LinuxContainerResources as Resources;

use crate::error::Result;
use crate::sys::cgroup::Layout;

/// Moves a process into the cgroup `group`, creating it if needed. The process is OOM-killed if it exceeds
/// `memory_bytes`.
pub fn limit_memory(group: &str, pid: u32, memory_bytes: u64) -> Result<()> {
    let cgroups = Layout::detect()?;
    cgroups.create(group)?;
    let memory_limit_in_bytes = i64::try_from(memory_bytes).unwrap_or(-1);
    cgroups.update(group, &Resources { memory_limit_in_bytes, ..Resources::default() })?;
    cgroups.join(group, pid)
}

/// Kills all processes in a cgroup and removes it. Fails until they have all exited. Succeeds if the cgroup
/// does not exist.
pub fn remove(group: &str) -> Result<()> {
    let cgroups = Layout::detect()?;
    cgroups.kill(group);
    cgroups.remove(group)
}
