//! Startup, liveness and readiness probes, with one task per probe of a running container.
//!
//! Each task lives as long as one container instance. It stores its result in the pod's [`Set`] and notifies
//! the pod's worker, which reads the results as [`Health`].

pub mod check;
mod counts;
pub mod http;
mod pause;
mod schedule;
mod tally;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Probe};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore, watch},
    task::JoinSet,
    time::Instant,
};

use self::{
    check::{ProbeResult, Subject},
    schedule::Schedule,
    tally::Tally,
};
pub use self::{counts::Counts, pause::Pauses};
use crate::{
    host::Host,
    sys::{Clock, clock},
};

/// The type of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProbeKind {
    /// Checks that the container has started. The other probes wait for it.
    Startup,
    /// Checks whether the container must be restarted.
    Liveness,
    /// Checks whether the container can receive traffic.
    Readiness,
}

impl ProbeKind {
    /// Returns the name used in events.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Startup => "Startup",
            Self::Liveness => "Liveness",
            Self::Readiness => "Readiness",
        }
    }

    fn of(self, container: &Container) -> Option<&Probe> {
        match self {
            Self::Startup => container.startup_probe.as_ref(),
            Self::Liveness => container.liveness_probe.as_ref(),
            Self::Readiness => container.readiness_probe.as_ref(),
        }
    }
}

const PROBE_KINDS: [ProbeKind; 3] = [ProbeKind::Startup, ProbeKind::Liveness, ProbeKind::Readiness];

/// Whether a container has a probe.
pub fn has_any(container: &Container) -> bool {
    PROBE_KINDS.iter().any(|probe_kind| probe_kind.of(container).is_some())
}

/// Copies the fields of a container that its probes read. The copy lives as long as the container, and the
/// environment of a real application takes tens of kilobytes.
pub(crate) fn subset(container: &Container) -> Container {
    let has_exec = PROBE_KINDS.iter().filter_map(|kind| kind.of(container)).any(|probe| probe.exec.is_some());
    Container {
        name: container.name.clone(),
        ports: container.ports.clone(),
        env: container.env.as_ref().filter(|_| has_exec).cloned(),
        startup_probe: container.startup_probe.clone(),
        liveness_probe: container.liveness_probe.clone(),
        readiness_probe: container.readiness_probe.clone(),
        ..Container::default()
    }
}

/// A callback that receives the container name and the result of each probe.
pub type Report = Arc<dyn Fn(&str, ProbeKind, &ProbeResult) + Send + Sync>;

type Key = (String, ProbeKind);

/// The probes of one pod.
pub struct Set {
    context: Arc<Context>,
    tasks: JoinSet<()>,
    running: BTreeMap<Key, tokio::task::AbortHandle>,
}

/// The state that the probes of one pod share.
struct Context {
    verdicts: Mutex<BTreeMap<Key, bool>>,
    changed: Arc<Notify>,
    /// Notifies probes that are waiting for the startup probe when a result changes.
    verdict_given: watch::Sender<()>,
    at_once: Arc<Semaphore>,
    host: Arc<dyn Host>,
    clock: Clock,
    report: Report,
}

/// The probe state of one container instance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// Whether the postStart hook and the startup probe have completed.
    pub started: bool,
    /// Whether the readiness probe is passing or is not configured.
    pub ready: bool,
    /// The liveness probe reached its failure threshold.
    pub liveness_failed: bool,
    /// The startup probe reached its failure threshold.
    pub startup_failed: bool,
}

/// A running container that is to be probed.
pub struct ProbeTarget {
    /// The probe target.
    pub subject: Subject,
    /// When the container started.
    pub started_at: Timestamp,
    /// This instance's last reported `(started, ready)` state, if any. Keeps pods ready across an agent
    /// restart.
    pub before: Option<(bool, bool)>,
}

impl Set {
    /// Creates an empty set. `changed` is notified when a probe's state changes, and `report` receives every
    /// result.
    pub fn new(
        host: Arc<dyn Host>,
        clock: Clock,
        at_once: Arc<Semaphore>,
        changed: Arc<Notify>,
        report: Report,
    ) -> Self {
        let (verdicts, verdict_given) = (Mutex::default(), watch::Sender::new(()));
        let context = Arc::new(Context { verdicts, changed, verdict_given, at_once, host, clock, report });
        Self { context, tasks: JoinSet::new(), running: BTreeMap::new() }
    }

    /// Starts the probes of these containers and stops all others.
    pub fn reconcile(&mut self, containers: Vec<ProbeTarget>) {
        while self.tasks.try_join_next().is_some() {}
        let ids: BTreeSet<&str> = containers.iter().map(|c| c.subject.container_id.as_str()).collect();
        self.running.retain(|(id, _), task| {
            let stays = ids.contains(id.as_str());
            if !stays {
                task.abort();
            }
            stays
        });
        self.context.verdicts.lock().retain(|(id, _), _| ids.contains(id.as_str()));
        for container in &containers {
            for probe_kind in PROBE_KINDS {
                let key = (container.subject.container_id.clone(), probe_kind);
                if let Some(probe) = probe_kind.of(&container.subject.container)
                    && !self.running.contains_key(&key)
                {
                    let task = self.spawn(container, probe_kind, probe.clone());
                    self.running.insert(key, task);
                }
            }
        }
    }

    /// Stops the liveness and startup probes of the current containers for good, and keeps their results.
    pub fn stop_liveness_and_startup(&self) {
        for ((_, probe_kind), task) in &self.running {
            if *probe_kind != ProbeKind::Readiness {
                task.abort();
            }
        }
    }

    /// Returns the probe state of a running container.
    pub fn health(&self, id: &str, container: &Container) -> Health {
        let verdicts = self.context.verdicts.lock();
        let verdict = |probe_kind: ProbeKind| verdicts.get(&(id.to_owned(), probe_kind)).copied();
        let started = container.startup_probe.is_none() || verdict(ProbeKind::Startup) == Some(true);
        Health {
            started,
            ready: container.readiness_probe.is_none() || verdict(ProbeKind::Readiness) == Some(true),
            liveness_failed: verdict(ProbeKind::Liveness) == Some(false),
            startup_failed: verdict(ProbeKind::Startup) == Some(false),
        }
    }

    fn spawn(
        &mut self,
        container: &ProbeTarget,
        probe_kind: ProbeKind,
        probe: Probe,
    ) -> tokio::task::AbortHandle {
        let key = (container.subject.container_id.clone(), probe_kind);
        let before = container.before.and_then(|(started, ready)| match probe_kind {
            ProbeKind::Startup => started.then_some(true),
            ProbeKind::Readiness => Some(ready),
            ProbeKind::Liveness => None,
        });
        if let Some(verdict) = before {
            self.context.verdicts.lock().insert(key.clone(), verdict);
        }
        let task = Task {
            key,
            probe,
            probe_kind,
            subject: container.subject.clone(),
            started_at: container.started_at,
            has_startup: container.subject.container.startup_probe.is_some(),
            context: Arc::clone(&self.context),
        };
        self.tasks.spawn(Box::new(task).run())
    }
}

struct Task {
    key: Key,
    probe: Probe,
    probe_kind: ProbeKind,
    subject: Subject,
    started_at: Timestamp,
    has_startup: bool,
    context: Arc<Context>,
}

impl Task {
    async fn run(self: Box<Self>) {
        let delay_s = self.probe.initial_delay_seconds.and_then(|seconds| u64::try_from(seconds).ok());
        // The start time can be in the future if the clock was set back.
        let started_at = self.started_at.min(self.context.clock.now());
        let first = clock::after(started_at, Duration::from_secs(delay_s.unwrap_or(0)));
        self.context.clock.sleep_until(first).await;
        let mut verdicts = self.context.verdict_given.subscribe();
        while self.is_early() && verdicts.changed().await.is_ok() {}
        let (schedule, origin) = (Schedule::new(self.probe_kind, &self.probe), Instant::now());
        let (mut tally, mut at) = (Tally::new(&self.probe), schedule.first());
        while !self.is_over() {
            tokio::time::sleep_until(origin + at).await;
            // Runs that were missed during a slow probe or a stall are not made up for.
            at = origin.elapsed();
            let result = self.check().await;
            let has_failed = matches!(result, Some(ProbeResult::Failure(_) | ProbeResult::Error(_)));
            if let Some(result) = result.filter(|_| !has_failed || schedule.counts_failure(at)) {
                self.take(&mut tally, &result);
            }
            at = schedule.next(at, has_failed, self.verdict() == Some(true));
        }
    }

    /// Runs the probe once. Returns `None` if the pod's probes are paused.
    async fn check(&self) -> Option<ProbeResult> {
        if self.is_paused() {
            return None;
        }
        let permit = self.context.at_once.acquire().await.ok()?;
        let mut check = self.context.host.probe(&self.subject, self.probe_kind, &self.probe);
        let in_turn = tokio::time::timeout(crate::limits::PROBE_PERMIT_HOLD_MAX, &mut check).await;
        drop(permit);
        let result = match in_turn {
            Ok(result) => result,
            Err(_) => check.await,
        };
        (!self.is_paused()).then_some(result)
    }

    fn verdict(&self) -> Option<bool> {
        self.context.verdicts.lock().get(&self.key).copied()
    }

    fn is_paused(&self) -> bool {
        self.subject.pauses.contains(&self.subject.pod_uid)
    }

    /// Whether this is a liveness or readiness probe that must still wait for the startup probe.
    fn is_early(&self) -> bool {
        let startup = || self.context.verdicts.lock().get(&(self.key.0.clone(), ProbeKind::Startup)).copied();
        self.probe_kind != ProbeKind::Startup && self.has_startup && startup() != Some(true)
    }

    /// Whether probing should stop: a startup probe has reached a threshold, or a liveness probe has failed.
    fn is_over(&self) -> bool {
        let verdict = self.verdict();
        match self.probe_kind {
            ProbeKind::Startup => verdict.is_some(),
            ProbeKind::Liveness => verdict == Some(false),
            ProbeKind::Readiness => false,
        }
    }

    fn take(&self, tally: &mut Tally, result: &ProbeResult) {
        (self.context.report)(&self.subject.container.name, self.probe_kind, result);
        // As upstream, a probe that could not be run says nothing about the container.
        if matches!(result, ProbeResult::Error(_)) {
            return;
        }
        let Some(verdict) = tally.count(matches!(result, ProbeResult::Success | ProbeResult::Warning(_)))
        else {
            return;
        };
        if self.context.verdicts.lock().insert(self.key.clone(), verdict) != Some(verdict) {
            self.context.changed.notify_one();
            self.context.verdict_given.send_replace(());
        }
    }
}
