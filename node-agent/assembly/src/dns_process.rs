//! Runs cluster DNS in a separate process, so that pods can resolve names while the agent restarts or cannot
//! reach the API.
//!
//! ```text
//!   agent --starts, and feeds through standard input--> new process <--hands over the sockets-- previous agent's process
//! ```
//!
//! Each agent starts a new process by running this binary with [`ARGUMENT`]. The process receives copies of
//! the sockets from its predecessor, which keeps serving until the new one has synced and tells it to exit.
//! The sockets are never closed, so no query is lost and upgrades need no special handling. Processes
//! discover each other through Unix sockets in a directory of the agent. The handover protocol must stay
//! stable across versions: on connection, the predecessor sends one byte with pairs of UDP and TCP sockets;
//! any byte in reply makes it exit.

use std::{
    ffi::OsString,
    fs::{self, DirBuilder, File},
    io::{self, IoSlice, IoSliceMut, Write as _},
    mem::MaybeUninit,
    net::SocketAddr,
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::{
            fs::{DirBuilderExt, MetadataExt, PermissionsExt},
            net::{UnixListener, UnixStream},
        },
    },
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use client::error::chain;
use dns::{Feed, Server, Sockets};
use rustix::{
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
        SendFlags,
    },
    process::{self, Gid, Pid, Resource, Rlimit, Signal, Uid},
    thread,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    process::Command,
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::subprocess;

/// The first argument, which selects the DNS subprocess.
pub(crate) const ARGUMENT: &str = "cluster-dns";
/// UID and GID of the DNS process: one above those of the ingress proxy.
const USER: u32 = ingress::process::USER + 1;
/// Directory of the handover sockets, relative to the agent's data directory.
const DIRECTORY: &str = "dns";
/// Environment variables passed to the process. The rest are cleared, because they may contain a token.
const ENVIRONMENT: [&str; 4] = ["RUST_LOG", "NO_COLOR", "LD_LIBRARY_PATH", "MALLOC_ARENA_MAX"];
/// Maximum number of sockets that a DNS process passes to its successor: one UDP and one TCP socket for each
/// of the node's few listen addresses.
const SOCKETS_MAX: usize = 32;
/// Timeout for the previous DNS process to hand over its sockets, after which it is killed.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a new process to start listening, and for a killed one to exit.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a new DNS process leaves queries queued while it waits for its initial sync, if no previous
/// process is still serving them. This is shorter than the five-second timeout of DNS clients.
const FIRST_FEED_WAIT: Duration = Duration::from_secs(2);
/// Initial delay before restarting a failed process.
const RESTART_DELAY: Duration = Duration::from_millis(200);
/// Maximum restart backoff.
const RESTART_DELAY_MAX: Duration = Duration::from_secs(10);
/// How often the DNS process checks whether its socket directory was deleted. If so, the process exits,
/// because an agent could no longer find and stop it.
const DIRECTORY_CHECK: Duration = Duration::from_secs(5);
/// Free space below which creating the directory or socket of a new process may fail.
const FREE_BYTES_MIN: u64 = 1 << 20;

/// Starts, updates and restarts the DNS process from the agent.
pub(crate) struct Supervisor {
    options: dns::Options,
    directory: PathBuf,
}

impl Supervisor {
    /// Starts cluster DNS and returns a future that keeps it updated until shutdown. The process outlives the
    /// future.
    pub(crate) async fn start(
        options: dns::Options,
        data_dir: &Path,
        feed: Feed,
        shutdown: CancellationToken,
    ) -> io::Result<futures::future::BoxFuture<'static, io::Result<()>>> {
        let server = Server::new(options.clone()).map_err(io::Error::other)?;
        if !subprocess::has_subprocesses() {
            let sockets = open_sockets(&options.listen, Vec::new())?;
            return Ok(Box::pin(serve_here(server, sockets, feed, shutdown)));
        }
        let supervisor = Self { options, directory: data_dir.join(DIRECTORY) };
        let mut first = supervisor.spawn().await;
        if first.is_err() {
            // Retry, because a stuck previous process may have been killed and released the address in the
            // meantime.
            sleep(RESTART_DELAY).await;
            first = supervisor.spawn().await;
        }
        let first = match first {
            // Tolerate a full disk, because only a running agent can free space. Other errors, such as a port
            // conflict, are fatal.
            Err(why) if !is_full(data_dir) => return Err(why),
            first => first,
        };
        Ok(Box::pin(async move {
            shutdown.run_until_cancelled(supervisor.run(first, feed)).await;
            Ok(())
        }))
    }

    async fn run(&self, first: io::Result<tokio::net::UnixStream>, feed: Feed) {
        let (mut started, mut delay) = (first, RESTART_DELAY);
        loop {
            delay = if started.is_ok() { RESTART_DELAY } else { RESTART_DELAY_MAX.min(delay * 2) };
            let ended = match started {
                Ok(server) => feed.run(server).await,
                Err(why) => Err(why),
            };
            if let Err(why) = ended {
                warn!(%why, "cluster DNS exited or is unresponsive; restarting it");
            }
            sleep(delay).await;
            started = self.spawn().await;
        }
    }

    /// Spawns the DNS process and waits until it has its sockets.
    async fn spawn(&self) -> io::Result<tokio::net::UnixStream> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        let (ours, theirs) = UnixStream::pair()?;
        let dns::Options { listen, domain, resolv_conf } = &self.options;
        // The child inherits the agent's stderr. `/proc/self/exe` is the running binary even if an upgrade
        // has replaced its file.
        let mut child = Command::new("/proc/self/exe")
            .arg0(std::env::args_os().next().unwrap_or_default())
            .args([ARGUMENT, &serde_json::to_string(&(listen, domain, resolv_conf))?])
            .current_dir(&self.directory)
            .env_clear()
            .envs(ENVIRONMENT.iter().filter_map(|name| Some((name, std::env::var_os(name)?))))
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::null())
            .spawn()?;
        let mut ours = register(ours)?;
        match timeout(PROCESS_TIMEOUT, ours.read_u8()).await {
            // Dropping `child` leaves the process running; tokio reaps it when it exits.
            Ok(Ok(_)) => Ok(ours),
            Ok(Err(_)) => Err(io::Error::other(format!(
                "its process exited with {}; see the log for the cause",
                child.wait().await?
            ))),
            Err(late) => child.start_kill().and(Err(late.into())),
        }
    }
}

/// Whether the file system containing `directory` is out of space or inodes. Some file systems do not report
/// inode counts.
fn is_full(directory: &Path) -> bool {
    rustix::fs::statvfs(directory).is_ok_and(|disk| {
        disk.f_bavail.saturating_mul(disk.f_frsize) < FREE_BYTES_MIN
            || (disk.f_files > 0 && disk.f_favail == 0)
    })
}

/// Serves DNS in-process, for binaries that cannot be re-executed as the DNS subprocess.
async fn serve_here(
    server: Server,
    sockets: Vec<Sockets>,
    feed: Feed,
    shutdown: CancellationToken,
) -> io::Result<()> {
    let (ours, theirs) = tokio::net::UnixStream::pair()?;
    let serving = async {
        _ = timeout(FIRST_FEED_WAIT, server.wait_complete()).await;
        server.serve(&sockets, shutdown.clone()).await
    };
    let fed = async { tokio::try_join!(feed.run(ours), server.follow(theirs), serving).map(drop) };
    shutdown.run_until_cancelled(fed).await.unwrap_or(Ok(()))
}

/// Kills the DNS processes of a stopped agent. Succeeds if there are none.
pub(crate) async fn remove(data_dir: &Path) -> io::Result<()> {
    let directory = match File::open(data_dir.join(DIRECTORY)) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    for running in DnsProcess::find_all(&directory)? {
        running.kill();
        // The connection closes when the process exits.
        _ = timeout(PROCESS_TIMEOUT, register(running.stream)?.read_to_end(&mut Vec::new())).await?;
    }
    fs::remove_dir_all(data_dir.join(DIRECTORY))
}

/// The state of the unprivileged DNS process.
pub(crate) struct Child {
    options: dns::Options,
    sockets: Vec<Sockets>,
    agent: UnixStream,
    predecessors: Vec<UnixStream>,
    successors: UnixListener,
    directory: File,
}

impl Child {
    /// Acquires the sockets and drops privileges, given the arguments after [`ARGUMENT`]. Call this before
    /// starting any thread, because credentials are per thread and inherited.
    pub(crate) fn enter(mut arguments: impl Iterator<Item = OsString>) -> io::Result<Self> {
        let (listen, domain, resolv_conf) =
            api::json::from_slice(arguments.next().unwrap_or_default().as_encoded_bytes())?;
        let options = dns::Options { listen, domain, resolv_conf };
        // Leave the agent's terminal and process group, so that signals for the agent do not reach this
        // process.
        process::setsid()?;
        thread::set_name(c"kontiki-dns")?;
        let (directory, mut inherited, mut predecessors) = (File::open(".")?, Vec::new(), Vec::new());
        for running in DnsProcess::find_all(&directory)? {
            match running.sockets() {
                Ok(sockets) => {
                    inherited.extend(sockets);
                    predecessors.push(running.stream);
                }
                // Kill a previous DNS process that does not hand over its sockets in time. If it has not
                // released the address yet, this start fails and the next one succeeds.
                Err(why) if why.kind() == io::ErrorKind::WouldBlock => running.kill(),
                Err(_) => {}
            }
        }
        let sockets = open_sockets(&options.listen, inherited)?;
        let socket = format!("{}.sock", std::process::id());
        let successors = UnixListener::bind(&socket)?;
        fs::set_permissions(socket, fs::Permissions::from_mode(0o600))?;
        std::env::set_current_dir("/")?;
        let maximum = process::getrlimit(Resource::Nofile).maximum;
        process::setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
        let (user, group) = (Uid::from_raw(USER), Gid::from_raw(USER));
        thread::set_no_new_privs(true)?;
        thread::set_thread_groups(&[])?;
        thread::set_thread_res_gid(group, group, group)?;
        thread::set_thread_res_uid(user, user, user)?;
        let mut agent = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        agent.write_all(&[0])?;
        Ok(Self { options, sockets, agent, predecessors, successors, directory })
    }

    /// Serves queries until shutdown or until a successor takes over.
    pub(crate) async fn run(self, shutdown: CancellationToken) -> io::Result<()> {
        let server = Server::new(self.options).map_err(io::Error::other)?;
        let mut predecessors = self.predecessors.into_iter().map(register).collect::<io::Result<Vec<_>>>()?;
        let (agent, has_predecessor) = (register(self.agent)?, !predecessors.is_empty());
        self.successors.set_nonblocking(true)?;
        let successors = tokio::net::UnixListener::from_std(self.successors)?;
        let following = async {
            let why = server.follow(agent).await.err().map(|why| chain(&why));
            if has_predecessor && !server.is_complete() {
                return;
            }
            info!(why, "the agent disconnected; cluster DNS continues with its cached records");
            while self.directory.metadata().is_ok_and(|directory| directory.nlink() > 0) {
                sleep(DIRECTORY_CHECK).await;
            }
        };
        let serving = async {
            shutdown.run_until_cancelled(take_over(&server, &mut predecessors)).await;
            if shutdown.is_cancelled() { Ok(()) } else { server.serve(&self.sockets, shutdown.clone()).await }
        };
        tokio::select! {
            served = serving => served,
            () = following => Ok(()),
            () = hand_over(&successors, &self.sockets, &shutdown) => Ok(()),
        }
    }
}

/// Waits until this DNS process has synced or no older one is still running, then tells the older ones to
/// exit.
async fn take_over(server: &Server, predecessors: &mut [tokio::net::UnixStream]) {
    let alone = async {
        for predecessor in predecessors.iter_mut() {
            _ = predecessor.read_u8().await;
        }
        sleep(FIRST_FEED_WAIT).await;
    };
    tokio::select! {
        () = server.wait_complete() => {}
        () = alone => {}
    }
    for predecessor in predecessors {
        // Ignore errors, because the previous DNS process may have exited already.
        _ = predecessor.write_u8(0).await;
    }
}

/// Sends the listening sockets to each new DNS process that connects as root, and triggers shutdown when one
/// of them asks this process to exit. Never returns.
async fn hand_over(successors: &tokio::net::UnixListener, sockets: &[Sockets], shutdown: &CancellationToken) {
    let mut waiting = JoinSet::new();
    loop {
        let Ok((mut successor, _)) = successors.accept().await else {
            sleep(RESTART_DELAY).await;
            continue;
        };
        while waiting.try_join_next().is_some() {}
        if send_sockets(&successor, sockets).is_ok() {
            let shutdown = shutdown.clone();
            waiting.spawn(async move {
                if successor.read_u8().await.is_ok() {
                    shutdown.cancel();
                }
            });
        }
    }
}

fn send_sockets(to: &impl AsFd, sockets: &[Sockets]) -> io::Result<()> {
    let descriptors: Vec<_> = sockets.iter().flat_map(|one| [one.udp.as_fd(), one.tcp.as_fd()]).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(&descriptors));
    rustix::net::sendmsg(to, &[IoSlice::new(&[0])], &mut ancillary, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// A connection to another cluster DNS process.
struct DnsProcess {
    stream: UnixStream,
    pid: Pid,
}

impl DnsProcess {
    /// Connects to all DNS processes in `directory`, and removes stale sockets.
    fn find_all(directory: &File) -> io::Result<Vec<Self>> {
        let mut all = Vec::new();
        // Go through `/proc/self/fd`, because socket paths are limited to 107 bytes.
        for entry in fs::read_dir(format!("/proc/self/fd/{}", directory.as_raw_fd()))? {
            let path = entry?.path();
            match UnixStream::connect(&path) {
                Ok(stream) => {
                    all.push(Self { pid: rustix::net::sockopt::socket_peercred(&stream)?.pid, stream })
                }
                Err(why) if why.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path)?,
                Err(why) => return Err(why),
            }
        }
        Ok(all)
    }

    /// Receives the DNS process's sockets. Returns an empty list if the process is in another network
    /// namespace, for example after the node's namespace was recreated. Performs blocking I/O.
    fn sockets(&self) -> io::Result<Vec<Sockets>> {
        self.stream.set_read_timeout(Some(HANDOVER_TIMEOUT))?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        rustix::net::recvmsg(
            &self.stream,
            &mut [IoSliceMut::new(&mut [0])],
            &mut ancillary,
            RecvFlags::CMSG_CLOEXEC,
        )?;
        let mut sockets = Vec::new();
        for message in ancillary.drain() {
            let RecvAncillaryMessage::ScmRights(mut descriptors) = message else { continue };
            while let (Some(udp), Some(tcp)) = (descriptors.next(), descriptors.next()) {
                sockets.push(Sockets { udp: udp.into(), tcp: tcp.into() });
            }
        }
        let theirs = fs::read_link(format!("/proc/{}/ns/net", self.pid.as_raw_nonzero()));
        let ours = fs::read_link("/proc/self/ns/net")?;
        Ok(if theirs.is_ok_and(|theirs| theirs != ours) { Vec::new() } else { sockets })
    }

    fn kill(&self) {
        // Ignore errors, because the process may have exited already.
        _ = process::kill_process(self.pid, Signal::KILL);
    }
}

/// Returns the sockets of each address, and binds those that are not inherited.
fn open_sockets(addresses: &[SocketAddr], mut inherited: Vec<Sockets>) -> io::Result<Vec<Sockets>> {
    let open = |&address: &SocketAddr| {
        let at = inherited.iter().position(|one| one.udp.local_addr().is_ok_and(|has| has == address));
        let sockets = at.map_or_else(|| bind(address), |at| Ok(inherited.swap_remove(at)))?;
        network::dns_redirect::accept_queries(&sockets.udp)?;
        Ok(sockets)
    };
    addresses.iter().map(open).collect()
}

fn bind(address: SocketAddr) -> io::Result<Sockets> {
    Sockets::bind(address)
        .map_err(|why| io::Error::new(why.kind(), format!("cannot listen on {address} for DNS: {why}")))
}

fn register(stream: UnixStream) -> io::Result<tokio::net::UnixStream> {
    stream.set_nonblocking(true)?;
    tokio::net::UnixStream::from_std(stream)
}
