//! Connections to peers.

use std::time::Duration;

use proto::store::members_client::MembersClient;
use raft::Dial;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint, Error, Identity};

use crate::limits::{JOIN_REQUEST_TIMEOUT, JOIN_TIMEOUT};
use crate::options::Options;

/// Creates peer connections that use this member's certificate.
#[derive(Clone, Copy)]
pub struct Peers<'a> {
    /// The options of this member.
    pub options: &'a Options,
    /// Opens a connection. Simulations substitute their own network.
    pub dial: Dial,
}

impl Peers<'_> {
    /// Creates a channel to the member at `url`.
    pub fn channel(self, url: &str) -> Result<Channel, Error> {
        Ok((self.dial)(self.endpoint(url)?))
    }

    /// Creates a client for the peer service with the given request timeout.
    pub fn members_client(self, url: &str, timeout: Duration) -> Result<MembersClient<Channel>, Error> {
        Ok(MembersClient::new((self.dial)(self.endpoint(url)?.timeout(timeout))))
    }

    fn endpoint(self, url: &str) -> Result<Endpoint, Error> {
        let endpoint = Endpoint::from_shared(url.to_owned())?;
        let endpoint = endpoint.connect_timeout(JOIN_TIMEOUT).timeout(JOIN_REQUEST_TIMEOUT);
        let Some(tls) = &self.options.peer_tls else { return Ok(endpoint) };
        let tls = tls.newest().for_peers();
        let config = ClientTlsConfig::new().identity(Identity::from_pem(&tls.cert_pem, &tls.key_pem));
        endpoint.tls_config_with_verifier(config.timeout(JOIN_TIMEOUT), tls.trust().verifier())
    }
}
