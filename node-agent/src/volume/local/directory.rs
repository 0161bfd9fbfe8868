//! On-disk storage for local volumes. This is the only code in the agent that erases a persistent volume.
//!
//! | path below `volumes` | contents |
//! |---|---|
//! | `NAME/` | the data of a volume |
//! | `.records/NAME` | the cluster and the claim that last mounted it, as JSON |
//! | `.records/.fingerprint-NAME` | a symlink, which needs no disk block, whose target is the fingerprint of a superseded copy |
//! | `.staging-*/`, `.staged-*/`, `.clone-NAME/` | temporary copies for restores and backups |
//! | `.trash/NAME/` | the data of a deleted volume |
//! | `.trash/.waited-NAME` | a sparse file whose length is the seconds it has spent in the trash; without this file it never expires |
//! | `.trash/.erasing-NAME/` | partly erased data, which must not be recovered |
//!
//! The trash directory is inside `volumes`, which may be a separate disk, so that a volume can be moved there
//! with a rename. If a volume's metadata file is missing or unreadable, its data is always kept.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use client::{
    local_volumes::{CREATED_ON, PROVISIONER},
    refs,
    volume_tasks::{self, EPOCH},
    volumes::{PROVISIONED_BY, annotation},
};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeSpec};
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use super::Error;
use crate::{
    sys::{
        tree,
        volume_names::{TRASH, clone_path},
    },
    volume::{create_dir, entries, ignore_missing, persistent},
};

const RECORDS: &str = ".records";
const ERASING: &str = ".erasing-";

/// The local volumes of one node. All methods block, and may be called while the agent runs.
#[derive(Clone, Debug)]
pub struct Directory {
    pub(super) volumes: PathBuf,
    pods: PathBuf,
}

/// A volume that has data on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The PersistentVolume name.
    pub name: String,
    /// The current location of the data.
    pub path: PathBuf,
    /// Whether the volume is in the trash.
    pub state: State,
    /// The claim that last mounted the volume, as `namespace/name`.
    pub claim: Option<String>,
}

/// Whether a volume is in the trash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Not in the trash.
    Live,
    /// In the trash. Contains the elapsed part of the retention period.
    Trashed(Duration),
    /// In the trash until it is recovered or purged, because its deletion could not be verified.
    Held,
}

/// Metadata about a volume's last mount.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Record {
    pub(super) cluster: String,
    pub(super) machine: String,
    pub(super) is_ephemeral: bool,
    #[serde(default)]
    pub(super) epoch: u64,
    pub(super) spec: PersistentVolumeSpec,
}

impl Record {
    fn is_of(&self, cluster: &str, claim_uid: &str) -> bool {
        let uid = self.spec.claim_ref.as_ref().and_then(|claim| claim.uid.as_deref());
        self.cluster == cluster && uid == Some(claim_uid)
    }
}

/// The files of one volume.
pub(super) struct Paths {
    pub(super) live: PathBuf,
    pub(super) record: PathBuf,
    pub(super) trashed: PathBuf,
    pub(super) fingerprint: PathBuf,
    pub(super) waited: PathBuf,
    erasing: PathBuf,
}

impl Directory {
    /// Returns the volume directory under the agent's [`root_dir`](crate::Options::root_dir).
    pub fn new(root_dir: &Path) -> Self {
        Self { volumes: root_dir.join("volumes"), pods: root_dir.join("pods") }
    }

    /// Lists trashed volumes followed by live volumes, each group sorted by name.
    pub fn list(&self) -> Result<Vec<Entry>, Error> {
        let mut found = Vec::new();
        for parent in [&self.volumes.join(TRASH), &self.volumes] {
            let mut children = entries(parent).map_err(failed("list", parent))?;
            children.sort();
            for path in children {
                let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
                let Ok(paths) = self.paths(&name) else { continue };
                let state = if path == paths.live {
                    State::Live
                } else {
                    paths.read_waited().map_or(State::Held, State::Trashed)
                };
                let claim = paths.read_record().and_then(|record| record.spec.claim_ref);
                let claim = claim.and_then(|claim| Some(format!("{}/{}", claim.namespace?, claim.name?)));
                found.push(Entry { name, path, state, claim });
            }
        }
        Ok(found)
    }

    /// Takes a volume out of the trash, if it is there, and returns a PersistentVolume for it. The
    /// PersistentVolume has the `Retain` policy and is reserved for a claim with the same name as its
    /// previous claim.
    pub fn recover(&self, name: &str) -> Result<PersistentVolume, Error> {
        let (paths, _lock) = (self.paths(name)?, self.lock()?);
        paths.take_back()?;
        if !exists(&paths.live)? {
            return Err(Error::NotFound(name.to_owned()));
        }
        let mut record = paths.read_record().ok_or_else(|| Error::NoRecord(paths.live.clone()))?;
        if let Some(claim) = &mut record.spec.claim_ref {
            (claim.uid, claim.resource_version) = (None, None);
        }
        // Update the path, because a superseded copy is named differently from its original volume.
        if let Some(local) = &mut record.spec.local {
            local.path = Path::new(&local.path).with_file_name(name).to_string_lossy().into_owned();
        }
        record.spec.persistent_volume_reclaim_policy = Some("Retain".to_owned());
        // Save the metadata without the claim UID, so that no pending deletion request can match the
        // recovered volume.
        paths.write_record(&record)?;
        let mut volume = PersistentVolume { spec: Some(record.spec), ..PersistentVolume::default() };
        volume.metadata.name = Some(name.to_owned());
        let annotations = [(PROVISIONED_BY, PROVISIONER.to_owned()), (CREATED_ON, record.machine)];
        volume.metadata.annotations = Some(annotations.map(|(key, value)| (key.to_owned(), value)).into());
        if record.epoch > 0 {
            volume
                .metadata
                .annotations
                .get_or_insert_default()
                .insert(EPOCH.to_owned(), record.epoch.to_string());
        }
        Ok(volume)
    }

    /// Erases a volume in the trash immediately. Works on a full disk.
    pub fn purge(&self, name: &str) -> Result<(), Error> {
        let (paths, lock) = (self.paths(name)?, self.lock()?);
        if !exists(&paths.trashed)? {
            return Err(Error::NotInTrash(name.to_owned()));
        }
        paths.mark_for_erasure()?;
        drop(lock);
        self.erase_marked()
    }

    /// The directory that contains the volumes.
    pub(crate) fn root(&self) -> &Path {
        &self.volumes
    }

    /// The location of a live volume.
    pub(crate) fn path(&self, name: &str) -> Result<PathBuf, Error> {
        Ok(self.paths(name)?.live)
    }

    /// Returns the path of the volume's live copy, which is the one that pods mount. Fails unless the copy
    /// has the given `epoch`, a counter that moves and restores increase.
    pub(crate) fn live_copy(&self, name: &str, epoch: u64) -> Result<PathBuf, Error> {
        match self.live_epoch(name)? {
            Some(found) if found == epoch => self.path(name),
            Some(found) => Err(Error::OtherEpoch { name: name.to_owned(), found, expected: epoch }),
            None => Err(Error::NotFound(name.to_owned())),
        }
    }

    pub(super) fn live_epoch(&self, name: &str) -> Result<Option<u64>, Error> {
        let paths = self.paths(name)?;
        let record = paths.read_record();
        // An empty directory without a metadata record does not count as a copy of the volume. The same rule
        // applies when mounting.
        let has_data = if record.is_some() { exists(&paths.live)? } else { has_files(&paths.live)? };
        Ok(has_data.then(|| record.map_or(0, |record| record.epoch)))
    }

    /// Prepares the directory of a volume for a pod, and records the mount.
    pub(super) fn open(
        &self,
        volume: &PersistentVolume,
        cluster: String,
        machine: String,
        is_ephemeral: bool,
    ) -> Result<(), Error> {
        let name = refs::name(volume);
        let (paths, _lock) = (self.paths(name)?, self.lock()?);
        paths.take_back()?;
        let previous = paths.read_record();
        // If there are files but no metadata record, an administrator copied them here. An empty directory
        // without a record does not count as data.
        let has_data = if previous.is_some() { exists(&paths.live)? } else { has_files(&paths.live)? };
        let epoch = volume_tasks::epoch(volume);
        if let Some(other) = previous.as_ref().filter(|record| has_data && record.epoch != epoch) {
            return Err(Error::OtherEpoch { name: name.to_owned(), found: other.epoch, expected: epoch });
        }
        if !has_data {
            if let Some(machine) = annotation(&volume.metadata, CREATED_ON) {
                return Err(Error::DataMissing {
                    name: name.to_owned(),
                    path: paths.live,
                    machine: machine.to_owned(),
                });
            }
            // The directory is world-writable because the pod may run as any user. The parent's permissions
            // block other users on the host.
            create_dir(&paths.live, 0o777).map_err(failed("create", &paths.live))?;
            durable_file::sync_directory(&self.volumes).map_err(failed("sync", &self.volumes))?;
        }
        let record =
            Record { cluster, machine, is_ephemeral, epoch, spec: volume.spec.clone().unwrap_or_default() };
        // Skip the write if the record is unchanged, so that remounting works on a full disk.
        if previous.as_ref() == Some(&record) { Ok(()) } else { paths.write_record(&record) }
    }

    /// Moves a deleted volume to the trash. Returns `false` while a pod still uses it.
    ///
    /// The trashed volume is erased automatically only if `cluster` and `claim_uid` match those recorded at
    /// its last mount.
    pub(crate) fn discard(&self, name: &str, cluster: &str, claim_uid: &str) -> Result<bool, Error> {
        let (paths, _lock) = (self.paths(name)?, self.lock()?);
        if self.is_used(&paths.live).map_err(failed("list", &self.pods))? {
            return Ok(false);
        }
        remove_file(&paths.waited)?;
        if exists(&paths.live)? {
            rename(&paths.live, &paths.trashed)?;
            info!(volume = name, "moved a deleted volume to the trash");
        } else if !exists(&paths.trashed)? {
            return paths.remove_record().map(|()| true);
        }
        match paths.read_record().filter(|record| record.is_of(cluster, claim_uid)) {
            Some(record) if record.is_ephemeral => paths.mark_for_erasure()?,
            Some(_) => paths.write_waited(Duration::ZERO)?,
            None => warn!(
                volume = name,
                "the deletion does not match the volume's last use, so it stays in the trash; see `kontiki volume list --local`"
            ),
        }
        Ok(true)
    }

    /// Takes a volume out of the trash, if it is there.
    pub(crate) fn take_back(&self, name: &str) -> Result<(), Error> {
        let _lock = self.lock()?;
        self.paths(name)?.take_back()
    }

    /// Adds `step` to a volume's time in the trash, or marks the volume for erasure once that time reaches
    /// `period`. The caller must have just verified that the PersistentVolume does not exist in `cluster`.
    /// Returns whether it marked the volume.
    pub(crate) fn age(
        &self,
        name: &str,
        cluster: &str,
        step: Duration,
        period: Duration,
    ) -> Result<bool, Error> {
        let (paths, _lock) = (self.paths(name)?, self.lock()?);
        let is_ours = paths.read_record().is_some_and(|record| record.cluster == cluster);
        match paths.read_waited().filter(|_| is_ours) {
            // Compare before adding `step`, because the volume entered the trash partway through its first
            // interval.
            Some(waited) if waited >= period => paths.mark_for_erasure().map(|()| true),
            Some(waited) => paths.write_waited(waited.saturating_add(step)).map(|()| false),
            None => remove_file(&paths.waited).map(|()| false),
        }
    }

    /// Erases the volumes marked for erasure. This can take minutes, so it does not hold the lock.
    pub(crate) fn erase_marked(&self) -> Result<(), Error> {
        let (trash, mut outcome) = (self.volumes.join(TRASH), Ok(()));
        for path in entries(&trash).map_err(failed("list", &trash))? {
            if path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(ERASING)) {
                outcome = outcome.and(ignore_missing(tree::remove(&path)).map_err(failed("erase", &path)));
            }
        }
        outcome
    }

    /// Returns a volume's paths. Validates `name`, which comes from the API or command line, to prevent path
    /// traversal.
    pub(super) fn paths(&self, name: &str) -> Result<Paths, Error> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.');
        if name.is_empty() || name.starts_with('.') || !name.chars().all(is_allowed) {
            return Err(Error::NotFound(name.to_owned()));
        }
        let trash = self.volumes.join(TRASH);
        Ok(Paths {
            live: self.volumes.join(name),
            record: self.volumes.join(RECORDS).join(name),
            trashed: trash.join(name),
            fingerprint: self.volumes.join(RECORDS).join(format!(".fingerprint-{name}")),
            waited: trash.join(format!(".waited-{name}")),
            erasing: trash.join(format!("{ERASING}{name}")),
        })
    }

    /// Locks the directory against other threads and processes. Also creates the trash directory in advance,
    /// in case the disk fills up later.
    pub(super) fn lock(&self) -> Result<File, Error> {
        for path in [&self.volumes, &self.volumes.join(RECORDS), &self.volumes.join(TRASH)] {
            create_dir(path, 0o700).map_err(failed("create", path))?;
        }
        File::open(&self.volumes)
            .and_then(|file| file.lock().map(|()| file))
            .map_err(failed("lock", &self.volumes))
    }

    /// Whether any pod directory links to the volume. A force-deleted pod may keep running for a while.
    pub(super) fn is_used(&self, volume: &Path) -> io::Result<bool> {
        let claims = format!("volumes/kubernetes.io~{}", persistent::PLUGIN);
        for pod in entries(&self.pods)? {
            if entries(&pod.join(&claims))?.iter().flat_map(fs::read_link).any(|to| to.starts_with(volume)) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl State {
    /// The elapsed part of the retention period, if the volume will expire.
    pub(crate) fn waited(self) -> Option<Duration> {
        match self {
            Self::Trashed(waited) => Some(waited),
            Self::Live | Self::Held => None,
        }
    }
}

impl Entry {
    /// Measures the disk space that the volume uses, in bytes.
    pub fn measure(&self) -> u64 {
        tree::measure(&self.path).0
    }
}

impl Paths {
    pub(super) fn take_back(&self) -> Result<(), Error> {
        remove_file(&self.waited)?;
        // If an administrator has placed files at the live path, keep both those files and the trashed copy.
        if exists(&self.trashed)? && !has_files(&self.live)? {
            rename(&self.trashed, &self.live)?;
            info!(path = %self.live.display(), "recovered a volume from the trash");
        }
        Ok(())
    }

    /// Irreversibly marks the volume for erasure.
    fn mark_for_erasure(&self) -> Result<(), Error> {
        rename(&self.trashed, &self.erasing)?;
        info!(path = %self.trashed.display(), "erasing a volume");
        // An interrupted backup may have left its temporary reflink copy behind.
        let clone = clone_path(&self.live);
        tree::remove(&clone).map_err(failed("erase", &clone))?;
        remove_file(&self.waited)?;
        if exists(&self.live)? { Ok(()) } else { self.remove_record() }
    }

    pub(super) fn remove_record(&self) -> Result<(), Error> {
        remove_file(&self.fingerprint)?;
        remove_file(&self.record)
    }

    pub(super) fn read_record(&self) -> Option<Record> {
        api::json::from_slice(&fs::read(&self.record).ok()?).ok()
    }

    pub(super) fn write_record(&self, record: &Record) -> Result<(), Error> {
        let json = serde_json::to_vec(record).expect("all keys are strings");
        durable_file::write(&self.record, json).map_err(failed("write", &self.record))
    }

    fn read_waited(&self) -> Option<Duration> {
        fs::metadata(&self.waited)
            .ok()
            .filter(fs::Metadata::is_file)
            .map(|file| Duration::from_secs(file.len()))
    }

    /// Stores the time spent in the trash as a file's length. This is atomic and allocates no blocks, so
    /// trashed volumes still expire on a full disk.
    pub(super) fn write_waited(&self, waited: Duration) -> Result<(), Error> {
        let file = File::options().write(true).create(true).truncate(false).open(&self.waited);
        file.and_then(|file| file.set_len(waited.as_secs()).and_then(|()| file.sync_all()))
            .map_err(failed("write", &self.waited))
    }
}

pub(super) fn exists(path: &Path) -> Result<bool, Error> {
    path.try_exists().map_err(failed("inspect", path))
}

pub(super) fn has_files(path: &Path) -> Result<bool, Error> {
    Ok(exists(path)? && fs::read_dir(path).map_err(failed("list", path))?.next().is_some())
}

pub(super) fn rename(from: &Path, to: &Path) -> Result<(), Error> {
    durable_file::rename(from, to).map_err(failed("move", from))
}

pub(super) fn remove_file(path: &Path) -> Result<(), Error> {
    // Check for the file first, because removal fails on a read-only filesystem even if the file does not
    // exist.
    if path.is_symlink() || exists(path)? {
        fs::remove_file(path).map_err(failed("remove", path))
    } else {
        Ok(())
    }
}

pub(super) fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error + use<> {
    let path = path.to_owned();
    move |source| Error::File { action, path, source }
}
