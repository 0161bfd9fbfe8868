//! Process CPU time, memory usage and CPU affinity.

use std::{path::Path, process::Command, time::Duration};

use anyhow::Context;
pub use harness::process::cpu;
use harness::{kontiki, process::binary};
use rustix::thread::{CpuSet, sched_setaffinity};

/// The smallest CPU time that can be told apart from a server's background activity.
pub const CPU_MIN: Duration = Duration::from_millis(50);
/// The core that servers are pinned to.
pub const SERVER_CORE: usize = 0;
/// The core that the load generator is pinned to.
pub const GENERATOR_CORE: usize = 1;

/// The sum of [`cpu`] over several processes.
pub fn cpu_of(pids: &[u32]) -> anyhow::Result<Duration> {
    pids.iter().map(|&pid| cpu(pid)).sum()
}

/// Memory of a process, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// The current resident set size.
    pub resident: u64,
    /// Anonymous resident memory. Excludes file-backed pages such as code, which the kernel loads and evicts
    /// on demand.
    pub anonymous: u64,
    /// File-backed resident memory.
    pub file: u64,
    /// The peak resident set size.
    pub peak: u64,
}

/// Reads the memory of a process.
pub fn memory(pid: u32) -> anyhow::Result<Memory> {
    let path = format!("/proc/{pid}/status");
    let text = std::fs::read_to_string(&path).with_context(|| format!("reading {path}"))?;
    parse_memory(&text).with_context(|| format!("{path} has no VmRSS"))
}

/// Sums the memory of several processes. Uses proportional set sizes, so that pages which they share count
/// once. Shared memory counts as anonymous, because the kernel cannot drop it.
pub fn memory_of(pids: &[u32]) -> anyhow::Result<Memory> {
    let mut sum = Memory::default();
    for &pid in pids {
        let path = format!("/proc/{pid}/smaps_rollup");
        let text = std::fs::read_to_string(&path).with_context(|| format!("reading {path}"))?;
        let field = |name| bytes(&text, name).with_context(|| format!("{path} has no {name}"));
        sum.resident += field("Pss:")?;
        sum.anonymous += field("Pss_Anon:")? + field("Pss_Shmem:")?;
        sum.file += field("Pss_File:")?;
        sum.peak += memory(pid)?.peak;
    }
    Ok(sum)
}

fn parse_memory(status: &str) -> Option<Memory> {
    Some(Memory {
        resident: bytes(status, "VmRSS:")?,
        anonymous: bytes(status, "RssAnon:")?,
        file: bytes(status, "RssFile:")?,
        peak: bytes(status, "VmHWM:")?,
    })
}

/// Reads a line such as `VmRSS: 10 kB` from a file in `/proc`.
pub(crate) fn bytes(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    Some(line.split_ascii_whitespace().next()?.parse::<u64>().ok()? * 1024)
}

/// Whether the servers and the load generator can be pinned to separate cores.
pub fn can_pin() -> bool {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    cores > GENERATOR_CORE && harness::program("taskset").is_some()
}

/// Pins this thread, and its future threads and children, to the generator's core.
pub fn pin_generator() -> anyhow::Result<()> {
    let mut cores = CpuSet::new();
    cores.set(GENERATOR_CORE);
    sched_setaffinity(None, &cores).context("pinning the load generator")
}

/// Returns a command for `program`, pinned to the servers' core if `pinned` is set.
pub fn command(program: &Path, pinned: bool) -> Command {
    if !pinned {
        return Command::new(program);
    }
    let mut command = Command::new("taskset");
    command.args(["-c", &SERVER_CORE.to_string()]).arg(program);
    command
}

/// The name of the standalone store binary.
pub const STORE_PROGRAM: &str = "kontiki-store";

/// Locates the store binary: `KONTIKI` if set, otherwise `kontiki` or `kontiki-store` next to this binary.
pub fn store() -> anyhow::Result<std::path::PathBuf> {
    match kontiki() {
        Err(_) if std::env::var_os("KONTIKI").is_none() => binary(STORE_PROGRAM),
        found => found,
    }
}

/// Returns the total bytes that a process has written to disk.
pub fn written(pid: u32) -> anyhow::Result<u64> {
    let path = format!("/proc/{pid}/io");
    let text = std::fs::read_to_string(&path).with_context(|| format!("reading {path}"))?;
    parse_written(&text).with_context(|| format!("{path} has no write_bytes"))
}

/// The sum of [`written`] over several processes.
pub fn written_by(pids: &[u32]) -> anyhow::Result<u64> {
    pids.iter().map(|&pid| written(pid)).sum()
}

fn parse_written(io: &str) -> Option<u64> {
    io.lines().find_map(|line| line.strip_prefix("write_bytes:"))?.trim().parse().ok()
}

/// Resets the peak reported by [`memory`] to the current resident set size.
pub fn reset_peak(pid: u32) -> anyhow::Result<()> {
    let path = format!("/proc/{pid}/clear_refs");
    std::fs::write(&path, "5").with_context(|| format!("writing {path}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_in_bytes() {
        let status = "Name:\tx\nVmHWM:\t  20 kB\nVmRSS:\t  10 kB\nRssAnon:\t  5 kB\nRssFile:\t  4 kB\n";
        let expected = Memory { resident: 10240, anonymous: 5120, file: 4096, peak: 20480 };
        assert_eq!(parse_memory(status), Some(expected));
        assert_eq!(parse_memory("Name:\tkthreadd\n"), None);
    }

    #[test]
    fn written_bytes_are_those_of_the_disk() {
        let io = "rchar: 1\nwchar: 2\nread_bytes: 3\nwrite_bytes: 4096\ncancelled_write_bytes: 5\n";
        assert_eq!(parse_written(io), Some(4096));
        assert_eq!(parse_written("wchar: 2\n"), None);
    }

    #[test]
    fn this_process_can_be_read() {
        let pid = std::process::id();
        assert!(cpu(pid).is_ok());
        assert!(memory(pid).unwrap().resident > 0);
    }
}
