//! Provides `/proc` for a container that joins an existing PID namespace.
//!
//! A new procfs mount shows the PID namespace of the process that mounts it. That process would have to join
//! the target namespace, where container processes could inspect it. Instead, this module clones the `/proc`
//! mount of a container that is already in the namespace, without the mounts that mask some of its files.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use libcontainer::oci_spec::runtime::Mount;
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, OpenTreeFlags};
use rustix::thread::LinkNameSpaceType;

use super::anonymous_volumes::resolve_with;
use crate::error::{Error, Result};
use crate::spec::mounts::as_bind;
use crate::sys;

/// Files in `/proc` that runc allows a volume to be mounted over, mostly for LXCFS.
const REPLACEABLE: [&str; 10] = [
    "cpuinfo",
    "diskstats",
    "loadavg",
    "meminfo",
    "slabinfo",
    "stat",
    "swaps",
    "sys/crypto/fips_enabled",
    "sys/kernel/ns_last_pid",
    "uptime",
];

/// Rejects volumes mounted at or below `/proc`, with the same exceptions as runc. Destinations are resolved
/// through symlinks in the image and in earlier volumes. A symlink that is created after this check is missed.
pub fn check_mounts(root: &Path, mounts: &[Mount]) -> Result<()> {
    let mut volumes: Vec<(PathBuf, &Path)> = Vec::new();
    for (destination, source) in mounts.iter().filter_map(as_bind) {
        let locate = |path: &Path| {
            let mut topmost_first = volumes.iter().rev();
            let found = topmost_first.find_map(|(at, volume)| Some(volume.join(path.strip_prefix(at).ok()?)));
            found.unwrap_or_else(|| root.join(path))
        };
        let Ok(target) = resolve_with(destination, locate) else { continue };
        volumes.push((target.clone(), source));
        let Ok(inside) = target.strip_prefix("proc") else { continue };
        let is_allowed = if inside.as_os_str().is_empty() {
            rustix::fs::statfs(source).is_ok_and(|source| source.f_type == rustix::fs::PROC_SUPER_MAGIC)
        } else {
            REPLACEABLE.iter().any(|file| inside == Path::new(file))
        };
        if !is_allowed {
            let destination = destination.display();
            return Err(Error::Shim(format!(
                "failed to mount {destination}: volumes are not allowed in /proc"
            )));
        }
    }
    Ok(())
}

/// Mounts the `/proc` of the container that runs `pid` at `target`. `command` is the shim command.
pub fn mount_container_proc(command: &[String], pid: &str, target: &Path) -> Result<()> {
    std::fs::create_dir_all(target).map_err(Error::file("creating", target))?;
    let output = sys::helper(command, "show-proc")?
        .arg(pid)
        .arg(target)
        .stdin(Stdio::null())
        .output()
        .map_err(Error::system("starting a process for /proc"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(Error::Shim(format!("mounting /proc: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

/// The helper's entry point. Clones `/proc` in the container's mount namespace and attaches it in the host's.
pub fn main(pid: &str, target: &str) -> Result<()> {
    // The kernel does not let a thread change mount namespaces while it shares its root directory.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_FS)
        .map_err(Error::system("unsharing file system attributes"))?;
    let open = |path: String| File::open(&path).map_err(Error::file("opening", path));
    let (ours, theirs) = (open("/proc/self/ns/mnt".into())?, open(format!("/proc/{pid}/ns/mnt"))?);
    let enter = |namespace: &File| {
        rustix::thread::move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))
            .map_err(Error::system("switching mount namespaces"))
    };
    enter(&theirs)?;
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let copy = |flags| rustix::mount::open_tree(rustix::fs::CWD, "/proc", flags);
    let tree = match copy(flags) {
        // In a user namespace, submounts are locked, so the clone must include them.
        Err(Errno::INVAL) => copy(flags | OpenTreeFlags::AT_RECURSIVE),
        tree => tree,
    };
    let tree = tree.map_err(Error::system("cloning the /proc mount"))?;
    enter(&ours)?;
    // The container may have mounted something else at `/proc`.
    let system = rustix::fs::fstatfs(&tree).map_err(Error::system("inspecting /proc"))?;
    let root = rustix::fs::fstat(&tree).map_err(Error::system("inspecting /proc"))?;
    if system.f_type != rustix::fs::PROC_SUPER_MAGIC || root.st_ino != ROOT {
        return Err(Error::State("/proc in the container is not a procfs root".into()));
    }
    rustix::mount::move_mount(&tree, "", rustix::fs::CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
        .map_err(Error::system("mounting /proc"))
}

/// The inode number of the procfs root.
const ROOT: u64 = 1;
