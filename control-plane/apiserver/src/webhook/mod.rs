//! The HTTPS client that calls webhooks for the registry, with connection pooling.
//!
//! ```text
//!   clientConfig --destination--> URL --client (one per authority and address)--> service | host --TLS, trust--> POST
//! ```
//!
//! As in kube-apiserver, connections use HTTP/1.1, because HTTP/2 multiplexing would send all calls to a
//! single endpoint of a Service. Redirects are not followed. The registry builds the requests and interprets
//! the responses.

pub(crate) mod cache;
mod clients;
pub(crate) mod connect;
mod destination;
pub(crate) mod failure;
pub(crate) mod kubeconfig;
pub(crate) mod lru;
mod service;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use http::{Request, header};
use http_body_util::{BodyExt, Limited};
use registry::outbound::{CallError, Webhooks};
use serde_json::Value;

pub use destination::Service;
pub use service::{Endpoints, ResolveError, ServiceResolver};

use self::{clients::Clients, destination::Destination};
use crate::{dialer::Dialer, limits, reply::JSON};

/// Calls webhooks.
pub struct Caller {
    clients: Clients,
}

impl Caller {
    /// Creates a webhook client that resolves Services through `services`.
    pub fn new(services: Arc<dyn ServiceResolver>, dialer: Arc<Dialer>) -> Self {
        Self { clients: Clients::new(services, dialer) }
    }

    async fn post(&self, destination: &Destination, url: &str, body: Bytes) -> Result<Bytes, CallError> {
        let unreachable = |why: String| CallError::Unreachable { url: url.to_owned(), why };
        let client = self.clients.of(destination).map_err(unreachable)?;
        let _permit = client.permits.acquire().await.expect("the semaphore is never closed");
        let request = Request::post(url)
            .header(header::CONTENT_TYPE, JSON)
            .header(header::ACCEPT, JSON)
            .header(header::USER_AGENT, "kube-apiserver-admission")
            .body(http_client::full(body))
            .map_err(|why| unreachable(why.to_string()))?;
        let response =
            client.http.request(request).await.map_err(|why| unreachable(failure::explain(&why)))?;
        let code = response.status().as_u16();
        let body = Limited::new(response.into_body(), limits::WEBHOOK_RESPONSE_BYTES_MAX).collect().await;
        let body = body.map_err(|why| {
            unreachable(format!(
                "unexpected error when reading response body. Please retry. Original error: {why}"
            ))
        })?;
        let body = body.to_bytes();
        if (200..=206).contains(&code) {
            Ok(body)
        } else {
            Err(CallError::Refused(failure::of_status(code, &body)))
        }
    }
}

#[async_trait]
impl Webhooks for Caller {
    async fn call(&self, config: &Value, body: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
        let destination =
            Destination::read(config).map_err(|why| CallError::Unreachable { url: String::new(), why })?;
        let url = destination.url(timeout);
        match tokio::time::timeout(timeout, self.post(&destination, &url, body)).await {
            Ok(response) => response,
            Err(_) => Err(CallError::Timeout { url }),
        }
    }
}
