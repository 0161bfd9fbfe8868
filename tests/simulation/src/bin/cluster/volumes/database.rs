//! Writes through the mount of each running pod, and checks the data that it finds there.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use kontiki::simulation::engine::{Coverage, Failure, Observer};
use node_agent::volume::persistent::PLUGIN;
use node_sim::PodRef;
use parking_lot::Mutex;
use serde_json::Value;

use super::location::{Location, Origin};
use crate::scenarios::expect;

/// Each write stores its unique number in both files.
pub const FILES: [&str; 2] = ["log", "table"];

/// The numbers in [`FILES`], or 0 for a missing file.
pub type Content = [u64; 2];

/// The simulated database. Clones share state.
#[derive(Clone)]
pub struct Database {
    pub directory: PathBuf,
    pub location: Arc<Location>,
    pub history: Arc<Mutex<History>>,
}

#[derive(Default)]
pub struct History {
    /// The highest epoch that a pod has used. An epoch identifies one copy of the volume.
    pub epoch: u64,
    /// Whether the operator has accepted the loss of the writes since the last backup.
    pub may_restore: bool,
    /// The nodes that have had a fault, and so may have missed the deletion of a pod.
    pub disturbed: BTreeSet<String>,
    /// The running pods of each node.
    pub running: BTreeMap<String, Vec<PodRef>>,
    pub coverage: Coverage,
    writes: u64,
    /// The node and the last write of each copy of the volume, keyed by the epoch that identifies the copy.
    copies: BTreeMap<u64, (String, u64)>,
    failure: Option<Failure>,
}

pub fn read(copy: &Path) -> Content {
    FILES.map(|file| fs::read_to_string(copy.join(file)).ok().and_then(|text| text.parse().ok()).unwrap_or(0))
}

/// Returns the epoch (the number that identifies a copy of the volume) that the agent has recorded for a live
/// copy.
pub fn epoch_of(copy: &Path) -> io::Result<u64> {
    let record = fs::read(copy.with_file_name(".records").join(copy.file_name().unwrap_or_default()))?;
    Ok(serde_json::from_slice::<Value>(&record)?["epoch"].as_u64().unwrap_or(0))
}

impl Observer for Database {
    fn disturbed(&self, _: bool) {}

    fn running(&self, node: &str, pods: Vec<PodRef>) {
        let mut history = self.history.lock();
        if history.failure.is_none() {
            history.failure = pods.iter().try_for_each(|pod| self.write(&mut history, node, pod)).err();
        }
        history.running.insert(node.to_owned(), pods);
    }

    fn failure(&self) -> Option<Failure> {
        if !self.location.0.lock().is_intact() {
            return Some(Failure::new("catalog", "a backup is missing or inconsistent"));
        }
        self.history.lock().failure.clone()
    }
}

impl Database {
    fn write(&self, history: &mut History, node: &str, pod: &PodRef) -> Result<(), Failure> {
        let lost = |error: io::Error| {
            Failure::new("partial-data", format!("a pod on {node} has no volume: {error}"))
        };
        let mount =
            self.directory.join(format!("{node}/pods/{}/volumes/kubernetes.io~{PLUGIN}/data", pod.uid));
        let copy = fs::read_link(mount).map_err(lost)?;
        let (epoch, found) = (epoch_of(&copy).map_err(lost)?, read(&copy));
        let repository = self.location.0.lock();
        let (origins, newest) = (&repository.origins, history.epoch);
        let expected = history.expected(origins, epoch);
        let detail = || {
            format!(
                "{node} uses epoch {epoch} with {found:?} for {expected:?}; the newest is {newest}; {origins:?}"
            )
        };
        expect(found[0] == found[1], "partial-data", detail)?;
        expect(found == expected, "lost-write", detail)?;
        expect(history.copies.get(&epoch).is_none_or(|(holder, _)| holder == node), "one-copy", detail)?;
        if epoch < newest {
            // A restore cannot stop a pod on an unreachable node. The operator has accepted the loss of that
            // pod's writes.
            let was_running =
                history.running.get(node).is_some_and(|pods| pods.iter().any(|one| one.uid == pod.uid));
            let is_given_up = moves(origins, newest).all(|source| source > epoch);
            expect(was_running && is_given_up && history.disturbed.contains(node), "one-copy", detail)?;
            history.coverage.hit("writes of unreachable pods after a restore");
        } else if epoch > newest {
            let is_moved = moves(origins, epoch).any(|source| source == newest);
            let is_restored = history.may_restore && moves(origins, epoch).all(|source| source > newest);
            expect(is_moved || is_restored, "lost-write", detail)?;
            history.coverage.hit(if is_moved { "moved copies in use" } else { "restored copies in use" });
            history.epoch = epoch;
        }
        history.writes += 1;
        history.copies.insert(epoch, (node.to_owned(), history.writes));
        FILES.iter().try_for_each(|file| fs::write(copy.join(file), history.writes.to_string())).map_err(lost)
    }
}

impl History {
    fn expected(&self, origins: &BTreeMap<u64, Origin>, epoch: u64) -> Content {
        match (self.copies.get(&epoch), origins.get(&epoch)) {
            (Some((_, write)), _) => [*write; 2],
            (None, Some(Origin::Move(source))) => self.expected(origins, *source),
            (None, Some(Origin::Restore(content))) => *content,
            (None, None) => [0; 2],
        }
    }
}

/// Returns the epochs of a volume copy and of the copies that it was moved from, back to the last restore.
fn moves(origins: &BTreeMap<u64, Origin>, epoch: u64) -> impl Iterator<Item = u64> {
    std::iter::successors(Some(epoch), move |epoch| match origins.get(epoch)? {
        Origin::Move(source) => Some(*source),
        Origin::Restore(_) => None,
    })
}
