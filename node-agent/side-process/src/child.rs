//! The side process itself: drops root privileges, takes over from its predecessor, and follows agents.

use std::{
    fs::{self, Permissions},
    io::{self, Write as _},
    os::{
        fd::{AsFd, OwnedFd},
        unix::{
            fs::PermissionsExt,
            net::{UnixListener, UnixStream},
        },
    },
};

use nix::unistd::{self, Gid, Uid};
use rustix::{
    fs::{Mode, OFlags},
    process::{Resource, Rlimit, getrlimit, setrlimit},
    thread::{self, CapabilitySet, CapabilitySets},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::sleep,
};
use tracing::info;

use crate::{Kind, Sockets, limits, sockets};

/// A side process after it has dropped root privileges.
pub struct Child {
    kind: &'static Kind,
    control: UnixStream,
    listener: UnixListener,
    /// The file of `listener`, which the unprivileged process could not look up by its path.
    socket_file: OwnedFd,
}

impl Child {
    /// Initializes the process. `open` receives the predecessor's sockets, and runs as root.
    ///
    /// The process starts as root, because the binary and its libraries may be readable only by root. Call
    /// this before starting any thread, because capabilities are per thread and are inherited.
    pub fn enter<T>(
        kind: &'static Kind,
        open: impl FnOnce(Sockets) -> io::Result<T>,
    ) -> io::Result<(Self, T)> {
        // Leave the agent's terminal and process group, so that signals for the agent do not reach this
        // process.
        unistd::setsid()?;
        thread::set_name(kind.name)?;
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
        let mut control = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        let opened = open(sockets::receive(&control)?)?;
        let socket = kind.temporary_socket();
        let listener = UnixListener::bind(&socket)?;
        fs::set_permissions(&socket, Permissions::from_mode(0o600))?;
        let socket_file = rustix::fs::open(socket, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        std::env::set_current_dir("/")?;
        drop_privileges(kind)?;
        control.write_all(&[0])?;
        control.set_nonblocking(true)?;
        listener.set_nonblocking(true)?;
        Ok((Self { kind, control, listener, socket_file }, opened))
    }

    /// Calls `follow` for one agent after another, and replaces the predecessor once `ready` completes.
    /// Returns when no agent can find this process, which must then exit.
    pub async fn run(
        self,
        ready: impl Future<Output = ()>,
        mut follow: impl AsyncFnMut(tokio::net::UnixStream) -> io::Result<()>,
    ) -> io::Result<()> {
        let listener = tokio::net::UnixListener::from_std(self.listener)?;
        let (mut from_agent, mut to_agent) = tokio::net::UnixStream::from_std(self.control)?.into_split();
        let announcing = async {
            ready.await;
            // This fails if the agent has already committed the process, or has exited.
            _ = to_agent.write_u8(0).await;
        };
        let following = async {
            loop {
                let why = async { follow(listener.accept().await?.0).await }.await.err();
                let why = why.map(tracing::field::display);
                info!(why, "the agent disconnected; {} keeps its configuration", self.kind.description);
                sleep(retry::FAILOVER.first()).await;
            }
        };
        let reachable = async {
            let is_committed = from_agent.read_u8().await.is_ok();
            while is_committed && rustix::fs::fstat(&self.socket_file).is_ok_and(|file| file.st_nlink > 0) {
                sleep(limits::SOCKET_CHECK).await;
            }
        };
        tokio::select! {
            () = reachable => Ok(()),
            ((), never) = async { tokio::join!(announcing, following) } => never,
        }
    }
}

/// Permanently switches to the kind's user.
fn drop_privileges(kind: &Kind) -> io::Result<()> {
    let (user, group) = (Uid::from_raw(kind.user), Gid::from_raw(kind.user));
    let kept = if kind.binds_ports { CapabilitySet::NET_BIND_SERVICE } else { CapabilitySet::empty() };
    thread::set_no_new_privs(true)?;
    thread::set_keep_capabilities(true)?;
    unistd::setgroups(&[])?;
    unistd::setresgid(group, group, group)?;
    unistd::setresuid(user, user, user)?;
    let sets = CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() };
    Ok(thread::set_capabilities(None, sets)?)
}
