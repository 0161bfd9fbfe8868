//! Checkpoints.
//!
//! What pods have to themselves, such as devices, written down so that the next agent knows it before it gives anything to anybody.
//!
//! Each pod has a file in its own directory, so nothing of a pod outlives it.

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

/// One value for each pod that has any, by UID.
#[derive(Debug)]
pub struct Checkpoints<T> {
    pods_dir: PathBuf,
    file: &'static str,
    pods: Mutex<BTreeMap<String, T>>,
}

impl<T: Clone + Default + Serialize + DeserializeOwned> Checkpoints<T> {
    /// Reads the files of this name in the directories of all pods.
    pub fn load(pods_dir: PathBuf, file: &'static str) -> Self {
        let dirs = fs::read_dir(&pods_dir).into_iter().flatten().flatten();
        let pods =
            dirs.filter_map(|dir| Some((dir.file_name().into_string().ok()?, read(&dir.path().join(file))?)));
        Self { pods: Mutex::new(pods.collect()), pods_dir, file }
    }

    /// That of a pod.
    pub fn get(&self, uid: &str) -> Option<T> {
        self.pods.lock().get(uid).cloned()
    }

    /// Whether a pod has one.
    pub fn contains(&self, uid: &str) -> bool {
        self.pods.lock().contains_key(uid)
    }

    /// Looks at those of all pods.
    pub fn with_all<R>(&self, look: impl FnOnce(&BTreeMap<String, T>) -> R) -> R {
        look(&self.pods.lock())
    }

    /// Changes that of a pod, which begins as the default. Nothing has changed unless it is on disk.
    pub fn update(&self, uid: &str, change: impl FnOnce(&mut T)) -> Result<(), Error> {
        let mut pods = self.pods.lock();
        let mut value = pods.get(uid).cloned().unwrap_or_default();
        change(&mut value);
        let path = self.pods_dir.join(uid).join(self.file);
        write(&path, &value).map_err(|e| Error(path, e))?;
        pods.insert(uid.to_owned(), value);
        Ok(())
    }

    /// Forgets that of a pod. Answers whether there was one.
    pub fn remove(&self, uid: &str) -> bool {
        let had = self.pods.lock().remove(uid).is_some();
        let path = self.pods_dir.join(uid).join(self.file);
        if had && let Err(error) = fs::remove_file(&path) {
            // The next agent finds that the pod has ended, and tries again.
            warn!(path = %path.display(), %error, "a checkpoint could not be removed");
        }
        had
    }
}

/// Reads a file. One that is damaged counts as none.
pub fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let parsed = serde_json::from_slice(&fs::read(path).ok()?);
    parsed.inspect_err(|error| warn!(path = %path.display(), %error, "a checkpoint is damaged")).ok()
}

/// Replaces a file. A power cut leaves the old one or the new one.
pub fn write<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    durable_file::write(path, serde_json::to_vec(value)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_agent_knows_what_was_written_and_not_removed() {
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
