//! Decides which pending operations start (invariant D7). Times are in seconds.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use client::{refs, volume_tasks};
use k8s_openapi::{api::core::v1::Pod, apimachinery::pkg::apis::meta::v1::Time};

use super::{
    triggers,
    view::{View, Volume},
};
use crate::{
    objects,
    resources::{
        CopySource, OperationStatus, OperationType, Phase, Trigger, VolumeOperation, VolumeProgress,
    },
};

/// The number of operations of one type on a node, which is the number of transfers that its agent runs at
/// once. The queue is kept here, where it is fair.
const NODE_SLOTS: usize = 2;
/// How long an operation waits for other replicas to become ready. They may never do so.
const REPLICA_WAIT: i64 = 300;
/// The same for a backup that a client is waiting for.
const URGENT_REPLICA_WAIT: i64 = 30;
/// How long the replacement of a moved pod may take to appear.
const REPLACEMENT_DELAY: i64 = 5;
/// For this long after a move or restore, a request for another volume of its group is a repetition.
const REPETITION_WINDOW: i64 = 60;
/// How long a request waits for a restored cluster to read the catalogs of its volumes.
const CONFIRMATION_WAIT: i64 = 60;
const REPLICAS_DOWN: &str = "ReplicasDown";

/// What happens to an operation.
#[derive(Debug, PartialEq)]
pub(super) enum Decision {
    Admit {
        volumes: Vec<VolumeProgress>,
        replica_sets: BTreeSet<String>,
    },
    /// `behind` is the operation that has one of the volumes, if any.
    Wait {
        reason: &'static str,
        message: String,
        behind: String,
    },
    Succeed(String),
    Fail(String),
    Cancel,
    Delete,
}

impl Decision {
    pub(super) fn record(&self, status: &mut OperationStatus, now: Time) {
        let old = status.clone();
        let (phase, reason, message) = match self {
            Self::Cancel | Self::Delete => return,
            Self::Admit { volumes, replica_sets } => {
                (status.volumes, status.replica_sets, status.attempts) =
                    (volumes.clone(), replica_sets.clone(), 1);
                (Phase::Planning, "Planning", "Planning")
            }
            Self::Wait { reason, message, behind } => {
                status.queued_behind.clone_from(behind);
                (Phase::Pending, *reason, message.as_str())
            }
            Self::Succeed(message) => (Phase::Succeeded, "Succeeded", message.as_str()),
            Self::Fail(message) => (Phase::Failed, "Failed", message.as_str()),
        };
        status.phase = phase;
        status.conditions.set(VolumeOperation::COMPLETE, phase == Phase::Succeeded, reason, message);
        if *status != old {
            status.progress_time = Some(now);
        }
    }
}

/// The resources that an operation occupies.
struct Demand<'a> {
    operation: &'a VolumeOperation,
    volumes: BTreeSet<&'a str>,
    replica_sets: BTreeSet<String>,
    /// The volume whose node and namespace are charged for a slot.
    slot: Option<&'a Volume>,
}

/// Decides about the pending operations, and about the backups that are in the way of a restore.
pub(super) fn plan(view: &View) -> Vec<(&VolumeOperation, Decision)> {
    let running = view.operations.iter().filter(|one| one.is_running()).map(|operation| Demand {
        operation,
        volumes: operation.volumes().collect(),
        replica_sets: operation.status.replica_sets.clone(),
        slot: view.volumes.get(&operation.spec.volume).filter(|_| needs_slot(operation)),
    });
    let (mut granted, mut decisions) = (running.collect::<Vec<_>>(), Vec::new());
    for operation in queue(view) {
        let spec = &operation.spec;
        let Some(volume) = view.volumes.get(&spec.volume) else {
            decisions.push((operation, Decision::Fail(format!("{} is not a local volume", spec.volume))));
            continue;
        };
        let stops_pods = spec.type_ != OperationType::Backup && spec.trigger != Trigger::Source;
        let group = if stops_pods { view.group(volume) } else { vec![volume] };
        if !spec.cancel && group.iter().any(|member| member.is_unconfirmed()) {
            // No wait is recorded, because the operation's revision tells whether it predates the restore.
            if view.age(operation.metadata.creation_timestamp.as_ref()) >= CONFIRMATION_WAIT {
                let message =
                    "the cluster was restored, and the backup location has yet to confirm the volume's node";
                decisions.push((operation, Decision::Fail(message.to_owned())));
            }
            continue;
        }
        if let Some(decision) = decide_at_once(view, operation, &group) {
            decisions.push((operation, decision));
            continue;
        }
        // Pods that have no data cannot be disrupted.
        let has_data = volume.is_live() && spec.trigger != Trigger::Source;
        let pods: Vec<_> =
            group.iter().filter(|_| has_data).flat_map(|member| &member.pods).map(|pod| &**pod).collect();
        let demand = Demand {
            operation,
            volumes: group.iter().map(|member| member.name()).collect(),
            replica_sets: pods.iter().flat_map(|pod| view.replica_sets(pod)).collect(),
            slot: needs_slot(operation).then_some(volume),
        };
        if spec.type_ == OperationType::Restore && (spec.overwrite || !has_data) {
            let obstacles = granted.iter().filter(|other| {
                !other.volumes.is_disjoint(&demand.volumes)
                    || !other.replica_sets.is_disjoint(&demand.replica_sets)
            });
            let backups =
                obstacles.map(|other| other.operation).filter(|one| one.spec.type_ == OperationType::Backup);
            decisions.extend(backups.filter(|one| !one.spec.cancel).map(|one| (one, Decision::Cancel)));
        }
        if let Some(wait) =
            conflict(view, &demand, &granted).or_else(|| wait_for_replicas(view, &demand, &pods))
        {
            // Backups must not overtake a move or restore, unless it has to wait for a slot anyway.
            if stops_pods && has_slot(view, &demand, &granted) {
                granted.push(Demand { slot: None, ..demand });
            }
            decisions.push((operation, wait));
        } else {
            decisions.push((operation, admit(&group, demand.replica_sets.clone())));
            granted.push(demand);
        }
    }
    decisions
}

/// Returns the pending operations: restores, moves, requested backups and then automatic ones. Within each
/// class, the namespace that was served least recently is first.
fn queue(view: &View) -> Vec<&VolumeOperation> {
    let namespace = |one: &VolumeOperation| view.volumes.get(&one.spec.volume).map(Volume::namespace);
    let finished = view.operations.iter().filter(|one| one.is_finished());
    let served: BTreeMap<_, _> = finished.rev().map(|one| namespace(one)).zip(0..).collect();
    let mut pending: Vec<_> = view.operations.iter().map(|one| &**one).collect();
    pending.retain(|one| one.status.phase == Phase::Pending && !refs::is_terminating(*one));
    pending.sort_by_cached_key(|&one| {
        let class = match one.spec.type_ {
            OperationType::Restore => 0,
            OperationType::Move => 1,
            OperationType::Backup if one.spec.trigger == Trigger::Request => 2,
            OperationType::Backup => 3,
        };
        let age = view.age(one.metadata.creation_timestamp.as_ref());
        (class, served.get(&namespace(one)).copied(), Reverse(age), refs::name(one))
    });
    pending
}

/// Decides about an operation that does not have to queue.
fn decide_at_once(view: &View, operation: &VolumeOperation, group: &[&Volume]) -> Option<Decision> {
    let (spec, volume) = (&operation.spec, group[0]);
    if spec.cancel {
        return Some(Decision::Fail("the operation was canceled".to_owned()));
    }
    if spec.type_ == OperationType::Move
        && let Some(budget) = too_small_budget(view, group, spec.dry_run)
    {
        return Some(Decision::Fail(format!(
            "PodDisruptionBudget {budget} does not allow the eviction of all of the volume's pods"
        )));
    }
    if spec.dry_run {
        return Some(admit(group, BTreeSet::new()));
    }
    if spec.trigger == Trigger::Request {
        return settle_repetition(view, operation, volume);
    }
    if triggers::required_operation(view, volume).is_none_or(|wanted| wanted.trigger != spec.trigger) {
        return Some(Decision::Delete);
    }
    let manual =
        group[1..].iter().find(|other| !other.is_live() && !triggers::needs_recovery(view, other))?;
    let claim = objects::claim_key(&manual.object).1;
    Some(Decision::Fail(format!("claim {claim} of the same pod does not allow automatic recovery")))
}

/// Returns a budget that would allow the eviction of some of the pods, but never of all. A dry run also reports
/// one that allows none, for which a move waits.
fn too_small_budget<'a>(view: &'a View, group: &[&'a Volume], is_dry: bool) -> Option<&'a str> {
    let mut covered = BTreeMap::<_, BTreeSet<_>>::new();
    for pod in group.iter().flat_map(|member| &member.pods).filter(|pod| is_serving(pod)) {
        for budget in view.budgets_of(pod) {
            let pods = covered.entry(refs::name(budget)).or_default();
            pods.insert(refs::name(&**pod));
            let spare = budget
                .status
                .as_ref()
                .and_then(|it| usize::try_from(it.expected_pods? - it.desired_healthy?).ok());
            if spare.is_some_and(|spare| spare < pods.len() && (spare > 0 || is_dry)) {
                return Some(refs::name(budget));
            }
        }
    }
    None
}

/// Ends a request that was made without knowing the result of the previous move or restore. Running it would
/// stop the pods again, or discard what they have written since.
fn settle_repetition(view: &View, operation: &VolumeOperation, volume: &Volume) -> Option<Decision> {
    let (spec, node) = (&operation.spec, volume.node_name());
    let previous = volume
        .history()
        .find(|one| one.status.phase == Phase::Succeeded && one.spec.type_ != OperationType::Backup)?;
    let (name, before) =
        (refs::name(previous), previous.status.volumes.iter().find(|one| one.name == spec.volume)?);
    let has_queued = operation.status.queued_behind == name;
    let is_for_sibling = previous.spec.volume != spec.volume && view.idle(previous) < REPETITION_WINDOW;
    if !(has_queued || is_for_sibling) || !volume.is_live() {
        return None;
    }
    let is_on_target = spec.node.as_ref().is_none_or(|wanted| wanted == node);
    let has_data = match (&before.source, &spec.backup) {
        (Some(CopySource::Backup { snapshot, .. }), Some(prefix)) => snapshot.starts_with(prefix),
        (Some(CopySource::Backup { .. }), None) => true,
        (Some(CopySource::Node { .. }) | None, wanted) => wanted.is_none() && !spec.overwrite,
    };
    match spec.type_ {
        OperationType::Move if is_on_target && before.node != node => {
            Some(if has_queued || spec.node.is_some() {
                Decision::Succeed(format!("Moved from node {} to node {node} by {name}", before.node))
            } else {
                // Success would be wrong if the request was meant to empty the new node.
                Decision::Fail(format!(
                    "{name} has just moved the volume to node {node}; name a target to move it again"
                ))
            })
        }
        OperationType::Restore
            if is_on_target && has_data && previous.spec.type_ == OperationType::Restore =>
        {
            Some(Decision::Succeed(format!("Restored on node {node} by {name}")))
        }
        OperationType::Restore if has_queued => {
            Some(Decision::Fail(format!("{name} has changed the volume since this restore was requested")))
        }
        OperationType::Backup | OperationType::Move | OperationType::Restore => None,
    }
}

fn conflict(view: &View, demand: &Demand<'_>, others: &[Demand<'_>]) -> Option<Decision> {
    if let Some(other) = others.iter().find(|other| !other.volumes.is_disjoint(&demand.volumes)) {
        let behind = refs::name(other.operation).to_owned();
        return Some(Decision::Wait {
            reason: "VolumeBusy",
            message: format!("Waiting for operation {behind}"),
            behind,
        });
    }
    if let Some(set) =
        others.iter().find_map(|other| other.replica_sets.intersection(&demand.replica_sets).next())
    {
        return Some(wait("ReplicaBusy", format!("Waiting for an operation on another volume of {set}")));
    }
    (!has_slot(view, demand, others)).then(|| wait("NoSlot", "Waiting for a transfer slot".to_owned()))
}

/// Recoveries and rollbacks need no slot.
fn needs_slot(operation: &VolumeOperation) -> bool {
    operation.spec.type_ != OperationType::Restore || operation.spec.trigger == Trigger::Source
}

/// A namespace gets one of each node's slots. Moves are exempt, because tenants cannot cause them.
fn has_slot(view: &View, demand: &Demand<'_>, others: &[Demand<'_>]) -> bool {
    let (Some(volume), type_) = (demand.slot, demand.operation.spec.type_) else { return true };
    let taken =
        || others.iter().filter(|other| other.operation.spec.type_ == type_).filter_map(|other| other.slot);
    let of_tenant = || taken().filter(|other| other.namespace() == volume.namespace());
    taken().filter(|other| other.node_name() == volume.node_name()).count() < NODE_SLOTS
        && (type_ == OperationType::Move
            || of_tenant().count() < view.slots_per_namespace
                && of_tenant().all(|other| other.node_name() != volume.node_name()))
}

/// Delays freezing or stopping ready `pods` while their replicas are down, unless their budgets allow it.
fn wait_for_replicas(view: &View, demand: &Demand<'_>, pods: &[&Pod]) -> Option<Decision> {
    let VolumeOperation { metadata, spec, status } = demand.operation;
    let age = view.age(metadata.creation_timestamp.as_ref());
    let is_waiting =
        status.conditions.get(VolumeOperation::COMPLETE).is_some_and(|it| it.reason == REPLICAS_DOWN);
    let may_wait = match spec.type_ {
        OperationType::Backup if spec.trigger == Trigger::Schedule => age < REPLICA_WAIT,
        OperationType::Backup => age < URGENT_REPLICA_WAIT,
        // The time in the queue does not count, because the previous move has only just restarted its replica.
        OperationType::Move => !is_waiting || view.idle(demand.operation) < REPLICA_WAIT,
        OperationType::Restore => false,
    };
    let namespace = refs::namespace(*pods.iter().find(|pod| may_wait && is_serving(pod))?);
    let others = || view.in_namespace(namespace).filter(|other| !demand.volumes.contains(other.name()));
    let is_replaced = others().filter_map(|other| other.history().next()).any(|last| {
        last.spec.type_ != OperationType::Backup
            && view.idle(last) < REPLACEMENT_DELAY
            && !last.status.replica_sets.is_disjoint(&demand.replica_sets)
    });
    let budgets = pods.iter().flat_map(|pod| view.budgets_of(pod));
    let budgets: Vec<_> = budgets.filter_map(|budget| budget.status.as_ref()).collect();
    let is_down = if budgets.is_empty() {
        let mut unready = others().flat_map(|other| &other.pods).filter(|pod| !is_serving(pod));
        unready.any(|pod| !view.replica_sets(pod).is_disjoint(&demand.replica_sets))
    } else {
        budgets
            .iter()
            .any(|it| it.disruptions_allowed.unwrap_or(0) == 0 && it.current_healthy < it.expected_pods)
    };
    (is_replaced || is_down)
        .then(|| wait(REPLICAS_DOWN, "Waiting for the other replicas to become ready".to_owned()))
}

fn is_serving(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    !refs::is_terminating(pod) && conditions.any(|it| it.type_ == "Ready" && it.status == "True")
}

fn wait(reason: &'static str, message: String) -> Decision {
    Decision::Wait { reason, message, behind: String::new() }
}

fn admit(group: &[&Volume], replica_sets: BTreeSet<String>) -> Decision {
    let volumes = group.iter().map(|member| {
        let local = member.object.spec.as_ref().and_then(|spec| spec.local.as_ref());
        VolumeProgress {
            name: member.name().to_owned(),
            node: member.node_name().to_owned(),
            epoch: volume_tasks::epoch(&member.object),
            path: local.map(|local| local.path.clone()).unwrap_or_default(),
            ..VolumeProgress::default()
        }
    });
    Decision::Admit { volumes: volumes.collect(), replica_sets }
}
