//! Keeps one process running for each role.

use std::{
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use async_recursion::async_recursion as boxed;
use client::{backoff::Backoff, error::chain};
use operations::files::failed;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use tracing::{error, info, warn};

use super::{BINARY, Error, SUPERVISED, Unhealthy, lock};
use crate::config::{Config, Role};

/// How often the children are looked at. An adopted one may not be our child, so no signal tells of its end.
const POLL: Duration = Duration::from_millis(250);
/// The same while one is stopping, when each moment is downtime.
const STOP_POLL: Duration = Duration::from_millis(20);
/// Time that a child has to end after SIGTERM, and then after SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Wait until a child that has ended is started again.
const RESTART: Backoff = Backoff { first: Duration::from_millis(500), max: Duration::from_secs(10) };
/// A child that has run for this long starts the back-off anew.
const STABLE: Duration = Duration::from_secs(60);

/// The supervisor of this machine's roles. Cheap to clone.
#[derive(Clone)]
pub struct Supervisor(Arc<Shared>);

/// The state of one role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Child {
    /// Its process, if one runs.
    pub pid: Option<u32>,
    /// The binary of that process, or of the next one.
    pub binary: PathBuf,
    /// How often it has ended by itself since the last [`Supervisor::restart`].
    pub exits: u32,
}

struct Shared {
    config: Config,
    server: Slot,
    agent: Slot,
}

struct Slot {
    /// Held while the process is stopped on purpose, so that nobody else starts one.
    busy: tokio::sync::Mutex<()>,
    state: Mutex<State>,
}

struct State {
    role: Role,
    /// The binary of the next process.
    binary: PathBuf,
    process: Option<Process>,
    exits: u32,
    /// Short runs in a row.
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

    /// Stops the process of a role and starts one from `binary`, which is also what is started after a crash from now on. A new supervisor
    /// does not remember that: it adopts the process, and when that ends starts the installed binary, or that of an upgrade.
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

    /// Probes a role once; see [`health`](super::health()).
    #[boxed]
    pub async fn health(&self, role: Role) -> Result<(), Unhealthy> {
        super::health(self.config(), role).await
    }

    /// The state of a role.
    pub fn child(&self, role: Role) -> Child {
        let state = self.slot(role).state();
        let process = state.process.as_ref();
        let binary = process.map_or(&state.binary, |process| &process.binary).clone();
        Child { pid: process.map(|process| process.pid), binary, exits: state.exits }
    }

    /// Replaces this process with the supervisor of another binary, which adopts the children. Returns only if that fails.
    pub fn reexecute(&self, binary: &Path) -> Error {
        info!(binary = %binary.display(), "the supervisor executes another binary");
        // No child is started meanwhile.
        let _states = Role::ALL.map(|role| self.slot(role).state());
        kontiki::store::stderr::flush();
        failed("execute", binary)(Command::new(binary).arg("run").exec()).into()
    }

    /// Never returns.
    pub(super) async fn supervise(&self) {
        for role in Role::ALL.into_iter().filter(|role| !self.config().has(*role)) {
            // A supervisor with another configuration may have left it.
            self.stop_role(role).await;
        }
        loop {
            self.tend();
            tokio::time::sleep(POLL).await;
        }
    }

    /// Notices the children that have ended, and starts those that are due.
    pub(super) fn tend(&self) {
        for role in self.config().roles() {
            let slot = self.slot(role);
            if let Ok(_busy) = slot.busy.try_lock() {
                slot.state().tend();
            }
        }
    }

    /// The agent first: it may need this machine's server to the end.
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
                    // It may have ended just now.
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
    fn tend(&mut self) {
        if let Some((how, ran_for)) = self.reap() {
            self.failures = if ran_for < STABLE { self.failures } else { 0 };
            let wait = self.back_off();
            warn!(role = %self.role, how, ?wait, "ended, and is started again");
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
        let wait = RESTART.after(self.failures);
        self.next_start = Instant::now() + wait;
        wait
    }

    fn running(&mut self) -> Option<u32> {
        self.reap();
        self.adopt();
        self.process.as_ref().map(|process| process.pid)
    }

    /// Forgets a process that has ended. Returns how it ended, and how long it ran.
    fn reap(&mut self) -> Option<(String, Duration)> {
        let pid = self.process.as_ref()?.pid;
        let how = match waitpid(Some(to_pid(pid)?), WaitOptions::NOHANG) {
            Ok(None) => return None,
            Ok(Some((_, status))) => match status.terminating_signal() {
                Some(signal) => format!("signal {signal}"),
                None => format!("exit status {}", status.exit_status().unwrap_or_default()),
            },
            // It is the child of a supervisor that was killed.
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
        // `reap` waits for it by its id, as for one that was adopted.
        let pid = command.spawn().map_err(failed("execute", &self.binary))?.id();
        info!(role = %self.role, pid, binary = %self.binary.display(), "started");
        self.process = Some(Process { pid, binary: self.binary.clone(), since: Instant::now() });
        Ok(())
    }
}

fn to_pid(pid: u32) -> Option<Pid> {
    Pid::from_raw(i32::try_from(pid).ok()?)
}
