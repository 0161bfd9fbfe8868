//! Tracks which volumes the user still wants, and checks that their data remains on the node disks.

use std::path::{Path, PathBuf};

use anyhow::Result;
use api::meta;
use kontiki::simulation::engine::{Fault, FaultTarget, Tree};
use node_agent::volume::local::{Directory, State};

use super::Recovery;
use super::limits::{QUIET_MS, TRASH_S};
use super::objects::{CLAIMS, VOLUMES, collection};
use crate::scenarios::expect;

/// A volume that a pod has written to.
#[derive(Debug, Default)]
pub struct Volume {
    /// Whether the data was erased as requested.
    is_gone: bool,
    /// When the user requested the volume's deletion. Cleared if the volume is put back into use.
    deleted_ms: Option<u64>,
    /// The UID of the volume's claim, set while the claim is expected to exist.
    pub claim_uid: Option<String>,
    /// Whether the volume had no pod, so that a move could not know which volumes belong with it.
    pub was_unused: bool,
    /// The PersistentVolume's UID at the last check.
    uid: Option<String>,
}

/// The root directory of a node's agent.
pub fn root(directory: &Path, node: usize) -> PathBuf {
    directory.join(format!("node-{node}"))
}

impl Recovery {
    pub(super) fn give_up_volume(&mut self, name: &str) {
        if let Some(volume) = self.volumes.get_mut(name) {
            volume.deleted_ms.get_or_insert(self.cluster.now_ms());
            volume.claim_uid = None;
        }
    }

    /// Checks that data is erased only on request, after the trash retention period, and never while its
    /// PersistentVolume exists.
    pub(super) fn check_volumes(&mut self) -> Result<()> {
        let mut model = self.model.lock();
        let (claims, now_ms) = (self.objects.live(CLAIMS), self.cluster.now_ms());
        for (name, volume) in self.volumes.iter_mut().filter(|(_, volume)| !volume.is_gone) {
            let has_claim = volume
                .claim_uid
                .as_deref()
                .is_none_or(|uid| claims.iter().any(|claim| meta::uid(claim) == uid));
            expect(has_claim, "claims", || format!("the claim of {name} was deleted without a request"))?;
            let uid = self.objects.find(VOLUMES, name).map(|object| meta::uid(object).to_owned());
            let (copies, history) = (model.copies(name), model.volumes.entry(name.clone()).or_default());
            if history.on_disk.is_some_and(|write| copies.iter().all(|copy| copy.write != write)) {
                let is_due =
                    volume.deleted_ms.is_some_and(|deleted_ms| deleted_ms + TRASH_S * 1000 <= now_ms);
                expect(is_due, "data", || {
                    format!("{name} was erased early or without a request: {volume:?}")
                })?;
                expect(uid.is_none() || uid != volume.uid, "data", || {
                    format!("{name} was erased while its PersistentVolume existed")
                })?;
                volume.is_gone = true;
                (history.on_disk, history.may_recover) = (None, true);
                self.cluster.coverage.hit("volumes erased on request");
            }
            volume.uid = uid;
            volume.was_unused |= !self.objects.has_pod(name);
        }
        Ok(())
    }

    /// Records that the user wants the volumes on which pods run.
    pub(super) fn note_used_volumes(&mut self) {
        let (is_settled, mut model) = (self.is_calm() && self.unfinished.is_empty(), self.model.lock());
        for claim in self.objects.live(CLAIMS) {
            let (name, uid) = (claim["spec"]["volumeName"].as_str().unwrap_or_default(), meta::uid(claim));
            if model.writer(name).is_none()
                || !self.objects.has_namespace()
                || self.deleted_claims.contains(uid)
            {
                continue;
            }
            let volume = self.volumes.entry(name.to_owned()).or_default();
            (volume.claim_uid, volume.is_gone) = (Some(uid.to_owned()), false);
            if volume.deleted_ms.take().is_some() {
                self.cluster.coverage.hit("deleted volumes back in use");
            }
            if is_settled {
                volume.was_unused = false;
                model.volumes.entry(name.to_owned()).or_default().end_restores();
            }
        }
    }

    /// The volumes without a PersistentVolume.
    pub(super) fn unlisted_volumes(&self) -> Vec<String> {
        self.volumes.keys().filter(|name| self.objects.find(VOLUMES, name).is_none()).cloned().collect()
    }

    /// The volumes that have data but no PersistentVolume.
    pub(super) fn orphaned_volumes(&self) -> Vec<String> {
        self.unlisted_volumes().into_iter().filter(|name| !self.volumes[name].is_gone).collect()
    }

    /// Performs the equivalent of `kontiki volume recover`.
    pub(super) fn recover_volume(&mut self, name: &str) -> Result<()> {
        self.check_volumes()?;
        let Some(volume) = self.volumes.get_mut(name).filter(|volume| !volume.is_gone) else { return Ok(()) };
        let copies = self.model.lock().copies(name).into_iter().filter(|copy| copy.entry.name == name);
        let Some(newest) = copies.max_by_key(|copy| copy.write) else { return Ok(()) };
        let object = Directory::new(&root(&self.directory, newest.node)).recover(name)?;
        volume.deleted_ms = None;
        self.cluster.coverage.hit("volumes recovered");
        self.apply(&collection(VOLUMES), &serde_json::to_value(object)?)
    }

    pub(super) fn clone_node_disk(&mut self, node: usize) -> Result<()> {
        let copy = Tree::read(&root(&self.directory, (node + 1) % self.nodes))?;
        self.replace_node_disk(node, &copy)
    }

    /// Reboots a node with another disk.
    pub(super) fn replace_node_disk(&mut self, node: usize, disk: &Tree) -> Result<()> {
        self.strike_node(node, Fault::PowerOff(FaultTarget::Node(node)), QUIET_MS);
        self.write_node_disk(node, disk)?;
        Ok(self.cluster.pass(2 * QUIET_MS)?)
    }

    /// Replaces the disk of a node that is off. Only the data on the new disk can be expected to survive.
    pub(super) fn write_node_disk(&mut self, node: usize, disk: &Tree) -> Result<()> {
        self.cluster.note(format_args!("node-{node} gets another disk"));
        let mut model = self.model.lock();
        let before: Vec<_> = model.volumes.keys().map(|name| (name.clone(), model.copies(name))).collect();
        disk.write(&root(&self.directory, node))?;
        for (name, old) in before {
            let new: Vec<_> = model.copies(&name).into_iter().filter(|copy| copy.node == node).collect();
            let history = model.volumes.entry(name.clone()).or_default();
            history.planted.extend(new.iter().map(|copy| copy.write));
            if old.iter().all(|copy| copy.node != node) {
                continue;
            }
            history.may_recover = true;
            if old.iter().any(|copy| copy.node == node && Some(copy.write) == history.on_disk) {
                let left = new.iter().find(|copy| copy.entry.state == State::Live);
                history.on_disk = left.map(|copy| copy.write);
            }
        }
        Ok(())
    }
}
