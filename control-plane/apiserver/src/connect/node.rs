//! The way to a node agent: its address, and a connection that proves both sides.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Arc, LazyLock},
};

use api::{GroupVersionResource, Status, certificates::Certificate, objects::Target};
use arc_swap::ArcSwapOption;
use fair_share::{Budget, Permit};
use http::Request;
use http_client::{Sender, Stream, tls::Trust};
use hyper::body::Incoming;
use parking_lot::Mutex;
use registry::{Caller, Registry};
use rustls::{ClientConfig, RootCertStore, client::verify_server_name, server::ParsedCertificate};
use rustls_pki_types::{CertificateDer, ServerName};
use serde_json::Value;
use tokio_rustls::TlsConnector;
use tokio_util::{io::InspectReader, task::TaskTracker};

use crate::{
    dialer::{self, Dialer, Placement, explain},
    inflight, limits,
    reply::Body,
};

/// TLS towards pods. As upstream, it accepts any certificate: the API knows of no CA for pods.
static POD_TLS: LazyLock<Arc<ClientConfig>> = LazyLock::new(|| {
    let mut config = Trust::insecure().anonymous();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Arc::new(config)
});

/// Connects to node agents.
pub struct NodeClient {
    tls: ArcSwapOption<ClientConfig>,
    dialer: Arc<Dialer>,
    tasks: TaskTracker,
    /// The streams that users have open, by node.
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

impl NodeClient {
    /// Without TLS settings every connection is refused. Connections are driven by `tasks`.
    pub fn new(tls: Option<Arc<ClientConfig>>, dialer: Arc<Dialer>, tasks: TaskTracker) -> Self {
        Self { tls: ArcSwapOption::new(tls), dialer, tasks, streams: Mutex::default() }
    }

    /// Replaces the TLS settings for connections from now on.
    pub fn renew(&self, tls: Arc<ClientConfig>) {
        self.tls.store(Some(tls));
    }

    /// Waits until the caller's tenant may open another stream to a node or to its pods.
    pub async fn admit(&self, node: &str, caller: &Caller) -> Result<Permit, Status> {
        let budget = {
            let mut streams = self.streams.lock();
            streams.retain(|_, budget| budget.is_in_use());
            streams.entry(node.to_owned()).or_insert_with(|| Budget::fair(limits::NODE_STREAMS_MAX)).clone()
        };
        inflight::wait(&budget, caller).await
    }

    /// A connection to a node agent over mutual TLS. Only the server's own, short requests have no permit.
    pub async fn connect(&self, address: &Address, permit: Option<Permit>) -> Result<Sender, Status> {
        let tls = self
            .tls
            .load_full()
            .ok_or_else(|| Status::unavailable("this server has no credentials for nodes"))?;
        let placement = Some(Placement { node: address.node.clone(), pod: None });
        let to = dialer::Target { host: address.ip.to_string(), port: address.port, placement };
        let failed = |why: String| unreachable(&to, &why);
        let open = async {
            let stream = self.dialer.dial(&to).await?;
            let name = ServerName::IpAddress(address.ip.into());
            TlsConnector::from(tls).connect(name, stream).await
        };
        let stream = within(open).await.map_err(failed)?;
        let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        if !shown.is_some_and(|shown| may_be_of(shown, &address.node)) {
            return Err(failed(format!("the certificate there is not that of node {}", address.node)));
        }
        self.handshake(Box::new(stream), permit).await
    }

    /// A connection to a pod that speaks TLS, whoever has signed its certificate: the API knows of no CA for pods.
    pub async fn connect_unverified(&self, to: &dialer::Target, permit: Permit) -> Result<Sender, Status> {
        let open = async {
            let name = ServerName::try_from(to.host.clone()).map_err(std::io::Error::other)?;
            let stream = self.dialer.dial(to).await?;
            TlsConnector::from(Arc::clone(&*POD_TLS)).connect(name, stream).await
        };
        let stream = within(open).await.map_err(|why| unreachable(to, &why))?;
        self.handshake(Box::new(stream), Some(permit)).await
    }

    /// A plain connection to a pod.
    pub async fn connect_plain(&self, to: &dialer::Target, permit: Permit) -> Result<Sender, Status> {
        let stream = self.dialer.dial(to).await.map_err(|why| unreachable(to, &explain(&why)))?;
        self.handshake(stream, Some(permit)).await
    }

    async fn handshake(&self, stream: Box<dyn Stream>, permit: Option<Permit>) -> Result<Sender, Status> {
        // The stream owns the permit, because an upgraded stream outlives the task below.
        let stream = InspectReader::new(stream, move |_: &[u8]| {
            let _held = &permit;
        });
        let (sender, connection) = http_client::handshake(Box::new(stream))
            .await
            .map_err(|e| Status::unavailable(format!("error dialing backend: {e}")))?;
        self.tasks.spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a connection to a node ended");
            }
        });
        Ok(sender)
    }
}

/// Accepts a certificate for the address that was dialled, or one that names a node: [`NodeClient::connect`] compares that name. So a
/// node behind NAT is still reached after its address has changed, although it cannot prove the new one.
pub fn trust(roots: Arc<RootCertStore>) -> Trust {
    Trust::custom(move |presented| {
        presented.verify_chain(&roots)?;
        let names_a_node = Certificate::read(presented.certificate)
            .is_ok_and(|read| api::identity::node_in(&read.subject.common_name).is_some());
        if names_a_node { Ok(()) } else { presented.verify_name(presented.name) }
    })
}

/// A node reports its address itself. If it names that of another node or of an API server, they must not be sent what is meant for it: they
/// allow our client certificate everything.
fn may_be_of(certificate: &CertificateDer<'_>, node: &str) -> bool {
    let Ok(read) = Certificate::read(certificate) else { return false };
    if let Some(named) = api::identity::node_in(&read.subject.common_name) {
        return named == node;
    }
    let of_api = ServerName::try_from("kubernetes").expect("a constant that is a name");
    ParsedCertificate::try_from(certificate).is_ok_and(|parsed| verify_server_name(&parsed, &of_api).is_err())
}

async fn within<T>(open: impl Future<Output = std::io::Result<T>>) -> Result<T, String> {
    match tokio::time::timeout(limits::NODE_CONNECT_TIMEOUT, open).await {
        Ok(opened) => opened.map_err(|error| explain(&error)),
        Err(_) => Err("i/o timeout".into()),
    }
}

fn unreachable(to: &dialer::Target, why: &str) -> Status {
    Status::internal(format!("error dialing backend: dial tcp {}: {why}", to.authority()))
}

/// Sends a request and waits for the head of the answer.
pub async fn send(sender: &mut Sender, request: Request<Body>) -> Result<http::Response<Incoming>, Status> {
    sender.send_request(request).await.map_err(|e| Status::internal(format!("error sending request: {e}")))
}

/// Where the agent of a node listens.
pub async fn locate(registry: &Registry, node: &str) -> Result<Address, Status> {
    let target = Target::new(GroupVersionResource::new("", "v1", "nodes"), "", node);
    let json = registry.get(&target, "0").await?;
    let node: Value = serde_json::from_slice(&json).map_err(Status::internal)?;
    let why = match node.pointer("/metadata/labels/kontiki.io~1simulated") {
        Some(_) => "the node is simulated: no process runs on it, so it has no logs, exec or ports",
        None => "the node has not told where its agent listens",
    };
    address(&node).ok_or_else(|| Status::unavailable(why))
}

fn address(node: &Value) -> Option<Address> {
    let addresses = node.pointer("/status/addresses")?.as_array()?;
    let of = |kind: &str| {
        let found = addresses.iter().find(|a| a.get("type").and_then(Value::as_str) == Some(kind))?;
        found.get("address")?.as_str()?.parse().ok()
    };
    let port = node.pointer("/status/daemonEndpoints/kubeletEndpoint/Port")?.as_u64()?;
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
            may_be_of(&CertificateDer::from_pem_slice(issued.certificate.as_bytes()).unwrap(), "n1")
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
    }
}
