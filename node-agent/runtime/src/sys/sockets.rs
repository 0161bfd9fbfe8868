//! Unix sockets with paths of any length. Paths beyond the kernel's 107-byte limit are accessed through a
//! directory descriptor in `/proc`.

use std::fs::{File, Permissions};
use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags,
};

use crate::error::{Error, Result};

/// The kernel's maximum socket path length, excluding the terminating NUL.
const SOCKET_PATH_BYTES_MAX: usize = 107;

/// Returns an alias for `path` within the length limit. The returned directory must stay open while the alias
/// is in use.
fn short_alias(path: &Path) -> std::io::Result<(PathBuf, Option<File>)> {
    if path.as_os_str().len() <= SOCKET_PATH_BYTES_MAX {
        return Ok((path.to_path_buf(), None));
    }
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(std::io::ErrorKind::InvalidInput.into());
    };
    let directory = File::open(parent)?;
    Ok((super::files::fd_path(&directory).join(name), Some(directory)))
}

/// Binds a non-blocking listener, replacing any stale socket. Only the owner can connect.
pub fn bind(path: &Path) -> Result<UnixListener> {
    super::files::remove_all(path)?;
    let bound = short_alias(path).and_then(|(name, _directory)| {
        let listener = UnixListener::bind(&name)?;
        std::fs::set_permissions(name, Permissions::from_mode(0o600))?;
        listener.set_nonblocking(true)?;
        Ok(listener)
    });
    bound.map_err(Error::file("binding socket", path))
}

/// Connects to a socket and returns a non-blocking stream.
pub fn connect(path: &Path) -> std::io::Result<UnixStream> {
    let (name, _directory) = short_alias(path)?;
    let stream = UnixStream::connect(name)?;
    stream.set_nonblocking(true)?;
    Ok(stream)
}

/// Sends a file descriptor with its name, which must not be empty.
pub fn send_descriptor(to: impl AsFd, name: &str, descriptor: impl AsFd) -> std::io::Result<()> {
    let descriptors = [descriptor.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(&descriptors));
    rustix::net::sendmsg(to, &[IoSlice::new(name.as_bytes())], &mut ancillary, SendFlags::empty())?;
    Ok(())
}

/// Receives a close-on-exec file descriptor, and discards its name.
pub fn receive_descriptor(from: impl AsFd) -> std::io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let (mut ancillary, mut name) = (RecvAncillaryBuffer::new(&mut space), [0; 256]);
    rustix::net::recvmsg(from, &mut [IoSliceMut::new(&mut name)], &mut ancillary, RecvFlags::CMSG_CLOEXEC)?;
    let descriptor = ancillary.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    descriptor.ok_or_else(|| std::io::Error::other("no file descriptor was received"))
}
