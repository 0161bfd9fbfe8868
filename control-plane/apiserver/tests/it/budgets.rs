//! Tests that the API server enforces per-tenant limits on every in-process service, so that services need
//! not implement their own.

use std::sync::Arc;

use api::Status;
use http::Method;
use kontiki_apiserver::endpoint::{Call, Service, ServiceResponse};

use crate::harness::Cluster;

struct Endless;

#[async_trait::async_trait]
impl Service for Endless {
    fn streams_max(&self) -> usize {
        4
    }

    async fn serve(&self, _: Call) -> Result<ServiceResponse, Status> {
        Ok(ServiceResponse::stream("text/plain", futures::stream::pending()))
    }
}

#[tokio::test]
async fn service_accounts_share_a_budget_and_administrators_have_a_reserve() {
    let cluster = Cluster::start().await;
    cluster.handle.access().serve("endless", Arc::new(Endless));
    let mut open = Vec::new();
    for (user, group, code) in [
        ("system:serviceaccount:evil:a", "dev", 200),
        ("system:serviceaccount:evil:b", "dev", 200),
        ("system:serviceaccount:evil:c", "dev", 429),
        ("system:serviceaccount:shop:a", "dev", 200),
        ("ann", "dev", 200),
        ("bob", "dev", 429),
        ("root", "system:masters", 200),
    ] {
        let mut client = cluster.as_user(user, &[group]).await;
        let response = client.open(Method::GET, "/kontiki/v1/endless", "", "").await;
        assert_eq!(response.status().as_u16(), code, "{user}");
        open.push((client, response));
    }
}
