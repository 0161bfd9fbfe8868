//! Starts a worker's actions and handles their results. Failed actions are retried.

use std::sync::Arc;

use client::error::chain;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use tokio::task::{Id, JoinError};
use tracing::{debug, info, warn};

use super::{Outcome, Worker};
use crate::{
    cri, limits,
    pod::{
        effects, kill,
        observed::{Observed, State},
        plan::{Action, Files, Key, StartFailure},
        resize, start,
    },
    spec,
    sys::clock::after,
    volume,
};

impl Worker {
    pub(super) fn act(&mut self, action: Action, observed: &Observed) {
        let key = action.key();
        let first = !self.memory.busy.contains(&key);
        debug!(pod = spec::full_name(&self.pod), ?action, "acting");
        let (shared, pod) = (Arc::clone(&self.shared), Arc::clone(&self.pod));
        let handle = match action {
            Action::MountVolumes => {
                let (hold, credentials) = (self.hold(), Arc::clone(&self.credentials));
                self.memory.volumes_due = None;
                self.memory.volumes_added = false;
                let ips = self.pod_ips(observed);
                self.actions.spawn(effects::volumes(shared, pod, hold, credentials, ips, self.cancel.clone()))
            }
            Action::CreateSandbox { attempt } => self.actions.spawn(effects::sandbox(shared, pod, attempt)),
            Action::StopSandbox { id } => self.actions.spawn(effects::stop_sandbox(shared, id)),
            Action::Start { name, sandbox_id, restarts, round, after } => {
                if let Some(ended) = after {
                    self.memory.restarts.next(&name, ended);
                }
                let attempt = observed.sandboxes.iter().find(|s| s.id == sandbox_id).map_or(0, |s| s.attempt);
                let target = spec::target_of(&pod, &name).map(|target| start::Target {
                    id: observed.newest_in(&sandbox_id, target).map(|c| c.id.clone()),
                    name: target.to_owned(),
                });
                let cancel_pull = self.cancel.child_token();
                self.pulls.insert(name.clone(), cancel_pull.clone());
                let start = start::Start {
                    shared,
                    hold: self.hold(),
                    pod,
                    name: name.clone(),
                    sandbox_id,
                    sandbox_attempt: attempt,
                    pod_ips: self.pod_ips(observed),
                    restarts,
                    round,
                    target,
                    cancel: self.cancel.clone(),
                    cancel_pull,
                };
                self.actions.spawn(async move { Outcome::Started(name, Box::pin(start.run()).await) })
            }
            Action::Kill { id, name, grace_s, message, again, waits_for } => {
                if again && self.memory.again.insert(id.clone()) {
                    self.memory.again.retain(|id| observed.contains(id));
                    self.record.again.clone_from(&self.memory.again);
                    self.save();
                }
                self.memory.kills.insert(id.clone(), grace_s);
                let pod_ip = self.pod_ips(observed).into_iter().next().unwrap_or_default();
                let kill = kill::Kill { shared, pod, id, name, grace_s, message, pod_ip, first, waits_for };
                self.actions.spawn(async move { Outcome::Killed(kill.run().await) })
            }
            Action::Resize { sandbox_id, ids } => {
                let containers =
                    observed.containers.iter().filter(|c| ids.contains(&c.id)).cloned().collect();
                self.memory.resize.pod_limits_due = false;
                let pod_level = self.memory.resize.pod_level.clone();
                let resize = resize::Resize { shared, pod, pod_level, sandbox_id, containers };
                self.actions.spawn(async move { Outcome::Resized(resize.run().await) })
            }
            Action::RemoveContainer { id, name, restarts } => {
                if observed.containers.iter().any(|c| c.id == id && c.state == State::Created) {
                    self.memory.abandoned.insert(id.clone());
                }
                self.actions.spawn(effects::remove_container(shared, pod, id, name, restarts))
            }
            Action::RemoveSandbox { id } => self.actions.spawn(effects::remove_sandbox(shared, id)),
            Action::Discard => {
                let containers = observed.containers.iter().map(|c| c.id.clone()).collect();
                self.actions.spawn(effects::discard(shared, pod, containers))
            }
            Action::TearDown => self.actions.spawn(effects::tear_down(shared, pod)),
            Action::Delete => self.actions.spawn(effects::delete(shared, pod)),
        };
        self.keys.insert(handle.id(), key.clone());
        self.memory.busy.insert(key);
    }

    pub(super) fn settle(&mut self, done: Result<(Id, Outcome), JoinError>) {
        let id = match &done {
            Ok((id, _)) => *id,
            Err(e) => e.id(),
        };
        if let Ok((
            _,
            Outcome::StoppedSandbox(_, Err(_)) | Outcome::Killed(Err(_)) | Outcome::Removed(Err(_)),
        )) = &done
            && let Some(key) = self.keys.get(&id).cloned()
        {
            self.delay_retry(key);
        }
        if let Some(key) = self.keys.remove(&id)
            && !self.keys.values().any(|k| *k == key)
        {
            if let Key::Kill(container) = &key {
                self.memory.kills.remove(container);
            }
            self.memory.busy.remove(&key);
        }
        match done {
            Ok((_, outcome)) => self.on_outcome(outcome),
            Err(e) => {
                warn!(pod = spec::full_name(&self.pod), error = %e, "a pod action panicked or was canceled")
            }
        }
    }

    fn on_outcome(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Volumes(outcome) => self.on_volumes_result(outcome),
            Outcome::OverAttachmentLimit(volumes) => {
                let volumes = volumes.join(" ");
                let why = format!(
                    "Node has reached its volume attachment limit, rejecting pod. unattached volumes=[{volumes}]"
                );
                self.reject("VolumeAttachmentLimitExceeded", &why);
            }
            Outcome::Unprepared(why) => {
                let text = format!("Failed to prepare dynamic resources: {}", chain(&why));
                self.events().warning("FailedPrepareDynamicResources", text);
                self.memory.sandbox_due = Some(self.retry_at("sandbox"));
            }
            Outcome::Sandbox(outcome) => self.on_sandbox_result(outcome),
            Outcome::StoppedSandbox(id, Ok(())) => {
                self.memory.sandboxes_stopped.insert(id);
            }
            Outcome::Started(name, outcome) => self.on_start_result(&name, outcome),
            Outcome::Resized(outcome) => self.on_resize_result(outcome),
            Outcome::Discarded => self.memory.files = Files::Discarded,
            Outcome::TornDown(Ok(())) => self.memory.torn_down = true,
            Outcome::TornDown(Err(why)) => {
                self.memory.teardown_due = Some(self.retry_at("teardown"));
                self.events().warning("FailedKillPod", format!("error killing pod: {}", chain(&why)));
            }
            Outcome::Deleted(outcome) => {
                let now = self.shared.clock.now();
                self.setups.next("delete", now);
                let wait = self.setups.delay("delete").clamp(limits::DELETE_RETRY, limits::DELETE_RETRY_MAX);
                self.memory.delete_due = Some(after(now, wait));
                if let Err(error) = outcome {
                    warn!(
                        pod = spec::full_name(&self.pod),
                        error = chain(&error),
                        "cannot delete pod; retrying"
                    );
                }
            }
            Outcome::Killed(Ok(())) | Outcome::Removed(Ok(())) => {}
            Outcome::StoppedSandbox(_, Err(e)) => {
                self.events().warning("FailedKillPod", format!("error killing pod: {e}"));
            }
            Outcome::Killed(Err(e)) | Outcome::Removed(Err(e)) => {
                warn!(pod = spec::full_name(&self.pod), error = %e, "a call to the runtime failed");
            }
        }
    }

    /// Keeps a failed runtime action marked as busy for a while, so that it is not retried in a tight loop.
    fn delay_retry(&mut self, key: Key) {
        let pause = async {
            tokio::time::sleep(limits::OBSERVE_RETRY).await;
            Outcome::Removed(Ok(()))
        };
        let handle = self.actions.spawn(pause);
        self.keys.insert(handle.id(), key);
    }

    fn on_volumes_result(&mut self, outcome: Result<Option<Timestamp>, volume::Failure>) {
        match outcome {
            Ok(due) => {
                self.memory.volumes_ready = !self.memory.volumes_added;
                self.memory.volumes_due = self.memory.volumes_due.or(due);
                self.setups.reset("volumes");
            }
            // The pod is stopping and no longer needs its volumes.
            Err(_) if self.cancel.is_cancelled() => {}
            // The volume is being moved or restored. Retry at a fixed interval, because exponential backoff
            // would extend the pod's downtime.
            Err(failure) if failure.is_on_hold() => {
                self.memory.volumes_due = Some(after(self.shared.clock.now(), limits::SETUP_RETRY.first()));
                if !std::mem::replace(&mut self.memory.is_hold_reported, true) {
                    self.events().warning("FailedMount", chain(&failure));
                }
            }
            Err(failure) => {
                self.events().warning("FailedMount", chain(&failure));
                self.memory.volumes_due = Some(self.retry_at("volumes"));
            }
        }
    }

    fn on_sandbox_result(&mut self, outcome: cri::Result<()>) {
        match outcome {
            Ok(()) => self.setups.reset("sandbox"),
            Err(e) => {
                let text = format!("Failed to create pod sandbox: {e}");
                self.events().warning("FailedCreatePodSandBox", text);
                self.memory.sandbox_due = Some(self.retry_at("sandbox"));
            }
        }
    }

    pub(super) fn retry_at(&mut self, what: &str) -> Timestamp {
        let now = self.shared.clock.now();
        self.setups.next(what, now);
        after(now, self.setups.delay(what))
    }

    fn on_start_result(&mut self, name: &str, outcome: Result<(), start::Failure>) {
        let failure = match outcome {
            Ok(()) => {
                self.memory.failures.remove(name);
                self.memory.pulls.reset(name);
                self.pulls.remove(name);
                return;
            }
            Err(failure) if failure.reason == start::CANCELLED => return,
            Err(failure) => failure,
        };
        info!(
            pod = spec::full_name(&self.pod),
            name, failure.reason, failure.message, "a container did not start"
        );
        let at = self.shared.clock.now();
        let retry_at = match failure.reason {
            "ErrImagePull" | "ErrImageNeverPull" | "InvalidImageName" | "ImageInspectError" => {
                self.memory.pulls.next(name, at);
                after(at, self.memory.pulls.delay(name))
            }
            // The container was created and has exited, so the restart backoff applies.
            "RunContainerError" | "PostStartHookError" => {
                self.memory.pulls.reset(name);
                after(at, limits::OBSERVE_RETRY)
            }
            _ => after(at, limits::START_RETRY),
        };
        let (reason, message, missing_image) =
            (failure.reason.to_owned(), failure.message, failure.missing_image);
        let failure = StartFailure { reason, message, at, retry_at, missing_image };
        self.memory.failures.insert(name.to_owned(), failure);
    }

    /// Ends the pull backoff of containers whose image has since been imported or pulled for another pod. The
    /// backoff exists only to protect the registry, and these containers no longer need a pull.
    pub(super) async fn check_missing_images(&mut self) {
        let now = self.shared.clock.now();
        for failure in self.memory.failures.values_mut().filter(|failure| failure.retry_at > now) {
            if let Some(image) = &failure.missing_image
                && matches!(self.shared.runtime.image(image).await, Ok(Some(_)))
            {
                failure.retry_at = now;
            }
        }
    }

    /// Cancels the pull, and clears the start failure and pull backoff, of containers whose image changed.
    pub(super) fn forget_replaced_images(&mut self, new: &Pod) {
        let image = |pod: &Pod, name: &str| spec::container(pod, name).map(|(_, one)| one.image.clone());
        let (old, pulls) = (&self.wanted, &mut self.memory.pulls);
        for (name, pull) in &self.pulls {
            if image(old, name) != image(new, name) {
                pull.cancel();
            }
        }
        self.memory.failures.retain(|name, _| {
            let is_same = image(old, name) == image(new, name);
            if !is_same {
                pulls.reset(name);
            }
            is_same
        });
    }
}
