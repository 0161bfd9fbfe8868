//! The agent's side: finds the proxy or starts one, sends it snapshots, and replaces it when it is old, dead or stuck.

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

/// The binary that runs, also after an upgrade has replaced its file: agent and proxy are always of one version.
const BINARY: &str = "/proc/self/exe";

/// What the proxy gets of the agent's environment, which may hold a token.
const ENVIRONMENT: [&str; 6] =
    ["RUST_LOG", "NO_COLOR", "LD_LIBRARY_PATH", "MALLOC_ARENA_MAX", "SSL_CERT_FILE", "SSL_CERT_DIR"];

/// The newest snapshot; nothing while there is nothing to serve.
type Snapshots = watch::Receiver<Option<Bytes>>;

/// Keeps a proxy running while there is something to serve; in this process if `process` is not set. Until the first
/// snapshot comes, the proxy of an earlier agent is left alone.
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
            warn!(%why, "the ingress proxy has ended or does not answer, and is started again");
            sleep(limits::RESTART_DELAY).await;
        }
    }
}

/// Ends the proxy of a stopped agent. That there is none is success.
#[boxed]
pub async fn kill(directory: &Path) -> io::Result<()> {
    if let Ok(mut running) = Running::find(directory).await {
        running.signal(Signal::KILL);
        // The connection breaks when the process is gone.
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
            info!(
                pid = old.pid,
                "the ingress proxy is of another binary or has other settings, and is replaced"
            );
            let listeners = old.listeners();
            old.retire(directory);
            Running::start(directory, &settings, listeners).await?
        }
        Err(_) => Running::start(directory, &settings, Vec::new()).await?,
    };
    if let Err(why) = (options.confine)(running.pid) {
        warn!(why = client::error::chain(&why), "the ingress proxy runs without a memory limit");
    }
    info!(pid = running.pid, "the ingress proxy runs");
    feed(&mut running.stream, snapshots, metrics).await.inspect_err(|_| running.signal(Signal::KILL))
}

async fn serve_here(settings: &Settings, snapshots: &mut Snapshots, metrics: &Metrics) -> io::Result<()> {
    let ((mut ours, theirs), mut worker) = (UnixStream::pair()?, Worker::new(settings)?);
    tokio::select! {
        ended = feed(&mut ours, snapshots, metrics) => ended,
        ended = worker.follow(theirs) => ended,
    }
}

/// Sends each new snapshot, and asks for metrics in between, until there is nothing to serve.
async fn feed(proxy: &mut UnixStream, snapshots: &mut Snapshots, metrics: &Metrics) -> io::Result<()> {
    let mut next = snapshots.borrow_and_update().clone();
    while let Some(message) = next {
        let exchange = async {
            channel::send(proxy, &message).await?;
            channel::receive(proxy, limits::METRICS_BYTES_MAX).await
        };
        metrics.set(&timeout(limits::PROXY_ANSWER_TIMEOUT, exchange).await??);
        next = tokio::select! {
            changed = snapshots.changed() => changed.ok().and_then(|()| snapshots.borrow_and_update().clone()),
            () = sleep(limits::METRICS_INTERVAL) => Some(Bytes::new()),
            _ = proxy.read_u8() => return Err(io::ErrorKind::ConnectionAborted.into()),
        };
    }
    Ok(())
}

/// A proxy's process, of this agent or of an earlier one.
struct Running {
    stream: UnixStream,
    pid: u32,
    /// Means this process even when its number is another's.
    pidfd: OwnedFd,
}

impl Running {
    async fn find(directory: &Path) -> io::Result<Self> {
        // The path of a socket may have 107 bytes only.
        let directory = File::open(directory)?;
        let stream = UnixStream::connect(format!("/proc/self/fd/{}/{SOCKET}", directory.as_raw_fd())).await?;
        let pid = stream.peer_cred()?.pid().and_then(Pid::from_raw).ok_or(io::ErrorKind::NotFound)?;
        let pidfd = pidfd_open(pid, PidfdFlags::empty())?;
        Ok(Self { stream, pid: pid.as_raw_nonzero().get().unsigned_abs(), pidfd })
    }

    async fn start(directory: &Path, settings: &str, listeners: Vec<TcpListener>) -> io::Result<Self> {
        remove_socket(directory)?;
        let environment = ENVIRONMENT.iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
        // It writes to the agent's log. When `child` is dropped the process goes on, and tokio collects it at its end.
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
            found = timeout(limits::PROXY_ANSWER_TIMEOUT, listening) => found,
            status = child.wait() => return Err(io::Error::other(format!("it ended at its start, {}", status?))),
        };
        Ok(found.inspect_err(|_| _ = child.start_kill())?)
    }

    /// Whether it is what this agent would start.
    fn is_current(&self, settings: &str) -> bool {
        let arguments = fs::read(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default();
        self.shares("exe")
            && self.shares("ns/net")
            && arguments.ends_with(format!("\0{settings}\0").as_bytes())
    }

    /// Whether this entry of `/proc` is the same for it and for the agent.
    fn shares(&self, name: &str) -> bool {
        let inode = |path: String| fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
        inode(format!("/proc/{}/{name}", self.pid)) == inode(format!("/proc/self/{name}"))
    }

    /// Its listening sockets, if a successor can use them.
    fn listeners(&self) -> Vec<TcpListener> {
        if self.shares("ns/net") { handover::copy(self.pid, self.pidfd.as_fd()) } else { Vec::new() }
    }

    /// Has it close its ports at once, and end when its open requests have.
    fn retire(self, directory: &Path) {
        self.signal(Signal::TERM);
        // If this fails, so does the next start, which says why.
        _ = remove_socket(directory);
        tokio::spawn(async move {
            sleep(2 * limits::DRAIN_TIMEOUT).await;
            self.signal(Signal::KILL);
        });
    }

    fn signal(&self, signal: Signal) {
        // It may have ended already.
        _ = pidfd_send_signal(&self.pidfd, signal);
    }
}

fn remove_socket(directory: &Path) -> io::Result<()> {
    match fs::remove_file(directory.join(SOCKET)) {
        Err(why) if why.kind() != io::ErrorKind::NotFound => Err(why),
        _ => Ok(()),
    }
}
