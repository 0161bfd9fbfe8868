//! Opens connections to pods, using TLS if the backend requires it.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use http_client::{Stream, tls::Trust};
use nix::sys::socket::SockType;
use routes::{
    backends::Target,
    behavior::Behavior,
    port::Listener,
    tls::{BackendTls, Identity},
};
use rustls::{ClientConfig, client::Resumption, sign::SingleCertAndKey};
use rustls_pki_types::ServerName;
use tokio::net::TcpSocket;
use tokio_rustls::TlsConnector;

use super::{Destinations, Error, verify::verify};

/// The settings for connecting to a backend's pods.
#[derive(Clone, Copy)]
pub struct Dialer<'a> {
    /// The allowed destinations.
    pub destinations: &'a Destinations,
    /// The backend.
    pub target: &'a Target,
    /// The client certificate, presented if the pod requests one.
    pub certificate: Option<&'a Identity>,
    /// The connect timeout, including the TLS handshake.
    pub timeout: Duration,
}

impl<'a> Dialer<'a> {
    /// Creates a dialer for traffic received on `listener`.
    pub fn new(
        destinations: &'a Destinations,
        target: &'a Target,
        listener: &'a Listener,
        behavior: &Behavior,
    ) -> Self {
        Self {
            destinations,
            target,
            certificate: listener.client_certificate.as_ref(),
            timeout: behavior.timeouts.connect,
        }
    }

    /// Connects to a pod. `protocol` is offered by ALPN.
    pub async fn dial(self, to: SocketAddr, protocol: Option<&[u8]>) -> Result<Box<dyn Stream>, Error> {
        let connect = async {
            let socket = self.destinations.socket(to, self.target.backend.origin, SockType::Stream)?;
            let stream = TcpSocket::from_std_stream(socket.into()).connect(to).await?;
            _ = stream.set_nodelay(true);
            let Some(tls) = &self.target.tls else { return Ok(Box::new(stream) as Box<dyn Stream>) };
            let config = self.config(tls, protocol);
            let name = tls.server_name.clone().unwrap_or_else(|| ServerName::from(to.ip()));
            std::io::Result::Ok(Box::new(TlsConnector::from(Arc::new(config)).connect(name, stream).await?))
        };
        let stream = tokio::time::timeout(self.timeout, connect).await;
        stream.map_err(|_| Error::ConnectTimeout)?.map_err(|why| Error::Connect(why.to_string()))
    }

    fn config(&self, tls: &Arc<BackendTls>, protocol: Option<&[u8]>) -> ClientConfig {
        let tls = Arc::clone(tls);
        // A signature proves nothing if any certificate is accepted, and checking it would reject short RSA
        // keys.
        let builder = if matches!(tls.trust, routes::tls::Trust::Insecure) {
            Trust::insecure_unparsed().builder()
        } else {
            Trust::custom(move |presented| verify(&tls, presented)).builder()
        };
        let mut config = match self.certificate {
            Some(own) => {
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&own.key))))
            }
            None => builder.with_no_client_auth(),
        };
        config.resumption = Resumption::disabled();
        config.alpn_protocols.extend(protocol.map(<[u8]>::to_vec));
        config
    }
}
