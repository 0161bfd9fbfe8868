//! Decides how an attempt ends: what to clean up, and what to report.

use client::{
    refs,
    volume_backups::RESTORED,
    volume_tasks::{self as task, HOLD, Spec},
};
use serde_json::{Value, json};

use super::{
    lineage::Switch,
    observed::{Action, Conclusion, Observed, failure},
    volume,
};
use crate::{
    objects,
    resources::{CopySource, OperationStatus, OperationType, Phase, Trigger, VolumeProgress},
};

pub(super) fn conclude(seen: &Observed, status: &OperationStatus) -> Action {
    let members = || status.volumes.iter().filter(|_| !seen.spec().dry_run);
    let cleanups = members().flat_map(|member| cleanups(seen, member)).collect();
    let patches = members().filter_map(|member| Some((member.name.clone(), patch(seen, member)?))).collect();
    let switches = members().filter_map(|member| switch(seen, member)).collect();
    let mut next = status.clone();
    let message;
    (next.phase, message) = match &status.failure {
        Some(failure) if status.phase == Phase::Finishing => {
            let remedy = "activates the new copy when it can; if it is lost, restore the volume again";
            (Phase::Failed, format!("{failure}. Node {} {remedy}", status.node))
        }
        Some(failure) => {
            let is_cordoned = status.pods.is_some()
                && members().next().is_some_and(|member| is_cordoned(seen, &member.node));
            let remedy = if is_cordoned { "; uncordon the volume's node to restart its pods" } else { "" };
            (Phase::Failed, format!("{failure}{remedy}"))
        }
        None if status.phase == Phase::Aborting => {
            (next.epoch, next.node) = (0, String::new());
            for member in &mut next.volumes {
                member.epoch = return_epoch(seen, member).unwrap_or(member.epoch);
                // The pods can write again, and the next attempt may end with a delta instead of a backup.
                member.snapshot.clear();
            }
            (Phase::Planning, "looking for another copy".to_owned())
        }
        None => (Phase::Succeeded, describe(seen, status)),
    };
    Action::Conclude(Box::new(Conclusion { switches, cleanups, patches, status: next, message }))
}

fn is_cordoned(seen: &Observed, node: &str) -> bool {
    seen.node(node).and_then(|node| node.spec.as_ref()?.unschedulable) == Some(true)
}

fn cleanups(seen: &Observed, member: &VolumeProgress) -> Vec<Spec> {
    let status = seen.status();
    let retire = |node, epoch, keep| seen.task(member, node, epoch, task::Action::Retire { keep });
    let mut tasks = Vec::new();
    if status.phase == Phase::Finishing {
        let is_active = status.failure.is_none();
        tasks.extend((!is_active).then(|| seen.activation(member)));
        let keep = !(is_active && status.moves(member));
        tasks.extend((member.node != status.node).then(|| retire(&member.node, status.epoch, keep)));
    } else if seen.spec().type_ != OperationType::Backup && !status.node.is_empty() {
        tasks.push(seen.on_target(member, task::Action::Abandon));
        if let Some(epoch) = return_epoch(seen, member) {
            tasks.push(seen.task(
                member,
                &member.node,
                epoch,
                task::Action::Reactivate { from: member.epoch },
            ));
            // The target may already have activated its copy.
            tasks.push(retire(&status.node, epoch, true));
        }
    }
    tasks
}

/// The new epoch of the old copy, if the volume has switched and must return. An epoch never decreases.
fn return_epoch(seen: &Observed, member: &VolumeProgress) -> Option<u64> {
    let status = seen.status();
    let has_switched =
        (status.epoch..=status.epoch + 1).contains(&task::epoch(seen.volumes.get(&member.name)?));
    (status.phase == Phase::Aborting && !status.node.is_empty() && has_switched).then_some(status.epoch + 1)
}

fn switch(seen: &Observed, member: &VolumeProgress) -> Option<Switch> {
    let (status, from) = (seen.status(), member.clone());
    if status.phase == Phase::Finishing {
        return Some(Switch {
            epoch: status.epoch,
            node: status.node.clone(),
            path: status.path_of(member),
            from,
        });
    }
    let (epoch, from) = (return_epoch(seen, member)?, VolumeProgress { rollback: false, ..from });
    Some(Switch { epoch, node: member.node.clone(), path: member.path.clone(), from })
}

fn patch(seen: &Observed, member: &VolumeProgress) -> Option<Value> {
    let current = seen.volumes.get(&member.name)?;
    let mut patch = json!({});
    if let Some(epoch) = return_epoch(seen, member).filter(|epoch| *epoch != task::epoch(current)) {
        patch = volume::switch(epoch, &member.node, &member.path);
    }
    if seen.spec().type_ != OperationType::Backup && volume::is_releasable(current) {
        patch["metadata"]["annotations"][HOLD] = Value::Null;
    }
    // A node has shown that it has the data, which ends the automatic recovery after a cluster restore.
    if seen.status().failure.is_none()
        && seen.status().phase != Phase::Aborting
        && objects::restored_at(current).is_some()
    {
        patch["metadata"]["annotations"][RESTORED] = Value::Null;
    }
    (patch != json!({})).then_some(patch)
}

fn describe(seen: &Observed, status: &OperationStatus) -> String {
    let mut members: Vec<_> = status.volumes.iter().collect();
    members.sort_by_key(|member| member.name != seen.spec().volume);
    let sentences = members.into_iter().map(|member| {
        let mut text = outcome(seen, status, member);
        if !member.skipped.is_empty() {
            text += &format!("; the newer backup {:.8} is damaged", member.skipped);
        }
        if member.name == seen.spec().volume { text } else { format!("Volume {}: {text}", member.name) }
    });
    let mut message = sentences.collect::<Vec<_>>().join(". ");
    let mut deltas = seen.own_tasks().filter(|task| {
        matches!(task.spec.action, task::Action::SendDelta { .. } | task::Action::ApplyDelta { .. })
    });
    if let Some(error) = deltas.find_map(failure) {
        message += &format!("; copied whole files instead of changed blocks ({error})");
    }
    let pods: Vec<_> = seen.bound_pods().map(refs::name).collect();
    if seen.spec().dry_run && !pods.is_empty() {
        message += &format!("; pods to delete: {}", pods.join(", "));
    }
    if seen.spec().type_ != OperationType::Backup && is_cordoned(seen, &status.node) {
        message += &format!("; uncordon node {} to restart the pods", status.node);
    }
    for name in &status.left_behind {
        message +=
            &format!(". Volume {name} has no backup, so the pods cannot start until its claim is replaced");
    }
    message
}

fn outcome(seen: &Observed, status: &OperationStatus, member: &VolumeProgress) -> String {
    let (is_dry, to) = (seen.spec().dry_run, &status.node);
    let minutes = seen.now.abs_diff(member.backup_time).div_ceil(60);
    match &member.source {
        None if is_dry => format!("Would create a backup on node {to}"),
        None => match status.frozen_milliseconds {
            0 => format!("Created backup {:.8}", member.snapshot),
            frozen => {
                format!("Created backup {:.8}; pods were frozen for {frozen} ms", member.snapshot)
            }
        },
        Some(CopySource::Node { node, .. }) if status.moves(member) => {
            format!("{} from node {node} to node {to}", if is_dry { "Would move" } else { "Moved" })
        }
        Some(CopySource::Node { epoch, .. }) => {
            let verb = if is_dry { "Would restore" } else { "Restored" };
            let loss =
                if *epoch == member.epoch { "" } else { ", without any writes made since it was replaced" };
            format!("{verb} the copy that node {to} had kept{loss}")
        }
        Some(CopySource::Backup { snapshot, .. }) if is_dry => {
            format!("Would restore backup {snapshot:.8} on node {to}, losing up to {minutes} min of writes")
        }
        Some(CopySource::Backup { snapshot, .. }) if seen.spec().trigger == Trigger::Source => {
            format!("Restored backup {snapshot:.8} on node {to}")
        }
        Some(CopySource::Backup { snapshot, .. }) => {
            format!("Restored backup {snapshot:.8} on node {to}; up to {minutes} min of writes were lost")
        }
    }
}
