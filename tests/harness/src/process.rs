//! Finds the binaries under test, and runs commands and servers.

use std::{
    fs::{self, File},
    net::{Ipv4Addr, TcpListener},
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    time::Duration,
};

use anyhow::{Context, ensure};
use nix::time::{clock_getcpuclockid, clock_gettime};
pub use rustix::process::Signal;
use rustix::process::{Pid, kill_process};

use crate::steps::wait_for;

/// How much of a log is shown after a failure.
const LOG_TAIL_LINES: usize = 40;

/// A server that appends its output to a log file. It is killed when dropped.
pub struct Process {
    command: Command,
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts the command without waiting for it.
    pub fn spawn(mut command: Command, log: PathBuf) -> anyhow::Result<Self> {
        let file = File::options().create(true).append(true).open(&log)?;
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        let child = command.spawn().with_context(|| format!("starting {command:?}"))?;
        Ok(Self { command, child, log })
    }

    /// The process ID.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Whether the process has exited or was killed.
    pub fn has_exited(&mut self) -> anyhow::Result<bool> {
        Ok(self.child.try_wait()?.is_some())
    }

    /// Sends SIGKILL, and returns when the ports and file locks of the process are free.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        self.child.kill()?;
        Ok(self.child.wait().map(drop)?)
    }

    /// Kills the process if it runs, and starts the same command again.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        self.kill()?;
        self.child = self.command.spawn()?;
        Ok(())
    }

    /// Returns the last lines of the process's log.
    pub fn log_tail(&self) -> String {
        log_tail(&self.log)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Err(error) = self.kill() {
            eprintln!("killing {:?}: {error:#}", self.command);
        }
    }
}

/// Returns the path of the `kontiki` binary: `$KONTIKI` if set, otherwise the binary built alongside this
/// executable.
pub fn kontiki() -> anyhow::Result<PathBuf> {
    let Some(path) = std::env::var_os("KONTIKI") else { return binary("kontiki") };
    fs::canonicalize(&path).with_context(|| format!("KONTIKI names {}", path.display()))
}

/// Finds a binary built in the same target directory and profile as this executable.
pub fn binary(name: &str) -> anyhow::Result<PathBuf> {
    let this = std::env::current_exe()?;
    // Test binaries are one level down, in `deps`.
    let mut candidates = this.ancestors().skip(1).take(2).map(|dir| dir.join(name));
    candidates
        .find(|path| path.is_file())
        .with_context(|| format!("{name} is missing: build it with the same profile as {}", this.display()))
}

/// Runs a command to completion and returns its standard output.
pub fn output(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output().with_context(|| format!("running {command:?}"))?;
    stdout(&format!("{command:?}"), &output)
}

/// Like [`output`], but splits `line` into arguments at spaces.
pub fn run(line: &str) -> anyhow::Result<String> {
    let mut words = line.split(' ');
    output(Command::new(words.next().unwrap_or_default()).args(words))
}

/// Returns a command's stdout if it succeeded, or an error containing all of its output.
pub fn stdout(what: &str, output: &Output) -> anyhow::Result<String> {
    let text = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success(), "{what}: {}{text}", String::from_utf8_lossy(&output.stderr));
    Ok(text.into_owned())
}

/// Sends a signal to a process.
pub fn signal(pid: u32, signal: Signal) -> anyhow::Result<()> {
    let target = Pid::from_raw(pid.try_into()?).context("0 is not a process ID")?;
    kill_process(target, signal).with_context(|| format!("sending {signal:?} to process {pid}"))
}

/// Sends SIGKILL to all processes at once, and returns when their ports and file locks are free.
pub fn kill(pids: &[u32]) -> anyhow::Result<()> {
    pids.iter().try_for_each(|pid| signal(*pid, Signal::KILL))?;
    pids.iter().try_for_each(|pid| {
        wait_for("the killed process has exited", || {
            let Ok(status) = fs::read_to_string(format!("/proc/{pid}/status")) else { return Ok(()) };
            // The main thread can be a zombie while another thread, for example one blocked in fsync, keeps
            // all files open.
            ensure!(status.contains("State:\tZ") && status.contains("Threads:\t1\n"), "{status}");
            Ok(())
        })
    })
}

/// Returns a process's user and system CPU time, including exited threads. Uses the process CPU clock,
/// because `/proc/PID/stat` has only 10 ms resolution.
pub fn cpu(pid: u32) -> anyhow::Result<Duration> {
    let clock = clock_getcpuclockid(nix::unistd::Pid::from_raw(pid.try_into()?));
    let time = clock.and_then(clock_gettime).with_context(|| format!("CPU time of process {pid}"))?;
    Ok(time.into())
}

/// A size in `/proc/PID/status`, such as `VmRSS`, in KiB.
pub fn memory_kib(pid: impl std::fmt::Display, field: &str) -> anyhow::Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let size = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    Ok(size.with_context(|| format!("no {field}"))?.trim_end_matches("kB").trim().parse()?)
}

/// The name and the last lines of a log file.
pub fn log_tail(path: &Path) -> String {
    let log = fs::read(path).unwrap_or_default();
    let text = String::from_utf8_lossy(&log);
    let lines: Vec<&str> = text.lines().collect();
    format!("--- {}\n{}", path.display(), lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n"))
}

/// Distinct loopback ports that were free a moment ago.
pub fn free_ports(count: usize) -> anyhow::Result<Vec<u16>> {
    let listeners: Result<Vec<_>, _> =
        (0..count).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).collect();
    listeners?.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_that_of_all_threads_and_finer_than_a_tick() {
        fn own() -> Duration {
            cpu(std::process::id()).unwrap()
        }
        let before = own();
        let until = before + Duration::from_millis(3);
        std::thread::spawn(move || while own() < until {}).join().unwrap();
        let used = own() - before;
        assert!(
            used >= Duration::from_millis(3) && !used.subsec_nanos().is_multiple_of(10_000_000),
            "{used:?}"
        );
        assert!(cpu(u32::MAX).is_err());
    }
}
