//! The per-pod worker loop, which observes, plans, reports and acts after every change.
//!
//! The loop never blocks on an action: actions run as separate tasks and return an `Outcome`. A pod can
//! therefore be deleted during a long image pull, and a slow container stop does not delay status updates.
//! Agent shutdown drops the worker and leaves containers running (invariant N1).

mod actions;
mod grant;
mod health;

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore, watch},
    task::{Id, JoinSet},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::{
    allocation::Record,
    backoff::Retries,
    error::TearDownError,
    events::Events,
    observed::{Observed, State},
    plan::{self, Context, Files, Key, Memory, Plan, Stop},
    resize::{self, Applied},
    start, status,
};
use crate::{
    cri, device, dra, limits, measurements, probe,
    references::{self, PodReferences},
    shared::Shared,
    spec,
    sys::{Clock, clock::after},
    volume::{self, Credentials},
};

/// The exit code after SIGKILL.
const KILLED_EXIT_CODE: i32 = 137;

/// The pod's latest state in the API.
#[derive(Clone)]
pub enum Input {
    /// The pod's desired state.
    Desired(Arc<Pod>),
    /// The pod was removed.
    Removed,
}

/// Why a worker exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The pod was removed, or the worker was interrupted.
    Ended,
    /// The pod has finished, and too many finished pods have workers.
    Retired,
}

/// The result of an action.
pub(super) enum Outcome {
    /// Volume setup finished. Contains the next refresh time, if any.
    Volumes(Result<Option<Timestamp>, volume::Failure>),
    /// These volumes exceed the node's attachment limit.
    OverAttachmentLimit(Vec<String>),
    /// The ResourceClaims could not be prepared, so there is no sandbox.
    Unprepared(dra::Error),
    /// A sandbox was created.
    Sandbox(cri::Result<()>),
    /// A sandbox was stopped.
    StoppedSandbox(String, cri::Result<()>),
    /// A container was started.
    Started(String, Result<(), start::Failure>),
    /// A container was stopped.
    Killed(cri::Result<()>),
    /// Limits were changed.
    Resized(Result<Applied, resize::Error>),
    /// A dead container or sandbox was removed.
    Removed(cri::Result<()>),
    /// The pod's files were removed on a best-effort basis.
    Discarded,
    /// Resources outside the runtime were released.
    TornDown(Result<(), TearDownError>),
    /// The pod was deleted from the API.
    Deleted(Result<(), client::Error>),
}

/// The slot through which the agent asks a worker to stop its pod.
type Order = Arc<Mutex<Option<Stop>>>;

/// Manages the lifecycle of one pod.
pub struct Worker {
    shared: Arc<Shared>,
    uid: String,
    /// The pod as specified in the API.
    wanted: Arc<Pod>,
    /// The effective pod, with its allocated resources.
    pod: Arc<Pod>,
    record: Record,
    freed: watch::Receiver<()>,
    devices: device::Changes,
    input: watch::Receiver<Input>,
    wake: Arc<Notify>,
    order: Order,
    memory: Memory,
    setups: Retries,
    actions: JoinSet<Outcome>,
    keys: HashMap<Id, Key>,
    cancel: CancellationToken,
    /// Cancels the image pulls of the latest start, by container name.
    pulls: BTreeMap<String, CancellationToken>,
    /// The objects that the pod references, from their first use until the pod has finished.
    hold: Option<Arc<PodReferences>>,
    sources_changed: Arc<Notify>,
    probes: probe::Set,
    credentials: Arc<tokio::sync::Mutex<Credentials>>,
    last: PodStatus,
    /// The last clock reading, used to detect backward jumps.
    clock_read_at: Timestamp,
    reported_reasons: BTreeMap<String, String>,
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
            freed: shared.allocations.freed(),
            devices: shared.devices.changes(),
            last: spec::status(&pod).clone(),
            clock_read_at: shared.clock.now(),
            memory: Memory::default(),
            setups: Retries::new(limits::SETUP_RETRY),
            actions: JoinSet::new(),
            keys: HashMap::new(),
            cancel: CancellationToken::new(),
            pulls: BTreeMap::new(),
            credentials: Arc::default(),
            reported_reasons: BTreeMap::new(),
            termination_messages: HashMap::new(),
            shared,
            pod,
            input,
            wake,
            order: Order::default(),
            hold: None,
            sources_changed: Arc::default(),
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
        let mut operation = "create";
        let mut backoff = retry::REQUEST.up_to(limits::OBSERVE_RETRY).backoff();
        loop {
            let started = Instant::now();
            self.take_input();
            if self.memory.resize.pending.is_some() {
                self.grant();
            }
            let Some(observed) = self.observe().await else {
                backoff.wait().await;
                continue;
            };
            backoff.reset();
            if self.is_pending() && self.last.start_time.is_none() && observed.sandboxes.is_empty() {
                Box::pin(self.check_node_affinity()).await;
            }
            self.check_missing_images().await;
            let now = self.shared.clock.now();
            if after(now, limits::CLOCK_STEP_IGNORED) < std::mem::replace(&mut self.clock_read_at, now) {
                self.memory.end_waits(now);
                // The clock jumped backward, so discard the cached service account tokens. Their issue time
                // may now be in the future, which makes them invalid.
                self.credentials = Arc::default();
            }
            self.probe(&observed);
            let pod = Arc::clone(&self.pod);
            let plan = plan::plan(Context { pod: &pod, observed: &observed, memory: &self.memory, now });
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
            if plan.finished && self.memory.removed && self.keys.is_empty() && self.clean_up(&observed).await
            {
                return Exit::Ended;
            }
            if plan.finished && self.keys.is_empty() && !self.memory.removed && is_dispensable(&pod) {
                permit = permit.or_else(|| finished.try_acquire().ok());
                if permit.is_none() && Box::pin(self.retire()).await {
                    return Exit::Retired;
                }
            }
            let is_at_rest = plan.waiting.is_empty()
                && self.keys.is_empty()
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
        let watch = || Arc::new(self.shared.references.hold(&self.pod, &self.sources_changed));
        Arc::clone(self.hold.get_or_insert_with(watch))
    }

    fn is_pending(&self) -> bool {
        matches!(self.last.phase.as_deref(), None | Some("Pending"))
    }

    fn take_input(&mut self) {
        let order = self.order.lock().take();
        if let Some(stop) = order {
            self.take_order(stop);
        }
        let input = self.input.borrow_and_update().clone();
        match input {
            Input::Removed => self.memory.removed = true,
            Input::Desired(pod) if Arc::ptr_eq(&pod, &self.wanted) => {}
            // A cluster restore has undone the deletion. Termination cannot be reversed, so this worker cleans
            // up, and the supervisor then starts a new one.
            Input::Desired(pod) if spec::is_deleting(&self.wanted) && !spec::is_deleting(&pod) => {
                self.memory.removed = true;
            }
            Input::Desired(pod) => {
                let shows = |p: &Pod| (p.metadata.labels.clone(), p.metadata.annotations.clone());
                if shows(&pod) != shows(&self.pod) {
                    self.memory.volumes_due = Some(self.shared.clock.now());
                }
                if spec::needed_volumes(&pod).len() > spec::needed_volumes(&self.pod).len() {
                    (self.memory.volumes_added, self.memory.volumes_ready) = (true, false);
                    self.memory.volumes_due = Some(self.shared.clock.now());
                }
                if self.hold.is_some() && references::of(&pod) != references::of(&self.pod) {
                    self.hold = Some(Arc::new(self.shared.references.hold(&pod, &self.sources_changed)));
                }
                self.shared.reporter.observed(&self.uid, &pod);
                self.forget_replaced_images(&pod);
                self.wanted = pod;
                self.grant();
            }
        }
    }

    fn take_order(&mut self, stop: Stop) {
        if stop.discards_files {
            self.memory.files = Files::ToDiscard;
        }
        if let Some(earlier) = &mut self.memory.stopped {
            // The pod is already being stopped. Keep the original reason, and use the shorter of the two
            // grace periods.
            earlier.grace_s = earlier.grace_s.into_iter().chain(stop.grace_s).min();
        } else if !matches!(self.last.phase.as_deref(), Some("Succeeded" | "Failed")) {
            self.events().warning(&stop.reason, stop.message.clone());
            self.memory.stopped = Some(stop);
        }
    }

    async fn observe(&mut self) -> Option<Observed> {
        let mut observed = match Observed::of(&*self.shared.runtime, &self.uid).await {
            Ok(observed) => observed,
            Err(e) => {
                warn!(pod = spec::full_name(&self.pod), error = %e, "the runtime cannot report the status of a pod");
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
        self.memory.abandoned.retain(|id| observed.contains(id));
        for container in &mut observed.containers {
            // A removal kills the container first. That exit must not fail a pod that is never restarted.
            if self.memory.abandoned.contains(&container.id) && container.exit_code == KILLED_EXIT_CODE {
                container.state = State::Created;
            }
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
        if let Some(stop) = &plan.stop
            && self.memory.stopped.is_none()
        {
            self.events().warning(&stop.reason, stop.message.clone());
            self.memory.stopped = Some(stop.clone());
        }
        if plan.stopping {
            self.cancel.cancel();
            self.probes.stop_liveness_and_startup();
        }
        let mut reported_reasons = BTreeMap::new();
        for (name, waiting) in &plan.waiting {
            if self.reported_reasons.get(name) != Some(&waiting.reason) {
                self.record_backoff_events(name, &waiting.reason);
            }
            reported_reasons.insert(name.clone(), waiting.reason.clone());
        }
        self.reported_reasons = reported_reasons;
    }

    /// Records events when a container enters a backoff.
    fn record_backoff_events(&self, name: &str, reason: &str) {
        let events = self.events();
        match reason {
            "CrashLoopBackOff" => {
                let pod = spec::full_name(&self.pod);
                let text = format!("Back-off restarting failed container {name} in pod {pod}");
                events.container_warning(name, "BackOff", text);
            }
            "ImagePullBackOff" => {
                let image =
                    spec::container(&self.pod, name).and_then(|(_, c)| c.image.clone()).unwrap_or_default();
                events.container(name, "BackOff", format!("Back-off pulling image {image:?}"));
                events.container_warning(name, "Failed", "Error: ImagePullBackOff");
            }
            _ => {}
        }
    }

    fn report(&mut self, observed: &Observed, plan: &Plan, now: Timestamp) {
        if self.memory.removed {
            return self.shared.reporter.forget(&self.uid);
        }
        if plan.replacing {
            return;
        }
        let node = self.shared.node.read().clone();
        let context = Context { pod: &self.pod, observed, memory: &self.memory, now };
        let mut status = status::generate(context, plan, &node, &self.last);
        if matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
            if !plan.finished && self.shared.is_exclusive_owner(&self.uid) {
                // Reporting a terminal phase lets other pods claim this pod's devices, so keep the previous
                // phase until the devices are released.
                if !spec::is_terminal(&self.pod) {
                    status.phase = self.last.phase.clone().or_else(|| Some("Pending".to_owned()));
                }
            } else if !status::may_still_run(context) {
                // Release the pod's resources before the scheduler sees its terminal phase, so that the next
                // pod scheduled here passes admission.
                self.shared.release(&self.uid);
            }
        }
        for row in status.init_container_statuses.iter_mut().chain(&mut status.container_statuses).flatten() {
            let health = self.shared.devices.health(&self.uid, &row.name);
            row.allocated_resources_status = (!health.is_empty()).then_some(health);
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
        tokio::select! {
            changed = self.input.changed() => if changed.is_err() {
                // The supervisor has exited, so wait for shutdown.
                std::future::pending::<()>().await;
            },
            () = self.wake.notified() => {}
            // `changed` cannot fail, because the sender is shared by all workers and outlives them.
            _ = self.freed.changed(), if self.memory.resize.pending.is_some() => {}
            () = self.devices.next(), if self.shared.devices.holds(&self.uid) => {}
            () = self.sources_changed.notified() => self.memory.volumes_due = Some(self.shared.clock.now()),
            Some(done) = self.actions.join_next_with_id() => self.settle(done),
            () = sleep(&self.shared.clock, until, &mut self.clock_read_at) => {}
        }
        while let Some(done) = self.actions.try_join_next_with_id() {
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
        (Self { input, wake, order: Arc::clone(&worker.order) }, worker)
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
        self.input.send_replace(input);
    }

    /// Wakes the worker after a change in the runtime.
    pub fn wake(&self) {
        self.wake.notify_one();
    }
}
