//! The acknowledged writes to one volume. They form a tree, because a restore continues from an earlier write.

use std::collections::{BTreeMap, BTreeSet};

use node_sim::PodRef;

/// The number of a write, which also identifies the data after it. An empty volume has 0.
pub type Write = u64;

#[derive(Default)]
pub struct History {
    /// The last write.
    pub head: Write,
    pub written_ms: u64,
    /// The node and the pod of the last write.
    pub writer: Option<(usize, PodRef)>,
    /// The data that must be on a disk: the last write, or what a disk fault has left.
    pub on_disk: Option<Write>,
    /// Whether a disk was lost, or the operator has allowed a recovery.
    pub may_recover: bool,
    /// The requested rollbacks, by the name of their operation.
    pub rollbacks: BTreeMap<String, Rollback>,
    /// Old data on reverted or cloned disks, which a cluster cannot tell from current data.
    pub planted: BTreeSet<Write>,
    /// The data that nodes have downloaded, each with a better copy that existed at the time.
    pub downloads: BTreeMap<Write, Option<String>>,
    parents: BTreeMap<Write, Write>,
    rejected: BTreeSet<Write>,
}

pub struct Rollback {
    pub to: Write,
    is_applied: bool,
    /// Whether the rollback has failed, or a pod has seen its result.
    pub is_over: bool,
}

impl History {
    pub fn new(head: Write) -> Self {
        Self { head, ..Self::default() }
    }

    pub fn append(&mut self, parent: Write, write: Write, writer: (usize, PodRef)) {
        if parent != self.head {
            self.rollbacks.values_mut().for_each(|rollback| rollback.is_applied = true);
        }
        self.parents.insert(write, parent);
        (self.head, self.on_disk) = (write, Some(write));
        (self.writer, self.written_ms) = (Some(writer), super::now_ms());
    }

    /// Returns the newest write that both `write` and the current data contain.
    pub fn shared(&self, mut write: Write) -> Write {
        let mut current = self.head;
        while write != current {
            let newer = if write > current { &mut write } else { &mut current };
            *newer = self.parents.get(newer).copied().unwrap_or(0);
        }
        write
    }

    pub fn is_rejected(&self, write: Write) -> bool {
        self.rejected.contains(&write)
    }

    pub fn request_rollback(&mut self, operation: String, to: Write) {
        self.rollbacks.insert(operation, Rollback { to, is_applied: false, is_over: false });
    }

    /// Applies a rollback that is reported as complete, even if no pod has seen its result.
    pub fn complete_rollback(&mut self, operation: &str) {
        if let Some(rollback) = self.rollbacks.get(operation).filter(|rollback| !rollback.is_applied) {
            self.reject_after(rollback.to);
        }
    }

    /// Applies a rollback whose data a pod has found. A later recovery from the same backup rejects nothing.
    pub fn observe_rollback(&mut self, to: Write) {
        if let Some(rollback) = self.rollbacks.values_mut().find(|one| one.to == to && !one.is_over) {
            rollback.is_over = true;
            self.reject_after(to);
        }
    }

    fn reject_after(&mut self, write: Write) {
        self.rollbacks.values_mut().for_each(|rollback| rollback.is_applied |= rollback.to == write);
        self.rejected.extend(self.parents.keys().filter(|later| **later > write));
        self.rejected.remove(&write);
    }

    /// Ends the permissions to lose data, once the restores that they were meant for are over.
    pub fn end_restores(&mut self) {
        self.may_recover = false;
        self.rollbacks.clear();
        self.downloads.clear();
    }
}
