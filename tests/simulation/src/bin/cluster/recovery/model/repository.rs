//! A restic repository. Snapshots share packs, and a backup uploads only what the index lacks, so one lost
//! pack spoils later backups until the index is repaired.

use std::collections::BTreeMap;

use volume_backups::{Catalog, Files};

use super::history::Write;

/// The part of a volume that never changes, and that all snapshots therefore share.
pub const UNCHANGED: Write = Write::MAX;

#[derive(Default)]
pub struct Repository {
    pub catalog: Option<Catalog>,
    pub is_initialized: bool,
    /// The packs that exist, by path.
    pub packs: BTreeMap<String, Pack>,
    /// The data of each pack that restic believes to exist.
    pub index: BTreeMap<String, Write>,
    /// All snapshots that ever existed, by ID.
    pub snapshots: BTreeMap<String, Snapshot>,
}

pub struct Pack {
    pub data: Write,
    pub bytes: u64,
    pub corruption: Option<Damage>,
}

#[derive(Debug, Default)]
pub struct Snapshot {
    pub content: [Write; 2],
    /// The wall-clock time of the content.
    pub taken_ms: u64,
    pub is_deleted: bool,
    /// Whether a catalog has ever listed the snapshot.
    pub is_backup: bool,
    /// The latest fault that made the snapshot unusable.
    pub damage: Option<Damage>,
}

#[derive(Clone, Copy, Debug)]
pub struct Damage {
    /// The wall-clock time from which a check must find the damage.
    pub visible_ms: u64,
}

impl Snapshot {
    pub fn data(&self) -> [Write; 3] {
        [UNCHANGED, self.content[0], self.content[1]]
    }
}

impl Repository {
    pub fn bytes(&self) -> u64 {
        self.packs.values().map(|pack| pack.bytes).sum()
    }

    pub fn files(&self) -> Files {
        let fixed = ["config", "keys/0"].into_iter().filter(|_| self.is_initialized).map(str::to_owned);
        let snapshots = self.existing().map(|(id, _)| format!("snapshots/{id}"));
        let packs = self.packs.iter().map(|(path, pack)| (path.clone(), pack.bytes));
        fixed.chain(snapshots).map(|path| (path, 1)).chain(packs).collect()
    }

    pub fn existing(&self) -> impl Iterator<Item = (&String, &Snapshot)> {
        self.snapshots.iter().filter(|(_, snapshot)| !snapshot.is_deleted)
    }

    pub fn find(&self, prefix: &str) -> Option<&Snapshot> {
        self.existing().find(|(id, _)| id.starts_with(prefix)).map(|(_, snapshot)| snapshot)
    }

    pub fn knows(&self, data: Write) -> bool {
        self.index.values().any(|known| *known == data)
    }

    pub fn is_indexed(&self, snapshot: &Snapshot) -> bool {
        snapshot.data().into_iter().all(|data| self.knows(data))
    }

    pub fn is_readable(&self, snapshot: &Snapshot) -> bool {
        let packs = || self.index.keys().filter_map(|path| self.packs.get(path));
        let has = |data| packs().any(|pack| pack.data == data && pack.corruption.is_none());
        !snapshot.is_deleted && snapshot.data().into_iter().all(has)
    }

    pub fn check(&self) -> bool {
        self.index.keys().all(|path| self.packs.contains_key(path))
            && self.existing().all(|(_, snapshot)| self.is_indexed(snapshot))
    }

    pub fn repair_index(&mut self) {
        self.index = self.packs.iter().map(|(path, pack)| (path.clone(), pack.data)).collect();
    }

    /// Removes unused packs, unless a snapshot is incomplete.
    pub fn prune(&mut self) -> Option<()> {
        let used: Vec<_> = self.existing().flat_map(|(_, snapshot)| snapshot.data()).collect();
        let mut index = self.index.clone();
        index.retain(|path, data| used.contains(data) && self.packs.contains_key(path));
        used.iter().all(|data| index.values().any(|known| known == data)).then(|| {
            self.packs.retain(|path, _| index.contains_key(path));
            self.index = index;
        })
    }

    /// Deletes a pack or a snapshot.
    pub fn remove(&mut self, path: &str) {
        self.packs.remove(path);
        if let Some(snapshot) = path.strip_prefix("snapshots/").and_then(|id| self.snapshots.get_mut(id)) {
            snapshot.is_deleted = true;
        }
    }

    /// Corrupts or deletes a file without the cluster's knowledge.
    pub fn damage(&mut self, path: &str, is_corruption: bool, damage: Damage) {
        let readable = self.existing().filter(|(_, snapshot)| self.is_readable(snapshot));
        let mut affected: Vec<_> = readable.map(|(id, _)| id.clone()).collect();
        match self.packs.get_mut(path).filter(|_| is_corruption) {
            Some(pack) => pack.corruption = Some(damage),
            None => self.remove(path),
        }
        affected.retain(|id| !self.is_readable(&self.snapshots[id]));
        for id in affected {
            self.snapshots.entry(id).or_default().damage = Some(damage);
        }
    }
}
