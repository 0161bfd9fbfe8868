//! Starts restic so that it can neither exhaust the server's memory nor outlive the server.
//!
//! restic loads each directory listing as a whole, and a tenant can create a huge listing in a small volume.

use std::{io, sync::mpsc, thread};

use tokio::{
    process::{Child, Command},
    runtime::Handle,
    sync::oneshot,
};

/// A running process, which is killed when this is dropped.
pub(super) struct Process {
    pub(super) child: Child,
    /// Keeps the parent thread alive.
    _parent: mpsc::Sender<()>,
}

/// Starts a process. On Linux, its allocations fail beyond a limit, and the OOM killer chooses it first.
pub(super) async fn spawn(mut command: Command) -> io::Result<Process> {
    #[cfg(target_os = "linux")]
    confine(&mut command);
    let (runtime, (started, child), (_parent, dropped)) =
        (Handle::current(), oneshot::channel(), mpsc::channel());
    // Linux sends the parent death signal when the parent *thread* exits, and a runtime can retire its threads.
    thread::Builder::new().name("restic".to_owned()).spawn(move || {
        let _runtime = runtime.enter();
        _ = started.send(command.spawn());
        _ = dropped.recv();
    })?;
    Ok(Process { child: child.await.map_err(io::Error::other)??, _parent })
}

#[cfg(target_os = "linux")]
fn confine(command: &mut Command) {
    use rustix::{
        fs::{Mode, OFlags, open},
        process::{Resource, Rlimit, Signal, getrlimit, set_parent_process_death_signal, setrlimit},
    };

    /// Enough for a directory of about 500,000 files.
    const MEMORY_BYTES_MIN: u64 = 1 << 30;

    let machine = rustix::system::sysinfo();
    let share = (machine.totalram as usize / super::PROCESSES_MAX) as u64 * u64::from(machine.mem_unit);
    let bytes = share.max(MEMORY_BYTES_MIN).min(getrlimit(Resource::Data).current.unwrap_or(u64::MAX));
    // Without this soft limit, Go lets its heap grow to twice the live data before it collects garbage.
    command.env("GOMEMLIMIT", (bytes / 4 * 3).to_string());
    let enter = move || -> io::Result<()> {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // Go exits with status 2 at this limit, which is an error rather than evidence of damage.
        setrlimit(Resource::Data, Rlimit { current: Some(bytes), maximum: Some(bytes) })?;
        // The service's score is -999. Backups must still work where /proc is not writable.
        if let Ok(score) = open(c"/proc/self/oom_score_adj", OFlags::WRONLY, Mode::empty()) {
            _ = rustix::io::write(score, b"1000");
        }
        Ok(())
    };
    #[expect(unsafe_code, reason = "the closure only makes system calls, and neither allocates nor locks")]
    unsafe {
        command.pre_exec(enter);
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::{fs, os::unix::process::ExitStatusExt as _};

    use super::*;

    #[tokio::test]
    async fn a_process_has_limited_memory_and_dies_with_its_parent() {
        let mut command = Command::new("sleep");
        command.arg("60");
        let Process { mut child, _parent: parent } = spawn(command).await.unwrap();
        let read = |file| fs::read_to_string(format!("/proc/{}/{file}", child.id().unwrap())).unwrap();
        assert_eq!(read("oom_score_adj"), "1000\n");
        let limits = read("limits");
        let limit = limits.lines().find(|line| line.starts_with("Max data size")).unwrap();
        assert!(!limit.contains("unlimited"), "{limit}");
        drop(parent);
        assert_eq!(child.wait().await.unwrap().signal(), Some(9));
    }
}
