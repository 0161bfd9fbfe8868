//! Pod volume setup, refresh and teardown.
//!
//! Setup is idempotent. It runs at pod start, after an agent restart, and whenever a source changes. Volumes
//! are at `volumes/kubernetes.io~<plugin>/<volume name>` in the pod's directory. For a PersistentVolumeClaim,
//! this path may be a symlink, so that removing the pod's directory never deletes the data. Local volumes are
//! also mounted at the path where the kubelet would mount them.

pub mod atomic;
pub mod certificate;
pub mod csi;
mod error;
pub mod host;
mod kubelet_layout;
pub mod local;
pub mod mounts;
mod open_devices;
pub mod payload;
pub mod persistent;
pub mod token;
mod trust_bundle;
mod usage_stats;

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use api::quantity::Quantity;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod, Volume};

pub use self::error::{ClaimError, Error, Failure};
use self::{
    payload::Payload,
    persistent::{Ownership, Source},
};
use crate::{
    env::Facts,
    limits, resources,
    shared::Shared,
    spec,
    sys::{Kernel, kernel::Tmpfs, tree},
};

/// The credentials issued for one pod. Held in memory and requested again after an agent restart.
#[derive(Default)]
pub struct Credentials {
    /// Service account tokens.
    pub tokens: token::Tokens,
    /// Keys and certificates.
    pub certificates: certificate::Certificates,
}

/// The setup that a volume needs, computed without side effects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Work {
    /// Files that are written atomically.
    Files {
        /// The files to write.
        files: Payload,
        /// Where the files are stored.
        medium: Medium,
        /// The top-level directories of `files` that another volume is mounted on.
        covered: Vec<String>,
    },
    /// An emptyDir volume.
    Empty {
        /// Whether to use a tmpfs.
        memory: bool,
        /// The tmpfs size, in bytes.
        size_bytes: u64,
    },
    /// An emptyDir volume backed by huge pages.
    HugePages {
        /// The page size, in bytes.
        page_bytes: u64,
    },
    /// An emptyDir volume with an unknown medium. It is refused, unless an earlier version has created it.
    UnknownMedium(String),
    /// An image volume. Needs no setup, because the runtime mounts it.
    Image,
    /// A hostPath volume.
    Host {
        /// The path on the host.
        path: String,
        /// The hostPath type, such as `Directory`.
        r#type: String,
    },
    /// Data that outlives the pod.
    Persistent(Source),
}

impl Work {
    /// Whether the setup may apply the pod's `fsGroup` to any number of files.
    pub(crate) fn may_change_ownership(&self, pod: &Pod) -> bool {
        matches!(self, Self::Persistent(Source::Directory { .. } | Source::Local { .. }))
            && spec::fs_group(pod).is_some()
    }
}

/// The storage for a volume's generated files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Medium {
    /// The node's disk.
    Disk,
    /// A tmpfs, so that the files never reach a disk.
    Memory,
    /// A tmpfs, unless an earlier version has put the files on disk. A new mount would hide that directory from
    /// the agent, while running containers still read it.
    MemoryIfNew,
}

/// Determines how to set up a volume.
pub fn plan_setup(inputs: &payload::Inputs<'_>, volume: &Volume) -> Result<Work, Failure> {
    let failed = |error: Error| Failure::new(&volume.name, error);
    if let Some(files) = payload::of(inputs, volume) {
        let medium = match (&volume.config_map, &volume.downward_api) {
            (Some(_), _) => Medium::Disk,
            (None, Some(_)) => Medium::MemoryIfNew,
            (None, None) => Medium::Memory,
        };
        let files = files.map_err(failed)?;
        let covered = mounts::covered(inputs.facts.pod, &volume.name, &files);
        return Ok(Work::Files { files, medium, covered });
    }
    if let Some(empty) = &volume.empty_dir {
        return Ok(match empty.medium.as_deref().unwrap_or("") {
            // On disk, the size limit is enforced only by eviction.
            "" => Work::Empty { memory: false, size_bytes: 0 },
            "Memory" => Work::Empty { memory: true, size_bytes: memory_bytes(&inputs.facts, empty) },
            medium => match medium.strip_prefix("HugePages") {
                Some(size) if size.is_empty() || size.starts_with('-') => {
                    Work::HugePages { page_bytes: page_bytes(inputs.facts.pod, size).map_err(failed)? }
                }
                _ => Work::UnknownMedium(medium.to_owned()),
            },
        });
    }
    if volume.image.is_some() {
        return Ok(Work::Image);
    }
    if let Some(host) = &volume.host_path {
        let r#type = host.type_.clone().unwrap_or_default();
        return Ok(Work::Host { path: host.path.clone(), r#type });
    }
    if let Some(share) = &volume.nfs {
        return Ok(Work::Persistent(persistent::nfs(share, &[])));
    }
    Err(failed(Error::Unsupported))
}

/// Returns the size of a memory-backed emptyDir: the minimum of its size limit, the pod's memory limit and
/// the node's allocatable memory.
fn memory_bytes(facts: &Facts<'_>, empty: &EmptyDirVolumeSource) -> u64 {
    let requested = empty.size_limit.as_ref().and_then(|size| size.0.parse::<Quantity>().ok());
    let sizes = [
        requested.map_or(0, Quantity::units),
        resources::of_pod(facts.pod).memory_limit_in_bytes,
        facts.allocatable.memory_bytes,
    ];
    sizes.into_iter().filter(|size| *size > 0).min().and_then(|size| u64::try_from(size).ok()).unwrap_or(0)
}

/// Returns an emptyDir's huge page size: the suffix of its `HugePages` medium, such as `-2Mi`, or else the
/// only size that the pod requests.
fn page_bytes(pod: &Pod, named: &str) -> Result<u64, Error> {
    let bytes = |text: &str| u64::try_from(text.parse::<Quantity>().ok()?.units()).ok();
    let requested = resources::huge_pages(pod).into_keys();
    let requested: Vec<u64> =
        requested.filter_map(|name| bytes(name.strip_prefix(resources::HUGE_PAGES)?)).collect();
    match (named.strip_prefix('-').map(bytes), requested.as_slice()) {
        (None, [only]) => Ok(*only),
        (Some(Some(size)), _) if requested.contains(&size) => Ok(size),
        (None, [_, _, ..]) => Err(Error::AmbiguousPageSize),
        _ => Err(Error::PageSize(named.to_owned())),
    }
}

/// The emptyDir volumes of a pod that are on the node's disk.
pub fn scratch(pod: &Pod) -> impl Iterator<Item = &Volume> {
    let on_disk =
        |v: &&Volume| v.empty_dir.as_ref().is_some_and(|e| e.medium.as_deref().unwrap_or("").is_empty());
    spec::of(pod).volumes.iter().flatten().filter(on_disk)
}

/// Returns a volume's path on the host.
pub fn path(pod_dir: &Path, volume: &Volume) -> PathBuf {
    if let Some(host) = &volume.host_path {
        return PathBuf::from(&host.path);
    }
    pod_dir.join("volumes").join(format!("kubernetes.io~{}", plugin(volume))).join(&volume.name)
}

/// Returns the host path to mount into containers: the volume's path or, for claims, its symlink target.
pub fn root(pod_dir: &Path, volume: &Volume) -> PathBuf {
    let at = path(pod_dir, volume);
    // A hostPath may itself be a symlink, which the runtime resolves.
    let link = (plugin(volume) == persistent::PLUGIN).then(|| fs::read_link(&at).ok()).flatten();
    link.unwrap_or(at)
}

/// Returns a volume's plugin name, as used in metrics.
pub fn plugin_name(volume: &Volume) -> &'static str {
    match plugin(volume) {
        _ if volume.host_path.is_some() => "kubernetes.io/host-path",
        _ if volume.image.is_some() => "kubernetes.io/image",
        "configmap" => "kubernetes.io/configmap",
        "secret" => "kubernetes.io/secret",
        "projected" => "kubernetes.io/projected",
        "downward-api" => "kubernetes.io/downward-api",
        "nfs" => "kubernetes.io/nfs",
        persistent::PLUGIN => "kubernetes.io/persistent-volume-claim",
        _ => "kubernetes.io/empty-dir",
    }
}

fn plugin(volume: &Volume) -> &'static str {
    if volume.config_map.is_some() {
        "configmap"
    } else if volume.secret.is_some() {
        "secret"
    } else if volume.projected.is_some() {
        "projected"
    } else if volume.downward_api.is_some() {
        "downward-api"
    } else if volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some() || volume.csi.is_some() {
        persistent::PLUGIN
    } else if volume.nfs.is_some() {
        "nfs"
    } else {
        "empty-dir"
    }
}

/// Whether a volume is always mounted read-only.
pub fn is_read_only(volume: &Volume) -> bool {
    is_generated(volume)
        || volume.persistent_volume_claim.as_ref().is_some_and(|claim| claim.read_only == Some(true))
        || volume.csi.as_ref().is_some_and(|source| source.read_only == Some(true))
        || volume.nfs.as_ref().is_some_and(|share| share.read_only == Some(true))
}

/// Whether the agent generates the files of the volume from API objects.
pub(crate) fn is_generated(volume: &Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
}

/// Sets up a pod's volumes on a blocking thread.
pub async fn set_up(
    kernel: Arc<dyn Kernel>,
    pod: Arc<Pod>,
    pod_dir: PathBuf,
    works: Vec<(Volume, Work)>,
    now: Timestamp,
) -> Result<(), Failure> {
    let all = move || {
        let (group, ownership) = (spec::fs_group(&pod), Ownership::of(&pod));
        let mut failed = None;
        for (volume, work) in &works {
            let at = path(&pod_dir, volume);
            // Do not change the ownership of read-only volumes.
            let ownership = ownership.filter(|_| !is_read_only(volume));
            if let Err(error) = set_up_one(&*kernel, &at, work, (group, ownership), now) {
                failed.get_or_insert(Failure::new(&volume.name, error));
            }
        }
        failed.map_or(Ok(()), Err)
    };
    let crashed = |_| Failure::new("", Error::Interrupted);
    tokio::task::spawn_blocking(all).await.map_err(crashed)?
}

/// Awaits a change of ownership, and calls `warn` periodically while it is slow.
pub(crate) async fn with_warnings<T>(mut work: impl Future<Output = T> + Unpin, warn: impl Fn()) -> T {
    let mut patience = limits::OWNERSHIP_WARNING;
    loop {
        if let Ok(done) = tokio::time::timeout(patience, &mut work).await {
            return done;
        }
        warn();
        patience = limits::OWNERSHIP_WARNING_INTERVAL;
    }
}

fn set_up_one(
    kernel: &dyn Kernel,
    at: &Path,
    work: &Work,
    (group, ownership): (Option<u32>, Option<Ownership>),
    now: Timestamp,
) -> Result<(), Error> {
    let io = |e| Error::File(at.to_owned(), e);
    match work {
        Work::Files { files, medium, covered } => {
            create_dir(at, 0o755).map_err(io)?;
            let in_memory = match medium {
                Medium::Disk => false,
                Medium::Memory => true,
                Medium::MemoryIfNew => !atomic::is_written(at),
            };
            if in_memory && !kernel.is_mount_point(at).map_err(io)? {
                kernel.mount_tmpfs(at, Tmpfs { mode: 0o755, ..Tmpfs::default() }).map_err(io)?;
            }
            // An update replaces the directory behind a symlink, which would detach a mount on it.
            for name in covered.iter().filter(|_| !atomic::is_written(at)) {
                create_dir(&at.join(name), 0o755).map_err(io)?;
            }
            let share = || group.map_or(Ok(()), |group| kernel.own_by_group(at, group, true));
            atomic::write(at, files, now, share).map(drop).map_err(io)
        }
        Work::Empty { memory: false, .. } => create_empty_dir(kernel, at, group).map_err(io),
        Work::Empty { memory: true, size_bytes } => {
            create_dir(at, 0o777).map_err(io)?;
            if kernel.is_mount_point(at).map_err(io)? {
                return Ok(());
            }
            // Keep the sticky bit, which is the tmpfs default and matches the kubelet.
            let mode = if group.is_some() { 0o3777 } else { 0o1777 };
            kernel.mount_tmpfs(at, Tmpfs { size_bytes: *size_bytes, mode, group }).map_err(io)
        }
        Work::HugePages { page_bytes } => {
            create_dir(at, 0o777).map_err(io)?;
            if kernel.is_mount_point(at).map_err(io)? {
                return Ok(());
            }
            kernel.mount_hugetlbfs(at, *page_bytes).map_err(io)?;
            group.map_or(Ok(()), |group| kernel.own_by_group(at, group, false)).map_err(io)
        }
        Work::UnknownMedium(_) if at.exists() => Ok(()),
        Work::UnknownMedium(medium) => Err(Error::UnknownMedium(medium.clone())),
        Work::Image => Ok(()),
        Work::Host { path, r#type } => host::check(path, r#type),
        Work::Persistent(source) => {
            // A change of ownership could lock out the pod that already uses the volume.
            let ownership = ownership.filter(|_| kubelet_layout::group_in_use(kernel, at).is_none());
            persistent::set_up(kernel, at, source, ownership)?;
            if matches!(source, Source::Device(_)) {
                open_devices::hold(at);
            }
            kubelet_layout::mount(kernel, at);
            Ok(())
        }
    }
}

/// Creates a directory with exactly this mode, unless it exists.
fn create_dir(path: &Path, mode: u32) -> io::Result<()> {
    if path.exists() {
        return Ok(());
    }
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    tree::create(rustix::fs::CWD, path, mode)
}

/// Creates a directory that all of a pod's containers can write to. It is renamed into place when ready, so a
/// crash cannot leave it half initialized.
fn create_empty_dir(kernel: &dyn Kernel, at: &Path, group: Option<u32>) -> io::Result<()> {
    if at.exists() {
        return Ok(());
    }
    // This cannot collide with another volume, because volume names contain no dots.
    let fresh = at.with_extension("new");
    tree::remove(&fresh)?;
    create_dir(&fresh, 0o777)?;
    group.map_or(Ok(()), |group| kernel.own_by_group(&fresh, group, false))?;
    fs::rename(fresh, at)
}

/// Tears down all volumes of a terminated pod.
pub async fn tear_down_all(shared: &Arc<Shared>, pod_uid: &str) -> Result<(), Error> {
    let pod_dir = shared.options.pod_dir(pod_uid);
    // Free memory first, because a CSI driver can be slow or absent.
    unmount_sub_paths_and_memory(Arc::clone(&shared.kernel), pod_dir.clone()).await?;
    // CSI volumes precede the remaining mounts, because only their drivers may unmount them.
    csi::unmount::all(shared, pod_uid).await?;
    tear_down(Arc::clone(&shared.kernel), pod_dir).await
}

/// Whether a pod has volumes that have not been torn down.
pub(crate) fn any_left(pod_dir: &Path) -> bool {
    pod_dir.join("volumes").exists()
}

/// Unmounts a pod's memory-backed volumes, and its `subPath` bind mounts, which keep any volume in use.
async fn unmount_sub_paths_and_memory(kernel: Arc<dyn Kernel>, pod_dir: PathBuf) -> Result<(), Error> {
    let all = move || {
        // The mount table contains canonical paths.
        let pod_dir = pod_dir.canonicalize().unwrap_or(pod_dir);
        let sub_paths = pod_dir.join("subpaths");
        let plugins = ["empty-dir", "secret", "projected", "downward-api"]
            .map(|plugin| pod_dir.join(format!("volumes/kubernetes.io~{plugin}")));
        let mut points = kernel.mounts_below(&pod_dir).map_err(|e| Error::File(pod_dir, e))?;
        points.retain(|point| plugins.iter().chain([&sub_paths]).any(|dir| point.starts_with(dir)));
        for point in outermost(points) {
            kernel.unmount(&point).map_err(|e| Error::Operation("unmount", point.clone(), e))?;
            // Removing the mount point also detaches its copies in other mount namespaces, which would keep
            // the memory in use. After a failure, `tear_down` removes it.
            if plugins.iter().any(|dir| point.parent() == Some(dir)) {
                drop(fs::remove_dir(&point));
            }
        }
        Ok(())
    };
    tokio::task::spawn_blocking(all).await?
}

/// Unmounts all of a pod's mounts and removes its volumes. Never touches host paths. Idempotent.
pub async fn tear_down(kernel: Arc<dyn Kernel>, pod_dir: PathBuf) -> Result<(), Error> {
    let all = move || {
        open_devices::release(&pod_dir);
        let volumes = pod_dir.join("volumes");
        let io = |e| Error::File(volumes.to_owned(), e);
        for point in outermost(kernel.mounts_below(&pod_dir).map_err(io)?) {
            kernel.unmount(&point).map_err(|e| Error::Operation("unmount", point, e))?;
        }
        // Never delete files inside a volume that is still mounted.
        if let Some(left) = kernel.mounts_below(&pod_dir).map_err(io)?.first() {
            return Err(Error::StillMounted(left.clone()));
        }
        tree::remove(&volumes).map_err(io)
    };
    tokio::task::spawn_blocking(all).await?
}

/// Drops the mount points that are inside others. Unmounting one of those by itself would also unmount the
/// original that has propagated into a bind mount, such as a disk of the host or the volume of another pod.
fn outermost(mut points: Vec<PathBuf>) -> Vec<PathBuf> {
    points.sort();
    points.dedup_by(|later, outer| *later != *outer && later.starts_with(outer));
    points
}

/// Lists a directory. A path that is missing or is not a directory has no entries.
pub fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(dir) {
        Ok(all) => all.map(|entry| Ok(entry?.path())).collect(),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        Err(error) => Err(error),
    }
}

/// Treats the removal of a missing file as a success.
pub(crate) fn ignore_missing(outcome: io::Result<()>) -> io::Result<()> {
    match outcome {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{env::field::Allocatable, sys::kernel::Fake};

    #[test]
    fn memory_volumes_take_no_more_than_their_pod_may() {
        let check = |size: &str, limit: &str, expect: u64| {
            let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [
                {"name": "c", "resources": {"limits": {"memory": limit}}}]}});
            let pod: Pod = serde_json::from_value(pod).unwrap();
            let allocatable = Allocatable { cpu_millis: 1, memory_bytes: 4096, disk_bytes: 1 };
            let facts = Facts { pod: &pod, pod_ips: &[], host_ips: &[], allocatable: &allocatable };
            let empty = serde_json::from_value(json!({"medium": "Memory", "sizeLimit": size})).unwrap();
            assert_eq!(memory_bytes(&facts, &empty), expect, "{size} {limit}");
        };
        check("1Ki", "2Ki", 1024);
        check("3Ki", "2Ki", 2048);
        check("0", "2Ki", 2048);
        check("0", "0", 4096);
    }

    #[test]
    fn directories_are_created_atomically() {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().join("kubernetes.io~empty-dir/cache");
        // Simulate leftovers from a crash.
        fs::create_dir_all(at.with_extension("new").join("half")).unwrap();
        create_empty_dir(&Fake::default(), &at, Some(7)).unwrap();
        let mode = std::os::unix::fs::MetadataExt::mode(&fs::metadata(&at).unwrap());
        assert_eq!(mode & 0o7777, 0o777);
        assert_eq!(fs::read_dir(&at).unwrap().count(), 0);
        assert_eq!(fs::read_dir(at.parent().unwrap()).unwrap().count(), 1);
    }

    #[test]
    fn a_volume_uses_a_huge_page_size_requested_by_its_pod() {
        let (one, two) =
            (json!({"hugepages-2Mi": "4Mi"}), json!({"hugepages-2Mi": "4Mi", "hugepages-1Gi": "1Gi"}));
        for (limits, named, expected) in [
            (&one, "", Some(2 << 20)),
            (&two, "-1Gi", Some(1 << 30)),
            (&two, "", None),
            (&one, "-1Gi", None),
            (&json!({}), "", None),
        ] {
            let pod = json!({"spec": {"containers": [{"name": "c", "resources": {"limits": limits}}]}});
            assert_eq!(
                page_bytes(&serde_json::from_value(pod).unwrap(), named).ok(),
                expected,
                "{limits} {named}"
            );
        }
    }

    #[test]
    fn a_tmpfs_never_hides_the_files_of_an_earlier_version() {
        let (dir, kernel) = (tempfile::tempdir().unwrap(), Fake::default());
        let is_mounted = |name: &str, medium| {
            let (at, work) =
                (dir.path().join(name), Work::Files { files: Payload::new(), medium, covered: Vec::new() });
            set_up_one(&kernel, &at, &work, (None, None), Timestamp::UNIX_EPOCH).unwrap();
            kernel.is_mount_point(&at).unwrap()
        };
        assert!(is_mounted("new", Medium::MemoryIfNew));
        assert!(!is_mounted("old", Medium::Disk));
        assert!(!is_mounted("old", Medium::MemoryIfNew));
    }

    #[test]
    fn only_the_first_pod_of_a_local_volume_changes_its_group() {
        let (dir, kernel) = (tempfile::tempdir().unwrap(), Fake::default());
        let work = Work::Persistent(Source::Directory { path: dir.path().to_owned(), size_bytes: None });
        for group in [1, 2] {
            let at = dir.path().join(format!("pods/{group}/volumes/claim/data"));
            kubelet_layout::record(&at, Path::new("pv")).unwrap();
            let ownership = Ownership { group, only_on_mismatch: false };
            set_up_one(&kernel, &at, &work, (Some(group), Some(ownership)), Timestamp::UNIX_EPOCH).unwrap();
            assert_eq!(kernel.groups.lock()[dir.path()], 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_changes_of_ownership_are_reported() {
        for (seconds, expected) in [(29, 0), (31, 1), (91, 2)] {
            let (count, time) = (std::cell::Cell::new(0), std::time::Duration::from_secs(seconds));
            with_warnings(Box::pin(tokio::time::sleep(time)), || count.set(count.get() + 1)).await;
            assert_eq!(count.get(), expected, "{seconds}");
        }
    }

    #[test]
    fn a_mount_on_a_projected_directory_gets_a_permanent_mount_point() {
        let mounts = ["/etc/app/", "/etc/app/certs", "/etc/app/key", "/conf"].into_iter().enumerate();
        let mounts: Vec<_> =
            mounts.map(|(at, path)| json!({"name": at.to_string(), "mountPath": path})).collect();
        let pod = json!({"spec": {"containers": [{"name": "c", "volumeMounts": mounts}]}});
        let file = payload::File { data: Vec::new(), mode: 0o644, owner: None };
        let files: Payload = ["certs/ca", "conf/a", "key"].map(|path| (path.to_owned(), file.clone())).into();
        let covered = mounts::covered(&serde_json::from_value(pod).unwrap(), "0", &files);
        let (dir, work) =
            (tempfile::tempdir().unwrap(), Work::Files { files, medium: Medium::Disk, covered });
        set_up_one(&Fake::default(), dir.path(), &work, (None, None), Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(
            ["certs", "conf", "key"].map(|name| dir.path().join(name).is_symlink()),
            [false, true, true]
        );
    }

    #[test]
    fn huge_pages_get_the_group_of_their_pod() {
        let (dir, kernel) = (tempfile::tempdir().unwrap(), Fake::default());
        let work = Work::HugePages { page_bytes: 2 << 20 };
        set_up_one(&kernel, dir.path(), &work, (Some(7), None), Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(kernel.groups.lock()[dir.path()], 7);
    }
}
