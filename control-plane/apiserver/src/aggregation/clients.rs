//! One HTTP client, with its own connection pool, per extension server.

use std::sync::Arc;

use http_client::{
    Client,
    tls::{Trust, resolver},
};
use rustls::ClientConfig;

use super::{Backend, identity::FrontProxy};
use crate::{
    dialer::Dialer,
    limits,
    webhook::{ServiceResolver, connect::dial, lru::LruCache},
};

/// Cached HTTP clients for extension servers.
pub(super) struct Clients {
    services: Arc<dyn ServiceResolver>,
    dialer: Arc<Dialer>,
    known: LruCache<Backend, Client>,
}

impl Clients {
    pub(super) fn new(services: Arc<dyn ServiceResolver>, dialer: Arc<Dialer>) -> Self {
        Self { services, dialer, known: LruCache::new(limits::AGGREGATED_CLIENTS_MAX) }
    }

    /// Returns the client for `backend`, which authenticates with `identity`.
    pub(super) fn of(&self, backend: &Backend, identity: &FrontProxy) -> Result<Client, String> {
        self.known.get(backend, || {
            Ok(Client::builder(tls(backend, identity)?)
                .dial(dial(
                    Some(backend.service.clone()),
                    Arc::clone(&self.services),
                    Arc::clone(&self.dialer),
                ))
                .connect_timeout(limits::HANDSHAKE_TIMEOUT)
                .build())
        })
    }

    /// Drops all clients, so that new connections use a new client certificate.
    pub(super) fn forget(&self) {
        self.known.clear();
    }
}

fn tls(backend: &Backend, identity: &FrontProxy) -> Result<Arc<ClientConfig>, String> {
    let trust = match backend.insecure {
        true => Trust::insecure(),
        false if backend.bundle.trim_ascii().is_empty() => Trust::system(),
        false => Trust::bundle(&backend.bundle).map_err(|why| why.to_string())?,
    };
    let own =
        resolver(identity.certificates.clone(), identity.key.clone_key()).map_err(|why| why.to_string())?;
    Ok(Arc::new(trust.builder().with_client_cert_resolver(own)))
}
