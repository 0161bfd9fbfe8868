//! Asks the servers of a local cluster how they are, as an ordinary client.

use std::{collections::BTreeMap, time::Duration};

use client::grpc::{ClientTls, Remote};
use k8s_openapi::api::core::v1::Node;
use operations::pki::Pki;
use proto::etcd::etcdserverpb::{StatusRequest, maintenance_client::MaintenanceClient};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

use super::{
    Error,
    plan::{Cluster, Server},
    state::Layout,
};
use crate::status::{SERVING_PATH, SPACE_PATH};

/// Longest a server may take to answer a question about itself.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// What it is given more for each node in a list.
const LISTED_NODE_TIMEOUT: Duration = Duration::from_millis(5);

/// What a server says of itself.
#[derive(Clone, Copy, Debug)]
pub struct Answer {
    /// Whether it serves.
    pub ready: bool,
    /// Whether its store refuses writes for lack of space.
    pub full: bool,
    /// Whether it leads the store.
    pub leader: bool,
}

/// An administrator's eye on the cluster.
pub struct Probe {
    http: operations::http::Client,
    tls: ClientTls,
    store: ClientTlsConfig,
}

impl Probe {
    /// With a certificate made for the occasion.
    pub fn new(layout: &Layout) -> Result<Self, Error> {
        let pki = Pki::load(&layout.pki())?;
        let tls = pki.client_tls("kontiki-status", &["system:masters"])?;
        let store = pki.store_client("kontiki-status")?;
        let store = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(pki.store_ca()))
            .identity(Identity::from_pem(&store.certificate, &store.key))
            .domain_name("localhost");
        let http = operations::http::Client::new(&tls)?;
        Ok(Self { http, tls, store })
    }

    /// What a server says of itself; `None` when it does not answer.
    pub async fn server(&self, server: &Server) -> Option<Answer> {
        let asked = tokio::time::timeout(ANSWER_TIMEOUT, self.http.get(server.api_port, SERVING_PATH));
        let ready = asked.await.ok()?.ok()? == 200;
        let space = tokio::time::timeout(ANSWER_TIMEOUT, self.http.get(server.api_port, SPACE_PATH));
        let full = ready && matches!(space.await, Ok(Ok(500)));
        let leads = tokio::time::timeout(ANSWER_TIMEOUT, self.leads(server));
        Some(Answer { ready, full, leader: leads.await.is_ok_and(|leads| leads.unwrap_or(false)) })
    }

    /// Whether the server's store member leads, by the etcd API.
    async fn leads(&self, server: &Server) -> Result<bool, Box<dyn std::error::Error + Send + Sync>> {
        let endpoint = Endpoint::from_shared(format!("https://127.0.0.1:{}", server.etcd_port))?;
        let channel =
            endpoint.tls_config(self.store.clone())?.connect_timeout(ANSWER_TIMEOUT).connect().await?;
        let status = MaintenanceClient::new(channel).status(StatusRequest {}).await?.into_inner();
        let own = status.header.map(|header| header.member_id);
        Ok(status.leader != 0 && own == Some(status.leader))
    }

    /// The nodes that are ready, as far as any server answers, with their pod CIDRs.
    pub async fn ready_nodes(&self, cluster: &Cluster) -> BTreeMap<String, Vec<String>> {
        let urls: Vec<String> = cluster.servers.iter().map(Server::api_url).collect();
        let Ok(remote) = Remote::connect(&urls, &self.tls) else { return BTreeMap::new() };
        let client = client::Client::new(std::sync::Arc::new(remote));
        let patience = ANSWER_TIMEOUT + LISTED_NODE_TIMEOUT * cluster.simulated_nodes;
        let nodes = tokio::time::timeout(patience, client.list::<Node>("", "")).await;
        let nodes = nodes.ok().and_then(Result::ok).unwrap_or_default();
        let ranges = |node: &Node| node.spec.as_ref().and_then(|spec| spec.pod_cidrs.clone());
        let ready = nodes.into_iter().filter(is_ready);
        ready
            .filter_map(|node| Some((node.metadata.name.clone()?, ranges(&node).unwrap_or_default())))
            .collect()
    }
}

/// How many of the cluster's simulated nodes are among those that are ready.
pub fn count_simulated(cluster: &Cluster, ready: &BTreeMap<String, Vec<String>>) -> u32 {
    (1..=cluster.simulated_nodes)
        .map(|number| u32::from(ready.contains_key(&crate::simulated::name(number))))
        .sum()
}

fn is_ready(node: &Node) -> bool {
    let conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.into_iter().any(|condition| condition.type_ == "Ready" && condition.status == "True")
}
