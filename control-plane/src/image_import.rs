//! Image archives that are put into a node's image directories while it runs.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// How often the image directories are looked at.
const IMAGES_POLL: Duration = Duration::from_secs(1);

/// Imports archives that appear or change in the image directories. Those there at the start were imported already.
pub(crate) async fn follow(store: Arc<runtime::image::Store>, dirs: Vec<PathBuf>, stop: CancellationToken) {
    let mut known = archives(&dirs);
    while stop.run_until_cancelled(tokio::time::sleep(IMAGES_POLL)).await.is_some() {
        let present = archives(&dirs);
        for (path, _) in present.iter().filter(|(path, stamp)| known.get(*path) != Some(stamp)) {
            let (store, file) = (Arc::clone(&store), path.clone());
            let import = move || runtime::image::archive::import(&store, &file, None);
            match tokio::task::spawn_blocking(import).await {
                Ok(Ok(images)) => info!(path = %path.display(), images = images.len(), "imported"),
                Ok(Err(why)) => {
                    warn!(path = %path.display(), error = %why, "an image archive cannot be imported")
                }
                Err(_) => warn!(path = %path.display(), "importing an image archive was cut off"),
            }
        }
        known = present;
    }
}

/// Archives with what tells one state of a file from another. A file that was just written is left for the next look:
/// it may still be growing.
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
