//! Finds, inspects and signals a running side process, without its cooperation.

use std::{
    fs::{self, File},
    io,
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::fs::MetadataExt,
    },
    path::Path,
};

use rustix::{
    io::Errno,
    process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal},
};
use tokio::{
    io::{Interest, unix::AsyncFd},
    net::UnixStream,
    time::timeout,
};

use crate::{Kind, limits, sockets};

/// A process started by this agent or a previous one.
pub(crate) struct Running {
    pub pid: u32,
    /// Refers to this process even if its PID is reused, and becomes readable when it exits.
    pidfd: AsyncFd<OwnedFd>,
}

impl Running {
    /// Connects to all committed processes of a kind.
    pub async fn find(kind: &Kind, directory: &Path) -> io::Result<Vec<(Self, UnixStream)>> {
        let mut found = Vec::new();
        let entries = match fs::read_dir(directory) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(found),
            entries => entries?,
        };
        for entry in entries {
            let name = entry?.file_name().to_string_lossy().into_owned();
            // Version 0.1.0 names the socket of a DNS process after its PID.
            let is_pid = name.strip_suffix(".sock").is_some_and(|stem| stem.parse::<u32>().is_ok());
            if name == kind.socket || is_pid {
                found.extend(Self::connect(directory, &name).await?);
            }
        }
        Ok(found)
    }

    /// Connects to the process behind a socket. Returns `None` if it has exited.
    pub async fn connect(directory: &Path, socket: &str) -> io::Result<Option<(Self, UnixStream)>> {
        // Connect through `/proc`, because socket paths are limited to 107 bytes.
        let opened = File::open(directory)?;
        let stream = match UnixStream::connect(format!("/proc/self/fd/{}/{socket}", opened.as_raw_fd())).await
        {
            Err(why) if why.kind() == io::ErrorKind::ConnectionRefused => {
                return remove_socket(directory, socket).map(|()| None);
            }
            stream => stream?,
        };
        let Some(pid) = stream.peer_cred()?.pid().and_then(Pid::from_raw) else { return Ok(None) };
        let pidfd = match pidfd_open(pid, PidfdFlags::empty()) {
            Err(Errno::SRCH) => return Ok(None),
            pidfd => pidfd?,
        };
        #[expect(unsafe_code, reason = "tokio has no safe way to wait for a descriptor")]
        // SAFETY: the `AsyncFd` owns the descriptor, which stays open and unchanged until it is dropped.
        let pidfd = unsafe { AsyncFd::register_with_interest(pidfd, Interest::READABLE) }?;
        Ok(Some((Self { pid: pid.as_raw_nonzero().get().unsigned_abs(), pidfd }, stream)))
    }

    /// Whether the process has this agent's binary, network namespace and settings.
    pub fn is_current(&self, settings: &str) -> bool {
        let arguments = fs::read(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default();
        self.shares("exe")
            && self.shares("ns/net")
            && arguments.ends_with(format!("\0{settings}\0").as_bytes())
    }

    /// Whether the `/proc` entry `name` refers to the same inode for the process and the agent.
    fn shares(&self, name: &str) -> bool {
        let inode = |path: String| fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
        inode(format!("/proc/{}/{name}", self.pid)) == inode(format!("/proc/self/{name}"))
    }

    /// Returns the server sockets of the process, unless the node's network namespace was recreated.
    pub fn sockets(&self) -> Vec<OwnedFd> {
        if self.shares("ns/net") { sockets::copy(self.pid, self.pidfd.as_fd()) } else { Vec::new() }
    }

    /// Waits until the process has exited.
    pub async fn exited(&self) {
        // This fails only when the runtime shuts down.
        _ = self.pidfd.readable().await;
    }

    /// Tells the process to stop accepting requests and to exit after draining. Kills it if it does not.
    pub fn retire(self) {
        self.signal(Signal::TERM);
        tasks::detach("side process termination", async move {
            _ = timeout(limits::TERMINATION_GRACE, self.exited()).await;
            self.signal(Signal::KILL);
        });
    }

    /// Kills the process, and waits until it has released its ports.
    pub async fn kill(&self) -> io::Result<()> {
        self.signal(Signal::KILL);
        Ok(timeout(limits::PROCESS_TIMEOUT, self.exited()).await?)
    }

    fn signal(&self, signal: Signal) {
        // The process may have exited already.
        _ = pidfd_send_signal(&self.pidfd, signal);
    }
}

/// Deletes a Unix socket. Succeeds if it does not exist.
pub(crate) fn remove_socket(directory: &Path, socket: &str) -> io::Result<()> {
    match fs::remove_file(directory.join(socket)) {
        Err(why) if why.kind() != io::ErrorKind::NotFound => Err(why),
        _ => Ok(()),
    }
}
