//! Joins user namespaces, and creates files with the correct owners for them.
//!
//! The host's root user sets up the container as for any other pod, and the container's process joins the
//! user namespace just before exec. The process then has root privileges over the pod's resources and none on
//! the host. It also moves to a mount namespace owned by the user namespace, where it can add mounts but
//! cannot remove the existing ones.

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};

use rustix::process::Uid;
use rustix::thread::{CapabilitySets, LinkNameSpaceType};

use crate::error::{Error, Result};
use crate::sys::namespaces::{Ids, Users};

/// An open handle to a user namespace. It must be opened while the host's file system is reachable.
pub struct UserNamespaceHandle {
    namespace: File,
    ids: Ids,
    with_mounts: bool,
}

impl UserNamespaceHandle {
    /// Opens the user namespace. Set `with_mounts` for a container's init process, so that it also moves to a
    /// new mount namespace. Exec processes join the init process's mount namespace instead.
    pub fn open(users: &Users, with_mounts: bool) -> Result<Self> {
        let namespace = File::open(&users.namespace)
            .map_err(Error::file("opening the user namespace", &users.namespace))?;
        Ok(Self { namespace, ids: users.ids, with_mounts })
    }

    /// Returns the descriptor that must stay open until the namespace is entered.
    pub fn file(&self) -> BorrowedFd<'_> {
        self.namespace.as_fd()
    }

    /// Maps a container UID to its host UID.
    pub fn on_host(&self, uid: Uid) -> Uid {
        Uid::from_raw(self.ids.first.saturating_add(uid.as_raw()))
    }

    /// Joins the namespace. The process gains all capabilities there and loses them on the host.
    pub fn enter(&self) -> Result<()> {
        rustix::thread::move_into_link_name_space(self.file(), Some(LinkNameSpaceType::User))
            .map_err(Error::system("entering the pod's user namespace"))?;
        if self.with_mounts {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS)
                .map_err(Error::system("unsharing the mount namespace"))?;
        }
        Ok(())
    }
}

/// While this guard exists, files created by this process and its children belong to the pod's root. File
/// access capabilities are retained.
pub struct Owner(());

impl Owner {
    /// Switches the file system UID and GID to those of the root user in the pod's user namespace.
    pub fn become_root_of(ids: Ids) -> Result<Self> {
        let owner = Self(());
        set_owner(ids.first)?;
        Ok(owner)
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        if let Err(error) = set_owner(0) {
            // Continuing would create all later files with the wrong owner.
            panic!("restoring the file system UID: {}", error.chain());
        }
    }
}

fn set_owner(id: u32) -> Result<()> {
    let failed = || Error::system("changing the owner of new files");
    // These calls return the previous ID and never report errors, so read the UID back. They succeed for a
    // privileged process.
    nix::unistd::setfsgid(nix::unistd::Gid::from_raw(id));
    nix::unistd::setfsuid(nix::unistd::Uid::from_raw(id));
    if nix::unistd::setfsuid(nix::unistd::Uid::from_raw(u32::MAX)).as_raw() != id {
        return Err(Error::State(format!("cannot set the file system UID to {id}")));
    }
    // The kernel clears file access capabilities when the file system UID becomes nonzero, so raise them
    // again.
    let all = rustix::thread::capabilities(None).map_err(failed())?;
    rustix::thread::set_capabilities(None, CapabilitySets { effective: all.permitted, ..all })
        .map_err(failed())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    use super::*;

    #[test]
    fn files_belong_to_the_root_of_the_pod_for_a_while() {
        if !rustix::process::geteuid().is_root() {
            test_support::skip("root");
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        std::fs::set_permissions(directory.path(), std::fs::Permissions::from_mode(0o700)).unwrap();
        let path = directory.path().to_path_buf();
        let owner = |name: &str| {
            let file = File::create(path.join(name)).unwrap().metadata().unwrap();
            (file.uid(), file.gid())
        };
        // Use a separate thread, because the file system UID is per thread.
        let owners = std::thread::scope(|scope| {
            let created = scope.spawn(|| {
                let during = Owner::become_root_of(Ids { first: 131_072, length: 65_536 }).unwrap();
                let one = owner("one");
                drop(during);
                [one, owner("two")]
            });
            created.join().unwrap()
        });
        assert_eq!(owners, [(131_072, 131_072), (0, 0)]);
    }
}
