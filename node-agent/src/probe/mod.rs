//! Startup, liveness and readiness probes: one task per probe of a running container, and what they found.
//!
//! A task belongs to one incarnation of a container and ends with it. It writes its verdict into the pod's
//! [`Set`] and rings the pod's worker; the worker reads verdicts as [`Health`] and decides.

pub mod check;
pub mod http;
mod pause;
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
};

pub use self::pause::Pauses;
use self::{
    check::{Finding, Subject},
    tally::Tally,
};
use crate::{
    host::Host,
    sys::{Clock, clock},
};

/// What a probe is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// Whether the container has come up; the others wait for it.
    Startup,
    /// Whether it has to be restarted.
    Liveness,
    /// Whether it may be sent requests.
    Readiness,
}

impl Purpose {
    /// As events name it.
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

const PURPOSES: [Purpose; 3] = [Purpose::Startup, Purpose::Liveness, Purpose::Readiness];

/// Whether a container has a probe.
pub fn has_any(container: &Container) -> bool {
    PURPOSES.iter().any(|purpose| purpose.of(container).is_some())
}

/// Bad news of a probe, for an event.
pub type Report = Arc<dyn Fn(&str, Purpose, &Finding) + Send + Sync>;

type Key = (String, Purpose);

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
    /// Tells the probes that wait for a startup probe of each new verdict.
    verdict_given: watch::Sender<()>,
    at_once: Arc<Semaphore>,
    host: Arc<dyn Host>,
    clock: Clock,
    report: Report,
}

/// What probes found out about one incarnation of a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// The postStart hook and the startup probe are done.
    pub started: bool,
    /// The readiness probe succeeds, or there is none.
    pub ready: bool,
    /// The liveness probe gave up.
    pub liveness_failed: bool,
    /// The startup probe gave up.
    pub startup_failed: bool,
}

/// A running container that is to be probed.
pub struct Probed {
    /// Against what.
    pub subject: Subject,
    /// When the container started.
    pub started_at: Timestamp,
    /// What the API last said about this very incarnation, if it did: an agent restart must not make pods
    /// look unready until they are probed again.
    pub before: Option<(bool, bool)>,
}

impl Set {
    /// No probes yet. `changed` is rung after every new verdict; `report` is told every finding but success.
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

    /// Runs the probes of exactly these containers.
    pub fn reconcile(&mut self, containers: Vec<Probed>) {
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
            for purpose in PURPOSES {
                let key = (container.subject.container_id.clone(), purpose);
                if let Some(probe) = purpose.of(&container.subject.container)
                    && !self.running.contains_key(&key)
                {
                    let task = self.spawn(container, purpose, probe.clone());
                    self.running.insert(key, task);
                }
            }
        }
    }

    /// What is known of a running container.
    pub fn health(&self, id: &str, container: &Container) -> Health {
        let verdicts = self.context.verdicts.lock();
        let verdict = |purpose: Purpose| verdicts.get(&(id.to_owned(), purpose)).copied();
        let started = container.startup_probe.is_none() || verdict(Purpose::Startup) == Some(true);
        Health {
            started,
            ready: container.readiness_probe.is_none() || verdict(Purpose::Readiness) == Some(true),
            liveness_failed: verdict(Purpose::Liveness) == Some(false),
            startup_failed: verdict(Purpose::Startup) == Some(false),
        }
    }

    fn spawn(&mut self, container: &Probed, purpose: Purpose, probe: Probe) -> tokio::task::AbortHandle {
        let key = (container.subject.container_id.clone(), purpose);
        let before = container.before.and_then(|(started, ready)| match purpose {
            Purpose::Startup => started.then_some(true),
            Purpose::Readiness => Some(ready),
            Purpose::Liveness => None,
        });
        if let Some(verdict) = before {
            self.context.verdicts.lock().insert(key.clone(), verdict);
        }
        let task = Task {
            key,
            probe,
            purpose,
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
    purpose: Purpose,
    subject: Subject,
    started_at: Timestamp,
    has_startup: bool,
    context: Arc<Context>,
}

impl Task {
    async fn run(self: Box<Self>) {
        let seconds = |value: Option<i32>, default: u64| {
            Duration::from_secs(value.and_then(|v| u64::try_from(v).ok()).unwrap_or(default))
        };
        let period = seconds(self.probe.period_seconds, 10).max(Duration::from_secs(1));
        // The start is in the future if the clock was set back.
        let started_at = self.started_at.min(self.context.clock.now());
        let first = clock::after(started_at, seconds(self.probe.initial_delay_seconds, 0));
        self.context.clock.sleep_until(first).await;
        let mut verdicts = self.context.verdict_given.subscribe();
        while self.is_early() && verdicts.changed().await.is_ok() {}
        let mut tally = Tally::new(&self.probe);
        let mut ticks = tokio::time::interval(period);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            if self.is_over() {
                return;
            }
            if self.is_paused() {
                continue;
            }
            let Ok(permit) = self.context.at_once.acquire().await else { return };
            let mut check = self.context.host.probe(&self.subject, self.purpose, &self.probe);
            let in_turn = tokio::time::timeout(crate::limits::PROBE_TURN_MAX, &mut check).await;
            drop(permit);
            let finding = match in_turn {
                Ok(finding) => finding,
                Err(_) => check.await,
            };
            if !self.is_paused() {
                self.take(&mut tally, &finding);
            }
        }
    }

    fn is_paused(&self) -> bool {
        self.subject.pauses.contains(&self.subject.pod_uid)
    }

    /// Liveness and readiness wait until the container has started.
    fn is_early(&self) -> bool {
        let startup = || self.context.verdicts.lock().get(&(self.key.0.clone(), Purpose::Startup)).copied();
        self.purpose != Purpose::Startup && self.has_startup && startup() != Some(true)
    }

    /// A startup probe that has its verdict is done, and so is a failed liveness probe: the container goes.
    fn is_over(&self) -> bool {
        let verdict = self.context.verdicts.lock().get(&self.key).copied();
        match self.purpose {
            Purpose::Startup => verdict.is_some(),
            Purpose::Liveness => verdict == Some(false),
            Purpose::Readiness => false,
        }
    }

    fn take(&self, tally: &mut Tally, finding: &Finding) {
        if *finding != Finding::Success {
            (self.context.report)(&self.subject.container.name, self.purpose, finding);
        }
        // A probe that could not be run counts as a failure, as upstream counts it.
        let Some(verdict) = tally.count(matches!(finding, Finding::Success | Finding::Warning(_))) else {
            return;
        };
        if self.context.verdicts.lock().insert(self.key.clone(), verdict) != Some(verdict) {
            self.context.changed.notify_one();
            self.context.verdict_given.send_replace(());
        }
    }
}
