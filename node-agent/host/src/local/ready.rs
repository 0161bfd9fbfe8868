//! Probes the health of a local cluster through its client APIs.

use std::{collections::BTreeMap, io::ErrorKind, net::SocketAddr, sync::Arc, time::Duration};

use client::grpc::{ClientTls, Remote};
use http_client::tls::{Roots, Trust};
use k8s_openapi::api::core::v1::Node;
use operations::pki::Pki;
use proto::etcd::etcdserverpb::{StatusRequest, maintenance_client::MaintenanceClient};
use tokio::net::TcpStream;
use tonic::transport::{ClientTlsConfig, Endpoint, Identity};

use super::{
    Error,
    plan::{Cluster, Server},
    state::Layout,
};
use crate::status::{SERVING_PATH, SPACE_PATH};

/// Timeout for a health request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Additional timeout per node when listing nodes.
const LISTED_NODE_TIMEOUT: Duration = Duration::from_millis(5);

/// The health that a server reports.
#[derive(Clone, Copy, Debug)]
pub struct ServerHealth {
    /// Whether the server is serving requests.
    pub ready: bool,
    /// Whether the store rejects writes because it is out of space.
    pub full: bool,
    /// Whether the server is the store's leader.
    pub leader: bool,
}

/// A health check client with administrator credentials.
pub struct Probe {
    http: operations::http::Client,
    tls: ClientTls,
    store: ClientTlsConfig,
    store_roots: Arc<Roots>,
}

impl Probe {
    /// Creates a probe with newly issued client certificates.
    pub fn new(layout: &Layout) -> Result<Self, Error> {
        let pki = Pki::load(&layout.pki())?;
        let tls = pki.client_tls("kontiki-status", &["system:masters"])?;
        let store = pki.store_client("kontiki-status")?;
        let store = ClientTlsConfig::new()
            .identity(Identity::from_pem(&store.certificate, &store.key))
            .domain_name("localhost");
        let http = operations::http::Client::new(&tls)?;
        Ok(Self { http, tls, store, store_roots: Roots::from_pem(pki.store_ca().as_bytes()).into() })
    }

    /// Returns a server's health, or `None` if it does not respond.
    pub async fn server(&self, server: &Server) -> Option<ServerHealth> {
        let readiness = tokio::time::timeout(RESPONSE_TIMEOUT, self.http.get(server.api_port, SERVING_PATH));
        let ready = readiness.await.ok()?.ok()? == 200;
        let space = tokio::time::timeout(RESPONSE_TIMEOUT, self.http.get(server.api_port, SPACE_PATH));
        let full = ready && matches!(space.await, Ok(Ok(500)));
        let leads = tokio::time::timeout(RESPONSE_TIMEOUT, self.leads(server));
        Some(ServerHealth { ready, full, leader: leads.await.is_ok_and(|leads| leads.unwrap_or(false)) })
    }

    /// Whether the server's store member is the leader, according to the etcd API.
    async fn leads(&self, server: &Server) -> Result<bool, Box<dyn std::error::Error + Send + Sync>> {
        let endpoint = Endpoint::from_shared(format!("https://127.0.0.1:{}", server.etcd_port))?;
        let verifier = Trust::roots(Arc::clone(&self.store_roots)).verifier();
        let endpoint = endpoint.tls_config_with_verifier(self.store.clone(), verifier)?;
        let channel = endpoint.connect_timeout(RESPONSE_TIMEOUT).connect().await?;
        let status = MaintenanceClient::new(channel).status(StatusRequest {}).await?.into_inner();
        let own = status.header.map(|header| header.member_id);
        Ok(status.leader != 0 && own == Some(status.leader))
    }

    /// Returns the ready nodes and their pod CIDRs. The map is empty if no server responds.
    pub async fn ready_nodes(&self, cluster: &Cluster) -> BTreeMap<String, Vec<String>> {
        self.nodes(cluster, client::nodes::is_ready).await
    }

    /// Like [`Self::ready_nodes`], but includes nodes that lack only a CNI plugin, and excludes those whose
    /// agent does not listen yet. After a restart, a Node is still ready from the previous process.
    pub(super) async fn started_nodes(
        &self,
        layout: &Layout,
        cluster: &Cluster,
    ) -> BTreeMap<String, Vec<String>> {
        let mut awaiting_cni = Vec::new();
        for agent in &cluster.agents {
            if crate::cni::is_awaited(&layout.agent(&agent.name).join("data"), None).await {
                awaiting_cni.push(Some(agent.name.clone()));
            }
        }
        let is_started =
            |node: &Node| client::nodes::is_ready(node) || awaiting_cni.contains(&node.metadata.name);
        let mut started = self.nodes(cluster, is_started).await;
        for agent in &cluster.agents {
            let address = SocketAddr::new(cluster.addresses(agent.address)[0], agent.port);
            if started.contains_key(&agent.name) && refuses_connections(address).await {
                started.remove(&agent.name);
            }
        }
        started
    }

    async fn nodes(
        &self,
        cluster: &Cluster,
        filter: impl Fn(&Node) -> bool,
    ) -> BTreeMap<String, Vec<String>> {
        let urls: Vec<String> = cluster.servers.iter().map(Server::api_url).collect();
        let Ok(remote) = Remote::connect(&urls, &self.tls) else { return BTreeMap::new() };
        let client = client::Client::new(std::sync::Arc::new(remote));
        let time_limit = RESPONSE_TIMEOUT + LISTED_NODE_TIMEOUT * cluster.simulated_nodes;
        let nodes = tokio::time::timeout(time_limit, client.all::<Node>().list()).await;
        let nodes = nodes.ok().and_then(Result::ok).unwrap_or_default();
        let ranges = |node: &Node| node.spec.as_ref().and_then(|spec| spec.pod_cidrs.clone());
        nodes
            .into_iter()
            .filter(filter)
            .filter_map(|node| Some((node.metadata.name.clone()?, ranges(&node).unwrap_or_default())))
            .collect()
    }
}

/// Other errors do not count: if a firewall drops the connection, the servers still have the agent's tunnel.
async fn refuses_connections(address: SocketAddr) -> bool {
    let connected = tokio::time::timeout(RESPONSE_TIMEOUT, TcpStream::connect(address)).await;
    matches!(connected, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}

/// Counts the cluster's simulated nodes that are in `ready`.
pub fn count_simulated(cluster: &Cluster, ready: &BTreeMap<String, Vec<String>>) -> u32 {
    (1..=cluster.simulated_nodes)
        .map(|number| u32::from(ready.contains_key(&crate::simulated::name(number))))
        .sum()
}
