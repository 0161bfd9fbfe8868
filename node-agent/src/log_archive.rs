//! The interface to the archive that retains container logs after the agent removes them.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use api::log_search::{Search, SearchResponse};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;
use tracing::warn;

use crate::{limits, shared::Shared};

/// Retains logs after their container is removed. `dir` is a pod's log directory. All methods except `search`
/// may block.
pub trait LogArchive: Send + Sync {
    /// Records the pod that a log directory belongs to. Called periodically, because labels change.
    fn describe(&self, dir: &Path, pod: &Pod);

    /// Retains the files in `dir`, which are about to be removed.
    fn keep(&self, dir: &Path);

    /// Relieves disk pressure by deleting retained logs. Only affects namespaces whose logs exceed
    /// `largest_pod_bytes`, the disk usage of the largest evictable pod. Returns false if nothing can be
    /// deleted.
    fn shrink(&self, largest_pod_bytes: u64) -> bool;

    /// Returns one page of matching lines.
    fn search(&self, search: Search) -> BoxFuture<'static, io::Result<SearchResponse>>;
}

/// Records the metadata of these pods in the archive.
pub(crate) async fn describe(shared: &Shared, pods: Vec<Arc<Pod>>) {
    if shared.log_archive.is_none() {
        return;
    }
    let dir = |pod: &Pod| shared.options.log_dir_of(pod);
    let pods: Vec<(PathBuf, Arc<Pod>)> = pods.into_iter().map(|pod| (dir(&pod), pod)).collect();
    call(shared, move |archive| pods.iter().for_each(|(dir, pod)| archive.describe(dir, pod))).await;
}

/// Archives a pod's logs. Call this before removing files from its log directory.
pub(crate) async fn keep(shared: &Shared, dir: &Path) {
    let dir = dir.to_owned();
    call(shared, move |archive| archive.keep(&dir)).await;
}

/// Shrinks the archive. Returns whether any logs were dropped.
pub(crate) async fn shrink(shared: &Shared, largest_pod_bytes: u64) -> bool {
    call(shared, move |archive| archive.shrink(largest_pod_bytes)).await == Some(true)
}

/// Runs a blocking archive call with a timeout, so that the archive cannot stall or fail a pod.
async fn call<T: Send + 'static>(
    shared: &Shared,
    work: impl FnOnce(&dyn LogArchive) -> T + Send + 'static,
) -> Option<T> {
    let archive = shared.log_archive.clone()?;
    let work = tokio::task::spawn_blocking(move || work(&*archive));
    let done = tokio::time::timeout(limits::LOG_ARCHIVE_WAIT, work).await.ok().and_then(Result::ok);
    if done.is_none() {
        warn!("the log archive is not responding; logs may be lost");
    }
    done
}
