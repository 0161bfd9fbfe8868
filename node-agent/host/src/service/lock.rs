//! Ensures that at most one server and one agent run on this machine, using POSIX locks on files in the run
//! directory.
//!
//! The kernel reports which process holds a POSIX lock, and child processes do not inherit it. The file's
//! modification time is the process's start time, and its content is the error with which the process exited.

use std::{
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime},
};

use operations::files::failed;
use rustix::{
    fs::{FlockOperation, fcntl_lock},
    process::{Flock, FlockType, Pid, Signal, fcntl_getlk, kill_process},
};

use super::{Error, RUN_DIR};
use crate::config::Role;

/// The timeout and polling interval when waiting for killed children to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const KILL_POLL: Duration = Duration::from_millis(20);

/// A process lock, released on drop. The holder must not reopen the file, because closing any of its
/// descriptors releases the lock.
pub struct Lock(File);

impl Lock {
    /// Acquires the lock. Fails if another process is running this subcommand.
    pub fn take(subcommand: &str) -> Result<Self, Error> {
        operations::files::create_dir(Path::new(RUN_DIR))?;
        let path = path(subcommand);
        let file = File::options().create(true).append(true).open(&path).map_err(failed("open", &path))?;
        if fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive).is_err() {
            return Err(Error::AlreadyRunning { subcommand: subcommand.to_owned() });
        }
        file.set_len(0).and_then(|()| file.set_modified(SystemTime::now())).map_err(failed("write", path))?;
        Ok(Self(file))
    }

    /// Records why this process is exiting, for [`last_error`], and releases the lock.
    pub fn release_with_error(mut self, error: &str) {
        // Best effort: the error is also logged.
        let _ = self.0.write_all(error.as_bytes());
    }
}

/// Returns the PID of the server or agent process, if it is running.
pub fn pid(role: Role) -> Option<u32> {
    u32::try_from(holder(role.as_str())?.as_raw_nonzero().get()).ok()
}

/// Returns the error with which the server or agent process last exited. It is cleared when the next process
/// starts.
pub fn last_error(role: Role) -> Option<String> {
    fs::read_to_string(path(role.as_str())).ok().filter(|text| !text.is_empty())
}

/// Clears the recorded errors of exited children before a restart.
pub(crate) fn forget_errors() {
    for role in Role::ALL.into_iter().filter(|role| pid(*role).is_none()) {
        // Ignore errors, because the lock file does not exist before the first start.
        let _ = File::options().write(true).truncate(true).open(path(role.as_str()));
    }
}

/// Kills the children orphaned by a supervisor, and waits briefly for them to exit.
pub(crate) fn kill_children() {
    let deadline = Instant::now() + KILL_TIMEOUT;
    for role in Role::ALL {
        while let Some(child) = holder(role.as_str()).filter(|_| Instant::now() < deadline) {
            // The process may have just exited.
            let _ = kill_process(child, Signal::KILL);
            std::thread::sleep(KILL_POLL);
        }
    }
}

/// Returns the other process that is running a subcommand.
pub(crate) fn holder(subcommand: &str) -> Option<Pid> {
    let file = File::open(path(subcommand)).ok()?;
    fcntl_getlk(&file, &Flock::from(FlockType::WriteLock)).ok()??.pid
}

/// Returns when a subcommand's most recent process started.
pub(crate) fn started(subcommand: &str) -> Option<SystemTime> {
    fs::metadata(path(subcommand)).and_then(|file| file.modified()).ok()
}

fn path(subcommand: &str) -> PathBuf {
    Path::new(RUN_DIR).join(format!("{subcommand}.lock"))
}
