//! One process for each role: it holds a POSIX lock on a file in the run directory.
//!
//! The kernel says which process holds such a lock, and children do not inherit it. The file's modification time is when the process
//! started, and its text is the error that the process ended with.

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

/// Longest wait for killed children, and how often they are looked at.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const KILL_POLL: Duration = Duration::from_millis(20);

/// Held until it is dropped. The holder must not open the file again: closing any descriptor of it releases the lock.
pub struct Lock(File);

impl Lock {
    /// Fails if another process runs this subcommand.
    pub fn take(subcommand: &str) -> Result<Self, Error> {
        operations::files::make_dir(Path::new(RUN_DIR))?;
        let path = path(subcommand);
        let file = File::options().create(true).append(true).open(&path).map_err(failed("open", &path))?;
        if fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive).is_err() {
            return Err(Error::AlreadyRunning { subcommand: subcommand.to_owned() });
        }
        file.set_len(0).and_then(|()| file.set_modified(SystemTime::now())).map_err(failed("write", path))?;
        Ok(Self(file))
    }

    /// Leaves the cause of this process's end for [`last_error`].
    pub fn release_with_error(mut self, error: &str) {
        // The log has it too.
        let _ = self.0.write_all(error.as_bytes());
    }
}

/// The process of a role, if one runs.
pub fn pid(role: Role) -> Option<u32> {
    u32::try_from(holder(role)?.as_raw_nonzero().get()).ok()
}

/// Why the last process of a role ended, until the next one starts.
pub fn last_error(role: Role) -> Option<String> {
    fs::read_to_string(path(role.as_str())).ok().filter(|text| !text.is_empty())
}

/// Forgets the errors of children that have ended, before a new start.
pub(crate) fn forget_errors() {
    for role in Role::ALL.into_iter().filter(|role| pid(*role).is_none()) {
        // There is no file before the first start.
        let _ = File::options().write(true).truncate(true).open(path(role.as_str()));
    }
}

/// Kills the children that a supervisor has left, and waits a moment for their end.
pub(crate) fn kill_children() {
    let deadline = Instant::now() + KILL_TIMEOUT;
    for role in Role::ALL {
        while let Some(child) = holder(role).filter(|_| Instant::now() < deadline) {
            // It may have ended just now.
            let _ = kill_process(child, Signal::KILL);
            std::thread::sleep(KILL_POLL);
        }
    }
}

fn holder(role: Role) -> Option<Pid> {
    let file = File::open(path(role.as_str())).ok()?;
    fcntl_getlk(&file, &Flock::from(FlockType::WriteLock)).ok()??.pid
}

/// When the last process of a subcommand started.
pub(crate) fn started(subcommand: &str) -> Option<SystemTime> {
    fs::metadata(path(subcommand)).and_then(|file| file.modified()).ok()
}

fn path(subcommand: &str) -> PathBuf {
    Path::new(RUN_DIR).join(format!("{subcommand}.lock"))
}
