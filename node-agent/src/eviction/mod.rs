//! Node-pressure eviction.
//!
//! Evicts pods when the node runs low on memory, disk space or process IDs.
//!
//! ```text
//! every 10 s: observe ──▶ thresholds crossed? ──▶ node conditions (held for 5 min) ──▶ taints: no new pods
//!                                 └─▶ disk: reclaim ──▶ still crossed? ──▶ evict the top-ranked pod ──▶ wait, repeat
//! ```
//!
//! A hard threshold triggers eviction immediately. A [`soft`] threshold does so after its grace period.
//!
//! Under disk pressure, unused images, large deleted volumes and the files of terminated pods are reclaimed
//! first. The files of an evicted pod are removed immediately, before any other pod is evicted. Eviction does
//! not depend on the API server, whose store may be on the same disk.
//!
//! Disks are monitored by a separate loop, because measuring or erasing files can take minutes.
//!
//! Signals, defaults, ranking and messages match upstream. Critical and static pods are never evicted.

pub mod rank;
pub mod signal;
pub mod soft;
pub mod storage;

use std::{
    collections::{BTreeMap, BTreeSet},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use client::Informer;
use futures::FutureExt;
use jiff::Timestamp;
use k8s_openapi::{api::core::v1::Pod, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use tokio::{sync::mpsc, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

pub use self::signal::Signal;
use self::{
    rank::{Candidate, Usage},
    signal::{Filesystem, Observation, Observations, Threshold},
    soft::SoftThresholds,
};
use crate::{
    cri::{Selector, labels, v1},
    gc::{self, volumes::Trash},
    limits, log_archive,
    measurements::EVICTIONS,
    pod::{orphan, plan::Stop, supervisor::StopRequest},
    resources::{self, Qos},
    server::stats::value,
    shared::Shared,
    spec,
    sys::{Clock, Pressure, cgroup, clock::after},
    volume,
};

/// Monitors node resources and evicts pods.
#[derive(Clone)]
pub struct Watchdog {
    shared: Arc<Shared>,
    pods: Informer<Pod>,
    orders: mpsc::Sender<StopRequest>,
    thresholds: Vec<Threshold>,
    soft: SoftThresholds,
    /// Whether this loop monitors the disks, or else memory and process IDs.
    monitors_disks: bool,
    /// Whether the other loop is evicting for memory, which takes precedence and may free disk space too.
    evicts_for_memory: Arc<AtomicBool>,
    last_seen: BTreeMap<Pressure, Timestamp>,
    storage_due: Timestamp,
    clock: Clock,
    started: Instant,
    /// Whether the pod workers had started when this check began. Until then, a running pod would be mistaken
    /// for a terminated pod.
    has_workers: bool,
}

/// Pods whose eviction was requested.
struct Evicted {
    pods: Vec<Arc<Pod>>,
    discards_files: bool,
}

/// A way to free disk space without evicting a running pod.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reclaim {
    /// Removes the images that no container uses.
    Images,
    /// Removes the containers and files of terminated pods, and then the images that only they used.
    TerminatedPods,
}

impl Watchdog {
    /// Creates a watchdog for the pods in the `pods` informer.
    pub fn new(
        shared: Arc<Shared>,
        pods: Informer<Pod>,
        orders: mpsc::Sender<StopRequest>,
        thresholds: Vec<Threshold>,
        soft: SoftThresholds,
    ) -> Self {
        let clock = shared.clock.monotonic();
        let storage_due = clock.now();
        let thresholds = signal::with_allocatable(thresholds);
        for signal in thresholds.iter().map(|threshold| threshold.signal.name()).chain(storage::SIGNALS) {
            shared.measurements.count(&EVICTIONS, &[signal], 0);
        }
        Self {
            shared,
            pods,
            orders,
            thresholds,
            soft,
            monitors_disks: false,
            evicts_for_memory: Arc::default(),
            last_seen: BTreeMap::new(),
            storage_due,
            clock,
            started: Instant::now(),
            has_workers: false,
        }
    }

    /// Checks the thresholds periodically until shutdown.
    pub async fn run(self, shutdown: CancellationToken) {
        let [others, disks] = [false, true].map(|disks| Box::pin(self.clone().monitor(disks)));
        shutdown.run_until_cancelled(futures::future::join(others, disks)).await;
    }

    async fn monitor(mut self, disks: bool) {
        self.monitors_disks = disks;
        let is_own = |threshold: &Threshold| (threshold.signal.pressure() == Pressure::Disk) == disks;
        self.thresholds.retain(is_own);
        self.soft.retain(is_own);
        loop {
            self.has_workers = self.shared.allocations.is_complete();
            let evicted = self.check_thresholds().await;
            if let Some(evicted) = &evicted {
                self.wait_for_end_of(evicted).await;
            } else {
                self.claim_precedence(false);
            }
            // Also wait after an eviction that removed files, because some file systems report freed space
            // with a delay.
            if evicted.is_none_or(|evicted| evicted.discards_files) {
                tokio::time::sleep(limits::EVICTION_CHECK).await;
            }
        }
    }

    fn claim_precedence(&self, is_claimed: bool) {
        if !self.monitors_disks {
            self.evicts_for_memory.store(is_claimed, Ordering::Relaxed);
        }
    }

    /// Runs one check and returns the evicted pods, if any.
    async fn check_thresholds(&mut self) -> Option<Evicted> {
        let now = self.clock.now();
        let (mut observed, image_fs) = self.observe().await;
        let mut crossed = self.crossed(&observed, now);
        // Remove retained logs before evicting pods, but only from namespaces whose logs use more space than
        // the largest pod. A pod that fills the disk must not cause other tenants' logs to be deleted.
        let (logs, mut disk_candidates) = (self.shared.options.logs_dir(), None);
        if self.shared.log_archive.is_some() && self.concerns(&logs, &crossed, image_fs.as_deref()) {
            disk_candidates = self.candidates(Some(Filesystem::Shared)).await;
        }
        let largest_pod_bytes =
            disk_candidates.iter().flatten().map(|one| one.usage.disk_bytes).max().unwrap_or(0);
        while disk_candidates.is_some()
            && self.concerns(&logs, &crossed, image_fs.as_deref())
            && log_archive::shrink(&self.shared, largest_pod_bytes).await
        {
            observed = self.measure(image_fs.as_deref());
            crossed = self.crossed(&observed, now);
        }
        if let Some(has_erased) = Box::pin(self.shrink_trash(&observed, image_fs.as_deref(), now)).await {
            // The next check measures the result, because some file systems report freed space with a delay.
            if has_erased {
                return None;
            }
            observed = self.measure(image_fs.as_deref());
            self.crossed(&observed, now);
        }
        self.report(&crossed, now);
        if let Some(evicted) = self.check_storage(&observed, now).await {
            return Some(evicted);
        }
        let (mut threshold, mut grace_s) = self.most_urgent(&observed, now)?;
        info!(signal = threshold.signal.name(), "the node is under resource pressure");
        self.claim_precedence(threshold.signal.pressure() == Pressure::Memory);
        let attempt = format!("Attempting to reclaim {}", threshold.signal.resource());
        self.shared.node_event(client::events::EventType::Warning, "EvictionThresholdMet", attempt);
        for step in [Reclaim::Images, Reclaim::TerminatedPods] {
            if self.reclaim(step, &threshold, &observed).await {
                observed = self.measure(image_fs.as_deref());
                let now = self.clock.now();
                self.crossed(&observed, now);
                (threshold, grace_s) = self.most_urgent(&observed, now)?;
                // Discard the cached eviction candidates, because pods' disk usage may have changed.
                disk_candidates = None;
            }
        }
        let filesystem = Filesystem::of(threshold.signal, &observed);
        let candidates = match disk_candidates.filter(|_| filesystem == Some(Filesystem::Shared)) {
            Some(candidates) => candidates,
            None => self.candidates(filesystem).await?,
        };
        if self.monitors_disks && self.evicts_for_memory.load(Ordering::Relaxed) {
            return None;
        }
        self.evict(candidates, &threshold, &observed, grace_s).await
    }

    /// Records an observation and returns the crossed thresholds.
    fn crossed(&mut self, observed: &Observations, now: Timestamp) -> Vec<Threshold> {
        let minimums = signal::minimum_reclaims(&self.shared.options.eviction_minimum_reclaim);
        let minimums = minimums.unwrap_or_default();
        let soft = self.soft.observe(observed, now);
        self.soft.reclaim_at_least(&minimums, now);
        let hard = signal::crossed_thresholds(&self.thresholds, observed);
        signal::reclaim_at_least(&mut self.thresholds, &hard, &minimums);
        [hard, soft].concat()
    }

    /// Frees space on the disk of the local volumes if an eviction is due and their trash is not empty.
    /// Returns whether it erased a volume, or `None` if it did nothing.
    async fn shrink_trash(
        &self,
        observed: &Observations,
        image_fs: Option<&Path>,
        now: Timestamp,
    ) -> Option<bool> {
        let (threshold, _) = self.most_urgent(observed, now)?;
        let volumes = self.shared.host.local_volumes(&self.shared.options)?;
        if !self.concerns(volumes.root(), &[threshold], image_fs) {
            return None;
        }
        let in_inodes = matches!(threshold.signal, Signal::Inodes | Signal::ImageInodes);
        let trash = Trash::measure(&self.shared, in_inodes).await?;
        // Images can be pulled again, and the trash cannot. Removing them must not end the check, or a tenant
        // could prevent all evictions by pulling an image every few seconds.
        if self.reclaim(Reclaim::Images, &threshold, observed).await {
            // Some file systems report freed space with a delay.
            tokio::time::sleep(limits::EVICTION_CHECK).await;
        }
        let pods = self.candidates(Filesystem::of(threshold.signal, observed)).await?;
        let seen = self.measure(image_fs).remove(&threshold.signal);
        let needed = seen.map_or(0, |seen| threshold.goal(seen.capacity).saturating_sub(seen.available));
        Some(trash.shrink(needed, rank::largest_namespace(&pods, threshold.signal)).await)
    }

    /// Frees disk space if `threshold` concerns a disk. Returns whether anything was removed.
    async fn reclaim(&self, step: Reclaim, threshold: &Threshold, observed: &Observations) -> bool {
        let Some(filesystem) = Filesystem::of(threshold.signal, observed) else { return false };
        let has_discarded = step == Reclaim::TerminatedPods;
        if has_discarded && !self.discard_terminated_pods(threshold, observed).await {
            return false;
        }
        let has_removed_images =
            filesystem != Filesystem::Node && gc::images::remove_unused(&self.shared).await > 0;
        if has_discarded {
            // Some file systems report freed space with a delay.
            tokio::time::sleep(limits::EVICTION_CHECK).await;
        }
        has_discarded || has_removed_images
    }

    /// Removes the containers and files of terminated pods. Returns whether there were any.
    async fn discard_terminated_pods(&self, threshold: &Threshold, observed: &Observations) -> bool {
        let mut pods = self.pods().await;
        pods.retain(|pod| self.has_workers && !self.is_running(pod) && self.has_files(pod));
        for pod in &pods {
            let ended = Candidate { pod: Arc::clone(pod), usage: Usage::default(), has_ended: true };
            self.order(pod, eviction(rank::explain(&ended, threshold, observed).0)).await;
        }
        let discarded = Evicted { pods, discards_files: true };
        self.wait_for_end_of(&discarded).await;
        !discarded.pods.is_empty()
    }

    /// Whether any crossed threshold applies to the filesystem that holds `directory`.
    fn concerns(&self, directory: &Path, crossed: &[Threshold], image_fs: Option<&Path>) -> bool {
        let options = &self.shared.options;
        let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
        crossed.iter().filter(|threshold| threshold.signal.pressure() == Pressure::Disk).any(|threshold| {
            let of_images = image_fs.filter(|_| threshold.signal.name().starts_with("imagefs"));
            device(of_images.unwrap_or(options.root_dir.as_path())) == device(directory)
        })
    }

    /// Returns the most urgent threshold that requires an eviction, and the pod's grace period in seconds.
    fn most_urgent(&self, observed: &Observations, now: Timestamp) -> Option<(Threshold, i64)> {
        let hard = signal::crossed_thresholds(&self.thresholds, observed)
            .into_iter()
            .map(|hard| (hard, limits::EVICTION_GRACE_S));
        let max_s = self.shared.options.eviction_max_pod_grace_period;
        let soft =
            self.soft.due(now).into_iter().map(|soft| (soft, self.soft.pod_grace_s(soft.signal, max_s)));
        hard.chain(soft).min_by_key(|(threshold, _)| threshold.signal.pressure() != Pressure::Memory)
    }

    async fn observe(&self) -> (Observations, Option<PathBuf>) {
        // If the runtime reports no image filesystem, assume that it shares the agent's.
        let image_fs = if self.monitors_disks { image_fs(&self.shared).await } else { None };
        (self.measure(image_fs.as_deref()), image_fs)
    }

    /// Reads the eviction signals.
    fn measure(&self, image_fs: Option<&Path>) -> Observations {
        let Shared { options, facts, .. } = &*self.shared;
        let mut observed = signal::observe(&options.root_dir, image_fs);
        let group = resources::class_cgroup(&options.cgroup_root, Qos::Guaranteed);
        if let Some(used) = cgroup::unreclaimable_bytes(Path::new(cgroup::MOUNT), &group) {
            let capacity = options.pods_memory_bytes(facts);
            let available = capacity.saturating_sub(used);
            observed.insert(Signal::AllocatableMemory, Observation { available, capacity });
        }
        observed
    }

    fn report(&mut self, crossed: &[Threshold], now: Timestamp) {
        self.last_seen.extend(crossed.iter().map(|threshold| (threshold.signal.pressure(), now)));
        let period = self.shared.options.eviction_pressure_transition_period;
        self.last_seen.retain(|_, seen| *seen == now || after(*seen, period) > now);
        let mut published = self.shared.pressure.write();
        let others = published.iter().filter(|other| (**other == Pressure::Disk) != self.monitors_disks);
        let present: BTreeSet<Pressure> = others.chain(self.last_seen.keys()).copied().collect();
        if *published != present {
            warn!(pressure = ?present, "the node's pressure conditions have changed");
            *published = present;
        }
    }

    /// Returns the node's non-static pods. Pods missing from the API, for example after a forced deletion,
    /// have only their identifying metadata.
    async fn pods(&self) -> Vec<Arc<Pod>> {
        let sandboxes = self.shared.runtime.list_sandboxes(Selector::new()).await.unwrap_or_default();
        let named = sandboxes
            .into_iter()
            .filter(|s| s.labels.contains_key(labels::POD_UID))
            .filter_map(|s| s.metadata)
            .map(|of| {
                let (name, namespace, uid) = (Some(of.name), Some(of.namespace), Some(of.uid));
                Arc::new(Pod {
                    metadata: ObjectMeta { name, namespace, uid, ..ObjectMeta::default() },
                    ..Pod::default()
                })
            });
        let all: BTreeMap<_, _> =
            named.chain(self.pods.list()).map(|pod| (spec::uid(&pod).to_owned(), pod)).collect();
        let statics = self.shared.statics.read();
        all.into_values().filter(|pod| !statics.contains_key(spec::uid(pod))).collect()
    }

    fn is_synced(&self) -> bool {
        self.pods.wait_synced().now_or_never().is_some()
    }

    fn is_running(&self, pod: &Pod) -> bool {
        !spec::is_terminal(pod) && self.shared.allocations.holds(spec::uid(pod))
    }

    /// Whether the pod still has files on disk. Checks its log directory, which is removed last.
    fn has_files(&self, pod: &Pod) -> bool {
        self.shared.options.log_dir_of(pod).exists()
    }

    /// The pods that may be evicted, with their usage. `filesystem` is set for disk pressure.
    /// Returns `None` if the usage is unknown, because the wrong pod would be evicted.
    async fn candidates(&self, filesystem: Option<Filesystem>) -> Option<Vec<Candidate>> {
        let (mut pods, mut usage) = (self.pods().await, self.usage().await?);
        pods.retain(|pod| {
            if self.is_running(pod) {
                !spec::is_critical(pod)
            } else {
                filesystem.is_some() && self.has_files(pod)
            }
        });
        if let Some(filesystem) = filesystem {
            storage::attribute(&self.shared.options, &pods, filesystem, &mut usage).await;
        }
        let candidate = |pod: Arc<Pod>| Candidate {
            usage: usage
                .remove(spec::uid(&pod))
                .unwrap_or_else(|| Usage { is_missing: true, ..Usage::default() }),
            has_ended: !self.is_running(&pod),
            pod,
        };
        Some(pods.into_iter().map(candidate).collect())
    }

    async fn evict(
        &self,
        candidates: Vec<Candidate>,
        threshold: &Threshold,
        observed: &Observations,
        grace_s: i64,
    ) -> Option<Evicted> {
        let signal = threshold.signal;
        let is_disk = signal.pressure() == Pressure::Disk;
        if is_disk && !self.has_workers {
            self.remove_without_api(&candidates, signal, observed).await;
            return None;
        }
        let Some(chosen) = rank::choose(candidates, signal) else {
            warn!(signal = signal.name(), "there is no pod to evict");
            return None;
        };
        let (message, annotations) = rank::explain(&chosen, threshold, observed);
        let stop = Stop { annotations, ..eviction(message) };
        self.order(
            &chosen.pod,
            Stop { is_disruption: true, grace_s: Some(grace_s), discards_files: is_disk, ..stop },
        )
        .await?;
        self.shared.measurements.count(&EVICTIONS, &[signal.name()], 1);
        Some(Evicted { pods: vec![chosen.pod], discards_files: is_disk })
    }

    /// Frees disk space if the agent has not reached the API server since startup, possibly because the full
    /// disk prevents the API server from starting. In that state, pods have no workers and their priorities
    /// are unknown, so only a pod that clearly caused the disk pressure is removed. The pod restarts once the
    /// API server is reachable.
    async fn remove_without_api(&self, candidates: &[Candidate], signal: Signal, observed: &Observations) {
        let used = |candidate: &&Candidate| candidate.share(signal).0;
        let least = observed
            .get(&signal)
            .map_or(u64::MAX, |seen| seen.capacity / 100 * limits::DISK_PERCENT_WITHOUT_API);
        let Some(largest) = candidates.iter().max_by_key(used).filter(|largest| used(largest) > least) else {
            return;
        };
        if self.is_synced() || self.started.elapsed() < limits::EVICTION_WAIT {
            return;
        }
        let pod = spec::full_name(&largest.pod);
        warn!(pod, "the API server is unavailable; removing the pod that uses the most disk space");
        if let Err(error) =
            orphan::remove_all(&self.shared, spec::uid(&largest.pod), limits::EVICTION_GRACE_S).await
        {
            warn!(pod, %error, "failed to remove the pod that uses the most disk space");
        }
    }

    async fn order(&self, pod: &Pod, stop: Stop) -> Option<()> {
        info!(pod = spec::full_name(pod), message = stop.message, "evicting a pod");
        // Sending fails only if the supervisor has exited, which stops the agent.
        self.orders.send(StopRequest { uid: spec::uid(pod).to_owned(), stop }).await.ok()
    }

    /// Evicts the pods that exceed their ephemeral storage limits, regardless of free space.
    async fn check_storage(&mut self, observed: &Observations, now: Timestamp) -> Option<Evicted> {
        if !self.monitors_disks || now < self.storage_due {
            return None;
        }
        let started = Instant::now();
        let mut pods = self.pods.list();
        pods.retain(|pod| self.is_running(pod) && storage::is_limited(pod));
        if pods.is_empty() {
            return None;
        }
        let (layers, mut evicted) = (self.usage().await?, Vec::new());
        let has_image_disk = Filesystem::of(Signal::Disk, observed) == Some(Filesystem::Node);
        for pod in pods {
            let layers = layers.get(spec::uid(&pod)).cloned().unwrap_or_default();
            if let Some((signal, message)) =
                storage::excess(&self.shared.options, &pod, layers, has_image_disk).await
            {
                self.order(&pod, eviction(message)).await?;
                self.shared.measurements.count(&EVICTIONS, &[signal], 1);
                evicted.push(pod);
            }
        }
        // Spend about a tenth of the time on walking files.
        self.storage_due = after(now, (started.elapsed() * 10).min(limits::STORAGE_CHECK));
        (!evicted.is_empty()).then_some(Evicted { pods: evicted, discards_files: true })
    }

    /// Returns the resource usage reported by the runtime, by pod UID.
    async fn usage(&self) -> Option<BTreeMap<String, Usage>> {
        let runtime = &self.shared.runtime;
        let (running, sandboxes) = tokio::join!(runtime.container_stats(), runtime.sandbox_stats());
        let running = running.inspect_err(|error| warn!(%error, "eviction cannot read container statistics"));
        Some(usage_by_pod(running.ok()?, sandboxes.unwrap_or_default()))
    }

    /// Waits for evicted pods to terminate and release their resources.
    async fn wait_for_end_of(&self, evicted: &Evicted) {
        let earliest = Instant::now() + limits::EVICTION_WAIT;
        let latest = earliest + Duration::from_secs(self.shared.options.eviction_max_pod_grace_period.into());
        while !self.is_cleaned_up(evicted).await && Instant::now() < latest {
            if Instant::now() >= earliest {
                self.claim_precedence(false);
            }
            // Stop waiting for a soft eviction's grace period if a hard threshold is crossed.
            if Instant::now() >= earliest
                && !signal::crossed_thresholds(&self.thresholds, &self.observe().await.0).is_empty()
            {
                return;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// Whether evicted pods have freed what they were evicted for. Memory outlives a pod's containers in its
    /// sandbox's `/dev/shm` and in memory-backed volumes. Disk space is freed before either is torn down.
    async fn is_cleaned_up(&self, evicted: &Evicted) -> bool {
        for pod in &evicted.pods {
            let uid = spec::uid(pod);
            let is_left = self.shared.allocations.holds(uid)
                || if evicted.discards_files {
                    self.has_files(pod)
                } else {
                    volume::any_left(&self.shared.options.pod_dir(uid)) || self.has_ready_sandbox(uid).await
                };
            if is_left {
                return false;
            }
        }
        true
    }

    async fn has_ready_sandbox(&self, uid: &str) -> bool {
        let selector = Selector::from([(labels::POD_UID.to_owned(), uid.to_owned())]);
        let sandboxes = self.shared.runtime.list_sandboxes(selector).await.unwrap_or_default();
        sandboxes.iter().any(|sandbox| sandbox.state == v1::PodSandboxState::SandboxReady as i32)
    }
}

/// Returns an immediate eviction that removes the pod's files. It does not count as a disruption.
fn eviction(message: String) -> Stop {
    Stop { grace_s: Some(limits::EVICTION_GRACE_S), discards_files: true, ..Stop::new("Evicted", message) }
}

/// Adds up the stats of running containers and of sandboxes by pod UID.
fn usage_by_pod(
    running: Vec<v1::ContainerStats>,
    sandboxes: Vec<v1::PodSandboxStats>,
) -> BTreeMap<String, Usage> {
    let (mut all, mut containers) = (BTreeMap::<String, Usage>::new(), running);
    let mut pod_memory = Vec::new();
    for stats in sandboxes {
        let uid = stats.attributes.and_then(|a| a.labels.get(labels::POD_UID).cloned());
        let (Some(uid), Some(linux)) = (uid, stats.linux) else { continue };
        let memory = value(linux.memory.as_ref().and_then(|m| m.working_set_bytes.as_ref()));
        pod_memory.push((uid.clone(), memory));
        if let Some(count) = linux.process.and_then(|p| p.process_count) {
            all.entry(uid).or_default().processes = count.value;
        }
        // Sandbox stats include exited containers, such as one that crashed after filling the disk.
        containers.extend(linux.containers);
    }
    let mut counted = BTreeSet::new();
    for stats in containers {
        let Some(attributes) = stats.attributes.as_ref().filter(|a| counted.insert(a.id.clone())) else {
            continue;
        };
        let label = |key: &str| attributes.labels.get(key).cloned().unwrap_or_default();
        let usage = all.entry(label(labels::POD_UID)).or_default();
        let memory = value(stats.memory.as_ref().and_then(|m| m.working_set_bytes.as_ref()));
        let layer = |of: fn(&v1::FilesystemUsage) -> Option<&v1::UInt64Value>| {
            value(stats.writable_layer.as_ref().and_then(of))
        };
        let disk = layer(|l| l.used_bytes.as_ref());
        usage.memory_bytes += memory;
        usage.disk_bytes += disk;
        usage.inodes += layer(|l| l.inodes_used.as_ref());
        // Keep the first entry for each container name. That is the running instance, to which the limits
        // apply.
        usage.containers.entry(label(labels::CONTAINER_NAME)).or_insert((memory, disk));
    }
    // Only the pod's cgroup counts the files that a removed container left in a memory-backed volume.
    for (uid, bytes) in pod_memory {
        let usage = all.entry(uid).or_default();
        usage.memory_bytes = usage.memory_bytes.max(bytes);
    }
    all
}

/// Returns the mount point of the runtime's image filesystem, if it reports one.
pub(crate) async fn image_fs(shared: &Shared) -> Option<PathBuf> {
    let info = shared.runtime.image_fs().await.unwrap_or_default();
    let image_fs = info.image_filesystems.into_iter().find_map(|fs| fs.fs_id).map(|id| id.mountpoint);
    image_fs.filter(|path| !path.is_empty()).map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_that_no_container_holds_counts_toward_its_pod() {
        let memory =
            v1::MemoryUsage { working_set_bytes: Some(v1::UInt64Value { value: 250 }), ..Default::default() };
        let sandbox = v1::PodSandboxStats {
            attributes: Some(v1::PodSandboxAttributes {
                labels: [(labels::POD_UID.to_owned(), "a".to_owned())].into(),
                ..Default::default()
            }),
            linux: Some(v1::LinuxPodSandboxStats { memory: Some(memory), ..Default::default() }),
            ..Default::default()
        };
        // The sandboxes of a pod share one cgroup.
        assert_eq!(usage_by_pod(Vec::new(), vec![sandbox.clone(), sandbox])["a"].memory_bytes, 250);
    }
}
