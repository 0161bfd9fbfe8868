//! Opens every connection from this server into the cluster: to node agents, to pods, and to the endpoints of
//! Services.
//!
//! A node with a tunnel to this server is reached through the tunnel, as are its pods. Everything else is
//! dialed directly. Tunnels are selected by node name, never by address, because nodes report their own
//! addresses. Only the TCP connection is opened here; TLS is end to end.

mod callbacks;
mod tunnels;

use std::{io, net::IpAddr};

use http_client::Stream;
use prometheus_client::metrics::gauge::Gauge;
use tokio::{
    net::TcpStream,
    time::{Instant, timeout, timeout_at},
};

pub use self::tunnels::{NodeCertificate, PATH};
use self::tunnels::{Outcome, Tunnels};
use crate::limits;

/// The destination of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// An IP address or host name.
    pub host: String,
    pub port: u16,
    /// `None` if the target is not on a node, such as the host of a URL.
    pub placement: Option<Placement>,
}

/// The node, and optionally the pod, that a target runs on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    pub node: String,
    /// `namespace/name` of the pod; `None` for the node's agent.
    pub pod: Option<String>,
}

impl Placement {
    /// Returns the node and pod behind an endpoint of an EndpointSlice in `namespace`.
    ///
    /// The namespace in `targetRef` is ignored. Otherwise, the author of an EndpointSlice could reach pods in
    /// other namespaces, because network policies always allow traffic from a node to its pods.
    pub fn of_endpoint(namespace: &str, endpoint: &serde_json::Value) -> Option<Self> {
        let name = endpoint["targetRef"]["name"].as_str()?;
        Some(Self {
            node: endpoint["nodeName"].as_str()?.to_owned(),
            pod: Some(format!("{namespace}/{name}")),
        })
    }
}

impl Target {
    /// Formats the host and port as a URL authority.
    pub fn authority(&self) -> String {
        match self.host.parse() {
            Ok(IpAddr::V6(ip)) => format!("[{ip}]:{}", self.port),
            Ok(IpAddr::V4(_)) | Err(_) => format!("{}:{}", self.host, self.port),
        }
    }
}

/// Opens TCP connections, directly or through node tunnels.
pub struct Dialer {
    /// The tunnels that nodes have opened.
    pub tunnels: Tunnels,
}

impl Dialer {
    /// Creates a dialer that reports the number of open tunnels in `open`.
    pub fn new(open: Gauge) -> Self {
        Self { tunnels: Tunnels::new(open) }
    }

    /// Connects within [`limits::NODE_CONNECT_TIMEOUT`].
    pub async fn dial(&self, to: &Target) -> io::Result<Box<dyn Stream>> {
        let opened = timeout(limits::NODE_CONNECT_TIMEOUT, Box::pin(self.open(to))).await;
        opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    async fn open(&self, to: &Target) -> io::Result<Box<dyn Stream>> {
        let Some(placement) = &to.placement else { return direct(to).await };
        match self.tunnels.open(to, placement).await {
            Outcome::Attempted(result) => return result,
            Outcome::Declined => return direct(to).await,
            Outcome::NoTunnel => {}
        }
        // Dial directly while also waiting for a tunnel. The node may not use a tunnel at all, or it may be
        // about to reconnect because it or this server restarted.
        let deadline = Instant::now() + limits::TUNNEL_WAIT;
        let mut late = Box::pin(self.tunnels.open_when_connected(to, placement));
        let mut dialled = Box::pin(direct(to));
        let error = tokio::select! {
            biased;
            result = &mut dialled => match result {
                Err(error) if error.kind() != io::ErrorKind::ConnectionRefused => error,
                result => return result,
            },
            result = &mut late => match result {
                Some(result) => return result,
                None => return dialled.await,
            },
        };
        timeout_at(deadline, late).await.ok().flatten().unwrap_or(Err(error))
    }
}

async fn direct(to: &Target) -> io::Result<Box<dyn Stream>> {
    let stream = TcpStream::connect((to.host.as_str(), to.port)).await?;
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}

/// Formats a connection error with Go's message.
pub fn explain(why: &io::Error) -> String {
    match why.kind() {
        io::ErrorKind::ConnectionRefused => "connect: connection refused".into(),
        io::ErrorKind::HostUnreachable => "connect: no route to host".into(),
        io::ErrorKind::NetworkUnreachable => "connect: network is unreachable".into(),
        io::ErrorKind::TimedOut => "i/o timeout".into(),
        _ => why.to_string(),
    }
}
