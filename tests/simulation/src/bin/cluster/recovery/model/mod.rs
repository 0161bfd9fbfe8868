//! The ground truth about volume data: what the databases wrote, and which copies exist.
//!
//! The checks here know nothing about epochs, tasks or phases. They compare the data that a pod finds with the
//! data on the disks and in the backup location.

mod engine;
mod history;
mod location;
mod repository;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kontiki::simulation::engine::{Coverage, Failure, Observer, ambient};
use node_agent::volume::local::{Directory, Entry};
use node_agent::volume::persistent::PLUGIN;
use node_sim::PodRef;
use parking_lot::{Mutex, MutexGuard};

use self::history::{History, Write};
pub use self::location::{Location, Outage};
use super::limits::{NODES, NOTICE_MS};
use super::objects::mounts;
use super::volumes::root;
use crate::scenarios::expect;

/// Each write stores its number in both files, so they differ in an inconsistent copy.
const FILES: [&str; 2] = ["log", "table"];

/// The model, which also acts as the databases, as restic and as the backup location.
#[derive(Clone)]
pub struct Handle(Arc<Mutex<Model>>);

#[derive(Default)]
pub struct Model {
    pub location: Location,
    /// The writes to each PersistentVolume.
    pub volumes: BTreeMap<String, History>,
    /// The volume of each VolumeSnapshot and its last earlier write, by the name of the pod that restores it.
    pub snapshots: BTreeMap<String, (String, Write)>,
    /// When the latest fault of each node ends.
    pub reachable_ms: [u64; NODES],
    pub running: [Vec<PodRef>; NODES],
    /// Replicas that nothing but volume operations can disrupt at present.
    pub replicas: Vec<String>,
    pub coverage: Coverage,
    directory: PathBuf,
    writes: Write,
    /// The volumes whose pods are frozen, with their nodes.
    frozen: BTreeSet<(usize, String)>,
    /// The UIDs of pods that kept running on a machine that the operator wrongly declared dead.
    abandoned: BTreeSet<String>,
    failure: Option<Failure>,
}

/// A complete copy of a volume on a node, in place or in the trash.
#[derive(Debug)]
pub struct DiskCopy {
    pub node: usize,
    pub entry: Entry,
    pub write: Write,
}

impl Handle {
    pub fn new(directory: &Path, location: Location) -> Self {
        Self(Arc::new(Mutex::new(Model { directory: directory.to_owned(), location, ..Model::default() })))
    }

    pub fn lock(&self) -> MutexGuard<'_, Model> {
        self.0.lock()
    }
}

impl Observer for Handle {
    fn disturbed(&self, _: bool) {}

    fn running(&self, node: &str, pods: Vec<PodRef>) {
        let (mut model, node) = (self.lock(), index(node).expect("the simulator names the nodes"));
        model.running[node].clone_from(&pods);
        if model.failure.is_none() {
            let outcome = pods.iter().try_for_each(|pod| model.run(node, pod));
            model.failure = outcome.and_then(|()| model.check_replicas()).err();
        }
    }

    fn failure(&self) -> Option<Failure> {
        let model = self.lock();
        model.failure.clone().or_else(|| model.check_replicas().err())
    }
}

impl Model {
    pub fn copies(&self, volume: &str) -> Vec<DiskCopy> {
        let mut copies = Vec::new();
        for node in 0..NODES {
            let entries = Directory::new(&root(&self.directory, node)).list().expect("the disk is readable");
            for entry in entries.into_iter().filter(|entry| entry.name.starts_with(volume)) {
                let [write, other] = read(&entry.path);
                copies.extend((write == other).then_some(DiskCopy { node, entry, write }));
            }
        }
        copies
    }

    /// Returns the running pod that last wrote to a volume, and its node.
    pub fn writer(&self, volume: &str) -> Option<&(usize, PodRef)> {
        let writer = self.volumes.get(volume)?.writer.as_ref();
        writer.filter(|(node, pod)| self.running[*node].iter().any(|one| one.uid == pod.uid))
    }

    /// Whether a backup could replace the volume's data.
    pub fn has_backup(&self, volume: &str) -> bool {
        self.location.intact_backups(volume).any(|write| !self.volumes[volume].is_rejected(write))
    }

    fn is_frozen(&self, pod: &PodRef) -> bool {
        let is_writer = |node, (at, writer): &(usize, PodRef)| *at == node && writer.uid == pod.uid;
        self.frozen.iter().any(|(node, volume)| self.writer(volume).is_some_and(|one| is_writer(*node, one)))
    }

    fn check_replicas(&self) -> Result<(), Failure> {
        let serves = |name| self.running.iter().flatten().any(|pod| pod.name == name && !self.is_frozen(pod));
        let down: Vec<_> = self.replicas.iter().filter(|name| !serves(name.as_str())).collect();
        expect(down.len() <= 1, "disruption", || format!("{down:?} are frozen or stopped at once"))
    }

    /// Lets a pod read each of its volumes and write to it.
    fn run(&mut self, node: usize, pod: &PodRef) -> Result<(), Failure> {
        if self.abandoned.contains(&pod.uid) || self.is_frozen(pod) {
            return Ok(());
        }
        let lost = |why| Failure::new("partial-data", format!("{} runs without a volume: {why}", pod.name));
        for mount in mounts(&pod.name) {
            let link = format!("pods/{}/volumes/kubernetes.io~{PLUGIN}/{mount}", pod.uid);
            let path = fs::read_link(root(&self.directory, node).join(link)).map_err(lost)?;
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let [found, other] = read(&path);
            expect(found == other, "partial-data", || format!("{name} mixes writes {found} and {other}"))?;
            if !self.volumes.contains_key(&name) {
                self.check_new_volume(pod, found)?;
                self.volumes.insert(name.clone(), History::new(found));
            }
            self.check_single_writer(&name, node)?;
            self.check_data(&name, pod, found)?;
            self.writes += 1;
            for file in FILES {
                fs::write(path.join(file), self.writes.to_string()).map_err(lost)?;
            }
            self.volumes.entry(name).or_default().append(found, self.writes, (node, pod.clone()));
        }
        Ok(())
    }

    fn check_new_volume(&mut self, pod: &PodRef, found: Write) -> Result<(), Failure> {
        let Some((source, before)) = self.snapshots.get(&pod.name) else {
            return expect(found == 0, "partial-data", || format!("a new volume has write {found}"));
        };
        self.coverage.hit("VolumeSnapshots restored");
        let history = &self.volumes[source];
        let is_current =
            found >= *before || found > 0 && (history.may_recover || history.shared(*before) < *before);
        expect(is_current, "lost-write", || format!("a snapshot of {source} has write {found}, not {before}"))
    }

    fn check_single_writer(&mut self, name: &str, node: usize) -> Result<(), Failure> {
        let Some((other, pod)) = self.writer(name).filter(|(other, _)| *other != node).cloned() else {
            return Ok(());
        };
        // Nothing can stop a pod on an unreachable node, which is why only the operator may give it up.
        let is_given_up = self.volumes[name].may_recover && self.reachable_ms[other] + NOTICE_MS > now_ms();
        self.coverage.hit("pods given up on unreachable nodes");
        self.abandoned.insert(pod.uid);
        expect(is_given_up, "one-writer", || format!("pods on node-{other} and node-{node} write to {name}"))
    }

    /// Checks that a pod finds the last write, or else the best data that was left.
    fn check_data(&mut self, name: &str, pod: &PodRef, found: Write) -> Result<(), Failure> {
        let history = &self.volumes[name];
        let is_new = history.writer.as_ref().is_none_or(|(_, writer)| writer.uid != pod.uid);
        if !is_new && found == history.head || history.planted.contains(&found) {
            return Ok(());
        }
        if history.rollbacks.values().any(|rollback| rollback.to == found) {
            self.coverage.hit("rolled back volumes in use");
            self.volumes.entry(name.to_owned()).or_default().observe_rollback(found);
            return Ok(());
        }
        let detail = format!("{} finds write {found} in {name}, and the last was {}", pod.name, history.head);
        expect(!history.is_rejected(found), "rejected-data", || detail.clone())?;
        if found == history.head {
            return Ok(());
        }
        let better = history.downloads.get(&found).cloned();
        let better = better.unwrap_or_else(|| self.better_copy(name, found, history.written_ms));
        expect(found > 0 || history.downloads.contains_key(&0), "empty-volume", || detail.clone())?;
        expect(history.may_recover, "lost-write", || format!("{detail}, but no restore was requested"))?;
        self.coverage.hit("recovered volumes in use");
        better.map_or(Ok(()), |copy| Err(Failure::new("lost-write", format!("{detail}, but {copy}"))))
    }

    /// Describes a copy that has more of the acknowledged writes than `write`, and was available at `at_ms`.
    fn better_copy(&self, name: &str, write: Write, at_ms: u64) -> Option<String> {
        let history = self.volumes.get(name)?;
        let is_better = |other: Write| {
            history.shared(other) > history.shared(write)
                && !history.is_rejected(other)
                && !history.planted.contains(&other)
        };
        let is_reachable = |node: usize| self.reachable_ms[node] + NOTICE_MS <= at_ms;
        let on_disk =
            self.copies(name).into_iter().find(|copy| is_reachable(copy.node) && is_better(copy.write));
        let backup = self.location.intact_backups(name).find(|other| is_better(*other));
        on_disk
            .map(|copy| format!("node-{} had write {} in {}", copy.node, copy.write, copy.entry.name))
            .or(backup.map(|other| format!("a backup had write {other}")))
    }
}

/// Returns the index of the node with this name.
pub fn index(node: &str) -> Option<usize> {
    node.strip_prefix("node-")?.parse().ok()
}

fn read(copy: &Path) -> [Write; 2] {
    FILES.map(|file| fs::read_to_string(copy.join(file)).ok().and_then(|text| text.parse().ok()).unwrap_or(0))
}

fn now_ms() -> u64 {
    ambient::monotonic().expect("the model runs on the simulation's thread").as_millis() as u64
}
