//! Keeps this machine's server and agent processes running.

use std::{
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use async_recursion::async_recursion as boxed;
use client::{error::chain, timers};
use operations::files::failed;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use tracing::{error, info, warn};

use super::{BINARY, Error, SUPERVISED, Unhealthy, lock};
use crate::config::{Config, Role};

/// Polling interval while a child is stopping. It is short, because any delay is downtime.
const STOP_POLL: Duration = Duration::from_millis(20);
/// Time that a child has to exit after SIGTERM, and again after SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// The backoff resets after a child has run for this long.
pub(crate) const STABLE: Duration = Duration::from_secs(60);

/// The supervisor of this machine's server and agent processes. Cheap to clone.
#[derive(Clone)]
pub struct Supervisor(Arc<Shared>);

/// The state of the supervised server or agent process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Child {
    /// The process ID, if running.
    pub pid: Option<u32>,
    /// The binary of the running process, or otherwise of the next process.
    pub binary: PathBuf,
    /// Number of unexpected exits since the last [`Supervisor::restart`].
    pub exits: u32,
}

struct Shared {
    config: Config,
    server: Slot,
    agent: Slot,
}

struct Slot {
    /// Held during an intentional stop, to prevent an automatic restart.
    busy: tokio::sync::Mutex<()>,
    state: Mutex<State>,
}

struct State {
    role: Role,
    /// The binary to run at the next start.
    binary: PathBuf,
    process: Option<Process>,
    exits: u32,
    /// Number of consecutive short-lived runs.
    failures: u32,
    next_start: Instant,
}

struct Process {
    pid: u32,
    binary: PathBuf,
    since: Instant,
}

impl Supervisor {
    pub(super) fn new(config: Config, first_binary: fn(Role) -> Option<PathBuf>) -> Self {
        let slot = |role| {
            let binary = first_binary(role).unwrap_or_else(|| BINARY.into());
            let next_start = Instant::now();
            let state = State { role, binary, process: None, exits: 0, failures: 0, next_start };
            Slot { busy: tokio::sync::Mutex::new(()), state: Mutex::new(state) }
        };
        Self(Arc::new(Shared { config, server: slot(Role::Server), agent: slot(Role::Agent) }))
    }

    /// The configuration as it was when the service started.
    pub fn config(&self) -> &Config {
        &self.0.config
    }

    /// Restarts a role from `binary`, which is also used for later restarts after a crash. The choice of
    /// binary is not persisted. A new supervisor adopts the running process, and when that process exits,
    /// starts the installed binary or the binary of a pending upgrade.
    #[boxed]
    pub async fn restart(&self, role: Role, binary: &Path) -> Result<(), Error> {
        if !self.config().has(role) {
            return Err(Error::NoSuchRole(role));
        }
        let slot = self.slot(role);
        let _busy = slot.busy.lock().await;
        slot.state().binary = binary.to_owned();
        slot.stop().await?;
        let mut state = slot.state();
        (state.exits, state.failures) = (0, 0);
        state.start()
    }

    /// Restarts a role from the binary that it would use after a crash.
    pub(super) async fn restart_same_binary(&self, role: Role) -> Result<(), Error> {
        let binary = self.slot(role).state().binary.clone();
        self.restart(role, &binary).await
    }

    /// Probes the server or the agent once; see [`health`](super::health()).
    #[boxed]
    pub async fn health(&self, role: Role) -> Result<(), Unhealthy> {
        super::health(self.config(), role).await
    }

    /// Returns the state of the server or agent process.
    pub fn child(&self, role: Role) -> Child {
        let state = self.slot(role).state();
        let process = state.process.as_ref();
        let binary = process.map_or(&state.binary, |process| &process.binary).clone();
        Child { pid: process.map(|process| process.pid), binary, exits: state.exits }
    }

    /// Re-executes the supervisor from `binary`. The new supervisor adopts the child processes. Returns only
    /// on failure.
    pub fn reexecute(&self, binary: &Path) -> Error {
        info!(binary = %binary.display(), "re-executing the supervisor");
        // Hold the locks, so that no child is started before the exec.
        let _states = Role::ALL.map(|role| self.slot(role).state());
        kontiki::store::stderr::flush();
        failed("execute", binary)(Command::new(binary).arg("run").exec()).into()
    }

    /// Runs the supervision loop. Never returns.
    pub(super) async fn supervise(&self) {
        for role in Role::ALL.into_iter().filter(|role| !self.config().has(*role)) {
            // A previous supervisor with a different configuration may have left this role running.
            self.stop_role(role).await;
        }
        loop {
            self.reconcile();
            tokio::time::sleep(timers::SUPERVISOR_POLL).await;
        }
    }

    /// Reaps exited children, and restarts those whose backoff has elapsed.
    pub(super) fn reconcile(&self) {
        for role in self.config().roles() {
            let slot = self.slot(role);
            if let Ok(_busy) = slot.busy.try_lock() {
                slot.state().reconcile();
            }
        }
    }

    /// Stops both roles. The agent stops first, because it may need the local server during shutdown.
    pub(super) async fn stop(&self) {
        for role in [Role::Agent, Role::Server] {
            self.stop_role(role).await;
        }
    }

    async fn stop_role(&self, role: Role) {
        if let Err(why) = self.slot(role).stop().await {
            error!(%role, error = chain(&why), "cannot stop");
        }
    }

    fn slot(&self, role: Role) -> &Slot {
        match role {
            Role::Server => &self.0.server,
            Role::Agent => &self.0.agent,
        }
    }
}

impl Slot {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn stop(&self) -> Result<(), Error> {
        for signal in [Signal::TERM, Signal::KILL] {
            let deadline = Instant::now() + STOP_TIMEOUT;
            let mut signalled = None;
            while Instant::now() < deadline {
                let running = self.state().running();
                let Some(pid) = running else { return Ok(()) };
                if let Some(pid) = to_pid(pid).filter(|_| signalled != running) {
                    // The process may have just exited.
                    let _ = kill_process(pid, signal);
                }
                signalled = running;
                tokio::time::sleep(STOP_POLL).await;
            }
        }
        Err(Error::Unkillable(self.state().role))
    }
}

impl State {
    fn reconcile(&mut self) {
        if let Some((how, ran_for)) = self.reap() {
            self.failures = if ran_for < STABLE { self.failures } else { 0 };
            let wait = self.back_off();
            warn!(role = %self.role, how, ?wait, "process exited, restarting");
        }
        self.adopt();
        if self.process.is_none()
            && Instant::now() >= self.next_start
            && let Err(why) = self.start()
        {
            let wait = self.back_off();
            error!(role = %self.role, error = chain(&why), ?wait, "cannot start");
        }
    }

    fn back_off(&mut self) -> Duration {
        (self.exits, self.failures) = (self.exits.saturating_add(1), self.failures.saturating_add(1));
        let wait = timers::SUPERVISOR_RESTART.delay(self.failures);
        self.next_start = Instant::now() + wait;
        wait
    }

    fn running(&mut self) -> Option<u32> {
        self.reap();
        self.adopt();
        self.process.as_ref().map(|process| process.pid)
    }

    /// Reaps the process if it has exited. Returns its exit status and how long it ran.
    fn reap(&mut self) -> Option<(String, Duration)> {
        let pid = self.process.as_ref()?.pid;
        let how = match waitpid(Some(to_pid(pid)?), WaitOptions::NOHANG) {
            Ok(None) => return None,
            Ok(Some((_, status))) => match status.terminating_signal() {
                Some(signal) => format!("signal {signal}"),
                None => format!("exit status {}", status.exit_status().unwrap_or_default()),
            },
            // The process was adopted from a killed supervisor, so it is not our child.
            Err(_) if lock::pid(self.role) == Some(pid) => return None,
            Err(_) => "unknown".to_owned(),
        };
        Some((how, self.process.take()?.since.elapsed()))
    }

    fn adopt(&mut self) {
        if self.process.is_none()
            && let Some(pid) = lock::pid(self.role)
        {
            let binary = std::fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
            info!(role = %self.role, pid, "adopted");
            self.process = Some(Process { pid, binary, since: Instant::now() });
        }
    }

    fn start(&mut self) -> Result<(), Error> {
        let mut command = Command::new(&self.binary);
        command.args([self.role.as_str(), SUPERVISED]).env_remove("NOTIFY_SOCKET").stdin(Stdio::null());
        // Only the PID is kept, because `reap` waits by PID for both spawned and adopted processes.
        let pid = command.spawn().map_err(failed("execute", &self.binary))?.id();
        info!(role = %self.role, pid, binary = %self.binary.display(), "started");
        self.process = Some(Process { pid, binary: self.binary.clone(), since: Instant::now() });
        Ok(())
    }
}

fn to_pid(pid: u32) -> Option<Pid> {
    Pid::from_raw(i32::try_from(pid).ok()?)
}
