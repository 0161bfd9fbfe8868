//! Asks the agents of the nodes for pages of lines.

use api::{
    GroupVersionResource,
    log_search::{Found, Search},
};
use apiserver::endpoint::{self, Access, Body};
use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use tokio::sync::Semaphore;

use super::limits;

/// No process runs on a node with this label.
const SIMULATED: &str = "kontiki.io/simulated";

/// The nodes of a cluster.
#[async_trait]
pub(super) trait Nodes: Send + Sync {
    /// Those that may have logs; `None` if that is not known.
    fn names(&self) -> Option<Vec<String>>;

    /// What a node says, or why it says nothing. The caller limits the time.
    async fn ask(&self, node: &str, search: &Search) -> Result<Found, String>;
}

/// The real ones.
pub struct Agents {
    access: Access,
    answers: Semaphore,
}

impl Agents {
    pub fn new(access: Access) -> Self {
        Self { access, answers: Semaphore::new(limits::ANSWERS_AT_ONCE_MAX) }
    }
}

#[async_trait]
impl Nodes for Agents {
    fn names(&self) -> Option<Vec<String>> {
        let nodes = self.access.registry().cached(&GroupVersionResource::new("", "v1", "nodes"))?;
        let real = nodes.iter().filter(|node| !node.labels.iter().any(|(key, _)| key == SIMULATED));
        Some(real.map(|node| node.name.clone()).collect())
    }

    async fn ask(&self, node: &str, search: &Search) -> Result<Found, String> {
        let search = serde_json::to_string(search).map_err(|why| why.to_string())?;
        let request = http::Request::get(format!("/keptLogs?search={}", endpoint::encode(&search)));
        let request = request.body(Bytes::new()).map_err(|why| why.to_string())?;
        let answer = self.access.node(node, request).await.map_err(|status| status.to_string())?;
        let status = answer.status();
        let _turn = self.answers.acquire().await;
        let body = tokio::time::timeout(limits::ANSWER_TIMEOUT, read(answer.into_body())).await;
        let body = body.map_err(|_| "its answer is too slow".to_owned())??;
        match status.as_u16() {
            200 => serde_json::from_slice(&body).map_err(|why| format!("its answer is invalid: {why}")),
            404 => {
                Err("it keeps no logs: that is switched off, or its agent is older or a kubelet".to_owned())
            }
            _ => Err(format!("{status}: {}", String::from_utf8_lossy(&body))),
        }
    }
}

async fn read(mut body: Body) -> Result<Vec<u8>, String> {
    let mut read = Vec::new();
    while let Some(frame) = body.frame().await {
        let data =
            frame.map_err(|why| format!("its answer broke off: {why}"))?.into_data().unwrap_or_default();
        if read.len() + data.len() > limits::ANSWER_BYTES_MAX {
            return Err("its answer is too large".to_owned());
        }
        read.extend_from_slice(&data);
    }
    Ok(read)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_answer_has_a_limit() {
        let of = |bytes: usize| read(http_client::full(vec![b' '; bytes].into()));
        assert!(of(limits::ANSWER_BYTES_MAX).await.is_ok());
        assert!(of(limits::ANSWER_BYTES_MAX + 1).await.is_err());
    }
}
