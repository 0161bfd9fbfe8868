//! Starts and stops the processes of a local cluster. Because PIDs are reused, a process is identified both
//! by the PID file in its directory and by a command line that contains that directory.

use std::{
    fs,
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use operations::files::{failed, write_json};
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;

use super::{Error, state};

/// Number of log lines shown when a process exits prematurely.
const LOG_LINES_SHOWN: usize = 12;
/// Polling interval while waiting for a process to exit.
const POLL: Duration = Duration::from_millis(20);

/// Returns the PID of the process for `dir`, if it is running.
pub fn running(dir: &Path) -> Option<u32> {
    let pid: u32 = fs::read_to_string(dir.join("pid")).ok()?.trim().parse().ok()?;
    let command = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    // Read `stat` second, so that it shows whether the command line was empty because the process is exiting.
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    runs_from(dir.to_str()?, &command, &stat).then_some(pid)
}

/// Whether `/proc/PID/cmdline` and `/proc/PID/stat` describe a live process for `dir`.
fn runs_from(dir: &str, command: &[u8], stat: &str) -> bool {
    const PF_EXITING: u32 = 0x4;
    const PF_KTHREAD: u32 = 0x20_0000;
    let flags =
        stat.rsplit_once(')').and_then(|(_, rest)| rest.split_whitespace().nth(6)?.parse::<u32>().ok());
    // The command line is empty until the kernel has loaded the binary, which on a busy machine can be well
    // after `spawn` returns.
    let is_ours = command.is_empty() || command.windows(dir.len()).any(|part| part == dir.as_bytes());
    is_ours && flags.is_some_and(|flags| flags & (PF_EXITING | PF_KTHREAD) == 0)
}

/// Starts a subcommand with `options` in `DIR/config.json`. It outlives the caller and writes to `DIR/log`.
pub fn start(program: &Path, subcommand: &str, options: &impl Serialize, dir: &Path) -> Result<u32, Error> {
    let config = dir.join("config.json");
    write_json(&config, options)?;
    let config = config.to_str().ok_or_else(|| Error::NotUtf8(config.clone()))?;
    state::create_dir(dir)?;
    let log_path = dir.join("log");
    let log = fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(&log_path)
        .map_err(failed("open", &log_path))?;
    let errors = log.try_clone().map_err(failed("open", &log_path))?;
    let child = Command::new(program)
        .args([subcommand, "--config", config])
        .current_dir(dir)
        // Limit the malloc arenas. Otherwise each thread gets its own, which retains its peak memory usage.
        .env("MALLOC_ARENA_MAX", "2")
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(errors)
        .process_group(0)
        .spawn()
        .map_err(failed("run", program))?;
    state::write_private(&dir.join("pid"), child.id().to_string().as_bytes())?;
    Ok(child.id())
}

/// Time to wait for a process to exit after each signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// Stops a process with SIGTERM, followed by SIGKILL after a timeout. Succeeds if it is not running.
pub async fn stop(dir: &Path) -> Result<(), Error> {
    for signal in [Signal::TERM, Signal::KILL] {
        let Some(pid) = running(dir).and_then(|pid| Pid::from_raw(pid.cast_signed())) else { break };
        // The process may have just exited.
        let _ = kill_process(pid, signal);
        let deadline = Instant::now() + STOP_TIMEOUT;
        while running(dir).is_some() && Instant::now() < deadline {
            tokio::time::sleep(POLL).await;
        }
    }
    if let Some(pid) = running(dir) {
        return Err(Error::Timeout { what: format!("process {pid} to exit"), after: STOP_TIMEOUT * 2 });
    }
    let _ = fs::remove_file(dir.join("pid"));
    Ok(())
}

/// The last lines of a process's log.
pub fn log_tail(dir: &Path) -> String {
    let log = fs::read(dir.join("log")).unwrap_or_default();
    let text = String::from_utf8_lossy(&log);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loading_process_counts_as_running() {
        for (what, command, state, flags, runs) in [
            ("running", "kontiki\0--config\0/d/server-1/config.json", "S", 0x40_0000, true),
            ("being loaded", "", "D", 0x40_0000, true),
            ("ending", "", "R", 0x40_0004, false),
            ("a zombie", "", "Z", 0x40_800c, false),
            ("a kernel thread", "", "S", 0x20_8040, false),
            ("another process", "sleep", "S", 0x40_0000, false),
        ] {
            let stat = format!("7 (a) b) {state} 1 7 7 0 -1 {flags} 0 0");
            assert_eq!(runs_from("/d/server-1", command.as_bytes(), &stat), runs, "{what}");
        }
    }
}
