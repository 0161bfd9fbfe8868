//! Resolves a pod's claims to PersistentVolumes and makes them available to the pod.
//!
//! A claim is resolved once per pod. Its volume is then symlinked or mounted in the pod's directory, and only
//! that path is checked afterward. An agent restart, an API outage or the claim's deletion therefore does not
//! affect a running pod.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::fs::{FileTypeExt, MetadataExt, symlink},
    path::{Path, PathBuf},
    sync::Arc,
};

use client::{Client, local_volumes::PROVISIONER, refs, volumes};
use futures::future::join_all;
use k8s_openapi::api::core::v1::{
    NFSVolumeSource, Node, PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec, Pod, Volume,
};
use tokio_util::sync::CancellationToken;

use super::{ClaimError, Error, Failure, Work, create_dir, csi, host, kubelet_layout, local, open_devices};
use crate::{limits, shared::Shared, spec, sys::Kernel};

/// The plugin name in the directory path of a pod's claims.
pub const PLUGIN: &str = "persistent-volume-claim";
/// PersistentVolume annotation: a supplemental group for the pods that use the volume.
const GROUP: &str = "pv.beta.kubernetes.io/gid";

/// PersistentVolume annotation: the older form of `mountOptions`, which takes precedence.
const MOUNT_OPTIONS: &str = "volume.beta.kubernetes.io/mount-options";

/// The storage that backs a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// A hostPath volume.
    Host {
        /// The path on the host.
        path: PathBuf,
        /// The hostPath type, such as `Directory`.
        r#type: String,
    },
    /// A host directory dedicated to the volume, whose ownership may be changed.
    Directory {
        /// The path on the host.
        path: PathBuf,
        /// The quota in bytes, for [volumes that the agent provisions](super::local).
        size_bytes: Option<u64>,
    },
    /// A host directory, or a block device with a filesystem. Which one is determined at mount time.
    Local {
        /// The path on the host.
        path: PathBuf,
        /// The file system of the device.
        fs_type: Option<String>,
        /// Mount options.
        options: Vec<String>,
        /// Whether a blank device may be formatted.
        may_format: bool,
    },
    /// A raw block device on the host.
    Device(PathBuf),
    /// An NFS export.
    Nfs {
        /// `server:/path`.
        share: String,
        /// Mount options.
        options: Vec<String>,
    },
}

impl Source {
    /// Keeps the agent from writing to the volume of a read-only claim, as it would to create a `subPath` on
    /// an NFS export or to format a disk.
    fn forbid_writes(&mut self) {
        match self {
            Self::Local { may_format, .. } => *may_format = false,
            Self::Nfs { options, .. } => options.push("ro".into()),
            Self::Host { .. } | Self::Directory { .. } | Self::Device(_) => {}
        }
    }
}

/// The `fsGroup` ownership to apply to a volume.
#[derive(Clone, Copy, Debug)]
pub struct Ownership {
    /// `fsGroup` of the pod.
    pub group: u32,
    /// Whether `fsGroupChangePolicy` is `OnRootMismatch`, which skips the change if the root already matches.
    pub only_on_mismatch: bool,
}

impl Ownership {
    /// Returns the ownership that a pod requests, if any.
    pub(super) fn of(pod: &Pod) -> Option<Self> {
        let context = spec::of(pod).security_context.as_ref();
        let policy = context.and_then(|context| context.fs_group_change_policy.as_deref());
        spec::fs_group(pod).map(|group| Self { group, only_on_mismatch: policy == Some("OnRootMismatch") })
    }
}

/// Whether all volumes of a pod that share the claim of `volume` are read-only. They share one CSI mount.
pub(super) fn is_claim_read_only(pod: &Pod, volume: &Volume) -> bool {
    let claim = volumes::claim_of(pod, volume);
    let needed = spec::needed_volumes(pod).into_iter();
    needed.filter(|other| volumes::claim_of(pod, other) == claim).all(super::is_read_only)
}

/// Converts an NFS volume source, adding the mount options in `more`.
pub fn nfs(source: &NFSVolumeSource, more: &[String]) -> Source {
    let mut options = more.to_vec();
    if source.read_only == Some(true) {
        options.push("ro".into());
    }
    // IPv6 addresses need brackets.
    let server = if source.server.contains(':') && !source.server.starts_with('[') {
        format!("[{}]", source.server)
    } else {
        source.server.clone()
    };
    Source::Nfs { share: format!("{server}:{}", source.path), options }
}

/// Resolves a pod's claims. Returns the work for volumes that need setup, and the names of those already set
/// up.
pub async fn resolve_claims(
    shared: &Shared,
    pod: &Arc<Pod>,
    pod_dir: &Path,
    is_refresh: bool,
    cancel: &CancellationToken,
) -> (BTreeMap<String, Result<Work, Failure>>, BTreeSet<String>) {
    let all = spec::needed_volumes(pod).into_iter();
    let is_elsewhere = |volume: &&Volume| volume.csi.is_some() || volumes::claim_of(pod, volume).is_some();
    let claims: Vec<Volume> = all.filter(is_elsewhere).cloned().collect();
    if claims.is_empty() {
        return Default::default();
    }
    let places: Vec<(String, PathBuf)> =
        claims.iter().map(|volume| (volume.name.clone(), super::path(pod_dir, volume))).collect();
    let (kernel, ours) = (Arc::clone(&shared.kernel), shared.options.volumes_dir());
    let devices: BTreeSet<String> =
        claims.iter().map(|volume| volume.name.clone()).filter(|name| uses(pod, name).1).collect();
    let plain = shared.csi.targets_without_mounts();
    // Use a blocking thread, because even checking a mount point hangs if its file server is unreachable.
    let find_settled = move || {
        // A path on the host may be on a file server, whose outage must not delay the pod's tokens.
        let is_foreign = |to: &Path| !to.starts_with(&ours) && !csi::layout::is_csi_path(to);
        let settled = places.into_iter().filter(|(_, at)| {
            fs::read_link(at).is_ok_and(|to| plain.contains(&to) || is_refresh && is_foreign(&to))
                || !unlink_if_stale(&*kernel, at, &ours) && is_settled(&*kernel, at)
        });
        let settled = settled.inspect(|(name, at)| {
            if devices.contains(name) {
                open_devices::hold(at);
            }
            kubelet_layout::mount(&*kernel, at);
        });
        settled.map(|(name, _)| name).collect::<BTreeSet<_>>()
    };
    let settled = tokio::task::spawn_blocking(find_settled).await.unwrap_or_default();
    let left = claims.iter().filter(|volume| !settled.contains(&volume.name));
    let works = left.map(|volume| async move {
        let failed = |error| Failure::new(&volume.name, error);
        let source = provide(shared, pod, volume, cancel).await;
        (volume.name.clone(), source.map(Work::Persistent).map_err(failed))
    });
    (join_all(works).await.into_iter().collect(), settled)
}

/// Resolves a volume to its source. CSI volumes are published before this returns.
async fn provide(
    shared: &Shared,
    pod: &Arc<Pod>,
    volume: &Volume,
    cancel: &CancellationToken,
) -> Result<Source, Error> {
    if let Some(of_driver) = csi::volume::Volume::of_pod(pod, volume) {
        return of_csi(shared, pod, &of_driver, cancel).await;
    }
    let claim = volumes::claim_of(pod, volume).unwrap_or_default();
    let found = tokio::time::timeout(limits::REFERENCE_TIMEOUT, find(shared, pod, volume, &claim)).await;
    let found = found.map_err(|_| Error::ClaimTimeout(claim.clone()))??;
    if let Some(group) = volumes::annotation(&found.metadata, GROUP).and_then(|id| id.parse::<i64>().ok()) {
        let path = group_file(&shared.options.pod_dir(spec::uid(pod)), volume);
        let record = move || {
            let created = path.parent().map_or(Ok(()), fs::create_dir_all);
            created
                .and_then(|()| durable_file::write(&path, group.to_string()))
                .map_err(|e| Error::File(path, e))
        };
        tokio::task::spawn_blocking(record).await??;
    }
    if let Some(of_driver) = csi::volume::Volume::of_persistent(&found, is_claim_read_only(pod, volume)) {
        let source = of_csi(shared, pod, &of_driver, cancel).await?;
        Box::pin(csi::expansion::on_mount(shared, pod, &claim, &of_driver)).await?;
        return Ok(source);
    }
    let is_single_pod = |spec: &PersistentVolumeSpec| {
        spec.local.is_some() && spec.access_modes.iter().flatten().any(|mode| mode == "ReadWriteOncePod")
    };
    let pod_dir = shared.options.pod_dir(spec::uid(pod));
    if found.spec.as_ref().is_some_and(is_single_pod) {
        let (pod_dir, name) = (pod_dir.clone(), refs::name(&found).to_owned());
        tokio::task::spawn_blocking(move || reserve(&pod_dir, &name)).await??;
    }
    let (copy, ours) = (Box::new(found.clone()), shared.options.volumes_dir());
    let mut source = tokio::task::spawn_blocking(move || source(&copy, &ours)).await??;
    if is_claim_read_only(pod, volume) {
        source.forbid_writes();
    }
    if matches!(source, Source::Directory { .. }) {
        let directory = local::Directory::new(&shared.options.root_dir);
        let open = Box::pin(local::open(
            &shared.client,
            directory,
            &shared.options.node_name,
            &found,
            volume.ephemeral.is_some(),
        ));
        let opened = tokio::time::timeout(limits::REFERENCE_TIMEOUT, open).await;
        opened.map_err(|_| Error::ClaimTimeout(claim))?.map_err(Box::new)?;
    }
    let (at, name) = (super::path(&pod_dir, volume), PathBuf::from(refs::name(&found)));
    if matches!(source, Source::Directory { .. } | Source::Local { .. }) {
        let kernel = Arc::clone(&shared.kernel);
        let record = move || {
            let recorded = kubelet_layout::record(&at, &name).map_err(|e| Error::File(at.clone(), e));
            recorded.map(|()| kubelet_layout::group_in_use(&*kernel, &at))
        };
        let in_use = tokio::task::spawn_blocking(record).await??;
        if let Some((wanted, present)) = spec::fs_group(pod).zip(in_use).filter(|(one, other)| one != other) {
            let text = format!(
                "The requested fsGroup is {wanted}, but another pod uses the volume {} with GID {present}",
                refs::name(&found)
            );
            shared.events(pod).warning("AlreadyMountedVolume", text);
        }
    } else if matches!(source, Source::Nfs { .. })
        // The pod's own NFS volumes have their paths in the same directory.
        && !spec::of(pod).volumes.iter().flatten().any(|own| own.nfs.is_some() && own.name == refs::name(&found))
    {
        let record = move || kubelet_layout::record_nfs(&at, &name).map_err(|e| Error::File(at.clone(), e));
        tokio::task::spawn_blocking(record).await??;
    }
    Ok(source)
}

/// Reserves a local `ReadWriteOncePod` volume for a pod until its volumes are torn down. The scheduler enforces
/// the mode too, but pods that set `nodeName` bypass it.
fn reserve(pod_dir: &Path, name: &str) -> Result<(), Error> {
    static RESERVING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let marker = |pod_dir: &Path| pod_dir.join(format!("volumes/kubernetes.io~{PLUGIN}/pv~reserved/{name}"));
    let (own, failed) = (marker(pod_dir), |e| Error::File(pod_dir.to_owned(), e));
    let _alone = RESERVING.lock();
    let pods = super::entries(pod_dir.parent().unwrap_or(pod_dir)).map_err(failed)?;
    if !own.exists() && pods.iter().any(|other| marker(other).exists()) {
        return Err(csi::Error::InUse.into());
    }
    fs::create_dir_all(own).map_err(failed)
}

/// Returns the supplemental groups that a pod's PersistentVolumes grant, once its volumes are set up.
pub fn groups(pod: &Pod, pod_dir: &Path) -> io::Result<Vec<i64>> {
    let mut groups = Vec::new();
    for volume in spec::of(pod).volumes.iter().flatten().filter(|volume| super::plugin(volume) == PLUGIN) {
        match fs::read_to_string(group_file(pod_dir, volume)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            text => groups.push(text?.parse::<i64>().map_err(io::Error::other)?),
        }
    }
    Ok(groups)
}

/// Returns the file that records a volume's [`GROUP`], so that containers can restart without the API server.
/// It cannot collide with a volume's path, because volume names contain no dots.
fn group_file(pod_dir: &Path, volume: &Volume) -> PathBuf {
    super::path(pod_dir, volume).with_extension("pv~gid")
}

async fn of_csi(
    shared: &Shared,
    pod: &Arc<Pod>,
    volume: &csi::volume::Volume,
    cancel: &CancellationToken,
) -> Result<Source, Error> {
    let given = Box::pin(csi::mount::set_up(shared, pod, volume, cancel));
    Ok(shared.measurements.storage_operation("volume_mount", "kubernetes.io/csi", given).await?)
}

/// Removes a pod's symlinks to `target`, so that the volume no longer counts as set up.
pub(super) fn unlink(pod_dir: &Path, target: &Path) -> io::Result<()> {
    let all = super::entries(&pod_dir.join(format!("volumes/kubernetes.io~{PLUGIN}")))?;
    all.into_iter().filter(|at| fs::read_link(at).is_ok_and(|to| to == target)).try_for_each(fs::remove_file)
}

fn is_settled(kernel: &dyn Kernel, at: &Path) -> bool {
    // Unlike `is_symlink`, this does not ask the file server of a mounted volume for attributes.
    fs::read_link(at).is_ok() || kernel.is_mount_point(at).unwrap_or(false)
}

/// Removes the symlink `at` if its volume is missing or the machine has rebooted. Returns whether either is
/// the case.
///
/// Removing the symlink repeats the setup with all its checks. [`local::open`] refuses a volume that is on hold
/// or was replaced while the machine was off. Once a missing directory reappears, it validates it and
/// withdraws the node's report that the volume's data is missing.
fn unlink_if_stale(kernel: &dyn Kernel, at: &Path, ours: &Path) -> bool {
    let is_stale = fs::read_link(at).is_ok_and(|to| {
        // CSI mounts do not survive a reboot, and a new mount is not proof that publishing succeeded. Do not
        // read attributes: an unreachable file server would block the refresh of the pod's tokens.
        if csi::layout::is_csi_path(&to) {
            return matches!(kernel.is_mount_point(&to), Ok(false));
        }
        // An error from a file server may be transient, and must not repeat the setup under a running pod.
        matches!(to.try_exists(), Ok(false))
            || to.starts_with(ours) && (!to.exists() || kubelet_layout::has_vanished(kernel, at))
    });
    if is_stale {
        // On failure, the pod's next mount attempt retries the removal.
        let _ = fs::remove_file(at);
    }
    is_stale
}

async fn find(shared: &Shared, pod: &Pod, volume: &Volume, name: &str) -> Result<PersistentVolume, Error> {
    let client: &Client = &shared.client;
    let namespace = spec::namespace(pod);
    let faulty = |why| Error::Claim(namespace.to_owned(), name.to_owned(), why);
    let claim: PersistentVolumeClaim =
        client.namespaced(namespace).get(name).await.map_err(ClaimError::Fetch).map_err(faulty)?;
    if volume.ephemeral.is_some() {
        volumes::check_owner(&claim, (namespace, spec::name(pod), spec::uid(pod)))?;
    }
    let bound = bound_volume(&claim).map_err(faulty)?;
    let fetch = |e| ClaimError::FetchVolume(bound.to_owned(), e);
    let found: PersistentVolume = client.all().get(bound).await.map_err(fetch).map_err(faulty)?;
    check(&found, &claim).map_err(faulty)?;
    check_mode(pod, &volume.name, &found)?;
    if found.spec.as_ref().is_some_and(|spec| spec.node_affinity.is_some()) {
        let node: Node = client.all().get(&shared.options.node_name).await.map_err(Error::FetchNode)?;
        // Pods that set `nodeName` bypass the scheduler's node affinity check.
        if !volumes::reaches(&found, spec::labels(&node.metadata)) {
            return Err(Error::NodeAffinity);
        }
    }
    Ok(found)
}

/// Returns the name of a claim's volume, if the claim is bound and cannot vanish under the pod.
fn bound_volume(claim: &PersistentVolumeClaim) -> Result<&str, ClaimError> {
    // The finalizer keeps a deleted claim for its scheduled pods, which must mount it again after a reboot.
    let is_protected =
        claim.metadata.finalizers.iter().flatten().any(|name| name == "kubernetes.io/pvc-protection");
    if refs::is_terminating(claim) && !is_protected {
        return Err(ClaimError::Deleting);
    }
    let is_bound = claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound");
    let name = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or("");
    if is_bound && !name.is_empty() { Ok(name) } else { Err(ClaimError::NotBound) }
}

fn check(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Result<(), ClaimError> {
    let name = refs::name(volume).to_owned();
    let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    match reference.map(|reference| reference.uid.as_deref().unwrap_or("")) {
        None => Err(ClaimError::NoClaimRef(name)),
        Some(uid) if uid != refs::uid(claim) => {
            Err(ClaimError::OtherClaim(name, uid.to_owned(), refs::uid(claim).to_owned()))
        }
        Some(_) => Ok(()),
    }
}

/// Refuses a block volume in `volumeMounts`, and a file system in `volumeDevices`.
fn check_mode(pod: &Pod, name: &str, volume: &PersistentVolume) -> Result<(), Error> {
    let mode = volume.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref());
    match (mode == Some("Block"), uses(pod, name)) {
        (true, (true, _)) => Err(Error::VolumeMode("Block", "volumeMounts")),
        (false, (_, true)) => Err(Error::VolumeMode("Filesystem", "volumeDevices")),
        _ => Ok(()),
    }
}

/// Whether a pod names a volume in any `volumeMounts`, and in any `volumeDevices`.
pub(super) fn uses(pod: &Pod, name: &str) -> (bool, bool) {
    let ephemeral = spec::ephemeral(pod);
    let all = || spec::init(pod).iter().chain(spec::regular(pod)).chain(&ephemeral);
    let is_mount = all().any(|one| one.volume_mounts.iter().flatten().any(|mount| mount.name == name));
    let is_device = all().any(|one| one.volume_devices.iter().flatten().any(|device| device.name == name));
    (is_mount, is_device)
}

/// Returns a PersistentVolume's source. `ours` is the directory of volumes that the agent provisions.
fn source(volume: &PersistentVolume, ours: &Path) -> Result<Source, Error> {
    let spec = volume.spec.clone().unwrap_or_default();
    let is_block = spec.volume_mode.as_deref() == Some("Block");
    let mut options = match volumes::annotation(&volume.metadata, MOUNT_OPTIONS) {
        Some(text) => text.split(',').map(str::to_owned).collect(),
        None => spec.mount_options.unwrap_or_default(),
    };
    options.retain(|option| !option.is_empty());
    if let Some(local) = spec.local {
        let path = PathBuf::from(local.path);
        if is_block {
            return Ok(Source::Device(path));
        }
        let name = refs::name(volume);
        let is_provisioned =
            volumes::annotation(&volume.metadata, volumes::PROVISIONED_BY) == Some(PROVISIONER);
        let is_ours = path.file_name() == Some(name.as_ref())
            && path.parent().is_some_and(|parent| parent == ours || is_provisioned && is_alias(parent, ours));
        // The path of a provisioned volume comes from a Node's annotation, which may be another node's.
        if !is_ours && is_provisioned {
            return Err(Error::ForeignPath(path, ours.join(name)));
        }
        let size = || u64::try_from(volumes::capacity(volume).units()).unwrap_or(0);
        return Ok(if is_ours {
            // Do not use `path`, because a symlink in it can change after the check.
            Source::Directory { path: ours.join(name), size_bytes: Some(size()) }
        } else {
            let may_format =
                !options.iter().flat_map(|option| option.split(',')).any(|option| option == "ro");
            Source::Local {
                path,
                fs_type: local.fs_type.filter(|name| !name.is_empty()),
                options,
                may_format,
            }
        });
    }
    match (spec.host_path, spec.nfs) {
        _ if is_block => Err(Error::NoBlockMode),
        (Some(host), _) => {
            Ok(Source::Host { path: host.path.into(), r#type: host.type_.unwrap_or_default() })
        }
        (None, Some(share)) => Ok(nfs(&share, &options)),
        (None, None) => Err(Error::NoPlugin),
    }
}

/// Whether two paths resolve to the same existing directory.
fn is_alias(one: &Path, other: &Path) -> bool {
    matches!((fs::canonicalize(one), fs::canonicalize(other)), (Ok(one), Ok(other)) if one == other)
}

/// Links or mounts a volume at `at`. Idempotent.
pub fn set_up(
    kernel: &dyn Kernel,
    at: &Path,
    source: &Source,
    ownership: Option<Ownership>,
) -> Result<(), Error> {
    if is_settled(kernel, at) {
        return Ok(());
    }
    let io = |e| Error::File(at.to_owned(), e);
    let target = match source {
        // Against the specification, a CSI driver may publish a single file.
        Source::Host { path, .. } | Source::Directory { path, .. }
            if csi::layout::is_csi_path(path) && path.is_file() =>
        {
            path
        }
        Source::Host { path, r#type } => {
            host::check(&path.to_string_lossy(), r#type)?;
            path
        }
        Source::Directory { path, size_bytes } => {
            let failed = |e| Error::File(path.to_owned(), e);
            let found = fs::metadata(path).map_err(|_| Error::PathMissing(path.clone()))?;
            if !found.is_dir() {
                return Err(Error::NotADirectory(path.clone()));
            }
            if let Some(size_bytes) = size_bytes {
                kernel.limit(path, *size_bytes).map_err(failed)?;
            }
            apply_ownership(kernel, path, ownership).map_err(failed)?;
            path
        }
        Source::Local { path, fs_type, options, may_format } => {
            // A symlink cannot have mount options.
            let needs_mount = |found: fs::Metadata| {
                found.file_type().is_block_device() || found.is_dir() && !options.is_empty()
            };
            if !fs::metadata(path).is_ok_and(needs_mount) {
                return set_up(
                    kernel,
                    at,
                    &Source::Directory { path: path.clone(), size_bytes: None },
                    ownership,
                );
            }
            create_dir(at, 0o755).map_err(io)?;
            let mounted = kernel.mount_disk(path, fs_type.as_deref(), options, *may_format, at);
            mounted.map_err(|e| Error::Operation("mount", path.clone(), e))?;
            // Unmount the volume if setting its ownership fails. Otherwise the next attempt would treat the
            // mounted volume as set up, and it would keep the wrong ownership.
            return apply_ownership(kernel, at, ownership)
                .inspect_err(|_| drop(kernel.unmount(at)))
                .map_err(io);
        }
        Source::Device(path) => {
            host::check(&path.to_string_lossy(), "BlockDevice")?;
            path
        }
        Source::Nfs { share, options } => {
            create_dir(at, 0o755).map_err(io)?;
            return kernel
                .mount_nfs(share, options, at)
                .map_err(|e| Error::Operation("mount", share.into(), e));
        }
    };
    if let Some(parent) = at.parent() {
        fs::create_dir_all(parent).map_err(io)?;
    }
    // An empty mount point remains if the volume had mount options before.
    super::ignore_missing(fs::remove_dir(at)).map_err(io)?;
    symlink(target, at).map_err(io)
}

/// Applies the pod's `fsGroup` to a volume, if set.
pub(super) fn apply_ownership(
    kernel: &dyn Kernel,
    top: &Path,
    ownership: Option<Ownership>,
) -> io::Result<()> {
    match ownership {
        Some(wanted) if must_change(&fs::metadata(top)?, wanted) => {
            kernel.own_by_group(top, wanted.group, false)
        }
        _ => Ok(()),
    }
}

/// Whether a volume needs a recursive ownership change.
fn must_change(top: &fs::Metadata, wanted: Ownership) -> bool {
    // Read, write and search permission for owner and group, plus setgid.
    const SHARED: u32 = 0o2770;
    let is_right = top.gid() == wanted.group && top.mode() & SHARED == SHARED;
    !(wanted.only_on_mismatch && is_right)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::sys::kernel::Fake;

    fn volume(spec: Value) -> PersistentVolume {
        serde_json::from_value(json!({"metadata": {"name": "v"}, "spec": spec})).unwrap()
    }

    #[test]
    fn a_volume_is_resolved_from_its_source() {
        let ours = Path::new("/data/volumes");
        let of = |spec: Value| source(&volume(spec), ours).map_err(|e| e.to_string());
        let directory = |path: &str, size_bytes| Ok(Source::Directory { path: path.into(), size_bytes });
        let ours_of_1_kib = json!({"capacity": {"storage": "1Ki"}, "local": {"path": "/data/volumes/v"}});
        assert_eq!(of(ours_of_1_kib), directory("/data/volumes/v", Some(1024)));
        let local = |path: &str, fs_type| {
            Ok(Source::Local { path: path.into(), fs_type, options: Vec::new(), may_format: true })
        };
        assert_eq!(of(json!({"local": {"path": "/data/volumes/w"}})), local("/data/volumes/w", None));
        let disk = json!({"local": {"path": "/dev/sdb", "fsType": "xfs"}});
        assert_eq!(of(disk), local("/dev/sdb", Some("xfs".into())));
        let device = json!({"volumeMode": "Block", "local": {"path": "/dev/sdb"}});
        assert_eq!(of(device), Ok(Source::Device("/dev/sdb".into())));
        let host = Source::Host { path: "/srv".into(), r#type: String::new() };
        assert_eq!(of(json!({"hostPath": {"path": "/srv"}})), Ok(host));
        let share = json!({"mountOptions": ["vers=4.1"], "nfs": {"server": "fd00::1", "path": "/x", "readOnly": true}});
        let options = vec!["vers=4.1".to_owned(), "ro".to_owned()];
        assert_eq!(of(share), Ok(Source::Nfs { share: "[fd00::1]:/x".into(), options }));
        assert!(of(json!({"volumeMode": "Block", "hostPath": {"path": "/srv"}})).is_err());
        assert_eq!(
            of(json!({"csi": {"driver": "d", "volumeHandle": "h"}})),
            Err("no volume plugin matched".into())
        );
    }

    #[test]
    fn a_provisioned_volume_must_be_in_the_volume_directory() {
        for (path, is_mounted) in [("/data/volumes/v", true), ("/data/volumes/other/v", false)] {
            let mut volume = volume(json!({"local": {"path": path}}));
            volume.metadata.annotations = Some([(volumes::PROVISIONED_BY.into(), PROVISIONER.into())].into());
            assert_eq!(source(&volume, Path::new("/data/volumes")).is_ok(), is_mounted, "{path}");
        }
    }

    #[test]
    fn only_bound_claims_are_used() {
        let of = |more: Value| {
            let mut claim =
                json!({"metadata": {"name": "c"}, "spec": {"volumeName": "v"}, "status": {"phase": "Bound"}});
            for (key, value) in more.as_object().unwrap() {
                claim[key] = value.clone();
            }
            let claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
            bound_volume(&claim).map(str::to_owned).map_err(|e| e.to_string())
        };
        assert_eq!(of(json!({})), Ok("v".into()));
        assert_eq!(of(json!({"status": {"phase": "Pending"}})), Err("PVC is not bound".into()));
        let ending = json!({"metadata": {"name": "c", "deletionTimestamp": "2026-01-01T00:00:00Z"}});
        let mut protected = ending.clone();
        protected["metadata"]["finalizers"] = json!(["kubernetes.io/pvc-protection"]);
        assert_eq!(of(ending), Err("PVC is being deleted".into()));
        assert_eq!(of(protected), Ok("v".into()));
    }

    #[test]
    fn directories_are_limited_and_linked_but_never_created() {
        let dir = tempfile::tempdir().unwrap();
        let kernel = Fake::default();
        let put = |name: &str, size_bytes| {
            let at = dir.path().join("pod/volumes/claim").join(name);
            let source = Source::Directory { path: dir.path().join(name), size_bytes };
            set_up(&kernel, &at, &source, None)
                .map(|()| fs::read_link(&at).unwrap())
                .map_err(|e| e.to_string())
        };
        assert!(put("new", Some(5)).unwrap_err().contains("does not exist"));
        fs::create_dir(dir.path().join("new")).unwrap();
        assert_eq!(put("new", Some(5)), Ok(dir.path().join("new")));
        assert_eq!(put("new", Some(5)), Ok(dir.path().join("new")));
        assert_eq!(kernel.limits.lock().get(&dir.path().join("new")), Some(&5));
        assert!(put("none", None).unwrap_err().contains("does not exist"));
        // Linked data survives the removal of the pod's directory.
        fs::write(dir.path().join("new/row"), "data").unwrap();
        fs::remove_dir_all(dir.path().join("pod")).unwrap();
        assert_eq!(fs::read_to_string(dir.path().join("new/row")).unwrap(), "data");
    }

    #[test]
    fn a_directory_that_replaces_a_lost_volume_is_checked_again() {
        let dir = tempfile::tempdir().unwrap();
        let (kernel, at, path) = (Fake::default(), dir.path().join("link"), dir.path().join("v"));
        symlink(&path, &at).unwrap();
        assert!(unlink_if_stale(&kernel, &at, Path::new("/other/volumes")));
        symlink(&path, &at).unwrap();
        assert!(unlink_if_stale(&kernel, &at, dir.path()));
        fs::create_dir(&path).unwrap();
        assert!(!is_settled(&kernel, &at));
        set_up(&kernel, &at, &Source::Directory { path, size_bytes: None }, None).unwrap();
        assert!(!unlink_if_stale(&kernel, &at, dir.path()) && is_settled(&kernel, &at));
    }

    #[test]
    fn an_unreadable_host_directory_stays_linked() {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().join("link");
        // Following this symlink fails with `ELOOP`.
        symlink(&at, &at).unwrap();
        assert!(!unlink_if_stale(&Fake::default(), &at, Path::new("/other/volumes")));
    }

    #[test]
    fn a_local_volume_is_checked_again_after_a_reboot() {
        let (dir, kernel, rebooted) = (tempfile::tempdir().unwrap(), Fake::default(), Fake::default());
        let (at, path) = (dir.path().join("pod/volumes/claim/data"), dir.path().join("v"));
        fs::create_dir(&path).unwrap();
        kubelet_layout::record(&at, Path::new("v")).unwrap();
        set_up(&kernel, &at, &Source::Directory { path, size_bytes: None }, None).unwrap();
        kubelet_layout::mount(&kernel, &at);
        assert!(!unlink_if_stale(&kernel, &at, dir.path()));
        assert!(unlink_if_stale(&rebooted, &at, dir.path()) && !is_settled(&rebooted, &at));
    }

    #[test]
    fn a_csi_volume_is_set_up_again_after_a_reboot() {
        let (dir, kernel, rebooted) = (tempfile::tempdir().unwrap(), Fake::default(), Fake::default());
        let (at, path) = (dir.path().join("link"), dir.path().join("kubernetes.io~csi/v/mount"));
        fs::create_dir_all(&path).unwrap();
        kernel.mount_tmpfs(&path, crate::sys::kernel::Tmpfs::default()).unwrap();
        set_up(&kernel, &at, &Source::Directory { path, size_bytes: None }, None).unwrap();
        // Only the kernel's knowledge of the mount is used.
        fs::remove_dir(fs::read_link(&at).unwrap()).unwrap();
        assert!(!unlink_if_stale(&kernel, &at, Path::new("/volumes")));
        assert!(unlink_if_stale(&rebooted, &at, Path::new("/volumes")));
        assert!(!is_settled(&kernel, &at), "the driver's mount alone does not complete the setup");
    }

    #[test]
    fn only_a_csi_volume_may_be_a_file() {
        let dir = tempfile::tempdir().unwrap();
        for (plugin, is_accepted) in [("kubernetes.io~csi", true), ("other", false)] {
            let (at, path) = (dir.path().join(plugin).join("link"), dir.path().join(plugin).join("mount"));
            fs::create_dir(dir.path().join(plugin)).unwrap();
            fs::write(&path, "").unwrap();
            let source = Source::Host { path, r#type: "Directory".into() };
            assert_eq!(set_up(&Fake::default(), &at, &source, None).is_ok(), is_accepted);
        }
    }

    #[test]
    fn ownership_is_changed_only_on_root_mismatch() {
        let dir = tempfile::tempdir().unwrap();
        let top = fs::metadata(dir.path()).unwrap();
        let wanted = |group, only_on_mismatch| Ownership { group, only_on_mismatch };
        assert!(must_change(&top, wanted(top.gid(), false)));
        // A new temporary directory lacks the required group permissions.
        assert!(must_change(&top, wanted(top.gid(), true)));
        fs::set_permissions(dir.path(), std::os::unix::fs::PermissionsExt::from_mode(0o2770)).unwrap();
        let top = fs::metadata(dir.path()).unwrap();
        assert!(!must_change(&top, wanted(top.gid(), true)));
        assert!(must_change(&top, wanted(top.gid() + 1, true)));
    }

    #[test]
    fn a_provisioned_volume_follows_a_moved_directory_but_cannot_be_renamed() {
        let dir = tempfile::tempdir().unwrap();
        let ours = dir.path().join("new");
        fs::create_dir(&ours).unwrap();
        symlink(&ours, dir.path().join("old")).unwrap();
        let of = |path: &str| {
            let mut volume = volume(json!({"local": {"path": dir.path().join(path)}}));
            volume.metadata.annotations = Some([(volumes::PROVISIONED_BY.into(), PROVISIONER.into())].into());
            source(&volume, &ours)
        };
        assert!(matches!(of("old/v"), Ok(Source::Directory { path, .. }) if path == ours.join("v")));
        for path in ["v", "new/original"] {
            assert!(matches!(of(path), Err(Error::ForeignPath(..))), "{path}");
        }
    }

    #[test]
    fn a_single_pod_volume_is_reserved_until_teardown() {
        let dir = tempfile::tempdir().unwrap();
        let is_free = |pod: &str, name: &str| reserve(&dir.path().join(pod), name).is_ok();
        assert!(is_free("one", "pv") && is_free("one", "pv") && is_free("two", "other"));
        assert!(!is_free("two", "pv"));
        fs::remove_dir_all(dir.path().join("one/volumes")).unwrap();
        assert!(is_free("two", "pv"));
    }

    #[test]
    fn a_local_volume_follows_its_mount_options() {
        let (dir, kernel) = (tempfile::tempdir().unwrap(), Fake::default());
        let mut volume = volume(json!({"mountOptions": ["sync"], "local": {"path": dir.path()}}));
        volume.metadata.annotations = Some([(MOUNT_OPTIONS.into(), "ro,,noatime".into())].into());
        let found = source(&volume, Path::new("/data/volumes")).unwrap();
        let (path, options) = (dir.path().to_owned(), vec!["ro".to_owned(), "noatime".to_owned()]);
        assert_eq!(found, Source::Local { path, fs_type: None, options, may_format: false });
        let at = dir.path().join("pod/data");
        set_up(&kernel, &at, &found, None).unwrap();
        assert!(kernel.is_mount_point(&at).unwrap());
        // The options are removed, and the machine reboots.
        let plain = Source::Directory { path: dir.path().to_owned(), size_bytes: None };
        set_up(&Fake::default(), &at, &plain, None).unwrap();
        assert!(at.is_symlink());
    }

    #[test]
    fn a_read_only_claim_mounts_nfs_read_only() {
        let share = |options: Vec<String>| Source::Nfs { share: "nas:/x".into(), options };
        let mut source = share(vec!["hard".into()]);
        source.forbid_writes();
        assert_eq!(source, share(vec!["hard".into(), "ro".into()]));
    }
}
