//! The shim: one process per pod, and the parent of all of the pod's processes.
//!
//! ```text
//! runtime ──control socket──▶ shim ──┬─ init process of a container ── its children
//!    (may crash and restart)         ├─ an exec
//!                                    └─ pause (only if the pod shares its PID namespace)
//! ```
//!
//! The shim owns the state that must outlive the runtime: container pipes, terminals, log files and exit
//! codes. It uses a single-threaded event loop, because libcontainer forks, and forking a multi-threaded
//! process can deadlock the child. It leaves its parent's session and cgroup, so that closing a terminal or
//! stopping the service does not kill pods.

mod anonymous_volumes;
pub mod client;
mod container;
mod enter;
mod exec;
mod home;
mod init_process;
mod io;
mod labels;
mod log;
mod mount_error;
mod overmounts;
mod pause;
mod process;
mod procfs;
mod program;
pub mod protocol;
mod root_guard;
mod serve;
mod start_outcome;
mod stdio;
pub(crate) mod template;
mod users;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::ExitCode;
use std::rc::Rc;

use proto::cri::LinuxContainerResources;
use rustix::process::{PidfdFlags, WaitOptions};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, broadcast, oneshot};

use crate::error::{Error, Result};
use crate::limits::{SHIM_CHANGES_MAX, SHIM_HALT_DELAY, SHIM_MEMORY_BYTES_MAX, SHIM_PROCESSES_MAX};
use crate::sys::cgroup::{Layout, PROCESSES_MAX};
use crate::sys::{files, namespaces, sockets};
use container::Container;
use protocol::{Config, State};

/// The entry point of the hidden `kontiki shim` subcommand. Must be called before any thread is spawned.
pub fn main(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    let arguments: Vec<String> =
        arguments.into_iter().map(|argument| argument.to_string_lossy().into_owned()).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let outcome = match words[..] {
        [template::ARGUMENT, padding] => run_forked(padding),
        ["pause-in-new-namespace", procfs, ref command @ ..] => pause::launch(procfs, command),
        ["pause", procfs] => pause::run(procfs),
        ["show-proc", pid, target] => procfs::main(pid, target),
        ["make-namespaces"] => namespaces::main(),
        ["enter", document, reply_pipe, container] => enter::main(document, reply_pipe, container),
        _ => Err(Error::Invalid("the shim is started by the runtime and cannot be run directly".into())),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!(error = error.chain(), "shim failed");
            eprintln!("shim: {}", error.chain());
            ExitCode::FAILURE
        }
    }
}

/// The state of the shim's event loop.
struct Shim {
    config: Config,
    cgroups: Layout,
    pause_pid: Option<i32>,
    /// Whether the pause process has exited. No process can start in its PID namespace afterwards.
    has_lost_pause: Cell<bool>,
    containers: RefCell<BTreeMap<String, Rc<Container>>>,
    /// Whether any container of the pod was ever given `CAP_SYS_PTRACE`. See [`enter`].
    has_tracer: Cell<bool>,
    /// The waiters for exit codes, by PID.
    waiting: RefCell<HashMap<i32, oneshot::Sender<i32>>>,
    /// Number of process starts in progress. A process can exit before the shim learns its PID, so during a
    /// start, `early` saves the exit codes that have no waiter yet.
    starting: Cell<usize>,
    early: RefCell<HashMap<i32, i32>>,
    changes: broadcast::Sender<State>,
    shutdown: Notify,
}

fn run_forked(padding: &str) -> Result<()> {
    // Detect the cgroup layout once for all shims, because the mount table that must be read grows with each
    // pod.
    let cgroups = Layout::detect()?;
    template::serve(padding)?.map_or(Ok(()), |config| run(&config, cgroups))
}

fn run(path: &Path, cgroups: Layout) -> Result<()> {
    let mut config: Config = files::read_json(path)?;
    if let Some(program) = config.command.first_mut() {
        // Run helpers from the shim's own binary, so that they have the version that the pod started with.
        // That binary is also read-only, which matters because a container may briefly have access to a
        // helper's binary.
        *program = "/proc/self/exe".into();
    }
    start_log(&config.log)?;
    exit_on_panic_in_forks(std::process::id());
    detach_from_parent(&config, &cgroups)?;
    if let Some(network) = &config.network {
        namespaces::enter_network(network)?;
    }
    let pause_pid =
        if config.shared_pid { Some(pause::start(&config.command, &config.procfs)?) } else { None };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(Error::system("starting the event loop"))?;
    let shim = Rc::new(Shim {
        config,
        cgroups,
        pause_pid,
        containers: RefCell::default(),
        has_lost_pause: Cell::default(),
        has_tracer: Cell::default(),
        waiting: RefCell::default(),
        starting: Cell::default(),
        early: RefCell::default(),
        changes: broadcast::channel(SHIM_CHANGES_MAX).0,
        shutdown: Notify::new(),
    });
    tokio::task::LocalSet::new().block_on(&runtime, shim.clone().event_loop())?;
    shim.end_pause();
    files::remove_all(&shim.config.socket)
}

/// Logs to a dedicated file, because after a fork, stderr belongs to the container.
fn start_log(path: &Path) -> Result<()> {
    let file = std::fs::File::options()
        .create(true)
        .append(true)
        .open(path)
        .map_err(Error::file("opening", path))?;
    let subscriber = tracing_subscriber::fmt()
        .with_writer(std::sync::Mutex::new(file))
        .with_ansi(false)
        .with_max_level(tracing::Level::WARN)
        .finish();
    tracing::subscriber::set_global_default(subscriber)
        .map_err(|_| Error::State("a log subscriber is already set".into()))
}

/// Makes a panic end a process that libcontainer has forked from `shim`.
///
/// The fork runs on a copy of the shim's stack, where tokio would catch the panic. It would then continue as
/// a second shim on the same socket, while the real shim waits for it forever.
fn exit_on_panic_in_forks(shim: u32) {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if std::process::id() != shim {
            // Avoid stderr, which is a pipe that the waiting shim does not read yet.
            tracing::error!(%panic, "the init process of a container failed");
            std::process::exit(init_process::NOT_STARTED);
        }
        report(panic);
    }));
}

fn detach_from_parent(config: &Config, cgroups: &Layout) -> Result<()> {
    // `setsid` fails only for a process group leader, which does not need to leave its parent's session.
    let _ = rustix::process::setsid();
    nix::sys::prctl::set_child_subreaper(true).map_err(Error::system("becoming a child subreaper"))?;
    std::env::set_current_dir("/").map_err(Error::system("changing to the root directory"))?;
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    if let Err(error) =
        cgroups.create(&config.cgroup).and_then(|()| cgroups.join(&config.cgroup, std::process::id()))
    {
        // The runtime kills a shim through its cgroup. On v1, one hierarchy is enough for that.
        if !cgroups.processes(&config.cgroup).contains(&std::process::id()) {
            return Err(error);
        }
        tracing::warn!(error = error.chain(), "cannot leave the runtime's cgroup in every hierarchy");
    }
    // Containers must not inherit the agent's CPU affinity. The kernel limits this mask to the cpuset.
    let mut cpus = rustix::thread::CpuSet::new();
    (0..rustix::thread::CpuSet::MAX_CPU).for_each(|cpu| cpus.set(cpu));
    if let Err(error) = rustix::thread::sched_setaffinity(None, &cpus) {
        tracing::warn!(%error, "cannot reset the CPU affinity");
    }
    let limits = LinuxContainerResources {
        memory_limit_in_bytes: SHIM_MEMORY_BYTES_MAX,
        unified: [(PROCESSES_MAX.into(), SHIM_PROCESSES_MAX.to_string())].into(),
        ..LinuxContainerResources::default()
    };
    if let Err(error) = cgroups.update(&config.cgroup, &limits) {
        tracing::warn!(error = error.chain(), "the shim runs without limits");
    }
    // This can fail without `CAP_SYS_RESOURCE`, in which case the shim has no OOM protection.
    let _ = std::fs::write("/proc/self/oom_score_adj", "-998");
    Ok(())
}

/// Whether systemd is in the last phase of a shutdown, in which it waits 90 s for processes that ignore
/// SIGTERM.
fn is_machine_halting() -> bool {
    // The kernel truncates the process name `systemd-shutdown`.
    std::fs::read("/proc/1/comm").is_ok_and(|name| name == b"systemd-shutdow\n")
}

impl Shim {
    async fn event_loop(self: Rc<Self>) -> Result<()> {
        let mut exited = signal(SignalKind::child()).map_err(Error::system("handling SIGCHLD"))?;
        // Pods must survive a service manager that signals all processes. Only the runtime or a machine
        // shutdown stops a shim.
        let mut ignored = [
            signal(SignalKind::hangup()).map_err(Error::system("ignoring signals"))?,
            signal(SignalKind::interrupt()).map_err(Error::system("ignoring signals"))?,
            signal(SignalKind::terminate()).map_err(Error::system("ignoring signals"))?,
        ];
        let listener = sockets::bind(&self.config.socket)?;
        let listener =
            tokio::net::UnixListener::from_std(listener).map_err(Error::system("serving the socket"))?;
        self.reap();
        let [hangup, interrupt, terminate] = &mut ignored;
        let mut is_halting = false;
        loop {
            // Exiting without a pause process makes the sandbox not ready, so that the agent replaces it.
            let is_finished = (is_halting || self.has_lost_pause.get()) && self.waiting.borrow().is_empty();
            tokio::select! {
                _ = exited.recv() => self.reap(),
                _ = hangup.recv() => {}
                _ = interrupt.recv() => {}
                _ = terminate.recv() => is_halting = is_machine_halting(),
                () = tokio::time::sleep(SHIM_HALT_DELAY), if is_finished => return Ok(()),
                () = self.shutdown.notified() => return Ok(()),
                (stream, _) = listener::accept_unlimited(&listener) => {
                    tokio::task::spawn_local(self.clone().serve(stream));
                }
            }
        }
    }

    /// Reaps all exited children: containers, exec processes and reparented orphans.
    fn reap(self: &Rc<Self>) {
        // nix's `waitpid` would discard the status of a process that a real-time signal terminated.
        while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
            let signaled = status.terminating_signal().map(|signal| 128 + signal);
            let Some(code) = status.exit_status().or(signaled) else { continue };
            let pid = pid.as_raw_nonzero().get();
            if self.pause_pid == Some(pid) {
                self.has_lost_pause.set(true);
            }
            let waiting = self.waiting.borrow_mut().remove(&pid);
            if let Some(waiting) = waiting {
                // The waiter may have been dropped.
                let _ = waiting.send(code);
            } else if self.starting.get() > 0 {
                self.early.borrow_mut().insert(pid, code);
            }
        }
    }

    /// Returns a receiver for a child's exit code. Must be called before yielding to the event loop.
    fn exit_of(&self, pid: i32) -> oneshot::Receiver<i32> {
        let (sender, receiver) = oneshot::channel();
        match self.early.borrow_mut().remove(&pid) {
            // Cannot fail, because the receiver is still in scope.
            Some(code) => drop(sender.send(code)),
            None => drop(self.waiting.borrow_mut().insert(pid, sender)),
        }
        receiver
    }

    /// Marks a process start as in progress. Until the returned guard is dropped, the shim saves the exit
    /// codes of children that have no waiter yet.
    fn begin_start(&self) -> impl Drop + '_ {
        struct Starting<'a>(&'a Shim);
        impl Drop for Starting<'_> {
            fn drop(&mut self) {
                self.0.starting.set(self.0.starting.get() - 1);
                if self.0.starting.get() == 0 {
                    self.0.early.borrow_mut().clear();
                }
            }
        }
        self.starting.set(self.starting.get() + 1);
        Starting(self)
    }

    /// Opens a pidfd for a child to guard against PID reuse. Returns `None` if it was already reaped. Must be
    /// called before yielding to the event loop.
    fn open_pidfd(&self, pid: i32) -> Option<OwnedFd> {
        let pid = rustix::process::Pid::from_raw(pid).filter(|_| !self.early.borrow().contains_key(&pid))?;
        rustix::process::pidfd_open(pid, PidfdFlags::empty()).ok()
    }

    /// Whether a process is a child of the shim, including one that was just reaped.
    fn is_child(&self, pid: i32) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // The process name may contain `)`, so parse the state and parent PID after the last one.
        let parent = stat.rsplit_once(") ").and_then(|(_, rest)| rest.split(' ').nth(1)?.parse::<u32>().ok());
        parent == Some(std::process::id()) || self.early.borrow().contains_key(&pid)
    }

    fn container(&self, id: &str) -> Result<Rc<Container>> {
        let found = self.containers.borrow().get(id).cloned();
        found.ok_or_else(|| Error::NotFound { kind: "container", id: id.into() })
    }

    fn describe(&self) -> protocol::Description {
        protocol::Description {
            pid: std::process::id(),
            pause_pid: self.pause_pid,
            version: protocol::VERSION,
            containers: self.containers.borrow().values().map(|container| container.state()).collect(),
        }
    }

    fn end_pause(&self) {
        if let Some(pid) =
            self.pause_pid.filter(|_| !self.has_lost_pause.get()).and_then(rustix::process::Pid::from_raw)
        {
            // The process may have exited already.
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fork_that_panics_exits_instead_of_unwinding() {
        // The panic hook is process-wide, so the test runs itself in a child process.
        const PARENT: &str = "KONTIKI_TEST_SHIM_PID";
        if let Ok(parent) = std::env::var(PARENT) {
            exit_on_panic_in_forks(parent.parse().unwrap());
            panic!("in the fork");
        }
        let child = std::process::Command::new(std::env::current_exe().unwrap())
            .arg("a_fork_that_panics_exits_instead_of_unwinding")
            .env(PARENT, std::process::id().to_string())
            .output();
        assert_eq!(child.unwrap().status.code(), Some(init_process::NOT_STARTED));
    }
}
