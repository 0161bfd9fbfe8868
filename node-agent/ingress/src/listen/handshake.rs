//! The TLS handshake.
//!
//! The ClientHello is read first, because its server name determines whether and how TLS is terminated.

use std::{io, sync::Arc};

use http_client::tls::Leaf;
use routes::port::{Listener, Mode};
use rustls::{
    ServerConfig,
    crypto::aws_lc_rs::{default_provider, sign::any_supported_type},
    server::{Accepted, Acceptor, ClientHello, NoServerSessionStorage},
    sign::{CertifiedKey, SingleCertAndKey},
};
use rustls_pki_types::{PrivateKeyDer, ServerName};
use tokio::{io::AsyncReadExt, net::TcpStream};
use tokio_rustls::server::{StartHandshake, TlsStream};

use super::insecure_fallback::InsecureFallback;
use crate::limits;

/// A parsed ClientHello.
pub struct Hello {
    accepted: Accepted,
    /// The lowercase SNI server name, or empty.
    pub server_name: String,
    /// All bytes read so far, to be replayed for TLS passthrough.
    pub bytes: Vec<u8>,
}

impl Hello {
    /// Reads a complete ClientHello.
    pub async fn read(stream: &mut TcpStream) -> io::Result<Self> {
        let (mut acceptor, mut bytes) = (Acceptor::default(), Vec::with_capacity(2048));
        while bytes.len() < limits::HELLO_BYTES_MAX {
            let known = bytes.len();
            if stream.read_buf(&mut bytes).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let mut new = &bytes[known..];
            while !new.is_empty() && acceptor.read_tls(&mut new)? > 0 {}
            if let Some(accepted) = acceptor.accept().map_err(|(why, _)| io::Error::other(why))? {
                let server_name = accepted
                    .client_hello()
                    .server_name()
                    .unwrap_or_default()
                    .trim_end_matches('.')
                    .to_ascii_lowercase();
                return Ok(Self { accepted, server_name, bytes });
            }
        }
        Err(io::Error::other("the ClientHello is too long"))
    }
}

/// Terminates TLS.
pub struct Terminator {
    /// The base configuration for listeners without client certificates. They share its session cache, which
    /// persists across routing plan updates.
    common: ServerConfig,
    /// A self-signed certificate for hosts that have none. Clients do not trust it, but may choose to
    /// proceed.
    fallback: Arc<CertifiedKey>,
}

impl Terminator {
    /// Creates a terminator. Fails only if key generation fails.
    pub fn new() -> io::Result<Self> {
        let certificate = key_pair::self_signed("ingress.local").map_err(io::Error::other)?;
        let key =
            PrivateKeyDer::try_from(certificate.signing_key.serialize_der()).map_err(io::Error::other)?;
        let key = any_supported_type(&key).map_err(io::Error::other)?;
        let fallback = Arc::new(CertifiedKey::new(vec![certificate.cert.der().clone()], key));
        let builder = ServerConfig::builder_with_provider(Arc::new(default_provider()));
        let builder = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
        let common = builder
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&fallback))));
        Ok(Self { common, fallback })
    }

    /// Completes the handshake with the listener's TLS settings.
    pub async fn accept(
        &self,
        listener: &Listener,
        hello: Hello,
        stream: TcpStream,
    ) -> io::Result<TlsStream<TcpStream>> {
        let certificate = choose(listener, &hello.accepted.client_hello()).unwrap_or(&self.fallback);
        let cert_resolver = Arc::new(SingleCertAndKey::from(Arc::clone(certificate)));
        let mut config = self.common.clone();
        if let Some(validation) = &listener.client_validation {
            let builder = ServerConfig::builder_with_provider(Arc::clone(config.crypto_provider()));
            let builder = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
            let mut verifier = Arc::clone(&validation.verifier);
            if validation.is_optional {
                verifier = Arc::new(InsecureFallback(verifier));
            }
            config = builder.with_client_cert_verifier(verifier).with_cert_resolver(config.cert_resolver);
            // Disable session resumption, because a resumed session's client certificate would not be checked
            // against the current CAs.
            config.session_storage = Arc::new(NoServerSessionStorage {});
        }
        config.cert_resolver = cert_resolver;
        if listener.mode == Mode::Http {
            config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        }
        StartHandshake::from_parts(hello.accepted, stream).into_stream(Arc::new(config)).await
    }
}

/// Returns the first certificate that matches the server name and the client's signature schemes, or else the
/// listener's first certificate.
fn choose<'a>(listener: &'a Listener, hello: &ClientHello<'_>) -> Option<&'a Arc<CertifiedKey>> {
    let mut all = listener.certificates.iter().map(|identity| &identity.key);
    let first = all.clone().next();
    let name = hello.server_name().filter(|_| all.len() > 1).and_then(|name| ServerName::try_from(name).ok());
    let Some(name) = name else { return first };
    let fits = |key: &&Arc<CertifiedKey>| {
        let leaf = key.end_entity_cert().and_then(|der| Leaf::parse(der));
        leaf.is_ok_and(|leaf| leaf.verify_name(&name).is_ok())
            && key.key.choose_scheme(hello.signature_schemes()).is_some()
    };
    all.find(fits).or(first)
}
