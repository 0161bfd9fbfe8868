//! Describes a failure to the user.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{engine::Failure, limits::CONTEXT_EVENTS};

/// Why a simulation failed. Its `Display` output includes all fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// The name of the failed check, or of a built-in one such as `setup`, `workload`, `permissions` or
    /// `determinism`.
    pub check: String,
    /// The check's error message.
    pub detail: String,
    /// The failing seed, or `None` if the failure occurred before any seed ran.
    pub seed: Option<u64>,
    /// The shell command that runs this seed again.
    pub replay: Option<String>,
    /// A minimal set of faults that reproduces the failure: the check passes if any one of them is removed.
    pub faults: Vec<String>,
    /// The events around each fault and before the failure.
    pub timeline: Vec<String>,
}

/// One line of a timeline.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Event {
    pub(super) at_ms: u64,
    pub(super) text: String,
    pub(super) topic: Topic,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Topic {
    Fault,
    Progress,
    /// An event about an object of the given kind. Shown only if a check reads that kind.
    Object(String),
}

impl Report {
    pub(super) fn new(failure: Failure, events: &[Event]) -> Self {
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
    fn from(Failure { check, detail }: Failure) -> Self {
        Self { check, detail, ..Self::default() }
    }
}

impl std::error::Error for Report {}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.seed {
            Some(seed) => writeln!(f, "{:?} failed with seed {seed}: {}", self.check, self.detail)?,
            None => writeln!(f, "{:?} failed before any fault: {}", self.check, self.detail)?,
        }
        self.timeline.iter().try_for_each(|line| writeln!(f, "{line}"))?;
        self.replay.iter().try_for_each(|command| writeln!(f, "replay: {command}"))
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mark = if self.topic == Topic::Fault { "FAULT" } else { "" };
        write!(f, "{:>4}.{:03}s {mark:5} {}", self.at_ms / 1000, self.at_ms % 1000, self.text)
    }
}
