//! Address lookup and mutual TLS connections for node agents.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Arc, LazyLock},
};

use api::{GroupVersionResource, Status, certificates::Certificate, objects::Target};
use arc_swap::ArcSwapOption;
use fair_share::{Budget, Permit};
use http::Request;
use http_client::{
    Sender, Stream,
    tls::{Leaf, Roots, Trust},
};
use hyper::body::Incoming;
use parking_lot::Mutex;
use registry::{Caller, Registry};
use rustls::ClientConfig;
use rustls_pki_types::{CertificateDer, ServerName};
use serde_json::Value;
use tasks::TaskSet;
use tokio::io::{BufReader, BufWriter};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::io::InspectReader;

use crate::{
    authn::revocation::Revocations,
    dialer::{self, Dialer, Placement, explain},
    inflight, limits,
    reply::Body,
};

/// The TLS configuration for pods. As upstream, it accepts any certificate, because the API defines no CA for
/// pods.
static POD_TLS: LazyLock<Arc<ClientConfig>> = LazyLock::new(|| {
    let mut config = Trust::insecure().anonymous();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Arc::new(config)
});

/// Connects to node agents.
pub struct NodeClient {
    tls: ArcSwapOption<ClientConfig>,
    revocations: Revocations,
    dialer: Arc<Dialer>,
    tasks: TaskSet,
    /// Per-node limits on the number of concurrent streams that users open, such as logs and exec.
    streams: Mutex<HashMap<String, Budget>>,
}

/// Where a node agent listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// Name of the node.
    pub node: String,
    /// `InternalIP` of the node.
    pub ip: IpAddr,
    /// `status.daemonEndpoints.kubeletEndpoint.Port`.
    pub port: u16,
}

impl Address {
    fn target(&self) -> dialer::Target {
        let placement = Some(Placement { node: self.node.clone(), pod: None });
        dialer::Target { host: self.ip.to_string(), port: self.port, placement }
    }
}

impl NodeClient {
    /// Creates a client whose connections run on `tasks`. Without `tls`, connecting to a node agent fails.
    pub fn new(
        tls: Option<Arc<ClientConfig>>,
        revocations: Revocations,
        dialer: Arc<Dialer>,
        tasks: TaskSet,
    ) -> Self {
        Self { tls: ArcSwapOption::new(tls), revocations, dialer, tasks, streams: Mutex::default() }
    }

    /// Replaces the TLS configuration for new connections.
    pub fn renew(&self, tls: Arc<ClientConfig>) {
        self.tls.store(Some(tls));
    }

    /// Waits until the limit on concurrent streams allows the requesting user's tenant to open another stream
    /// to a node or its pods.
    pub async fn admit(&self, node: &str, caller: &Caller) -> Result<Permit, Status> {
        let budget = {
            let mut streams = self.streams.lock();
            streams.retain(|_, budget| budget.is_in_use());
            streams.entry(node.to_owned()).or_insert_with(|| Budget::fair(limits::NODE_STREAMS_MAX)).clone()
        };
        inflight::wait(&budget, caller).await
    }

    /// Connects to a node agent over mutual TLS. `permit` is `None` only for the server's own short requests.
    pub async fn connect(&self, address: &Address, permit: Option<Permit>) -> Result<Sender, Status> {
        self.connect_with(self.credentials()?, address, permit).await
    }

    /// Like [`Self::connect`], for a stream that may carry much data. Prefers a callback to the tunnel, at the
    /// cost of one more round trip.
    pub async fn connect_bulk(&self, address: &Address, permit: Permit) -> Result<Sender, Status> {
        let (tls, to) = (self.credentials()?, address.target());
        let authenticate = |stream| authenticate(Arc::clone(&tls), &self.revocations, address, stream);
        match self.dialer.tunnels.call_back(&address.node, &to, authenticate).await {
            Some(stream) => self.handshake(Box::new(stream), Some(permit)).await,
            None => self.connect_with(tls, address, Some(permit)).await,
        }
    }

    /// Like [`Self::connect`], but accepts a certificate that has expired or has an unknown issuer.
    pub async fn connect_insecure(&self, address: &Address, permit: Permit) -> Result<Sender, Status> {
        let mut tls = ClientConfig::clone(&POD_TLS);
        tls.client_auth_cert_resolver = Arc::clone(&self.credentials()?.client_auth_cert_resolver);
        // The clone would share its sessions with the anonymous connections to pods.
        tls.resumption = rustls::client::Resumption::disabled();
        self.connect_with(Arc::new(tls), address, Some(permit)).await
    }

    fn credentials(&self) -> Result<Arc<ClientConfig>, Status> {
        self.tls.load_full().ok_or_else(|| Status::unavailable("this server has no credentials for nodes"))
    }

    async fn connect_with(
        &self,
        tls: Arc<ClientConfig>,
        address: &Address,
        permit: Option<Permit>,
    ) -> Result<Sender, Status> {
        let to = address.target();
        let open = async {
            let stream = self.dialer.dial(&to).await?;
            // Without the buffer, each TLS record would become a tunnel frame.
            let stream = BufWriter::with_capacity(limits::TUNNEL_FRAME_BYTES_MAX as usize, stream);
            authenticate(tls, &self.revocations, address, Box::new(stream)).await
        };
        let stream = within(open).await.map_err(|why| unreachable(&to, &why))?;
        self.handshake(Box::new(stream), permit).await
    }

    /// Connects to a pod over TLS without verifying its certificate, because the API defines no CA for pods.
    pub async fn connect_unverified(&self, to: &dialer::Target, permit: Permit) -> Result<Sender, Status> {
        let open = async {
            let name = ServerName::try_from(to.host.clone()).map_err(std::io::Error::other)?;
            let stream = self.dialer.dial(to).await?;
            TlsConnector::from(Arc::clone(&*POD_TLS)).connect(name, stream).await
        };
        let stream = within(open).await.map_err(|why| unreachable(to, &why))?;
        self.handshake(Box::new(stream), Some(permit)).await
    }

    /// Connects to a pod without TLS.
    pub async fn connect_plain(&self, to: &dialer::Target, permit: Permit) -> Result<Sender, Status> {
        let stream = self.dialer.dial(to).await.map_err(|why| unreachable(to, &explain(&why)))?;
        self.handshake(stream, Some(permit)).await
    }

    async fn handshake(&self, stream: Box<dyn Stream>, permit: Option<Permit>) -> Result<Sender, Status> {
        // The stream holds the concurrency permit, because an upgraded stream outlives the HTTP connection
        // task spawned below.
        let stream = InspectReader::new(stream, move |_: &[u8]| {
            let _held = &permit;
        });
        let (sender, connection) = http_client::handshake(Box::new(stream))
            .await
            .map_err(|e| Status::unavailable(format!("error dialing backend: {e}")))?;
        self.tasks.spawn("node connection", async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a connection to a node ended");
            }
        });
        Ok(sender)
    }
}

/// Performs the TLS handshake with a node agent, and checks that its certificate belongs to the node and is not
/// revoked.
async fn authenticate(
    tls: Arc<ClientConfig>,
    revocations: &Revocations,
    address: &Address,
    stream: Box<dyn Stream>,
) -> std::io::Result<TlsStream<BufReader<Box<dyn Stream>>>> {
    // Without the buffer, rustls would make a system call for every 4 KiB.
    let stream = BufReader::with_capacity(limits::TUNNEL_FRAME_BYTES_MAX as usize, stream);
    let mut stream =
        TlsConnector::from(tls).connect(ServerName::IpAddress(address.ip.into()), stream).await?;
    let presented = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    if !presented.is_some_and(|presented| certificate_matches_node(presented, &address.node)) {
        let why = format!("the serving certificate does not belong to node {}", address.node);
        return Err(std::io::Error::other(why));
    }
    // The certificate of an earlier machine with this name would otherwise be valid for any address.
    if presented
        .is_some_and(|presented| Certificate::read(presented).is_ok_and(|read| revocations.covers(&read)))
    {
        let why = format!("the serving certificate of node {} is revoked", address.node);
        return Err(std::io::Error::other(why));
    }
    stream.get_mut().1.set_buffer_limit(Some(limits::HTTP1_TLS_BUFFER_BYTES_MAX));
    Ok(stream)
}

/// Returns a verifier that accepts a certificate for the dialed address, or any node certificate. For a node
/// certificate, [`NodeClient::connect`] then checks the node name. This keeps a node behind NAT reachable
/// after its address changes, even though the node cannot prove that it owns the new address.
pub fn trust(roots: Arc<Roots>) -> Trust {
    Trust::custom(move |presented| {
        presented.verify_chain(&roots)?;
        let names_a_node = Certificate::read(presented.certificate)
            .is_ok_and(|read| api::identity::node_in(&read.subject.common_name).is_some());
        if names_a_node { Ok(()) } else { presented.verify_name(presented.name) }
    })
}

/// Whether a serving certificate can belong to `node`. Nodes report their own addresses, so without this
/// check a malicious node could redirect requests to another node or to an API server. This server's client
/// certificate has full access to both.
fn certificate_matches_node(certificate: &CertificateDer<'_>, node: &str) -> bool {
    let Ok(read) = Certificate::read(certificate) else { return false };
    if let Some(named) = api::identity::node_in(&read.subject.common_name) {
        return named == node;
    }
    let of_api = ServerName::try_from("kubernetes").expect("the constant is a valid DNS name");
    Leaf::parse(certificate).is_ok_and(|leaf| leaf.verify_name(&of_api).is_err())
}

async fn within<T>(open: impl Future<Output = std::io::Result<T>>) -> Result<T, String> {
    match tokio::time::timeout(limits::NODE_CONNECT_TIMEOUT, open).await {
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::InvalidData => {
            Err(crate::webhook::failure::explain(&error))
        }
        Ok(opened) => opened.map_err(|error| explain(&error)),
        Err(_) => Err("i/o timeout".into()),
    }
}

fn unreachable(to: &dialer::Target, why: &str) -> Status {
    Status::internal(format!("error dialing backend: dial tcp {}: {why}", to.authority()))
}

/// Sends a request and waits for the response headers.
pub async fn send(sender: &mut Sender, request: Request<Body>) -> Result<http::Response<Incoming>, Status> {
    sender.send_request(request).await.map_err(|e| Status::internal(format!("error sending request: {e}")))
}

/// Looks up the address of a node's agent. Returns 503 if the Node reports none.
pub async fn locate(registry: &Registry, node: &str) -> Result<Address, Status> {
    let target = Target::new(GroupVersionResource::new("", "v1", "nodes"), "", node);
    let json = registry.get(&target, "0").await?;
    let node: Value = api::json::trusted::from_slice(&json).map_err(Status::internal)?;
    let why = match node.pointer("/metadata/labels/kontiki.io~1simulated") {
        Some(_) => "the node is simulated: no process runs on it, so it has no logs, exec or ports",
        None => "the node has not reported its agent's address",
    };
    address(&node).ok_or_else(|| Status::unavailable(why))
}

fn address(node: &Value) -> Option<Address> {
    let addresses = node.pointer("/status/addresses")?.as_array()?;
    let of = |kind: &str| {
        let found = addresses.iter().find(|a| a.get("type").and_then(Value::as_str) == Some(kind))?;
        found.get("address")?.as_str()?.parse().ok()
    };
    let port =
        node.pointer("/status/daemonEndpoints/kubeletEndpoint/Port")?.as_u64().filter(|port| *port > 0)?;
    Some(Address {
        node: api::meta::name(node).to_owned(),
        ip: of("InternalIP").or_else(|| of("ExternalIP"))?,
        port: u16::try_from(port).ok()?,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn neither_another_node_nor_an_api_server_passes_for_a_node() {
        use rustls_pki_types::pem::PemObject as _;
        let authority = crate::pki::Authority::create("test").unwrap();
        let passes = |user: &str, name: &str| {
            let issued = authority.issue_server(user, &[], &[name.to_owned()], &[]).unwrap();
            certificate_matches_node(
                &CertificateDer::from_pem_slice(issued.certificate.as_bytes()).unwrap(),
                "n1",
            )
        };
        assert!(passes("system:node:n1", "n1") && passes("by hand", "n1"));
        assert!(!passes("system:node:n2", "n1") && !passes("server", "kubernetes"));
    }

    #[test]
    fn the_address_comes_from_the_nodes_status() {
        let node = json!({"status": {"addresses": [{"type": "Hostname", "address": "n"}, {"type": "InternalIP", "address": "10.0.0.5"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}}}});
        assert_eq!(
            address(&node),
            Some(Address { node: String::new(), ip: [10, 0, 0, 5].into(), port: 10250 })
        );
        assert_eq!(address(&json!({"status": {}})), None);
        let mut unreported = node;
        unreported["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"] = 0.into();
        assert_eq!(address(&unreported), None);
    }

    #[tokio::test]
    async fn an_unknown_ca_is_reported_as_in_go() {
        let tls = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
        let failed = std::io::Error::new(std::io::ErrorKind::InvalidData, tls);
        let why = within::<()>(std::future::ready(Err(failed))).await.unwrap_err();
        assert!(why.ends_with("x509: certificate signed by unknown authority"), "{why}");
    }
}
