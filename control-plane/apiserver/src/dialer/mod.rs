//! Opens every connection from this server into the cluster: to node agents, to pods, and to the endpoints of Services.
//!
//! A node that keeps a tunnel to this server is reached through it, and so are its pods. Everything else is dialled directly. The node
//! is chosen by name, never by address, because a node reports its addresses itself. Only TCP is opened here: TLS is end to end.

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

/// Where a connection goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// An address or a name.
    pub host: String,
    pub port: u16,
    /// `None` for what runs on no node, such as the host of a URL.
    pub placement: Option<Placement>,
}

/// What a target is on its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    pub node: String,
    /// `namespace/name` of the pod; `None` for the node's agent.
    pub pod: Option<String>,
}

impl Placement {
    /// That of an endpoint of an EndpointSlice in `namespace`.
    ///
    /// The namespace in `targetRef` is ignored. Network policies let a node reach its pods, so whoever writes a slice must not get
    /// to the pods of other namespaces this way.
    pub fn of_endpoint(namespace: &str, endpoint: &serde_json::Value) -> Option<Self> {
        let name = endpoint["targetRef"]["name"].as_str()?;
        Some(Self {
            node: endpoint["nodeName"].as_str()?.to_owned(),
            pod: Some(format!("{namespace}/{name}")),
        })
    }
}

impl Target {
    /// Host and port as in a URL.
    pub fn authority(&self) -> String {
        match self.host.parse() {
            Ok(IpAddr::V6(ip)) => format!("[{ip}]:{}", self.port),
            Ok(IpAddr::V4(_)) | Err(_) => format!("{}:{}", self.host, self.port),
        }
    }
}

/// The dialer of one server.
pub struct Dialer {
    /// The tunnels that nodes have opened.
    pub tunnels: Tunnels,
}

impl Dialer {
    /// `open` counts the tunnels.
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
            Outcome::Answered(result) => return result,
            Outcome::Declined => return direct(to).await,
            Outcome::NoTunnel => {}
        }
        // The node may have no tunnel at all, or be about to open it, as after a restart of either side.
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

/// Why there is no connection, as Go says it.
pub fn explain(why: &io::Error) -> String {
    match why.kind() {
        io::ErrorKind::ConnectionRefused => "connect: connection refused".into(),
        io::ErrorKind::HostUnreachable => "connect: no route to host".into(),
        io::ErrorKind::NetworkUnreachable => "connect: network is unreachable".into(),
        io::ErrorKind::TimedOut => "i/o timeout".into(),
        _ => why.to_string(),
    }
}
