//! Log rotation.
//!
//! Container logs are rotated by size: the agent renames the file and the runtime opens a new one.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use client::Informer;
use jiff::{Timestamp, civil::DateTime, tz::Offset};
use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::log_links;
use crate::{
    cri::{self, Selector, v1},
    limits, log_archive,
    shared::Shared,
    sys::clock::after,
};

/// The extension of a rotated log, as the kubelet writes it.
const ROTATED: &str = "%Y%m%d-%H%M%S";

/// When container logs are rotated, and how many files are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRotation {
    /// The size at which a log is rotated. `None` disables rotation.
    pub bytes_max: Option<u64>,
    /// The number of files per container instance, including the current one.
    pub files_max: usize,
}

impl Default for LogRotation {
    fn default() -> Self {
        Self { bytes_max: Some(limits::LOG_BYTES_MAX), files_max: limits::LOG_FILES_MAX }
    }
}

/// Periodically rotates the logs of running containers until shutdown.
pub async fn run(shared: Arc<Shared>, pods: Informer<Pod>, shutdown: CancellationToken) {
    let work = async {
        loop {
            let statics: Vec<Arc<Pod>> = shared.statics.read().values().cloned().collect();
            log_archive::describe(&shared, [pods.list(), statics].concat()).await;
            if let Err(e) = check(&shared).await {
                debug!(error = %e, "cannot check container logs");
            }
            tokio::time::sleep(limits::LOG_CHECK).await;
        }
    };
    shutdown.run_until_cancelled(work).await;
}

async fn check(shared: &Shared) -> cri::Result<()> {
    let links_dir = shared.options.log_links_dir();
    let links = log_links::list(&links_dir);
    let containers = shared.runtime.list_containers(Selector::new()).await?;
    if let Err(error) = log_links::reconcile(&links_dir, links, &containers) {
        warn!(%error, "cannot update container log symlinks");
    }
    let LogRotation { bytes_max: Some(bytes_max), files_max } = shared.options.log_rotation else {
        return Ok(());
    };
    for container in containers {
        if container.state != v1::ContainerState::ContainerRunning as i32 {
            continue;
        }
        // The container may have been removed since it was listed.
        let Ok(status) = shared.runtime.container_status(&container.id).await else { continue };
        let path = PathBuf::from(status.log_path);
        let now = shared.clock.now();
        let subject = path.clone();
        let moved = tokio::task::spawn_blocking(move || rotate(&subject, now, bytes_max, files_max)).await;
        match moved {
            Ok(Ok(false)) => {}
            Ok(Ok(true)) => {
                // Archive the file now, because a later rotation removes it.
                if let Some(dir) = path.ancestors().nth(2) {
                    log_archive::keep(shared, dir).await;
                }
                if let Err(e) = shared.runtime.reopen_log(&container.id).await {
                    warn!(path = %path.display(), error = %e, "a rotated log was not reopened");
                    undo_rotation(&path);
                }
            }
            Ok(Err(e)) => warn!(path = %path.display(), error = %e, "a log could not be rotated"),
            Err(e) => warn!(path = %path.display(), error = %e, "a log rotation was interrupted"),
        }
    }
    Ok(())
}

/// Rotates a log that has reached `bytes_max` and removes the oldest rotated files. Returns whether the
/// runtime must reopen the log, which is also the case after an interrupted rotation or a manual deletion.
fn rotate(path: &Path, now: Timestamp, bytes_max: u64, files_max: usize) -> io::Result<bool> {
    let length = match fs::metadata(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(path.is_absolute()),
        other => other?.len(),
    };
    if length < bytes_max {
        return Ok(false);
    }
    let mut old = rotated_files(path)?;
    // Keep file names in rotation order even if the clock was set back.
    let newest = old.last().and_then(|file| DateTime::strptime(ROTATED, file.extension()?.to_str()?).ok());
    let newest = newest.and_then(|time| Offset::UTC.to_timestamp(time).ok());
    let now = newest.map_or(now, |newest| now.max(after(newest, Duration::from_secs(1))));
    let excess = (old.len() + 2).saturating_sub(files_max);
    for file in old.drain(..excess.min(old.len())) {
        fs::remove_file(file)?;
    }
    let mut aside = path.as_os_str().to_owned();
    aside.push(format!(".{}", now.strftime(ROTATED)));
    fs::rename(path, aside)?;
    Ok(true)
}

/// Undoes a rotation after a failed reopen, because the runtime still writes to the renamed file.
fn undo_rotation(path: &Path) {
    if let Some(newest) = rotated_files(path).unwrap_or_default().pop()
        && let Err(e) = fs::rename(newest, path)
    {
        warn!(path = %path.display(), error = %e, "cannot undo log rotation");
    }
}

/// Lists a log's rotated files, oldest first.
pub(crate) fn rotated_files(path: &Path) -> io::Result<Vec<PathBuf>> {
    let Some((dir, name)) = path.parent().zip(path.file_name()) else { return Ok(Vec::new()) };
    let prefix = format!("{}.", name.to_string_lossy());
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(&prefix) {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::{fs, time::Duration};

    use super::{Timestamp, rotate, rotated_files};
    use crate::sys::clock::after;

    #[test]
    fn large_logs_are_rotated_and_the_oldest_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        assert!(rotate(&path, Timestamp::UNIX_EPOCH, 4, 3).unwrap(), "a missing log is reopened");
        fs::write(&path, "").unwrap();
        assert!(!rotate(&path, Timestamp::UNIX_EPOCH, 4, 3).unwrap());
        for second in 0..10 {
            fs::write(&path, "long enough").unwrap();
            assert!(rotate(&path, after(Timestamp::UNIX_EPOCH, Duration::from_secs(second)), 4, 3).unwrap());
        }
        let left = rotated_files(&path).unwrap();
        assert_eq!(left.len() + 1, 3);
        assert!(left.iter().any(|p| p.to_string_lossy().ends_with("000009")));
        fs::write(&path, "after the clock was set back").unwrap();
        assert!(rotate(&path, Timestamp::UNIX_EPOCH, 4, 3).unwrap());
        assert!(dir.path().join("0.log.19700101-000010").exists());
    }
}
