//! Writes volume data through the mounts of running pods and checks that the data remains on the node disks.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use api::meta;
use kontiki::simulation::engine::{Fault, FaultTarget, Tree};
use node_agent::volume::local::{Directory, Entry, State};
use node_agent::volume::persistent::PLUGIN;

use super::Recovery;
use super::limits::{NODES, QUIET_MS, TRASH_S};
use super::objects::{CLAIMS, VOLUMES, collection};
use crate::scenarios::expect;

/// The file in each volume. It holds the volume's name.
const FILE: &str = "rows";

/// A volume that a pod has written to.
#[derive(Debug, Default)]
pub struct Volume {
    node: usize,
    /// Whether the data was erased as requested, or lost with a disk.
    is_gone: bool,
    /// When the user requested the volume's deletion. Cleared if the volume is put back into use.
    deleted_ms: Option<u64>,
    /// The UID of the volume's claim, set while the claim is expected to exist.
    pub claim_uid: Option<String>,
    /// The PersistentVolume's UID at the last check.
    uid: Option<String>,
}

/// The root directory of a node's agent.
pub fn root(directory: &Path, node: usize) -> PathBuf {
    directory.join(format!("node-{node}"))
}

fn has_data(path: &Path, name: &str) -> bool {
    fs::read_to_string(path.join(FILE)).is_ok_and(|content| content == name)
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
        let disks = (0..NODES).map(|node| self.entries(node)).collect::<Result<Vec<_>>>()?;
        let (claims, now_ms) = (self.objects.live(CLAIMS), self.cluster.now_ms());
        for (name, volume) in self.volumes.iter_mut().filter(|(_, volume)| !volume.is_gone) {
            let has_claim = volume
                .claim_uid
                .as_deref()
                .is_none_or(|uid| claims.iter().any(|claim| meta::uid(claim) == uid));
            expect(has_claim, "claims", || format!("the claim of {name} was deleted without a request"))?;
            let uid = self.objects.find(VOLUMES, name).map(|object| meta::uid(object).to_owned());
            if !disks[volume.node].iter().any(|entry| has_data(&entry.path, name)) {
                let is_due =
                    volume.deleted_ms.is_some_and(|deleted_ms| deleted_ms + TRASH_S * 1000 <= now_ms);
                expect(is_due, "data", || {
                    format!("{name} was erased early or without a request: {volume:?}")
                })?;
                expect(uid.is_none() || uid != volume.uid, "data", || {
                    format!("{name} was erased while its PersistentVolume existed")
                })?;
                volume.is_gone = true;
                self.cluster.coverage.hit("volumes erased on request");
            }
            volume.uid = uid;
        }
        Ok(())
    }

    /// Simulates the running databases. Each writes data to a new volume, or checks that a previously used
    /// volume still holds its data.
    pub(super) fn use_volumes(&mut self) -> Result<()> {
        for node in 0..NODES {
            let (host, machine) = (self.cluster.nodes[node].host, self.cluster.nodes[node].machine.clone());
            for pod in self.cluster.world.enter(host, || machine.running()) {
                let mount = root(&self.directory, node)
                    .join(format!("pods/{}/volumes/kubernetes.io~{PLUGIN}/data", pod.uid));
                let target =
                    fs::read_link(&mount).with_context(|| format!("{} runs without its volume", pod.name))?;
                let name = target.file_name().unwrap_or_default().to_string_lossy().into_owned();
                expect(!self.volumes.contains_key(&name) || has_data(&mount, &name), "empty-volume", || {
                    format!("{} runs on {name} without its data", pod.name)
                })?;
                let claim =
                    self.objects.live(CLAIMS).into_iter().find(|claim| claim["spec"]["volumeName"] == name);
                let is_wanted =
                    |uid: &&str| self.objects.has_namespace() && !self.deleted_claims.contains(*uid);
                let Some(claim_uid) = claim.map(meta::uid).filter(is_wanted) else { continue };
                fs::write(mount.join(FILE), &name)?;
                let volume = self.volumes.entry(name).or_insert_with(|| Volume { node, ..Volume::default() });
                volume.claim_uid = Some(claim_uid.to_owned());
                if volume.deleted_ms.take().is_some() {
                    self.cluster.coverage.hit("deleted volumes back in use");
                }
            }
        }
        Ok(())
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
        let object = Directory::new(&root(&self.directory, volume.node)).recover(name)?;
        volume.deleted_ms = None;
        self.cluster.coverage.hit("volumes recovered");
        self.apply(&collection(VOLUMES), &serde_json::to_value(object)?)
    }

    pub(super) fn clone_node_disk(&mut self, node: usize) -> Result<()> {
        let copy = Tree::read(&root(&self.directory, (node + 1) % NODES))?;
        self.replace_node_disk(node, &copy)
    }

    /// Reboots a node with another disk. Only the data on that disk can be expected to survive.
    pub(super) fn replace_node_disk(&mut self, node: usize, disk: &Tree) -> Result<()> {
        self.cluster.inject_fault(Fault::PowerOff(FaultTarget::Node(node)), QUIET_MS);
        disk.write(&root(&self.directory, node))?;
        let entries = self.entries(node)?;
        self.volumes.retain(|name, volume| {
            if volume.node != node {
                return true;
            }
            let entry = entries.iter().find(|entry| entry.name == *name);
            volume.is_gone = entry.is_none();
            if entry.is_some_and(|entry| entry.state != State::Live) {
                volume.deleted_ms = Some(0);
            }
            // The disk may come from a snapshot that was taken before the first write to the volume.
            entry.is_none_or(|entry| has_data(&entry.path, name))
        });
        Ok(self.cluster.pass(2 * QUIET_MS)?)
    }

    fn entries(&self, node: usize) -> Result<Vec<Entry>> {
        Ok(Directory::new(&root(&self.directory, node)).list()?)
    }
}
