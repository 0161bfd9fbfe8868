//! `/proc` of a process namespace that others are in.
//!
//! Whoever mounts one gets that of the namespace he is in, and there everybody could look at him. So none is mounted: the one that a container has is
//! taken from it, without what the runtime has put over some of its files there.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::Stdio;

use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, OpenTreeFlags};
use rustix::thread::LinkNameSpaceType;

use super::anonymous_volumes::resolve;
use crate::error::{Error, Result};
use crate::sys;

/// The files in `/proc` that runc lets a volume replace, mostly for LXCFS.
const REPLACEABLE: [&str; 11] = [
    "cpuinfo",
    "diskstats",
    "loadavg",
    "meminfo",
    "net/dev",
    "slabinfo",
    "stat",
    "swaps",
    "sys/crypto/fips_enabled",
    "sys/kernel/ns_last_pid",
    "uptime",
];

/// Refuses the volumes at and below `/proc` that runc refuses. Follows links in the image, but not in other volumes.
pub fn check_mounts(root: &Path, document: &serde_json::Value) -> Result<()> {
    for mount in document["mounts"].as_array().into_iter().flatten().filter(|mount| mount["type"] == "bind") {
        let destination = mount["destination"].as_str().unwrap_or_default();
        let Ok(target) = resolve(root, destination) else { continue };
        let Ok(inside) = target.strip_prefix("proc") else { continue };
        let is_allowed = if inside.as_os_str().is_empty() {
            let source = rustix::fs::statfs(mount["source"].as_str().unwrap_or_default());
            source.is_ok_and(|source| source.f_type == rustix::fs::PROC_SUPER_MAGIC)
        } else {
            REPLACEABLE.iter().any(|file| inside == Path::new(file))
        };
        if !is_allowed {
            return Err(Error::Shim(format!(
                "failed to mount {destination}: volumes are not allowed in /proc"
            )));
        }
    }
    Ok(())
}

/// Shows at `target` the `/proc` of a container, by any of its processes. `command` becomes a shim.
pub fn show(command: &[String], pid: &str, target: &Path) -> Result<()> {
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
    Err(Error::Shim(format!("showing /proc: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

/// The helper: goes to the container's mounts, takes a copy of one, and puts it among the host's.
pub fn main(pid: &str, target: &str) -> Result<()> {
    // The kernel refuses other mounts to a thread that shares its root directory.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_FS)
        .map_err(Error::system("leaving the host's root"))?;
    let open = |path: String| File::open(&path).map_err(Error::file("opening", path));
    let (ours, theirs) = (open("/proc/self/ns/mnt".into())?, open(format!("/proc/{pid}/ns/mnt"))?);
    let enter = |namespace: &File| {
        rustix::thread::move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))
            .map_err(Error::system("changing the namespace of mounts"))
    };
    enter(&theirs)?;
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let copy = |flags| rustix::mount::open_tree(rustix::fs::CWD, "/proc", flags);
    let tree = match copy(flags) {
        // Where the mounts belong to a pod's own users, nobody sees what is below the others.
        Err(Errno::INVAL) => copy(flags | OpenTreeFlags::AT_RECURSIVE),
        tree => tree,
    };
    let tree = tree.map_err(Error::system("copying the mount of /proc"))?;
    enter(&ours)?;
    // The container may have put anything there.
    let system = rustix::fs::fstatfs(&tree).map_err(Error::system("looking at /proc"))?;
    let root = rustix::fs::fstat(&tree).map_err(Error::system("looking at /proc"))?;
    if system.f_type != rustix::fs::PROC_SUPER_MAGIC || root.st_ino != ROOT {
        return Err(Error::State("the container has something else at /proc".into()));
    }
    rustix::mount::move_mount(&tree, "", rustix::fs::CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
        .map_err(Error::system("mounting /proc"))
}

/// Inode of the root of every `/proc`.
const ROOT: u64 = 1;
