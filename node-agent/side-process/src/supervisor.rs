//! The agent's side: adopts or starts a side process, and replaces it if it is outdated, dead or
//! unresponsive.

use std::{
    convert::Infallible,
    fs::{self, DirBuilder},
    io,
    os::{fd::OwnedFd, unix::fs::DirBuilderExt},
    path::{Path, PathBuf},
    process::Stdio,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    process::Command,
    time::timeout,
};
use tracing::{info, warn};

use crate::{
    Kind, limits,
    running::{Running, remove_socket},
    sockets,
};

/// The running binary, even if an upgrade has replaced its file. This keeps the agent and its side processes
/// at the same version.
const BINARY: &str = "/proc/self/exe";

/// The environment variables that are passed on. The rest of the agent's environment may contain a token.
const ENVIRONMENT: [&str; 6] =
    ["RUST_LOG", "NO_COLOR", "LD_LIBRARY_PATH", "MALLOC_ARENA_MAX", "SSL_CERT_FILE", "SSL_CERT_DIR"];

/// Keeps one side process running.
#[derive(Debug)]
pub struct Supervisor {
    /// The kind of process.
    pub kind: &'static Kind,
    /// The directory of the Unix socket. It is created if needed, and only root needs access to it.
    pub directory: PathBuf,
    /// The second argument of the process: settings that are fixed for its lifetime.
    pub settings: String,
}

/// A process that is waiting for its configuration. Pass it to [`Supervisor::run`].
pub struct Process {
    running: Running,
    stream: UnixStream,
    /// The standard input of a process that is not committed yet.
    control: Option<UnixStream>,
    predecessors: Vec<Running>,
}

impl Supervisor {
    /// Adopts or starts a process, and waits until it has its sockets.
    pub async fn start(&self) -> io::Result<Process> {
        let mut found = Running::find(self.kind, &self.directory).await?;
        if let Some((running, stream)) =
            found.pop_if(|(running, _)| self.kind.is_adoptable && running.is_current(&self.settings))
        {
            return Ok(Process { running, stream, control: None, predecessors: Vec::new() });
        }
        let predecessors: Vec<Running> = found.into_iter().map(|(running, _)| running).collect();
        let sockets: Vec<OwnedFd> = predecessors.iter().flat_map(Running::sockets).collect();
        if !sockets.is_empty() {
            return Ok(Process { predecessors, ..self.spawn(sockets).await? });
        }
        let mut process = match self.spawn(Vec::new()).await {
            // A security module may forbid copying the sockets, so that a predecessor blocks the address.
            Err(_) if !predecessors.is_empty() => {
                kill(self.kind, &self.directory).await?;
                self.spawn(Vec::new()).await?
            }
            spawned => spawned?,
        };
        // The process is alone on its ports, so there is no reason to wait until it is ready.
        if let Some(control) = process.control.take() {
            self.commit(control, predecessors).await?;
        }
        Ok(process)
    }

    /// Keeps a process running, beginning with `first`. `feed` configures the process with the given PID
    /// over the stream, and returns when it has exited or is unresponsive.
    ///
    /// A committed process outlives this future.
    pub async fn run<F: Future<Output = io::Result<()>>>(
        &self,
        first: io::Result<Process>,
        feed: impl Fn(u32, UnixStream) -> F,
    ) -> Infallible {
        let (description, mut started, mut backoff) =
            (self.kind.description, first, retry::REQUEST.backoff());
        loop {
            match started {
                Ok(Process { running, stream, control, predecessors }) => {
                    backoff.reset();
                    info!(pid = running.pid, "{description} is running");
                    let why = tokio::select! {
                        fed = feed(running.pid, stream) => fed.err(),
                        Err(why) = self.take_over(control, predecessors) => Some(why),
                    };
                    let why = why.map(tracing::field::display);
                    warn!(why, "{description} exited or is unresponsive; restarting it");
                    // If the process is stuck in the kernel, the next one takes over its sockets.
                    _ = running.kill().await;
                }
                Err(why) => warn!(%why, "cannot start {description}; retrying"),
            }
            backoff.wait().await;
            started = self.start().await;
        }
    }

    /// Lets the process drain its requests and exit. Succeeds if none is running.
    pub async fn stop(&self) -> io::Result<()> {
        let found = Running::find(self.kind, &self.directory).await?;
        found.into_iter().for_each(|(running, _)| running.retire());
        remove_socket(&self.directory, self.kind.socket)
    }

    async fn spawn(&self, sockets: Vec<OwnedFd>) -> io::Result<Process> {
        let socket = self.kind.temporary_socket();
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        remove_socket(&self.directory, &socket)?;
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        sockets::send(&ours, sockets)?;
        ours.set_nonblocking(true)?;
        let mut control = UnixStream::from_std(ours)?;
        // The process writes to the agent's log. It keeps running after `child` is dropped, and tokio reaps
        // it when it exits.
        let mut child = Command::new(BINARY)
            .arg0(std::env::args_os().next().unwrap_or_default())
            .args([self.kind.argument, &self.settings])
            .current_dir(&self.directory)
            .env_clear()
            .envs(ENVIRONMENT.iter().filter_map(|name| Some((name, std::env::var_os(name)?))))
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::null())
            .spawn()?;
        let listening = timeout(limits::PROCESS_TIMEOUT, control.read_u8()).await;
        if listening.inspect_err(|_| _ = child.start_kill())?.is_ok()
            && let Some((running, stream)) = Running::connect(&self.directory, &socket).await?
        {
            return Ok(Process { running, stream, control: Some(control), predecessors: Vec::new() });
        }
        let status = child.wait().await?;
        Err(io::Error::other(format!("its process exited with {status}; see the log for the cause")))
    }

    /// Commits a new process once it is ready. Until then its predecessors keep serving, because the agent
    /// may be unable to reach the API.
    async fn take_over(&self, control: Option<UnixStream>, predecessors: Vec<Running>) -> io::Result<()> {
        let Some(mut control) = control else { return Ok(()) };
        let alone = async {
            for predecessor in &predecessors {
                predecessor.exited().await;
            }
        };
        tokio::select! {
            biased;
            ready = control.read_u8() => ready?,
            // Start over, because only a process without a predecessor serves before it is ready.
            () = alone => return Err(io::Error::other("the previous process exited during the handover")),
        };
        self.commit(control, predecessors).await
    }

    async fn commit(&self, mut control: UnixStream, predecessors: Vec<Running>) -> io::Result<()> {
        control.write_u8(0).await?;
        fs::rename(self.directory.join(self.kind.temporary_socket()), self.directory.join(self.kind.socket))?;
        for predecessor in predecessors {
            info!(pid = predecessor.pid, "stopping the previous process of {}", self.kind.description);
            predecessor.retire();
        }
        Ok(())
    }
}

/// Kills the side processes of a stopped agent, and waits until they have exited. Succeeds if there are none.
pub async fn kill(kind: &Kind, directory: &Path) -> io::Result<()> {
    for (running, _) in Running::find(kind, directory).await? {
        running.kill().await?;
    }
    remove_socket(directory, &kind.temporary_socket()).and(remove_socket(directory, kind.socket))
}
