//! Describes a failure to the user.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::limits::CONTEXT_EVENTS;

/// Why a search for bugs failed. Its `Display` output includes all fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// The name of the failed check, or of a built-in one such as `setup`, `workload`, `permissions` or
    /// `determinism`.
    pub check: String,
    /// The check's error message.
    pub detail: String,
    /// The seed, if a random plan failed.
    pub seed: Option<u64>,
    /// The number of the plan, if a single-fault plan failed.
    pub plan: Option<u64>,
    /// The shell command that repeats the failure.
    pub replay: Option<String>,
    /// A minimal set of faults that reproduces the failure: the check passes if any one of them is removed.
    pub faults: Vec<String>,
    /// The events around each fault and before the failure.
    pub timeline: Vec<String>,
}

/// One line of a timeline.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub(crate) at_ms: u64,
    pub(crate) text: String,
    pub(crate) topic: Topic,
    /// The step of the workload.
    pub(crate) step: usize,
    /// The body of a request, if the run records bodies.
    pub(crate) body: String,
}

/// The source of an [`Event`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Topic {
    /// An injected fault.
    Fault,
    /// The workload or the controller with this name.
    Client(String),
    /// The creation or deletion of an object.
    Store,
    /// The end of the run.
    Verdict,
}

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The name of the invariant.
    pub check: String,
    /// What was observed.
    pub detail: String,
    /// The objects and fields concerned.
    pub subjects: Vec<String>,
    /// Whether no later write can repair it.
    pub is_permanent: bool,
}

impl Failure {
    /// A violation of the invariant `check`.
    pub fn new(check: &str, detail: impl fmt::Display) -> Self {
        Self {
            check: check.to_owned(),
            detail: detail.to_string(),
            subjects: Vec::new(),
            is_permanent: false,
        }
    }

    pub(crate) fn permanent(self) -> Self {
        Self { is_permanent: true, ..self }
    }

    /// The run could not be set up.
    pub fn setup(detail: impl fmt::Display) -> Self {
        Self::new("setup", detail)
    }
}

impl std::error::Error for Failure {}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.check, self.detail)
    }
}

impl Report {
    /// Selects the events that explain a failure.
    #[doc(hidden)]
    pub fn new(failure: Failure, events: &[Event]) -> Self {
        let is_fault = |event: &Event| event.topic == Topic::Fault;
        let line = |(index, event): (usize, &Event)| {
            // Also show the three events before each fault, because the write that triggers a fault comes
            // shortly before it.
            let mut near = events.iter().take(index + 4).skip(index.saturating_sub(CONTEXT_EVENTS));
            let is_included = index + CONTEXT_EVENTS >= events.len() || near.any(is_fault);
            if is_included { event.to_string() } else { "     ...".to_owned() }
        };
        let mut timeline: Vec<String> = events.iter().enumerate().map(line).collect();
        timeline.dedup();
        let faults = events.iter().filter(|event| is_fault(event)).map(|event| event.text.clone()).collect();
        Self { faults, timeline, ..Self::from(failure) }
    }
}

impl From<Failure> for Report {
    fn from(Failure { check, detail, .. }: Failure) -> Self {
        Self { check, detail, ..Self::default() }
    }
}

impl std::error::Error for Report {}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let when = match (self.seed, self.plan) {
            (Some(seed), _) => format!("with seed {seed}"),
            (_, Some(plan)) => format!("with plan {plan}"),
            _ => "before any fault".to_owned(),
        };
        writeln!(f, "{:?} failed {when}: {}", self.check, self.detail)?;
        self.timeline.iter().try_for_each(|line| writeln!(f, "{line}"))?;
        self.replay.iter().try_for_each(|command| writeln!(f, "replay: {command}"))
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mark = if self.topic == Topic::Fault { "FAULT" } else { "" };
        write!(f, "{:>4}.{:03}s {mark:5} ", self.at_ms / 1000, self.at_ms % 1000)?;
        if let Topic::Client(name) = &self.topic {
            write!(f, "{name}: ")?;
        }
        f.write_str(&self.text)
    }
}
