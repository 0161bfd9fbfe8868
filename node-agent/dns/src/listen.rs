//! Takes queries from UDP and TCP sockets. It can stop reading and still answer what it has read, so that another process can go on
//! with the same sockets and no query is lost.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use fair_share::{Budget, Limits, Tenant};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    sync::Semaphore,
    time::{sleep, timeout},
};
use tokio_util::task::TaskTracker;
use tracing::debug;

use crate::{handler::Handler, limits};

/// The two sockets of one address.
#[derive(Debug)]
pub struct Sockets {
    /// For queries over UDP.
    pub udp: std::net::UdpSocket,
    /// For queries over TCP.
    pub tcp: std::net::TcpListener,
}

impl Sockets {
    /// Binds both. With port 0, both get the same free port.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let udp = std::net::UdpSocket::bind(address)?;
        Ok(Self { tcp: std::net::TcpListener::bind(udp.local_addr()?)?, udp })
    }

    /// Copies that belong to the current runtime.
    pub(crate) fn register(&self) -> io::Result<(UdpSocket, TcpListener)> {
        self.udp.set_nonblocking(true)?;
        self.tcp.set_nonblocking(true)?;
        Ok((UdpSocket::from_std(self.udp.try_clone()?)?, TcpListener::from_std(self.tcp.try_clone()?)?))
    }
}

/// Cancel-safe: what was read is in a task of `tasks`.
pub(crate) async fn udp(socket: UdpSocket, handler: &Arc<Handler>, tasks: &TaskTracker) {
    let (socket, slots) = (Arc::new(socket), Arc::new(Semaphore::new(limits::UDP_QUERIES_MAX)));
    let mut buffer = vec![0; limits::UDP_QUERY_BYTES_MAX];
    while let Ok(slot) = slots.clone().acquire_owned().await {
        let Ok((length, client)) = socket.recv_from(&mut buffer).await else {
            sleep(limits::SOCKET_RETRY).await;
            continue;
        };
        let (query, socket, handler) = (buffer[..length].to_vec(), socket.clone(), handler.clone());
        tasks.spawn(async move {
            if let Some(answer) = handler.answer(client.ip(), &query, limits::UDP_ANSWER_BYTES_MAX).await
                && let Err(why) = socket.send_to(&answer, client).await
            {
                debug!(error = %why, "DNS answer was not delivered");
            }
            drop(slot);
        });
    }
}

/// Cancel-safe: what was accepted is in a task of `tasks`.
pub(crate) async fn tcp(listener: TcpListener, handler: &Arc<Handler>, tasks: &TaskTracker) {
    let slots = Arc::new(Semaphore::new(limits::TCP_CONNECTIONS_MAX));
    let clients =
        Budget::new(Limits::fixed(limits::TCP_CONNECTIONS_MAX, limits::TCP_CONNECTIONS_PER_CLIENT_MAX));
    while let Ok(slot) = slots.clone().acquire_owned().await {
        let Ok((mut stream, client)) = listener.accept().await else {
            sleep(limits::SOCKET_RETRY).await;
            continue;
        };
        let Some(client_slot) = clients.try_acquire(&Tenant::Address(client.ip())) else {
            debug!(%client, "a DNS client has too many TCP connections");
            continue;
        };
        let handler = handler.clone();
        tasks.spawn(async move {
            // Otherwise the second of two answers would wait for the acknowledgement of the first.
            _ = stream.set_nodelay(true);
            while exchange(&mut stream, client.ip(), &handler).await.is_ok() {}
            drop((client_slot, slot));
        });
    }
}

async fn exchange(stream: &mut TcpStream, client: IpAddr, handler: &Handler) -> io::Result<()> {
    let (length, mut query) = (timeout(limits::TCP_IDLE, stream.read_u16()).await??, Vec::new());
    timeout(limits::TCP_IDLE, (&mut *stream).take(length.into()).read_to_end(&mut query)).await??;
    let answer = handler.answer(client, &query, u16::MAX).await.ok_or(io::ErrorKind::InvalidData)?;
    let length = u16::try_from(answer.len()).map_err(io::Error::other)?;
    timeout(limits::TCP_IDLE, stream.write_all(&[&length.to_be_bytes()[..], &answer].concat())).await?
}
