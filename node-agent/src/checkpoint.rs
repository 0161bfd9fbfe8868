//! Checkpoints.
//!
//! Persists exclusive per-pod allocations, such as devices, so that a restarted agent knows them before it
//! allocates anything.
//!
//! Each checkpoint is a file in its pod's directory and is removed with the pod.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use tracing::warn;

/// A checkpoint could not be written.
#[derive(Debug, thiserror::Error)]
#[error("write checkpoint {0}")]
pub struct Error(PathBuf, #[source] io::Error);

/// Checkpointed values, keyed by pod UID.
#[derive(Debug)]
pub struct Checkpoints<T> {
    pods_dir: PathBuf,
    file: &'static str,
    pods: Mutex<BTreeMap<String, T>>,
}

impl<T: Clone + Default + Serialize + DeserializeOwned> Checkpoints<T> {
    /// Loads the checkpoint named `file` from every pod directory.
    pub fn load(pods_dir: PathBuf, file: &'static str) -> Self {
        let dirs = fs::read_dir(&pods_dir).into_iter().flatten().flatten();
        let pods =
            dirs.filter_map(|dir| Some((dir.file_name().into_string().ok()?, read(&dir.path().join(file))?)));
        Self { pods: Mutex::new(pods.collect()), pods_dir, file }
    }

    /// Returns a pod's checkpoint.
    pub fn get(&self, uid: &str) -> Option<T> {
        self.pods.lock().get(uid).cloned()
    }

    /// Whether a pod has a checkpoint.
    pub fn contains(&self, uid: &str) -> bool {
        self.pods.lock().contains_key(uid)
    }

    /// Returns the UIDs of the pods that have a checkpoint.
    pub fn uids(&self) -> Vec<String> {
        self.pods.lock().keys().cloned().collect()
    }

    /// Calls a closure with the checkpoints of all pods.
    pub fn with_all<R>(&self, inspect: impl FnOnce(&BTreeMap<String, T>) -> R) -> R {
        inspect(&self.pods.lock())
    }

    /// Updates a pod's checkpoint, starting from the default value. The change takes effect only once it is
    /// on disk.
    pub fn update(&self, uid: &str, change: impl FnOnce(&mut T)) -> Result<(), Error> {
        let mut pods = self.pods.lock();
        let mut value = pods.get(uid).cloned().unwrap_or_default();
        change(&mut value);
        let path = self.pods_dir.join(uid).join(self.file);
        write(&path, &value).map_err(|e| Error(path, e))?;
        pods.insert(uid.to_owned(), value);
        Ok(())
    }

    /// Removes a pod's checkpoint. Returns whether it existed.
    pub fn remove(&self, uid: &str) -> bool {
        let had = self.pods.lock().remove(uid).is_some();
        let path = self.pods_dir.join(uid).join(self.file);
        if had && let Err(error) = fs::remove_file(&path) {
            // A leftover file is not fatal: after a restart, the agent sees that the pod has terminated and
            // retries the removal.
            warn!(path = %path.display(), %error, "a checkpoint could not be removed");
        }
        had
    }
}

/// Reads a checkpoint file. Returns `None` if it is unreadable or corrupt.
pub fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let parsed = api::json::from_slice(&fs::read(path).ok()?);
    parsed.inspect_err(|error| warn!(path = %path.display(), %error, "checkpoint is corrupt")).ok()
}

/// Replaces a checkpoint file atomically and durably.
pub fn write<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    durable_file::write(path, serde_json::to_vec(value)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let load = || Checkpoints::<Vec<u32>>::load(dir.path().to_owned(), "numbers.json");
        let first = load();
        for (uid, number) in [("a", 1), ("a", 2), ("b", 3), ("damaged", 4)] {
            first.update(uid, |numbers| numbers.push(number)).unwrap();
        }
        assert!(first.remove("b") && !first.remove("b"));
        fs::write(dir.path().join("damaged/numbers.json"), "[4").unwrap();
        assert_eq!(load().with_all(Clone::clone), [("a".to_owned(), vec![1, 2])].into());

        fs::write(dir.path().join("no-directory"), "").unwrap();
        assert!(first.update("no-directory", |numbers| numbers.push(5)).is_err());
        assert!(!first.contains("no-directory"));
    }
}
