//! Mount propagation.
//!
//! How mounts of a container spread: whether it sees what is mounted on the host later, and the host what the container mounts.
//!
//! The container library copies the host's mounts with whatever they are there, so the wishes are applied to the copies, once the container's root is
//! the only one there is.

use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use rustix::mount::MountPropagationFlags;
use serde_json::Value;

use crate::error::{Error, Result};
use crate::sys::copies;

/// Options of the specification.
const OPTIONS: [(&str, MountPropagationFlags); 3] = [
    ("rprivate", MountPropagationFlags::PRIVATE),
    ("rslave", MountPropagationFlags::DOWNSTREAM),
    ("rshared", MountPropagationFlags::SHARED),
];

/// What is to be done for the mounts of one container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Propagation(Vec<(PathBuf, MountPropagationFlags)>);

impl Propagation {
    /// What a specification asks for.
    pub fn of(document: &Value) -> Self {
        let mounts = document["mounts"].as_array().into_iter().flatten();
        let wishes =
            mounts.filter_map(|mount| Some((PathBuf::from(mount["destination"].as_str()?), wished(mount)?)));
        Self(wishes.collect())
    }

    /// Does it, in a process whose root is the container's.
    pub fn apply(&self) -> Result<()> {
        self.0.iter().try_for_each(|(path, how)| apply(path, *how))
    }
}

/// How one mount of a specification is to spread, if it says so.
pub fn wished(mount: &Value) -> Option<MountPropagationFlags> {
    let options = mount["options"].as_array()?;
    OPTIONS.iter().find(|(name, _)| options.iter().any(|option| option == name)).map(|(_, how)| *how)
}

fn apply(path: &Path, how: MountPropagationFlags) -> Result<()> {
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let root = rustix::fs::openat(CWD, "/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
        .map_err(Error::system("opening the root"))?;
    // The library found the place in the same way, through the links of the image.
    let mount = rustix::fs::openat2(&root, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve)
        .map_err(|error| Error::file("finding the mount at", path)(error.into()))?;
    copies::propagate(mount.as_fd(), how).map_err(Error::file("setting the propagation of", path))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn wishes_are_read_from_the_specification() {
        let document = json!({"mounts": [
            {"destination": "/proc", "type": "proc", "options": ["nosuid"]},
            {"destination": "/data", "type": "bind", "options": ["rbind", "rshared", "rw"]},
        ]});
        let expected = Propagation(vec![("/data".into(), MountPropagationFlags::SHARED)]);
        assert_eq!(Propagation::of(&document), expected);
    }
}
