//! Executes upgrades on this machine. It runs in the supervisor, which keeps the old binary until the upgrade
//! is finalized, so a rollback depends on neither the new binary nor the API.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use async_recursion::async_recursion as boxed;
use client::error::chain;
use operations::{
    files::{remove, write_private},
    upgrade::{Connection, Instruction, Report, Spec, State, Target, is_finalized, pending_file},
};
use tokio::time::{Instant, sleep};
use tracing::{debug, error, info, warn};

use super::{
    Error, binary,
    crashes::Crashes,
    download::Download,
    record::{self, Record, Step},
    signature::UpgradeKey,
};
use crate::{
    config::Role,
    install,
    service::{self, BINARY, Supervisor, Unhealthy},
};

/// Intervals for polling the cluster for upgrade instructions: `BUSY_POLL` while this machine awaits its turn
/// in an upgrade, and `IDLE_POLL` otherwise.
const BUSY_POLL: Duration = Duration::from_secs(1);
const IDLE_POLL: Duration = Duration::from_secs(3);
/// The health probe interval after a restart during an upgrade, and how long the probes must succeed
/// continuously.
const PROBE: Duration = Duration::from_millis(500);
const STABLE: Duration = Duration::from_secs(5);
/// If an upgraded server becomes unhealthy after passing its initial health checks, it returns to the old
/// binary on its own once no server has responded for this long. During such an outage, the cluster cannot
/// instruct it to roll back.
const OUTAGE_MAX: Duration = Duration::from_secs(600);

/// Takes part in cluster upgrades on behalf of this machine. Never returns.
#[boxed]
pub async fn participate(supervisor: Supervisor) {
    let roles = supervisor.config().roles();
    let mut participants: Vec<Participant> =
        roles.into_iter().map(|role| Participant::new(&supervisor, role)).collect();
    // The server and the agent need the same binary, so they share one download.
    let mut download = None;
    loop {
        // Check that the server and the agent run the right binaries before sending any API requests, which
        // can be slow and depend on the local server.
        for participant in &mut participants {
            participant.guard().await;
        }
        let mut is_over = true;
        for participant in &mut participants {
            // A cloned machine must not report under the original machine's name.
            if operations::identity::is_from_another_machine(&supervisor.config().data_dir(participant.role))
            {
                is_over = false;
                continue;
            }
            let followed = Box::pin(participant.follow(&mut download)).await;
            if let Err(why) = &followed {
                match why {
                    Error::Server(_) | Error::Cluster(_) => {
                        debug!(why = chain(why), "cannot get the upgrade instruction")
                    }
                    _ => {
                        warn!(role = %participant.role, why = chain(why), "upgrade step failed, retrying")
                    }
                }
            }
            is_over &= followed.unwrap_or(false);
        }
        if participants.iter().all(|one| one.state() != Some(State::Fetching)) {
            download = None;
        }
        if is_over && let Err(why) = remove(&pending_file()) {
            warn!(why = chain(&why), "new data formats remain disabled");
        }
        if participants.iter().any(|one| one.has_finalized)
            && participants.iter().all(|one| one.record.is_none())
        {
            let why = supervisor.reexecute(Path::new(BINARY));
            error!(
                why = chain(&why),
                "the supervisor keeps running the old binary until the service restarts"
            );
            participants.iter_mut().for_each(|one| one.has_finalized = false);
        }
        let is_busy =
            participants.iter().any(|one| one.state().is_some_and(|state| state != State::Upgraded));
        sleep(if is_busy { BUSY_POLL } else { IDLE_POLL }).await;
    }
}

/// The reason for rolling back a binary.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Start(#[from] service::Error),
    #[error("the machine or its service restarted during the trial")]
    Interrupted,
    #[error("the {role} crashed{output}")]
    Crashed { role: Role, output: String },
    #[error("the {role} keeps crashing{output}")]
    CrashLoop { role: Role, output: String },
    #[error("no server has responded for {OUTAGE_MAX:?}")]
    Outage(#[source] Unhealthy),
    #[error("not healthy after {0:?}")]
    Timeout(Duration, #[source] Unhealthy),
}

impl Failure {
    /// Returns the state that follows this failure. A single failure may be the machine's or the network's, so
    /// the new binary gets a second trial, which starts once the old binary is healthy.
    fn verdict(&self, is_second_trial: bool) -> State {
        if is_second_trial || matches!(self, Self::CrashLoop { .. }) {
            State::Failed
        } else {
            State::Prepared
        }
    }
}

/// The upgrade state of this machine's server or agent.
struct Participant {
    supervisor: Supervisor,
    role: Role,
    record: Option<Record>,
    crashes: Crashes,
    /// The last time that the supervised process was healthy or any server responded.
    last_contact: Instant,
    /// Whether the installed binary has become newer than this process.
    has_finalized: bool,
}

impl Participant {
    fn new(supervisor: &Supervisor, role: Role) -> Self {
        let (supervisor, record) = (supervisor.clone(), Record::read(role));
        Self {
            supervisor,
            role,
            record,
            crashes: Crashes::default(),
            last_contact: Instant::now(),
            has_finalized: false,
        }
    }

    /// Ensures that the correct binary is running, using only local state.
    async fn guard(&mut self) {
        let Some(Record { instruction, report }) = self.record.clone() else { return };
        let Ok(new) = binary::path(&instruction.spec) else { return };
        let runs_new = self.supervisor.child(self.role).binary == new;
        let failure = match report.state {
            State::Trying => Some(Failure::Interrupted),
            State::Upgraded if runs_new => self.watch().await.err(),
            // The supervisor adopted a process that runs a different binary.
            State::Upgraded => self.restart(&new).await.err().map(Failure::from),
            State::Prepared if self.first_failure().is_none() => None,
            State::Prepared | State::Failed | State::Returned if runs_new => {
                self.run_old(&instruction).await;
                None
            }
            State::Fetching | State::Prepared | State::Failed | State::Returned | State::Committed => None,
        };
        if let Some(why) = failure {
            self.abort(&instruction, why).await;
        }
    }

    /// Returns why the first trial failed, if the second one is due or under way.
    fn first_failure(&self) -> Option<&str> {
        let Report { state, message } = &self.record.as_ref()?.report;
        (matches!(state, State::Prepared | State::Trying) && !message.is_empty()).then_some(message)
    }

    /// Fails if the new binary has stopped working after passing its initial health checks.
    async fn watch(&mut self) -> Result<(), Failure> {
        if self.crashes.observe(self.supervisor.child(self.role).exits, Instant::now()) {
            return Err(Failure::CrashLoop { role: self.role, output: self.last_error() });
        }
        if self.role == Role::Server && self.last_contact.elapsed() > OUTAGE_MAX {
            let health = self.supervisor.health(self.role).await;
            health.map_err(Failure::Outage)?;
            self.last_contact = Instant::now();
        }
        Ok(())
    }

    /// Fetches the instruction, executes one step and reports the result. Returns `true` if no upgrade is in
    /// progress.
    async fn follow(&mut self, download: &mut Option<Download>) -> Result<bool, Error> {
        let (config, role) = (self.supervisor.config(), self.role);
        let mut connection = match role {
            Role::Server => Connection::of_server(&config.data_dir(role), config.api_port())?,
            Role::Agent => Connection::of_node(&config.data_dir(role))?,
        };
        if let Some(record) = &self.record {
            connection.learn(&record.instruction);
        }
        let instruction = connection.instruction().await?;
        self.last_contact = Instant::now();
        // If the upgrade object is missing, for example after a restore, keep the current binary.
        let Some(instruction) = instruction else {
            return Ok(!matches!(self.state(), Some(State::Upgraded | State::Committed)));
        };
        connection.learn(&instruction);
        let missed = self.record.as_ref().and_then(|record| record.missed_end(&instruction));
        let is_current = missed.is_none();
        let instruction = missed.unwrap_or(instruction);
        let is_over = matches!(instruction.target, Target::Finalized | Target::RolledBack);
        if !is_over && is_finalized() {
            binary::create_directory()?;
            write_private(&pending_file(), b"")?;
        }
        let state = self.report_on(&instruction).map(|report| report.state);
        match record::next(state, instruction.target) {
            // Report to the controller first, before the download saturates the link.
            Some(Step::Prepare) if instruction.report.is_none() => {
                self.remember(&instruction, State::Fetching, String::new())
            }
            Some(Step::Prepare) => {
                let prepared = self.prepare(&instruction.spec, &mut connection, download).await;
                let (state, message) = prepared.unwrap_or_else(|why| (State::Failed, chain(&why)));
                self.remember(&instruction, state, message);
            }
            Some(Step::Try) => self.try_new(&instruction).await?,
            Some(Step::Return) => {
                self.remember(&instruction, State::Returned, String::new());
                self.run_old(&instruction).await;
            }
            Some(Step::Commit) => self.commit(&instruction).await?,
            Some(Step::Forget) => {
                Record::remove(role)?;
                self.has_finalized |= self.state() == Some(State::Committed);
                self.record = None;
            }
            None => {}
        }
        if let Some(report) = self.report_on(&instruction)
            && !is_over
            && instruction.report.as_ref() != Some(report)
        {
            connection.report(&instruction.spec.id, report).await?;
        }
        Ok(is_current && is_over && self.record.is_none())
    }

    /// Downloads the binary for one time slice, and verifies it once complete. Returns the state and message
    /// to report.
    async fn prepare(
        &self,
        spec: &Spec,
        connection: &mut Connection,
        shared: &mut Option<Download>,
    ) -> Result<(State, String), Error> {
        if spec.size_bytes > binary::BYTES_MAX {
            return Err(Error::TooLarge);
        }
        let (new, key) = (binary::path(spec)?, UpgradeKey::pinned()?);
        let mut download = shared.take().filter(|download| download.is_of(spec));
        if download.is_none() {
            let running = Role::ALL.map(|role| self.supervisor.child(role).binary);
            let kept: Vec<PathBuf> = running.into_iter().chain([new.clone()]).collect();
            binary::create_directory()?;
            binary::remove_except(&kept);
            if binary::is_present(spec).await? {
                binary::check_space(spec.size_bytes, 1)?;
            } else {
                binary::check_space(spec.size_bytes, 2)?;
                download = Some(Download::new(spec, binary::Partial::new("download"))?);
            }
        }
        if let Some(mut download) = download {
            if !download.advance(connection).await? {
                return Ok((State::Fetching, shared.insert(download).progress()));
            }
            download.finish().await?;
        }
        binary::preflight(&new, &spec.signature, &key, Path::new(BINARY)).await?;
        Ok((State::Prepared, String::new()))
    }

    async fn try_new(&mut self, instruction: &Instruction) -> Result<(), Error> {
        let new = binary::path(&instruction.spec)?;
        let message = self.first_failure().unwrap_or_default().to_owned();
        if !message.is_empty() && self.supervisor.health(self.role).await.is_err() {
            return Ok(());
        }
        // Verify the signature again, because the pinned public key may have been replaced since the
        // preflight check.
        let verified = async { UpgradeKey::pinned()?.verify(&new, &instruction.spec.signature).await };
        if let Err(why) = verified.await {
            self.remember(instruction, State::Failed, chain(&why));
            return Ok(());
        }
        // The `Trying` state must be on disk before the new binary starts, so a write error fails this step.
        // For other states, it is only logged.
        let report = Report { state: State::Trying, message };
        Record { instruction: instruction.clone(), report }.write(self.role)?;
        info!(role = %self.role, version = instruction.spec.version, "trying the new binary");
        match self.restart_and_verify(&new, instruction).await {
            Ok(()) => self.remember(instruction, State::Upgraded, String::new()),
            Err(why) => self.abort(instruction, why).await,
        }
        Ok(())
    }

    async fn abort(&mut self, instruction: &Instruction, why: Failure) {
        self.remember(instruction, why.verdict(self.first_failure().is_some()), chain(&why));
        self.run_old(instruction).await;
    }

    /// Restarts the old binary and waits until it is healthy or times out, so that the next server does not
    /// restart too early.
    async fn run_old(&mut self, instruction: &Instruction) {
        if let Err(why) = self.restart_and_verify(Path::new(BINARY), instruction).await {
            warn!(role = %self.role, why = chain(&why), "the old binary is not healthy either");
        }
    }

    async fn commit(&mut self, instruction: &Instruction) -> Result<(), Error> {
        if !binary::is_present(&instruction.spec).await? {
            // Delete the saved upgrade state, so that this machine repeats the download and tries the new
            // binary again.
            self.record = None;
            return Record::remove(self.role);
        }
        let (new, has_passed) = (binary::path(&instruction.spec)?, self.state() == Some(State::Upgraded));
        if !has_passed {
            // Run the preflight check again. It may be what failed earlier, and an instruction to commit the
            // upgrade must not bypass it.
            let key = UpgradeKey::pinned()?;
            binary::preflight(&new, &instruction.spec.signature, &key, Path::new(BINARY)).await?;
        }
        install::place_binary(&new)?;
        if !has_passed {
            self.restart(Path::new(BINARY)).await?;
        }
        self.remember(instruction, State::Committed, String::new());
        Ok(())
    }

    /// Restarts the server or agent from `binary`. A server that leads the store transfers leadership as it
    /// stops.
    async fn restart(&mut self, binary: &Path) -> Result<(), service::Error> {
        (self.crashes, self.last_contact) = (Crashes::default(), Instant::now());
        self.supervisor.restart(self.role, binary).await
    }

    /// Restarts the server or agent from `binary`, and waits until it has stayed healthy for `STABLE`.
    async fn restart_and_verify(&mut self, binary: &Path, instruction: &Instruction) -> Result<(), Failure> {
        self.restart(binary).await?;
        let (started, limit) = (Instant::now(), Duration::from_secs(instruction.spec.timeout_seconds));
        let mut healthy_since = None;
        loop {
            sleep(PROBE).await;
            let health = self.supervisor.health(self.role).await;
            if self.supervisor.child(self.role).exits > 0 {
                return Err(Failure::Crashed { role: self.role, output: self.last_error() });
            }
            match health {
                Ok(()) if healthy_since.get_or_insert_with(Instant::now).elapsed() >= STABLE => return Ok(()),
                Ok(()) => {}
                Err(why) if started.elapsed() > limit => {
                    return Err(Failure::Timeout(limit, why));
                }
                Err(_) => healthy_since = None,
            }
        }
    }

    /// Records the role's upgrade state. Write errors are only logged, because a full disk must not block a
    /// rollback. A stale record is safe: it causes the machine either to run the old binary or to repeat a
    /// step.
    fn remember(&mut self, instruction: &Instruction, state: State, message: String) {
        info!(role = %self.role, ?state, why = message, "upgrade");
        let record = Record { instruction: instruction.clone(), report: Report { state, message } };
        if let Err(why) = record.write(self.role) {
            warn!(why = chain(&why), "cannot record the state of the upgrade");
        }
        self.record = Some(record);
    }

    /// Returns the child's exit error as a message suffix, or an empty string.
    fn last_error(&self) -> String {
        service::last_error(self.role).map(|error| format!(": {error}")).unwrap_or_default()
    }

    fn state(&self) -> Option<State> {
        self.record.as_ref().map(|record| record.report.state)
    }

    /// Returns the recorded report, unless it belongs to a different upgrade.
    fn report_on(&self, instruction: &Instruction) -> Option<&Report> {
        self.record.as_ref().filter(|record| record.is_of(&instruction.spec)).map(|record| &record.report)
    }
}
