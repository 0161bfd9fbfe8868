//! TLS for connections to store members.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use http::uri::Scheme;
use http_client::tls::{Roots, Trust, resolver};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use parking_lot::RwLock;
use rustls::ClientConfig;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::Endpoint;
use tower::{Service, ServiceExt};

use super::Tls;
use crate::Error;

/// A certificate chain and its key.
pub type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// Why a certificate chain and its key cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The chain is not valid PEM.
    #[error("certificate: {0}")]
    Certificate(pem::Error),
    /// The chain is empty.
    #[error("no certificate found")]
    NoCertificate,
    /// The key is not valid PEM.
    #[error("key: {0}")]
    Key(pem::Error),
    /// The key is unsupported or does not match the certificate.
    #[error("certificate and key: {0}")]
    Pair(rustls::Error),
}

/// Parses a certificate chain and its key from PEM.
pub fn identity(cert_pem: &[u8], key_pem: &[u8]) -> Result<Identity, IdentityError> {
    let chain = certificates(cert_pem).map_err(IdentityError::Certificate)?;
    if chain.is_empty() {
        return Err(IdentityError::NoCertificate);
    }
    Ok((chain, PrivateKeyDer::from_pem_slice(key_pem).map_err(IdentityError::Key)?))
}

fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, pem::Error> {
    CertificateDer::pem_slice_iter(pem).collect()
}

/// Builds a client configuration that verifies servers against the given CAs.
pub fn config(tls: &Tls) -> Result<ClientConfig, Error> {
    let wrong = |error: String| Error::Invalid(format!("TLS: {error}"));
    let trusted =
        certificates(tls.ca_pem.as_bytes()).map_err(|error| wrong(format!("CA certificates: {error}")))?;
    if trusted.is_empty() {
        return Err(wrong("CA certificates: none found".to_owned()));
    }
    let roots: Roots = trusted.into_iter().collect();
    if roots.is_empty() {
        return Err(wrong("no usable CA certificate".to_owned()));
    }
    let own = tls.identity_pem.as_ref();
    let own = own.map(|(cert, key)| identity(cert.as_bytes(), key.as_bytes())).transpose();
    own.and_then(|own| config_of(Trust::roots(roots.into()), own)).map_err(|error| wrong(error.to_string()))
}

/// Returns a TLS configuration that skips server certificate verification (`--insecure-skip-tls-verify`).
pub fn insecure_config(own: Option<Identity>) -> Result<ClientConfig, IdentityError> {
    config_of(Trust::insecure(), own)
}

/// Returns a TLS configuration that verifies servers against the operating system's CAs.
pub fn system_config(own: Option<Identity>) -> Result<ClientConfig, IdentityError> {
    config_of(Trust::system(), own)
}

fn config_of(trust: Trust, own: Option<Identity>) -> Result<ClientConfig, IdentityError> {
    let builder = trust.builder();
    let mut config = match own {
        None => builder.with_no_client_auth(),
        Some((chain, key)) => {
            builder.with_client_cert_resolver(resolver(chain, key).map_err(IdentityError::Pair)?)
        }
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

/// A replaceable TLS configuration. Each connection uses the configuration that is current when the
/// connection is opened.
#[derive(Clone, Debug)]
pub struct Current(Arc<RwLock<Arc<ClientConfig>>>);

impl Current {
    /// Wraps the initial configuration.
    pub fn new(config: ClientConfig) -> Self {
        Self(Arc::new(RwLock::new(Arc::new(config))))
    }

    /// Replaces the configuration for new connections.
    pub fn renew(&self, config: ClientConfig) {
        *self.0.write() = Arc::new(config);
    }
}

/// Whether a URL requires TLS.
pub fn is_https(url: &str) -> bool {
    url.starts_with("https://")
}

/// Creates an endpoint for an `https` URL whose TLS is handled by [connector]. The scheme is rewritten to
/// `http` so that tonic does not apply its own TLS.
pub fn endpoint(url: &str) -> Result<Endpoint, tonic::transport::Error> {
    let endpoint = Endpoint::from_shared(url.replacen("https://", "http://", 1))?;
    // Set the origin so that requests still carry the `https` scheme.
    Ok(if let Ok(origin) = url.parse() { endpoint.origin(origin) } else { endpoint })
}

/// Returns a TLS connector that verifies `server_name`, or else the URL's host. `connect_timeout` limits the
/// TCP connect and the handshake separately.
pub fn connector(
    current: Current,
    server_name: Option<String>,
    connect_timeout: Duration,
) -> impl Service<Uri, Response = TokioIo<TlsStream<TcpStream>>, Error = io::Error, Future: Send> + Send + 'static
{
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(connect_timeout));
    tower::service_fn(move |uri: Uri| {
        let tls = TlsConnector::from(current.0.read().clone());
        let (tcp, server_name) = (tcp.clone(), server_name.clone());
        async move {
            let host =
                uri.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']').to_owned();
            let name = ServerName::try_from(server_name.unwrap_or(host)).map_err(io::Error::other)?;
            let mut parts = uri.into_parts();
            // Restore the scheme so that the default port is 443.
            parts.scheme = Some(Scheme::HTTPS);
            let uri = Uri::from_parts(parts).map_err(io::Error::other)?;
            let stream = tcp.oneshot(uri).await.map_err(io::Error::other)?.into_inner();
            Ok(TokioIo::new(timeout(connect_timeout, tls.connect(name, stream)).await??))
        }
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, date_time_ymd};
    use rustls::ServerConfig;
    use rustls::crypto::aws_lc_rs;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    struct Member {
        pem: String,
        config: ServerConfig,
    }

    /// Creates a server with a self-signed certificate for `localhost`, valid through the year `until`.
    fn member(until: i32) -> Member {
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = date_time_ymd(until, 12, 31);
        let key = key_pair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        let (chain, key) = identity(pem.as_bytes(), key.serialize_pem().as_bytes()).unwrap();
        let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(resolver(chain, key).unwrap());
        Member { pem, config }
    }

    async fn believes(trusted: &Member, member: &Member, name: &'static str) -> bool {
        let tls = Tls { ca_pem: trusted.pem.clone(), identity_pem: None, server_name: None };
        let client = TlsConnector::from(Arc::new(config(&tls).unwrap()));
        let server = TlsAcceptor::from(Arc::new(member.config.clone()));
        let (here, there) = tokio::io::duplex(64 << 10);
        let (greeted, _) = tokio::join!(client.connect(name.try_into().unwrap(), here), server.accept(there));
        greeted.is_ok()
    }

    #[tokio::test]
    async fn a_trusted_self_signed_certificate_is_accepted() {
        let (member, other, old) = (member(4000), member(4000), member(2000));
        assert!(believes(&member, &member, "localhost").await);
        assert!(!believes(&member, &member, "example.com").await);
        assert!(!believes(&other, &member, "localhost").await);
        assert!(!believes(&old, &old, "localhost").await);
    }
}
