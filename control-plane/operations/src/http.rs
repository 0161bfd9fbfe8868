//! Connections to a server: one of this machine, or the one that a machine joins through.
//!
//! Objects are read and written with the typed client, which [`Client::objects`] connects. [`Client::ask`] is for the endpoints that are
//! not objects, such as `/readyz` and `/kontiki/servers`. Neither uses an HTTP proxy.

use std::{io, sync::Arc, time::Duration};

use api::status::CauseType;
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use client::grpc::{ClientTls, Remote, Token};
use http_client::tls::Trust;
use hyper_util::rt::TokioIo;
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};
use serde::de::DeserializeOwned;
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::client::TlsStream;
use tonic::transport::Endpoint;

/// Largest answer that is read, in bytes.
const ANSWER_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Longest wait for a connection. A machine that is switched off does not refuse it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait for an answer: a little more than the server allows itself.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(70);

/// An error of the network, TLS or HTTP.
pub type Cause = Box<dyn std::error::Error + Send + Sync>;

/// Why a question was not answered.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Keys or certificates cannot be used.
    #[error("cannot use the certificates: {0}")]
    Tls(Cause),
    /// The server was not reached or broke off.
    #[error("cannot reach the server at {address}: {why}")]
    Connection {
        /// Its host and port.
        address: String,
        /// What went wrong.
        why: Cause,
    },
    /// What answers there has no certificate of the trusted CA.
    #[error("{address} is not a server of this cluster: {why}")]
    Untrusted {
        /// Its host and port.
        address: String,
        /// What is wrong with its certificate.
        why: Cause,
    },
    /// The server answered, but not with what was asked for.
    #[error("the server answered {code}: {message}")]
    Refused {
        /// The status code.
        code: u16,
        /// What it said.
        message: String,
        /// The machine-readable causes in its `Status`.
        causes: Vec<CauseType>,
    },
    /// The response does not have the expected type.
    #[error("cannot understand the server's answer: {0}")]
    Decode(serde_json::Error),
    /// No server is known.
    #[error("no server answers")]
    NoServer,
}

impl From<api::Status> for Error {
    fn from(status: api::Status) -> Self {
        let causes =
            status.details.iter().flat_map(|details| &details.causes).map(|cause| cause.kind).collect();
        Self::Refused { code: status.code, message: status.message, causes }
    }
}

impl From<client::Error> for Error {
    fn from(error: client::Error) -> Self {
        match error {
            client::Error::Api { source, .. } => Self::from(*source),
            client::Error::Shape { source, .. } => Self::Decode(source),
        }
    }
}

impl Error {
    /// The server at this address did not answer in time.
    pub fn timeout(address: &str) -> Self {
        broken(address, "no answer in time")
    }

    pub(crate) fn has_cause(&self, cause: CauseType) -> bool {
        matches!(self, Self::Refused { causes, .. } if causes.contains(&cause))
    }

    /// Whether the server answered with this status code.
    pub(crate) fn is(&self, status: u16) -> bool {
        matches!(self, Self::Refused { code, .. } if *code == status)
    }

    /// Whether the same question may be answered in a moment, or by another server.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::Connection { .. } | Self::Refused { code: 429 | 500.., .. })
    }
}

/// Opens a new connection for each request.
///
/// Every server of a cluster, and no node, has a certificate for the name `localhost`. That name is checked, so a
/// server may be asked under any address.
#[derive(Clone)]
pub struct Client {
    tls: Arc<rustls::ClientConfig>,
    token: Option<String>,
}

impl Client {
    /// A client with this identity that trusts this CA.
    pub fn new(tls: &ClientTls) -> Result<Self, Error> {
        let mut roots = rustls::RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(&tls.ca) {
            roots.add(certificate.map_err(unusable)?).map_err(unusable)?;
        }
        let config = Trust::roots(Arc::new(roots)).with_identity(&tls.cert, &tls.key).map_err(unusable)?;
        Ok(Self { tls: Arc::new(config), token: None })
    }

    /// A client that shows a bearer token to the servers that `trust` accepts.
    pub fn with_token(token: String, trust: Trust) -> Self {
        Self { tls: Arc::new(trust.anonymous()), token: Some(token) }
    }

    /// Connects the typed client to the server at `address`, a host and a port.
    ///
    /// The first connection is opened here, so that an untrusted server is told from an unreachable one.
    #[boxed]
    pub async fn objects(&self, address: &str) -> Result<client::Client, Error> {
        let mut tls = rustls::ClientConfig::clone(&self.tls);
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let (dialer, address) = (Self { tls: Arc::new(tls), token: None }, address.to_owned());
        let mut first = Some(dialer.connect(&address).await?);
        let connector = tower::service_fn(move |_: http::Uri| {
            let (first, dialer, address) = (first.take(), dialer.clone(), address.clone());
            async move {
                match first {
                    Some(stream) => Ok(TokioIo::new(stream)),
                    None => dialer.connect(&address).await.map(TokioIo::new),
                }
            }
        });
        // With `https`, tonic would add its own TLS.
        let endpoint =
            Endpoint::from_static("http://localhost").origin(http::Uri::from_static("https://localhost"));
        let mut remote = Remote::from_channel(endpoint.connect_with_connector_lazy(connector));
        if let Some(token) = &self.token {
            remote = remote.with_token(Token::fixed(token));
        }
        Ok(client::Client::new(Arc::new(remote)))
    }

    /// Status code of `GET https://127.0.0.1:<port><path>`.
    pub async fn get(&self, port: u16, path: &str) -> Result<u16, Error> {
        Ok(self.send(http::Method::GET, &format!("127.0.0.1:{port}"), path).await?.0)
    }

    /// What the server at `address`, a host and a port, answers with success.
    pub async fn ask<T: DeserializeOwned>(
        &self,
        method: http::Method,
        address: &str,
        path: &str,
    ) -> Result<T, Error> {
        let answer = self.ask_bytes(method, address, path).await?;
        serde_json::from_slice(&answer).map_err(Error::Decode)
    }

    /// The same for an answer that is not JSON.
    pub async fn ask_bytes(&self, method: http::Method, address: &str, path: &str) -> Result<Bytes, Error> {
        let answer = timeout(ANSWER_TIMEOUT, Box::pin(self.send(method, address, path))).await;
        let (code, body) = answer.map_err(|why| broken(address, why))??;
        if !(200..300).contains(&code) {
            let text = |_| Error::Refused {
                code,
                message: String::from_utf8_lossy(&body).into_owned(),
                causes: Vec::new(),
            };
            return Err(serde_json::from_slice::<api::Status>(&body).map_or_else(text, Error::from));
        }
        Ok(body)
    }

    async fn send(&self, method: http::Method, address: &str, path: &str) -> Result<(u16, Bytes), Error> {
        let tls = self.connect(address).await?;
        let mut request = http::Request::builder()
            .method(method)
            .uri(path)
            .header("host", "localhost")
            .header("connection", "close");
        if let Some(token) = &self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let request = request.body(Bytes::new()).map_err(|why| broken(address, why))?;
        let answer = http_client::exchange(Box::new(tls), request, ANSWER_BYTES_MAX).await;
        let answer = answer.map_err(|why| broken(address, why))?;
        Ok((answer.status.as_u16(), answer.body.map_err(|why| broken(address, why))?))
    }

    /// Opens a TLS connection to the server at `address`.
    pub async fn connect(&self, address: &str) -> Result<TlsStream<TcpStream>, Error> {
        timeout(CONNECT_TIMEOUT, Box::pin(self.handshake(address)))
            .await
            .map_err(|why| broken(address, why))?
    }

    async fn handshake(&self, address: &str) -> Result<TlsStream<TcpStream>, Error> {
        let tcp = TcpStream::connect(address).await.map_err(|why| broken(address, why))?;
        // Small frames must not wait for one another.
        tcp.set_nodelay(true).map_err(|why| broken(address, why))?;
        let name = ServerName::try_from("localhost").expect("a constant that is a name");
        tokio_rustls::TlsConnector::from(self.tls.clone()).connect(name, tcp).await.map_err(|why| {
            match why.kind() {
                io::ErrorKind::InvalidData => {
                    Error::Untrusted { address: address.to_owned(), why: why.into() }
                }
                _ => broken(address, why),
            }
        })
    }
}

/// Whether the server ended a connection with a TLS alert. TLS 1.3 refuses a client certificate that way, after the handshake.
pub fn is_tls_alert(error: &(dyn std::error::Error + 'static)) -> bool {
    tls_errors(error).any(|error| matches!(error, rustls::Error::AlertReceived(_)))
}

/// Whether either side refused a certificate because it has expired or is not valid yet, as happens when clocks differ.
pub fn is_outside_validity(error: &(dyn std::error::Error + 'static)) -> bool {
    use rustls::CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    tls_errors(error).any(|error| {
        matches!(
            error,
            rustls::Error::AlertReceived(rustls::AlertDescription::CertificateExpired)
                | rustls::Error::InvalidCertificate(
                    Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. }
                )
        )
    })
}

fn tls_errors<'a>(error: &'a (dyn std::error::Error + 'static)) -> impl Iterator<Item = &'a rustls::Error> {
    let causes = std::iter::successors(Some(error), |&error| error.source());
    causes.filter_map(|cause| cause.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref::<rustls::Error>())
}

fn unusable(why: impl Into<Cause>) -> Error {
    Error::Tls(why.into())
}

fn broken(address: &str, why: impl Into<Cause>) -> Error {
    Error::Connection { address: address.to_owned(), why: why.into() }
}
