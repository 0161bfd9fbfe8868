//! Netlink support that our dependencies lack: attribute parsing and kernel notifications.

use std::{
    io,
    os::fd::{AsFd, OwnedFd},
};

use rustix::{
    io::Errno,
    net::{
        self, AddressFamily, Protocol, RecvFlags, SocketFlags, SocketType, netlink::SocketAddrNetlink,
        sockopt,
    },
};
use tasks::Task;
use tokio::io::{Interest, unix::AsyncFd};

use crate::limits;

/// Size of the message header: length, type, flags, sequence number and sender.
pub const HEADER_BYTES: usize = 16;
/// Masks out the flag bits of an attribute type.
const TYPE_MASK: u16 = 0x3fff;

/// One notification.
pub struct Message<'a> {
    pub kind: u16,
    /// The port ID of the socket whose request caused the notification.
    pub sender: u32,
    pub body: &'a [u8],
}

/// Receives kernel notifications from the network namespace in which it was opened.
#[derive(Debug)]
pub struct Subscription(OwnedFd);

impl Subscription {
    /// Joins the multicast groups in the bit mask `groups`. A `protocol` of `None` selects rtnetlink.
    pub fn open(protocol: Option<Protocol>, groups: u32) -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
        // Fall back to the ordinary socket option, because root in a user namespace cannot exceed the
        // system's buffer limit.
        sockopt::set_socket_recv_buffer_size_force(&socket, limits::NOTIFICATION_BYTES_MAX)
            .or_else(|_| sockopt::set_socket_recv_buffer_size(&socket, limits::NOTIFICATION_BYTES_MAX))?;
        net::bind(&socket, &SocketAddrNetlink::new(0, groups))?;
        Ok(Self(socket))
    }

    /// Waits until the socket is readable. May return spuriously. Cancel-safe.
    pub async fn readable(&self) {
        let wait = async {
            #[expect(unsafe_code, reason = "tokio has no safe way to wait for a descriptor")]
            // SAFETY: the descriptor is borrowed, so it cannot be closed or replaced while registered.
            let socket = unsafe { AsyncFd::register_with_interest(self.0.as_fd(), Interest::READABLE) }?;
            socket.readable().await.map(drop)
        };
        if wait.await.is_err() {
            tokio::time::sleep(limits::LOOP_PAUSE).await;
        }
    }

    /// Passes all pending notifications to `each`. Returns `false` if the kernel dropped some because the
    /// buffer was full.
    pub fn drain(&self, mut each: impl FnMut(Message<'_>)) -> bool {
        let (mut buffer, mut is_complete) = (vec![0; limits::NETLINK_DATAGRAM_BYTES_MAX], true);
        loop {
            match net::recv(&self.0, &mut buffer[..], RecvFlags::empty()) {
                Ok((received, _)) => messages(&buffer[..received]).for_each(&mut each),
                Err(Errno::NOBUFS) => is_complete = false,
                Err(Errno::INTR) => {}
                Err(_) => return is_complete,
            }
        }
    }
}

fn messages(mut rest: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let &[a, b, c, d, low, high, .., e, f, g, h] = rest.first_chunk::<HEADER_BYTES>()?;
        let length = u32::from_ne_bytes([a, b, c, d]) as usize;
        let body = rest.get(HEADER_BYTES..length)?;
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(Message {
            kind: u16::from_ne_bytes([low, high]),
            sender: u32::from_ne_bytes([e, f, g, h]),
            body,
        })
    })
}

pub struct Attribute<'a> {
    pub kind: u16,
    pub value: &'a [u8],
    /// The raw attribute, including header and padding.
    pub whole: &'a [u8],
}

pub fn attributes(mut rest: &[u8]) -> impl Iterator<Item = Attribute<'_>> {
    std::iter::from_fn(move || {
        let &[a, b, c, d] = rest.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([a, b]));
        let value = rest.get(4..length)?;
        let whole;
        (whole, rest) = rest.split_at(length.next_multiple_of(4).min(rest.len()));
        Some(Attribute { kind: u16::from_ne_bytes([c, d]) & TYPE_MASK, value, whole })
    })
}

pub fn find(within: &[u8], kind: u16) -> Option<&[u8]> {
    attributes(within).find(|attribute| attribute.kind == kind).map(|attribute| attribute.value)
}

/// Opens an rtnetlink connection, which closes when the returned task is dropped.
pub fn connect() -> io::Result<(rtnetlink::Handle, Task)> {
    let (connection, handle, _) = rtnetlink::new_connection()?;
    Ok((handle, tasks::spawn("netlink connection", connection)))
}
