//! Starts and stops the processes of a local cluster. A process is known by the pid file in its directory, and
//! by a command line that names that directory: a number alone may long belong to somebody else.

use std::{
    fs,
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use operations::files::failed;

use super::{Error, state};

/// How much of a log is shown when its process ends too early.
const LOG_LINES_SHOWN: usize = 12;
/// How often a process that should end is looked at.
const POLL: Duration = Duration::from_millis(20);

/// The process that runs from a directory, if it does.
pub fn running(dir: &Path) -> Option<u32> {
    let pid: u32 = fs::read_to_string(dir.join("pid")).ok()?.trim().parse().ok()?;
    let command = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    // Read second, so that it explains a command line that was empty because the process is ending.
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    runs_from(dir.to_str()?, &command, &stat).then_some(pid)
}

/// Judges by `/proc/PID/cmdline` and `/proc/PID/stat`.
fn runs_from(dir: &str, command: &[u8], stat: &str) -> bool {
    const PF_EXITING: u32 = 0x4;
    const PF_KTHREAD: u32 = 0x20_0000;
    let flags =
        stat.rsplit_once(')').and_then(|(_, rest)| rest.split_whitespace().nth(6)?.parse::<u32>().ok());
    // `spawn` returns before the kernel has loaded the binary, and until then the command line is empty. On a busy machine that takes a while.
    let is_ours = command.is_empty() || command.windows(dir.len()).any(|part| part == dir.as_bytes());
    is_ours && flags.is_some_and(|flags| flags & (PF_EXITING | PF_KTHREAD) == 0)
}

/// Starts a process that outlives us, with its output in `DIR/log`.
pub fn start(program: &Path, arguments: &[String], dir: &Path) -> Result<u32, Error> {
    state::make_dir(dir)?;
    let log_path = dir.join("log");
    let log = fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(&log_path)
        .map_err(failed("open", &log_path))?;
    let errors = log.try_clone().map_err(failed("open", &log_path))?;
    let child = Command::new(program)
        .args(arguments)
        .current_dir(dir)
        // Every thread would otherwise get an arena of its own, and keep what it once needed.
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

/// How long a process is given to end by itself.
const PATIENCE: Duration = Duration::from_secs(20);

/// Asks a process to end, and makes it end if it takes too long. That it does not run is success.
pub async fn stop(dir: &Path) -> Result<(), Error> {
    if let Some(pid) = running(dir) {
        signal(pid, "TERM");
        if !ended(dir).await {
            signal(pid, "KILL");
            if !ended(dir).await {
                return Err(Error::Timeout { what: format!("process {pid} to end"), after: PATIENCE * 2 });
            }
        }
    }
    let _ = fs::remove_file(dir.join("pid"));
    Ok(())
}

async fn ended(dir: &Path) -> bool {
    let deadline = Instant::now() + PATIENCE;
    while running(dir).is_some() {
        if Instant::now() > deadline {
            return false;
        }
        tokio::time::sleep(POLL).await;
    }
    true
}

fn signal(pid: u32, name: &str) {
    // The process may have ended meanwhile; whoever calls looks again.
    let _ = Command::new("kill").args([format!("-{name}"), pid.to_string()]).stderr(Stdio::null()).status();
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
    fn a_process_that_is_still_being_loaded_runs() {
        for (what, command, state, flags, runs) in [
            ("running", "kontiki\0--config\0/d/server-1/config.json", "S", 0x40_0000, true),
            ("being loaded", "", "D", 0x40_0000, true),
            ("ending", "", "R", 0x40_0004, false),
            ("a zombie", "", "Z", 0x40_800c, false),
            ("a kernel thread", "", "S", 0x20_8040, false),
            ("somebody else", "sleep", "S", 0x40_0000, false),
        ] {
            let stat = format!("7 (a) b) {state} 1 7 7 0 -1 {flags} 0 0");
            assert_eq!(runs_from("/d/server-1", command.as_bytes(), &stat), runs, "{what}");
        }
    }
}
