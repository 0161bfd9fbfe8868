//! The seam to what keeps the logs of containers after the agent has removed them.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use api::log_search::{Found, Search};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;
use tracing::warn;

use crate::{limits, shared::Shared};

/// Keeps logs beyond their container. `dir` is the log directory of a pod. All methods but `search` may block.
pub trait LogArchive: Send + Sync {
    /// Says whose logs are in a directory. It is repeated now and then, since labels change.
    fn describe(&self, dir: &Path, pod: &Pod);

    /// Files of this directory are about to be removed.
    fn keep(&self, dir: &Path);

    /// The disk is short of space: drops some logs of the namespaces that retain more than the largest evictable pod uses.
    /// Returns false if there are none to drop.
    fn shrink(&self, largest_pod_bytes: u64) -> bool;

    /// One page of the lines that match.
    fn search(&self, search: Search) -> BoxFuture<'static, io::Result<Found>>;
}

/// Tells the archive about these pods.
pub(crate) async fn describe(shared: &Shared, pods: Vec<Arc<Pod>>) {
    if shared.log_archive.is_none() {
        return;
    }
    let dir = |pod: &Pod| shared.options.log_dir_of(pod);
    let pods: Vec<(PathBuf, Arc<Pod>)> = pods.into_iter().map(|pod| (dir(&pod), pod)).collect();
    call(shared, move |archive| pods.iter().for_each(|(dir, pod)| archive.describe(dir, pod))).await;
}

/// To be called before files are removed from the log directory of a pod.
pub(crate) async fn keep(shared: &Shared, dir: &Path) {
    let dir = dir.to_owned();
    call(shared, move |archive| archive.keep(&dir)).await;
}

/// Whether the archive has dropped something.
pub(crate) async fn shrink(shared: &Shared, largest_pod_bytes: u64) -> bool {
    call(shared, move |archive| archive.shrink(largest_pod_bytes)).await == Some(true)
}

/// No pod waits long for the archive, and none fails because of it.
async fn call<T: Send + 'static>(
    shared: &Shared,
    work: impl FnOnce(&dyn LogArchive) -> T + Send + 'static,
) -> Option<T> {
    let archive = shared.log_archive.clone()?;
    let work = tokio::task::spawn_blocking(move || work(&*archive));
    let done = tokio::time::timeout(limits::LOG_ARCHIVE_WAIT, work).await.ok().and_then(Result::ok);
    if done.is_none() {
        warn!("the archive of logs does not answer; logs may be lost");
    }
    done
}
