//! The proxy process: drops root privileges, then routes traffic according to the snapshots of API objects
//! that the node agent sends.

use std::{
    ffi::OsString,
    fs::{self, Permissions},
    io,
    net::TcpListener,
    os::{
        fd::AsFd,
        unix::{fs::PermissionsExt, net::UnixListener},
    },
};

use async_recursion::async_recursion as boxed;
use nix::unistd::{self, Gid, Uid};
use rustix::{
    process::{Resource, Rlimit, getrlimit, setrlimit},
    thread::{self, CapabilitySet, CapabilitySets},
};
use tokio_util::sync::CancellationToken;

use super::{SOCKET, USER, handover};
use crate::{
    limits,
    worker::{Settings, Worker},
};

/// The proxy process after it has dropped root privileges.
pub struct Child {
    settings: Settings,
    listener: UnixListener,
    inherited: Vec<TcpListener>,
}

impl Child {
    /// Initializes the process from the arguments after [`ARGUMENT`](super::ARGUMENT). Must be called before
    /// any thread is spawned, because capabilities are per thread and are inherited at spawn.
    pub fn enter(mut arguments: impl Iterator<Item = OsString>) -> io::Result<Self> {
        let settings = api::json::from_slice(arguments.next().unwrap_or_default().as_encoded_bytes())?;
        // Leave the agent's terminal and process group, so that signals sent to them do not terminate the
        // proxy.
        unistd::setsid()?;
        thread::set_name(c"kontiki-ingress")?;
        let listener = UnixListener::bind(SOCKET)?;
        fs::set_permissions(SOCKET, Permissions::from_mode(0o600))?;
        listener.set_nonblocking(true)?;
        std::env::set_current_dir("/")?;
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
        drop_privileges()?;
        Ok(Self { settings, listener, inherited: handover::receive(io::stdin().as_fd()) })
    }

    /// Serves until shutdown, then drains in-flight requests for up to [`limits::DRAIN_TIMEOUT`].
    #[boxed]
    pub async fn run(self, shutdown: CancellationToken) -> io::Result<()> {
        let listener = tokio::net::UnixListener::from_std(self.listener)?;
        let mut worker = Worker::new(&self.settings)?;
        worker.inherit(self.inherited);
        shutdown.run_until_cancelled(follow_agents(&listener, &mut worker)).await;
        worker.drain().await;
        Ok(())
    }
}

async fn follow_agents(listener: &tokio::net::UnixListener, worker: &mut Worker) {
    loop {
        let followed = match listener.accept().await {
            Ok((agent, _)) => worker.follow(agent).await,
            Err(why) => Err(why),
        };
        if let Err(why) = followed {
            tracing::info!(%why, "the agent disconnected; the ingress proxy keeps its last configuration");
        }
        tokio::time::sleep(limits::ACCEPT_RETRY).await;
    }
}

/// Permanently switches to [`USER`], keeping only the capability to bind ports below 1024.
fn drop_privileges() -> io::Result<()> {
    let (user, group, kept) = (Uid::from_raw(USER), Gid::from_raw(USER), CapabilitySet::NET_BIND_SERVICE);
    thread::set_no_new_privs(true)?;
    thread::set_keep_capabilities(true)?;
    unistd::setgroups(&[])?;
    unistd::setresgid(group, group, group)?;
    unistd::setresuid(user, user, user)?;
    let sets = CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() };
    Ok(thread::set_capabilities(None, sets)?)
}
