//! Receives queries on UDP and TCP sockets. The listener can stop reading and still finish in-flight queries,
//! so another process can take over the sockets without losing any.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use fair_share::{Budget, Limits, Tenant};
use listener::{Connection, Listener};
use tasks::TaskSet;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    sync::Semaphore,
    time::{sleep, timeout},
};
use tracing::debug;

use crate::{
    handler::{Handler, Transport},
    limits,
};

/// The UDP and TCP sockets of one listen address.
#[derive(Debug)]
pub struct Sockets {
    /// The UDP socket.
    pub udp: std::net::UdpSocket,
    /// The TCP listener.
    pub tcp: std::net::TcpListener,
}

impl Sockets {
    /// Binds both sockets. With port 0, they get the same free port.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let udp = std::net::UdpSocket::bind(address)?;
        Ok(Self { tcp: std::net::TcpListener::bind(udp.local_addr()?)?, udp })
    }

    /// Duplicates the sockets and registers them with the current runtime.
    pub(crate) fn register(&self) -> io::Result<(UdpSocket, TcpListener)> {
        self.udp.set_nonblocking(true)?;
        self.tcp.set_nonblocking(true)?;
        Ok((UdpSocket::from_std(self.udp.try_clone()?)?, TcpListener::from_std(self.tcp.try_clone()?)?))
    }
}

/// Serves UDP queries. Cancel-safe: each received query runs in a task tracked by `tasks`.
pub(crate) async fn udp(socket: UdpSocket, handler: &Arc<Handler>, tasks: &TaskSet) {
    let (socket, slots) = (Arc::new(socket), Arc::new(Semaphore::new(limits::UDP_QUERIES_MAX)));
    let mut buffer = vec![0; limits::UDP_BYTES_MAX.into()];
    while let Ok(slot) = slots.clone().acquire_owned().await {
        let Ok((length, client)) = socket.recv_from(&mut buffer).await else {
            sleep(limits::SOCKET_ERROR_PAUSE).await;
            continue;
        };
        let (query, socket, handler) = (buffer[..length].to_vec(), socket.clone(), handler.clone());
        tasks.spawn("DNS query", async move {
            if let Some(answer) = handler.answer(client.ip(), &query, Transport::Udp).await
                && let Err(why) = socket.send_to(&answer, client).await
            {
                debug!(error = %why, "failed to send a DNS response");
            }
            drop(slot);
        });
    }
}

/// Serves TCP connections. Cancel-safe: each accepted connection runs in a task tracked by `tasks`.
pub(crate) async fn tcp(socket: TcpListener, handler: &Arc<Handler>, tasks: &TaskSet) {
    let mut listener = Listener::new(socket, listener::Limits::queueing(limits::TCP_CONNECTIONS_MAX));
    let clients =
        Budget::new(Limits::fixed(limits::TCP_CONNECTIONS_MAX, limits::TCP_CONNECTIONS_PER_CLIENT_MAX));
    loop {
        let Connection { mut stream, remote: client, permit } = listener.next().await;
        let Some(client_slot) = clients.try_acquire(&Tenant::Address(client.ip())) else {
            debug!(%client, "a DNS client has too many TCP connections");
            continue;
        };
        let handler = handler.clone();
        tasks.spawn("DNS connection", async move {
            while exchange(&mut stream, client.ip(), &handler).await.is_ok() {}
            drop((client_slot, permit));
        });
    }
}

async fn exchange(stream: &mut TcpStream, client: IpAddr, handler: &Handler) -> io::Result<()> {
    let (length, mut query) = (timeout(limits::TCP_IDLE, stream.read_u16()).await??, Vec::new());
    timeout(limits::TCP_IDLE, (&mut *stream).take(length.into()).read_to_end(&mut query)).await??;
    let answer = handler.answer(client, &query, Transport::Tcp).await.ok_or(io::ErrorKind::InvalidData)?;
    let length = u16::try_from(answer.len()).map_err(io::Error::other)?;
    timeout(limits::TCP_IDLE, stream.write_all(&[&length.to_be_bytes()[..], &answer].concat())).await?
}
