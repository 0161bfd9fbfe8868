//! Serves one port: accepts connections or datagrams and dispatches them to the matching listener.

mod handshake;
mod insecure_fallback;
mod lenient;
mod proxy_protocol;
mod tcp;
mod udp;

use std::{io, net::SocketAddr, sync::Arc};

use arc_swap::ArcSwap;
use routes::port::Port;
use tasks::TaskSet;
use tokio_util::sync::CancellationToken;

pub use self::handshake::Terminator;
use crate::{limits, proxy::Proxy, threads::Threads};

/// State shared by all connections of a port. Cheap to clone.
#[derive(Clone)]
pub struct Socket {
    /// The listen address.
    pub address: SocketAddr,
    /// The port's listeners and rules in the current routing plan.
    pub port: Arc<ArcSwap<Port>>,
    /// State shared by all ports.
    pub proxy: Arc<Proxy>,
    /// Terminates TLS connections.
    pub terminator: Arc<Terminator>,
    /// Tracks the connection tasks.
    pub tasks: TaskSet,
    /// The threads over which TCP connections are distributed.
    pub threads: Arc<Threads>,
    /// Triggers a graceful shutdown, in which in-flight requests finish first.
    pub stop: CancellationToken,
}

impl Socket {
    /// Accepts connections until stopped. Uses the socket inherited from the previous proxy, if any.
    pub async fn run_tcp(self, inherited: Option<std::net::TcpListener>) {
        self.stop.run_until_cancelled(self.accept(inherited)).await;
    }

    /// Relays datagrams until stopped.
    pub async fn run_udp(self) {
        self.stop.run_until_cancelled(self.relay()).await;
    }

    /// Binds the port, retrying while it is in use. May retry forever if another web server holds it.
    async fn bind<S, F: Future<Output = io::Result<S>>>(
        &self,
        protocol: &str,
        bind: impl Fn(SocketAddr) -> F,
    ) -> S {
        let (address, mut has_warned) = (self.address, false);
        let mut backoff = limits::LISTEN_RETRY.backoff();
        loop {
            match bind(address).await {
                Ok(socket) => {
                    tracing::info!(%address, protocol, "serving Ingresses and Gateways");
                    return socket;
                }
                Err(why) if !std::mem::replace(&mut has_warned, true) => {
                    tracing::warn!(%address, protocol, %why, "cannot serve Ingresses and Gateways until the port is free");
                }
                Err(_) => {}
            }
            backoff.wait().await;
        }
    }
}
