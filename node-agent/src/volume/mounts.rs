//! Volume mounts.
//!
//! Maps host paths to container paths.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    os::fd::{AsFd, OwnedFd},
    path::{Path, PathBuf},
};

use k8s_openapi::api::core::v1::{Container, Pod, VolumeDevice, VolumeMount};
use rustix::{
    fs::{FileType, OFlags, fstat},
    io::Errno,
};

use super::{
    csi, kubelet_layout,
    payload::{Payload, normalize_relative},
    persistent,
};
use crate::{
    budget::{Budget, Exceeded},
    cri::v1,
    env::expand,
    limits, spec,
    sys::{kernel::Kernel, lookup, tree},
};

/// The pulled images of image volumes, by volume name.
pub type Images = BTreeMap<String, v1::ImageSpec>;

/// Why a volume cannot be mounted in a container.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("volume {0:?} does not exist")]
    NoVolume(String),
    #[error("the data of volume {0:?} is missing")]
    DataMissing(String),
    #[error("device of volume {0:?}")]
    Device(String, #[source] io::Error),
    #[error("volume {0:?} requested recursive read-only mode, but it is not supported by the runtime")]
    NoRecursiveReadOnly(String),
    #[error("missing value for {0:?}")]
    MissingVariable(String),
    #[error("subPath {0:?} must be relative and may not contain '..'")]
    InvalidSubPath(String),
    #[error("subPath {0:?} leads out of its volume")]
    SubPathEscapes(String),
    #[error("failed to prepare subPath {0:?}")]
    PrepareSubPath(String, #[source] io::Error),
    #[error("failed to create the mount point {0:?} inside another volume")]
    MountPoint(String, #[source] io::Error),
    #[error(transparent)]
    Budget(#[from] Exceeded),
}

/// Returns the CRI mounts for a container's `volumeMounts`. `variables` is its environment, for
/// `subPathExpr`. Creates `subPath` directories, so it must run after volume setup.
pub fn of(
    pod: &Pod,
    container: &Container,
    pod_dir: &Path,
    variables: &[(String, String)],
    images: &Images,
    kernel: &dyn Kernel,
) -> Result<Vec<v1::Mount>, Error> {
    let mounts = container.volume_mounts.iter().flatten().enumerate();
    let place = |at: usize| pod_dir.join("subpaths").join(&container.name).join(at.to_string());
    // Existing directories count too. Otherwise, each retry would create more of them.
    let budget = Budget::of_container("the directories of subPaths and nested mounts", pod);
    let variables = crate::env::by_name(variables);
    let one = |(at, mount): (usize, &VolumeMount)| -> Result<v1::Mount, Error> {
        let sub = sub_path(&variables, mount)?;
        charge(&budget, Path::new(sub.as_deref().unwrap_or_default()))?;
        match images.get(&mount.name) {
            Some(image) => Ok(of_image(sub, mount, image)),
            None => one(pod, pod_dir, sub.as_deref(), mount, kernel, &place(at)),
        }
    };
    let mounts = mounts.map(one).collect::<Result<Vec<_>, _>>()?;
    for (requested, outer) in container.volume_mounts.iter().flatten().zip(&mounts) {
        let mut volumes = spec::of(pod).volumes.iter().flatten();
        if volumes.any(|volume| volume.name == requested.name && super::is_generated(volume)) {
            create_nested_mount_points(outer, &mounts, &budget)?;
        }
    }
    Ok(mounts)
}

/// Charges the directories of a path. The agent creates them, so no limit of the pod applies to them.
fn charge(budget: &Budget, path: &Path) -> Result<(), Exceeded> {
    budget.spend(path.components().count() * limits::DIRECTORY_BYTES)
}

/// Returns the top-level directories in a volume's `files` that a container mounts another volume on.
pub(super) fn covered(pod: &Pod, volume: &str, files: &Payload) -> Vec<String> {
    let directories: BTreeSet<&str> = files.keys().filter_map(|path| Some(path.split_once('/')?.0)).collect();
    let mut found = Vec::new();
    for (_, container) in spec::containers(pod) {
        let mounts = || container.volume_mounts.iter().flatten();
        let is_whole = |mount: &&VolumeMount| {
            let parts = [&mount.sub_path, &mount.sub_path_expr];
            mount.name == volume && parts.into_iter().flatten().all(String::is_empty)
        };
        let roots: BTreeSet<&Path> =
            mounts().filter(is_whole).map(|mount| Path::new(&mount.mount_path)).collect();
        let paths = mounts().map(|mount| Path::new(&mount.mount_path));
        let nested = paths.filter(|path| path.parent().is_some_and(|parent| roots.contains(parent)));
        let names = nested.filter_map(|path| path.file_name()?.to_str());
        found.extend(names.filter(|name| directories.contains(name)).map(str::to_owned));
    }
    found
}

/// Creates nested mount points inside an agent-generated volume. The runtime cannot create them because it
/// mounts the volume read-only.
fn create_nested_mount_points(outer: &v1::Mount, all: &[v1::Mount], budget: &Budget) -> Result<(), Error> {
    for inner in all {
        let relative = Path::new(&inner.container_path).strip_prefix(&outer.container_path).ok();
        let relative =
            relative.and_then(|path| normalize_relative(path.to_str()?)).filter(|path| path != Path::new(""));
        let Some(relative) = relative else { continue };
        charge(budget, &relative)?;
        let path = Path::new(&outer.host_path).join(relative);
        if path.exists() {
            continue;
        }
        let created = if std::fs::metadata(&inner.host_path).is_ok_and(|source| !source.is_dir()) {
            path.parent()
                .map_or(Ok(()), std::fs::create_dir_all)
                .and_then(|()| super::atomic::create_mount_point(&path))
        } else {
            std::fs::create_dir_all(&path)
        };
        created.map_err(|error| Error::MountPoint(inner.container_path.clone(), error))?;
    }
    Ok(())
}

fn of_image(sub: Option<String>, mount: &VolumeMount, image: &v1::ImageSpec) -> v1::Mount {
    v1::Mount {
        container_path: absolute(&mount.mount_path),
        image: Some(image.clone()),
        image_sub_path: sub.unwrap_or_default(),
        readonly: true,
        ..v1::Mount::default()
    }
}

/// Whether the mount requests recursive read-only mode.
pub fn is_recursive(mount: &VolumeMount) -> bool {
    matches!(mount.recursive_read_only.as_deref(), Some("Enabled" | "IfPossible"))
}

/// Adapts a container's mounts to a runtime without recursive read-only mounts. Fails if one requires them.
pub fn without_recursion(container: &Container, mounts: &mut [v1::Mount]) -> Result<(), Error> {
    let mut requested = container.volume_mounts.iter().flatten();
    if let Some(mount) = requested.find(|mount| mount.recursive_read_only.as_deref() == Some("Enabled")) {
        return Err(Error::NoRecursiveReadOnly(mount.name.clone()));
    }
    for mount in mounts {
        mount.recursive_read_only = false;
    }
    Ok(())
}

fn one(
    pod: &Pod,
    pod_dir: &Path,
    sub: Option<&str>,
    mount: &VolumeMount,
    kernel: &dyn Kernel,
    place: &Path,
) -> Result<v1::Mount, Error> {
    let volumes = spec::of(pod).volumes.as_deref().unwrap_or(&[]);
    let volume = volumes.iter().find(|v| v.name == mount.name);
    let volume = volume.ok_or_else(|| Error::NoVolume(mount.name.clone()))?;
    let root = super::root(pod_dir, volume);
    let is_managed = pod_dir.ancestors().nth(2).is_some_and(|agent| root.starts_with(agent));
    // Fail if the data is missing. Otherwise, the runtime would create an empty directory for a restarting
    // container. The claim's symlink is missing too if a refresh has found it stale.
    let is_claim = super::plugin(volume) == persistent::PLUGIN;
    let is_local = is_claim && kubelet_layout::is_local(&super::path(pod_dir, volume));
    if is_claim && (is_managed || is_local) && !root.exists() {
        return Err(Error::DataMissing(mount.name.clone()));
    }
    // A pod's private SELinux label would lock out the other users of a host path, an NFS export or a volume
    // that the pod only reads.
    let selinux_relabel = match is_claim {
        true => (is_local || csi::layout::is_csi_path(&root)) && !super::is_read_only(volume),
        false => volume.host_path.is_none() && volume.nfs.is_none(),
    };
    let host = match sub {
        Some(sub) => bind_sub_path(kernel, &root, sub, place)?,
        None => root,
    };
    let readonly = mount.read_only.unwrap_or(false) || super::is_read_only(volume);
    let propagation = match mount.mount_propagation.as_deref() {
        Some("HostToContainer") => v1::MountPropagation::PropagationHostToContainer,
        Some("Bidirectional") => v1::MountPropagation::PropagationBidirectional,
        _ => v1::MountPropagation::PropagationPrivate,
    };
    Ok(v1::Mount {
        container_path: absolute(&mount.mount_path),
        host_path: host.to_string_lossy().into_owned(),
        readonly,
        selinux_relabel,
        propagation: propagation as i32,
        recursive_read_only: readonly && is_recursive(mount),
        ..v1::Mount::default()
    })
}

/// Returns the CRI devices for a container's `volumeDevices`.
pub fn devices(pod: &Pod, container: &Container, pod_dir: &Path) -> Result<Vec<v1::Device>, Error> {
    let volumes = spec::of(pod).volumes.as_deref().unwrap_or(&[]);
    let one = |device: &VolumeDevice| {
        let volume = volumes.iter().find(|volume| volume.name == device.name);
        let volume = volume.ok_or_else(|| Error::NoVolume(device.name.clone()))?;
        // Resolve symlinks, because the runtime requires a device node.
        let host = super::root(pod_dir, volume).canonicalize();
        let host = host.map_err(|e| Error::Device(device.name.clone(), e))?;
        let may = if super::is_read_only(volume) { "r" } else { "mrw" };
        Ok(v1::Device {
            container_path: device.device_path.clone(),
            host_path: host.to_string_lossy().into_owned(),
            permissions: may.to_owned(),
        })
    };
    container.volume_devices.iter().flatten().map(one).collect()
}

/// Resolves a path in a container against its root directory.
pub(crate) fn absolute(path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { format!("/{path}") }
}

fn sub_path(variables: &BTreeMap<&str, &str>, mount: &VolumeMount) -> Result<Option<String>, Error> {
    let expression = mount.sub_path_expr.as_deref().filter(|s| !s.is_empty());
    let Some(expression) = expression else { return Ok(mount.sub_path.clone().filter(|s| !s.is_empty())) };
    let missing = std::cell::RefCell::new(None);
    let lookup = |name: &str| {
        // An empty value would select the parent directory, which holds the data of other pods.
        let found = variables.get(name).copied().filter(|value| !value.is_empty());
        if found.is_none() {
            *missing.borrow_mut() = Some(name.to_owned());
        }
        found
    };
    let expanded =
        expand::expand(expression, lookup, &Budget::new("the subPathExpr", limits::SUB_PATH_BYTES_MAX))?;
    match missing.into_inner() {
        Some(name) => Err(Error::MissingVariable(name)),
        None => Ok(Some(expanded)),
    }
}

/// Opens a `subPath`, creating missing directories. The path cannot escape the volume, even if other
/// containers swap in symlinks concurrently.
fn open_inside(root: &Path, sub: &str) -> Result<OwnedFd, Error> {
    let failed = |e: io::Error| match Errno::from_io_error(&e) {
        Some(Errno::XDEV | Errno::LOOP) => Error::SubPathEscapes(sub.to_owned()),
        _ => Error::PrepareSubPath(sub.to_owned(), e),
    };
    let parts = normalize_relative(sub).ok_or_else(|| Error::InvalidSubPath(sub.to_owned()))?;
    let top = lookup::directory(root).map_err(|e| failed(e.into()))?;
    // New directories inherit the mode of the volume's root.
    let mode = fstat(&top).map_err(|e| failed(e.into()))?.st_mode & 0o7777;
    // Only the lookup of a directory triggers an automount, such as an autofs entry or a nested NFS export.
    let open = |path: &Path| match lookup::beneath(&top, path, OFlags::DIRECTORY) {
        Err(Errno::NOTDIR) => lookup::beneath(&top, path, OFlags::empty()),
        opened => opened,
    };
    let mut path = PathBuf::from(".");
    let mut at = open(&path).map_err(|e| failed(e.into()))?;
    for part in parts.components() {
        path.push(part);
        at = match open(&path) {
            Err(Errno::NOENT) => {
                tree::create(at.as_fd(), Path::new(part.as_os_str()), mode).map_err(failed)?;
                open(&path)
            }
            Err(Errno::XDEV) => {
                path = resolve_on_host(root, &path).ok_or_else(|| Error::SubPathEscapes(sub.to_owned()))?;
                open(&path)
            }
            opened => opened,
        }
        .map_err(|e| failed(e.into()))?;
    }
    Ok(at)
}

/// Follows symlinks that the confined lookup refuses, such as `var/run -> /run` in a hostPath of `/`. Returns
/// the target relative to `root`, if it is inside. The result is untrusted until it is opened beneath `root`.
fn resolve_on_host(root: &Path, path: &Path) -> Option<PathBuf> {
    let target = root.join(path).canonicalize().ok()?;
    Some(Path::new(".").join(target.strip_prefix(root.canonicalize().ok()?).ok()?))
}

/// Bind-mounts a `subPath` at a location that containers cannot modify, and returns that location. Passing
/// the original path to the runtime would be unsafe, because a container could replace it with a symlink
/// before it is mounted.
fn bind_sub_path(kernel: &dyn Kernel, root: &Path, sub: &str, place: &Path) -> Result<PathBuf, Error> {
    let failed = |e: io::Error| Error::PrepareSubPath(sub.to_owned(), e);
    let open = open_inside(root, sub)?;
    let is_directory = FileType::from_raw_mode(fstat(&open).map_err(|e| failed(e.into()))?.st_mode).is_dir();
    while kernel.is_mount_point(place).map_err(failed)? {
        // Remove the previous container instance's mount.
        kernel.unmount(place).map_err(failed)?;
    }
    let parent = place.parent().unwrap_or(Path::new("/"));
    std::fs::create_dir_all(parent).map_err(failed)?;
    if !is_directory {
        if place.is_dir() {
            std::fs::remove_dir(place).map_err(failed)?;
        }
        // Never truncate: if a file were still mounted here, its data would be lost.
        std::fs::File::options().append(true).create(true).open(place).map_err(failed)?;
    } else if !place.is_dir() {
        // The mount point is missing or is a file, so recreate it as a directory.
        drop(std::fs::remove_file(place));
        std::fs::create_dir(place).map_err(failed)?;
    }
    kernel.bind(open.as_fd(), place).map_err(failed)?;
    Ok(place.to_owned())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::sys::{Linux, kernel::Fake};

    #[test]
    fn paths_of_the_host_keep_their_selinux_labels() {
        let mounts = ["cache", "host"].map(|name| serde_json::json!({"name": name, "mountPath": name}));
        let pod = serde_json::json!({"spec": {"containers": [{"name": "a", "volumeMounts": mounts}], "volumes": [
            {"name": "cache", "emptyDir": {}}, {"name": "host", "hostPath": {"path": "/agent/plugins"}}]}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let (container, pod_dir) = (&spec::regular(&pod)[0], Path::new("/agent/pods/u"));
        let mounts = of(&pod, container, pod_dir, &[], &Images::new(), &Fake::default()).unwrap();
        assert_eq!(mounts.iter().map(|mount| mount.selinux_relabel).collect::<Vec<_>>(), [true, false]);
    }

    #[test]
    fn only_writable_local_and_csi_claims_are_relabeled() {
        for (target, is_local, read_only, expected) in [
            ("disk/pv", true, false, true),
            ("disk/pv", true, true, false),
            ("agent/pods/u/volumes/kubernetes.io~csi/pv/mount", false, false, true),
            ("agent/pods/u/volumes/kubernetes.io~csi/pv/mount", false, true, false),
            ("agent/nfs", false, false, false),
        ] {
            let container =
                serde_json::json!({"name": "a", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
            let claim = serde_json::json!({"claimName": "c", "readOnly": read_only});
            let volume = serde_json::json!({"name": "v", "persistentVolumeClaim": claim});
            let pod = serde_json::json!({"spec": {"containers": [container], "volumes": [volume]}});
            let pod: Pod = serde_json::from_value(pod).unwrap();
            let dir = tempfile::tempdir().unwrap();
            let (pod_dir, data) = (dir.path().join("agent/pods/u"), dir.path().join(target));
            let at = pod_dir.join("volumes/kubernetes.io~persistent-volume-claim/v");
            std::fs::create_dir_all(&data).unwrap();
            std::fs::create_dir_all(at.parent().unwrap()).unwrap();
            symlink(&data, &at).unwrap();
            if is_local {
                kubelet_layout::record(&at, Path::new("pv")).unwrap();
            }
            let mounts = of(&pod, &spec::regular(&pod)[0], &pod_dir, &[], &Images::new(), &Fake::default());
            assert_eq!(mounts.unwrap()[0].selinux_relabel, expected, "{target} {read_only}");
        }
    }

    #[test]
    fn a_container_does_not_restart_without_the_data_of_its_claim() {
        let container = serde_json::json!({"name": "a", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
        let volume = serde_json::json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}});
        let pod = serde_json::json!({"spec": {"containers": [container], "volumes": [volume]}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        for place in ["agent/volumes/pv", "disk/pv"] {
            let dir = tempfile::tempdir().unwrap();
            let (pod_dir, data) = (dir.path().join("agent/pods/u"), dir.path().join(place));
            let at = pod_dir.join("volumes/kubernetes.io~persistent-volume-claim/v");
            let start = || of(&pod, &spec::regular(&pod)[0], &pod_dir, &[], &Images::new(), &Fake::default());
            kubelet_layout::record(&at, Path::new("pv")).unwrap();
            assert!(matches!(start(), Err(Error::DataMissing(_))), "{place} is not linked");
            symlink(&data, &at).unwrap();
            assert!(matches!(start(), Err(Error::DataMissing(_))), "{place} does not exist");
            std::fs::create_dir_all(&data).unwrap();
            assert_eq!(Path::new(&start().unwrap()[0].host_path), data);
        }
    }

    #[test]
    fn an_empty_variable_is_missing_from_a_sub_path() {
        let mount = VolumeMount { sub_path_expr: Some("a/$(B)".into()), ..VolumeMount::default() };
        let expand = |value: &str| sub_path(&BTreeMap::from([("B", value)]), &mount);
        assert_eq!(expand("b").unwrap().as_deref(), Some("a/b"));
        assert!(matches!(expand(""), Err(Error::MissingVariable(_))));
    }

    #[test]
    fn mounts_create_a_bounded_number_of_directories() {
        let deep = "/a".repeat(200);
        for is_nested in [true, false] {
            let mount = |n: usize| match is_nested {
                true => serde_json::json!({"name": "cache", "mountPath": format!("/app/{n}{deep}")}),
                false => {
                    serde_json::json!({"name": "cache", "mountPath": format!("/{n}"), "subPath": format!("{n}{deep}")})
                }
            };
            let mut mounts = vec![serde_json::json!({"name": "config", "mountPath": "/app"})];
            mounts.extend((0..25).map(mount));
            let pod = serde_json::json!({"spec": {"containers": [{"name": "a", "volumeMounts": mounts}], "volumes": [
                {"name": "config", "configMap": {"name": "c"}}, {"name": "cache", "emptyDir": {}}]}});
            let pod: Pod = serde_json::from_value(pod).unwrap();
            let dir = tempfile::tempdir().unwrap();
            std::fs::create_dir_all(dir.path().join("volumes/kubernetes.io~empty-dir/cache")).unwrap();
            // A retry must not get further than the first attempt.
            for _ in 0..2 {
                let outcome =
                    of(&pod, &spec::regular(&pod)[0], dir.path(), &[], &Images::new(), &Fake::default());
                assert!(matches!(outcome, Err(Error::Budget(_))), "nested: {is_nested}");
            }
        }
    }

    #[test]
    fn sub_paths_stay_inside() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("volume");
        std::fs::create_dir(&root).unwrap();
        symlink("/etc", root.join("out")).unwrap();
        symlink("a", root.join("within")).unwrap();
        std::fs::write(root.join("file"), "").unwrap();
        let place = dir.path().join("places/web/0");
        let pin = |sub: &str| bind_sub_path(&Fake::default(), &root, sub, &place);
        assert_eq!(pin("a/b").unwrap(), place);
        assert!(root.join("a/b").is_dir());
        assert!(pin("within/b").is_ok() && place.is_dir());
        assert!(pin("file").is_ok() && place.is_file());
        assert!(pin("a").is_ok() && place.is_dir());
        for outside in ["../x", "out", "out/new", "out/passwd", "/etc"] {
            assert!(pin(outside).is_err(), "{outside}");
        }
        assert!(pin(".").is_ok() && pin("./a//b/").is_ok());
        // A symlink may contain `..` as long as it stays inside the volume.
        symlink("../within", root.join("a/up")).unwrap();
        assert!(pin("a/up/c").is_ok() && root.join("a/c").is_dir());
        symlink(root.join("a"), root.join("absolute")).unwrap();
        assert!(pin("absolute/d").is_ok() && root.join("a/d").is_dir());
    }

    #[test]
    fn creating_a_sub_path_never_modifies_the_host() {
        use std::{
            fs,
            os::unix::fs::{MetadataExt, PermissionsExt},
            sync::atomic::{AtomicBool, Ordering},
        };
        let dir = tempfile::tempdir().unwrap();
        let (root, secret) = (dir.path().join("volume"), dir.path().join("secret"));
        fs::create_dir(&root).unwrap();
        fs::set_permissions(&root, fs::Permissions::from_mode(0o777)).unwrap();
        fs::create_dir(&secret).unwrap();
        fs::set_permissions(&secret, fs::Permissions::from_mode(0o700)).unwrap();
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            // Simulate another container replacing the new directory with a symlink.
            scope.spawn(|| {
                let name = root.join("x");
                while !is_over.load(Ordering::Relaxed) {
                    if fs::remove_dir(&name).is_ok() && symlink(&secret, &name).is_ok() {
                        fs::remove_file(&name).unwrap();
                    }
                }
            });
            for _ in 0..3_000 {
                if open_inside(&root, "x").is_ok()
                    && let Ok(metadata) = fs::symlink_metadata(root.join("x"))
                    && metadata.is_dir()
                {
                    assert_eq!(metadata.mode() & 0o777, 0o777);
                }
            }
            is_over.store(true, Ordering::Relaxed);
        });
        assert_eq!(fs::metadata(&secret).unwrap().mode() & 0o777, 0o700);
    }

    #[test]
    fn a_mounted_sub_path_cannot_be_swapped() {
        let dir = tempfile::tempdir().unwrap();
        let (root, place) = (dir.path().join("volume"), dir.path().join("place"));
        std::fs::create_dir_all(root.join("x")).unwrap();
        std::fs::write(root.join("x/mine"), "").unwrap();
        if let Err(why) = bind_sub_path(&Linux, &root, "x", &place) {
            test_support::skip(&format!("the right to mount ({})", client::error::chain(&why)));
            return;
        }
        std::fs::rename(root.join("x"), root.join("y")).unwrap();
        symlink("/etc", root.join("x")).unwrap();
        let seen = place.join("mine").exists();

        // Later container instances repeatedly mount a file at the same location.
        std::fs::write(root.join("file"), "text").unwrap();
        let read = [0; 3].map(|_| {
            bind_sub_path(&Linux, &root, "file", &place).unwrap();
            std::fs::read_to_string(&place).unwrap()
        });
        let mounts = Linux.mounts_below(&place).unwrap().len();
        Linux.unmount(&place).unwrap();
        assert!(seen && read.iter().all(|text| text == "text"), "{read:?}");
        assert_eq!((mounts, Linux.is_mount_point(&place).unwrap()), (1, false));
    }

    #[test]
    fn mount_points_are_created_only_inside_generated_volumes() {
        let dir = tempfile::tempdir().unwrap();
        let mounts = [
            ("config", "/app"),
            ("cache", "/app/var/cache"),
            ("null", "/app/file"),
            ("null", "/app/../out"),
            ("cache", "/c"),
            ("config", "/c/d"),
        ]
        .map(|(name, path)| serde_json::json!({"name": name, "mountPath": path}));
        let pod = serde_json::json!({"spec": {"containers": [{"name": "a", "volumeMounts": mounts}], "volumes": [
        {"name": "config", "configMap": {"name": "c"}}, {"name": "cache", "emptyDir": {}},
        {"name": "null", "hostPath": {"path": "/dev/null"}}]}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let mounts =
            of(&pod, &spec::regular(&pod)[0], dir.path(), &[], &Images::new(), &Fake::default()).unwrap();
        let (config, cache) = (Path::new(&mounts[0].host_path), Path::new(&mounts[1].host_path));
        assert!(config.join("var/cache").is_dir() && config.join("file").is_file());
        assert!(!config.join("../out").exists() && !cache.join("d").exists());
    }

    #[test]
    fn only_an_optional_recursive_mount_falls_back() {
        for (mode, expected) in [("IfPossible", Some(false)), ("Enabled", None)] {
            let mount = VolumeMount { recursive_read_only: Some(mode.into()), ..VolumeMount::default() };
            let container = Container { volume_mounts: Some(vec![mount]), ..Container::default() };
            let mut mounts = [v1::Mount { recursive_read_only: true, ..v1::Mount::default() }];
            let outcome = without_recursion(&container, &mut mounts);
            assert_eq!(outcome.ok().map(|()| mounts[0].recursive_read_only), expected, "{mode}");
        }
    }
}
