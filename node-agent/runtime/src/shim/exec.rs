//! Further processes in a container, and the streams of clients.

use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::rc::Rc;

use tokio::io::AsyncWrite;
use tokio::net::unix::OwnedReadHalf;
use tokio::sync::{Mutex, Notify, oneshot};

use super::Shim;
use super::container::{Container, adjust_oom_score};
use super::enter::{Entry, Helper};
use super::io::{Stream, receive_terminal};
use super::log::Source;
use super::protocol::{Exec, Kind, Phase, UNKNOWN_EXIT_CODE, receive_frame, send_frame};
use super::stdio::{Ends, Stdio};
use crate::error::{Error, Result};
use crate::limits::{EXEC_START_TIMEOUT, OUTPUT_DRAIN_TIMEOUT, STREAM_FRAME_BYTES_MAX};
use crate::sys::files;

/// A process that an exec started.
pub struct Running {
    /// The process; none if it has ended already.
    process: Option<OwnedFd>,
    exit: oneshot::Receiver<i32>,
    ends: Ends,
    /// What a process gets when its client leaves: nothing, unless it was promised an end or has lost its terminal.
    farewell: Option<rustix::process::Signal>,
}

impl Shim {
    /// Starts a process in a running container.
    pub(super) async fn exec(&self, wish: Exec) -> Result<Running> {
        let container = self.container(&wish.id)?;
        if container.state().phase != Phase::Running {
            return Err(Error::State(format!("container {} is not running", wish.id)));
        }
        let name = uuid::Uuid::new_v4().simple().to_string();
        let file = |end: &str| container.wish.bundle.join(format!("exec-{}.{end}", &name[..8]));
        let (streams, socket, ours) = match Stdio::prepare(wish.tty, wish.stdin, file("tty"))? {
            Stdio::Pipes { theirs, ours } => (Some(theirs), None, Some(ours)),
            Stdio::Terminal { path, listener } => (None, Some((path, listener)), None),
        };
        let cgroup = container.wish.cgroup.clone();
        let (filter, users) = (container.filter.clone(), self.config.users.clone());
        let terminal = socket.as_ref().map(|(path, _)| path.clone());
        let oom_score_adj = Some(container.wish.oom_score_adj);
        let entry = Entry { cgroup, terminal, process: wish.process, filter, users, oom_score_adj };
        let _starting = self.begin_start();
        let started = self.enter(&container.process(), &entry, file("json"), streams).await;
        let terminal = socket.map(|(path, listener)| {
            let terminal = started.is_ok().then(|| receive_terminal(&listener)).transpose();
            files::remove_all(&path)?;
            terminal
        });
        let pid = started?;
        let ends = match (ours, terminal.transpose()?.flatten()) {
            (Some(ours), _) => ours,
            (None, Some(terminal)) => Ends::terminal(terminal)?,
            (None, None) => return Err(Error::Shim("the process has no terminal".into())),
        };
        // After a rollback the helper may be too old to have done this.
        adjust_oom_score(pid, container.wish.oom_score_adj);
        let farewell = match (wish.kill_on_disconnect, wish.tty) {
            (true, _) => Some(rustix::process::Signal::KILL),
            (false, true) => Some(rustix::process::Signal::HUP),
            (false, false) => None,
        };
        Ok(Running { process: self.hold(pid), exit: self.exit_of(pid), ends, farewell })
    }

    /// Has a helper start the process, and waits for the helper's end: a frozen container must not stop everything else.
    async fn enter(
        &self,
        container: &OwnedFd,
        entry: &Entry,
        document: PathBuf,
        streams: Option<[OwnedFd; 3]>,
    ) -> Result<i32> {
        let helper = Helper::start(&self.config.command, container.as_fd(), entry, document, streams)?;
        let ended = tokio::time::timeout(EXEC_START_TIMEOUT, self.exit_of(helper.pid())).await;
        if ended.is_err() {
            if let Some(pid) = rustix::process::Pid::from_raw(helper.pid()) {
                // It dies when the container is thawed, or has ended this moment.
                let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
            }
            return Err(Error::Timeout("the container takes no new process; it may be frozen".into()));
        }
        let pid = helper.outcome()?;
        if self.is_child(pid) {
            Ok(pid)
        } else {
            Err(Error::Shim(format!("process {pid} is not of this pod")))
        }
    }
}

impl Running {
    /// Carries frames between a client and the process until the process has ended.
    pub async fn stream(self, mut reader: OwnedReadHalf, writer: impl AsyncWrite + Unpin) {
        let Self { process, exit, ends, farewell } = self;
        let writer = Rc::new(Mutex::new(writer));
        let terminal = ends.outputs.first().map(|(_, stream)| stream.clone());
        let outputs =
            ends.outputs.into_iter().map(|(source, stream)| copy_output(source, stream, writer.clone()));
        let mut outputs = Box::pin(futures::future::join_all(outputs));
        let input = async {
            feed(&mut reader, ends.stdin, terminal, || {}).await;
            if let (Some(signal), Some(process)) = (farewell, &process) {
                // Ended by itself meanwhile: nothing to do.
                let _ = rustix::process::pidfd_send_signal(process, signal);
            }
            std::future::pending::<()>().await;
        };
        let code = async {
            let mut exit = exit;
            let code = tokio::select! {
                code = &mut exit => code,
                _ = &mut outputs => return exit.await.unwrap_or(UNKNOWN_EXIT_CODE),
            };
            // What it started in the background may hold the pipes. But a client that is slow to read gets all of it.
            while tokio::time::timeout(OUTPUT_DRAIN_TIMEOUT, &mut outputs).await.is_err() {
                if writer.try_lock().is_ok() {
                    break;
                }
            }
            code.unwrap_or(UNKNOWN_EXIT_CODE)
        };
        tokio::select! {
            code = code => {
                // The client may be gone; the process was not killed for that.
                let _ = send_frame(&mut *writer.lock().await, Kind::Exit, &code.to_be_bytes()).await;
            }
            () = input => {}
        }
    }
}

/// Sends what a process prints. When the client is gone, reads on, so that the process does not stop at a full pipe.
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

/// Passes a client's frames to a process until the client is gone. `on_end` is called when the client ends its input.
async fn feed(
    reader: &mut OwnedReadHalf,
    mut stdin: Option<Rc<Stream>>,
    terminal: Option<Rc<Stream>>,
    on_end: impl Fn(),
) {
    while let Ok(Some((kind, payload))) = receive_frame(reader).await {
        match kind {
            Kind::Stdin => {
                if let Some(stream) = &stdin
                    && stream.write_all(&payload).await.is_err()
                {
                    stdin = None;
                }
            }
            Kind::StdinEnd => {
                // A terminal has no end of input; the client's end of file is a character.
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

/// Carries frames between a client and the first process of a container.
///
/// What the end of the client's input means is as with other runtimes: with `stdinOnce` and no terminal it ends the container's input, and the
/// client gets the rest of the output. Otherwise the container keeps its input and the client is detached.
pub async fn attach(
    container: Rc<Container>,
    stdin: bool,
    mut reader: OwnedReadHalf,
    mut writer: impl AsyncWrite + Unpin,
) {
    let mut output = container.attach();
    let detach = Notify::new();
    let input = async {
        // A pipe ends with its last handle, so none is kept that is not needed.
        let terminal = container.stdin().filter(|_| container.wish.tty);
        let wanted = container.stdin().filter(|_| stdin);
        let had_input = wanted.is_some();
        let end = || match (had_input, container.wish.stdin_once && !container.wish.tty) {
            (true, true) => container.close_stdin(),
            (true, false) => detach.notify_one(),
            (false, _) => {}
        };
        feed(&mut reader, wanted, terminal, end).await;
        end();
    };
    let copy = async {
        let mut detached = std::pin::pin!(async {
            detach.notified().await;
            // The answer to the last input is usually on its way.
            tokio::time::sleep(OUTPUT_DRAIN_TIMEOUT).await;
        });
        let code = loop {
            let frame = tokio::select! {
                frame = output.recv() => frame,
                () = &mut detached => break 0,
            };
            let Some((kind, bytes)) = frame else {
                break tokio::select! {
                    () = container.wait() => container.state().exit_code,
                    () = &mut detached => 0,
                };
            };
            if send_frame(&mut writer, kind, &bytes).await.is_err() {
                return;
            }
        };
        // The client may be gone.
        let _ = send_frame(&mut writer, Kind::Exit, &code.to_be_bytes()).await;
    };
    tokio::select! {
        () = copy => {}
        () = input => {}
    }
}
