//! Directories of volumes that are no more or have grown. The controllers write their names on the Node, see
//! [`client::local_volumes`]; the agent removes the data or lets the directory hold more, then removes the name.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use api::quantity::Quantity;
use client::{error::chain, local_volumes};
use k8s_openapi::api::core::v1::Node;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{
    limits,
    shared::Shared,
    sys::{Kernel, tree},
    volume::{entries, persistent},
};

/// Looks now and then until shutdown.
pub async fn run(shared: Arc<Shared>, shutdown: CancellationToken) {
    let work = async {
        loop {
            tokio::time::sleep(limits::VOLUME_GC).await;
            let has_work = |node: Arc<Node>| {
                local_volumes::removed(&node).count() + local_volumes::grown(&node).count() > 0
            };
            if shared.own_node.find("", &shared.options.node_name).is_some_and(has_work)
                && let Err(error) = collect(&shared).await
            {
                warn!(error = chain(&error), "deleted local volumes could not be listed");
            }
        }
    };
    shutdown.run_until_cancelled(work).await;
}

/// Does what the Node says.
pub async fn collect(shared: &Shared) -> Result<(), client::Error> {
    let name = &shared.options.node_name;
    // Before it is registered there is no Node, and nothing to do.
    let Some(node) = shared.client.find::<Node>("", name).await? else { return Ok(()) };
    let doomed: Vec<String> = local_volumes::removed(&node).map(str::to_owned).collect();
    let grown: Vec<(String, u64)> =
        local_volumes::grown(&node).map(|(name, size)| (name.to_owned(), bytes(size))).collect();
    if doomed.is_empty() && grown.is_empty() {
        return Ok(());
    }
    let (grown, removed) = shared.host.update_local_volumes(shared, grown, doomed).await;
    let said = [(local_volumes::GROWN, grown), (local_volumes::REMOVED, removed)];
    for (prefix, volume) in
        said.into_iter().flat_map(|(prefix, all)| all.into_iter().map(move |v| (prefix, v)))
    {
        let patch = json!({"metadata": {"annotations": {format!("{prefix}{volume}"): null}}});
        shared.client.merge::<Node>("", name, &patch).await?;
        info!(
            volume,
            removed = prefix == local_volumes::REMOVED,
            "did what the node was told about a volume"
        );
    }
    Ok(())
}

/// Lets directories of this machine hold more, and removes others. Answers which have grown and which are gone.
pub(crate) async fn update(
    shared: &Shared,
    grown: Vec<(String, u64)>,
    doomed: Vec<String>,
) -> (Vec<String>, Vec<String>) {
    let (pods, volumes) = (shared.options.pods_dir(), shared.options.volumes_dir());
    let kernel = Arc::clone(&shared.kernel);
    let work = move || (grow(&*kernel, &volumes, grown), remove(&pods, &volumes, doomed));
    tokio::task::spawn_blocking(work).await.unwrap_or_default()
}

fn bytes(size: &str) -> u64 {
    size.parse::<Quantity>().map_or(0, |size| u64::try_from(size.units()).unwrap_or(0))
}

/// The directory of a volume. Its name is somebody else's word, and must not lead out of ours.
fn directory(volumes: &Path, name: &str) -> Option<PathBuf> {
    let path = volumes.join(name);
    (path.parent() == Some(volumes) && path.file_name() == Some(name.as_ref())).then_some(path)
}

/// Lets the directories of volumes hold more, and answers with which that is done. One that is not there yet gets its size when it is made.
fn grow(kernel: &dyn Kernel, volumes: &Path, grown: Vec<(String, u64)>) -> Vec<String> {
    let is_done = |(name, size): &(String, u64)| {
        let Some(path) = directory(volumes, name) else { return true };
        match kernel.limit(&path, *size) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                warn!(path = %path.display(), %error, "a volume could not be expanded");
                false
            }
            _ => true,
        }
    };
    grown.into_iter().filter(is_done).map(|(name, _)| name).collect()
}

/// Removes the data of volumes, and answers of which nothing is left.
fn remove(pods: &Path, volumes: &Path, doomed: Vec<String>) -> Vec<String> {
    let used = match used(pods) {
        Ok(used) => used,
        Err(error) => {
            warn!(%error, "cannot tell which volumes pods use");
            return Vec::new();
        }
    };
    let mut removed = Vec::new();
    for name in doomed {
        let path = directory(volumes, &name);
        if path.as_ref().is_some_and(|path| used.contains(path)) {
            continue;
        }
        match path.as_deref().map_or(Ok(()), tree::remove) {
            Ok(()) => removed.push(name),
            Err(error) => warn!(volume = name, %error, "the data of a deleted volume could not be removed"),
        }
    }
    removed
}

/// Where the volumes of pods lead that are still on this node: a pod that was deleted by force may run on for a while.
fn used(pods: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let mut used = BTreeSet::new();
    let folder = format!("volumes/kubernetes.io~{}", persistent::PLUGIN);
    for pod in entries(pods)? {
        for link in entries(&pod.join(&folder))? {
            used.extend(fs::read_link(link));
        }
    }
    Ok(used)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::sys::kernel::Fake;

    #[test]
    fn directories_hold_more_when_their_volumes_have_grown() {
        let dir = tempfile::tempdir().unwrap();
        let kernel = Fake::default();
        let all = [("v", "3Gi"), ("../out", "1Gi")].map(|(name, size)| (name.to_owned(), bytes(size)));
        assert_eq!(grow(&kernel, dir.path(), all.into()), ["v", "../out"]);
        assert_eq!(
            kernel.limits.lock().clone().into_iter().collect::<Vec<_>>(),
            [(dir.path().join("v"), 3 << 30)]
        );
    }

    #[test]
    fn data_goes_when_no_pod_has_it_any_more() {
        let dir = tempfile::tempdir().unwrap();
        let (pods, volumes) = (dir.path().join("pods"), dir.path().join("volumes"));
        let links = pods.join("uid/volumes/kubernetes.io~persistent-volume-claim");
        fs::create_dir_all(&links).unwrap();
        for name in ["used", "free", "kept"] {
            fs::create_dir_all(volumes.join(name).join("data")).unwrap();
        }
        fs::create_dir(dir.path().join("precious")).unwrap();
        symlink(volumes.join("used"), links.join("v")).unwrap();
        let go =
            |names: &[&str]| remove(&pods, &volumes, names.iter().map(|name| (*name).to_owned()).collect());
        // What leads elsewhere is forgotten and not followed.
        assert_eq!(
            go(&["used", "free", "gone", "../precious", "..", ""]),
            ["free", "gone", "../precious", "..", ""]
        );
        let left = |name: &str| volumes.join(name).exists();
        assert_eq!((left("used"), left("free"), left("kept")), (true, false, true));
        assert!(dir.path().join("precious").exists());
        fs::remove_dir_all(pods.join("uid")).unwrap();
        assert_eq!(go(&["used"]), ["used"]);
        assert!(!left("used"));
    }
}
