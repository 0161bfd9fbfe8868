//! Replaces a volume's live copy (the directory that pods mount) with the staged copy that a move or restore
//! has produced.
//!
//! ```text
//!   .staging-NAME-EPOCH <--> .staged-NAME-EPOCH --activate--> NAME --retire--> .trash/NAME.epoch-EPOCH
//!                                                            ^-----reactivate-----'
//! ```
//!
//! Each arrow in the diagram is one durable rename. A superseded copy has a distinct name in the trash, so it
//! is never automatically recovered as the live copy of its volume.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    time::Duration,
};

use client::{
    refs,
    volume_tasks::{self, NodeCopy},
};
use k8s_openapi::api::core::v1::PersistentVolume;
use tracing::{info, warn};

use super::{
    Directory, Error,
    directory::{Paths, Record, exists, failed, has_files, remove_file, rename},
};
use crate::{
    sys::{snapshot, tree},
    volume::{create_dir, entries, ignore_missing},
};

impl Directory {
    /// Lists the copies of a volume that are complete, and can be reactivated.
    pub(crate) fn copies(&self, name: &str) -> Result<Vec<NodeCopy>, Error> {
        let (paths, lock) = (self.paths(name)?, self.lock()?);
        let mut found = Vec::new();
        if exists(&paths.trashed)? && !has_files(&paths.live)? {
            found.push((paths.read_record().map_or(0, |record| record.epoch), paths.trashed));
        } else if let Some(epoch) = self.live_epoch(name)? {
            found.push((epoch, paths.live));
        }
        drop(lock);
        let prefix = format!("{name}.epoch-");
        for entry in self.list()? {
            if let Some(Ok(epoch)) = entry.name.strip_prefix(&prefix).map(str::parse) {
                found.extend(self.superseded(name, epoch)?.map(|paths| (epoch, paths.trashed)));
            }
        }
        Ok(found.into_iter().map(|(epoch, path)| NodeCopy { epoch, bytes: tree::measure(&path).0 }).collect())
    }

    /// Fails while a pod uses the live copy.
    pub(crate) fn check_unused(&self, name: &str) -> Result<(), Error> {
        let live = self.path(name)?;
        if self.is_used(&live).map_err(failed("find the users of", &live))? {
            return Err(Error::InUse(name.to_owned()));
        }
        Ok(())
    }

    /// Whether a staged copy exists, even an incomplete one.
    pub(crate) fn has_staged_data(&self, name: &str, epoch: u64) -> Result<bool, Error> {
        let [staging, staged] = self.stages(name, epoch)?;
        Ok(exists(&staging)? || exists(&staged)?)
    }

    /// Returns the directory to restore into, and marks it as incomplete.
    pub(crate) fn begin_staging(&self, name: &str, epoch: u64) -> Result<PathBuf, Error> {
        // Remove older staged copies. They can be left behind when a cluster is restored from a backup and
        // loses track of the operations in progress.
        for path in entries(&self.volumes).map_err(failed("list", &self.volumes))? {
            let older = path.to_string_lossy().rsplit('-').next().and_then(|text| text.parse::<u64>().ok());
            if let Some(older) = older.filter(|older| *older < epoch) {
                self.abandon(name, older)?;
            }
        }
        let ([staging, staged], _lock) = (self.stages(name, epoch)?, self.lock()?);
        if exists(&staged)? {
            rename(&staged, &staging)?;
        } else if !exists(&staging)? {
            create_dir(&staging, 0o700).map_err(failed("create", &staging))?;
        }
        Ok(staging)
    }

    /// Marks the volume copy staged by a move or restore as complete. The caller must sync its data to disk
    /// first.
    pub(crate) fn finish_staging(&self, name: &str, epoch: u64) -> Result<(), Error> {
        let ([staging, staged], _lock) = (self.stages(name, epoch)?, self.lock()?);
        rename(&staging, &staged)
    }

    /// Erases a volume copy that was staged for a move or restore. No pod has written to it, so it is not
    /// kept in the trash.
    pub(crate) fn abandon(&self, name: &str, epoch: u64) -> Result<(), Error> {
        let ([staging, staged], lock) = (self.stages(name, epoch)?, self.lock()?);
        if exists(&staged)? {
            rename(&staged, &staging)?;
        }
        drop(lock);
        tree::remove(&staging).map_err(failed("erase", &staging))
    }

    /// Makes the volume copy staged by a move or restore the one that pods mount, or else the earlier copy
    /// with the epoch `from`. That copy gets `epoch`, and any other live copy is held in the trash.
    pub(crate) fn activate(
        &self,
        volume: &PersistentVolume,
        epoch: u64,
        from: Option<u64>,
        cluster: String,
        machine: String,
    ) -> Result<(), Error> {
        let name = refs::name(volume);
        let (paths, [_, staged], _lock) = (self.paths(name)?, self.stages(name, epoch)?, self.lock()?);
        let other = |found, expected| Error::OtherEpoch { name: name.to_owned(), found, expected };
        if volume_tasks::epoch(volume) != epoch {
            return Err(other(epoch, volume_tasks::epoch(volume)));
        }
        paths.take_back()?;
        let live = self.live_epoch(name)?;
        if let Some(found) = live.filter(|found| *found >= epoch) {
            return if found == epoch { Ok(()) } else { Err(other(found, epoch)) };
        }
        let spec = volume.spec.clone().unwrap_or_default();
        let record = Record { cluster, machine, is_ephemeral: false, epoch, spec };
        let earlier = match from {
            None if exists(&staged)? => None,
            None => return Err(Error::NotStaged(name.to_owned())),
            Some(_) if from == live => {
                return self.check_unused(name).and_then(|()| paths.write_record(&record));
            }
            Some(epoch) => {
                let earlier =
                    self.superseded(name, epoch)?.ok_or(Error::NoCopy { name: name.to_owned(), epoch })?;
                // Stop its expiry first, in case the steps below are interrupted.
                remove_file(&earlier.waited)?;
                Some(earlier)
            }
        };
        match live {
            Some(found) => self.supersede(name, found, true)?,
            // After a crash, the new record would make an empty directory pass for the data.
            None => ignore_missing(fs::remove_dir(&paths.live)).map_err(failed("remove", &paths.live))?,
        }
        paths.write_record(&record)?;
        rename(earlier.as_ref().map_or(&staged, |earlier| &earlier.trashed), &paths.live)?;
        earlier.map_or(Ok(()), |earlier| earlier.remove_record())
    }

    /// Moves the live copy to the trash if it is older than `epoch`. If `keep` is set, the trashed copy does
    /// not expire.
    pub(crate) fn retire(&self, name: &str, epoch: u64, keep: bool) -> Result<(), Error> {
        // Otherwise a power failure could change the copy after its fingerprint is taken. A failing disk must
        // not prevent the retirement.
        if self.check_unused(name).is_ok() {
            drop(snapshot::sync(&self.volumes));
        }
        let _lock = self.lock()?;
        match self.live_epoch(name)? {
            Some(found) if found < epoch => self.supersede(name, found, keep),
            _ => Ok(()),
        }
    }

    /// Moves the live copy to the trash. Writes no file data, so that it works on a full disk.
    fn supersede(&self, name: &str, epoch: u64, keep: bool) -> Result<(), Error> {
        self.check_unused(name)?;
        let (from, to) = (self.paths(name)?, self.paths(&format!("{name}.epoch-{epoch}"))?);
        if exists(&from.record)? && !exists(&to.record)? {
            fs::hard_link(&from.record, &to.record).map_err(failed("link", &to.record))?;
        }
        let clone = snapshot::clone_path(&from.live);
        tree::remove(&clone).map_err(failed("erase", &clone))?;
        remove_file(&to.fingerprint)?;
        let recorded =
            symlink(fingerprint(&from.live).unwrap_or_else(|| "unreadable".into()), &to.fingerprint)
                .and_then(|()| durable_file::sync_directory(&to.fingerprint.with_file_name("")));
        if let Err(error) = recorded {
            warn!(volume = name, %error, "cannot record the fingerprint of a superseded copy");
        }
        rename(&from.live, &to.trashed)?;
        info!(path = %to.trashed.display(), "moved a superseded copy of a volume to the trash");
        from.remove_record()?;
        if keep { Ok(()) } else { to.write_waited(Duration::ZERO) }
    }

    /// Finds a superseded copy in the trash. One that has changed there does not count, nor does one that was
    /// recovered as a separate volume.
    fn superseded(&self, name: &str, epoch: u64) -> Result<Option<Paths>, Error> {
        let name = format!("{name}.epoch-{epoch}");
        let paths = self.paths(&name)?;
        let local = paths.read_record().and_then(|record| record.spec.local);
        let was_recovered = local.is_some_and(|local| local.path.ends_with(&name));
        if was_recovered || !exists(&paths.trashed)? {
            return Ok(None);
        }
        if fs::read_link(&paths.fingerprint).is_ok_and(|old| Some(old) != fingerprint(&paths.trashed)) {
            warn!(path = %paths.trashed.display(), "ignoring a copy of a volume that has changed in the trash");
            return Ok(None);
        }
        Ok(Some(paths))
    }

    /// Returns the paths of a staged volume copy while it is incomplete and once it is complete. Both are in
    /// the volumes directory, because quota project IDs are allocated among its entries.
    fn stages(&self, name: &str, epoch: u64) -> Result<[PathBuf; 2], Error> {
        let live = self.path(name)?;
        Ok(["staging", "staged"].map(|stage| live.with_file_name(format!(".{stage}-{name}-{epoch}"))))
    }
}

fn fingerprint(copy: &Path) -> Option<PathBuf> {
    snapshot::fingerprint(copy).ok().map(|hash| hash.to_string().into())
}
