//! The HTTPS client that calls webhooks for the registry, with connection pooling.
//!
//! ```text
//!   clientConfig --destination--> URL --client (one per authority and address)--> service | host --TLS, trust--> POST
//! ```
//!
//! As in kube-apiserver, connections use HTTP/1.1, because HTTP/2 multiplexing would send all calls to a
//! single endpoint of a Service. Only a webhook on a loopback address is offered HTTP/2. Redirects are not
//! followed. The registry builds the requests and interprets the responses.
//!
//! Calls are never queued, because the wait would count toward the timeout after which a webhook may be ignored.
//! Their number is bounded by that of the requests in flight.

pub(crate) mod cache;
mod connect;
mod destination;
pub(crate) mod failure;
pub(crate) mod kubeconfig;
pub(crate) mod lru;
mod service;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use http::{Request, header};
use http_client::{Client, tls::Trust};
use registry::outbound::{CallError, Webhooks};
use rustls::ClientConfig;
use serde_json::Value;

pub use connect::Connector;
pub use destination::Service;
pub use service::{Endpoints, ResolveError, endpoint_slices, ready_endpoints};

use self::{destination::Destination, lru::LruCache};
use crate::{limits, reply::JSON};

/// The user agent for JWT issuers and for token, authorization and audit webhooks.
pub(crate) const USER_AGENT: &str = "kube-apiserver";

/// Calls webhooks.
pub struct Caller {
    connector: Connector,
    /// One client per webhook endpoint, up to [`limits::WEBHOOK_CLIENTS_MAX`].
    clients: LruCache<Key, Arc<Client>>,
    /// The TLS configuration with the system roots, loaded on first use.
    system: OnceLock<Arc<ClientConfig>>,
}

/// The cache key of a client.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Key {
    authority: String,
    service: Option<Service>,
    bundle: Vec<u8>,
}

impl Caller {
    /// Creates a webhook client that connects through `connector`.
    pub fn new(connector: Connector) -> Self {
        Self { connector, clients: LruCache::new(limits::WEBHOOK_CLIENTS_MAX), system: OnceLock::new() }
    }

    /// Returns the client for a destination, creating it if needed.
    fn client(&self, to: &Destination) -> Result<Arc<Client>, String> {
        let key =
            Key { authority: to.authority.clone(), service: to.service.clone(), bundle: to.bundle.clone() };
        self.clients.get(&key, || {
            let mut tls = match to.bundle.as_slice() {
                [] => Arc::clone(self.system.get_or_init(|| Arc::new(Trust::system().anonymous()))),
                bundle => Arc::new(Trust::bundle(bundle).map_err(|why| why.to_string())?.anonymous()),
            };
            if to.is_loopback() {
                Arc::make_mut(&mut tls).alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
            }
            Ok(Arc::new(Client::builder(tls).dial(self.connector.dial(to.service.clone())).build()))
        })
    }

    async fn post(&self, destination: &Destination, url: &str, body: Bytes) -> Result<Bytes, CallError> {
        let unreachable = |why: String| CallError::Unreachable { url: url.to_owned(), why };
        let client = self.client(destination).map_err(unreachable)?;
        let mut retries = 0;
        let response = loop {
            let request = Request::post(url)
                .header(header::CONTENT_TYPE, JSON)
                .header(header::ACCEPT, JSON)
                .header(header::USER_AGENT, "kube-apiserver-admission")
                .body(http_client::full(body.clone()))
                .map_err(|why| unreachable(why.to_string()))?;
            let response =
                client.request(request).await.map_err(|why| unreachable(failure::explain(&why)))?;
            match retry_after(&response).filter(|_| retries < limits::WEBHOOK_RETRIES_MAX) {
                Some(delay) => tokio::time::sleep(delay).await,
                None => break response,
            }
            retries += 1;
        };
        let code = response.status().as_u16();
        let body = http_client::read(response.into_body(), limits::WEBHOOK_RESPONSE_BYTES_MAX).await;
        let body = body.map_err(|why| {
            unreachable(format!(
                "unexpected error when reading response body. Please retry. Original error: {why}"
            ))
        })?;
        if (200..=206).contains(&code) {
            Ok(body)
        } else {
            Err(CallError::Refused(failure::of_status(code, &body)))
        }
    }
}

/// Returns the delay after which an overloaded webhook asks to be called again.
fn retry_after<B>(response: &http::Response<B>) -> Option<Duration> {
    let seconds: u32 = response.headers().get(header::RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    matches!(response.status().as_u16(), 429 | 500..).then(|| Duration::from_secs(seconds.into()))
}

#[async_trait]
impl Webhooks for Caller {
    async fn call(&self, config: &Value, body: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
        let destination =
            Destination::read(config).map_err(|why| CallError::Unreachable { url: String::new(), why })?;
        let url = destination.url(crate::deadline::within_request(timeout));
        match tokio::time::timeout(timeout, self.post(&destination, &url, body)).await {
            Ok(response) => response,
            Err(_) => Err(CallError::Timeout { url }),
        }
    }
}
