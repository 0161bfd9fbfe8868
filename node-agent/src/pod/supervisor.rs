//! Runs one worker per pod and forwards API and runtime changes to it. Pods on other nodes get no worker
//! (invariant N2).

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use client::{Informer, ObjectKey};
use futures::{FutureExt as _, StreamExt};
use k8s_openapi::api::core::v1::Pod;
use tokio::{
    sync::{Semaphore, mpsc},
    task::{AbortHandle, Id, JoinSet},
    time::{Instant, Interval, MissedTickBehavior, interval_at},
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::{
    orphan::{self, Inventory},
    plan::Stop,
    worker::{self, Exit, Handle, Input},
};
use crate::{
    cri, limits,
    manifest::{ManifestDirectory, mirror},
    measurements,
    shared::Shared,
    spec,
};

/// An internal request to stop a pod.
#[derive(Clone, Debug)]
pub struct StopRequest {
    /// The pod's UID.
    pub uid: String,
    /// Why and how to stop the pod.
    pub stop: Stop,
}

/// Since when relists have failed or hung. Without them, the agent may miss that containers have exited.
#[derive(Debug, Default)]
pub struct RelistHealth(parking_lot::Mutex<Option<Instant>>);

impl RelistHealth {
    /// Returns why the node is not ready, if no relist has succeeded for too long.
    pub fn fault(&self) -> Option<String> {
        let is_stale = self.0.lock().is_some_and(|since| since.elapsed() > limits::RELIST_FAILURE_MAX);
        is_stale.then(|| "PLEG is not healthy: the runtime does not list its containers".to_owned())
    }

    fn begin(&self) {
        self.0.lock().get_or_insert_with(Instant::now);
    }

    fn succeed(&self) {
        *self.0.lock() = None;
    }

    fn is_failing(&self) -> bool {
        self.0.lock().is_some()
    }
}

/// Manages the node's pod workers.
pub struct Supervisor {
    shared: Arc<Shared>,
    pods: Informer<Pod>,
    workers: BTreeMap<String, Handle>,
    by_key: HashMap<ObjectKey, String>,
    /// The permits that finished pods need to keep their workers.
    finished: Arc<Semaphore>,
    /// The UIDs of finished pods that got no permit. Once deleted, they are removed as orphans.
    retired: HashSet<String>,
    tasks: JoinSet<Exit>,
    uids: HashMap<Id, String>,
    /// Namespaces and names of static pods, by their UIDs.
    names: HashMap<String, (String, String)>,
    orphans: HashSet<String>,
    /// The namespaces in which orphans still ran at the last relist.
    orphan_namespaces: HashSet<String>,
    /// The pods that get no worker until those orphans have stopped.
    delayed: BTreeSet<ObjectKey>,
    inventory: Inventory,
    /// When the last runtime relist started.
    relisted_at: Option<Instant>,
    events: Option<cri::Events>,
    orders: mpsc::Receiver<StopRequest>,
    manifests: Option<ManifestDirectory>,
    /// Whether the manifests have been read, so that all static pods are known.
    manifests_known: bool,
    mirroring: Option<AbortHandle>,
    /// Whether mirror pods must be reconciled again once `mirroring` has finished.
    is_mirror_due: bool,
    /// When the pod informer completed its initial sync.
    synced_at: Option<Instant>,
    /// Canceled once the current batch of pod changes has been applied. New workers wait for it, so that they
    /// do not give a resize the resources of a pod that has not been counted yet.
    batch: CancellationToken,
}

impl Supervisor {
    /// Creates a supervisor for the informer's pods and the node's static pods.
    pub fn new(shared: Arc<Shared>, pods: Informer<Pod>, orders: mpsc::Receiver<StopRequest>) -> Self {
        let manifests = shared.host.manifests(&shared.options);
        let batch = CancellationToken::new();
        batch.cancel();
        Self {
            batch,
            manifests_known: manifests.is_none(),
            manifests,
            mirroring: None,
            is_mirror_due: false,
            synced_at: None,
            orders,
            shared,
            pods,
            workers: BTreeMap::new(),
            by_key: HashMap::new(),
            finished: Arc::new(Semaphore::new(limits::FINISHED_WORKERS_MAX)),
            retired: HashSet::new(),
            tasks: JoinSet::new(),
            uids: HashMap::new(),
            names: HashMap::new(),
            orphans: HashSet::new(),
            orphan_namespaces: HashSet::new(),
            delayed: BTreeSet::new(),
            inventory: Inventory::default(),
            relisted_at: None,
            events: None,
        }
    }

    /// Runs until shutdown, then drops the workers. Containers keep running.
    pub async fn run(mut self, shutdown: CancellationToken) {
        let work = async {
            let force_deleted = collect_force_deletions(&self.pods);
            let mut changes = self.pods.changes();
            // Static pods are managed without waiting for the API server, which may itself be a static pod.
            let mut files = interval_at(Instant::now(), limits::MANIFESTS_CHECK);
            let (pods, own_node) = (self.pods.clone(), self.shared.own_node.clone());
            let synced = async {
                pods.wait_synced().await;
                // Admission needs the Node's taints and extended resources.
                _ = tokio::time::timeout(limits::ADMISSION_READ_TIMEOUT, own_node.wait_synced()).await;
            };
            tokio::pin!(synced);
            self.listen().await;
            let mut relist = self.relist_timer();
            let mut clock = client::clock::Reading::now();
            let mut strays = interval_at(Instant::now(), limits::VOLUME_GC);
            let mut reopen = interval_at(Instant::now() + limits::EVENTS_RETRY, limits::EVENTS_RETRY);
            loop {
                tokio::select! {
                    () = &mut synced, if self.synced_at.is_none() => {
                        self.synced_at = Some(Instant::now());
                        info!(pods = self.pods.len(), "the pod list is synced");
                        self.read_manifests(&shutdown);
                        self.relist(&shutdown).await;
                        self.mirror();
                        relist = self.relist_timer();
                        strays.reset_immediately();
                    }
                    keys = changes.next_batch(), if self.synced_at.is_some() => {
                        let uids = std::mem::take(&mut *force_deleted.lock());
                        for worker in uids.iter().filter_map(|uid| self.workers.get(uid)) {
                            worker.send_input(Input::ForceDeleted);
                        }
                        self.on_pod_changes(keys, &shutdown);
                    }
                    event = next_event(&mut self.events) => match event {
                        Some(event) => self.on_runtime_event(event),
                        None => {
                            self.events = None;
                            relist = self.relist_timer();
                        }
                    },
                    _ = reopen.tick(), if self.events.is_none() => {
                        self.listen().await;
                        relist = self.relist_timer();
                    }
                    _ = relist.tick() => {
                        // Wake all pod workers after a wall clock jump, because their service account tokens
                        // may no longer be valid.
                        if clock.detect_step() {
                            self.workers.values().for_each(Handle::wake);
                        }
                        self.relist(&shutdown).await;
                        self.mirror();
                        if relist.period() != self.relist_period() {
                            relist = self.relist_timer();
                        }
                    }
                    _ = strays.tick(), if self.synced_at.is_some() => self.remove_stray_dirs(&shutdown).await,
                    _ = files.tick(), if self.manifests.is_some() => self.read_manifests(&shutdown),
                    Some(order) = self.orders.recv() => self.on_stop_request(&order.uid, order.stop, &shutdown),
                    Some(done) = self.tasks.join_next_with_id() => {
                        let (id, exit) = done.unwrap_or_else(|e| (e.id(), Exit::Ended));
                        self.on_task_exit(id, exit, &shutdown);
                    }
                }
            }
        };
        shutdown.run_until_cancelled(work).await;
    }

    /// Applies changes in the order of admission: removed pods, pods that have started, and then new pods,
    /// oldest first.
    fn on_pod_changes(&mut self, keys: BTreeSet<ObjectKey>, shutdown: &CancellationToken) {
        let mut keys = Vec::from_iter(keys);
        keys.sort_by_cached_key(|key| {
            let pod = self.pods.get(key)?;
            let created_at = pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
            Some((spec::status(&pod).start_time.is_none(), created_at))
        });
        self.batch = CancellationToken::new();
        for key in &keys {
            self.on_pod_change(key, shutdown);
        }
        self.shared.allocations.set_complete();
        self.batch.cancel();
    }

    fn on_pod_change(&mut self, key: &ObjectKey, shutdown: &CancellationToken) {
        // The watch already selects this node's pods. Check again, so that ignoring other nodes' pods
        // (invariant N2) does not depend on server-side filtering.
        let node = Some(self.shared.options.node_name.as_str());
        let pod = self.pods.get(key).filter(|pod| spec::of(pod).node_name.as_deref() == node);
        if let Some(uid) = pod.as_ref().and_then(|pod| mirror::hash(pod)) {
            if let (Some(worker), Some(mirror_pod)) = (self.workers.get(uid), &pod) {
                self.shared.reporter.observed(uid, mirror_pod);
                worker.wake();
            }
            self.mirror();
        } else if pod.is_none() && !self.shared.statics.read().is_empty() {
            // The name of a mirror pod may have become free.
            self.mirror();
        }
        let pod = pod.filter(|pod| mirror::hash(pod).is_none());
        let uid = pod.as_ref().map(|p| spec::uid(p).to_owned());
        if let Some(old) = self.by_key.get(key).filter(|old| Some(*old) != uid.as_ref()) {
            if let Some(worker) = self.workers.get(old) {
                worker.send_input(Input::Removed);
            }
            self.shared.allocations.set_removed(old);
            self.retired.remove(old);
            self.by_key.remove(key);
        }
        let (Some(pod), Some(uid)) = (pod, uid) else { return };
        self.by_key.insert(key.clone(), uid.clone());
        match self.workers.get(&uid) {
            Some(worker) => worker.send_input(Input::Desired(pod)),
            None if self.retired.contains(&uid) && worker::is_dispensable(&pod) => {}
            // The cleanup would remove the worker's containers and files. The pod is revisited afterward.
            None if self.orphans.contains(&uid) => {}
            None if self.may_share_volume_with_orphan(&pod) => _ = self.delayed.insert(key.clone()),
            None => self.spawn_worker(uid, pod, shutdown),
        }
    }

    /// Whether starting the pod could give a volume a second writer. The claims of an orphan are unknown, and
    /// the cluster does not know that it runs.
    fn may_share_volume_with_orphan(&self, pod: &Pod) -> bool {
        self.orphan_namespaces.contains(spec::namespace(pod))
            && spec::of(pod).volumes.iter().flatten().any(|one| one.persistent_volume_claim.is_some())
            && !(spec::is_terminal(pod) || spec::is_deleting(pod))
            && !self.inventory.running.contains_key(spec::uid(pod))
    }

    fn on_stop_request(&mut self, uid: &str, stop: Stop, shutdown: &CancellationToken) {
        if self.retired.remove(uid) {
            self.revisit(uid, shutdown);
        }
        if let Some(worker) = self.workers.get(uid) {
            worker.stop(stop);
        }
    }

    /// Applies changes to static pod manifests. An unreadable directory is treated as unchanged.
    fn read_manifests(&mut self, shutdown: &CancellationToken) {
        let pods = match self.manifests.as_mut().map_or(Ok(None), ManifestDirectory::changed) {
            Ok(Some(pods)) => pods,
            Ok(None) => return,
            Err(e) => return warn!(error = %e, "the directory of static pod manifests cannot be read"),
        };
        self.manifests_known = true;
        let before = std::mem::replace(&mut *self.shared.statics.write(), pods);
        for uid in before.keys().filter(|uid| !self.shared.statics.read().contains_key(*uid)) {
            if let Some(worker) = self.workers.get(uid) {
                worker.send_input(Input::Removed);
            }
            self.shared.allocations.set_removed(uid);
        }
        self.spawn_static_workers(shutdown);
        self.mirror();
    }

    /// Starts a worker for each static pod without one, once any earlier pod with the same name has
    /// terminated.
    fn spawn_static_workers(&mut self, shutdown: &CancellationToken) {
        let statics = self.shared.statics.read().clone();
        for (uid, pod) in &statics {
            if self.workers.contains_key(uid) || self.orphans.contains(uid) {
                continue;
            }
            let name = (spec::namespace(pod), spec::name(pod));
            let is_there = self.names.iter().any(|(of, (namespace, known))| {
                of != uid && self.workers.contains_key(of) && (namespace.as_str(), known.as_str()) == name
            });
            if !is_there {
                self.names.insert(uid.clone(), (name.0.to_owned(), name.1.to_owned()));
                self.spawn_worker(uid.clone(), Arc::clone(pod), shutdown);
            }
        }
        self.names.retain(|uid, _| self.workers.contains_key(uid));
    }

    /// Reconciles mirror pods, after any reconciliation that is in progress.
    fn mirror(&mut self) {
        let (statics, pods) = (self.shared.statics.read().clone(), self.pods.list());
        let uids = pods.iter().filter_map(|pod| {
            Some((spec::uid(mirror::static_pod(&statics, pod)?).to_owned(), spec::uid(pod).to_owned()))
        });
        self.shared.reporter.set_mirrors(uids.collect());
        self.is_mirror_due = self.mirroring.as_ref().is_some_and(|task| !task.is_finished());
        if self.synced_at.is_none() || !self.manifests_known || self.is_mirror_due {
            return;
        }
        let mut plan = mirror::plan(&statics, &pods);
        // A mirror pod stays while its static pod terminates, so that its resources still count as used.
        let is_terminating = |uid: &str| {
            !statics.contains_key(uid) && self.names.contains_key(uid) && self.workers.contains_key(uid)
        };
        plan.delete.retain(|pod| !mirror::hash(pod).is_some_and(is_terminating));
        if plan != mirror::Plan::default() {
            let (client, node) = (self.shared.client.clone(), self.shared.options.node_name.clone());
            self.mirroring = Some(self.tasks.spawn(mirror::apply(client, node, plan).map(|()| Exit::Ended)));
        }
    }

    /// Starts a worker. Admission limits the workers of running pods, and `finished` those of finished pods.
    fn spawn_worker(&mut self, uid: String, pod: Arc<Pod>, shutdown: &CancellationToken) {
        let node = spec::of(&pod).node_name.as_deref();
        assert_eq!(node, Some(self.shared.options.node_name.as_str()), "N2: only the pod's own node runs it");
        assert!(!self.workers.contains_key(&uid), "N2: a pod has one worker at most");
        assert!(!self.orphans.contains(&uid), "N1: an orphan has no worker");
        debug!(pod = spec::full_name(&pod), "starting a pod worker");
        let (handle, worker) = Handle::new(Arc::clone(&self.shared), pod);
        let work = std::panic::AssertUnwindSafe(worker.run(Arc::clone(&self.finished), shutdown.clone()));
        let batch = self.batch.clone();
        let task = self.tasks.spawn(async move {
            batch.cancelled().await;
            if let Ok(exit) = work.catch_unwind().await {
                return exit;
            }
            // Delay the restart, because the same pod would likely cause another panic.
            tokio::time::sleep(limits::WORKER_PANIC_PAUSE).await;
            Exit::Ended
        });
        self.retired.remove(&uid);
        self.uids.insert(task.id(), uid.clone());
        self.workers.insert(uid, handle);
    }

    /// Handles the exit of a worker or cleanup task. Replaces a worker that exited prematurely.
    fn on_task_exit(&mut self, id: Id, exit: Exit, shutdown: &CancellationToken) {
        if self.is_mirror_due {
            self.mirror();
        }
        let Some(uid) = self.uids.remove(&id) else { return };
        self.orphans.remove(&uid);
        let worker = self.workers.remove(&uid);
        if exit == Exit::Retired {
            self.retired.insert(uid.clone());
            if let Some(stop) = worker.and_then(|worker| worker.take_unseen_stop()) {
                self.on_stop_request(&uid, stop, shutdown);
            }
        }
        self.revisit(&uid, shutdown);
        if self.names.contains_key(&uid) {
            self.mirror();
        }
        self.spawn_static_workers(shutdown);
    }

    /// Starts a worker for the pod with this UID if it exists and needs one.
    fn revisit(&mut self, uid: &str, shutdown: &CancellationToken) {
        let key = self.by_key.iter().find(|(_, u)| u.as_str() == uid).map(|(key, _)| key.clone());
        match key {
            Some(key) => self.on_pod_change(&key, shutdown),
            None => _ = self.retired.remove(uid),
        }
    }

    fn relist_period(&self) -> Duration {
        let is_calm = self.events.is_some() && self.orphan_namespaces.is_empty();
        if is_calm { self.shared.options.relist_interval } else { limits::RELIST_FAST }
    }

    fn relist_timer(&self) -> Interval {
        let period = self.relist_period();
        let mut timer = interval_at(Instant::now() + period, period);
        // After a process stall, one relist covers all missed ticks.
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        timer
    }

    async fn listen(&mut self) {
        match self.shared.runtime.events().await {
            Ok(events) => self.events = Some(events),
            Err(e) => debug!(error = %e, "the runtime event stream is unavailable; polling instead"),
        }
    }

    fn on_runtime_event(&mut self, event: cri::Result<cri::v1::ContainerEventResponse>) {
        let sandbox = event.ok().and_then(|e| e.pod_sandbox_status);
        match sandbox.and_then(|s| s.metadata).map(|m| m.uid) {
            Some(uid) => {
                if let Some(worker) = self.workers.get(&uid) {
                    worker.wake();
                }
            }
            // Events were lost or do not identify the pod, so wake all workers.
            None => self.workers.values().for_each(Handle::wake),
        }
    }

    /// Lists the runtime's state, wakes the workers of changed pods, and removes orphans.
    async fn relist(&mut self, shutdown: &CancellationToken) {
        let started = Instant::now();
        if let Some(before) = self.relisted_at.replace(started) {
            self.shared.measurements.observe(&measurements::RELIST_INTERVAL, &[], started - before);
        }
        self.shared.relist_health.begin();
        let inventory = Inventory::take(&*self.shared.runtime).await;
        self.shared.measurements.observe(&measurements::RELIST, &[], started.elapsed());
        let inventory = match inventory {
            Ok(inventory) => inventory,
            Err(e) => {
                warn!(error = %e, "the runtime cannot list sandboxes and containers");
                return;
            }
        };
        self.shared.relist_health.succeed();
        for uid in inventory.changed(&self.inventory) {
            if let Some(worker) = self.workers.get(&uid) {
                worker.wake();
            }
        }
        let known: HashSet<String> = self.pods.list().iter().map(|p| spec::uid(p).to_owned()).collect();
        let unknown = inventory.pods.keys().filter(|uid| {
            self.synced_at.is_some()
                && self.manifests_known
                && !known.contains(*uid)
                && !self.workers.contains_key(*uid)
                && !self.orphans.contains(*uid)
        });
        for uid in unknown.cloned().collect::<Vec<_>>() {
            let (shared, subject, shutdown) = (Arc::clone(&self.shared), uid.clone(), shutdown.clone());
            let removal = async move {
                shutdown.run_until_cancelled(orphan::remove(shared, subject)).await;
            };
            self.spawn_cleanup(uid, removal);
        }
        let waited = self.synced_at.map_or(Duration::ZERO, |at| at.elapsed());
        let stopping = inventory.running.iter().filter(|(uid, (_, grace))| {
            self.orphans.contains(*uid) && waited.saturating_sub(limits::ORPHAN_KILL_WAIT) < *grace
        });
        self.orphan_namespaces = stopping.map(|(_, (namespace, _))| namespace.clone()).collect();
        self.inventory = inventory;
        for key in std::mem::take(&mut self.delayed) {
            self.on_pod_change(&key, shutdown);
        }
    }

    /// Removes the directories of pods that are in neither the API nor the runtime. Cleanup blocked by a
    /// missing storage driver is retried later.
    async fn remove_stray_dirs(&mut self, shutdown: &CancellationToken) {
        // The inventory may lack a running pod, and the cleanup would kill it without a grace period.
        if self.shared.relist_health.is_failing() {
            return;
        }
        let pods = self.shared.host.pods_with_files(&self.shared.options).await;
        let known: HashSet<String> = self.pods.list().iter().map(|p| spec::uid(p).to_owned()).collect();
        for (uid, logs) in pods {
            let is_known = known.contains(&uid)
                || self.workers.contains_key(&uid)
                || self.orphans.contains(&uid)
                || self.inventory.pods.contains_key(&uid);
            if is_known || !self.manifests_known {
                continue;
            }
            let (shared, subject, shutdown) = (Arc::clone(&self.shared), uid.clone(), shutdown.clone());
            let removal = async move {
                shutdown.run_until_cancelled(orphan::remove_files(&shared, &subject, logs)).await;
            };
            self.spawn_cleanup(uid, removal);
        }
    }

    /// Spawns a cleanup task for a pod that has no worker.
    fn spawn_cleanup(&mut self, uid: String, removal: impl Future<Output = ()> + Send + 'static) {
        assert!(
            self.synced_at.is_some() && self.manifests_known,
            "N1: no pod is an orphan before all pods are known"
        );
        assert!(!self.workers.contains_key(&uid), "N1: a pod with a worker is not an orphan");
        self.orphans.insert(uid.clone());
        let task = self.tasks.spawn(removal.map(|()| Exit::Ended));
        self.uids.insert(task.id(), uid);
    }
}

/// Collects the UIDs of pods that are removed without a grace period. A batch of changes hides the update that
/// precedes such a removal. Without that update, as after a relist, a pod keeps its grace period.
fn collect_force_deletions(pods: &Informer<Pod>) -> Arc<parking_lot::Mutex<Vec<String>>> {
    let uids = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let collected = Arc::downgrade(&uids);
    pods.on_later_change(move |change| {
        let last = change.object();
        if change.new.is_none()
            && last.metadata.deletion_grace_period_seconds == Some(0)
            && let Some(uids) = collected.upgrade()
        {
            uids.lock().push(spec::uid(last).to_owned());
        }
    });
    uids
}

async fn next_event(
    events: &mut Option<cri::Events>,
) -> Option<cri::Result<cri::v1::ContainerEventResponse>> {
    match events {
        Some(events) => events.next().await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::{RelistHealth, limits};

    #[tokio::test(start_paused = true)]
    async fn the_node_is_not_ready_while_relists_keep_failing() {
        let health = RelistHealth::default();
        for is_faulty in [false, true] {
            health.begin();
            tokio::time::advance(limits::RELIST_FAILURE_MAX).await;
            assert_eq!(health.fault().is_some(), is_faulty);
        }
        health.succeed();
        assert_eq!(health.fault(), None);
    }
}
