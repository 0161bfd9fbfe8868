//! Exec into a container.
//!
//! Starts an additional process in a container, for an exec, a probe or a hook.
//!
//! Processes in a container can inspect each other's root directory, open files and environment, and with
//! `CAP_SYS_PTRACE` their memory. A process must therefore hold no host resources when it becomes visible
//! there. Joining a PID namespace affects only the caller's children, so a helper can prepare while staying
//! invisible:
//!
//! ```text
//! shim ──starts──▶ helper: no open files except the standard streams ─────▶ joins the cgroup and the namespaces
//!                  (never visible inside)                                   drops groups, IDs, capabilities
//!                                    └──starts──▶ the command: visible, with only the container's privileges
//! ```
//!
//! A custom seccomp profile is an exception: see [`Process::assign_filter`].
//!
//! The helper reports the command's PID or an error to the shim, and exits. The command is then reparented to
//! the shim.
//!
//! The helper is normally a fork of the shim, because loading the binary costs more than most probes. Until
//! its exec, the command then holds a copy of the shim's memory, which includes the environment of the pod's
//! other containers. The process is non-dumpable, so reading that memory requires `CAP_SYS_PTRACE`. Once any
//! container of the pod has been given that capability, each helper therefore loads the binary again. This
//! does not cover a command that was stopped before that container started, or init processes, which are always
//! forks of the shim.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use libcontainer::oci_spec::runtime::{self as oci, LinuxNamespaceType};
use nix::sys::signal::{SigHandler, Signal, signal};
use nix::unistd::{ForkResult, dup2_stderr, dup2_stdin, dup2_stdout, fork};
use rustix::thread::ThreadNameSpaceType;
use serde::{Deserialize, Serialize};

use super::container::adjust_oom_score;
use super::io::pipe;
use super::process::{Process, close_all_but};
use super::users::UserNamespaceHandle;
use crate::error::{Error, Result};
use crate::seccomp::Filter;
use crate::sys::cgroup::Layout;
use crate::sys::namespaces::Users;
use crate::sys::{self, files, sockets};

/// The parameters of the exec helper process.
#[derive(Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The host's cgroup layout. Detecting it would read the mount table, which grows with each pod.
    pub cgroups: Layout,
    /// The container's cgroup.
    pub cgroup: String,
    /// The socket to which the terminal is sent, if one is requested.
    pub terminal: Option<PathBuf>,
    /// The command and user, as the `process` section of an OCI spec.
    pub process: Box<oci::Process>,
    /// The seccomp filter, or `None` for unconfined.
    pub filter: Option<Filter>,
    /// The pod's user namespace, if it has one.
    #[serde(default)]
    pub users: Option<Users>,
    /// The namespaces that the container was created to share with the host. They are not joined, because the
    /// init process may have left them since.
    #[serde(default)]
    pub host_namespaces: Vec<LinuxNamespaceType>,
    /// The container's OOM score adjustment.
    pub oom_score_adj: i32,
}

/// Maximum size of the exec helper's reply to the shim, which is a PID or an error.
const MESSAGE_BYTES_MAX: u64 = 16 << 10;

/// A running exec helper process.
pub struct Helper {
    pid: i32,
    message: File,
    document: Option<PathBuf>,
}

impl Helper {
    /// Forks a helper from the shim. `container` is a pidfd for the container's init process.
    #[expect(unsafe_code, reason = "forking a process without threads")]
    pub fn fork(container: BorrowedFd<'_>, entry: Entry, streams: Option<[OwnedFd; 3]>) -> Result<Self> {
        let (read, write) = pipe()?;
        let container = container.try_clone_to_owned().map_err(Error::system("duplicating a pidfd"))?;
        // SAFETY: the shim has one thread, and holds no lock.
        let forked = unsafe { fork() }.map_err(Error::system("starting a process for a container"))?;
        if let ForkResult::Parent { child } = forked {
            return Ok(Self { pid: child.as_raw(), message: File::from(read), document: None });
        }
        // The shim's log is about to be closed, and its descriptor may be reused.
        let _silenced = tracing::dispatcher::set_default(&tracing::Dispatch::none());
        // Even after a panic, the helper must not return to the shim's event loop.
        let _ = catch_unwind(AssertUnwindSafe(|| {
            let left = leave_shim(streams, &[write.as_fd(), container.as_fd()]);
            reply(write.into(), left.and_then(|()| enter(entry, container.into(), false)))
        }));
        // SAFETY: the process exits without running the destructors of the closed descriptors.
        unsafe { nix::libc::_exit(0) }
    }

    /// Starts a helper that has none of the shim's memory. `command` is the shim command, and `document` is an
    /// unused path that only root can read.
    pub fn start(
        command: &[String],
        container: BorrowedFd<'_>,
        entry: &Entry,
        document: PathBuf,
        streams: Option<[OwnedFd; 3]>,
    ) -> Result<Self> {
        let mut command = sys::helper(command, "enter")?;
        files::write_json(&document, entry)?;
        let (read, write) = pipe()?;
        // Pass a pidfd, because a PID could be reused before the helper uses it.
        let container = container.try_clone_to_owned().map_err(Error::system("duplicating a pidfd"))?;
        // Only the helper inherits these descriptors, because the shim is single-threaded and spawns nothing
        // else in between.
        for descriptor in [&write, &container] {
            rustix::io::fcntl_setfd(descriptor, rustix::io::FdFlags::empty())
                .map_err(Error::system("making a descriptor inheritable"))?;
        }
        let [stdin, stdout, stderr] = streams.map_or_else(
            || [Stdio::null(), Stdio::null(), Stdio::null()],
            |streams| streams.map(Stdio::from),
        );
        let started = command
            .arg(&document)
            .args([&write, &container].map(|descriptor| descriptor.as_raw_fd().to_string()))
            .stdin(stdin)
            .stdout(stdout)
            .stderr(stderr)
            .spawn()
            .map_err(Error::system("starting a process for a container"));
        drop((write, container));
        let helper = Self {
            // The shim reaps the helper along with its other children.
            pid: started.as_ref().map_or(0, |child| child.id().cast_signed()),
            message: File::from(read),
            document: Some(document),
        };
        started.map(|_| helper)
    }

    /// Returns the helper's PID, for waiting on its exit.
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Returns the command's PID after the exec helper has exited. The command briefly had access to the
    /// reply pipe and could have forged the reply, so the caller must verify the PID.
    pub fn outcome(mut self) -> Result<i32> {
        // Do not wait for the pipe to close: the container can stop the command before its exec.
        rustix::io::ioctl_fionbio(&self.message, true).map_err(Error::system("setting flags"))?;
        let mut bytes = Vec::new();
        if let Err(error) = (&mut self.message).take(MESSAGE_BYTES_MAX).read_to_end(&mut bytes)
            && error.kind() != std::io::ErrorKind::WouldBlock
        {
            return Err(Error::system("reading from the exec helper")(error));
        }
        let text = String::from_utf8_lossy(&bytes).into_owned();
        match text.strip_prefix("pid ").map(str::parse) {
            Some(Ok(pid)) => Ok(pid),
            _ if text.is_empty() => {
                Err(Error::Shim("the container exited before the process started".into()))
            }
            _ => Err(Error::Shim(text)),
        }
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.document.as_deref().map(files::remove_all) {
            tracing::warn!(error = error.chain(), "cannot remove the exec process file");
        }
    }
}

/// Discards the signal handlers and descriptors that a forked helper inherited, except for `kept`.
#[expect(unsafe_code, reason = "restores default signal actions")]
fn leave_shim(streams: Option<[OwnedFd; 3]>, kept: &[BorrowedFd<'_>]) -> Result<()> {
    for handled in [Signal::SIGCHLD, Signal::SIGHUP, Signal::SIGINT, Signal::SIGTERM] {
        // SAFETY: the default disposition installs no handler.
        unsafe { signal(handled, SigHandler::SigDfl) }.map_err(Error::system("resetting signal actions"))?;
    }
    let redirected = match streams {
        Some([stdin, stdout, stderr]) => {
            dup2_stdin(stdin).and_then(|()| dup2_stdout(stdout)).and_then(|()| dup2_stderr(stderr))
        }
        // The shim's stdin and stdout are `/dev/null`, but its stderr is a host file.
        None => dup2_stderr(std::io::stdout()),
    };
    redirected.map_err(Error::system("redirecting the standard streams"))?;
    close_all_but(kept)
}

/// The entry point of a helper that [`Helper::start`] started.
pub fn main(document: &str, reply_pipe: &str, container: &str) -> Result<()> {
    let (reply_pipe, container) = (take_descriptor(reply_pipe)?, take_descriptor(container)?);
    // The process that started the agent may have left descriptors open.
    close_all_but(&[reply_pipe.as_fd(), container.as_fd()])?;
    reply(reply_pipe, files::read_json(Path::new(document)).and_then(|entry| enter(entry, container, true)))
}

fn reply(mut reply_pipe: File, started: Result<u32>) -> Result<()> {
    let text = match started {
        Ok(pid) => format!("pid {pid}"),
        Err(error) => error.chain().to_string(),
    };
    reply_pipe.write_all(text.as_bytes()).map_err(Error::system("replying to the shim"))
}

#[expect(unsafe_code, reason = "the descriptor was passed to this process for this purpose")]
fn take_descriptor(number: &str) -> Result<File> {
    let number = number.parse().map_err(|_| Error::Invalid("invalid file descriptor".into()))?;
    // SAFETY: the shim passed this open descriptor to the helper, and nothing else in this process uses it.
    let descriptor = unsafe { OwnedFd::from_raw_fd(number) };
    rustix::io::fcntl_setfd(&descriptor, rustix::io::FdFlags::CLOEXEC)
        .map_err(Error::system("setting close-on-exec"))?;
    Ok(File::from(descriptor))
}

fn enter(entry: Entry, container: File, has_tracer: bool) -> Result<u32> {
    // Set the OOM score before the command starts, or the command's first children would inherit the
    // shim's OOM protection.
    adjust_oom_score(std::process::id().cast_signed(), entry.oom_score_adj);
    let mut process = Process(*entry.process);
    process.transition()?.map_or(Ok(()), |transition| transition.request())?;
    // Open host files now, because they are unreachable from the container's mount namespace.
    let terminal = entry.terminal.as_deref().map(connect).transpose()?;
    let users = entry.users.as_ref().map(|users| UserNamespaceHandle::open(users, false)).transpose()?;
    entry.cgroups.join_container(&entry.cgroup, container.as_fd(), std::process::id())?;
    enter_namespaces(container, &entry.host_namespaces)?;
    super::home::add(&mut process.0);
    let has_terminal = terminal.is_some();
    if let Some(terminal) = terminal.map(open_terminal).transpose()? {
        let redirected =
            dup2_stdin(&terminal).and_then(|()| dup2_stdout(&terminal)).and_then(|()| dup2_stderr(&terminal));
        redirected.map_err(Error::system("redirecting the standard streams"))?;
    }
    let filtering = entry.filter.map(|filter| process.assign_filter(filter, has_tracer));
    process.drop_privileges(filtering.as_ref(), users.as_ref())?;
    process.start(has_terminal, filtering)
}

/// The namespaces to join. The kernel joins them atomically and in the correct order.
const NAMESPACES: [(LinuxNamespaceType, ThreadNameSpaceType); 6] = [
    (LinuxNamespaceType::Cgroup, ThreadNameSpaceType::CONTROL_GROUP),
    (LinuxNamespaceType::Ipc, ThreadNameSpaceType::INTER_PROCESS_COMMUNICATION),
    (LinuxNamespaceType::Uts, ThreadNameSpaceType::HOST_NAME_AND_NIS_DOMAIN_NAME),
    (LinuxNamespaceType::Network, ThreadNameSpaceType::NETWORK),
    (LinuxNamespaceType::Pid, ThreadNameSpaceType::PROCESS_ID),
    (LinuxNamespaceType::Mount, ThreadNameSpaceType::MOUNT),
];

/// Returns the namespaces that a container shares with the host, given those in its OCI spec.
pub fn host_namespaces(listed: &[oci::LinuxNamespace]) -> Vec<LinuxNamespaceType> {
    let kinds = NAMESPACES.into_iter().map(|(kind, _)| kind);
    kinds.filter(|kind| listed.iter().all(|namespace| namespace.typ() != *kind)).collect()
}

fn enter_namespaces(container: File, skipped: &[LinuxNamespaceType]) -> Result<()> {
    // The kernel does not let a thread change mount namespaces while it shares its root directory.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_FS)
        .map_err(Error::system("unsharing file system attributes"))?;
    let joined = NAMESPACES.into_iter().filter(|(kind, _)| !skipped.contains(kind));
    let all = joined.fold(ThreadNameSpaceType::empty(), |all, (_, one)| all | one);
    rustix::thread::move_into_thread_name_spaces(container.as_fd(), all)
        .map_err(Error::system("entering the namespaces of the container"))
}

fn connect(path: &Path) -> Result<std::os::unix::net::UnixStream> {
    let connection = sockets::connect(path).map_err(Error::file("connecting to", path))?;
    connection.set_nonblocking(false).map_err(Error::file("connecting to", path))?;
    Ok(connection)
}

/// Opens a pseudoterminal inside the container, sends the master to the shim, and returns the slave.
fn open_terminal(shim: std::os::unix::net::UnixStream) -> Result<OwnedFd> {
    let pair = nix::pty::openpty(None, None).map_err(Error::system("opening a terminal"))?;
    // Verify the device numbers, because the container may have replaced `/dev/ptmx` with any other file.
    if device(&pair.master)? != PTMX || device(&pair.slave)?.0 != PTS_MAJOR {
        return Err(Error::State("/dev/ptmx in the container is not a terminal multiplexer".into()));
    }
    crate::sys::sockets::send_descriptor(&shim, "/dev/ptmx", &pair.master)
        .map_err(Error::system("sending the terminal"))?;
    Ok(pair.slave)
}

/// Device number of the terminal multiplexer.
const PTMX: (u32, u32) = (5, 2);
/// Major device number of pseudoterminal slaves.
const PTS_MAJOR: u32 = 136;

fn device(of: &OwnedFd) -> Result<(u32, u32)> {
    let status = rustix::fs::fstat(of).map_err(Error::system("inspecting a terminal"))?;
    Ok((rustix::fs::major(status.st_rdev), rustix::fs::minor(status.st_rdev)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_pipe_that_stays_open_does_not_block_the_shim() {
        for (reply, expected) in [("pid 7", Some(7)), ("", None)] {
            let (read, write) = pipe().unwrap();
            rustix::io::write(&write, reply.as_bytes()).unwrap();
            let helper = Helper { pid: 0, message: File::from(read), document: None };
            assert_eq!(helper.outcome().ok(), expected);
        }
    }
}
