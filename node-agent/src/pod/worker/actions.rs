//! Runs a worker's actions as tasks, and collects their results.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use client::error::chain;
use tokio::task::{Id, JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::Worker;
use crate::{
    pod::{
        effects, kill,
        observed::Observed,
        plan::{Action, Key, Outcome},
        resize, start,
    },
    spec,
};

/// The actions in progress.
#[derive(Default)]
pub(super) struct Tasks {
    pub(super) running: JoinSet<Outcome>,
    keys: HashMap<Id, Key>,
    /// Canceled when the pod is stopping.
    pub(super) cancel: CancellationToken,
    /// Cancels the image pulls of a start, by container name.
    pub(super) pulls: BTreeMap<String, CancellationToken>,
    /// Shared with the starts. See [`start::Start::failed_hooks`].
    failed_hooks: Arc<parking_lot::Mutex<Vec<String>>>,
}

impl Worker {
    pub(super) fn act(&mut self, action: Action, observed: &Observed) {
        let key = action.key();
        let first = !self.memory.busy.contains(&key);
        debug!(pod = spec::full_name(&self.pod), ?action, "acting");
        let (shared, pod) = (Arc::clone(&self.shared), Arc::clone(&self.pod));
        self.memory.begin(&action, &pod, observed, shared.clock.now());
        if self.record.again != self.memory.again {
            self.record.again.clone_from(&self.memory.again);
            self.save();
        }
        let handle = match action {
            Action::MountVolumes => {
                let mount = self.volumes(observed).mount(self.memory.volumes.are_ready);
                self.tasks.running.spawn(mount)
            }
            Action::RefreshFiles => {
                let refresh = self.volumes(observed).refresh_files();
                self.tasks.running.spawn(refresh)
            }
            Action::CreateSandbox { attempt } => {
                self.tasks.running.spawn(effects::sandbox(shared, pod, attempt))
            }
            Action::StopSandbox { id } => self.tasks.running.spawn(effects::stop_sandbox(shared, id)),
            Action::Start { name, sandbox_id, restarts, round, .. } => {
                let attempt = observed.sandboxes.iter().find(|s| s.id == sandbox_id).map_or(0, |s| s.attempt);
                let target = spec::target_of(&pod, &name).map(|target| start::Target {
                    id: observed.newest_in(&sandbox_id, target).map(|c| c.id.clone()),
                    name: target.to_owned(),
                });
                let cancel_pull = self.tasks.cancel.child_token();
                self.tasks.pulls.insert(name.clone(), cancel_pull.clone());
                let start = start::Start {
                    shared,
                    hold: self.hold(),
                    pod,
                    name: name.clone(),
                    is_first: observed.containers.iter().all(|c| c.sandbox_id != sandbox_id),
                    sandbox_id,
                    sandbox_attempt: attempt,
                    pod_ips: self.pod_ips(observed),
                    restarts,
                    round,
                    target,
                    cancel: self.tasks.cancel.clone(),
                    cancel_pull,
                    failed_hooks: Arc::clone(&self.tasks.failed_hooks),
                };
                self.tasks.running.spawn(async move { Outcome::Started(name, Box::pin(start.run()).await) })
            }
            Action::Kill { id, name, grace_s, message, waits_for, .. } => {
                // The start is already stopping the container, so only enforce the deadline.
                let is_stopped = self.tasks.failed_hooks.lock().contains(&id);
                let (first, waits_for) =
                    if is_stopped { (false, vec![id.clone()]) } else { (first, waits_for) };
                let pod_ip = self.pod_ips(observed).into_iter().next().unwrap_or_default();
                let kill = kill::Kill { shared, pod, id, name, grace_s, message, pod_ip, first, waits_for };
                self.tasks.running.spawn(async move { Outcome::Killed(kill.run().await) })
            }
            Action::Resize { sandbox_id, ids } => {
                let containers =
                    observed.containers.iter().filter(|c| ids.contains(&c.id)).cloned().collect();
                let pod_level = self.memory.resize.pod_level.clone();
                let resize = resize::Resize { shared, pod, pod_level, sandbox_id, containers };
                self.tasks.running.spawn(async move {
                    let (applied, outcome) = resize.run().await;
                    Outcome::Resized(applied, outcome)
                })
            }
            Action::RemoveContainer { id, name, restarts } => {
                self.tasks.running.spawn(effects::remove_container(shared, pod, id, name, restarts))
            }
            Action::RemoveSandbox { id } => self.tasks.running.spawn(effects::remove_sandbox(shared, id)),
            Action::Discard => {
                let containers = observed.containers.iter().map(|c| c.id.clone()).collect();
                self.tasks.running.spawn(effects::discard(shared, pod, containers))
            }
            Action::TearDown => self.tasks.running.spawn(effects::tear_down(shared, pod)),
            Action::Delete => self.tasks.running.spawn(effects::delete(shared, pod)),
        };
        self.tasks.keys.insert(handle.id(), key);
    }

    fn volumes(&mut self, observed: &Observed) -> effects::Volumes {
        effects::Volumes {
            shared: Arc::clone(&self.shared),
            pod: Arc::clone(&self.pod),
            hold: self.hold(),
            credentials: Arc::clone(&self.credentials),
            pod_ips: self.pod_ips(observed),
            cancel: self.tasks.cancel.clone(),
        }
    }

    pub(super) fn settle(&mut self, done: Result<(Id, Outcome), JoinError>) {
        let pod = spec::full_name(&self.pod);
        let (id, outcome) = done.unwrap_or_else(|error| {
            warn!(pod, %error, "a pod action panicked");
            (error.id(), Outcome::Panicked)
        });
        let Some(key) = self.tasks.keys.remove(&id) else { return };
        // A stop with a shorter grace period runs beside the first one.
        if !self.tasks.keys.values().any(|other| *other == key) {
            self.memory.busy.remove(&key);
        }
        let event = self.memory.record(key, &outcome, self.shared.clock.now());
        self.emit(event);
        match outcome {
            Outcome::Resized(applied, outcome) => {
                self.record.applied.extend(applied);
                let event = self.memory.conclude_resize(&self.pod, &mut self.record, outcome);
                self.save();
                self.emit(event);
            }
            Outcome::Started(name, outcome) => {
                self.tasks.pulls.remove(&name);
                if let Err(start::Failure { reason, message, .. }) = outcome {
                    info!(pod, name, %reason, why = message, "a container did not start");
                }
            }
            Outcome::Deleted(Err(error)) => warn!(pod, error = chain(&error), "cannot delete pod; retrying"),
            Outcome::Killed(Err(error)) | Outcome::Removed(Err(error)) => {
                warn!(pod, %error, "a call to the runtime failed");
            }
            _ => {}
        }
    }

    /// Ends the pull backoff of containers whose image has since been imported or pulled for another pod. The
    /// backoff exists only to protect the registry, and these containers no longer need a pull.
    pub(super) async fn check_missing_images(&mut self) {
        let now = self.shared.clock.now();
        for (name, starts) in &self.memory.starts {
            let key = Key::Start(name.clone());
            if let Some(image) =
                starts.failure.as_ref().and_then(|failure| failure.cause.missing_image.as_ref())
                && self.memory.due.at(&key).is_some_and(|due| due > now)
                && matches!(self.shared.runtime.image(image).await, Ok(Some(_)))
            {
                self.memory.due.set(key, None);
            }
        }
    }
}
