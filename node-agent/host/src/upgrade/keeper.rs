//! Keeps problems of the machine from counting as crashes of the new binary.
//!
//! Until an upgrade is finalized, the supervisor is the old binary, and rolls back when its child keeps
//! exiting. A binary that has passed its trial on this machine and then exits with an error has met a missing
//! address, a port in use, a full disk or the like, which the old binary would meet too. So the new binary
//! puts a process of its own under the supervisor, which retries after an error and exits after a crash:
//!
//! ```text
//!   kontiki run (old) --> kontiki --keep server (new) --> kontiki server --supervised (new)
//! ```
//!
//! Each attempt is a new process, because a server reads its configuration as root and then drops privileges.
//! The attempt holds the role's lock. When the supervisor stops the keeper, it therefore adopts the attempt
//! and stops that too.

use std::{
    convert::Infallible,
    env, fs,
    os::unix::process::{CommandExt as _, ExitStatusExt as _},
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    time::Instant,
};

use client::timers;
use operations::files::failed;
use rustix::process::{Signal, getppid};
use tracing::warn;

use super::{Error, record::binary_to_start};
use crate::{
    config::Role,
    service::{STABLE, SUPERVISED, settings},
};

/// The first argument of the keeper. Its command line differs from the role's, so that a search for the
/// server or the agent finds only that process.
pub const KEEP: &str = "--keep";
/// The environment variable that marks a process that a keeper has started.
const IS_KEPT: &str = "KONTIKI_KEPT";

/// Replaces this supervised process with a keeper if it runs a binary whose upgrade is not finalized.
pub fn become_keeper_if_needed(role: Role) -> Result<(), Error> {
    // A trial of new cluster settings must see every exit.
    let is_exempt = env::var_os(IS_KEPT).is_some() || settings::trial_path().exists();
    match pending_binary(role).filter(|_| !is_exempt) {
        Some(own) => {
            Err(failed("execute", &own)(Command::new(&own).args([KEEP, role.as_str()]).exec()).into())
        }
        None => Ok(()),
    }
}

/// Runs the server or the agent until it crashes, or until the supervisor must take over again.
pub fn keep(role: Role) -> Result<Infallible, Error> {
    let supervisor = getppid();
    let own = env::current_exe().map_err(failed("read", "/proc/self/exe"))?;
    let mut failures = 0;
    loop {
        let started = Instant::now();
        let status = attempt(&own, role)?;
        failures = if started.elapsed() < STABLE { failures + 1 } else { 1 };
        if is_crash(status) {
            return Err(Error::Exited { role, status });
        }
        let wait = timers::SUPERVISOR_RESTART.delay(failures);
        warn!(%role, %status, ?wait, "process exited without crashing, restarting");
        std::thread::sleep(wait);
        if getppid() != supervisor || pending_binary(role).is_none() {
            return Err(Error::Exited { role, status });
        }
    }
}

fn attempt(binary: &Path, role: Role) -> Result<ExitStatus, Error> {
    let status = Command::new(binary).args([role.as_str(), SUPERVISED]).env(IS_KEPT, "1").status();
    Ok(status.map_err(failed("execute", binary))?)
}

/// Returns this process's binary if it has passed its trial, and the upgrade is not finalized.
fn pending_binary(role: Role) -> Option<PathBuf> {
    let new = binary_to_start(role)?;
    (fs::canonicalize(&new).ok()? == env::current_exe().ok()?).then_some(new)
}

/// Whether the process panicked or faulted, as opposed to reporting an error or being stopped from outside.
fn is_crash(status: ExitStatus) -> bool {
    let outside = [Signal::KILL, Signal::TERM, Signal::INT, Signal::HUP].map(Signal::as_raw);
    match status.signal() {
        Some(signal) => !outside.contains(&signal),
        None => !matches!(status.code(), Some(0 | 1)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_and_kills_are_not_crashes() {
        for (script, expected) in [
            ("exit 0", false),
            ("exit 1", false),
            ("kill -KILL $$", false),
            ("kill -TERM $$", false),
            ("exit 101", true),
            ("ulimit -c 0; kill -ABRT $$", true),
            ("ulimit -c 0; kill -SEGV $$", true),
        ] {
            let status = Command::new("sh").args(["-c", script]).status().unwrap();
            assert_eq!(is_crash(status), expected, "{script}");
        }
    }
}
