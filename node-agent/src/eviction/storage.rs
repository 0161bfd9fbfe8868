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

/// The signal for a pod that exceeds the size limit of an emptyDir volume.
const VOLUME_LIMIT: &str = "emptydirfs.limit";
/// The signal for a pod that exceeds the sum of its containers' limits.
const POD_LIMIT: &str = "ephemeralpodfs.limit";
/// The signal for a container that exceeds its limit.
const CONTAINER_LIMIT: &str = "ephemeralcontainerfs.limit";
/// The signals under which the kubelet counts evictions for storage limits.
pub(super) const SIGNALS: [&str; 3] = [VOLUME_LIMIT, POD_LIMIT, CONTAINER_LIMIT];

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

/// Returns the signal and upstream's eviction message if the pod exceeds a storage limit. `layers` is the
/// usage reported by the runtime. On a separate image disk, it counts only toward the pod's total.
pub async fn excess(
    options: &Options,
    pod: &Pod,
    layers: Usage,
    has_image_disk: bool,
) -> Option<(&'static str, String)> {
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
            let name = &volume.name;
            return Some((
                VOLUME_LIMIT,
                format!("Usage of EmptyDir volume {name:?} exceeds the limit \"{limit}\". "),
            ));
        }
    }
    let mut first_container = None;
    for (at, (role, container)) in spec::containers(pod).enumerate() {
        let layer = rank::bytes(layers.containers.get(&container.name).map_or(0, |(_, disk)| *disk));
        let logs = size(volumes.len() + at);
        total = total.plus(logs).plus(layer);
        let used = if has_image_disk { logs } else { logs.plus(layer) };
        let limit = spec::limit(container, STORAGE).filter(|limit| !limit.is_zero() && used > *limit);
        if let Some(limit) = limit.filter(|_| role != spec::Role::Init && first_container.is_none()) {
            let name = &container.name;
            let message =
                format!("Container {name} exceeded its local ephemeral storage limit \"{limit}\". ");
            first_container = Some((CONTAINER_LIMIT, message));
        }
    }
    // As upstream, a container without a limit adds nothing to the pod's.
    let allowed = resources::peak_total(pod, |c| Some(spec::limit(c, STORAGE).unwrap_or_default()));
    let Some(allowed) = allowed.filter(|allowed| !allowed.is_zero() && total > *allowed) else {
        return first_container;
    };
    let message =
        format!("Pod ephemeral local storage usage exceeds the total limit of containers {allowed}. ");
    Some((POD_LIMIT, message))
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
        assert_eq!(excess(&options, &of, Usage::default(), false).await, None);
        for file in ["etc-hosts", "containers/c/0"].map(|name| options.pod_dir("u").join(name)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(&file, vec![7; 2 << 20]).unwrap();
            assert!(
                excess(&options, &pod("5Mi", "1Mi"), Usage::default(), false).await.is_some(),
                "{file:?}"
            );
            fs::remove_file(file).unwrap();
        }
        fs::write(path.join("data"), vec![7; 2 << 20]).unwrap();
        let message = excess(&options, &of, Usage::default(), false).await.map(|(_, text)| text);
        assert_eq!(message.as_deref(), Some("Usage of EmptyDir volume \"v\" exceeds the limit \"1Mi\". "));
        let message = excess(&options, &pod("5Mi", "1Mi"), Usage::default(), false).await.unwrap().1;
        assert!(message.starts_with("Pod ephemeral local storage usage exceeds"), "{message}");
        let layers = Usage { containers: [("c".to_owned(), (0, 3 << 20))].into(), ..Usage::default() };
        let mut of = pod("5Mi", "1Mi");
        assert_eq!(excess(&options, &of, layers.clone(), false).await.unwrap().0, POD_LIMIT);
        let roomy = json!({"name": "roomy", "resources": {"limits": {"ephemeral-storage": "1Gi"}}});
        of.spec.as_mut().unwrap().containers.push(serde_json::from_value(roomy).unwrap());
        assert_eq!(excess(&options, &of, layers.clone(), true).await, None);
        let (_, message) = excess(&options, &of, layers, false).await.unwrap();
        assert_eq!(message, "Container c exceeded its local ephemeral storage limit \"1Mi\". ");
    }
}
