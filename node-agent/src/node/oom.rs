//! Records a `SystemOOM` event on the Node when the kernel kills a process because the machine is out of
//! memory. A container that exceeds its own limit is reported in its status instead.

use std::{
    fs::File,
    io::{self, Read, Seek, SeekFrom},
    sync::Arc,
};

use client::events::EventType;
use rustix::fs::{Mode, OFlags};
use tokio::io::{Interest, unix::AsyncFd};
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::shared::Shared;

/// The size of the kernel's largest log record. A read with a smaller buffer can fail.
const RECORD_BYTES_MAX: usize = 8192;

/// Follows the kernel log until shutdown.
pub async fn run(shared: Arc<Shared>, shutdown: CancellationToken) {
    if let Some(Err(error)) = shutdown.run_until_cancelled(follow(&shared)).await {
        info!(%error, "cannot read /dev/kmsg, so no SystemOOM events are recorded");
    }
    shutdown.cancelled().await;
}

async fn follow(shared: &Shared) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open("/dev/kmsg", flags, Mode::empty())?);
    file.seek(SeekFrom::End(0))?;
    #[expect(unsafe_code, reason = "the AsyncFd has exclusive ownership of the descriptor")]
    // SAFETY: the `AsyncFd` owns the descriptor, which stays open and unchanged until it is dropped.
    let log = unsafe { AsyncFd::register_with_interest(file, Interest::READABLE) }?;
    let mut record = vec![0; RECORD_BYTES_MAX];
    loop {
        match log.async_io(Interest::READABLE, |mut file| file.read(&mut record)).await {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(length) => {
                if let Some(message) = event_message(&String::from_utf8_lossy(&record[..length])) {
                    shared.node_event(EventType::Warning, "SystemOOM", message);
                }
            }
            // The kernel has overwritten records that were not read yet.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
            Err(error) => return Err(error),
        }
    }
}

/// Returns the event's message if a record, of the form `PRIORITY,SEQUENCE,...;TEXT`, reports a system OOM
/// kill.
fn event_message(record: &str) -> Option<String> {
    let (header, text) = record.lines().next()?.split_once(';')?;
    // Records that processes write have a higher priority value, which includes their facility.
    let is_from_kernel = header.split(',').next()?.parse::<u32>().ok()? < 8;
    let (_, victim) =
        text.strip_prefix("Out of memory").filter(|_| is_from_kernel)?.split_once(" process ")?;
    let (pid, rest) = victim.split_once(" (")?;
    let (name, _) = rest.rsplit_once(')')?;
    Some(format!("System OOM encountered, victim process: {name}, pid: {pid}"))
}

#[cfg(test)]
mod tests {
    use super::event_message;

    #[test]
    fn only_kills_for_the_whole_machine_are_reported() {
        for (record, expected) in [
            ("3,7,1,-;Out of memory: Killed process 42 (web) total-vm:8kB, UID:0\n", Some("web, pid: 42")),
            (
                "3,7,1,-;Out of memory: Kill process 42 (a (b)) score 9 or sacrifice child",
                Some("a (b), pid: 42"),
            ),
            ("3,7,1,-;Out of memory (oom_kill_allocating_task): Killed process 1 (a) x", Some("a, pid: 1")),
            ("3,7,1,-;Memory cgroup out of memory: Killed process 42 (web) total-vm:8kB", None),
            ("11,7,1,-;Out of memory: Killed process 42 (forged) total-vm:8kB", None),
            ("4,7,1,-;Out of memory and no killable processes...", None),
        ] {
            let expected = expected.map(|victim| format!("System OOM encountered, victim process: {victim}"));
            assert_eq!(event_message(record), expected, "{record}");
        }
    }
}
