//! Connects to webhooks, addressed by Service or by URL.

use std::{io, sync::Arc};

use futures::FutureExt as _;
use http::Uri;
use http_client::Stream;
use registry::Registry;

use super::{destination::Service, service::Endpoints};
use crate::dialer::{Dialer, Target, explain};

/// Opens the connections of HTTP clients for webhooks and extension servers. Cheap to clone.
#[derive(Clone)]
pub struct Connector {
    endpoints: Arc<Endpoints>,
    dialer: Arc<Dialer>,
}

impl Connector {
    /// Creates a connector that resolves Services through the registry.
    pub fn new(registry: &Registry, dialer: Arc<Dialer>) -> Self {
        Self { endpoints: Arc::new(Endpoints::new(registry.downgrade())), dialer }
    }

    /// Returns a dial function for an endpoint of `service`, or for the URL's host if `service` is `None`.
    pub fn dial(&self, service: Option<Service>) -> http_client::Dial {
        let connector = self.clone();
        Arc::new(move |uri: Uri| connector.clone().open(service.clone(), uri).boxed())
    }

    /// Resolves and dials the target. Error messages match upstream.
    async fn open(self, service: Option<Service>, uri: Uri) -> io::Result<Box<dyn Stream>> {
        let to = match &service {
            Some(service) => self.endpoints.resolve_serving(service).await.map_err(io::Error::other)?,
            None => Target {
                host: uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned(),
                port: uri.port_u16().unwrap_or(443),
                placement: None,
            },
        };
        let stream = self.dialer.dial(&to).await;
        stream.map_err(|why| io::Error::other(format!("dial tcp {}: {}", to.authority(), explain(&why))))
    }
}
