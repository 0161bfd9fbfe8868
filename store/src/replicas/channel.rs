//! The connection to a replica without data: mutual TLS between processes that know the same secret.
//!
//! Every replica derives the same Ed25519 key from the secret, presents a self-signed certificate for it, and
//! trusts only that key. A message is a big-endian `u32` length followed by that many bytes.

use std::io;
use std::sync::Arc;

use http_client::BoxError;
use rustls::pki_types::ServerName;
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::keys;
use crate::limits::REPLICA_MESSAGE_BYTES_MAX;

/// The name in the certificate, also used as the key derivation label.
pub(super) const NAME: &str = "replicas.kontiki.io";

pub(super) struct Credentials {
    connector: TlsConnector,
    acceptor: TlsAcceptor,
}

pub(super) struct Channel(Box<TlsStream<TcpStream>>);

impl Credentials {
    pub(super) fn derive(secret: &str) -> Result<Self, BoxError> {
        let key = keys::derive(secret, NAME);
        let certificate =
            keys::params(NAME, &[NAME])?.self_signed(&rcgen::KeyPair::try_from(&key)?)?.der().clone();
        let mut roots = RootCertStore::empty();
        roots.add(certificate.clone())?;
        let (roots, provider) = (Arc::new(roots), Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
        let verifier =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build()?;
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(vec![certificate.clone()], key.clone_key())?;
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![certificate], key)?;
        Ok(Self { connector: Arc::new(client).into(), acceptor: Arc::new(server).into() })
    }

    pub(super) async fn connect(&self, peer_url: &str) -> io::Result<Channel> {
        let tcp = TcpStream::connect(peer_url.trim_start_matches("https://")).await?;
        let name = ServerName::try_from(NAME).map_err(io::Error::other)?;
        Ok(Channel(Box::new(Box::pin(self.connector.connect(name, tcp)).await?.into())))
    }

    pub(super) async fn accept(&self, tcp: TcpStream) -> io::Result<Channel> {
        Ok(Channel(Box::new(Box::pin(self.acceptor.accept(tcp)).await?.into())))
    }
}

impl Channel {
    pub(super) async fn send(&mut self, message: &[u8]) -> io::Result<()> {
        let length = u32::try_from(message.len()).map_err(io::Error::other)?;
        self.0.write_all(&[length.to_be_bytes().as_slice(), message].concat()).await?;
        self.0.flush().await
    }

    pub(super) async fn receive(&mut self) -> io::Result<Vec<u8>> {
        let length = self.0.read_u32().await?;
        if length > REPLICA_MESSAGE_BYTES_MAX {
            return Err(io::Error::other("the message is too large"));
        }
        let mut message = vec![0; length as usize];
        self.0.read_exact(&mut message).await?;
        Ok(message)
    }
}

#[cfg(test)]
mod tests {
    use http_client::tls::Trust;

    use super::*;

    #[tokio::test]
    async fn both_sides_must_know_the_secret() {
        let derive = |secret| Credentials::derive(secret).unwrap();
        let trusts_anyone = Arc::new(Trust::custom(|_| Ok(())).anonymous());
        let anonymous = Credentials { connector: trusts_anyone.into(), ..derive("b") };
        let (server, listener) = (derive("a"), tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap());
        let url = format!("https://{}", listener.local_addr().unwrap());
        for (client, expected) in
            [(derive("a"), (true, true)), (derive("b"), (false, false)), (anonymous, (true, false))]
        {
            let accepting = async { server.accept(listener.accept().await.unwrap().0).await };
            let (connected, accepted) = tokio::join!(client.connect(&url), accepting);
            assert_eq!((connected.is_ok(), accepted.is_ok()), expected);
        }
    }
}
