//! Mount propagation.
//!
//! Propagation controls whether a container sees later host mounts, and whether the host sees the container's
//! mounts.
//!
//! libcontainer's bind mounts inherit their propagation from the host, so the requested modes are applied
//! after `pivot_root`.

use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use rustix::mount::MountPropagationFlags;
use serde_json::Value;

use crate::error::{Error, Result};
use crate::sys::detached_mounts;

/// The OCI propagation options and their mount flags.
const OPTIONS: [(&str, MountPropagationFlags); 3] = [
    ("rprivate", MountPropagationFlags::PRIVATE),
    ("rslave", MountPropagationFlags::DOWNSTREAM),
    ("rshared", MountPropagationFlags::SHARED),
];

/// The propagation mode to set on each of a container's mounts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Propagation(Vec<(PathBuf, MountPropagationFlags)>);

impl Propagation {
    /// Reads the requested modes from an OCI spec.
    pub fn of(document: &Value) -> Self {
        let mounts = document["mounts"].as_array().into_iter().flatten();
        let modes = mounts.filter_map(|mount| {
            Some((PathBuf::from(mount["destination"].as_str()?), requested_mode(mount)?))
        });
        Self(modes.collect())
    }

    /// Applies the modes. Must run inside the container's root.
    pub fn apply(&self) -> Result<()> {
        self.0.iter().try_for_each(|(path, how)| apply(path, *how))
    }
}

/// Returns the propagation mode that an OCI mount requests, if any.
pub fn requested_mode(mount: &Value) -> Option<MountPropagationFlags> {
    let options = mount["options"].as_array()?;
    OPTIONS.iter().find(|(name, _)| options.iter().any(|option| option == name)).map(|(_, how)| *how)
}

fn apply(path: &Path, how: MountPropagationFlags) -> Result<()> {
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let root = rustix::fs::openat(CWD, "/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
        .map_err(Error::system("opening the root"))?;
    // Follow symlinks in the image, as libcontainer did when it created the mount.
    let mount =
        durable_file::resolve::openat2(&root, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve)
            .map_err(|error| Error::file("finding the mount at", path)(error.into()))?;
    detached_mounts::propagate(mount.as_fd(), how).map_err(Error::file("setting the propagation of", path))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn propagation_modes_are_read_from_the_spec() {
        let document = json!({"mounts": [
            {"destination": "/proc", "type": "proc", "options": ["nosuid"]},
            {"destination": "/data", "type": "bind", "options": ["rbind", "rshared", "rw"]},
        ]});
        let expected = Propagation(vec![("/data".into(), MountPropagationFlags::SHARED)]);
        assert_eq!(Propagation::of(&document), expected);
    }
}
