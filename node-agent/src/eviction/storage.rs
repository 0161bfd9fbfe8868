//! Ephemeral storage.
//!
//! Measures pods' disk usage: writable container layers, logs and emptyDir volumes.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use api::quantity::Quantity;
use k8s_openapi::api::core::v1::{Pod, Volume};

use super::{
    rank::{self, Usage},
    signal::Filesystem,
};
use crate::{
    options::Options,
    pod::start::WRITABLE_ENTRIES,
    resources, spec,
    sys::tree,
    volume::{self, scratch},
};

/// The resource name of local ephemeral storage.
const STORAGE: &str = "ephemeral-storage";

/// Measures the bytes and inodes of each path on a blocking thread.
async fn measure_paths(paths: Vec<PathBuf>) -> Vec<(u64, u64)> {
    let measure = move || paths.iter().map(|path| tree::measure(path)).collect();
    tokio::task::spawn_blocking(measure).await.unwrap_or_default()
}

/// Turns the usage of writable layers, which the runtime reports, into each pod's usage of `filesystem`.
/// Volumes that are mounted or linked inside a pod's directories are not counted.
pub(super) async fn attribute(
    options: &Options,
    pods: &[Arc<Pod>],
    filesystem: Filesystem,
    usage: &mut BTreeMap<String, Usage>,
) {
    match filesystem {
        Filesystem::Images => return,
        Filesystem::Node => {
            for layers in usage.values_mut() {
                (layers.disk_bytes, layers.inodes) = (0, 0);
            }
        }
        Filesystem::Shared => {}
    }
    for pod in pods {
        for (bytes, inodes) in
            measure_paths(vec![options.pod_dir(spec::uid(pod)), options.log_dir_of(pod)]).await
        {
            let usage = usage.entry(spec::uid(pod).to_owned()).or_default();
            usage.disk_bytes += bytes;
            usage.inodes += inodes;
        }
    }
}

fn size_limit(volume: &Volume) -> Option<Quantity> {
    let limit: Quantity = volume.empty_dir.as_ref()?.size_limit.as_ref()?.0.parse().ok()?;
    Some(limit).filter(|limit| !limit.is_zero())
}

/// Whether a pod can be evicted for exceeding an ephemeral storage limit or an emptyDir size limit.
pub fn is_limited(pod: &Pod) -> bool {
    let has_limit = scratch(pod).any(|volume| size_limit(volume).is_some())
        || spec::containers(pod).any(|(_, container)| spec::limit(container, STORAGE).is_some());
    has_limit && !spec::is_critical(pod)
}

/// Returns upstream's eviction message if the pod exceeds a storage limit. `layers` is the usage reported by
/// the runtime.
pub async fn excess(options: &Options, pod: &Pod, layers: Usage) -> Option<String> {
    let pod_dir = options.pod_dir(spec::uid(pod));
    let volumes: Vec<&Volume> = scratch(pod).collect();
    let containers: Vec<_> = spec::containers(pod).map(|(_, container)| container).collect();
    let paths = volumes.iter().map(|volume| volume::path(&pod_dir, volume));
    let paths = paths.chain(containers.iter().map(|c| options.log_dir_of(pod).join(&c.name)));
    let paths = paths.chain(WRITABLE_ENTRIES.map(|name| pod_dir.join(name)));
    let sizes = measure_paths(paths.collect()).await;
    let size = |at: usize| rank::bytes(sizes.get(at).map_or(0, |(bytes, _)| *bytes));
    let others = sizes.iter().skip(volumes.len() + containers.len());
    let mut total = rank::bytes(others.map(|(bytes, _)| *bytes).sum());
    for (at, volume) in volumes.iter().enumerate() {
        total = total.plus(size(at));
        if let Some(limit) = size_limit(volume).filter(|limit| size(at) > *limit) {
            return Some(format!(
                "Usage of EmptyDir volume {:?} exceeds the limit \"{limit}\". ",
                volume.name
            ));
        }
    }
    for (at, container) in containers.iter().enumerate() {
        let layer = layers.containers.get(&container.name).map_or(0, |(_, disk)| *disk);
        let used = size(volumes.len() + at).plus(rank::bytes(layer));
        total = total.plus(used);
        if let Some(limit) = spec::limit(container, STORAGE).filter(|limit| used > *limit) {
            let name = &container.name;
            return Some(format!(
                "Container {name} exceeded its local ephemeral storage limit \"{limit}\". "
            ));
        }
    }
    // As upstream, a container without a limit adds nothing to the pod's.
    let allowed = resources::peak_total(pod, |c| Some(spec::limit(c, STORAGE).unwrap_or_default()));
    let allowed = allowed.filter(|allowed| !allowed.is_zero() && total > *allowed)?;
    Some(format!("Pod ephemeral local storage usage exceeds the total limit of containers {allowed}. "))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn only_usage_of_the_full_filesystem_counts() {
        let directory = tempfile::tempdir().unwrap();
        let options = Options { root_dir: directory.path().into(), ..Options::default() };
        let pods = [Arc::new(serde_json::from_value::<Pod>(json!({"metadata": {"uid": "u"}})).unwrap())];
        fs::create_dir_all(options.pod_dir("u")).unwrap();
        fs::write(options.pod_dir("u").join("data"), vec![7; 2 << 20]).unwrap();
        for (filesystem, used_mib) in
            [(Filesystem::Shared, 7), (Filesystem::Node, 2), (Filesystem::Images, 5)]
        {
            let mut usage =
                BTreeMap::from([("u".to_owned(), Usage { disk_bytes: 5 << 20, ..Usage::default() })]);
            attribute(&options, &pods, filesystem, &mut usage).await;
            assert_eq!(usage["u"].disk_bytes >> 20, used_mib, "{filesystem:?}");
        }
    }

    #[tokio::test]
    async fn the_message_names_the_exceeded_storage_limit() {
        let directory = tempfile::tempdir().unwrap();
        let options = Options { root_dir: directory.path().into(), ..Options::default() };
        let pod = |volume_limit: &str, container_limit: &str| -> Pod {
            let json = json!({"metadata": {"uid": "u", "name": "p", "namespace": "ns"}, "spec": {
                "initContainers": [{"name": "unlimited"}],
                "containers": [{"name": "c", "resources": {"limits": {"ephemeral-storage": container_limit}}}],
                "volumes": [{"name": "v", "emptyDir": {"sizeLimit": volume_limit}}]}});
            serde_json::from_value(json).unwrap()
        };
        let of = pod("1Mi", "1Gi");
        let path = volume::path(&options.pod_dir("u"), scratch(&of).next().unwrap());
        fs::create_dir_all(&path).unwrap();
        assert!(is_limited(&of));
        let mut critical = of.clone();
        critical.spec.as_mut().unwrap().priority = Some(2_000_000_000);
        assert!(!is_limited(&critical));
        assert_eq!(excess(&options, &of, Usage::default()).await, None);
        for file in ["etc-hosts", "containers/c/0"].map(|name| options.pod_dir("u").join(name)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(&file, vec![7; 2 << 20]).unwrap();
            assert!(excess(&options, &pod("5Mi", "1Mi"), Usage::default()).await.is_some(), "{file:?}");
            fs::remove_file(file).unwrap();
        }
        fs::write(path.join("data"), vec![7; 2 << 20]).unwrap();
        let message = excess(&options, &of, Usage::default()).await;
        assert_eq!(message.as_deref(), Some("Usage of EmptyDir volume \"v\" exceeds the limit \"1Mi\". "));
        let message = excess(&options, &pod("5Mi", "1Mi"), Usage::default()).await.unwrap();
        assert!(message.starts_with("Pod ephemeral local storage usage exceeds"), "{message}");
        let layers = Usage { containers: [("c".to_owned(), (0, 3 << 20))].into(), ..Usage::default() };
        let message = excess(&options, &pod("5Mi", "1Mi"), layers).await.unwrap();
        assert_eq!(message, "Container c exceeded its local ephemeral storage limit \"1Mi\". ");
    }
}
