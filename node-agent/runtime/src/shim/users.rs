//! User namespaces: how processes enter them, and how files get the right owners.
//!
//! Everything of a container is made by the host's root, as for other pods, and its program enters the user namespace in the last moment. From then on
//! it is root over what belongs to the pod, and nobody for the rest of the host. Its mounts become those of the namespace at the same time: it may add
//! others, and can take none away that was made for it.

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};

use rustix::process::Uid;
use rustix::thread::{CapabilitySets, LinkNameSpaceType};

use crate::error::{Error, Result};
use crate::sys::namespaces::{Ids, Users};

/// The way into a user namespace. It must be opened while the host's files are there.
pub struct Entrance {
    namespace: File,
    ids: Ids,
    with_mounts: bool,
}

impl Entrance {
    /// Opens it. `with_mounts` is for the first program of a container: the others find its mounts.
    pub fn open(users: &Users, with_mounts: bool) -> Result<Self> {
        let namespace =
            File::open(&users.namespace).map_err(Error::file("opening the users at", &users.namespace))?;
        Ok(Self { namespace, ids: users.ids, with_mounts })
    }

    /// The file that must stay open until then.
    pub fn file(&self) -> BorrowedFd<'_> {
        self.namespace.as_fd()
    }

    /// Who this user is on the host.
    pub fn on_host(&self, uid: Uid) -> Uid {
        Uid::from_raw(self.ids.first.saturating_add(uid.as_raw()))
    }

    /// Enters. The process has all rights there, and none on the host any more.
    pub fn enter(&self) -> Result<()> {
        rustix::thread::move_into_link_name_space(self.file(), Some(LinkNameSpaceType::User))
            .map_err(Error::system("entering the pod's users"))?;
        if self.with_mounts {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS)
                .map_err(Error::system("taking over the mounts"))?;
        }
        Ok(())
    }
}

/// While this is there, files that this process and its children make belong to the root of a pod. They keep all rights over the files of others.
pub struct Owner(());

impl Owner {
    /// Begins.
    pub fn become_root_of(ids: Ids) -> Result<Self> {
        let owner = Self(());
        set_owner(ids.first)?;
        Ok(owner)
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        if let Err(error) = set_owner(0) {
            // Nothing that this process makes from here on would belong to whom it should.
            panic!("going back to the host's root: {}", error.chain());
        }
    }
}

fn set_owner(id: u32) -> Result<()> {
    let failed = || Error::system("changing the owner of new files");
    // These calls answer what was before, and nothing of their success; the kernel allows them to whoever has all rights.
    nix::unistd::setfsgid(nix::unistd::Gid::from_raw(id));
    nix::unistd::setfsuid(nix::unistd::Uid::from_raw(id));
    if nix::unistd::setfsuid(nix::unistd::Uid::from_raw(u32::MAX)).as_raw() != id {
        return Err(Error::State(format!("files cannot be made for user {id}")));
    }
    // The kernel takes the rights over the files of others away from who stops being root.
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
        // Of this thread only.
        let owners = std::thread::scope(|scope| {
            let made = scope.spawn(|| {
                let during = Owner::become_root_of(Ids { first: 131_072, length: 65_536 }).unwrap();
                let one = owner("one");
                drop(during);
                [one, owner("two")]
            });
            made.join().unwrap()
        });
        assert_eq!(owners, [(131_072, 131_072), (0, 0)]);
    }
}
