//! The TLS handshake.
//!
//! The beginning of TLS. The ClientHello is read first, since its server name says whether TLS ends here, and how.

use std::{io, sync::Arc};

use routes::port::{Listener, Mode};
use rustls::{
    ServerConfig,
    client::verify_server_name,
    crypto::aws_lc_rs::{default_provider, sign::any_supported_type},
    server::{Accepted, Acceptor, ClientHello, NoServerSessionStorage, ParsedCertificate},
    sign::{CertifiedKey, SingleCertAndKey},
};
use rustls_pki_types::{PrivateKeyDer, ServerName};
use tokio::{io::AsyncReadExt, net::TcpStream};
use tokio_rustls::server::{StartHandshake, TlsStream};

use super::insecure_fallback::InsecureFallback;
use crate::limits;

/// What a client has said first.
pub struct Hello {
    accepted: Accepted,
    /// In lower case; empty if it names none.
    pub server_name: String,
    /// All that was read, for a pod that ends TLS itself.
    pub bytes: Vec<u8>,
}

impl Hello {
    /// Reads until the ClientHello is whole.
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

/// Ends TLS.
pub struct Terminator {
    /// What all listeners without client certificates start from. They share its sessions, which outlive plans.
    common: ServerConfig,
    /// For hosts without a certificate. No client trusts it, but one may choose to go on.
    fallback: Arc<CertifiedKey>,
}

impl Terminator {
    /// Fails only where keys cannot be made.
    pub fn new() -> io::Result<Self> {
        let made = key_pair::self_signed("ingress.local").map_err(io::Error::other)?;
        let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).map_err(io::Error::other)?;
        let key = any_supported_type(&key).map_err(io::Error::other)?;
        let fallback = Arc::new(CertifiedKey::new(vec![made.cert.der().clone()], key));
        let builder = ServerConfig::builder_with_provider(Arc::new(default_provider()));
        let builder = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
        let common = builder
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&fallback))));
        Ok(Self { common, fallback })
    }

    /// Does the rest of the handshake as a listener wants it.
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
            // A resumed session would not be checked against the current CAs.
            config.session_storage = Arc::new(NoServerSessionStorage {});
        }
        config.cert_resolver = cert_resolver;
        if listener.mode == Mode::Http {
            config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        }
        StartHandshake::from_parts(hello.accepted, stream).into_stream(Arc::new(config)).await
    }
}

/// The first certificate that is for the name and that the client can check; or else the first.
fn choose<'a>(listener: &'a Listener, hello: &ClientHello<'_>) -> Option<&'a Arc<CertifiedKey>> {
    let mut all = listener.certificates.iter().map(|identity| &identity.key);
    let first = all.clone().next();
    let name = hello.server_name().filter(|_| all.len() > 1).and_then(|name| ServerName::try_from(name).ok());
    let Some(name) = name else { return first };
    let fits = |key: &&Arc<CertifiedKey>| {
        let parsed = key.end_entity_cert().and_then(ParsedCertificate::try_from);
        parsed.is_ok_and(|parsed| verify_server_name(&parsed, &name).is_ok())
            && key.key.choose_scheme(hello.signature_schemes()).is_some()
    };
    all.find(fits).or(first)
}
