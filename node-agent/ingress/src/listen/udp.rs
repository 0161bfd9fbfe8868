//! Relays UDP datagrams. Each client gets a dedicated socket to one pod, so the socket on which a response
//! arrives identifies its client.

use std::{
    collections::HashMap,
    io::{self, IoSlice, IoSliceMut},
    net::{IpAddr, SocketAddr},
    os::fd::AsRawFd,
    sync::Arc,
};

use fair_share::Permit;
use nix::{
    libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo},
    sys::socket::{
        ControlMessage, ControlMessageOwned, MsgFlags, SockType, SockaddrStorage, recvmsg, sendmsg,
        setsockopt, sockopt,
    },
};
use routes::port::Port;
use tokio::{
    io::Interest,
    net::UdpSocket,
    task::{AbortHandle, JoinSet},
    time::Instant,
};

use super::Socket;
use crate::{capacity, limits};

/// A client and the node address that it sends to. Responses must come from that address.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Flow {
    client: SocketAddr,
    own: IpAddr,
}

struct Session {
    pod: SocketAddr,
    /// A clone of the socket that `task` reads. Sends never block: datagrams are dropped if the buffer is
    /// full.
    socket: std::net::UdpSocket,
    /// Relays responses to the client.
    task: AbortHandle,
    used: Instant,
    _permit: Permit,
}

impl Drop for Session {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Socket {
    pub(super) async fn relay(&self) {
        let front = Arc::new(self.bind("UDP", bind).await);
        let (mut sessions, mut tasks) = (HashMap::<Flow, Session>::new(), JoinSet::new());
        let budget = capacity::client_budget(limits::UDP_SESSIONS_MAX);
        let mut buffer = vec![0; limits::DATAGRAM_BYTES_MAX];
        let (mut sweep, mut port) = (tokio::time::interval(limits::UDP_IDLE_TIMEOUT), self.port.load_full());
        loop {
            let received = tokio::select! {
                received = front.async_io(Interest::READABLE, || receive(&front, &mut buffer)) => received,
                _ = sweep.tick() => {
                    sessions.retain(|_, session| session.used.elapsed() < limits::UDP_IDLE_TIMEOUT);
                    continue;
                }
                Some(_) = tasks.join_next() => continue,
            };
            let Ok((length, flow)) = received else {
                tokio::time::sleep(limits::SOCKET_ERROR_PAUSE).await;
                continue;
            };
            // Drop sessions whose pod was removed, because a busy client never reaches the idle timeout.
            if !Arc::ptr_eq(&port, &self.port.load()) {
                port = self.port.load_full();
                sessions.retain(|_, session| has_pod(&port, session.pod));
            }
            if !sessions.contains_key(&flow)
                && let Some(permit) = budget.try_acquire(&capacity::tenant(flow.client.ip()))
            {
                sessions.extend(
                    self.open(&port, &front, flow, permit, &mut tasks).map(|session| (flow, session)),
                );
            }
            if let Some(session) = sessions.get_mut(&flow) {
                session.used = Instant::now();
                _ = session.socket.send(&buffer[..length]);
            }
        }
    }

    /// Opens a session. Returns `None` if the port has no pod or no socket can be created.
    fn open(
        &self,
        port: &Port,
        front: &Arc<UdpSocket>,
        flow: Flow,
        permit: Permit,
        tasks: &mut JoinSet<io::Result<()>>,
    ) -> Option<Session> {
        let rule = port.listeners.nearest("")?.table.for_connection("")?;
        let backend = &rule.backends.pick(rand::random())?.backend;
        let pod = backend.tries().next()?;
        let socket = self.proxy.destinations.socket(pod, backend.origin, SockType::Datagram).ok()?;
        let socket = std::net::UdpSocket::from(socket);
        socket.connect(pod).ok()?;
        let back = socket.try_clone().and_then(UdpSocket::from_std).ok()?;
        self.proxy.record_connection(rule, flow.client.ip(), pod);
        Some(Session {
            pod,
            socket,
            task: tasks.spawn(relay_responses(back, Arc::clone(front), flow)),
            used: Instant::now(),
            _permit: permit,
        })
    }
}

fn has_pod(port: &Port, pod: SocketAddr) -> bool {
    let rule = port.listeners.nearest("").and_then(|listener| listener.table.for_connection(""));
    rule.is_some_and(|rule| {
        rule.backends.0.iter().any(|(weight, target)| *weight > 0 && target.backend.pods.contains(&pod))
    })
}

async fn relay_responses(back: UdpSocket, front: Arc<UdpSocket>, flow: Flow) -> io::Result<()> {
    loop {
        back.readable().await?;
        // Allocate per datagram, so that an idle session holds no buffer.
        let mut datagram = Vec::with_capacity(limits::DATAGRAM_BYTES_MAX);
        if back.try_recv_buf(&mut datagram).is_ok() {
            _ = front.async_io(Interest::WRITABLE, || send(&front, &datagram, flow)).await;
        }
        tokio::task::consume_budget().await;
    }
}

/// Binds a socket that reports the destination address of each datagram.
async fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(address).await?;
    match address {
        SocketAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?,
        SocketAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?,
    }
    Ok(socket)
}

fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, Flow)> {
    let (mut parts, mut control) = ([IoSliceMut::new(buffer)], nix::cmsg_space!(in6_pktinfo));
    let message =
        recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut parts, Some(&mut control), MsgFlags::empty())?;
    let own = message.cmsgs()?.find_map(|control| match control {
        ControlMessageOwned::Ipv4PacketInfo(to) => Some(IpAddr::from(to.ipi_spec_dst.s_addr.to_ne_bytes())),
        ControlMessageOwned::Ipv6PacketInfo(to) => Some(IpAddr::from(to.ipi6_addr.s6_addr)),
        _ => None,
    });
    let client = message.address.and_then(|from| {
        let v4 = from.as_sockaddr_in().map(|v4| SocketAddr::V4((*v4).into()));
        v4.or_else(|| from.as_sockaddr_in6().map(|v6| SocketAddr::V6((*v6).into())))
    });
    let (client, own) = client.zip(own).ok_or(io::ErrorKind::InvalidData)?;
    Ok((message.bytes, Flow { client, own }))
}

fn send(socket: &UdpSocket, datagram: &[u8], flow: Flow) -> io::Result<usize> {
    let (parts, to) = ([IoSlice::new(datagram)], SockaddrStorage::from(flow.client));
    let send =
        |from: ControlMessage<'_>| sendmsg(socket.as_raw_fd(), &parts, &[from], MsgFlags::empty(), Some(&to));
    Ok(match flow.own {
        IpAddr::V4(own) => {
            let ipi_spec_dst = in_addr { s_addr: u32::from_ne_bytes(own.octets()) };
            send(ControlMessage::Ipv4PacketInfo(&in_pktinfo {
                ipi_ifindex: 0,
                ipi_spec_dst,
                ipi_addr: in_addr { s_addr: 0 },
            }))
        }
        IpAddr::V6(own) => send(ControlMessage::Ipv6PacketInfo(&in6_pktinfo {
            ipi6_ifindex: 0,
            ipi6_addr: in6_addr { s6_addr: own.octets() },
        })),
    }?)
}
