//! Decides an operation's next action, without I/O.
//!
//! Each phase is a list of steps that is evaluated from the top every time. A step that is complete returns
//! its result, and `?` returns the action of the first one that is not.

use client::{
    refs,
    volume_tasks::{self as task, Mode, VolumeTask},
};

use super::{
    choose,
    conclude::conclude,
    observed::{Action, Observed, Step, failure},
    volume,
};
use crate::{
    Backup, Error, objects,
    resources::{CopySource, OperationStatus, OperationType, Phase, Trigger, VolumeProgress},
};

/// A smaller volume's move ends with a backup, which is about as fast as a delta.
const DELTA_VOLUME_BYTES_MIN: u64 = 16 << 20;

pub(super) fn plan(seen: &Observed) -> Action {
    let (Ok(action) | Err(action)) = match seen.status().phase {
        Phase::Planning => prepare(seen),
        Phase::Copying if seen.spec().type_ == OperationType::Backup => back_up(seen),
        Phase::Copying => copy(seen),
        Phase::Stopping => stop(seen),
        Phase::Switching => switch(seen),
        Phase::Finishing | Phase::Aborting => Ok(conclude(seen, seen.status())),
        Phase::Pending | Phase::Succeeded | Phase::Failed => unreachable!("the operation is running"),
    };
    action
}

fn prepare(seen: &Observed) -> Step<Action> {
    check(seen)?;
    if seen.status().epoch == 0 {
        return Ok(Action::Save(Box::new(OperationStatus {
            epoch: new_epoch(seen),
            ..seen.status().clone()
        })));
    }
    let status = if seen.spec().type_ == OperationType::Backup {
        let mut status = seen.status_in(Phase::Copying);
        status.node.clone_from(&seen.status().volumes[0].node);
        seen.available(&status.node)?;
        status
    } else {
        choose::choose(seen)?
    };
    Ok(if seen.spec().dry_run { conclude(seen, &status) } else { Action::Begin(status) })
}

fn new_epoch(seen: &Observed) -> u64 {
    let used = seen
        .status()
        .volumes
        .iter()
        .map(|member| member.epoch)
        .chain(seen.tasks.iter().map(|task| task.spec.epoch));
    // The time keeps a restored cluster from reusing an epoch, and the revision separates two attempts in
    // the same second.
    let unused = seen.now.unsigned_abs() * 1000 + refs::revision(&seen.operation.metadata) % 1000;
    used.map(|epoch| epoch.saturating_add(1)).fold(unused, u64::max)
}

fn back_up(seen: &Observed) -> Step<Action> {
    check(seen)?;
    let member = &seen.status().volumes[0];
    let task = upload(seen, member, Mode::Consistent)?;
    record(member, task)?;
    let frozen_milliseconds = task.status.frozen_milliseconds;
    Ok(conclude(seen, &OperationStatus { frozen_milliseconds, ..seen.status().clone() }))
}

fn copy(seen: &Observed) -> Step<Action> {
    let status = seen.status();
    // Mounts are blocked here only if a disruption budget was used up just before the eviction.
    if let Some((name, _)) = seen.volumes.iter().find(|(_, volume)| volume::is_releasable(volume)) {
        return Ok(Action::Patch(name.clone(), volume::hold_patch(false)));
    }
    check(seen)?;
    check_plan(seen)?;
    seen.each(|member| match &member.source {
        Some(CopySource::Backup { repository, snapshot }) => download(seen, member, repository, snapshot),
        Some(CopySource::Node { .. }) if status.moves(member) => {
            seen.available(&member.node)?;
            download(seen, member, &member.name, &upload(seen, member, Mode::Live)?.status.snapshot)
        }
        Some(CopySource::Node { .. }) | None => Ok(()),
    })?;
    if status.changes_node() {
        seen.fitting.as_ref().map_err(|error| seen.fail(error))?;
    }
    if seen.spec().type_ == OperationType::Restore {
        return Ok(Action::Save(seen.status_in(Phase::Stopping)));
    }
    let report = seen.inspect(&status.volumes[0], &status.node)?;
    if report.status.bytes_available == 0 {
        return Err(seen.fail(&failure(report).unwrap_or_else(|| choose::node_full(status, 0))));
    }
    seen.back_off("the previous attempt failed")?;
    Ok(Action::AskBudgets(seen.bound_pods().cloned().collect()))
}

fn stop(seen: &Observed) -> Step<Action> {
    let status = seen.status();
    check(seen)?;
    check_plan(seen)?;
    if let Some((name, _)) = seen.volumes.iter().find(|(_, volume)| task::hold(volume).is_none()) {
        return Ok(match status.pods {
            None => Action::Patch(name.clone(), volume::hold_patch(true)),
            Some(_) => seen.fail(&Error::VolumeChanged(name.clone())),
        });
    }
    let Some(listed) = &status.pods else {
        // Pods that already wait for the data on the right node can stay. But they may be running on a copy
        // that has reappeared, which the node cannot activate while it is in use.
        let has_reappeared = status.volumes.iter().any(
            |member| matches!(member.source, Some(CopySource::Node { epoch, .. }) if epoch == member.epoch),
        );
        let can_stay = seen.spec().trigger != Trigger::Request && !status.changes_node() && !has_reappeared;
        let pods = seen.bound_pods().filter(|_| !can_stay).map(|pod| refs::uid(pod).to_owned());
        return Ok(Action::Save(Box::new(OperationStatus { pods: Some(pods.collect()), ..status.clone() })));
    };
    let is_listed = |uid: &str| listed.iter().any(|listed| listed == uid);
    let remaining: Vec<_> = seen.bound_pods().filter(|pod| is_listed(refs::uid(*pod))).cloned().collect();
    if !remaining.is_empty() {
        seen.each(
            |member| if status.moves(member) { seen.available(&member.node).map(drop) } else { Ok(()) },
        )?;
        return Ok(Action::Stop(remaining));
    }
    seen.each(|member| if status.moves(member) { last_pass(seen, member) } else { Ok(()) })?;
    Ok(Action::Save(seen.status_in(Phase::Switching)))
}

/// Brings the target's copy of a moved volume up to date.
fn last_pass(seen: &Observed, member: &VolumeProgress) -> Step {
    if copy_changed_blocks(seen, member)? {
        return Ok(());
    }
    let task = upload(seen, member, Mode::Final)?;
    let transfer = download(seen, member, &member.name, &task.status.snapshot);
    // The pods are down, so the final backup is checked while the target downloads it.
    if matches!(transfer, Ok(()) | Err(Action::Wait(_))) {
        record(member, task)?;
    }
    transfer
}

/// Transfers only the blocks that changed since the first pass, which creates no backup. Returns false if the
/// volume is small or a node cannot do that.
fn copy_changed_blocks(seen: &Observed, member: &VolumeProgress) -> Step<bool> {
    let first_pass = seen.own_tasks().find(|task| {
        task.spec.volume == member.name
            && task.spec.action == task::Action::Backup { mode: Mode::Live }
            && task.status.phase == task::Phase::Succeeded
    });
    let Some(base) = first_pass.filter(|task| task.status.bytes_total >= DELTA_VOLUME_BYTES_MIN) else {
        return Ok(false);
    };
    let send = task::Action::SendDelta { base: base.status.snapshot.clone() };
    let sent =
        seen.finish(&seen.task(member, &member.node, member.epoch, send), "uploading the changed blocks")?;
    if failure(sent).is_some() {
        return Ok(false);
    }
    let apply = task::Action::ApplyDelta { snapshot: sent.status.snapshot.clone() };
    Ok(failure(seen.finish(&seen.on_target(member, apply), "downloading the changed blocks")?).is_none())
}

fn switch(seen: &Observed) -> Step<Action> {
    let status = seen.status();
    // Nothing fails before all volumes have switched, because a failure may leave them where they are.
    for member in &status.volumes {
        if seen.volumes.get(&member.name).is_some_and(|volume| task::epoch(volume) == member.epoch) {
            let patch = volume::switch(status.epoch, &status.node, &status.path_of(member));
            return Ok(Action::Patch(member.name.clone(), patch));
        }
    }
    let finish = Action::Save(seen.status_in(Phase::Finishing));
    if seen.volumes.values().any(objects::is_unconfirmed) {
        // Only the catalogs know whether the switch became final after the cluster backup.
        let catalogs = seen.catalogs.as_ref().map_err(|error| Action::Wait(error.to_string()))?;
        let was_final = seen.can_return() && catalogs.values().any(|catalog| catalog.epoch == status.epoch);
        return Ok(if was_final { finish } else { seen.fail(&Error::ClusterRestored) });
    }
    if seen.can_return() {
        check(seen)?;
        check_plan(seen)?;
    }
    seen.each(|member| seen.run(&seen.activation(member), "activating the new copy").map(drop))?;
    Ok(finish)
}

/// The preconditions of every step that can be undone.
fn check(seen: &Observed) -> Step {
    let (spec, status) = (seen.spec(), seen.status());
    let changed = status.volumes.iter().find(|member| {
        let (node, epoch) = if status.phase == Phase::Switching {
            (&status.node, status.epoch)
        } else {
            (&member.node, member.epoch)
        };
        let volume = seen.volumes.get(&member.name);
        volume.is_none_or(|volume| task::epoch(volume) != epoch || objects::affinity(volume) != Some(node))
    });
    let unmanaged = seen.pods.iter().find(|pod| refs::controller_of(&pod.metadata).is_none());
    let error = if seen.volumes.values().any(objects::is_unconfirmed) {
        Error::ClusterRestored
    } else if seen.is_canceled() {
        Error::Canceled
    } else if changed.is_some() || status.volumes.is_empty() {
        Error::VolumeChanged(changed.map_or(&spec.volume, |member| &member.name).clone())
    } else if seen.is_ephemeral && spec.type_ != OperationType::Backup && spec.trigger != Trigger::Source {
        Error::Ephemeral
    } else if let Some(pod) = unmanaged.filter(|_| spec.type_ == OperationType::Move) {
        Error::UnmanagedPod(refs::name(pod).to_owned())
    } else {
        return Ok(());
    };
    Err(seen.fail(&error))
}

/// Verifies that the chosen target and sources are still right.
fn check_plan(seen: &Observed) -> Step {
    let status = seen.status();
    seen.available(&status.node)?;
    let left = seen.outsiders.iter().find(|volume| {
        objects::affinity(volume) != Some(&status.node)
            && !status.left_behind.contains(refs::name(&***volume))
    });
    if let Some(volume) = left.filter(|_| status.changes_node()) {
        return Err(seen.fail(&Error::WouldSplit(refs::name(&**volume).to_owned())));
    }
    let is_fixed = |member: &VolumeProgress| seen.spec().trigger == Trigger::Source || status.moves(member);
    seen.each(|member| if is_fixed(member) { Ok(()) } else { choose::recheck(seen, member) })
}

fn upload<'a>(seen: &'a Observed, member: &VolumeProgress, mode: Mode) -> Step<&'a VolumeTask> {
    let activity = if mode == Mode::Final { "uploading the last changes" } else { "uploading" };
    let task =
        seen.run(&seen.task(member, &member.node, member.epoch, task::Action::Backup { mode }), activity)?;
    // The ID comes from one node and goes to the restic command line of another.
    let id = &task.status.snapshot;
    let is_id =
        !id.is_empty() && id != "latest" && id.chars().all(|character| character.is_ascii_alphanumeric());
    if is_id { Ok(task) } else { Err(seen.fail(&Error::NoBackup)) }
}

fn download(seen: &Observed, member: &VolumeProgress, repository: &str, snapshot: &str) -> Step {
    let action = task::Action::Restore { repository: repository.to_owned(), snapshot: snapshot.to_owned() };
    seen.run(&seen.on_target(member, action), "downloading").map(drop)
}

fn record(member: &VolumeProgress, upload: &VolumeTask) -> Step {
    if member.snapshot.starts_with(&upload.status.snapshot) {
        return Ok(());
    }
    let backup = Backup {
        snapshot: upload.status.snapshot.clone(),
        time: upload.metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second()),
        bytes: upload.status.bytes_total,
        allocated: upload.status.copies.first().map(|copy| copy.bytes),
        epoch: member.epoch,
        ..Backup::default()
    };
    Err(Action::Record(member.name.clone(), backup))
}
