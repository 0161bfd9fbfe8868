//! Supervises the proxy from the agent: adopts or starts it, sends it snapshots, and replaces it if it is
//! outdated, dead or unresponsive.

use std::{
    fs::{self, File},
    io,
    net::TcpListener,
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::fs::MetadataExt,
    },
    path::Path,
    process::Stdio,
};

use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::{
    io::AsyncReadExt,
    net::UnixStream,
    process::Command,
    sync::watch,
    time::{sleep, timeout},
};
use tracing::{info, warn};

use super::{ARGUMENT, Options, SOCKET, handover};
use crate::{
    Metrics, channel, limits,
    worker::{Settings, Worker},
};

/// The running binary, even if an upgrade has replaced its file. This keeps the agent and the proxy at the
/// same version.
const BINARY: &str = "/proc/self/exe";

/// The environment variables passed to the proxy. The rest of the agent's environment may contain a token.
const ENVIRONMENT: [&str; 6] =
    ["RUST_LOG", "NO_COLOR", "LD_LIBRARY_PATH", "MALLOC_ARENA_MAX", "SSL_CERT_FILE", "SSL_CERT_DIR"];

/// The latest encoded snapshot of the API objects that the proxy needs, or `None` if there is nothing to
/// serve.
type Snapshots = watch::Receiver<Option<Bytes>>;

/// Keeps a proxy running while there is something to serve. Runs it in-process if `process` is `None`. A
/// previous agent's proxy is left untouched until the first snapshot arrives.
pub(crate) async fn supervise(
    process: Option<&Options>,
    settings: &Settings,
    mut snapshots: Snapshots,
    metrics: &Metrics,
) {
    let mut is_followed = snapshots.changed().await.is_ok();
    while is_followed {
        if snapshots.borrow_and_update().is_none() {
            if let Some(options) = process
                && let Ok(running) = Running::find(&options.directory).await
            {
                running.retire(&options.directory);
            }
            metrics.set(&[]);
            is_followed = snapshots.changed().await.is_ok();
            continue;
        }
        let served = match process {
            Some(options) => serve_in_child(options, settings, &mut snapshots, metrics).await,
            None => serve_here(settings, &mut snapshots, metrics).await,
        };
        if let Err(why) = served {
            warn!(%why, "the ingress proxy exited or is unresponsive; restarting it");
            sleep(limits::RESTART_DELAY).await;
        }
    }
}

/// Kills the proxy of a stopped agent. Succeeds if no proxy is running.
#[boxed]
pub async fn kill(directory: &Path) -> io::Result<()> {
    if let Ok(mut running) = Running::find(directory).await {
        running.signal(Signal::KILL);
        // The connection closes when the process exits.
        _ = timeout(limits::DRAIN_TIMEOUT, running.stream.read_u8()).await?;
    }
    remove_socket(directory)
}

async fn serve_in_child(
    options: &Options,
    settings: &Settings,
    snapshots: &mut Snapshots,
    metrics: &Metrics,
) -> io::Result<()> {
    let (directory, settings) = (&options.directory, serde_json::to_string(settings)?);
    let mut running = match Running::find(directory).await {
        Ok(running) if running.is_current(&settings) => running,
        Ok(old) => {
            info!(pid = old.pid, "replacing the ingress proxy because its binary or settings changed");
            let listeners = old.listeners();
            old.retire(directory);
            Running::start(directory, &settings, listeners).await?
        }
        Err(_) => Running::start(directory, &settings, Vec::new()).await?,
    };
    if let Err(why) = (options.confine)(running.pid) {
        warn!(why = client::error::chain(&why), "the ingress proxy runs without a memory limit");
    }
    info!(pid = running.pid, "the ingress proxy is running");
    feed(&mut running.stream, snapshots, metrics).await.inspect_err(|_| running.signal(Signal::KILL))
}

async fn serve_here(settings: &Settings, snapshots: &mut Snapshots, metrics: &Metrics) -> io::Result<()> {
    let ((mut ours, theirs), mut worker) = (UnixStream::pair()?, Worker::new(settings)?);
    tokio::select! {
        ended = feed(&mut ours, snapshots, metrics) => ended,
        ended = worker.follow(theirs) => ended,
    }
}

/// Sends each new snapshot and polls metrics in between. Returns when there is nothing to serve.
async fn feed(proxy: &mut UnixStream, snapshots: &mut Snapshots, metrics: &Metrics) -> io::Result<()> {
    let mut next = snapshots.borrow_and_update().clone();
    while let Some(message) = next {
        let exchange = async {
            channel::send(proxy, &message).await?;
            channel::receive(proxy, limits::METRICS_BYTES_MAX).await
        };
        metrics.set(&timeout(limits::PROXY_RESPONSE_TIMEOUT, exchange).await??);
        next = tokio::select! {
            changed = snapshots.changed() => changed.ok().and_then(|()| snapshots.borrow_and_update().clone()),
            () = sleep(limits::METRICS_INTERVAL) => Some(Bytes::new()),
            _ = proxy.read_u8() => return Err(io::ErrorKind::ConnectionAborted.into()),
        };
    }
    Ok(())
}

/// A proxy process started by this agent or a previous one.
struct Running {
    stream: UnixStream,
    pid: u32,
    /// Refers to this process even if its PID is reused.
    pidfd: OwnedFd,
}

impl Running {
    async fn find(directory: &Path) -> io::Result<Self> {
        // Connect through `/proc`, because socket paths are limited to 107 bytes.
        let directory = File::open(directory)?;
        let stream = UnixStream::connect(format!("/proc/self/fd/{}/{SOCKET}", directory.as_raw_fd())).await?;
        let pid = stream.peer_cred()?.pid().and_then(Pid::from_raw).ok_or(io::ErrorKind::NotFound)?;
        let pidfd = pidfd_open(pid, PidfdFlags::empty())?;
        Ok(Self { stream, pid: pid.as_raw_nonzero().get().unsigned_abs(), pidfd })
    }

    async fn start(directory: &Path, settings: &str, listeners: Vec<TcpListener>) -> io::Result<Self> {
        remove_socket(directory)?;
        let environment = ENVIRONMENT.iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
        // The proxy writes to the agent's log. It keeps running after `child` is dropped, and tokio reaps it
        // when it exits.
        let mut child = Command::new(BINARY)
            .arg0(std::env::args_os().next().unwrap_or_default())
            .args([ARGUMENT, settings])
            .current_dir(directory)
            .env_clear()
            .envs(environment)
            .stdin(handover::send(listeners)?)
            .stdout(Stdio::null())
            .spawn()?;
        let listening = async {
            loop {
                match Self::find(directory).await {
                    Ok(running) => return running,
                    Err(_) => sleep(limits::START_POLL).await,
                }
            }
        };
        let found = tokio::select! {
            found = timeout(limits::PROXY_RESPONSE_TIMEOUT, listening) => found,
            status = child.wait() => return Err(io::Error::other(format!("the proxy exited during startup, {}", status?))),
        };
        Ok(found.inspect_err(|_| _ = child.start_kill())?)
    }

    /// Whether the proxy has this agent's binary, network namespace and settings.
    fn is_current(&self, settings: &str) -> bool {
        let arguments = fs::read(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default();
        self.shares("exe")
            && self.shares("ns/net")
            && arguments.ends_with(format!("\0{settings}\0").as_bytes())
    }

    /// Whether the `/proc` entry `name` refers to the same inode for the proxy and the agent.
    fn shares(&self, name: &str) -> bool {
        let inode = |path: String| fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
        inode(format!("/proc/{}/{name}", self.pid)) == inode(format!("/proc/self/{name}"))
    }

    /// Returns the proxy's listening sockets if a successor can use them.
    fn listeners(&self) -> Vec<TcpListener> {
        if self.shares("ns/net") { handover::copy(self.pid, self.pidfd.as_fd()) } else { Vec::new() }
    }

    /// Tells the proxy to close its ports immediately and to exit after draining in-flight requests.
    fn retire(self, directory: &Path) {
        self.signal(Signal::TERM);
        // If this fails, the next start also fails and reports the error.
        _ = remove_socket(directory);
        tokio::spawn(async move {
            sleep(2 * limits::DRAIN_TIMEOUT).await;
            self.signal(Signal::KILL);
        });
    }

    fn signal(&self, signal: Signal) {
        // The process may have exited already.
        _ = pidfd_send_signal(&self.pidfd, signal);
    }
}

fn remove_socket(directory: &Path) -> io::Result<()> {
    match fs::remove_file(directory.join(SOCKET)) {
        Err(why) if why.kind() != io::ErrorKind::NotFound => Err(why),
        _ => Ok(()),
    }
}
