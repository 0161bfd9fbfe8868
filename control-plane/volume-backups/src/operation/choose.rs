//! Chooses the copies that a move or restore starts from (invariant D6), and its target (invariant D7).

use client::{
    local_volumes, refs,
    volume_tasks::{self as task, VolumeTask},
    volumes,
};

use super::{
    lineage::{self, Candidate},
    observed::{ATTEMPTS_MAX, Action, Observed, Step, failure},
    volume,
};
use crate::{
    Catalog, Error,
    catalog::FormerCopy,
    objects,
    resources::{CopySource, OperationStatus, OperationType, Phase, Trigger, VolumeProgress},
};

/// The equivalent copies from which one volume can be taken.
#[derive(Default)]
struct Sources {
    copies: Vec<Candidate>,
    /// Whether the only copy is the one in use, which can be moved to any node.
    is_live: bool,
    is_rollback: bool,
    skipped: String,
}

/// Returns the status with the target and the sources filled in.
pub(super) fn choose(seen: &Observed) -> Step<Box<OperationStatus>> {
    let catalogs = seen.catalogs.as_ref().map_err(|error| seen.fail(error))?;
    let mut members = Vec::new();
    for member in &seen.status().volumes {
        let catalog = &catalogs[&member.name];
        if catalog.epoch > member.epoch {
            return Err(seen.fail(&Error::Superseded(catalog.node.clone())));
        }
        let sources = match &seen.data_source {
            Some((repository, snapshot)) => {
                let copy = backup_by_prefix(seen, repository, &catalogs[repository], snapshot)?;
                let capacity = volumes::capacity(&seen.volumes[&member.name]).units();
                if copy.bytes > u64::try_from(capacity).unwrap_or(0) {
                    return Err(seen.fail(&Error::ClaimTooSmall(copy.bytes)));
                }
                Sources { copies: vec![copy], ..Sources::default() }
            }
            None => sources(seen, member, catalog)?,
        };
        members.push((member, sources));
    }
    let targets = targets(seen, &members)?;
    let mut plans: Vec<_> = targets.iter().map(|node| assign(seen, &members, node)).collect();
    // A node that already has the data needs no transfer.
    plans.sort_by_key(|plan| plan.as_ref().map_or(u64::MAX, |status| required_bytes(status)));
    // If no node has room for a backup, an equal kept copy needs none.
    members.iter_mut().for_each(|(_, sources)| sources.copies.reverse());
    plans.extend(targets.iter().map(|node| assign(seen, &members, node)));
    let mut refusal = None;
    for plan in plans {
        let error = match plan {
            Ok(status) => match check_space(seen, &status)? {
                None => return Ok(status),
                Some(error) => error,
            },
            Err(error) => error,
        };
        refusal.get_or_insert(error);
    }
    Err(seen.fail(&refusal.unwrap_or_else(|| Error::NoTarget(String::new()))))
}

/// Verifies that a restore would still choose the same copy, and plans it again otherwise.
pub(super) fn recheck(seen: &Observed, member: &VolumeProgress) -> Step {
    let Some(mut catalog) = seen.catalogs.iter().find_map(|all| all.get(&member.name)).cloned() else {
        // The location is not needed for data that has been downloaded.
        let is_back = !member.rollback && live_bytes(seen, member)?.is_some();
        return if is_back { Err(seen.fail(&Error::HasNewerData(member.node.clone()))) } else { Ok(()) };
    };
    for backup in &mut catalog.backups {
        backup.damaged =
            backup.damaged && !seen.own_tasks().any(|task| has_downloaded(task, &backup.snapshot));
    }
    if sources(seen, member, &catalog)?.copies.iter().any(|copy| member.source.as_ref() == Some(&copy.source))
    {
        return Ok(());
    }
    Err(Action::Save(seen.retry_or_fail(Phase::Aborting, &Error::CopyOutdated(member.name.clone()))))
}

fn has_downloaded(task: &VolumeTask, id: &str) -> bool {
    task.status.phase == task::Phase::Succeeded
        && matches!(&task.spec.action, task::Action::Restore { snapshot, .. } if snapshot == id)
}

fn sources(seen: &Observed, member: &VolumeProgress, catalog: &Catalog) -> Step<Sources> {
    let spec = seen.spec();
    let is_replaced = spec.type_ == OperationType::Restore && member.name == spec.volume;
    let is_rollback = is_replaced && spec.overwrite && (member.rollback || seems_intact(seen, member));
    // A node creates the directory of a new volume for the upload. Only that node can tell that it has no data,
    // because a restored cluster may not know of the first mount.
    let is_empty = !is_replaced
        && catalog.backups.is_empty()
        && seems_intact(seen, member)
        && seen.volumes.get(&member.name).is_some_and(volume::is_new);
    if !is_rollback && let Some(bytes) = live_bytes(seen, member)?.or(is_empty.then_some(0)) {
        if is_replaced {
            return Err(seen.fail(&Error::HasNewerData(member.node.clone())));
        }
        let copies = vec![Candidate::node(&member.node, member.epoch, bytes)];
        return Ok(Sources { copies, is_live: true, ..Sources::default() });
    }
    if spec.type_ == OperationType::Move {
        seen.available(&member.node)?;
        return Err(seen.fail(&Error::NoData { volume: member.name.clone(), node: member.node.clone() }));
    }
    // A restored cluster may not know the epoch of the copy that is in use.
    if !spec.overwrite
        && seen.available(&member.node).is_ok()
        && seen.inspect(member, &member.node)?.status.copies.iter().any(|copy| copy.epoch > member.epoch)
    {
        return Err(seen.fail(&Error::HasNewerData(member.node.clone())));
    }
    if let Some(prefix) = spec.backup.as_ref().filter(|_| is_replaced) {
        let copies = vec![backup_by_prefix(seen, &member.name, catalog, prefix)?];
        return Ok(Sources { copies, is_rollback: true, ..Sources::default() });
    }
    let (mut on_nodes, mut doubts) = (Vec::new(), Vec::new());
    let current = FormerCopy { node: member.node.clone(), epoch: member.epoch, ..FormerCopy::default() };
    let known = catalog.copies.iter().chain([&current]).filter(|_| !is_rollback);
    for copy in known.filter(|copy| seen.available(&copy.node).is_ok()) {
        let report = seen.inspect(member, &copy.node)?;
        // The volume's own node has already reported the loss.
        let doubt = failure(report).filter(|_| copy.node != member.node);
        if doubt.is_some() || size(report, copy.epoch).is_some() {
            on_nodes.push(copy.clone());
        }
        doubts.extend(doubt.map(|error| (Candidate::node(&copy.node, copy.epoch, 0).source, error)));
    }
    let (mut copies, skipped) = lineage::newest(&member.name, &catalog.backups, &on_nodes);
    // A node that cannot be inspected may have the newest copy, so only an equal one can replace it.
    for (source, error) in doubts {
        copies.retain(|copy| copy.source != source);
        if copies.is_empty() {
            return Err(seen.fail(&error));
        }
    }
    // A backup that repeatedly fails to download gives way to an equal kept copy, while an attempt is left.
    let is_kept = |copy: &Candidate| matches!(copy.source, CopySource::Node { .. });
    if seen.status().attempts >= ATTEMPTS_MAX - 1 && copies.iter().any(is_kept) {
        copies.retain(is_kept);
    }
    // A volume without backups must not keep an administrator from restoring the pod's other volumes.
    if copies.is_empty() && (is_replaced || spec.trigger != Trigger::Request) {
        return Err(seen.fail(&Error::NoCopy(member.name.clone())));
    }
    let skipped = skipped.map(|backup| backup.snapshot.clone()).unwrap_or_default();
    Ok(Sources { copies, is_live: false, is_rollback, skipped })
}

fn seems_intact(seen: &Observed, member: &VolumeProgress) -> bool {
    seen.node(&member.node)
        .is_some_and(|node| client::nodes::is_ready(node) && !objects::is_missing(node, &member.name))
}

/// Returns the size of the volume's current copy, unless it is lost. A ready node that cannot tell may
/// still have it.
fn live_bytes(seen: &Observed, member: &VolumeProgress) -> Step<Option<u64>> {
    if !seems_intact(seen, member) {
        return Ok(None);
    }
    let report = seen.inspect(member, &member.node)?;
    failure(report).map_or(Ok(size(report, member.epoch)), |error| Err(seen.fail(&error)))
}

fn size(report: &VolumeTask, epoch: u64) -> Option<u64> {
    report.status.copies.iter().find(|copy| copy.epoch == epoch).map(|copy| copy.bytes)
}

fn backup_by_prefix(seen: &Observed, repository: &str, catalog: &Catalog, prefix: &str) -> Step<Candidate> {
    let found: Vec<_> = catalog.backups.iter().filter(|backup| backup.snapshot.starts_with(prefix)).collect();
    match found[..] {
        [backup] if backup.damaged => Err(seen.fail(&Error::DamagedBackup(backup.snapshot.clone()))),
        [backup] => Ok(Candidate::backup(repository, backup)),
        _ => Err(seen.fail(&Error::NoBackup)),
    }
}

/// The nodes to consider. A restore stays on the volume's node if it can.
fn targets(seen: &Observed, members: &[(&VolumeProgress, Sources)]) -> Step<Vec<String>> {
    let spec = seen.spec();
    let main = seen.volumes.get(&spec.volume).and_then(objects::affinity).unwrap_or_default();
    let can_stay = seen.available(main).is_ok() && assign(seen, members, main).is_ok();
    let stays = spec.node.as_ref().map_or(can_stay || seen.data_source.is_some(), |node| node == main);
    if spec.type_ == OperationType::Restore && stays {
        return Ok(vec![main.to_owned()]);
    }
    seen.fitting.as_ref().cloned().map_err(|error| seen.fail(error))
}

/// Plans the operation for one target. Volumes that are intact on that node need nothing, and are left out.
fn assign(
    seen: &Observed,
    members: &[(&VolumeProgress, Sources)],
    target: &str,
) -> Result<Box<OperationStatus>, Error> {
    let mut status = seen.status_in(Phase::Copying);
    let directory = seen.node(target).and_then(local_volumes::directory).unwrap_or_default();
    (status.node, status.directory, status.volumes) = (target.to_owned(), directory.to_owned(), Vec::new());
    for (member, sources) in
        members.iter().filter(|(member, sources)| !sources.is_live || member.node != target)
    {
        if sources.copies.is_empty() {
            status.left_behind.insert(member.name.clone());
            continue;
        }
        let elsewhere = |copy: &Candidate| match &copy.source {
            CopySource::Node { node, .. } if !sources.is_live && node != target => Some(node.clone()),
            CopySource::Node { .. } | CopySource::Backup { .. } => None,
        };
        let Some(copy) = sources.copies.iter().find(|copy| elsewhere(copy).is_none()) else {
            let node = sources.copies.iter().find_map(elsewhere).unwrap_or_default();
            return Err(Error::CopyElsewhere { volume: member.name.clone(), node });
        };
        status.volumes.push(VolumeProgress {
            source: Some(copy.source.clone()),
            bytes_total: copy.bytes,
            backup_time: copy.time,
            rollback: sources.is_rollback,
            skipped: sources.skipped.clone(),
            ..(*member).clone()
        });
    }
    if status.volumes.is_empty() { Err(Error::SameNode(target.to_owned())) } else { Ok(status) }
}

fn check_space(seen: &Observed, status: &OperationStatus) -> Step<Option<Error>> {
    let report = seen.inspect(&status.volumes[0], &status.node)?;
    // The report may not include the data of an operation that finished after it.
    let arriving = seen.others.iter().filter(|other| {
        other.status.node == status.node
            && other.metadata.uid != seen.operation.metadata.uid
            && other.spec.type_ != OperationType::Backup
            && !other.spec.dry_run
            && other.status.failure.is_none()
            && (!other.is_finished() || refs::revision(&other.metadata) > refs::revision(&report.metadata))
    });
    let free = arriving
        .map(|other| required_bytes(&other.status))
        .fold(report.status.bytes_available, u64::saturating_sub);
    Ok(failure(report).or_else(|| (required_bytes(status) > free).then(|| node_full(status, free))))
}

pub(super) fn node_full(status: &OperationStatus, free: u64) -> Error {
    Error::NodeFull {
        node: status.node.clone(),
        needed_mib: required_bytes(status).div_ceil(1 << 20),
        free_mib: free >> 20,
    }
}

fn required_bytes(status: &OperationStatus) -> u64 {
    status.volumes.iter().map(|member| member.bytes_total).fold(0, u64::saturating_add)
}
