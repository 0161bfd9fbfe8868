//! The kubelet's well-known paths, which log collectors, storage drivers and device plugins hard-code in
//! their manifests.
//!
//! | path | where the files are |
//! |---|---|
//! | `/var/lib/kubelet/*` | some subdirectories of the agent's directory |
//! | `/var/log/pods`, `/var/log/containers` | `logs/pods` and `logs/containers` in it |
//!
//! A node on a dedicated machine bind-mounts its directories at these paths. Symlinks would not do: the mount
//! table, which the node exporter filters by path, lists resolved paths, and a link would dangle in a
//! container that mounts only `/var/log`. Nodes that share a machine publish nothing; for their pods,
//! `/var/log` maps to the node's `logs` directory.

#[cfg(target_os = "linux")]
mod publish;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use k8s_openapi::api::core::v1::Pod;

#[cfg(target_os = "linux")]
pub use self::publish::{publish_logs, publish_root, withdraw};
use crate::{options::Options, spec};

/// The well-known path of the agent's root directory.
pub const KUBELET: &str = "/var/lib/kubelet";
/// The well-known path of the node's logs.
pub const LOGS: &str = "/var/log";

/// Resolves a well-known path under `host_root`.
fn on_host(host_root: &Path, path: &str) -> PathBuf {
    host_root.join(path.trim_start_matches('/'))
}

/// Returns the directory that serves as this node's `/var/log`.
pub fn node_logs(options: &Options) -> PathBuf {
    options.host_root.as_deref().map_or_else(|| options.logs_dir(), |root| on_host(root, LOGS))
}

/// Replaces the prefix `old` of `path` with `new`. Returns `None` if the prefix does not match.
pub fn replace_prefix(path: &Path, old: &str, new: &Path) -> Option<PathBuf> {
    // `join` with an empty path would add a trailing slash.
    Some(new.components().chain(path.strip_prefix(old).ok()?.components()).collect())
}

/// Rewrites well-known paths in a pod's hostPath volumes to this node's directories.
pub fn localize(options: &Options, pod: Arc<Pod>) -> Arc<Pod> {
    let here = |text: &str| {
        let path = Path::new(text);
        let here = replace_prefix(path, KUBELET, options.kubelet_dir());
        here.or_else(|| replace_prefix(path, LOGS, &node_logs(options))).filter(|here| here != path)
    };
    let mut hosts = spec::of(&pod).volumes.iter().flatten().filter_map(|volume| volume.host_path.as_ref());
    if !hosts.any(|host| here(&host.path).is_some()) {
        return pod;
    }
    let mut pod = Arc::unwrap_or_clone(pod);
    let volumes = pod.spec.iter_mut().flat_map(|spec| spec.volumes.iter_mut().flatten());
    for host in volumes.filter_map(|volume| volume.host_path.as_mut()) {
        if let Some(here) = here(&host.path) {
            host.path = here.to_string_lossy().into_owned();
        }
    }
    Arc::new(pod)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn manifests_find_the_directories_of_their_own_node() {
        let pod = |path: &str| -> Arc<Pod> {
            let volumes = json!([{"name": "a", "hostPath": {"path": path}}, {"name": "b", "emptyDir": {}}]);
            Arc::new(serde_json::from_value(json!({"spec": {"containers": [], "volumes": volumes}})).unwrap())
        };
        let shared = Options { root_dir: "/data/agent".into(), ..Options::default() };
        let alone = Options { host_root: Some("/".into()), ..shared.clone() };
        let published = Options { published_root: Some(KUBELET.into()), ..alone.clone() };
        for (options, written, here) in [
            (&shared, "/var/lib/kubelet/pods", "/data/agent/pods"),
            (&shared, "/var/log/", "/data/agent/logs"),
            (&shared, "/var/log/containers", "/data/agent/logs/containers"),
            (&shared, "/var/logs", "/var/logs"),
            (&alone, "/var/lib/kubelet", "/data/agent"),
            (&published, "/var/lib/kubelet/pods", "/var/lib/kubelet/pods"),
            (&alone, "/var/log", "/var/log"),
        ] {
            assert_eq!(localize(options, pod(written)), pod(here), "{written}");
        }
    }
}
