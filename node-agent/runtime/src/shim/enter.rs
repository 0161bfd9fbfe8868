//! Exec into a container.
//!
//! How a further process comes into a container: an exec, a probe, a hook.
//!
//! Whoever is in the container can look at every process there: at its root, its open files, its environment, and with `CAP_SYS_PTRACE` at its
//! memory. So nothing of the host may be left in a process when it becomes visible. A process cannot enter a process namespace; only its
//! children are in it. That is used here:
//!
//! ```text
//! shim ──starts──▶ helper: empty environment, no files but the streams  ──▶ joins the cgroup and all namespaces
//!                  (never visible inside)                                   gives up groups, ids, capabilities
//!                                    └──starts──▶ the program: visible from its first moment, and already no more than the container
//! ```
//!
//! The helper tells the shim the number of the program's process, or why there is none, and ends; the program is then the shim's child.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use rustix::thread::ThreadNameSpaceType;
use serde::{Deserialize, Serialize};

use super::container::adjust_oom_score;
use super::io::pipe;
use super::process::{Process, own};
use super::users::Entrance;
use crate::error::{Error, Result};
use crate::seccomp::Filter;
use crate::sys::cgroup::Layout;
use crate::sys::namespaces::Users;
use crate::sys::{self, files, sockets};

/// What the helper is told, in a file that only root can read.
#[derive(Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The container's cgroup.
    pub cgroup: String,
    /// Where to send the terminal, if there is one.
    pub terminal: Option<PathBuf>,
    /// What to run, as whom: the process of an OCI specification.
    pub process: serde_json::Value,
    /// Which system calls it may make; all if there is none.
    pub filter: Option<Filter>,
    /// The users of the pod, if they are not the host's.
    #[serde(default)]
    pub users: Option<Users>,
    /// The container's OOM score adjustment. Older shims do not send it.
    pub oom_score_adj: Option<i32>,
}

/// Longest message of the helper: a number, or a reason.
const MESSAGE_BYTES_MAX: u64 = 16 << 10;

/// A helper that was started.
pub struct Helper {
    pid: i32,
    message: File,
    document: PathBuf,
}

impl Helper {
    /// Starts one. `command` becomes a shim; `container` is the first process of the container, and `document` a fresh path, readable by root only.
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
        // A number could be that of another process by the time it is looked at.
        let container = container.try_clone_to_owned().map_err(Error::system("passing a process on"))?;
        // The helper alone inherits them: this process has one thread, and starts nothing else meanwhile.
        for descriptor in [&write, &container] {
            rustix::io::fcntl_setfd(descriptor, rustix::io::FdFlags::empty())
                .map_err(Error::system("passing a descriptor on"))?;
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
            // Its end is collected with that of all children.
            pid: started.as_ref().map_or(0, |child| child.id().cast_signed()),
            message: File::from(read),
            document,
        };
        started.map(|_| helper)
    }

    /// The helper's own process, whose end to wait for.
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// The process of the program, once the helper has ended. The program could reach the pipe for a moment, so look whose process that is.
    pub fn outcome(mut self) -> Result<i32> {
        let mut text = String::new();
        let read = (&mut self.message).take(MESSAGE_BYTES_MAX).read_to_string(&mut text);
        read.map_err(Error::system("listening to a helper"))?;
        match text.strip_prefix("pid ").map(str::parse) {
            Some(Ok(pid)) => Ok(pid),
            _ if text.is_empty() => Err(Error::Shim("the container ended before its process began".into())),
            _ => Err(Error::Shim(text)),
        }
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        if let Err(error) = files::remove_all(&self.document) {
            tracing::warn!(error = error.chain(), "a process document stays behind");
        }
    }
}

/// The helper: everything between its start and its end.
pub fn main(document: &str, answer: &str, container: &str) -> Result<()> {
    let (mut answer, container) = (take_descriptor(answer)?, take_descriptor(container)?);
    let text = match enter(Path::new(document), container) {
        Ok(pid) => format!("pid {pid}"),
        Err(error) => error.chain().to_string(),
    };
    answer.write_all(text.as_bytes()).map_err(Error::system("answering the shim"))
}

#[expect(unsafe_code, reason = "the descriptor was passed to this process for this purpose")]
fn take_descriptor(number: &str) -> Result<File> {
    let number = number.parse().map_err(|_| Error::Invalid("that is no descriptor".into()))?;
    // SAFETY: the shim left exactly this descriptor open for us, and nobody else here uses it.
    let descriptor = unsafe { OwnedFd::from_raw_fd(number) };
    rustix::io::fcntl_setfd(&descriptor, rustix::io::FdFlags::CLOEXEC)
        .map_err(Error::system("keeping a descriptor"))?;
    Ok(File::from(descriptor))
}

fn enter(document: &Path, container: File) -> Result<u32> {
    let entry: Entry = files::read_json(document)?;
    if let Some(score) = entry.oom_score_adj {
        // Before the program starts, or its first children would inherit the shim's protection from the OOM killer.
        adjust_oom_score(std::process::id().cast_signed(), score);
    }
    let process: Process = serde_json::from_value(entry.process).map_err(Error::parse("process document"))?;
    process.transition()?.map_or(Ok(()), |transition| transition.request())?;
    // The host's files are out of reach once the mounts are the container's.
    let terminal = entry.terminal.as_deref().map(connect).transpose()?;
    let users = entry.users.as_ref().map(|users| Entrance::open(users, false)).transpose()?;
    Layout::detect()?.join(&entry.cgroup, std::process::id())?;
    enter_namespaces(container)?;
    let terminal = terminal.map(open_terminal).transpose()?;
    if let Some(terminal) = &terminal {
        // As the standard streams are: the program must be able to open it by its name.
        own(terminal.as_fd(), process.user_on_host(users.as_ref()));
    }
    process.take_on(entry.filter.as_ref(), users.as_ref())?;
    let mut command = process.command()?;
    let has_terminal = terminal.is_some();
    if let Some(terminal) = terminal {
        let copy = || terminal.try_clone().map_err(Error::system("copying a terminal"));
        command.stdin(copy()?).stdout(copy()?).stderr(terminal);
    }
    process.start(command, has_terminal)
}

/// All namespaces that a container may have of its own. The kernel takes them in the right order, and all of them or none.
const NAMESPACES: [ThreadNameSpaceType; 6] = [
    ThreadNameSpaceType::CONTROL_GROUP,
    ThreadNameSpaceType::INTER_PROCESS_COMMUNICATION,
    ThreadNameSpaceType::HOST_NAME_AND_NIS_DOMAIN_NAME,
    ThreadNameSpaceType::NETWORK,
    ThreadNameSpaceType::PROCESS_ID,
    ThreadNameSpaceType::MOUNT,
];

fn enter_namespaces(container: File) -> Result<()> {
    // The kernel refuses other mounts to a thread that shares its root directory.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_FS)
        .map_err(Error::system("leaving the host's root"))?;
    let all = NAMESPACES.into_iter().fold(ThreadNameSpaceType::empty(), |all, one| all | one);
    rustix::thread::move_into_thread_name_spaces(container.as_fd(), all)
        .map_err(Error::system("entering the namespaces of the container"))
}

fn connect(path: &Path) -> Result<std::os::unix::net::UnixStream> {
    let connection = sockets::connect(path).map_err(Error::file("connecting to", path))?;
    connection.set_nonblocking(false).map_err(Error::file("connecting to", path))?;
    Ok(connection)
}

/// Makes a terminal of the container's own, sends its outer side to the shim, and returns the inner one.
fn open_terminal(shim: std::os::unix::net::UnixStream) -> Result<OwnedFd> {
    use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
    let pair = nix::pty::openpty(None, None).map_err(Error::system("making a terminal"))?;
    // The container may have put anything at `/dev/ptmx`.
    if device(&pair.master)? != PTMX || device(&pair.slave)?.0 != PTS_MAJOR {
        return Err(Error::State("/dev/ptmx of the container makes no terminals".into()));
    }
    let descriptors = [pair.master.as_fd()];
    let mut space = [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(&descriptors));
    let name = [rustix::io::IoSlice::new(b"/dev/ptmx")];
    rustix::net::sendmsg(&shim, &name, &mut ancillary, SendFlags::empty())
        .map_err(Error::system("sending the terminal"))?;
    Ok(pair.slave)
}

/// Device number of the terminal multiplexer.
const PTMX: (u32, u32) = (5, 2);
/// Major device number of the terminals that it makes.
const PTS_MAJOR: u32 = 136;

fn device(of: &OwnedFd) -> Result<(u32, u32)> {
    let status = rustix::fs::fstat(of).map_err(Error::system("looking at a terminal"))?;
    Ok((rustix::fs::major(status.st_rdev), rustix::fs::minor(status.st_rdev)))
}
