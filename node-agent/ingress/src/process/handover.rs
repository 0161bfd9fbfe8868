//! Hands a proxy's listening TCP sockets to its successor. During the handover, new connections wait in the
//! backlog instead of being refused.
//!
//! The agent duplicates the sockets from the old process without its cooperation, and sends them to the new
//! process's standard input.

use std::{
    fs,
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    net::TcpListener,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::net::UnixStream,
    },
};

use rustix::{
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
        SendFlags, recvmsg, sendmsg, sockopt::socket_acceptconn,
    },
    process::{PidfdGetfdFlags, pidfd_getfd},
};

/// The kernel's limit on file descriptors per message. Listeners beyond this limit are not handed over, so
/// their ports close briefly.
const LISTENERS_MAX: usize = 253;

/// Duplicates the listening sockets of a process. Sockets that cannot be duplicated are skipped, and the
/// successor binds them again.
pub(super) fn copy(pid: u32, pidfd: BorrowedFd<'_>) -> Vec<TcpListener> {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let listeners = files.filter_map(|file| {
        let copy =
            pidfd_getfd(pidfd, file.file_name().to_str()?.parse().ok()?, PidfdGetfdFlags::empty()).ok()?;
        let listener = socket_acceptconn(&copy).ok()?.then(|| TcpListener::from(copy))?;
        // Skip Unix sockets, which have no IP address.
        listener.local_addr().is_ok().then_some(listener)
    });
    listeners.take(LISTENERS_MAX).collect()
}

/// Returns a socket from which [`receive`] can read the listeners.
pub(super) fn send(listeners: Vec<TcpListener>) -> io::Result<OwnedFd> {
    let (ours, theirs) = UnixStream::pair()?;
    if !listeners.is_empty() {
        let files: Vec<BorrowedFd<'_>> = listeners.iter().map(AsFd::as_fd).collect();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(LISTENERS_MAX))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&files));
        sendmsg(&ours, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
    }
    Ok(theirs.into())
}

/// Receives the listeners. Returns none if `from` is not a handover socket.
pub(super) fn receive(from: BorrowedFd<'_>) -> Vec<TcpListener> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(LISTENERS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    _ = recvmsg(
        from,
        &mut [IoSliceMut::new(&mut [0])],
        &mut control,
        RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC,
    );
    let mut listeners = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(files) = message {
            listeners.extend(files.map(TcpListener::from));
        }
    }
    listeners
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use rustix::process::{PidfdFlags, getpid, pidfd_open};

    use super::*;

    #[test]
    fn a_connection_between_two_proxies_is_accepted_by_the_second() {
        let first = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = first.local_addr().unwrap();
        let mut copies = copy(std::process::id(), pidfd_open(getpid(), PidfdFlags::empty()).unwrap().as_fd());
        copies.retain(|listener| listener.local_addr().unwrap() == address);
        let in_flight = send(copies).unwrap();
        drop(first);
        let client = TcpStream::connect(address).unwrap();
        assert_eq!(receive(in_flight.as_fd())[0].accept().unwrap().1, client.local_addr().unwrap());
    }
}
