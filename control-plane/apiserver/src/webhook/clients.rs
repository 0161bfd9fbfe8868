//! A cache of HTTP clients, one per webhook endpoint, up to [`limits::WEBHOOK_CLIENTS_MAX`].

use std::sync::{Arc, OnceLock};

use http_client::tls::Trust;
use rustls::ClientConfig;
use tokio::sync::Semaphore;

use super::{
    connect::dial,
    destination::{Destination, Service},
    lru::LruCache,
    service::ServiceResolver,
};
use crate::{dialer::Dialer, limits};

/// An HTTP client with its connection pool.
pub struct Client {
    pub http: http_client::Client,
    /// Limits concurrent calls.
    pub permits: Semaphore,
}

/// The cache key of a client.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Key {
    authority: String,
    service: Option<Service>,
    bundle: Vec<u8>,
}

/// Cached webhook clients.
pub struct Clients {
    services: Arc<dyn ServiceResolver>,
    dialer: Arc<Dialer>,
    known: LruCache<Key, Arc<Client>>,
    /// The TLS configuration with the system roots, loaded on first use.
    system: OnceLock<Arc<ClientConfig>>,
}

impl Clients {
    pub fn new(services: Arc<dyn ServiceResolver>, dialer: Arc<Dialer>) -> Self {
        Self { services, dialer, known: LruCache::new(limits::WEBHOOK_CLIENTS_MAX), system: OnceLock::new() }
    }

    /// Returns the client for a destination, creating it if needed.
    pub(crate) fn of(&self, to: &Destination) -> Result<Arc<Client>, String> {
        let key =
            Key { authority: to.authority.clone(), service: to.service.clone(), bundle: to.bundle.clone() };
        self.known.get(&key, || self.build(to).map(Arc::new))
    }

    fn build(&self, to: &Destination) -> Result<Client, String> {
        let tls = match to.bundle.as_slice() {
            [] => Arc::clone(self.system.get_or_init(|| Arc::new(Trust::system().anonymous()))),
            bundle => Arc::new(Trust::bundle(bundle).map_err(|why| why.to_string())?.anonymous()),
        };
        let http = http_client::Client::builder(tls)
            .dial(dial(to.service.clone(), Arc::clone(&self.services), Arc::clone(&self.dialer)))
            .build();
        Ok(Client { http, permits: Semaphore::new(limits::WEBHOOK_CALLS_MAX) })
    }
}
