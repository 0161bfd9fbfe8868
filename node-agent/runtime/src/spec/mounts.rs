//! Builds the mounts and devices of a container's OCI spec.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::runtime::{LinuxDevice, LinuxDeviceCgroup, LinuxDeviceType, Mount};
use proto::cri::{self, ContainerConfig, Device, MountPropagation};
use rustix::fs::{major, minor};

use super::{Request, mounted_by_config};
use crate::error::{Error, Result};
use crate::sys;

/// Entries of the host's `/dev` that are skipped, because every container has its own, or because they
/// belong to LXC or udev.
const SKIPPED_IN_DEV: &[&str] = &[
    "pts",
    "shm",
    "fd",
    "mqueue",
    "console",
    "ptmx",
    "stdin",
    "stdout",
    "stderr",
    "core",
    ".lxc",
    ".lxd-mounts",
    ".udev",
];

/// Maximum depth when searching `/dev` for a privileged container's devices.
const DEV_DEPTH_MAX: usize = 3;

/// Returns the OCI mounts in mount order.
pub fn document(request: &Request<'_>, privileged: bool) -> Result<Vec<Mount>> {
    let (config, around) = (request.config, request.sandbox_context);
    let sys = if privileged { "rw" } else { "ro" };
    let own = mounted_by_config(config);
    // devpts is mounted from the host's user namespace, so the `tty` group must be a host GID.
    let terminals = format!("gid={}", around.users.map_or(0, |ids| ids.first) + 5);
    let cgroups = if privileged && around.unified_cgroups {
        // A new mount in the host's cgroup namespace would clear options such as `nsdelegate` for the host.
        bind("/sys/fs/cgroup", "/sys/fs/cgroup", &["bind", "rprivate", "nosuid", "noexec", "nodev", sys])
    } else {
        mount("/sys/fs/cgroup", "cgroup", "cgroup", &["nosuid", "noexec", "nodev", "relatime", sys])
    };
    let base = [
        mount("/proc", "proc", "proc", &["nosuid", "noexec", "nodev"]),
        mount("/dev", "tmpfs", "tmpfs", &["nosuid", "strictatime", "mode=755", "size=65536k"]),
        mount(
            "/dev/pts",
            "devpts",
            "devpts",
            &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", &terminals],
        ),
        mount("/dev/mqueue", "mqueue", "mqueue", &["nosuid", "noexec", "nodev"]),
        mount("/sys", "sysfs", "sysfs", &["nosuid", "noexec", "nodev", sys]),
        cgroups,
        bind("/dev/shm", &around.shm, &["rbind", "rprivate", "rw"]),
    ];
    let access = if request.security().readonly_rootfs { "ro" } else { "rw" };
    let files =
        around.etc_files.iter().map(|(file, target)| bind(target, file, &["bind", "rprivate", access]));
    let mut all: Vec<Mount> = base
        .into_iter()
        .chain(files)
        .filter(|mount| !own.contains(mount.destination().to_str().unwrap_or_default()))
        // Omit the cgroup mount if a volume replaces `/sys`, because the mount path could then resolve to an
        // untrusted location.
        .filter(|mount| mount.destination() != Path::new("/sys/fs/cgroup") || !own.contains("/sys"))
        .collect();
    for requested in &config.mounts {
        all.push(host_mount(requested)?);
    }
    for requested in requested_devices(config).iter().filter(|requested| !is_in_dev(requested)) {
        device_node(&requested.host_path, container_path(requested))?;
        all.push(bind(container_path(requested), source(&requested.host_path)?, &["bind", "rprivate", "rw"]));
    }
    sort(&mut all);
    Ok(all)
}

/// Sorts parents before nested mounts, and kernel file systems before all volumes.
///
/// The order matters for security: with cgroup v1, libcontainer creates symlinks in `<root>/sys/fs/cgroup`
/// using host paths. A volume already mounted along that path could redirect these writes to any host
/// directory.
pub fn sort(mounts: &mut [Mount]) {
    mounts.sort_by_key(|mount| {
        let is_of_kernel = matches!(mount.typ().as_deref(), Some("proc" | "sysfs" | "cgroup"));
        (!is_of_kernel, mount.destination().iter().count())
    });
}

/// Returns an OCI mount of the file system type `kind`.
pub fn mount(path: impl Into<PathBuf>, kind: &str, source: impl Into<PathBuf>, options: &[&str]) -> Mount {
    let mut mount = Mount::default();
    mount.set_destination(path.into()).set_typ(Some(kind.into())).set_source(Some(source.into()));
    mount.set_options(Some(options.iter().map(ToString::to_string).collect()));
    mount
}

/// Returns an OCI bind mount.
pub fn bind(path: impl Into<PathBuf>, source: impl Into<PathBuf>, options: &[&str]) -> Mount {
    mount(path, "bind", source, options)
}

/// Returns the destination and source of a bind mount, and `None` for other mounts.
pub fn as_bind(mount: &Mount) -> Option<(&Path, &Path)> {
    let source = mount.source().as_deref().filter(|_| mount.typ().as_deref() == Some("bind"))?;
    Some((mount.destination(), source))
}

fn host_mount(requested: &cri::Mount) -> Result<Mount> {
    if !requested.container_path.starts_with('/') {
        return Err(Error::Invalid(format!("mount path {:?} is not absolute", requested.container_path)));
    }
    if requested.recursive_read_only && (!requested.readonly || propagation(requested) != "rprivate") {
        let path = &requested.container_path;
        return Err(Error::Invalid(format!(
            "recursive read-only mount {path:?} must be read-only and private"
        )));
    }
    if requested.image.is_some() {
        // The shim mounts the image at `host_path` before it creates the container.
        let options = ["bind", "rprivate", "ro", "nosuid", "nodev"];
        return Ok(bind(requested.container_path.trim_end_matches('/'), &requested.host_path, &options));
    }
    let source = source(&requested.host_path)?;
    if propagation(requested) != "rprivate" {
        sys::mounts::share(&source)?;
    }
    let mut options = vec!["rbind", propagation(requested)];
    options.push(if requested.readonly { "ro" } else { "rw" });
    if requested.recursive_read_only {
        options.push("rro");
    }
    Ok(bind(requested.container_path.trim_end_matches('/'), &source, &options))
}

/// Returns the canonical path of a mount source, creating it as a directory if it is missing.
pub fn source(path: &str) -> Result<PathBuf> {
    let path = Path::new(path);
    if !path.exists() {
        fs::create_dir_all(path).map_err(Error::file("creating mount source", path))?;
    }
    fs::canonicalize(path).map_err(Error::file("resolving mount source", path))
}

fn propagation(requested: &cri::Mount) -> &'static str {
    match MountPropagation::try_from(requested.propagation).unwrap_or(MountPropagation::PropagationPrivate) {
        MountPropagation::PropagationPrivate => "rprivate",
        MountPropagation::PropagationHostToContainer => "rslave",
        MountPropagation::PropagationBidirectional => "rshared",
    }
}

/// Returns the device nodes to create: the requested devices, plus all host devices for a privileged
/// container.
pub fn devices(config: &ContainerConfig, privileged: bool) -> Result<Vec<LinuxDevice>> {
    let mut all = Vec::new();
    if privileged {
        host_devices(Path::new("/dev"), 0, &mut all);
    }
    for requested in requested_devices(config).iter().filter(|requested| is_in_dev(requested)) {
        let node = device_node(&requested.host_path, container_path(requested))?;
        all.retain(|other: &LinuxDevice| other.path() != node.path());
        all.push(node);
    }
    Ok(all)
}

/// Returns the requested devices, with each directory, such as `/dev/dri`, replaced by the devices below it.
fn requested_devices(config: &ContainerConfig) -> Vec<Device> {
    let mut all = Vec::new();
    for requested in &config.devices {
        let directory = Path::new(&requested.host_path);
        if !directory.is_dir() {
            all.push(requested.clone());
            continue;
        }
        let mut nodes = Vec::new();
        host_devices(directory, 0, &mut nodes);
        for relative in nodes.iter().filter_map(|node| node.path().strip_prefix(directory).ok()) {
            let below = |parent: &str| Path::new(parent).join(relative).to_string_lossy().into_owned();
            all.push(Device {
                host_path: below(&requested.host_path),
                container_path: below(container_path(requested)),
                permissions: requested.permissions.clone(),
            });
        }
    }
    all
}

fn container_path(requested: &Device) -> &str {
    if requested.container_path.is_empty() { &requested.host_path } else { &requested.container_path }
}

/// Whether a device's path is below `/dev`, the only place where libcontainer can safely create nodes (see
/// `shim::root_guard`). Other devices, such as many block volumes, are bind-mounted.
fn is_in_dev(requested: &Device) -> bool {
    Path::new(container_path(requested)).starts_with("/dev")
}

/// Returns the OCI entry that exposes a host device at `path`. `host` may be a symlink, as in
/// `/dev/disk/by-id`.
pub fn device_node(host: &str, path: &str) -> Result<LinuxDevice> {
    let node = fs::canonicalize(host).ok().and_then(|host| device(&host, path));
    node.ok_or_else(|| Error::Invalid(format!("{host:?} is not a device")))
}

/// The rule that lets a cgroup use a device node.
pub fn device_rule(node: &LinuxDevice, access: &str) -> LinuxDeviceCgroup {
    let mut rule = LinuxDeviceCgroup::from(node);
    rule.set_access(Some(access.into()));
    rule
}

fn host_devices(directory: &Path, depth: usize, all: &mut Vec<LinuxDevice>) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        let skipped =
            depth == 0 && entry.file_name().to_str().is_some_and(|name| SKIPPED_IN_DEV.contains(&name));
        let Ok(kind) = entry.file_type() else { continue };
        if skipped {
            continue;
        }
        if kind.is_dir() && depth < DEV_DEPTH_MAX {
            host_devices(&path, depth + 1, all);
        } else if let Some(node) = device(&path, &path.to_string_lossy()) {
            all.push(node);
        }
    }
}

fn device(host: &Path, path: &str) -> Option<LinuxDevice> {
    let metadata = fs::symlink_metadata(host).ok()?;
    let kind = metadata.file_type();
    let kind = match (kind.is_char_device(), kind.is_block_device()) {
        (true, _) => LinuxDeviceType::C,
        (_, true) => LinuxDeviceType::B,
        (false, false) => return None,
    };
    let mut node = LinuxDevice::default();
    node.set_path(path.into()).set_typ(kind).set_file_mode(Some(metadata.permissions().mode() & 0o777));
    node.set_major(major(metadata.rdev()).into()).set_minor(minor(metadata.rdev()).into());
    node.set_uid(Some(metadata.uid())).set_gid(Some(metadata.gid()));
    Some(node)
}

/// Device access rules for the cgroup.
pub fn device_rules(config: &ContainerConfig, privileged: bool) -> Vec<LinuxDeviceCgroup> {
    let mut every_device = LinuxDeviceCgroup::default();
    every_device.set_allow(privileged).set_access(Some("rwm".into()));
    let mut all = vec![every_device];
    if privileged {
        return all;
    }
    for requested in &requested_devices(config) {
        if let Ok(node) = device_node(&requested.host_path, &requested.host_path) {
            let access = if requested.permissions.is_empty() { "rwm" } else { &requested.permissions };
            all.push(device_rule(&node, access));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_stands_for_its_devices() {
        let directory =
            Device { host_path: "/dev".into(), container_path: "/dev/host".into(), permissions: "r".into() };
        let config = ContainerConfig { devices: vec![directory], ..Default::default() };
        assert!(
            devices(&config, false).unwrap().iter().any(|node| node.path() == Path::new("/dev/host/null"))
        );
        assert!(
            device_rules(&config, false)
                .iter()
                .any(|rule| (rule.major(), rule.minor()) == (Some(1), Some(3)))
        );
    }

    #[test]
    fn binaries_in_an_image_volume_can_run() {
        let volume = cri::Mount {
            container_path: "/tools".into(),
            image: Some(cri::ImageSpec::default()),
            ..Default::default()
        };
        assert_eq!(
            host_mount(&volume).unwrap().options().clone().unwrap(),
            ["bind", "rprivate", "ro", "nosuid", "nodev"]
        );
    }
}
