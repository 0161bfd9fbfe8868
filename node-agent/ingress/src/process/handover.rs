//! The listening TCP sockets of a proxy go to its successor, so that no connection is refused in between: it waits in the backlog.
//!
//! The agent copies them out of the old process, which need not know of this, and sends them to the new one's standard input.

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

/// As many as the kernel takes in one message. Further ports are closed for a moment.
const LISTENERS_MAX: usize = 253;

/// Copies of the listening sockets of a process. What cannot be copied is left out, and the successor binds it anew.
pub(super) fn copy(pid: u32, pidfd: BorrowedFd<'_>) -> Vec<TcpListener> {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let listeners = files.filter_map(|file| {
        let copy =
            pidfd_getfd(pidfd, file.file_name().to_str()?.parse().ok()?, PidfdGetfdFlags::empty()).ok()?;
        let listener = socket_acceptconn(&copy).ok()?.then(|| TcpListener::from(copy))?;
        // A Unix socket has no such address.
        listener.local_addr().is_ok().then_some(listener)
    });
    listeners.take(LISTENERS_MAX).collect()
}

/// A socket from which [`receive`] gets them.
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

/// What was sent; nothing if this is no such socket.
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
