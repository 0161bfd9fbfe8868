//! Cgroups of node processes.
//!
//! Limits the memory of node processes that do not run in containers.

use std::fs;

use parking_lot::Mutex;
use proto::cri::LinuxContainerResources as Resources;
use tokio::time::Instant;

use crate::error::{Error, Result};
use crate::limits::KILL_TIMEOUT;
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

/// Limits a process whose task can be retried, in a cgroup of its own below `parent`. It is also the first
/// to be killed if the node runs out of memory. Removes the cgroups of earlier processes that have exited.
pub fn limit_task(parent: &str, pid: u32, memory_bytes: u64) -> Result<()> {
    /// Keeps a new cgroup from being removed before its process has joined it.
    static CREATING: Mutex<()> = Mutex::new(());
    // The process has inherited the agent's protection from the OOM killer.
    let score = format!("/proc/{pid}/oom_score_adj");
    fs::write(&score, "1000").map_err(Error::file("writing", &score))?;
    let _creating = CREATING.lock();
    Layout::detect()?.remove_empty_children(parent);
    limit_memory(&format!("{parent}/{pid}"), pid, memory_bytes)
}

/// Kills all processes in a cgroup, waits until they have exited, and removes it. Succeeds if the cgroup does
/// not exist.
pub async fn remove(group: &str) -> Result<()> {
    let (cgroups, deadline) = (Layout::detect()?, Instant::now() + KILL_TIMEOUT);
    let mut backoff = retry::FAILOVER.backoff();
    loop {
        cgroups.kill(group);
        match cgroups.remove(group) {
            Err(_) if Instant::now() < deadline => backoff.wait().await,
            removed => return removed,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Stdio;

    use tokio::io::AsyncWriteExt;
    use tokio::process::Command;

    use super::*;

    #[tokio::test]
    async fn a_task_that_exceeds_its_memory_limit_is_killed_alone() {
        if !rustix::process::geteuid().is_root() {
            test_support::skip("root");
            return;
        }
        let (cgroups, parent) = (Layout::detect().unwrap(), format!("/kontiki-test.{}", std::process::id()));
        // `tail` keeps an unterminated line in memory.
        let start = || {
            let mut command = Command::new("tail");
            let child =
                command.stdin(Stdio::piped()).stdout(Stdio::null()).kill_on_drop(true).spawn().unwrap();
            let pid = child.id().unwrap();
            limit_task(&parent, pid, 16 << 20).unwrap();
            (child, pid)
        };
        let ((mut idle, idle_pid), (mut greedy, greedy_pid)) = (start(), start());
        assert_eq!(fs::read_to_string(format!("/proc/{idle_pid}/oom_score_adj")).unwrap(), "1000\n");
        let greedy_group = format!("{parent}/{greedy_pid}");
        assert_eq!(cgroups.usage(&greedy_group).memory_limit_bytes, 16 << 20);
        // With swap, the process would survive.
        if fs::read_to_string("/proc/swaps").unwrap_or_default().lines().count() <= 1 {
            greedy.stdin.take().unwrap().write_all(&vec![0; 64 << 20]).await.unwrap_err();
            assert_eq!(greedy.wait().await.unwrap().signal(), Some(9));
        } else {
            greedy.kill().await.unwrap();
        }

        let _next = start();
        assert_eq!(cgroups.usage(&greedy_group).memory_limit_bytes, 0, "the cgroup was removed");
        assert!(idle.try_wait().unwrap().is_none());
        remove(&parent).await.unwrap();
        assert_eq!(idle.wait().await.unwrap().signal(), Some(9));
    }
}
