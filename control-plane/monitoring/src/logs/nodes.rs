//! Fetches pages of log lines from node agents.

use api::{
    GroupVersionResource,
    log_search::{Search, SearchResponse},
};
use apiserver::endpoint::{self, Access, Body};
use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::Semaphore;

use super::limits;

/// Label of simulated nodes, which run no processes.
const SIMULATED: &str = "kontiki.io/simulated";

/// Access to the logs on a cluster's nodes.
#[async_trait]
pub(super) trait Nodes: Send + Sync {
    /// Returns the nodes that may have logs, or `None` if the node list is unavailable.
    fn names(&self) -> Option<Vec<String>>;

    /// Runs the search on one node. The caller enforces the timeout.
    async fn fetch(&self, node: &str, search: &Search) -> Result<SearchResponse, String>;
}

/// Implements `Nodes` by calling the node agents.
pub struct Agents {
    access: Access,
    responses: Semaphore,
}

impl Agents {
    pub fn new(access: Access) -> Self {
        Self { access, responses: Semaphore::new(limits::CONCURRENT_RESPONSES_MAX) }
    }
}

#[async_trait]
impl Nodes for Agents {
    fn names(&self) -> Option<Vec<String>> {
        let nodes = self.access.registry().cached(&GroupVersionResource::new("", "v1", "nodes"))?;
        let real = nodes.iter().filter(|node| !node.labels.iter().any(|(key, _)| key == SIMULATED));
        Some(real.map(|node| node.name.clone()).collect())
    }

    async fn fetch(&self, node: &str, search: &Search) -> Result<SearchResponse, String> {
        let search = serde_json::to_string(search).map_err(|why| why.to_string())?;
        let request = http::Request::get(format!("/keptLogs?search={}", endpoint::encode(&search)));
        let request = request.body(Bytes::new()).map_err(|why| why.to_string())?;
        let response = self.access.node(node, request).await.map_err(|status| status.to_string())?;
        let status = response.status();
        let _permit = self.responses.acquire().await;
        let body = tokio::time::timeout(limits::RESPONSE_TIMEOUT, read(response.into_body())).await;
        let body = body.map_err(|_| "timed out reading the response".to_owned())??;
        match status.as_u16() {
            200 => api::json::from_slice(&body).map_err(|why| format!("invalid response: {why}")),
            404 => Err("the node retains no logs: retention is disabled, or it runs a kubelet".to_owned()),
            _ => Err(format!("{status}: {}", String::from_utf8_lossy(&body))),
        }
    }
}

async fn read(body: Body) -> Result<Bytes, String> {
    let body = http_client::read(body, limits::RESPONSE_BYTES_MAX).await;
    body.map_err(|why| format!("failed to read the response: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn response_size_is_limited() {
        let of = |bytes: usize| read(http_client::full(vec![b' '; bytes].into()));
        assert!(of(limits::RESPONSE_BYTES_MAX).await.is_ok());
        assert!(of(limits::RESPONSE_BYTES_MAX + 1).await.is_err());
    }
}
