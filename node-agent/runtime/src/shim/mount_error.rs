//! Recovers the path and cause of a failed mount.
//!
//! libcontainer mounts in a forked process, whose error does not name the mount. It writes the details to the
//! shim's log.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;

use super::init_process::NOT_STARTED;
use super::protocol::{Phase, State};
use crate::error::{Error, Result};
use crate::limits::MOUNT_ERROR_LOG_BYTES_MAX;
use crate::sys::{files, now_ns};

/// Replaces `error` with the details of a failed mount, if libcontainer logged one after byte `offset` of
/// `log`.
pub fn explain(error: Error, log: &Path, offset: u64) -> Error {
    let mut bytes = Vec::new();
    let read = File::open(log).and_then(|mut file| {
        file.seek(SeekFrom::Start(offset))?;
        file.take(MOUNT_ERROR_LOG_BYTES_MAX).read_to_end(&mut bytes)
    });
    read.ok().and_then(|_| describe(&String::from_utf8_lossy(&bytes))).map_or(error, Error::Shim)
}

/// Whether libcontainer failed with `EAGAIN`, as when a fork or path lookup loses a race. The node agent
/// retries a failed creation, whereas a start error fails a pod that is never restarted.
pub fn is_transient(why: &str) -> bool {
    // A failed fork is transient whatever its error number.
    ["EAGAIN", "Resource temporarily unavailable", "failed to launch init process"]
        .iter()
        .any(|text| why.contains(text))
}

/// Marks a container as exited after libcontainer failed to set it up.
///
/// The failure is recorded as a start error to match containerd. There, these errors occur only when the
/// container is started, so the pod's restart policy applies to them.
pub fn record_start_error(id: String, bundle: &Path, why: &str) -> Result<()> {
    let now = now_ns();
    let state = State {
        started_ns: now,
        finished_ns: now,
        exit_code: NOT_STARTED,
        start_error: Some(format!("unable to start container process: {why}")),
        ..State::new(id, Phase::Exited, 0)
    };
    files::write_json(&bundle.join("state.json"), &state)
}

fn describe(log: &str) -> Option<String> {
    let error = between(log, "failed to prepare rootfs err=", '\n')?;
    let cause = between(error, "message: \"", '"').or_else(|| between(error, "Nix(", ')')).unwrap_or(error);
    let hint = match cause {
        "EINVAL" | "ENOTDIR" | "Not a directory" => " (is a file mounted onto a directory, or the reverse?)",
        "Read-only file system" => " (the mount point is missing inside a read-only volume)",
        _ => "",
    };
    Some(match between(log, "destination: \"", '"') {
        Some(path) => format!("failed to mount {path}: {cause}{hint}"),
        None => format!("failed to prepare the root file system: {error}"),
    })
}

fn between<'a>(text: &'a str, start: &str, end: char) -> Option<&'a str> {
    text.split_once(start)?.1.split(end).next()
}
