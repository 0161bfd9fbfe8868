//! Exec and attach sessions in the shim.

use std::cell::Cell;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::rc::Rc;

use futures::future::{FusedFuture, FutureExt};
use nix::sys::socket::{setsockopt, sockopt::SndBufForce};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::net::unix::OwnedReadHalf;
use tokio::sync::{Mutex, Notify, Semaphore, oneshot};

use super::Shim;
use super::container::Container;
use super::enter::{Entry, Helper};
use super::io::{Stream, receive_terminal};
use super::log::Source;
use super::protocol::{Exec, Kind, Phase, UNKNOWN_EXIT_CODE, receive_frame, send_frame};
use super::stdio::{Ends, Stdio};
use crate::error::{Error, Result};
use crate::limits::{
    ATTACH_STALL_TIMEOUT, ATTACH_TAIL_BYTES, BACKGROUND_OUTPUTS_MAX, EXEC_START_TIMEOUT,
    OUTPUT_DRAIN_TIMEOUT, STREAM_FRAME_BYTES_MAX, UNREAD_INPUT_BYTES_MAX,
};
use crate::sys::files;

/// Limits the finished commands whose pipes this shim still reads.
static BACKGROUND_OUTPUTS: Semaphore = Semaphore::const_new(BACKGROUND_OUTPUTS_MAX);

/// A process started by an exec request.
pub struct Running {
    /// The PID of the process, which leads its own process group.
    pid: i32,
    /// A pidfd for the process, or `None` if it has already exited.
    process: Option<OwnedFd>,
    exit: oneshot::Receiver<i32>,
    ends: Ends,
    has_terminal: bool,
    waits_for_output: bool,
    /// The signal to send when the client disconnects: SIGKILL if requested, SIGHUP with a terminal, and
    /// otherwise none.
    disconnect_signal: Option<rustix::process::Signal>,
}

impl Shim {
    /// Starts a process in a running container.
    pub(super) async fn exec(&self, params: Exec) -> Result<Running> {
        let container = self.container(&params.id)?;
        if container.state().phase != Phase::Running {
            return Err(Error::State(format!("container {} is not running", params.id)));
        }
        let name = uuid::Uuid::new_v4().simple().to_string();
        let file = |end: &str| container.params.bundle.join(format!("exec-{}.{end}", &name[..8]));
        let (streams, socket, ours) = match Stdio::prepare(params.tty, params.stdin, file("tty"))? {
            Stdio::Pipes { theirs, ours } => (Some(theirs), None, Some(ours)),
            Stdio::Terminal { path, listener } => (None, Some((path, listener)), None),
        };
        let cgroup = container.params.cgroup.clone();
        let (filter, users) = (container.filter.clone(), self.config.users.clone());
        let terminal = socket.as_ref().map(|(path, _)| path.clone());
        let oom_score_adj = container.params.oom_score_adj;
        let (cgroups, mut process) = (self.cgroups.clone(), params.process);
        super::home::remove_default(&mut process, &container.params);
        let host_namespaces = container.host_namespaces.clone();
        let entry =
            Entry { cgroups, cgroup, terminal, process, filter, users, host_namespaces, oom_score_adj };
        let _starting = self.begin_start();
        let started = self.enter(&container.process(), entry, file("json"), streams).await;
        let terminal = socket.map(|(path, listener)| {
            let terminal = started.is_ok().then(|| receive_terminal(&listener)).transpose();
            files::remove_all(&path)?;
            terminal
        });
        let pid = started?;
        let ends = match (ours, terminal.transpose()?.flatten()) {
            (Some(ours), _) => ours,
            (None, Some(terminal)) => {
                let Ends { stdin, outputs } = Ends::terminal(terminal)?;
                Ends { stdin: stdin.filter(|_| params.stdin), outputs }
            }
            (None, None) => return Err(Error::Shim("the process has no terminal".into())),
        };
        let disconnect_signal = match (params.kill_on_disconnect, params.tty) {
            (true, _) => Some(rustix::process::Signal::KILL),
            (false, true) => Some(rustix::process::Signal::HUP),
            (false, false) => None,
        };
        Ok(Running {
            pid,
            process: self.open_pidfd(pid),
            exit: self.exit_of(pid),
            ends,
            has_terminal: params.tty,
            waits_for_output: !params.tty && !params.kill_on_disconnect,
            disconnect_signal,
        })
    }

    /// Starts the process through a helper. Waits asynchronously and with a timeout, so that a frozen
    /// container cannot block the shim.
    async fn enter(
        &self,
        container: &OwnedFd,
        entry: Entry,
        document: PathBuf,
        streams: Option<[OwnedFd; 3]>,
    ) -> Result<i32> {
        let helper = if self.has_tracer.get() {
            Helper::start(&self.config.command, container.as_fd(), &entry, document, streams)?
        } else {
            Helper::fork(container.as_fd(), entry, streams)?
        };
        let exited = tokio::time::timeout(EXEC_START_TIMEOUT, self.exit_of(helper.pid())).await;
        if exited.is_err() {
            if let Some(pid) = rustix::process::Pid::from_raw(helper.pid()) {
                // A frozen helper dies once the container is thawed. An error means that the helper has just
                // exited.
                let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
            }
            return Err(Error::Timeout("timed out starting a process; the container may be frozen".into()));
        }
        let pid = helper.outcome()?;
        if self.is_child(pid) {
            Ok(pid)
        } else {
            Err(Error::Shim(format!("process {pid} does not belong to this pod")))
        }
    }
}

impl Running {
    /// Relays frames between a client and the process until the process exits. As in containerd, a session
    /// without a terminal also waits for the output of background children. Probes and hooks do not.
    pub async fn stream(self, mut reader: OwnedReadHalf, writer: impl AsyncWrite + Unpin) {
        let Self { pid, process, exit, ends, has_terminal, waits_for_output, disconnect_signal } = self;
        let writer = Rc::new(Mutex::new(writer));
        let terminal = ends.outputs.first().map(|(_, stream)| stream.clone());
        let outputs =
            ends.outputs.into_iter().map(|(source, stream)| copy_output(source, stream, writer.clone()));
        let mut outputs = Box::pin(futures::future::join_all(outputs).fuse());
        let disconnected = Notify::new();
        let (written, written_at_exit) = (Cell::new(0), Cell::new(None));
        // A client may read only after it has written everything, while a background child holds stdin open.
        // A child that has read since the exit may continue, so its input is never discarded.
        let is_deadlocked = || {
            written_at_exit.get().is_some_and(|before: u64| written.get() - before <= UNREAD_INPUT_BYTES_MAX)
                && writer.try_lock().is_err()
        };
        let input = async {
            feed(&mut reader, ends.stdin, terminal, || {}, &written, is_deadlocked).await;
            disconnected.notify_one();
            // Sending fails once the process has been reaped. Only this thread reaps, so after a success the
            // PID has not been reused.
            if let (Some(signal), Some(process)) = (disconnect_signal, &process)
                && rustix::process::pidfd_send_signal(process, signal).is_ok()
                && signal == rustix::process::Signal::KILL
                && let Some(group) = rustix::process::Pid::from_raw(pid)
            {
                // The children of a probe that keeps timing out would otherwise accumulate.
                let _ = rustix::process::kill_process_group(group, signal);
            }
            std::future::pending::<()>().await;
        };
        let code = async {
            let mut exit = exit;
            let code = tokio::select! {
                code = &mut exit => code,
                _ = &mut outputs => return exit.await.unwrap_or(UNKNOWN_EXIT_CODE),
            };
            written_at_exit.set(Some(written.get()));
            if waits_for_output {
                tokio::select! {
                    _ = &mut outputs => return code.unwrap_or(UNKNOWN_EXIT_CODE),
                    () = disconnected.notified() => {}
                }
            }
            // Background children may keep the pipes open, so stop after a timeout, unless a slow client is
            // still reading.
            while tokio::time::timeout(OUTPUT_DRAIN_TIMEOUT, &mut outputs).await.is_err() {
                if writer.try_lock().is_ok() {
                    break;
                }
            }
            code.unwrap_or(UNKNOWN_EXIT_CODE)
        };
        let report = async {
            let code = code.await;
            written_at_exit.set(Some(written.get()));
            // Ignore a send error: the client may have disconnected while the process kept running.
            let _ = send_frame(&mut *writer.lock().await, Kind::Exit, &code.to_be_bytes()).await;
        };
        tokio::select! {
            () = report => {}
            () = input => {}
        }
        // Discard the output of background children, because closing the pipes would kill them with SIGPIPE.
        if !has_terminal
            && !outputs.is_terminated()
            && let Ok(_permit) = BACKGROUND_OUTPUTS.try_acquire()
        {
            let _ = writer.lock().await.shutdown().await;
            let mut sink = tokio::io::sink();
            let _ = tokio::join!(outputs, tokio::io::copy(&mut reader, &mut sink));
        }
    }
}

/// Forwards a process's output. Keeps draining after the client disconnects, so that the process does not
/// block on a full pipe.
async fn copy_output(source: Source, stream: Rc<Stream>, writer: Rc<Mutex<impl AsyncWrite + Unpin>>) {
    let kind = match source {
        Source::Stdout => Kind::Stdout,
        Source::Stderr => Kind::Stderr,
    };
    let mut buffer = vec![0; STREAM_FRAME_BYTES_MAX];
    let mut listening = true;
    while let Ok(count) = stream.read(&mut buffer).await {
        if count == 0 {
            return;
        }
        if listening {
            listening = send_frame(&mut *writer.lock().await, kind, &buffer[..count]).await.is_ok();
        }
    }
}

/// Forwards a client's input to a process until the client disconnects. Calls `on_end` when the client closes
/// stdin, and counts the bytes in `written`. Discards all further input if a write is stalled and
/// `is_deadlocked` returns true.
async fn feed(
    reader: &mut OwnedReadHalf,
    mut stdin: Option<Rc<Stream>>,
    terminal: Option<Rc<Stream>>,
    on_end: impl Fn(),
    written: &Cell<u64>,
    is_deadlocked: impl Fn() -> bool,
) {
    while let Ok(Some((kind, payload))) = receive_frame(reader).await {
        match kind {
            Kind::Stdin => {
                if let Some(stream) = &stdin
                    && !write_input(stream, &payload, &is_deadlocked).await
                {
                    stdin = None;
                }
                written.set(written.get() + payload.len() as u64);
            }
            Kind::StdinEnd => {
                // A terminal cannot be half-closed. The client sends EOF as a control character instead.
                if stdin.take().is_some() {
                    on_end();
                }
            }
            Kind::Resize => {
                if let (Some(terminal), [c1, c0, r1, r0]) = (&terminal, &payload[..]) {
                    terminal.resize(u16::from_be_bytes([*c1, *c0]), u16::from_be_bytes([*r1, *r0]));
                }
            }
            Kind::Stdout | Kind::Stderr | Kind::Exit => {}
        }
    }
}

/// Returns whether the process accepted all of the input.
async fn write_input(stdin: &Stream, input: &[u8], is_deadlocked: &impl Fn() -> bool) -> bool {
    let mut write = std::pin::pin!(stdin.write_all(input));
    loop {
        match tokio::time::timeout(OUTPUT_DRAIN_TIMEOUT, &mut write).await {
            Ok(written) => return written.is_ok(),
            Err(_) if is_deadlocked() => return false,
            Err(_) => {}
        }
    }
}

/// Relays frames between a client and a container's init process.
///
/// Closing stdin behaves as in other runtimes. With `stdinOnce` and no terminal, it closes the container's
/// stdin, and the client receives the remaining output. Otherwise the container's stdin stays open and the
/// client is detached.
///
/// As with containerd, the session succeeds whatever the container's exit code. After a failure, `kubectl run`
/// would print the container's output a second time, from its log.
pub async fn attach(
    container: Rc<Container>,
    stdin: bool,
    mut reader: OwnedReadHalf,
    mut writer: impl AsyncWrite + Unpin,
) {
    let mut output = container.attach();
    let socket = reader.as_ref().as_fd().try_clone_to_owned();
    let buffer_tail = async {
        container.draining.notified().await;
        // The shim may exit soon after the container, so leave the remaining output with the kernel.
        if let Err(error) =
            socket.and_then(|socket| Ok(setsockopt(&socket, SndBufForce, &ATTACH_TAIL_BYTES)?))
        {
            tracing::warn!(%error, "cannot buffer the remaining output for an attached client");
        }
        std::future::pending::<()>().await;
    };
    let detach = Notify::new();
    let input = async {
        // A pipe closes only when its last handle is dropped, so keep only the handles that are needed.
        let terminal = container.stdin().filter(|_| container.params.tty);
        let wanted = container.stdin().filter(|_| stdin && container.params.stdin);
        let had_input = wanted.is_some();
        let end = || match (had_input, container.params.stdin_once && !container.params.tty) {
            (true, true) => container.close_stdin(),
            (true, false) => detach.notify_one(),
            (false, _) => {}
        };
        feed(&mut reader, wanted, terminal, end, &Cell::new(0), || false).await;
        end();
    };
    let copy = async {
        let mut detached = std::pin::pin!(async {
            detach.notified().await;
            // Before detaching, give the container time to respond to the client's last input.
            tokio::time::sleep(OUTPUT_DRAIN_TIMEOUT).await;
        });
        loop {
            let frame = tokio::select! {
                frame = output.recv() => frame,
                () = &mut detached => break,
            };
            let Some((kind, bytes)) = frame else {
                tokio::select! {
                    () = container.wait() => {}
                    () = &mut detached => {}
                }
                break;
            };
            let sent =
                tokio::time::timeout(ATTACH_STALL_TIMEOUT, send_frame(&mut writer, kind, &bytes)).await;
            if !matches!(sent, Ok(Ok(()))) {
                return;
            }
        }
        // The client may have disconnected.
        let _ = send_frame(&mut writer, Kind::Exit, &0_i32.to_be_bytes()).await;
    };
    tokio::select! {
        () = copy => {}
        () = buffer_tail => {}
        () = input => {}
    }
}
