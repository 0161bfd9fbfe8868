//! Checks for local persistent volumes.

use client::local_volumes::CREATED_ON;
use node_agent::backup::Version;
use volume_backups::Summary;

use super::{Finding, Skip, Subject, Verdict};
use crate::{
    config::Role,
    volumes::{self, State},
};

/// Reports volumes whose data is missing. A server reports on all nodes, and a node only on itself.
pub(super) fn missing(subject: &Subject) -> Result<Verdict, Skip> {
    subject.api()?;
    let status = subject.status()?;
    let nodes = status.nodes.as_ref().ok_or_else(|| Skip::Status { errors: status.errors.clone() })?;
    let is_own = |name: &str| subject.node.as_ref().is_some_and(|own| own.name == name);
    let nodes = nodes.iter().filter(|node| subject.config.has(Role::Server) || is_own(&node.name));
    let findings = nodes.filter(|node| !node.missing_volumes.is_empty()).map(|node| {
        let (name, volumes) = (&node.name, node.missing_volumes.join(" "));
        let has_backup = |it: &Summary| it.unprotected.is_none() && node.missing_volumes.contains(&it.name);
        let caveat = if status.volumes.iter().any(has_backup) { "" } else { " if they have backups" };
        Finding::new(
            format!(
                "Pods cannot start because the data of local volumes is missing on the node {name}: {volumes}. Mount their disk, \
                 or restore them{caveat}"
            ),
            format!(
                "kontiki volume restore {volumes}   # on a server. Only if there is no backup: \
                 `kubectl annotate pv {volumes} {CREATED_ON}-` gives up the data, and starts with empty volumes"
            ),
        )
    });
    Ok(Verdict::new("no data is reported missing", findings))
}

/// Reports faults of the backup location. The overview names the volumes that need a backup.
pub(super) fn protection(subject: &Subject) -> Result<Verdict, Skip> {
    subject.has(Role::Server)?;
    subject.api()?;
    let status = subject.status()?;
    let protected = status.volumes.iter().filter(|volume| volume.unprotected.is_none()).count();
    let observed =
        format!("{protected} of {} volumes would survive the loss of their machine", status.volumes.len());
    let faults = status.backup_location_faults.iter();
    let mut verdict =
        Verdict::new(&observed, faults.map(|fault| Finding::new(fault, "kubectl describe backuplocation")));
    if protected < status.volumes.len() {
        verdict.warnings.push(format!("{observed}; see `kontiki volume list`"));
    }
    Ok(verdict)
}

pub(super) fn trash(subject: &Subject) -> Result<Verdict, Skip> {
    let dirs = match &subject.local {
        Some(local) => local.agent_dirs(),
        None => vec![subject.node()?.data_dir.clone()],
    };
    let mut entries = Vec::new();
    for dir in dirs {
        entries.extend(volumes::of_agent(&dir).list().map_err(Box::new)?);
    }
    entries.retain(|entry| entry.state != State::Live);
    let findings = entries.iter().filter(|entry| entry.state == State::Held).map(|entry| {
        let name = &entry.name;
        Finding::new(
            format!("The volume {name} is held in the trash: a backup replaced it, or its deletion does not match its last use"),
            format!("kontiki volume recover {name}   # or, to erase it permanently: kontiki volume purge {name}"),
        )
    });
    Ok(Verdict::new(
        format!("deleted volumes: {}; see `kontiki volume list --local`", entries.len()),
        findings,
    ))
}

/// Checks restic, which nodes need for volume backups and moves, and servers need for checking repositories.
pub(super) fn restic(subject: &Subject) -> Result<Verdict, Skip> {
    let has_volumes =
        |node: &node::Options| volumes::of_agent(&node.data_dir).list().is_ok_and(|all| !all.is_empty());
    let is_needed =
        subject.config.text("backup-location").is_some() || subject.node.as_ref().is_some_and(has_volumes);
    let version = Version::of("restic".as_ref());
    let summary = match version {
        Some(found) if found < Version::INCREMENTAL => {
            format!("version {}.{}; with 0.17 or later, moving a volume has less downtime", found.0, found.1)
        }
        Some(Version(major, minor)) => format!("version {major}.{minor}"),
        None => "not installed; only backups and moves of local volumes need it".to_owned(),
    };
    let finding = (is_needed && version.is_none()).then(|| {
        Finding::new(
            "Local volumes cannot be backed up, restored or moved without restic 0.14 or later",
            "apt-get install restic   # or: dnf install restic",
        )
    });
    Ok(Verdict::new(summary, finding))
}
