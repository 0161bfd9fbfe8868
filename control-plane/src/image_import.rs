//! Imports image archives that are added to a running node's image directories.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Poll interval for the image directories.
const IMAGES_POLL: Duration = Duration::from_secs(1);

/// Imports new and changed archives. Those present at startup are already imported, except the `failed` ones.
pub(crate) async fn follow(
    store: Arc<runtime::image::Store>,
    dirs: Vec<PathBuf>,
    failed: Vec<PathBuf>,
    stop: CancellationToken,
) {
    let free_bytes = || operations::files::free_bytes(&store.layers_dir()).unwrap_or(0);
    let mut free_at_failure: BTreeMap<PathBuf, u64> =
        failed.into_iter().map(|path| (path, free_bytes())).collect();
    let mut known = archives(&dirs);
    while stop.run_until_cancelled(tokio::time::sleep(IMAGES_POLL)).await.is_some() {
        let present = archives(&dirs);
        free_at_failure.retain(|path, _| present.contains_key(path));
        for (path, stamp) in &present {
            let is_due =
                free_at_failure.get(path).is_some_and(|before| should_retry(stamp.1, *before, free_bytes()));
            if known.get(path) == Some(stamp) && !is_due {
                continue;
            }
            free_at_failure.remove(path);
            let (store, file) = (Arc::clone(&store), path.clone());
            let import = move || runtime::image::archive::import(&store, &file, None);
            match tokio::task::spawn_blocking(import).await {
                Ok(Ok(images)) => info!(path = %path.display(), images = images.len(), "imported"),
                Ok(Err(why)) => {
                    free_at_failure.insert(path.clone(), free_bytes());
                    warn!(path = %path.display(), error = %why, "an image archive cannot be imported")
                }
                Err(_) => warn!(path = %path.display(), "an image archive import was aborted"),
            }
        }
        known = present;
    }
}

/// Whether enough space was freed to retry a failed import. Each failed attempt fills the disk, so retries
/// must be rare.
fn should_retry(archive_bytes: u64, free_before: u64, free_now: u64) -> bool {
    free_now / 2 > free_before.max(archive_bytes)
}

/// Lists the archives with their modification time and size. Recently modified files are skipped, because
/// they may still be growing.
fn archives(dirs: &[PathBuf]) -> BTreeMap<PathBuf, (SystemTime, u64)> {
    let entries = dirs.iter().filter_map(|dir| std::fs::read_dir(dir).ok()).flatten().flatten();
    entries
        .filter_map(|entry| {
            let path = entry.path();
            let name = path.file_name()?.to_str()?;
            let archive = [".tar", ".tar.gz", ".tgz"].iter().any(|suffix| name.ends_with(suffix));
            let meta = entry.metadata().ok()?;
            let settled = meta.modified().ok()?.elapsed().is_ok_and(|age| age >= IMAGES_POLL);
            (archive && settled).then_some((path, (meta.modified().ok()?, meta.len())))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_import_is_retried_only_after_space_was_freed() {
        for (before, now, expected) in [(0, 0, false), (0, 150, false), (0, 300, true), (300, 400, false)] {
            assert_eq!(should_retry(100, before, now), expected, "{before} {now}");
        }
    }
}
