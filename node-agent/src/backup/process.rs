//! Runs the processes and file operations of a transfer, and fails those that stop advancing.
//!
//! Decisions depend only on exit codes and JSON output. Other text is passed on to the user.

use std::{fs, io, os::unix::process::ExitStatusExt as _, path::Path, pin::pin, process::ExitStatus};

use futures::StreamExt as _;
use serde::Deserialize;
use tokio::{
    process::Child,
    time::{Instant, sleep, timeout},
};
use tokio_util::codec::{AnyDelimiterCodec, FramedRead};

use super::{Error, Transfer};
use crate::limits;

/// What a finished process has reported.
#[derive(Default)]
pub(super) struct Output {
    name: &'static str,
    pub(super) status: ExitStatus,
    /// The last line of standard output.
    pub(super) last_line: String,
    /// The ID of the snapshot that `restic backup` has created.
    pub(super) snapshot: Option<String>,
    /// The modified paths that `restic diff` has found, each terminated by NUL.
    pub(super) modified: String,
    /// The first line of standard error, which usually has the cause, and the last, which has the outcome.
    pub(super) errors: Vec<String>,
}

/// The fields of restic's JSON lines.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Message {
    message_type: String,
    #[serde(alias = "bytes_restored")]
    bytes_done: u64,
    bytes_skipped: u64,
    #[serde(alias = "total_bytes_processed")]
    total_bytes: u64,
    snapshot_id: Option<String>,
    message: Option<String>,
    error: serde_json::Value,
    path: String,
    modifier: String,
}

impl Output {
    /// Fails unless the process has exited with 0.
    pub(super) fn check(self) -> Result<Self, Error> {
        if self.status.success() { Ok(self) } else { Err(self.into_error()) }
    }

    pub(super) fn into_error(mut self) -> Error {
        self.errors.push(self.status.to_string());
        if self.status.signal() == Some(rustix::process::Signal::KILL.as_raw()) {
            self.errors.push("it probably exceeded its memory limit, or the node ran out of memory".into());
        }
        Error::Command { command: self.name, output: self.errors.join("; ") }
    }
}

/// Waits for a process, and reports its progress to `transfer`.
///
/// restic retries a request for up to 15 minutes and never switches servers. With `limits_retries`, a command
/// that keeps printing warnings without reporting progress therefore fails early.
pub(super) async fn run(
    name: &'static str,
    mut child: Child,
    transfer: &Transfer,
    limits_retries: bool,
) -> Result<Output, Error> {
    let codec =
        AnyDelimiterCodec::new_with_max_length(b"\n".to_vec(), Vec::new(), limits::BACKUP_LINE_BYTES_MAX);
    // The output may be redirected to a file.
    let stdout = child.stdout.take().map(|pipe| FramedRead::new(pipe, codec.clone()));
    let stdout = futures::stream::iter(stdout).flatten();
    let stderr = FramedRead::new(child.stderr.take().expect("it is piped"), codec);
    let mut lines =
        futures::stream::select(stdout.map(|line| (line, false)), stderr.map(|line| (line, true)));
    let mut stall = pin!(stall(child.id().unwrap_or_default(), transfer));
    let mut output = Output { name, ..Output::default() };
    let (mut bytes_done, mut failing_since) = (0, None::<Instant>);
    loop {
        let next = tokio::select! {
            next = lines.next() => next,
            () = &mut stall => return Err(Error::Stalled(name)),
        };
        let Some((line, is_error)) = next else { break };
        let line = line.map_err(io::Error::other).map_err(Error::io("read the output of restic"))?;
        let line = String::from_utf8_lossy(&line).into_owned();
        let message: Message = api::json::from_str(&line).unwrap_or_default();
        match message.message_type.as_str() {
            _ if line.is_empty() => {}
            kind if is_error => {
                let text = message.error["message"].as_str().or(message.message.as_deref()).unwrap_or(&line);
                output.errors.truncate(1);
                output.errors.push(text.trim().chars().take(limits::BACKUP_OUTPUT_CHARS_MAX).collect());
                if limits_retries
                    && kind.is_empty()
                    && failing_since.get_or_insert_with(Instant::now).elapsed() > limits::BACKUP_RETRY_TIMEOUT
                {
                    return Err(Error::Location(output.errors.join("; ")));
                }
            }
            "status" => {
                let done = message.bytes_done.saturating_add(message.bytes_skipped);
                if done != bytes_done {
                    (bytes_done, failing_since) = (done, None);
                }
                // A pod can extend a sparse file after the volume was measured.
                transfer.check_size(done)?;
                transfer.report(done, message.total_bytes.max(done));
            }
            "summary" => {
                transfer.report(message.total_bytes, message.total_bytes);
                output.snapshot = message.snapshot_id;
            }
            "change" if message.modifier.contains('M') => {
                output.modified.extend([message.path.as_str(), "\0"]);
                if output.modified.len() > limits::BACKUP_LINE_BYTES_MAX {
                    return Err(output.into_error());
                }
            }
            _ => output.last_line = line,
        }
    }
    output.status = child.wait().await.map_err(Error::io("wait for restic"))?;
    Ok(output)
}

/// Completes when a process has neither reported progress nor moved a megabyte for a long time. Its I/O
/// counts, because not every step and version of restic reports progress.
async fn stall(pid: u32, transfer: &Transfer) {
    let (mut last, mut since) = ((0, 0), Instant::now());
    while since.elapsed() < limits::VOLUME_STALL_TIMEOUT {
        sleep(limits::VOLUME_HEARTBEAT).await;
        let counters = fs::read_to_string(format!("/proc/{pid}/io")).ok();
        let bytes = counters.map(|text| text.split_whitespace().flat_map(str::parse::<u64>).sum::<u64>());
        let current = (transfer.status.lock().bytes_done, bytes.unwrap_or(0) >> 20);
        // Without I/O accounting in the kernel, a silent process may still be working.
        if current != last || bytes.is_none() {
            (last, since) = (current, Instant::now());
        }
    }
}

/// Runs blocking file operations.
pub(super) async fn on_files<T: Send + 'static>(
    action: &'static str,
    path: &Path,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let path = path.to_owned();
    let outcome =
        timeout(limits::VOLUME_DISK_TIMEOUT, tokio::task::spawn_blocking(move || work(&path))).await;
    let outcome = outcome.unwrap_or_else(|elapsed| Ok(Err(elapsed.into())));
    outcome.unwrap_or_else(|panic| Err(panic.into())).map_err(Error::io(action))
}
