//! A port shared by all servers on one machine (`SO_REUSEPORT`). The kernel distributes new connections among
//! the listeners, so clients need no load balancer. A server listens only while it is ready.

use std::{
    io,
    net::SocketAddr,
    sync::atomic::{AtomicBool, Ordering},
};

use listener::Pool;
use tokio::net::TcpSocket;
use tokio_util::sync::CancellationToken;

use super::{Handle, accept};
use crate::{limits, readiness::Readiness};

/// The port that all API servers on this machine share. It stays bound while this server is not listening, so
/// that no other process takes it.
pub(super) struct SharedPort {
    address: SocketAddr,
    _reservation: TcpSocket,
}

impl SharedPort {
    pub(super) fn bind(address: SocketAddr) -> io::Result<Self> {
        Ok(Self { address, _reservation: socket(address, true)? })
    }

    /// Accepts connections whenever the server is ready, until `shutdown`.
    pub(super) async fn serve(&self, handle: &Handle, pool: &Pool, shutdown: &CancellationToken) {
        let (readiness, address) = (&*handle.chain.readiness, self.address);
        let report_open = |is_open| {
            readiness.shared_port.iter().for_each(|open: &AtomicBool| open.store(is_open, Ordering::Relaxed))
        };
        let mut backoff = limits::SHARED_PORT_LISTEN_RETRY.backoff();
        while shutdown.run_until_cancelled(until_ready(readiness)).await.is_some() {
            match listen(address, true) {
                Ok(listener) => {
                    tracing::info!(%address, "the API server is listening on the shared port");
                    report_open(true);
                    tokio::select! {
                        () = accept(listener, handle, pool, shutdown) => {}
                        () = readiness.registry.wait_until(|now| now.is_stale || !now.is_complete) => {
                            tracing::warn!(%address, "the API server is not ready and stopped listening on the shared port");
                        }
                    }
                    report_open(false);
                }
                Err(error) => {
                    tracing::error!(%address, %error, "cannot listen on the shared port");
                    shutdown.run_until_cancelled(backoff.wait()).await;
                }
            }
        }
    }
}

/// Binds a TCP listener with an accept backlog sized for a large cluster.
pub(super) fn listen(address: SocketAddr, is_shared: bool) -> io::Result<tokio::net::TcpListener> {
    socket(address, is_shared)?.listen(limits::LISTEN_BACKLOG)
}

fn socket(address: SocketAddr, is_shared: bool) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(is_shared)?;
    socket.bind(address)?;
    Ok(socket)
}

async fn until_ready(readiness: &Readiness) {
    let mut backoff = retry::STARTUP.backoff();
    while readiness.ready().await.is_err() {
        backoff.wait().await;
    }
}
