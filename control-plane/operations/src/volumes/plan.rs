//! The volume controller's decision logic, free of I/O. Times are in seconds.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use client::{
    local_volumes::{self, CREATED_ON, PROVISIONER},
    nodes, refs, taints,
    volume_backups::{
        Backup, INTERVAL, Operation, RECOVERY, REQUEST, RETENTION, Request, SOURCE, State, Step, Trigger,
        Verb,
    },
    volume_tasks::{self, Action, Mode, SUPPORTED, Spec, WITH_DELTAS},
    volumes::{self, PROVISIONED_BY, annotation},
};
use k8s_openapi::api::{
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod, Taint},
    storage::v1::StorageClass,
};
use sha2::{Digest as _, Sha256};

use super::Error;

pub(super) const HOSTNAME: &str = "kubernetes.io/hostname";
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
const HOUR: i64 = 3600;
pub(super) const DAY: i64 = 24 * HOUR;
const DEFAULT_RETENTION: i64 = 7 * DAY;
/// Minimum backup interval, which bounds the work that one claim can cause.
const INTERVAL_MIN: i64 = 60;
/// Retry delay for operations that a pod or a VolumeSnapshot is waiting for.
pub(super) const RETRY: i64 = 30;
/// Retry delay for scheduled backups.
const SCHEDULE_RETRY: i64 = 300;
/// The timeout, in seconds, for a step of a volume operation that blocks pods from mounting the volume.
const HELD_TIMEOUT: i64 = 600;
/// Timeout for steps that do not block pods, which may copy a whole volume.
const COPY_TIMEOUT: i64 = DAY;
/// After a cluster restore, a node has this long to register before its volumes are restored elsewhere.
pub(super) const REJOIN_GRACE: i64 = 60;
/// Minimum volume size for a delta transfer during a move. For smaller volumes, a regular backup and restore
/// is about as fast, and also leaves a backup.
const DELTA_VOLUME_BYTES_MIN: u64 = 16 << 20;

/// A volume and the objects that affect it.
pub(super) struct View {
    pub(super) volume: Arc<PersistentVolume>,
    pub(super) state: State,
    pub(super) claim: Option<Arc<PersistentVolumeClaim>>,
    pub(super) class: Option<Arc<StorageClass>>,
    pub(super) nodes: Vec<Arc<Node>>,
    /// The UID of a VolumeSnapshot that is waiting for its backup.
    pub(super) snapshot: Option<String>,
    pub(super) default_interval: Duration,
    pub(super) now: i64,
}

impl View {
    pub(super) fn name(&self) -> &str {
        refs::name(&*self.volume)
    }

    pub(super) fn annotation(&self, key: &str) -> Option<&str> {
        annotation(&self.volume.metadata, key)
    }

    pub(super) fn epoch(&self) -> u64 {
        volume_tasks::epoch(&self.volume)
    }

    pub(super) fn request(&self) -> Option<Request> {
        api::json::from_str(self.annotation(REQUEST)?).ok()
    }

    pub(super) fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().map(|node| &**node).find(|node| refs::name(*node) == name)
    }

    /// Returns the name of the node that holds the volume's current data, taken from the PV's node affinity.
    /// The name is not matched against node labels, because a node could change its own labels to gain access
    /// to backups.
    pub(super) fn holder(&self) -> &str {
        affinity(&self.volume).unwrap_or_default()
    }

    pub(super) fn available(&self, name: &str) -> Result<&Node, Error> {
        self.node(name)
            .filter(|node| is_available(node))
            .ok_or_else(|| Error::NodeUnavailable(name.to_owned()))
    }

    pub(super) fn is_missing(&self) -> bool {
        self.node(self.holder())
            .is_some_and(|node| local_volumes::missing(node).any(|name| name == self.name()))
    }

    pub(super) fn is_ephemeral(&self) -> bool {
        let owner = self.claim.as_ref().and_then(|claim| refs::controller_of(&claim.metadata));
        owner.is_some_and(|owner| owner.kind == "Pod")
    }

    /// Returns the backup retention in seconds. If the setting is invalid, all backups are kept. A claim
    /// can only extend it, because backups must outlast a stolen credential for the claim's namespace.
    pub(super) fn retention(&self) -> i64 {
        let [wanted, minimum] = [self.setting(RETENTION), self.class_setting(RETENTION)].map(|setting| {
            setting.map_or(DEFAULT_RETENTION, |text| go_duration::parse(text).map_or(i64::MAX, seconds))
        });
        wanted.max(minimum)
    }

    pub(super) fn setting(&self, key: &str) -> Option<&str> {
        let of_claim = self.claim.as_ref().and_then(|claim| annotation(&claim.metadata, key));
        of_claim.or_else(|| self.class_setting(key))
    }

    fn class_setting(&self, key: &str) -> Option<&str> {
        annotation(&self.class.as_ref()?.metadata, key)
    }

    /// Returns the absolute difference between `time` and now, so that setting the clock back does not stop
    /// backups.
    pub(super) fn age(&self, time: i64) -> i64 {
        self.now.saturating_sub(time).saturating_abs()
    }

    pub(super) fn has_backed_off(&self, wait: i64) -> bool {
        self.state.failure.as_ref().is_none_or(|failure| self.age(failure.time) >= wait)
    }

    fn needs_recovery(&self) -> bool {
        let age = self.age(self.state.switched);
        let is_restored = self.state.is_unconfirmed && age < DAY;
        let is_lost = match self.node(self.holder()) {
            Some(node) if is_ready(node) => is_restored && self.is_missing(),
            Some(node) => {
                is_out_of_service(node) && (is_restored || self.setting(RECOVERY) == Some("automatic"))
            }
            None => is_restored && age >= REJOIN_GRACE,
        };
        is_lost && self.claim.is_some()
    }

    fn is_backup_due(&self) -> bool {
        let interval = self.setting(INTERVAL).and_then(|text| go_duration::parse(text).ok());
        let interval = seconds(interval.unwrap_or(self.default_interval));
        let wait = interval.max(INTERVAL_MIN);
        // Without a backup location, backups use a server's own disk, which a claim alone must not fill.
        let is_enabled = !self.default_interval.is_zero() || self.class_setting(INTERVAL).is_some();
        is_enabled
            && interval > 0
            && self.claim.is_some()
            && self.annotation(CREATED_ON).is_some()
            && self.available(self.holder()).is_ok()
            && !self.is_missing()
            && !self.is_ephemeral()
            && self.has_backed_off(wait.min(SCHEDULE_RETRY))
            && self.state.last_backup.as_ref().is_none_or(|last| self.age(last.time) >= wait)
    }
}

/// The operation to start now, if any.
pub(super) fn start(view: &View) -> Option<Operation> {
    let automatic = |verb| Request { verb, ..Request::default() };
    let (request, trigger) = match view.request() {
        Some(request) => (request, Trigger::Request),
        None if !view.has_backed_off(RETRY) => return None,
        None if view.claim.is_some() && view.annotation(SOURCE).is_some() => {
            (automatic(Verb::Restore), Trigger::Source)
        }
        None if view.needs_recovery() => (automatic(Verb::Restore), Trigger::Recovery),
        None if view.snapshot.is_some() => {
            (automatic(Verb::Backup), Trigger::Snapshot(view.snapshot.clone()?))
        }
        None if view.is_backup_due() => (automatic(Verb::Backup), Trigger::Schedule),
        None => return None,
    };
    // A restore may replace an operation that has already switched the volume to the new copy but cannot
    // finish.
    let may_replace = |running: &Operation| {
        running.step >= Step::Activate && view.state.failure.is_some() && request.verb == Verb::Restore
    };
    if request.verb == Verb::Cancel || !view.state.operation.as_ref().is_none_or(may_replace) {
        return None;
    }
    Some(Operation {
        // Including the current time prevents a restored cluster from reusing an ID.
        id: view.state.last_id.max(view.epoch()).saturating_add(1).max(view.now.unsigned_abs() * 1000),
        request,
        trigger,
        since: view.now,
        from: view.holder().to_owned(),
        to: view.holder().to_owned(),
        repository: view.name().to_owned(),
        ..Operation::default()
    })
}

/// Fails if the operation cannot continue.
pub(super) fn check(view: &View, operation: &Operation) -> Result<(), Error> {
    if operation.step < Step::Activate {
        let is_canceled = view.request().is_some_and(|request| request.verb == Verb::Cancel);
        // If the volume's original node has recovered, its data is newer than the backup that this operation
        // would restore.
        let is_back = view.node(&operation.from).is_some_and(is_ready) && !view.is_missing();
        if is_canceled || operation.trigger == Trigger::Recovery && is_back {
            return Err(Error::Canceled);
        }
        if view.age(operation.since) > if holds(operation) { HELD_TIMEOUT } else { COPY_TIMEOUT } {
            return Err(Error::Timeout(operation.step));
        }
    }
    if operation.request.verb != Verb::Restore && operation.step < Step::Record {
        view.available(&operation.from)?;
    }
    if !matches!(operation.step, Step::Prepare | Step::Record | Step::Publish) {
        view.available(&operation.to)?;
    }
    Ok(())
}

/// The step after the current one.
pub(super) fn next_step(view: &View, operation: &Operation) -> Option<Step> {
    use Step::{Activate, Drain, FinalBackup, FinalStage, Publish, Record, Stage, Stop};
    let steps: &[Step] = match operation.request.verb {
        Verb::Backup => &[Step::Backup, Record],
        Verb::Move if operation.step == Step::Drain && can_use_delta(view, operation) => &[Step::SendDelta],
        Verb::Move if is_delta(operation.step) => &[Step::ApplyDelta, Activate],
        Verb::Move => &[Step::Backup, Stage, Stop, Drain, FinalBackup, Record, FinalStage, Activate, Publish],
        Verb::Restore if operation.trigger == Trigger::Source => &[Stage, Activate, Publish],
        Verb::Restore => &[Stage, Stop, Drain, Activate, Publish],
        Verb::Cancel => &[],
    };
    steps.iter().copied().find(|step| *step > operation.step)
}

pub(super) fn is_delta(step: Step) -> bool {
    matches!(step, Step::SendDelta | Step::ApplyDelta)
}

/// Whether a volume move can use a delta transfer instead of a backup and restore. A delta transfer creates
/// no backup, so an earlier backup must exist: if the target node fails after the volume has switched to it,
/// a restore is the only way to recover.
fn can_use_delta(view: &View, operation: &Operation) -> bool {
    let is_supported = |name: &str| {
        view.node(name).is_some_and(|node| annotation(&node.metadata, SUPPORTED) == Some(WITH_DELTAS))
    };
    view.state.last_backup.is_some()
        && operation.backup.bytes >= DELTA_VOLUME_BYTES_MIN
        && is_supported(&operation.from)
        && is_supported(&operation.to)
}

/// Whether new mounts are forbidden during the current step.
pub(super) fn holds(operation: &Operation) -> bool {
    operation.request.verb != Verb::Backup && operation.step >= Step::Stop
}

/// Returns the VolumeTask spec for the operation's current step, or `None` if no node performs that step.
pub(super) fn task(view: &View, operation: &Operation) -> Option<Spec> {
    let back_up = |mode| (&operation.from, view.epoch(), Action::Backup { mode });
    let (node, epoch, action) = match operation.step {
        Step::Backup if operation.request.verb == Verb::Move => back_up(Mode::Live),
        Step::Backup => back_up(Mode::Consistent),
        Step::SendDelta => {
            (&operation.from, view.epoch(), Action::SendDelta { base: operation.backup.snapshot.clone() })
        }
        Step::ApplyDelta => {
            (&operation.to, operation.id, Action::ApplyDelta { snapshot: operation.backup.snapshot.clone() })
        }
        Step::FinalBackup => back_up(Mode::Final),
        Step::Stage | Step::FinalStage => {
            let (repository, snapshot) = (operation.repository.clone(), operation.backup.snapshot.clone());
            (&operation.to, operation.id, Action::Restore { repository, snapshot })
        }
        Step::Activate => (&operation.to, operation.id, Action::Activate),
        Step::Prepare | Step::Stop | Step::Drain | Step::Record | Step::Publish => return None,
    };
    Some(Spec { node_name: node.clone(), volume: view.name().to_owned(), epoch, action })
}

/// Selects the node for the new copy. `pods` are the pods that use the volume.
pub(super) fn target(view: &View, operation: &Operation, pods: &[Pod]) -> Result<String, Error> {
    let is_move = operation.request.verb == Verb::Move;
    if let Some(pod) = pods.iter().find(|pod| is_move && refs::controller_of(&pod.metadata).is_none()) {
        return Err(Error::UnmanagedPod(refs::name(pod).to_owned()));
    }
    let node = match &operation.request.node {
        Some(name) if is_move && *name == operation.from => return Err(Error::SameNode(name.clone())),
        Some(name) => view.available(name)?,
        None if !is_move && view.node(&operation.from).is_some_and(is_ready) => {
            view.available(&operation.from)?
        }
        None => {
            let others =
                view.nodes.iter().map(|node| &**node).filter(|node| refs::name(*node) != operation.from);
            // Volumes in the same namespace and on the same node may be used by the same pod, so they get the
            // same target node.
            let seed = format!("{}/{}", claim_key(&view.volume).0, operation.from);
            let fitting = others.filter(|node| is_available(node) && fits(node, pods));
            fitting
                .max_by_key(|node| Sha256::digest(format!("{seed}/{}", refs::name(*node))).to_vec())
                .ok_or(Error::NoTarget)?
        }
    };
    Ok(refs::name(node).to_owned())
}

/// Whether `pods` can run on `node`, based on taints and node affinity. Resources and other pods are ignored.
fn fits(node: &Node, pods: &[Pod]) -> bool {
    let labels = node.metadata.labels.clone().unwrap_or_default();
    let specs = || pods.iter().filter_map(|pod| pod.spec.as_ref());
    let is_tolerated = |taint: &Taint| {
        !pods.is_empty()
            && specs().all(|spec| taints::tolerates(spec.tolerations.as_deref().unwrap_or_default(), taint))
    };
    node.spec.as_ref().is_none_or(|spec| spec.unschedulable != Some(true))
        && taints_of(node).all(|taint| taint.effect == "PreferNoSchedule" || is_tolerated(taint))
        && specs().all(|spec| {
            let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
            let required = affinity
                .and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
            spec.node_selector.iter().flatten().all(|(key, value)| labels.get(key) == Some(value))
                && required.is_none_or(|selector| nodes::selects(selector, refs::name(node), &labels))
        })
}

/// Removes expired backups from `backups`. Pinned backups and the two newest are always kept. Within
/// `retention`, keeps every backup from the last hour, one per hour for a day, and then one per day.
///
/// Ages are measured from the second newest backup and exclude the latest gap longer than `retention`, so an
/// outage or a clock jump does not expire the history (invariant D1).
pub(super) fn expire(backups: &mut Vec<Backup>, pinned: &BTreeSet<String>, retention: i64) {
    let [.., previous, newest] = backups.as_slice() else { return };
    let (reference, mut periods) = (previous.time.min(newest.time), BTreeSet::new());
    let (resumed, gap) = backups
        .windows(2)
        .map(|pair| (pair[1].time, pair[1].time.saturating_sub(pair[0].time)))
        .rfind(|&(resumed, gap)| resumed <= reference && gap > retention)
        .unwrap_or_default();
    backups.retain(|backup| {
        let skipped = if backup.time < resumed { gap } else { 0 };
        let age = reference.saturating_sub(backup.time).saturating_sub(skipped);
        let period = if age < DAY { HOUR } else { DAY };
        pinned.contains(&backup.snapshot)
            || age <= retention && (age < HOUR || periods.insert((period, backup.time / period)))
    });
}

pub(super) fn is_local(volume: &PersistentVolume) -> bool {
    annotation(&volume.metadata, PROVISIONED_BY) == Some(PROVISIONER)
}

/// Returns the namespace and name of a volume's claim, or empty strings if there is no claim.
pub(super) fn claim_key(volume: &PersistentVolume) -> (&str, &str) {
    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    claim.and_then(|claim| claim.namespace.as_deref().zip(claim.name.as_deref())).unwrap_or_default()
}

pub(super) fn affinity(volume: &PersistentVolume) -> Option<&str> {
    let terms = &volume.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref()?.node_selector_terms;
    terms.first()?.match_expressions.as_ref()?.first()?.values.as_ref()?.first().map(String::as_str)
}

/// Whether a pod that has not finished refers to the claim.
pub(super) fn uses(pod: &Pod, claim: &str) -> bool {
    let mut declared = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    !matches!(phase(pod), "Succeeded" | "Failed")
        && declared.any(|volume| volumes::claim_of(pod, volume).as_deref() == Some(claim))
}

pub(super) fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or("Pending")
}

pub(super) fn node_of(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref().filter(|name| !name.is_empty())
}

pub(super) fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

pub(super) fn is_out_of_service(node: &Node) -> bool {
    taints_of(node).any(|taint| taint.key == OUT_OF_SERVICE)
}

fn is_available(node: &Node) -> bool {
    let hostname = node.metadata.labels.as_ref().and_then(|labels| labels.get(HOSTNAME));
    is_ready(node)
        && hostname == node.metadata.name.as_ref()
        && annotation(&node.metadata, SUPPORTED).is_some()
        && local_volumes::directory(node).is_some()
}

fn taints_of(node: &Node) -> impl Iterator<Item = &Taint> {
    node.spec.iter().flat_map(|spec| spec.taints.iter().flatten())
}

fn seconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_secs()).unwrap_or(i64::MAX)
}
