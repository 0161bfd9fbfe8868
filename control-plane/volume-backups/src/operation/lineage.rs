//! Orders the copies of a volume by descent, without clocks.
//!
//! A later epoch is newer than an earlier one. Within an epoch, the backups are in catalog order, and the
//! node's own copy is newer than all of them, except that it equals the final backup of a move.

use crate::{
    catalog::{Backup, Catalog, FormerCopy},
    resources::{CopySource, VolumeProgress},
};

/// The number of former copies that a catalog remembers. A restore inspects the node of each.
const COPIES_MAX: usize = 8;

/// A complete copy of a volume's data.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub(super) source: CopySource,
    /// The disk space that the target needs.
    pub(super) bytes: u64,
    /// The time of a backup, which is only reported.
    pub(super) time: i64,
}

impl Candidate {
    pub(super) fn backup(repository: &str, backup: &Backup) -> Self {
        let source =
            CopySource::Backup { repository: repository.to_owned(), snapshot: backup.snapshot.clone() };
        Self { source, bytes: backup.allocated.unwrap_or(backup.bytes).min(backup.bytes), time: backup.time }
    }

    pub(super) fn node(node: &str, epoch: u64, bytes: u64) -> Self {
        Self { source: CopySource::Node { node: node.to_owned(), epoch }, bytes, time: 0 }
    }
}

/// Returns the newest complete copies, which have the same data. A backup is first, because a kept copy
/// has no checksums. Also returns the newest backup that would be better if it were not damaged.
pub(super) fn newest<'a>(
    volume: &str,
    backups: &'a [Backup],
    on_nodes: &[FormerCopy],
) -> (Vec<Candidate>, Option<&'a Backup>) {
    let copies = on_nodes.iter().map(|copy| {
        let equal = backups.iter().position(|backup| backup.snapshot == copy.snapshot);
        ((copy.epoch, equal.unwrap_or(usize::MAX)), Candidate::node(&copy.node, copy.epoch, 0))
    });
    let ranked = backups.iter().enumerate().map(|(index, backup)| ((backup.epoch, index), backup));
    let (damaged, intact): (Vec<_>, Vec<_>) =
        ranked.filter(|(_, backup)| !backup.rejected).partition(|(_, backup)| backup.damaged);
    let intact = intact.into_iter().map(|(rank, backup)| (rank, Candidate::backup(volume, backup)));
    let all: Vec<_> = intact.chain(copies).collect();
    let best = all.iter().map(|(rank, _)| *rank).max();
    let skipped = damaged.into_iter().rfind(|(rank, _)| Some(*rank) > best).map(|(_, backup)| backup);
    (all.into_iter().filter(|(rank, _)| Some(*rank) == best).map(|(_, copy)| copy).collect(), skipped)
}

/// A volume's change to another copy.
pub(super) struct Switch {
    pub(super) from: VolumeProgress,
    pub(super) epoch: u64,
    pub(super) node: String,
    pub(super) path: String,
}

/// Records a switch, unless the catalog already knows.
pub(super) fn record_switch(catalog: &mut Catalog, switch: &Switch) {
    let member = &switch.from;
    if catalog.epoch >= switch.epoch {
        return;
    }
    (catalog.epoch, catalog.node, catalog.path) = (switch.epoch, switch.node.clone(), switch.path.clone());
    let (node, snapshot) = (member.node.clone(), member.snapshot.clone());
    catalog.copies.push(FormerCopy { node, epoch: member.epoch, snapshot });
    catalog.copies.drain(..catalog.copies.len().saturating_sub(COPIES_MAX));
    if member.rollback
        && let Some(CopySource::Backup { snapshot, .. }) = &member.source
    {
        let mut later = catalog.backups.iter_mut().skip_while(|backup| backup.snapshot != *snapshot);
        let Some(chosen) = later.next() else { return };
        chosen.rejected = false;
        catalog.copies.retain(|copy| copy.epoch < chosen.epoch || copy.snapshot == *snapshot);
        later.for_each(|backup| backup.rejected = true);
    }
}
