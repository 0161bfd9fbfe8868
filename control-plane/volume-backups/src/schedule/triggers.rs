//! Decides which operations the controller creates by itself, and when finished ones are deleted. Times are in
//! seconds.

use std::{collections::BTreeSet, time::Duration};

use client::{local_volumes::CREATED_ON, refs, volume_backups::SOURCE, volumes::annotation};
use retry::Policy;

use super::view::{View, Volume};
use crate::{
    objects::{self, DAY},
    resources::{OperationSpec, OperationType, Phase, Trigger, VolumeBackup, VolumeOperation},
};

/// The delay after failures that did not affect the pods.
const RETRY: Policy = Policy::exact(Duration::from_secs(10), Duration::from_secs(300));
/// The delay after failures that froze the pods, because each attempt may be an outage.
const FREEZE_RETRY: Policy = Policy::exact(Duration::from_secs(900), Duration::from_secs(8 * 3600));
/// A shorter freeze, such as the one for a reflink copy, is no outage.
const LONG_FREEZE_MS: u64 = 1000;
/// How long the effects of an operation may take to appear in VolumeBackups and in the reports of nodes.
const SETTLE: i64 = 30;
/// How long a finished operation is kept at least, so that clients can read its result.
const RESULT_LIFETIME: i64 = 600;
/// The number of finished operations that are kept per volume. Both delays reach their maximum with these.
const HISTORY_MAX: usize = 8;

/// Returns the operations to create.
pub(super) fn due(view: &View) -> Vec<OperationSpec> {
    let (mut specs, mut recovering) = (Vec::new(), BTreeSet::new());
    for volume in view.volumes.values() {
        let Some(spec) = required_operation(view, volume) else { continue };
        let group = if spec.trigger == Trigger::Recovery { view.group(volume) } else { vec![volume] };
        let mut unfinished =
            group.iter().flat_map(|member| &member.operations).filter(|one| !one.is_finished());
        if unfinished
            .any(|one| spec.type_ == OperationType::Backup || one.spec.type_ != OperationType::Backup)
            || group.iter().any(|member| member.is_unconfirmed() || recovering.contains(member.name()))
        {
            continue;
        }
        if spec.trigger == Trigger::Recovery {
            recovering.extend(group.iter().map(|member| member.name()));
        }
        specs.push(spec);
    }
    specs
}

/// Returns the operation that the volume needs now, regardless of unfinished ones.
pub(super) fn required_operation(view: &View, volume: &Volume) -> Option<OperationSpec> {
    let successes = || volume.history().filter(|one| one.status.phase == Phase::Succeeded);
    let is_settling = |type_| successes().any(|one| one.spec.type_ == type_ && view.idle(one) < SETTLE);
    let is_taken = |uid: &String| successes().any(|one| one.spec.snapshot_uid.as_ref() == Some(uid));
    let (type_, trigger, snapshot_uid) = if annotation(&volume.object.metadata, SOURCE).is_some() {
        volume.claim.as_ref().map(|_| (OperationType::Restore, Trigger::Source, None))?
    } else if needs_recovery(view, volume) && !is_settling(OperationType::Restore) {
        (OperationType::Restore, Trigger::Recovery, None)
    } else if let Some(uid) = volume.snapshots.iter().find(|uid| !is_taken(uid)) {
        (OperationType::Backup, Trigger::Snapshot, Some(uid.clone()))
    } else if is_backup_due(view, volume) && !is_settling(OperationType::Backup) {
        (OperationType::Backup, Trigger::Schedule, None)
    } else {
        return None;
    };
    let spec = OperationSpec {
        type_,
        trigger,
        snapshot_uid,
        volume: volume.name().to_owned(),
        ..Default::default()
    };
    has_backed_off(view, volume, type_).then_some(spec)
}

/// Whether there is evidence that the volume's data is lost, and permission to replace it (invariant D6). A
/// cluster restore gives that permission for a day.
pub(super) fn needs_recovery(view: &View, volume: &Volume) -> bool {
    let restored_at = objects::restored_at(&volume.object);
    let is_restored = restored_at.is_some_and(|time| view.now.abs_diff(time) < DAY.unsigned_abs());
    volume.is_durable()
        && match &volume.node {
            Some(node) if client::nodes::is_ready(node) => is_restored && !volume.is_live(),
            Some(node) => {
                client::nodes::has_out_of_service_taint(node) && (is_restored || volume.policy.recovers)
            }
            // A machine without a Node object may be running, and have the newest data.
            None => false,
        }
}

fn is_backup_due(view: &View, volume: &Volume) -> bool {
    let Some(interval) = volume.policy.interval else { return false };
    // After a move without a final backup, only the source's trash has a second copy of the latest writes.
    let settled =
        volume.history().filter(|one| one.status.phase == Phase::Succeeded && view.idle(one) >= SETTLE);
    let moved = settled.flat_map(|one| one.status.volumes.iter().filter(|member| one.status.moves(member)));
    let unsaved = moved.filter(|member| member.name == volume.name() && member.snapshot.is_empty());
    let outdated_epoch = unsaved.map(|member| member.epoch).max();
    let is_current = |backup: &VolumeBackup| {
        backup.status.conditions.is_true(VolumeBackup::RESTORABLE)
            && !backup.status.rejected
            && Some(backup.spec.epoch) > outdated_epoch
            && view.age(backup.spec.time.as_ref()) < interval
    };
    // A running pod never mounts a volume that none of its containers uses, but cannot be recovered without it.
    let is_in_use = annotation(&volume.object.metadata, CREATED_ON).is_some()
        || volume.pods.iter().any(|pod| objects::phase(pod) == "Running");
    volume.is_durable()
        && volume.is_live()
        && is_in_use
        && !volume.backups.iter().any(|backup| is_current(backup))
}

/// Whether the delays after the volume's consecutive failures have passed. Failures count whatever their
/// trigger, so that a new VolumeSnapshot does not reset the delay.
fn has_backed_off(view: &View, volume: &Volume, type_: OperationType) -> bool {
    let failures = volume.history().take_while(|one| one.status.phase == Phase::Failed);
    let (freezes, others): (Vec<_>, Vec<_>) = failures
        .filter(|one| one.spec.type_ == type_)
        .partition(|one| one.status.frozen_milliseconds >= LONG_FREEZE_MS);
    [(FREEZE_RETRY, freezes), (RETRY, others)].iter().all(|(backoff, failures)| {
        let delay = backoff.delay(u32::try_from(failures.len()).unwrap_or(u32::MAX));
        failures.first().is_none_or(|last| view.idle(last).unsigned_abs() >= delay.as_secs())
    })
}

/// Whether a finished operation can be deleted. An automatic backup is of no interest once a later one has
/// succeeded.
pub(super) fn is_expired(view: &View, operation: &VolumeOperation) -> bool {
    let is_routine = matches!(operation.spec.trigger, Trigger::Schedule | Trigger::Snapshot);
    let is_kept = |volume: &Volume| {
        let position =
            volume.history().take(HISTORY_MAX).position(|one| refs::name(one) == refs::name(operation));
        position.is_some_and(|newer| {
            !is_routine || volume.history().take(newer).all(|one| one.status.phase == Phase::Failed)
        })
    };
    operation.is_finished()
        && view.idle(operation) >= RESULT_LIFETIME
        && !view.volumes.get(&operation.spec.volume).is_some_and(is_kept)
}
