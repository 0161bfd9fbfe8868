//! The Linux namespaces of one instance of the program, which outlast its restarts as those of a pod do.
//!
//! A process with several threads can neither create nor enter a user namespace, so this binary runs itself:
//!
//! ```text
//!   kontiki chaos-sandbox ROOT HOST VIEW  creates the namespaces, and returns a TCP socket in them for each
//!                                         byte on its standard input, until that closes
//!   kontiki chaos-enter PID PROGRAM...    enters the namespaces of PID, and becomes the program
//! ```
//!
//! A socket stays in its network namespace, so this process can listen and connect there.

#[cfg(target_os = "linux")]
pub(super) mod child;

use std::{
    fs,
    io::{self, IoSliceMut},
    mem::MaybeUninit,
    os::fd::OwnedFd,
    path::{Component, Path, PathBuf},
    process::Stdio,
};

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use tokio::{
    io::Interest,
    net::{TcpSocket, UnixStream},
    process::{Child, Command},
};

use super::pod::Files;

const CREATE: &str = "chaos-sandbox";
const ENTER: &str = "chaos-enter";
/// The variable and value that keep jemalloc from starting threads.
const ONE_THREAD: (&str, &str) = ("MALLOC_CONF", "background_thread:false");

pub(super) struct Sandbox {
    owner: Child,
    channel: UnixStream,
}

/// Which of the host's files the program sees. A volume hides them, because a program may empty its volumes.
#[derive(serde::Serialize, serde::Deserialize)]
struct View {
    volumes: Vec<PathBuf>,
    /// The files and directories without which the program cannot run.
    needed: Vec<PathBuf>,
}

impl Sandbox {
    /// Fails with the reason if this machine does not allow sandboxes.
    pub(super) async fn probe(root: &Path) -> io::Result<()> {
        if cfg!(not(target_os = "linux")) {
            return Err(io::Error::other("namespaces require Linux"));
        }
        let sandbox = Self::start(root, "probe", &Files::new(), &[]).await?;
        let output = sandbox.command(&["sh", "-c", ":"].map(String::from)).output().await?;
        if output.status.success() { Ok(()) } else { Err(failure(&output)) }
    }

    /// Creates a sandbox whose file system is the host's, with `files` added. They are stored in `root`, whose
    /// parent stays visible, as do the working directory and the paths in `needed`.
    pub(super) async fn start(
        root: &Path,
        hostname: &str,
        files: &Files,
        needed: &[PathBuf],
    ) -> io::Result<Self> {
        fs::create_dir(root)?;
        for (path, content) in files {
            let path = root.join(resolve(path));
            match content {
                Some(bytes) => {
                    fs::create_dir_all(path.parent().unwrap_or(root))?;
                    fs::write(path, bytes)?;
                }
                None => fs::create_dir_all(path)?,
            }
        }
        let volumes = files.iter().filter(|(_, content)| content.is_none());
        let needed = needed.iter().map(PathBuf::as_path).chain([Path::new(".")]).chain(root.parent());
        let view = View {
            volumes: volumes.map(|(path, _)| Path::new("/").join(resolve(path))).collect(),
            needed: needed.filter_map(|path| path.canonicalize().ok()).collect(),
        };
        let (channel, theirs) = std::os::unix::net::UnixStream::pair()?;
        channel.set_nonblocking(true)?;
        let owner = own_binary(CREATE)
            .arg(root)
            .arg(hostname)
            .arg(serde_json::to_string(&view)?)
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true)
            .spawn()?;
        let sandbox = Self { owner, channel: UnixStream::from_std(channel)? };
        if sandbox.socket().await.is_ok() {
            return Ok(sandbox);
        }
        drop(sandbox.channel);
        Err(failure(&sandbox.owner.wait_with_output().await?))
    }

    /// Returns a command whose process becomes the program, so that signals and exit statuses are its own.
    pub(super) fn command(&self, arguments: &[String]) -> Command {
        let mut command = own_binary(ENTER);
        command.arg(self.owner.id().expect("it has not been reaped").to_string()).args(arguments);
        command
    }

    /// Returns a new socket in the sandbox. Sockets are interchangeable, so calls may overlap or be canceled.
    pub(super) async fn socket(&self) -> io::Result<TcpSocket> {
        self.channel.async_io(Interest::WRITABLE, || Ok(rustix::io::write(&self.channel, &[0])?)).await?;
        self.channel.async_io(Interest::READABLE, || self.receive()).await
    }

    fn receive(&self) -> io::Result<TcpSocket> {
        #[cfg(target_os = "linux")]
        let flags = RecvFlags::CMSG_CLOEXEC;
        #[cfg(not(target_os = "linux"))]
        let flags = RecvFlags::empty();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        recvmsg(&self.channel, &mut [IoSliceMut::new(&mut [0])], &mut control, flags)?;
        let socket = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
            _ => None,
        });
        let socket = socket.ok_or_else(|| io::Error::other("the sandbox returned no socket"))?;
        Ok(TcpSocket::from_std_stream(socket.into()))
    }
}

fn own_binary(role: &str) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg(role).env(ONE_THREAD.0, ONE_THREAD.1);
    command
}

fn failure(output: &std::process::Output) -> io::Error {
    let message = String::from_utf8_lossy(output.stderr.trim_ascii());
    io::Error::other(if message.is_empty() { output.status.to_string() } else { message.into_owned() })
}

/// Follows the host's symbolic links, such as /var/run, and returns a relative path without `..`.
fn resolve(path: &Path) -> PathBuf {
    let path = Path::new("/").join(path);
    let on_host = |prefix: &Path| Some(prefix.canonicalize().ok()?.join(path.strip_prefix(prefix).ok()?));
    let resolved = path.ancestors().find_map(on_host).unwrap_or_default();
    resolved.components().filter(|component| matches!(component, Component::Normal(_))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_follows_links_and_cannot_leave_the_root() {
        let directory = tempfile::tempdir().unwrap();
        let base = directory.path().canonicalize().unwrap();
        fs::create_dir(base.join("run")).unwrap();
        std::os::unix::fs::symlink("run", base.join("link")).unwrap();
        assert_eq!(Path::new("/").join(resolve(&base.join("link/a/b"))), base.join("run/a/b"));
        assert_eq!(resolve(Path::new("/missing/../../a")), Path::new("missing/a"));
    }
}
