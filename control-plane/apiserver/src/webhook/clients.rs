//! One HTTP client for each place that is called, and no more of them than [`limits::WEBHOOK_CLIENTS_MAX`].

use std::sync::{Arc, OnceLock};

use http_client::tls::Trust;
use rustls::ClientConfig;
use tokio::sync::Semaphore;

use super::{
    connect::dial,
    destination::{Destination, Service},
    recent::Recent,
    service::ServiceResolver,
};
use crate::{dialer::Dialer, limits};

/// A client with its pool of connections.
pub struct Client {
    pub http: http_client::Client,
    /// Calls that may be under way at once.
    pub places: Semaphore,
}

/// What clients are told apart by.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Key {
    authority: String,
    service: Option<Service>,
    bundle: Vec<u8>,
}

/// All clients.
pub struct Clients {
    services: Arc<dyn ServiceResolver>,
    dialer: Arc<Dialer>,
    known: Recent<Key, Arc<Client>>,
    /// Trusts the CAs of the system, which are read when somebody first needs them.
    system: OnceLock<Arc<ClientConfig>>,
}

impl Clients {
    pub fn new(services: Arc<dyn ServiceResolver>, dialer: Arc<Dialer>) -> Self {
        Self { services, dialer, known: Recent::new(limits::WEBHOOK_CLIENTS_MAX), system: OnceLock::new() }
    }

    /// The client for a destination, made when there is none.
    pub(crate) fn of(&self, to: &Destination) -> Result<Arc<Client>, String> {
        let key =
            Key { authority: to.authority.clone(), service: to.service.clone(), bundle: to.bundle.clone() };
        self.known.get(&key, || self.make(to).map(Arc::new))
    }

    fn make(&self, to: &Destination) -> Result<Client, String> {
        let tls = match to.bundle.as_slice() {
            [] => Arc::clone(self.system.get_or_init(|| Arc::new(Trust::system().anonymous()))),
            bundle => Arc::new(Trust::bundle(bundle).map_err(|why| why.to_string())?.anonymous()),
        };
        let http = http_client::Client::builder(tls)
            .dial(dial(to.service.clone(), Arc::clone(&self.services), Arc::clone(&self.dialer)))
            .build();
        Ok(Client { http, places: Semaphore::new(limits::WEBHOOK_CALLS_MAX) })
    }
}
