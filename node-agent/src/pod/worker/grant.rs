//! Allocates node resources to a pod at admission and on resize.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use tracing::warn;

use super::Worker;
use crate::{
    host_paths, limits,
    pod::{
        admission,
        allocation::{Grant, POD_LEVEL, Record},
        plan::{Key, Stop},
        resize::{self, Applied, Pending},
    },
    spec,
};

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
            return self.shared.allocations.keep(&self.uid, &self.pod);
        }
        let pressure = self.shared.pressure.read().clone();
        let node = admission::Node {
            pressure: &pressure,
            shutting_down: *self.shared.shutting_down.borrow(),
            apparmor: self.shared.facts.apparmor,
            sysctls: &self.shared.options.allowed_unsafe_sysctls,
        };
        match admission::check_pod(&self.pod, node).and_then(|()| self.reserve()) {
            Ok(()) => self.save(),
            Err(rejection) => {
                self.shared.release(&self.uid);
                self.reject(&rejection.reason, &rejection.message);
            }
        }
    }

    /// Rejects a new pod whose node selector or affinity does not match this node.
    ///
    /// The agent's Node cache may lag behind the scheduler's, so a mismatch is confirmed with an uncached
    /// read. If that read fails, the pod is admitted.
    pub(super) async fn check_node_affinity(&mut self) {
        let (shared, pod) = (Arc::clone(&self.shared), Arc::clone(&self.pod));
        let name = shared.options.node_name.as_str();
        let fits = |node: &Node| admission::matches_node(&pod, name, spec::labels(&node.metadata));
        let cached: Arc<Node> = shared.own_node.by_name(name).unwrap_or_default();
        if spec::is_static(&pod) || fits(&cached) {
            return;
        }
        let fresh =
            tokio::time::timeout(limits::ADMISSION_READ_TIMEOUT, shared.client.all::<Node>().get(name)).await;
        if matches!(&fresh, Ok(Ok(node)) if !fits(node)) {
            let why = "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector";
            self.reject("NodeAffinity", why);
        }
    }

    /// Fails a pod that cannot run on this node, unless it is being stopped for another reason.
    pub(super) fn reject(&mut self, reason: &str, why: &str) {
        if self.memory.stopped.is_none() {
            self.events().warning(reason, why);
            self.memory.stopped = Some(Stop::new(reason, format!("Pod was rejected: {why}")));
        }
    }

    /// Reserves devices, resources and exclusive CPUs for a new pod.
    fn reserve(&self) -> Result<(), admission::Rejection> {
        let Self { shared, uid, pod, .. } = self;
        shared.devices.admit(uid, pod).map_err(admission::Rejection::unexpected)?;
        let taken = shared.allocations.admit(uid, pod);
        taken.map_err(|refusal| admission::Rejection {
            reason: refusal.reason(),
            message: refusal.message(),
        })?;
        shared.cpus.admit(uid, pod).map_err(admission::Rejection::unexpected)
    }

    /// Allocates the pod's desired resources if they fit. Otherwise keeps the current allocation.
    pub(super) fn grant(&mut self) {
        let wanted = Grant::wanted(&self.wanted);
        if wanted == self.record.grant || self.memory.stopped.is_some() {
            self.memory.resize.pending = None;
        } else if !self.shared.cpus.allows_resize(&self.pod, &self.wanted) {
            let why = "Resize is infeasible for Guaranteed Pods alongside CPU Manager policy \"static\"";
            self.defer("Infeasible", why.to_owned());
        } else {
            match self.shared.allocations.take(&self.uid, &self.wanted) {
                Ok(()) => {
                    self.record.grant = wanted;
                    self.record.pod_limits_due = true;
                    self.save();
                    self.memory.due.clear(&Key::Resize);
                    let pod_level = self.memory.resize.pod_level.take();
                    self.memory.resize =
                        resize::Memory { pod_level, pod_limits_due: true, ..resize::Memory::default() };
                    let text = resize::summary(&self.wanted, "started", None);
                    self.events().normal("ResizeStarted", text);
                }
                Err(shortage) => {
                    let reason = if shortage.is_infeasible() { "Infeasible" } else { "Deferred" };
                    self.defer(reason, shortage.message());
                }
            }
        }
        let before = Arc::clone(&self.pod);
        self.pod = self.effective_pod();
        let mut pairs = spec::containers(&before).zip(spec::containers(&self.pod));
        // Downward API files show the resources.
        if pairs.any(|((_, old), (_, new))| old.resources != new.resources) {
            self.memory.due.set(Key::Volumes, Some(self.shared.clock.now()));
        }
    }

    fn effective_pod(&self) -> Arc<Pod> {
        host_paths::localize(&self.shared.options, self.record.grant.apply(&self.wanted))
    }

    fn defer(&mut self, reason: &'static str, message: String) {
        let pending = Pending { reason, message, generation: self.wanted.metadata.generation };
        let before = self.memory.resize.pending.replace(pending.clone());
        if before.is_none_or(|before| (before.reason, before.generation) != (reason, pending.generation)) {
            let text = resize::summary(&self.wanted, reason, Some(&pending.message));
            self.events().warning(&format!("Resize{reason}"), text);
        }
    }

    pub(super) fn save(&self) {
        if let Err(e) = self.shared.host.save_record(&self.shared.options, &self.uid, &self.record) {
            // Without a checkpoint, a restarted agent treats the spec as the allocation.
            warn!(pod = spec::full_name(&self.pod), error = %e, "a pod's resources could not be checkpointed");
        }
    }

    pub(super) fn on_resize_result(&mut self, outcome: Result<Applied, resize::Error>) {
        match outcome {
            Ok(applied) => {
                self.record.applied.extend(applied);
                self.record.pod_limits_due = self.memory.resize.pod_limits_due;
                self.memory.resize.pod_level = self.record.applied.get(POD_LEVEL).cloned();
                self.save();
                self.memory.resize.error = None;
                self.events().normal("ResizeCompleted", resize::summary(&self.pod, "completed", None));
            }
            Err(error) => {
                let why = client::error::chain(&error);
                self.memory.resize.pod_limits_due = self.record.pod_limits_due;
                if self.memory.resize.error.as_ref() != Some(&why) {
                    let text = resize::summary(&self.pod, "error", Some(&why));
                    self.events().warning("ResizeError", text);
                }
                self.memory.resize.error = Some(why);
            }
        }
    }
}
