//! Allocates node resources to a pod at admission and on resize.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use tokio::time::Instant;
use tracing::warn;

use super::Worker;
use crate::{
    host_paths, limits, measurements,
    pod::{
        admission::{self, Rejection},
        allocation::{Grant, POD_LEVEL, Record},
        fit,
        plan::{Key, Stop},
        preemption::Victims,
        resize::Obstacle,
    },
    spec,
    sys::clock::after,
};

/// The progress of a new pod's admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// Cached state would reject the pod, so admission must be repeated with the current state.
    Unconfirmed,
    /// The pod has its resources, but the pods that it preempted still use them.
    Preempting,
    /// The pod was admitted or rejected.
    Decided,
}

/// The preempted pods that a pod waits for.
#[derive(Debug)]
pub(super) struct Preempted {
    uids: Vec<String>,
    since: Instant,
}

impl Worker {
    /// Restores an existing pod's allocation, or runs admission for a new pod.
    pub(super) fn admit(&mut self) {
        let known = self.shared.host.load_record(&self.shared.options, &self.uid);
        let has_begun = known.is_some() || spec::status(&self.pod).start_time.is_some();
        self.record = known.unwrap_or_else(|| {
            let own = spec::of(&self.pod).resources.clone().map(|own| (POD_LEVEL.to_owned(), own));
            Record {
                grant: Grant::wanted(&self.pod),
                applied: own.into_iter().collect(),
                ..Record::default()
            }
        });
        self.memory.resize.pod_level = self.record.applied.get(POD_LEVEL).cloned();
        self.memory.resize.pod_limits_due = self.record.pod_limits_due;
        self.memory.again.clone_from(&self.record.again);
        self.pod = self.effective_pod();
        if spec::is_terminal(&self.pod) {
            return;
        }
        if has_begun {
            self.shared.devices.keep(&self.uid, &self.pod);
            // The pod has no exclusive CPUs yet if the `static` policy was enabled after it started.
            if let Err(error) = self.shared.cpus.admit(&self.uid, &self.pod) {
                warn!(%error, "a running pod cannot get exclusive CPUs");
            }
            return self.shared.allocations.keep(&self.uid, &self.pod);
        }
        let node = self.shared.cached_node();
        match self.reserve(&node, false) {
            Err(rejection) if rejection.needs_confirmation() => self.admission = Admission::Unconfirmed,
            outcome => self.conclude(outcome),
        }
    }

    /// Completes the parts of admission that have to wait.
    pub(super) async fn complete_admission(&mut self) {
        let shared = Arc::clone(&self.shared);
        if self.admission == Admission::Unconfirmed {
            let mut backoff = retry::REQUEST.up_to(limits::OBSERVE_RETRY).backoff();
            let strict_groups = loop {
                match shared.runtime.features().await {
                    Ok(features) => break features.supplemental_groups_policy,
                    Err(error) => warn!(%error, "the runtime cannot report its features"),
                }
                backoff.wait().await;
            };
            let nodes = shared.client.all::<Node>();
            let read = nodes.get(&shared.options.node_name);
            let fresh =
                tokio::time::timeout(limits::ADMISSION_READ_TIMEOUT, read).await.ok().and_then(Result::ok);
            let node = fresh.map_or_else(|| shared.cached_node(), Arc::new);
            loop {
                self.take_input();
                let may_wait = !self.is_ending() && self.awaits_release();
                match self.reserve(&node, strict_groups) {
                    Err(Rejection::Allocation(_)) if may_wait => {}
                    outcome => {
                        self.conclude(outcome);
                        break;
                    }
                }
                self.wait(after(shared.clock.now(), limits::ADMISSION_RECHECK)).await;
            }
        }
        while self.admission == Admission::Preempting {
            self.take_input();
            if !self.is_ending() && self.awaits_preempted() {
                self.wait(after(shared.clock.now(), limits::ADMISSION_RECHECK)).await;
                continue;
            }
            // Checkpoint only now, so that an agent that restarts during the wait repeats the preemption.
            self.admission = Admission::Decided;
            self.save();
        }
        // A resize may have been deferred or requested before this worker started.
        self.grant();
    }

    fn is_ending(&self) -> bool {
        self.memory.removed || self.memory.stopped.is_some() || spec::is_deleting(&self.pod)
    }

    /// Whether a terminating pod, such as a force-deleted one, still has devices or exclusive CPUs that the
    /// scheduler considers free.
    fn awaits_release(&self) -> bool {
        let shared = &self.shared;
        let mut holders = shared.devices.holders().into_iter().chain(shared.cpus.holders());
        holders.any(|uid| !shared.allocations.is_active(&uid))
    }

    /// Checks a new pod, and reserves devices, exclusive CPUs and resources for it.
    fn reserve(&self, node: &Node, strict_groups: bool) -> Result<Victims, Rejection> {
        let Self { shared, uid, pod, .. } = self;
        self.check(pod, strict_groups)?;
        // Device plugins count their own resources, even while they are disconnected.
        let mut extended = fit::extended_resources(node);
        for name in shared.devices.counts().keys() {
            extended.remove(name);
        }
        // Preemption cannot be undone, so it comes last.
        let devices = shared.devices.admit(uid, pod).map_err(Rejection::unexpected);
        let cpus = devices.and_then(|()| shared.cpus.admit(uid, pod).map_err(Rejection::unexpected));
        cpus.and_then(|()| shared.allocations.admit(uid, pod, node, extended))
            .inspect_err(|_| shared.release(uid))
    }

    fn check(&self, pod: &Pod, strict_groups: bool) -> Result<(), Rejection> {
        let pressure = self.shared.pressure.read().clone();
        let node = admission::Node {
            pressure: &pressure,
            shutting_down: *self.shared.shutting_down.borrow(),
            apparmor: self.shared.facts.apparmor,
            strict_groups,
            sysctls: &self.shared.options.allowed_unsafe_sysctls,
        };
        admission::check_pod(pod, node)
    }

    fn conclude(&mut self, outcome: Result<Victims, Rejection>) {
        self.admission = Admission::Decided;
        match outcome {
            Ok(victims) if victims.uids.is_empty() => self.save(),
            Ok(victims) => {
                self.admission = Admission::Preempting;
                self.expect_end_of(victims);
            }
            Err(rejection) => {
                let event = self.memory.reject(&rejection.reason(), &rejection.to_string());
                self.emit(event);
            }
        }
    }

    fn expect_end_of(&mut self, Victims { mut uids, resource }: Victims) {
        if uids.is_empty() {
            return;
        }
        let signal = fit::STANDARD.into_iter().find(|name| *name == resource).unwrap_or("other");
        self.shared.measurements.count(&measurements::PREEMPTIONS, &[signal], uids.len() as u64);
        uids.extend(self.preempted.take().into_iter().flat_map(|earlier| earlier.uids));
        self.preempted = Some(Box::new(Preempted { uids, since: Instant::now() }));
    }

    /// Whether pods that this pod preempted still run, and have not exceeded their grace period by half.
    fn awaits_preempted(&self) -> bool {
        let Some(Preempted { uids, since }) = self.preempted.as_deref() else { return false };
        self.shared
            .allocations
            .longest_grace_s(uids)
            .is_some_and(|grace_s| since.elapsed() < Stop::overdue_after(grace_s.unsigned_abs()))
    }

    /// Returns the reason to stop the pod if a critical pod has taken its resources.
    pub(super) fn preemption(&self) -> Option<Stop> {
        let is_preempted = self.memory.stopped.is_none() && self.shared.allocations.is_preempted(&self.uid);
        is_preempted.then(|| Stop {
            is_disruption: true,
            ..Stop::new("Preempting", "Preempted in order to admit critical pod")
        })
    }

    /// Allocates the pod's desired resources if they fit. Otherwise keeps the current allocation.
    pub(super) fn grant(&mut self) {
        let is_due = self.admission == Admission::Decided
            && self.memory.stopped.is_none()
            && self.shared.allocations.holds(&self.uid);
        if !is_due || Grant::wanted(&self.wanted) == self.record.grant {
            if self.memory.resize.pending.take().is_some() {
                self.shared.allocations.withdraw_resize(&self.uid, &self.pod);
            }
        } else if !self.shared.cpus.allows_resize(&self.pod, &self.wanted) {
            self.shared.allocations.withdraw_resize(&self.uid, &self.pod);
            let why = "Resize is infeasible for Guaranteed Pods alongside CPU Manager policy \"static\"";
            self.defer(Obstacle::Infeasible, why.to_owned());
        } else if let Err(rejection) = self.reserve_resize() {
            self.defer(Obstacle::Deferred, rejection.to_string());
        } else if self.awaits_preempted() {
            self.defer(Obstacle::Deferred, "Waiting for preempted pods to terminate".to_owned());
        } else {
            let event = self.memory.allocate_resize(&self.wanted, &mut self.record);
            self.save();
            self.emit([event]);
        }
        let before = Arc::clone(&self.pod);
        self.pod = self.effective_pod();
        let mut pairs = spec::containers(&before).zip(spec::containers(&self.pod));
        // Downward API files show the resources.
        if pairs.any(|((_, old), (_, new))| old.resources != new.resources) {
            self.memory.due.set(Key::Volumes, Some(self.shared.clock.now()));
        }
    }

    /// Runs admission for the pod with its desired resources.
    fn reserve_resize(&mut self) -> Result<(), Rejection> {
        let allocations = &self.shared.allocations;
        self.check(&self.wanted, true).inspect_err(|_| allocations.withdraw_resize(&self.uid, &self.pod))?;
        let victims = allocations.resize(&self.uid, &self.wanted, &self.shared.cached_node())?;
        self.expect_end_of(victims);
        Ok(())
    }

    fn effective_pod(&self) -> Arc<Pod> {
        host_paths::localize(&self.shared.options, self.record.grant.apply(&self.wanted))
    }

    fn defer(&mut self, reason: Obstacle, message: String) {
        let event = self.memory.defer_resize(&self.wanted, reason, message);
        self.emit(event);
    }

    pub(super) fn save(&self) {
        if let Err(e) = self.shared.host.save_record(&self.shared.options, &self.uid, &self.record) {
            // Without a checkpoint, a restarted agent treats the spec as the allocation.
            warn!(pod = spec::full_name(&self.pod), error = %e, "a pod's resources could not be checkpointed");
        }
    }
}
