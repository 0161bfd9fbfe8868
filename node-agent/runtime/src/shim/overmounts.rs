//! Mounts that libcontainer cannot create. The shim clones them, and they are attached after `pivot_root`.
//!
//! | mount | libcontainer's limitation |
//! |---|---|
//! | propagates to the host (`rshared`) | It would keep all mounts shared with the host, so its mounts below any volume would also appear on the host. |
//! | the host's `/dev` at `/dev` | It creates links and devices there, and removes `ptmx`, even if the directory is the host's. |
//! | at a default device, such as `/dev/random` | It always creates that device, and fails if the path exists. |
//! | at a standard stream, such as `/dev/stdout` | It always creates that link, and fails if the path exists. |
//!
//! For example, CSI drivers need `rshared` mounts and the host's `/dev`.

use std::fs;
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::runtime::{LinuxDevice, Mount, Spec};
use libcontainer::rootfs::utils::default_devices;
use rustix::mount::MountPropagationFlags;

use super::container::create_mount_point;
use crate::error::{Error, Result};
use crate::spec::mounts::{self, as_bind, bind};
use crate::sys::detached_mounts::Copy;

/// The OCI propagation options and their mount flags.
const PROPAGATION: [(&str, MountPropagationFlags); 3] = [
    ("rprivate", MountPropagationFlags::PRIVATE),
    ("rslave", MountPropagationFlags::DOWNSTREAM),
    ("rshared", MountPropagationFlags::SHARED),
];

/// The links to the standard streams. Some pods name one as their `terminationMessagePath`.
const STREAM_LINKS: [&str; 3] = ["/dev/stdin", "/dev/stdout", "/dev/stderr"];

/// A container's bind mounts in order, each with a clone of its source if this module attaches it.
#[derive(Debug)]
pub struct Overmounts(Vec<(PathBuf, Option<Copy>)>);

impl Overmounts {
    /// Extracts the mounts that libcontainer cannot create from an OCI spec. Leaves placeholders, so that
    /// libcontainer still creates the mount points.
    pub fn take_from(document: &mut Spec) -> Result<Self> {
        let (mut all, mut kept, mut has_dev_volume) = (Vec::new(), Vec::new(), false);
        for mount in document.mounts_mut().take().unwrap_or_default() {
            let Some((destination, source)) = as_bind(&mount) else {
                kept.push(mount);
                continue;
            };
            let has = |name: &str| mount.options().iter().flatten().any(|option| option == name);
            let (_, how) = PROPAGATION.into_iter().find(|(name, _)| has(name)).unwrap_or(PROPAGATION[0]);
            if destination == Path::new("/dev") {
                kept.push(mounts::mount("/dev", "tmpfs", "tmpfs", &["nosuid", "mode=755"]));
                has_dev_volume = true;
            } else if default_devices().iter().any(|device| device.path() == destination)
                || (is_stream_link(destination) && !has_dev_volume)
            {
                // No placeholder is needed: libcontainer's device node serves as the mount point, and `apply`
                // replaces its link. The links in a volume at `/dev`, which may be the host's, must stay.
            } else if how == MountPropagationFlags::SHARED {
                kept.push(bind(destination, source, &["bind", "rprivate"]));
            } else {
                all.push((destination.into(), None));
                kept.push(mount);
                continue;
            }
            let copy = Copy::of_all(source)?.with_propagation(how)?;
            let copy = match (has("rro"), has("ro")) {
                (true, _) => copy.all_read_only()?,
                (false, true) => copy.read_only()?,
                (false, false) => copy,
            };
            all.push((destination.into(), Some(copy)));
        }
        if let Some(devices) = document.linux_mut().as_mut().and_then(|linux| linux.devices_mut().as_mut()) {
            devices.retain(|device| !is_mounted(device, &kept));
        }
        document.set_mounts(Some(kept));
        Ok(Self(all))
    }

    /// Attaches the mounts that libcontainer could not create. Must run inside the container's root. If one
    /// of them would hide a mount that libcontainer created, that mount is reattached on top.
    pub fn apply(&self) -> Result<()> {
        let mut covered: Vec<PathBuf> = Vec::new();
        let mut steps = Vec::new();
        for (destination, ours) in self.0.iter().skip_while(|(_, ours)| ours.is_none()) {
            if is_stream_link(destination) {
                fs::remove_file(destination)
                    .and_then(|()| create_mount_point(Path::new("/"), destination, false))
                    .map_err(Error::file("replacing the link", destination))?;
            }
            // Resolve symlinks: in most images, `/var/run` is a link to `/run`.
            let place = fs::canonicalize(destination).map_err(Error::file("finding", destination))?;
            let again = if ours.is_some() {
                covered.push(place.clone());
                None
            } else if covered.iter().any(|parent| place.starts_with(parent)) {
                Some(Copy::of_all(&place)?)
            } else {
                continue;
            };
            steps.push((place.is_dir(), place, ours, again));
        }
        for (is_directory, place, ours, again) in &steps {
            // The volume that now covers this path may contain any symlink.
            create_mount_point(Path::new("/"), place, *is_directory)
                .map_err(Error::file("creating the mount point", place))?;
            ours.iter().chain(again).try_for_each(|copy| copy.put(place))?;
        }
        Ok(())
    }
}

fn is_stream_link(path: &Path) -> bool {
    STREAM_LINKS.iter().any(|link| path == Path::new(link))
}

/// Whether a volume already provides a device. runc skips such a device, but libcontainer would fail to create
/// it.
fn is_mounted(device: &LinuxDevice, mounts: &[Mount]) -> bool {
    let mut volumes = mounts.iter().filter_map(as_bind).filter(|(path, _)| path.starts_with("/dev"));
    volumes.any(|(path, source)| {
        device.path() == path
            || device.path().strip_prefix(path).is_ok_and(|rest| source.join(rest).symlink_metadata().is_ok())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::files::fd_path;

    #[test]
    fn a_link_in_a_volume_cannot_create_a_mount_point_on_the_host() {
        let (volume, host) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let open: std::os::fd::OwnedFd = fs::File::open(host.path()).unwrap().into();
        std::os::unix::fs::symlink(fd_path(&open), volume.path().join("directory")).unwrap();
        std::os::unix::fs::symlink(fd_path(&open).join("new"), volume.path().join("file")).unwrap();
        for is_directory in [false, true] {
            for name in ["directory/new", "directory/deep/new", "file"] {
                let _ = create_mount_point(Path::new("/"), &volume.path().join(name), is_directory);
                assert_eq!(fs::read_dir(host.path()).unwrap().count(), 0, "{name}");
            }
            let place = volume.path().join(format!("{is_directory}/new"));
            for _ in 0..2 {
                create_mount_point(Path::new("/"), &place, is_directory).unwrap();
                assert_eq!(fs::metadata(&place).unwrap().is_dir(), is_directory);
            }
        }
    }
}
