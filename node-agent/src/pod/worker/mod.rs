//! The per-pod worker loop, which observes, plans, reports and acts after every change.
//!
//! The loop never blocks on an action: actions run as separate tasks and return an `Outcome`. A pod can
//! therefore be deleted during a long image pull, and a slow container stop does not delay status updates.
//! Agent shutdown drops the worker and leaves containers running (invariant N1).

mod actions;
mod grant;
mod health;

use std::{collections::HashMap, sync::Arc};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::{
    actions::Tasks,
    grant::{Admission, Preempted},
};
use super::{
    allocation::Record,
    events::Events,
    observed::{Observed, State},
    plan::{self, Context, Event, Key, Memory, Plan, Stop},
    start, status,
};
use crate::{
    cri, device, limits, measurements, probe,
    references::{self, PodReferences},
    shared::Shared,
    spec,
    sys::{Clock, clock::after},
    volume::Credentials,
};

/// The pod's latest state in the API.
#[derive(Clone)]
pub enum Input {
    /// The pod's desired state.
    Desired(Arc<Pod>),
    /// The pod was removed, and keeps its grace period.
    Removed,
    /// The pod was removed by a deletion without a grace period. No other input follows.
    ForceDeleted,
}

/// Why a worker exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The pod was removed, or the worker was interrupted.
    Ended,
    /// The pod has finished, and too many finished pods have workers.
    Retired,
}

/// The slot through which the agent asks a worker to stop its pod.
type Order = Arc<Mutex<Option<Stop>>>;

/// The sources that wake a worker, other than its own actions.
struct Signals {
    input: watch::Receiver<Input>,
    wake: Arc<Notify>,
    order: Order,
    freed: watch::Receiver<()>,
    preemptions: watch::Receiver<()>,
    devices: device::Changes,
    dra_drivers: watch::Receiver<Vec<crate::dra::Registered>>,
    sources_changed: Arc<Notify>,
    /// The last clock reading, used to detect backward jumps.
    clock_read_at: Timestamp,
}

/// Manages the lifecycle of one pod.
pub struct Worker {
    shared: Arc<Shared>,
    uid: String,
    /// The pod as specified in the API.
    wanted: Arc<Pod>,
    /// The effective pod, with its allocated resources.
    pod: Arc<Pod>,
    record: Record,
    admission: Admission,
    preempted: Option<Box<Preempted>>,
    memory: Memory,
    signals: Signals,
    tasks: Tasks,
    /// The objects that the pod references, from their first use until the pod has finished.
    hold: Option<Arc<PodReferences>>,
    probes: probe::Set,
    credentials: Arc<tokio::sync::Mutex<Credentials>>,
    last: PodStatus,
    termination_messages: HashMap<String, String>,
}

impl Worker {
    /// Creates a worker that adopts the pod's existing sandboxes and containers.
    pub fn new(shared: Arc<Shared>, pod: Arc<Pod>, input: watch::Receiver<Input>, wake: Arc<Notify>) -> Self {
        let events = shared.events(&pod);
        let counts = shared.probe_counts.register(&pod);
        let report: probe::Report = Arc::new(move |name, probe_kind, result| {
            counts.count(name, probe_kind, result);
            health::unhealthy(&events, name, probe_kind, result);
        });
        let probes = probe::Set::new(
            Arc::clone(&shared.host),
            shared.clock.clone(),
            Arc::clone(&shared.probes),
            Arc::clone(&wake),
            report,
        );
        let mut worker = Self {
            uid: spec::uid(&pod).to_owned(),
            wanted: Arc::clone(&pod),
            record: Record::default(),
            admission: Admission::Decided,
            preempted: None,
            last: spec::status(&pod).clone(),
            memory: Memory { restart_delay_max: shared.options.restart_delay_max, ..Memory::default() },
            signals: Signals {
                input,
                wake,
                order: Order::default(),
                freed: shared.allocations.freed(),
                preemptions: shared.allocations.preemptions(),
                devices: shared.devices.changes(),
                dra_drivers: shared.dra.changes(),
                sources_changed: Arc::default(),
                clock_read_at: shared.clock.now(),
            },
            tasks: Tasks::default(),
            credentials: Arc::default(),
            termination_messages: HashMap::new(),
            shared,
            pod,
            hold: None,
            probes,
        };
        worker.admit();
        worker
    }

    /// Runs until the pod is removed from both the API and the node, or until shutdown. Once the pod has
    /// finished, the worker continues only if it gets a permit from `finished`.
    pub async fn run(mut self: Box<Self>, finished: Arc<Semaphore>, shutdown: CancellationToken) -> Exit {
        // Box the future, because each wrapping future would otherwise reserve space for another copy of it.
        shutdown.run_until_cancelled(Box::pin(self.run_loop(&finished))).await.unwrap_or(Exit::Ended)
    }

    async fn run_loop(&mut self, finished: &Semaphore) -> Exit {
        let mut permit = None;
        let mut starting_since = self.is_pending().then(Instant::now);
        Box::pin(self.complete_admission()).await;
        let mut operation = "create";
        let mut backoff = retry::REQUEST.up_to(limits::OBSERVE_RETRY).backoff();
        loop {
            let started = Instant::now();
            self.take_input();
            if self.memory.resize.pending.is_some() {
                self.grant();
            }
            let Some(observed) = self.observe(backoff.failures() == 0).await else {
                backoff.wait().await;
                continue;
            };
            backoff.reset();
            self.check_missing_images().await;
            let now = self.shared.clock.now();
            if after(now, limits::CLOCK_STEP_IGNORED)
                < std::mem::replace(&mut self.signals.clock_read_at, now)
            {
                self.memory.due.end_waits(now);
                // The clock jumped backward, so discard the cached service account tokens. Their issue time
                // may now be in the future, which makes them invalid.
                self.credentials = Arc::default();
            }
            self.probe(&observed);
            self.memory.holds_claims = self.shared.dra.holds(&self.uid);
            let pod = Arc::clone(&self.pod);
            let plan = plan::plan(Context {
                pod: &pod,
                observed: &observed,
                memory: &self.memory,
                last: &self.last,
                now,
            });
            self.remember(&plan);
            self.report(&observed, &plan, now);
            for action in plan.actions {
                self.act(action, &observed);
            }
            let done = if plan.stopping { "kill" } else { std::mem::replace(&mut operation, "sync") };
            self.shared.measurements.observe(&measurements::POD_WORKER, &[done], started.elapsed());
            // Exclude pods that were rejected or deleted before they ran from the pod start latency metric.
            if let Some(since) = starting_since.take_if(|_| !self.is_pending())
                && !observed.containers.is_empty()
            {
                self.shared.measurements.observe(&measurements::POD_START, &[], since.elapsed());
            }
            if plan.finished {
                self.shared.release(&self.uid);
                self.hold = None;
            }
            if plan.finished
                && self.memory.removed
                && self.memory.busy.is_empty()
                && self.clean_up(&observed).await
            {
                return Exit::Ended;
            }
            if plan.finished && self.memory.busy.is_empty() && !self.memory.removed && is_dispensable(&pod) {
                permit = permit.or_else(|| finished.try_acquire().ok());
                if permit.is_none() && Box::pin(self.retire()).await {
                    return Exit::Retired;
                }
            }
            let is_at_rest = plan.waiting.is_empty()
                && self.memory.resize.pending.is_none()
                && self.memory.busy.is_empty()
                && !self.memory.removed
                && !spec::is_deleting(&pod);
            let resync = after(now, if is_at_rest { limits::POD_RESYNC_AT_REST } else { limits::POD_RESYNC });
            // Free this memory before waiting, because a worker is idle most of the time.
            drop((observed, pod));
            self.wait(plan.wake.map_or(resync, |wake| wake.min(resync))).await;
        }
    }

    /// Stops reporting the pod's status, unless the last status has not been written.
    async fn retire(&self) -> bool {
        let flushed = self.shared.reporter.flushed(&self.uid);
        let is_flushed = tokio::time::timeout(limits::RETIREMENT_FLUSH_WAIT, flushed).await.is_ok();
        if is_flushed {
            self.shared.reporter.forget(&self.uid);
        }
        is_flushed
    }

    fn hold(&mut self) -> Arc<PodReferences> {
        let watch = || Arc::new(self.shared.references.hold(&self.pod, &self.signals.sources_changed));
        Arc::clone(self.hold.get_or_insert_with(watch))
    }

    fn is_pending(&self) -> bool {
        matches!(self.last.phase.as_deref(), None | Some("Pending"))
    }

    fn take_input(&mut self) {
        let order = self.signals.order.lock().take();
        let order = order.or_else(|| self.preemption());
        let event = order.and_then(|stop| self.memory.order(stop, &self.last, self.shared.clock.now()));
        self.emit(event);
        let input = self.signals.input.borrow_and_update().clone();
        match input {
            Input::Removed => self.memory.removed = true,
            Input::ForceDeleted => (self.memory.removed, self.memory.is_force_deleted) = (true, true),
            Input::Desired(pod) if Arc::ptr_eq(&pod, &self.wanted) => {}
            Input::Desired(pod) => {
                for name in self.memory.update(&self.wanted, &pod, self.shared.clock.now()) {
                    if let Some(pull) = self.tasks.pulls.get(&name) {
                        pull.cancel();
                    }
                }
                if let Some(earlier) = &self.hold
                    && references::of(&pod) != references::of(&self.pod)
                {
                    let hold = self.shared.references.hold(&pod, &self.signals.sources_changed);
                    self.hold = Some(Arc::new(hold.replacing(earlier)));
                }
                self.shared.reporter.observed(&self.uid, &pod);
                self.wanted = pod;
                self.grant();
            }
        }
    }

    async fn observe(&mut self, is_first_attempt: bool) -> Option<Observed> {
        let mut observed = match Observed::of(&*self.shared.runtime, &self.uid).await {
            Ok(observed) => observed,
            Err(e) => {
                warn!(pod = spec::full_name(&self.pod), error = %e, "the runtime cannot report the status of a pod");
                // An unreachable runtime is reported once, in the Node's conditions.
                if is_first_attempt && e.kind == cri::Kind::Failed {
                    self.events().warning("FailedSync", format!("error determining status: {e}"));
                }
                return None;
            }
        };
        let Shared { options, host, .. } = &*self.shared;
        let (pod, uid) = (&self.pod, &self.uid);
        for container in
            observed.containers.iter_mut().filter(|c| c.state == State::Exited && c.message.is_empty())
        {
            let message = self.termination_messages.entry(container.id.clone()).or_insert_with(|| {
                let file =
                    start::termination_file(&options.pod_dir(uid), &container.name, container.restarts);
                let log = options.log_dir_of(pod).join(start::log_path(&container.name, container.restarts));
                host.termination_message(container, &file, &log)
            });
            container.message.clone_from(message);
        }
        self.termination_messages.retain(|id, _| observed.containers.iter().any(|c| c.id == *id));
        for sandbox in &mut observed.sandboxes {
            let primary = self.shared.node.read().ips.first().cloned();
            sandbox.ips = status::one_per_family(std::mem::take(&mut sandbox.ips), primary.as_deref());
        }
        self.memory.interpret(&self.pod, &mut observed);
        for container in &mut observed.containers {
            if let Some(applied) = self.record.applied.get(&container.id) {
                container.resources = Some(applied.clone());
            }
        }
        Some(observed)
    }

    fn pod_ips(&self, observed: &Observed) -> Vec<String> {
        if spec::host_network(&self.pod) {
            return self.shared.host_ips();
        }
        observed.sandboxes.first().map(|s| s.ips.clone()).unwrap_or_default()
    }

    fn remember(&mut self, plan: &Plan) {
        self.memory.remember(plan);
        self.emit(plan.events.iter().cloned());
        if plan.stopping {
            self.tasks.cancel.cancel();
            self.probes.stop_liveness_and_startup();
        }
    }

    fn emit(&self, events: impl IntoIterator<Item = Event>) {
        for Event { is_warning, container, reason, message, annotations } in events {
            match (container, is_warning) {
                (Some(name), true) => self.events().container_warning(&name, &reason, message),
                (Some(name), false) => self.events().container(&name, &reason, message),
                (None, true) => self.events().annotated_warning(&reason, message, annotations),
                (None, false) => self.events().normal(&reason, message),
            }
        }
    }

    fn report(&mut self, observed: &Observed, plan: &Plan, now: Timestamp) {
        if self.memory.removed {
            return self.shared.reporter.forget(&self.uid);
        }
        if plan.replacing {
            return;
        }
        let ips = self.shared.host_ips();
        let node = status::Node { ips, runtime: self.shared.node.read().runtime.clone() };
        let context = Context { pod: &self.pod, observed, memory: &self.memory, last: &self.last, now };
        let mut status = status::generate(context, plan, &node);
        self.add_device_health(&mut status);
        if spec::has_ended(&status) && !status::may_still_run(context) {
            // Release the pod's resources before the scheduler sees its terminal phase, so that the next pod
            // scheduled here passes admission.
            self.shared.release(&self.uid);
        }
        self.shared.reporter.report(&self.pod, &status);
        self.shared.terminations.count(&self.last, &status);
        if self.last != status {
            // Cloning drops spare `Vec` capacity, which costs a kilobyte per container status.
            self.last = status.clone();
        }
    }

    fn events(&self) -> Events {
        self.shared.events(&self.pod)
    }

    /// Waits for anything that could change the plan.
    async fn wait(&mut self, until: Timestamp) {
        let needs_room = self.memory.resize.pending.is_some() || self.admission != Admission::Decided;
        tokio::select! {
            changed = self.signals.input.changed() => if changed.is_err() {
                // The supervisor has exited, so wait for shutdown.
                std::future::pending::<()>().await;
            },
            () = self.signals.wake.notified() => {}
            // `changed` cannot fail, because the sender is shared by all workers and outlives them.
            _ = self.signals.freed.changed(), if needs_room => {}
            _ = self.signals.preemptions.changed() => {}
            () = self.signals.devices.next(), if self.shared.devices.holds(&self.uid) => {}
            _ = self.signals.dra_drivers.changed(), if self.shared.dra.holds(&self.uid) => {}
            () = self.signals.sources_changed.notified() => {
                self.memory.due.set(Key::Volumes, Some(self.shared.clock.now()));
            }
            Some(done) = self.tasks.running.join_next_with_id() => self.settle(done),
            () = sleep(&self.shared.clock, until, &mut self.signals.clock_read_at) => {}
        }
        while let Some(done) = self.tasks.running.try_join_next_with_id() {
            self.settle(done);
        }
    }

    /// Removes the sandboxes, containers and files of a deleted pod. Returns true on success.
    async fn clean_up(&self, observed: &Observed) -> bool {
        for sandbox in &observed.sandboxes {
            if let Err(e) = self.shared.runtime.remove_sandbox(&sandbox.id).await {
                warn!(pod = spec::full_name(&self.pod), error = %e, "a sandbox could not be removed");
                return false;
            }
        }
        for container in &observed.containers {
            if let Err(e) = self.shared.runtime.remove_container(&container.id).await {
                warn!(pod = spec::full_name(&self.pod), error = %e, "a container could not be removed");
                return false;
            }
        }
        let options = &self.shared.options;
        let logs = options.log_dir_of(&self.pod);
        crate::log_archive::keep(&self.shared, &logs).await;
        self.shared.host.remove_dirs(vec![options.pod_dir(&self.uid), logs]).await;
        self.shared.reporter.forget(&self.uid);
        self.shared.release(&self.uid);
        info!(pod = spec::full_name(&self.pod), "pod cleanup complete");
        true
    }
}

/// Whether a pod that has been torn down needs no worker.
pub(super) fn is_dispensable(pod: &Pod) -> bool {
    spec::is_terminal(pod) && !spec::awaits_deletion(pod) && !spec::is_static(pod)
}

/// Sleeps until `until` or until the clock jumps backward. Also detects forward jumps, for example after a
/// resume from suspend.
async fn sleep(clock: &Clock, until: Timestamp, read_at: &mut Timestamp) {
    loop {
        clock.sleep_until(until.min(after(clock.now(), limits::CLOCK_CHECK))).await;
        let now = clock.now();
        if now >= until || after(now, limits::CLOCK_STEP_IGNORED) < *read_at {
            return;
        }
        *read_at = now;
    }
}

/// A handle for sending updates to a pod's worker.
#[derive(Clone)]
pub struct Handle {
    input: watch::Sender<Input>,
    wake: Arc<Notify>,
    order: Order,
}

impl Handle {
    /// Creates a worker and its handle.
    pub fn new(shared: Arc<Shared>, pod: Arc<Pod>) -> (Self, Box<Worker>) {
        let (input, receiver) = watch::channel(Input::Desired(Arc::clone(&pod)));
        let wake = Arc::new(Notify::new());
        let worker = Box::new(Worker::new(shared, pod, receiver, Arc::clone(&wake)));
        (Self { input, wake, order: Arc::clone(&worker.signals.order) }, worker)
    }

    /// Requests that the worker stop the pod.
    pub fn stop(&self, stop: Stop) {
        *self.order.lock() = Some(stop);
        self.wake();
    }

    /// Takes back a stop request that the worker has not seen.
    pub fn take_unseen_stop(&self) -> Option<Stop> {
        self.order.lock().take()
    }

    /// Sends the pod's latest state from the API.
    pub fn send_input(&self, input: Input) {
        let is_final = matches!(*self.input.borrow(), Input::ForceDeleted);
        if !is_final {
            self.input.send_replace(input);
        }
    }

    /// Wakes the worker after a change in the runtime.
    pub fn wake(&self) {
        self.wake.notify_one();
    }
}
