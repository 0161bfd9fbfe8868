//! Copies the server sockets of a process and passes them to its successor. The sockets never close, so
//! connections and datagrams are queued during a handover instead of being refused.

use std::{
    fs,
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    net::SocketAddr,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
};

use rustix::{
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
        SendFlags, SocketType, getpeername, getsockname, recvmsg, sendmsg,
        sockopt::{socket_acceptconn, socket_type},
    },
    process::{PidfdGetfdFlags, pidfd_getfd},
};

use crate::limits::SOCKETS_MAX;

/// The sockets that a process has inherited from its predecessor.
#[derive(Debug, Default)]
pub struct Sockets {
    /// The listening TCP sockets.
    pub tcp: Vec<std::net::TcpListener>,
    /// The unconnected UDP sockets.
    pub udp: Vec<std::net::UdpSocket>,
}

/// Duplicates the listening TCP sockets of a process, followed by its unconnected UDP sockets. Skips a socket
/// that cannot be duplicated, which the successor then binds again.
pub(crate) fn copy(pid: u32, pidfd: BorrowedFd<'_>) -> Vec<OwnedFd> {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let copies = files.filter_map(|file| {
        let copy =
            pidfd_getfd(pidfd, file.file_name().to_str()?.parse().ok()?, PidfdGetfdFlags::empty()).ok()?;
        // Skip Unix sockets, which have no IP address.
        SocketAddr::try_from(getsockname(&copy).ok()?).ok()?;
        let is_server = socket_acceptconn(&copy).ok()? || (is_udp(&copy) && getpeername(&copy).is_err());
        is_server.then_some(copy)
    });
    let mut copies = Vec::from_iter(copies);
    copies.sort_by_cached_key(is_udp);
    copies
}

fn is_udp(socket: &OwnedFd) -> bool {
    socket_type(socket) == Ok(SocketType::DGRAM)
}

/// Sends one byte with as many of the sockets as fit in one message.
pub fn send(to: impl AsFd, sockets: Vec<OwnedFd>) -> io::Result<()> {
    let files: Vec<BorrowedFd<'_>> = sockets.iter().take(SOCKETS_MAX).map(AsFd::as_fd).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&files));
    sendmsg(to, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Receives the message of [`send`].
pub(crate) fn receive(from: impl AsFd) -> io::Result<Sockets> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(from, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let mut sockets = Sockets::default();
    for message in control.drain() {
        let RecvAncillaryMessage::ScmRights(files) = message else { continue };
        for file in files {
            if is_udp(&file) { sockets.udp.push(file.into()) } else { sockets.tcp.push(file.into()) }
        }
    }
    Ok(sockets)
}
