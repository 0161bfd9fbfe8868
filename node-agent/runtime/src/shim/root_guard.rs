//! Prevents a volume from being mounted over a container's root or its `/dev`.
//!
//! After mounting, libcontainer creates and removes links in `<root>/dev` using host paths. A mount path can
//! resolve to the root through symlinks in the image or in another volume. A volume mounted there, with `dev`
//! as a symlink, would redirect those writes to any host directory. Checking paths in advance is racy,
//! because another container in the pod can change a volume at any time.
//!
//! To detect this, a sentinel mount is added last. Its source is a randomly named file in the container's
//! real root, so if a volume covers the root, the sentinel mount fails and libcontainer stops. In addition,
//! `/dev` is mounted after all mounts that could resolve to it, so devices are created in a file system that
//! no pod has written to.

use std::fs;
use std::path::{Component, Path, PathBuf};

use libcontainer::oci_spec::runtime::Mount;

use crate::error::{Error, Result};
use crate::spec::mounts::{as_bind, bind};

/// The sentinel file in the real root. Dropping the guard deletes it, which also detaches its mount from the
/// container.
pub struct RootGuard(PathBuf);

impl RootGuard {
    /// Appends the sentinel mount to libcontainer's spec, and moves the `/dev` mounts just before it.
    pub fn add(root: &Path, mounts: &mut Vec<Mount>) -> Result<Self> {
        put_dev_last(mounts)?;
        let name = format!(".root-must-not-be-covered-{}", uuid::Uuid::new_v4().simple());
        let path = root.join(&name);
        fs::File::create_new(&path).map_err(Error::file("creating", &path))?;
        mounts.push(bind(format!("/{name}"), &path, &["bind"]));
        Ok(Self(path))
    }
}

impl Drop for RootGuard {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.0) {
            tracing::warn!(path = %self.0.display(), %error, "cannot remove the root guard file from a container");
        }
    }
}

/// Returns a mount's destination if it is `/dev` or a path under `/dev` without `..` components.
fn place_in_dev(mount: &Mount) -> Option<&Path> {
    let path = mount.destination().as_path();
    (path.starts_with("/dev") && path.components().all(|part| part != Component::ParentDir)).then_some(path)
}

/// Moves the `/dev` mounts last, so that they hide any volume that resolved there through a symlink or `..`.
/// A volume at `/dev` itself is a tmpfs at this stage (see `overmounts`).
///
/// Mounts below `/dev` must not traverse symlinks, so they cannot be nested inside a volume.
fn put_dev_last(mounts: &mut [Mount]) -> Result<()> {
    let volumes: Vec<&Path> =
        mounts.iter().filter(|mount| as_bind(mount).is_some()).filter_map(place_in_dev).collect();
    for inner in mounts.iter().filter_map(place_in_dev) {
        if let Some(outer) = inner.ancestors().skip(1).find(|outer| volumes.contains(outer)) {
            let (inner, outer) = (inner.display(), outer.display());
            return Err(Error::Invalid(format!(
                "mount path {inner} is inside {outer}: volumes below /dev cannot be nested"
            )));
        }
    }
    mounts.sort_by_key(|mount| place_in_dev(mount).is_some());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mounts(paths: &[&str]) -> Vec<Mount> {
        let kind = |path: &str| if path == "/dev" { "tmpfs" } else { "bind" };
        paths.iter().map(|path| crate::spec::mounts::mount(*path, kind(path), "/source", &[])).collect()
    }

    #[test]
    fn dev_is_mounted_after_all_that_could_lead_there() {
        let mut all =
            mounts(&["/dev", "/devices", "/dev/shm", "/dev/termination-log", "/m/link", "/dev/../dev"]);
        put_dev_last(&mut all).unwrap();
        assert_eq!(
            all,
            mounts(&["/devices", "/m/link", "/dev/../dev", "/dev", "/dev/shm", "/dev/termination-log"])
        );
    }

    #[test]
    fn a_mount_inside_a_volume_below_dev_is_refused() {
        assert!(put_dev_last(&mut mounts(&["/dev", "/dev/shm", "/dev/shm/link"])).is_err());
        assert!(put_dev_last(&mut mounts(&["/dev", "/dev/shm", "/dev/bus/usb", "/m", "/m/below"])).is_ok());
    }
}
