//! What is mounted into a container, and which devices it sees.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use proto::cri::{ContainerConfig, Device, Mount, MountPropagation};
use serde_json::{Value, json};

use super::{Request, mounted_by_config};
use crate::error::{Error, Result};
use crate::sys;

/// Directories of `/dev` that are mounts of their own in every container.
const SKIPPED_IN_DEV: &[&str] =
    &["pts", "shm", "fd", "mqueue", "console", "ptmx", "stdin", "stdout", "stderr", "core"];

/// How deep `/dev` is searched for a privileged container.
const DEV_DEPTH_MAX: usize = 3;

/// The mounts of the specification, in the order in which they are made.
pub fn document(request: &Request<'_>, privileged: bool) -> Result<Vec<Value>> {
    let (config, around) = (request.config, request.surroundings);
    // The library hands each option to the kernel by itself, so the commas of a level need no quotes.
    let context = request.selinux.map(|labels| format!("context={}", labels.file));
    let labelled = |destination: &str, kind: &str, options: &[&str]| {
        let options: Vec<&str> = options.iter().copied().chain(context.as_deref()).collect();
        mount(destination, kind, kind, &options)
    };
    let sys = if privileged { "rw" } else { "ro" };
    let own = mounted_by_config(config);
    // The host's root mounts them, so the group of terminals is said as the host knows it.
    let terminals = format!("gid={}", around.users.map_or(0, |ids| ids.first) + 5);
    let base = [
        mount("/proc", "proc", "proc", &["nosuid", "noexec", "nodev"]),
        labelled("/dev", "tmpfs", &["nosuid", "strictatime", "mode=755", "size=65536k"]),
        labelled(
            "/dev/pts",
            "devpts",
            &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", &terminals],
        ),
        mount("/dev/mqueue", "mqueue", "mqueue", &["nosuid", "noexec", "nodev"]),
        mount("/sys", "sysfs", "sysfs", &["nosuid", "noexec", "nodev", sys]),
        mount("/sys/fs/cgroup", "cgroup", "cgroup", &["nosuid", "noexec", "nodev", "relatime", sys]),
        bind("/dev/shm", &around.shm, &["rbind", "rprivate", "rw"]),
    ];
    let access = if request.security().readonly_rootfs { "ro" } else { "rw" };
    let files =
        around.etc_files.iter().map(|(file, target)| bind(target, file, &["bind", "rprivate", access]));
    let mut all: Vec<Value> = base
        .into_iter()
        .chain(files)
        .filter(|mount| !own.contains(mount["destination"].as_str().unwrap_or_default()))
        // Without our sysfs the image would decide where this path leads.
        .filter(|mount| mount["type"] != "cgroup" || !own.contains("/sys"))
        .collect();
    for wish in &config.mounts {
        all.push(host_mount(wish)?);
    }
    for wish in config.devices.iter().filter(|wish| !is_in_dev(wish)) {
        device_node(&wish.host_path, place_of(wish))?;
        all.push(bind(place_of(wish), &source(&wish.host_path)?, &["bind", "rprivate", "rw"]));
    }
    sort(&mut all);
    Ok(all)
}

/// Puts a mount over a parent of another one first, and the kernel's file systems before all volumes.
///
/// With cgroup v1 the container library makes links in `<root>/sys/fs/cgroup` by paths of the host. A volume on the way there could lead them
/// to any directory of the host.
pub fn sort(mounts: &mut [Value]) {
    mounts.sort_by_key(|mount| {
        let is_of_kernel = matches!(mount["type"].as_str(), Some("proc" | "sysfs" | "cgroup"));
        (!is_of_kernel, Path::new(mount["destination"].as_str().unwrap_or_default()).iter().count())
    });
}

fn mount(destination: &str, kind: &str, source: &str, options: &[&str]) -> Value {
    json!({"destination": destination, "type": kind, "source": source, "options": options})
}

fn bind(destination: &str, source: &Path, options: &[&str]) -> Value {
    json!({"destination": destination, "type": "bind", "source": source, "options": options})
}

fn host_mount(wish: &Mount) -> Result<Value> {
    if !wish.container_path.starts_with('/') {
        return Err(Error::Invalid(format!("mount path {:?} is not absolute", wish.container_path)));
    }
    if wish.recursive_read_only && (!wish.readonly || propagation(wish) != "rprivate") {
        let path = &wish.container_path;
        return Err(Error::Invalid(format!(
            "recursive read-only mount {path:?} must be read-only and private"
        )));
    }
    if wish.image.is_some() {
        // The shim shows the image there before the container is made.
        let options = ["bind", "rprivate", "ro", "noexec", "nosuid", "nodev"];
        return Ok(bind(wish.container_path.trim_end_matches('/'), Path::new(&wish.host_path), &options));
    }
    let source = source(&wish.host_path)?;
    if propagation(wish) != "rprivate" {
        sys::mounts::share(&source)?;
    }
    let mut options = vec!["rbind", propagation(wish)];
    options.push(if wish.readonly { "ro" } else { "rw" });
    if wish.recursive_read_only {
        options.push("rro");
    }
    Ok(bind(wish.container_path.trim_end_matches('/'), &source, &options))
}

/// What is to be mounted, without links. What is not there becomes a directory.
pub fn source(path: &str) -> Result<PathBuf> {
    let path = Path::new(path);
    if !path.exists() {
        fs::create_dir_all(path).map_err(Error::file("creating mount source", path))?;
    }
    fs::canonicalize(path).map_err(Error::file("resolving mount source", path))
}

fn propagation(wish: &Mount) -> &'static str {
    match MountPropagation::try_from(wish.propagation).unwrap_or(MountPropagation::PropagationPrivate) {
        MountPropagation::PropagationPrivate => "rprivate",
        MountPropagation::PropagationHostToContainer => "rslave",
        MountPropagation::PropagationBidirectional => "rshared",
    }
}

/// Device nodes to make: those asked for, and all of the host's for a privileged container.
pub fn devices(config: &ContainerConfig, privileged: bool) -> Result<Vec<Value>> {
    let mut all = Vec::new();
    if privileged {
        host_devices(Path::new("/dev"), 0, &mut all);
    }
    for wish in config.devices.iter().filter(|wish| is_in_dev(wish)) {
        let node = device_node(&wish.host_path, place_of(wish))?;
        all.retain(|other: &Value| other["path"] != node["path"]);
        all.push(node);
    }
    Ok(all)
}

fn place_of(wish: &Device) -> &str {
    if wish.container_path.is_empty() { &wish.host_path } else { &wish.container_path }
}

/// The container library makes nodes only there. Elsewhere, as block volumes often are, the host's node is mounted.
fn is_in_dev(wish: &Device) -> bool {
    Path::new(place_of(wish)).starts_with("/dev")
}

/// The node at `path` in a container for a device of the host. That may be named by a link, as in `/dev/disk/by-id`.
pub fn device_node(host: &str, path: &str) -> Result<Value> {
    let node = fs::canonicalize(host).ok().and_then(|host| device(&host, path));
    node.ok_or_else(|| Error::Invalid(format!("{host:?} is no device")))
}

/// The rule that lets a cgroup use a device node.
pub fn device_rule(node: &Value, access: &str) -> Value {
    json!({"allow": true, "type": node["type"], "major": node["major"], "minor": node["minor"], "access": access})
}

fn host_devices(directory: &Path, depth: usize, all: &mut Vec<Value>) {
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

fn device(host: &Path, path: &str) -> Option<Value> {
    let metadata = fs::symlink_metadata(host).ok()?;
    let kind = metadata.file_type();
    let letter = match (kind.is_char_device(), kind.is_block_device()) {
        (true, _) => "c",
        (_, true) => "b",
        (false, false) => return None,
    };
    Some(json!({
        "path": path, "type": letter,
        "major": rustix::fs::major(metadata.rdev()), "minor": rustix::fs::minor(metadata.rdev()),
        "fileMode": metadata.permissions().mode() & 0o777, "uid": metadata.uid(), "gid": metadata.gid(),
    }))
}

/// Device access rules for the cgroup.
pub fn device_rules(config: &ContainerConfig, privileged: bool) -> Vec<Value> {
    if privileged {
        return vec![json!({"allow": true, "access": "rwm"})];
    }
    let mut all = vec![json!({"allow": false, "access": "rwm"})];
    for wish in &config.devices {
        if let Ok(node) = device_node(&wish.host_path, &wish.host_path) {
            let access = if wish.permissions.is_empty() { "rwm" } else { &wish.permissions };
            all.push(device_rule(&node, access));
        }
    }
    all
}
