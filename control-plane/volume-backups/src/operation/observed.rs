//! The input and the output of the plan, and the steps that all phases share. Times are in seconds.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use client::{
    error::chain,
    refs,
    volume_tasks::{self as task, Spec, VolumeTask},
};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use retry::Policy;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::lineage::Switch;
use crate::{
    Backup, Catalog, Error, objects,
    resources::{
        CopySource, OperationSpec, OperationStatus, OperationType, Phase, VolumeOperation, VolumeProgress,
    },
    tasks,
};

/// Enough for a restore to find a backup damaged, switch to another copy, and survive one more failure.
pub(super) const ATTEMPTS_MAX: u32 = 5;
/// The wait before the second attempt. It doubles with each further one.
const BACKOFF: Policy = Policy::exact(Duration::from_secs(5), Duration::from_secs(40));
/// How long an operation may go without progress. A node that transfers data reports progress all the time.
pub(super) const STALL: i64 = 600;
/// The same limit for the checks of a repository, which report none. It does not apply while pods are down.
pub(super) const CHECK_STALL: i64 = objects::DAY;
/// The maximum length of a failure, which can come from a node.
const FAILURE_CHARS_MAX: usize = 1000;

/// An admitted operation and everything that affects it.
pub(super) struct Observed {
    pub(super) operation: VolumeOperation,
    /// The operation's volumes, unless they were deleted.
    pub(super) volumes: BTreeMap<String, PersistentVolume>,
    pub(super) is_ephemeral: bool,
    /// The pods that use the volumes.
    pub(super) pods: Vec<Pod>,
    /// The other local volumes of those pods.
    pub(super) outsiders: Vec<Arc<PersistentVolume>>,
    pub(super) nodes: Vec<Arc<Node>>,
    /// The nodes that fit the pods, best first.
    pub(super) fitting: Result<Vec<String>, Error>,
    /// All tasks for the volumes, including those of other operations.
    pub(super) tasks: Vec<Arc<VolumeTask>>,
    /// The catalogs by repository, in the phases that need them.
    pub(super) catalogs: Result<BTreeMap<String, Catalog>, Error>,
    /// The repository and the snapshot that a new claim's data source refers to.
    pub(super) data_source: Option<(String, String)>,
    /// All operations, while this one chooses its target.
    pub(super) others: Vec<Arc<VolumeOperation>>,
    pub(super) cores: u32,
    pub(super) now: i64,
}

/// The next thing to do. Every action can be repeated after a crash.
pub(super) enum Action {
    /// Reports what the operation waits for.
    Wait(String),
    Save(Box<OperationStatus>),
    /// Saves the status once the backup location is ready for the uploads.
    Begin(Box<OperationStatus>),
    /// Has the repository checked, and saves the status.
    Suspect(String, Box<OperationStatus>),
    /// Enters [`Phase::Stopping`] once the disruption budgets allow the eviction of these pods.
    AskBudgets(Vec<Pod>),
    Create(Box<VolumeTask>),
    /// Adds a backup to the volume's catalog once it has been checked.
    Record(String, Backup),
    /// Patches the volume unless it has changed.
    Patch(String, Value),
    Stop(Vec<Pod>),
    Conclude(Box<Conclusion>),
}

/// The end of an attempt.
pub(super) struct Conclusion {
    pub(super) switches: Vec<Switch>,
    /// Tasks that outlive the operation.
    pub(super) cleanups: Vec<Spec>,
    /// Patches by volume.
    pub(super) patches: Vec<(String, Value)>,
    pub(super) status: OperationStatus,
    pub(super) message: String,
}

/// The result of a step that is complete, or else the action that it needs.
pub(super) type Step<T = ()> = Result<T, Action>;

impl Observed {
    pub(super) fn spec(&self) -> &OperationSpec {
        &self.operation.spec
    }

    pub(super) fn status(&self) -> &OperationStatus {
        &self.operation.status
    }

    pub(super) fn status_in(&self, phase: Phase) -> Box<OperationStatus> {
        Box::new(OperationStatus { phase, ..self.status().clone() })
    }

    pub(super) fn is_canceled(&self) -> bool {
        self.spec().cancel || refs::is_terminating(&self.operation)
    }

    pub(super) fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().map(|node| &**node).find(|node| refs::name(*node) == name)
    }

    pub(super) fn available(&self, name: &str) -> Step<&Node> {
        let node = self.node(name).filter(|node| objects::is_available(node));
        node.ok_or_else(|| self.fail(&Error::NodeUnavailable(name.to_owned())))
    }

    pub(super) fn bound_pods(&self) -> impl Iterator<Item = &Pod> {
        self.pods.iter().filter(|pod| objects::node_of(pod).is_some())
    }

    /// The tasks of the current plan. They are kept until its end, as the record of its completed steps.
    pub(super) fn own_tasks(&self) -> impl Iterator<Item = &VolumeTask> {
        self.tasks.iter().map(|task| &**task).filter(|task| tasks::belongs_to(task, &self.operation))
    }

    /// The time since the operation last advanced.
    pub(super) fn idle(&self) -> i64 {
        self.status().progress_time.as_ref().map_or(0, |time| (self.now - time.0.as_second()).abs())
    }

    /// Whether the switch can be undone, because it leaves every existing copy as it is.
    pub(super) fn can_return(&self) -> bool {
        let status = self.status();
        status.volumes.iter().all(|member| {
            member.node != status.node && self.activation(member).action == task::Action::Activate
        })
    }

    pub(super) fn fail(&self, error: &Error) -> Action {
        Action::Save(self.failed(error))
    }

    pub(super) fn failed(&self, error: &Error) -> Box<OperationStatus> {
        let is_final = self.status().phase == Phase::Switching && !self.can_return();
        let mut status = self.status_in(if is_final { Phase::Finishing } else { Phase::Aborting });
        // Only a freeze that ended in a failure may have been an outage, which delays the next backup.
        let failed = self.own_tasks().filter(|task| failure(task).is_some());
        status.frozen_milliseconds = failed.map(|task| task.status.frozen_milliseconds).max().unwrap_or(0);
        status.failure = Some(chain(error).chars().take(FAILURE_CHARS_MAX).collect());
        status
    }

    /// Starts another attempt in `phase`, or fails with `error` if none is left.
    pub(super) fn retry_or_fail(&self, phase: Phase, error: &Error) -> Box<OperationStatus> {
        let attempts = self.status().attempts + 1;
        if attempts > ATTEMPTS_MAX {
            return self.failed(error);
        }
        Box::new(OperationStatus { phase, attempts, pods: None, ..self.status().clone() })
    }

    pub(super) fn back_off(&self, reason: &str) -> Step {
        let attempts = self.status().attempts;
        if attempts > 1 && self.idle().unsigned_abs() < BACKOFF.delay(attempts - 1).as_secs() {
            return Err(Action::Wait(format!("waiting to try again: {reason}")));
        }
        Ok(())
    }

    /// Returns the failure of an operation that has waited for `activity` for too long.
    pub(super) fn stall(&self, activity: &str, limit: i64) -> Option<Error> {
        let phase = self.status().phase;
        // A timeout cannot tell whether a switch became final after the cluster backup.
        let is_undecided = phase == Phase::Switching && self.volumes.values().any(objects::is_unconfirmed);
        let can_fail = !is_undecided && !matches!(phase, Phase::Finishing | Phase::Aborting);
        (can_fail && self.idle() > limit)
            .then(|| Error::Stalled { minutes: limit / 60, activity: activity.to_owned() })
    }

    /// Runs a step for all volumes concurrently: one that waits does not delay the others.
    pub(super) fn each(&self, step: impl Fn(&VolumeProgress) -> Step) -> Step {
        let actions = self.status().volumes.iter().filter_map(|member| step(member).err());
        actions.min_by_key(|action| matches!(action, Action::Wait(_))).map_or(Ok(()), Err)
    }

    pub(super) fn task(&self, member: &VolumeProgress, node: &str, epoch: u64, action: task::Action) -> Spec {
        // Pods wait for moves and restores, so only backups are throttled.
        let cores = if self.spec().type_ == OperationType::Backup { self.cores } else { 0 };
        Spec { node_name: node.to_owned(), volume: member.name.clone(), epoch, action, cores }
    }

    /// A task for the new copy.
    pub(super) fn on_target(&self, member: &VolumeProgress, action: task::Action) -> Spec {
        self.task(member, &self.status().node, self.status().epoch, action)
    }

    pub(super) fn activation(&self, member: &VolumeProgress) -> Spec {
        let action = match &member.source {
            Some(CopySource::Node { node, epoch }) if *node == self.status().node => {
                task::Action::Reactivate { from: *epoch }
            }
            Some(CopySource::Node { .. } | CopySource::Backup { .. }) | None => task::Action::Activate,
        };
        self.on_target(member, action)
    }

    /// Asks a node for its copies and its free space, once per phase. The returned task may have failed.
    pub(super) fn inspect(&self, member: &VolumeProgress, node: &str) -> Step<&VolumeTask> {
        self.finish(&self.task(member, node, member.epoch, task::Action::Inspect), "inspecting the disk")
    }

    /// Runs a task until it succeeds. A task that has frozen or stopped pods is not tried again.
    pub(super) fn run(&self, spec: &Spec, activity: &str) -> Step<&VolumeTask> {
        let latest = self.finish(spec, activity)?;
        let Some(error) = failure(latest) else { return Ok(latest) };
        let next = self.new_task(spec);
        if latest.metadata.name != next.metadata.name {
            self.back_off(&error.to_string())?;
            return Err(Action::Create(next));
        }
        let may_retry = self.status().phase == Phase::Copying && self.spec().type_ != OperationType::Backup;
        let status = if may_retry { self.retry_or_fail(Phase::Copying, &error) } else { self.failed(&error) };
        // Only the check tells damage from an outage, which is no reason to restore older data. It reads the
        // whole repository, so it runs once, after a second failure.
        let tries = self.own_tasks().filter(|task| task.spec == *spec).count();
        if let task::Action::Restore { repository, .. } = &spec.action
            && tries == 2
        {
            return Err(Action::Suspect(repository.clone(), status));
        }
        Err(Action::Save(status))
    }

    /// Starts a task unless this phase has done so, and records its progress until it has finished.
    pub(super) fn finish(&self, spec: &Spec, activity: &str) -> Step<&VolumeTask> {
        let stem = self.task_name_prefix(spec);
        let attempts = self.own_tasks().filter(|task| refs::name(*task).starts_with(&stem));
        let latest = attempts.max_by_key(|task| refs::name(*task));
        if let Some(finished) = latest.filter(|task| task.is_finished()) {
            return Ok(finished);
        }
        self.available(&spec.node_name)?;
        let report = &latest.ok_or_else(|| Action::Create(self.new_task(spec)))?.status;
        let mut status = Box::new(self.status().clone());
        if let Some(member) = status.volumes.iter_mut().find(|member| member.name == spec.volume)
            && spec.action != task::Action::Inspect
            && (report.heartbeat, report.bytes_done) != (0, 0)
            && (report.heartbeat, report.bytes_done) != (member.heartbeat, member.bytes_done)
        {
            (member.heartbeat, member.bytes_done) = (report.heartbeat, report.bytes_done);
            // Otherwise the total is the space that the operation has claimed on its target.
            if member.source.is_none() {
                member.bytes_total = report.bytes_total;
            }
            return Err(Action::Save(status));
        }
        Err(Action::Wait(format!("{activity} on node {}", spec.node_name)))
    }

    /// Names are never reused, so a stale cache cannot report the result of an earlier task.
    fn new_task(&self, spec: &Spec) -> Box<VolumeTask> {
        Box::new(VolumeTask::new(
            format!("{}{}", self.task_name_prefix(spec), self.status().attempts),
            spec.clone(),
        ))
    }

    fn task_name_prefix(&self, spec: &Spec) -> String {
        let step = serde_json::json!([self.status().phase, spec.node_name, spec.volume, spec.action]);
        let digest = Sha256::digest(step.to_string()).iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        format!("{}{digest:016x}-", tasks::prefix(&self.operation))
    }
}

pub(super) fn failure(task: &VolumeTask) -> Option<Error> {
    (task.status.phase == task::Phase::Failed)
        .then(|| Error::Task { node: task.spec.node_name.clone(), message: task.status.message.clone() })
}
