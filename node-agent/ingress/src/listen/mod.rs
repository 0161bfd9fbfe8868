//! One port: takes connections or datagrams, finds their listener, and hands them over.

mod handshake;
mod insecure_fallback;
mod lenient;
mod proxy_protocol;
mod tcp;
mod udp;

use std::{io, net::SocketAddr, sync::Arc};

use arc_swap::ArcSwap;
use routes::port::Port;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

pub use self::handshake::Terminator;
use crate::{limits, proxy::Proxy};

/// Everything that connections of a port need. Cheap to clone.
#[derive(Clone)]
pub struct Socket {
    /// Where it listens.
    pub address: SocketAddr,
    /// What it does, by the newest plan.
    pub port: Arc<ArcSwap<Port>>,
    /// What all ports share.
    pub proxy: Arc<Proxy>,
    /// For clients that speak TLS.
    pub terminator: Arc<Terminator>,
    /// Its connections.
    pub tasks: TaskTracker,
    /// Ends it: open requests end first.
    pub stop: CancellationToken,
}

impl Socket {
    /// Takes connections until it is stopped, on the socket of the proxy before if there is one.
    pub async fn run_tcp(self, inherited: Option<std::net::TcpListener>) {
        self.stop.run_until_cancelled(self.accept(inherited)).await;
    }

    /// Passes datagrams on until it is stopped.
    pub async fn run_udp(self) {
        self.stop.run_until_cancelled(self.relay()).await;
    }

    /// While somebody else has the port it is tried again. That may be for ever, if it is another web server.
    async fn bind<S, F: Future<Output = io::Result<S>>>(
        &self,
        protocol: &str,
        bind: impl Fn(SocketAddr) -> F,
    ) -> S {
        let (address, mut is_told) = (self.address, false);
        loop {
            match bind(address).await {
                Ok(socket) => {
                    tracing::info!(%address, protocol, "Ingresses and Gateways are served");
                    return socket;
                }
                Err(why) if !std::mem::replace(&mut is_told, true) => {
                    tracing::warn!(%address, protocol, %why, "Ingresses and Gateways are not served here until the port is free");
                }
                Err(_) => {}
            }
            tokio::time::sleep(limits::LISTEN_RETRY).await;
        }
    }
}
