//! The results of actions, and the retry policy.

use client::error::chain;
use jiff::Timestamp;

use super::{Event, Files, Key, Memory, Reason, StartFailure, reason::Step};
use crate::{
    cri, dra, limits,
    pod::{
        error::TearDownError,
        resize::{self, Applied},
        start,
    },
    sys::clock::after,
    volume,
};

/// The result of an action.
pub(in crate::pod) enum Outcome {
    /// Volume setup finished. Contains the next refresh time, if any.
    Volumes(Result<Option<Timestamp>, volume::Failure>),
    /// The generated files were refreshed.
    Refreshed(Result<(), volume::Failure>),
    /// These volumes exceed the node's attachment limit.
    OverAttachmentLimit(Vec<String>),
    /// The ResourceClaims could not be prepared, so there is no sandbox.
    Unprepared(dra::Error),
    /// There is no sandbox, because the runtime's network is not ready for the given reason.
    NetworkNotReady(String),
    /// A sandbox was created.
    Sandbox(cri::Result<()>),
    /// A sandbox was stopped.
    StoppedSandbox(cri::Result<()>),
    /// The container with this name was started.
    Started(String, Result<(), start::Failure>),
    /// A container was stopped.
    Killed(cri::Result<()>),
    /// Limits were changed.
    Resized(Applied, Result<(), resize::Error>),
    /// A dead container or sandbox was removed.
    Removed(cri::Result<()>),
    /// The pod's files were removed on a best-effort basis.
    Discarded,
    /// Resources outside the runtime were released.
    TornDown(Result<(), TearDownError>),
    /// The pod was deleted from the API.
    Deleted(Result<(), client::Error>),
    /// The action panicked.
    Panicked,
}

impl Memory {
    /// Records the result of the action with this key, and schedules any retry. Returns the event to record.
    pub(in crate::pod) fn record(&mut self, key: Key, outcome: &Outcome, now: Timestamp) -> Option<Event> {
        let not_killed =
            |why: String| Some(Event::warning("FailedKillPod", format!("error killing pod: {why}")));
        let (backoff, event) = match outcome {
            Outcome::Volumes(Ok(refresh)) => {
                self.volumes.are_ready = !self.volumes.is_added;
                let due = self.due.at(&key).or(*refresh);
                self.due.clear(&key);
                self.due.set(key, due);
                return None;
            }
            // The pod is stopping and no longer needs its volumes or a sandbox.
            Outcome::Volumes(Err(_)) | Outcome::Sandbox(Err(_)) if self.is_stopping => return None,
            // The volume is being moved or restored. Retry at a fixed interval, because exponential backoff
            // would extend the pod's downtime.
            Outcome::Volumes(Err(failure)) if failure.is_on_hold() => {
                self.due.set(key, Some(after(now, limits::SETUP_RETRY.first())));
                let is_new = !std::mem::replace(&mut self.volumes.is_hold_reported, true);
                return is_new.then(|| Event::warning("FailedMount", chain(failure)));
            }
            Outcome::Volumes(Err(failure)) => {
                (limits::SETUP_RETRY, Some(Event::warning(failure.reason(), chain(failure))))
            }
            Outcome::Refreshed(outcome) => {
                let failure = outcome.as_ref().err().filter(|_| !self.is_stopping);
                (limits::REFRESH_DURING_SETUP, failure.map(|why| Event::warning(why.reason(), chain(why))))
            }
            Outcome::Unprepared(why) => {
                let text = format!("Failed to prepare dynamic resources: {}", chain(why));
                (limits::SANDBOX_RETRY, Some(Event::warning("FailedPrepareDynamicResources", text)))
            }
            Outcome::NetworkNotReady(why) => {
                let text = format!("network is not ready: {why}");
                (limits::RUNTIME_RETRY, Some(Event::warning("NetworkNotReady", text)))
            }
            Outcome::Sandbox(Err(e)) => {
                let text = format!("Failed to create pod sandbox: {e}");
                (limits::SANDBOX_RETRY, Some(Event::warning("FailedCreatePodSandBox", text)))
            }
            Outcome::Killed(Err(e)) if self.is_stopping => (limits::RUNTIME_RETRY, not_killed(e.to_string())),
            Outcome::StoppedSandbox(Err(e)) => (limits::RUNTIME_RETRY, not_killed(e.to_string())),
            Outcome::Killed(Err(_)) | Outcome::Removed(Err(_)) | Outcome::Panicked => {
                (limits::RUNTIME_RETRY, None)
            }
            Outcome::TornDown(Err(why)) => (limits::SETUP_RETRY, not_killed(chain(why))),
            Outcome::Resized(_, Err(_)) => (limits::SETUP_RETRY, None),
            Outcome::OverAttachmentLimit(volumes) => {
                let volumes = volumes.join(" ");
                let why = format!(
                    "Node has reached its volume attachment limit, rejecting pod. unattached volumes=[{volumes}]"
                );
                (limits::SETUP_RETRY, self.reject("VolumeAttachmentLimitExceeded", &why))
            }
            // Also wait after a success, because the watch reports the removal with a delay.
            Outcome::Deleted(_) => (limits::DELETE_RETRY, None),
            Outcome::Started(name, outcome) => {
                self.record_start(name, outcome.as_ref().err(), now);
                return None;
            }
            Outcome::Discarded => {
                self.files = Files::Discarded;
                return None;
            }
            Outcome::StoppedSandbox(Ok(())) | Outcome::TornDown(Ok(())) => {
                self.done.insert(key);
                return None;
            }
            Outcome::Sandbox(Ok(()))
            | Outcome::Killed(Ok(()))
            | Outcome::Removed(Ok(()))
            | Outcome::Resized(_, Ok(())) => {
                self.due.clear(&key);
                return None;
            }
        };
        self.due.fail(key, backoff, now);
        event
    }

    fn record_start(&mut self, name: &str, failure: Option<&start::Failure>, now: Timestamp) {
        let key = Key::Start(name.to_owned());
        match failure {
            Some(failure) if failure.reason == Reason::Canceled => return,
            Some(failure) if failure.reason.is_image_error() => {
                self.due.fail(key, limits::RESTART_BACKOFF, now);
            }
            // Only consecutive failures to get the image lengthen the delay.
            Some(failure) => {
                let has_run = failure.reason.step() == Step::Run;
                let delay = if has_run { limits::OBSERVE_RETRY } else { limits::START_RETRY };
                self.due.clear(&key);
                self.due.set(key, Some(after(now, delay)));
            }
            None => self.due.clear(&key),
        }
        self.starts.entry(name.to_owned()).or_default().failure =
            failure.map(|failure| StartFailure { cause: failure.clone(), at: now });
    }
}
