//! Connections to a local server, or to the server that a machine joins through.
//!
//! Objects are read and written with the typed client, which [`Client::objects`] connects.
//! [`Client::request_json`] is for the endpoints that are not objects, such as `/readyz` and
//! `/kontiki/servers`. Neither uses an HTTP proxy.

use std::{io, sync::Arc, time::Duration};

use api::status::CauseType;
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use client::grpc::{ClientTls, Remote, Token};
use http_client::tls::{Roots, Trust};
use hyper_util::rt::TokioIo;
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};
use serde::de::DeserializeOwned;
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::client::TlsStream;
use tonic::transport::Endpoint;

/// Maximum response size in bytes.
const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Connect timeout. Needed because a powered-off machine does not refuse connections.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Response timeout: slightly longer than the server's request timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(70);

/// A network, TLS or HTTP error.
pub type Cause = Box<dyn std::error::Error + Send + Sync>;

/// An error from a request to a server.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Keys or certificates cannot be used.
    #[error("cannot use the certificates: {0}")]
    Tls(Cause),
    /// The server was unreachable or closed the connection.
    #[error("cannot reach the server at {address}: {why}")]
    Connection {
        /// Host and port of the server.
        address: String,
        /// The underlying error.
        why: Cause,
    },
    /// The server's certificate is not signed by the trusted CA.
    #[error("{address} is not a server of this cluster: {why}")]
    Untrusted {
        /// Host and port of the server.
        address: String,
        /// The certificate verification error.
        why: Cause,
    },
    /// The server responded with an error status.
    #[error("the server returned {code}: {message}")]
    Refused {
        /// The status code.
        code: u16,
        /// The server's error message.
        message: String,
        /// Machine-readable causes from the `Status`.
        causes: Vec<CauseType>,
    },
    /// The response does not have the expected type.
    #[error("cannot parse the server's response: {0}")]
    Decode(serde_json::Error),
    /// There is no known server address to send the request to.
    #[error("no server responds")]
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
            other => Self::from(api::Status::internal(other)),
        }
    }
}

impl Error {
    /// Creates a timeout error for the server at `address`.
    pub fn timeout(address: &str) -> Self {
        connection_error(address, "request timed out")
    }

    pub(crate) fn has_cause(&self, cause: CauseType) -> bool {
        matches!(self, Self::Refused { causes, .. } if causes.contains(&cause))
    }

    /// Whether the server responded with this status code.
    pub(crate) fn is(&self, status: u16) -> bool {
        matches!(self, Self::Refused { code, .. } if *code == status)
    }

    /// Whether the request may succeed on retry or on another server.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::Connection { .. } | Self::Refused { code: 429 | 500.., .. })
    }
}

/// An HTTPS client that opens a new connection for each request.
///
/// Server certificates, unlike node certificates, include the name `localhost`. The client verifies that
/// name, so it can connect to a server at any address.
#[derive(Clone)]
pub struct Client {
    tls: Arc<rustls::ClientConfig>,
    token: Option<String>,
}

impl Client {
    /// Creates a client with the identity and CA in `tls`.
    pub fn new(tls: &ClientTls) -> Result<Self, Error> {
        let mut roots = Roots::default();
        for certificate in CertificateDer::pem_slice_iter(&tls.ca) {
            roots.add(certificate.map_err(unusable)?).map_err(unusable)?;
        }
        let config = Trust::roots(Arc::new(roots)).with_identity(&tls.cert, &tls.key).map_err(unusable)?;
        Ok(Self { tls: Arc::new(config), token: None })
    }

    /// Creates a client that sends a bearer token to servers accepted by `trust`.
    pub fn with_token(token: String, trust: Trust) -> Self {
        Self { tls: Arc::new(trust.anonymous()), token: Some(token) }
    }

    /// Connects the typed client to the server at `address` (`HOST:PORT`).
    ///
    /// The first connection is opened eagerly, to distinguish an untrusted server from an unreachable one.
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

    /// Sends a request to `address` (`host:port`) and decodes the JSON response. Fails on a non-2xx status.
    pub async fn request_json<T: DeserializeOwned>(
        &self,
        method: http::Method,
        address: &str,
        path: &str,
    ) -> Result<T, Error> {
        let response = self.request_bytes(method, address, path).await?;
        api::json::from_slice(&response).map_err(Error::Decode)
    }

    /// Sends a request to `address` (`host:port`) and returns the raw response body. Fails on a non-2xx
    /// status.
    pub async fn request_bytes(
        &self,
        method: http::Method,
        address: &str,
        path: &str,
    ) -> Result<Bytes, Error> {
        let response = timeout(RESPONSE_TIMEOUT, Box::pin(self.send(method, address, path))).await;
        let (code, body) = response.map_err(|why| connection_error(address, why))??;
        if !(200..300).contains(&code) {
            let text = |_| Error::Refused {
                code,
                message: String::from_utf8_lossy(&body).into_owned(),
                causes: Vec::new(),
            };
            return Err(api::json::from_slice::<api::Status>(&body).map_or_else(text, Error::from));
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
        let request = request.body(Bytes::new()).map_err(|why| connection_error(address, why))?;
        let response = http_client::exchange(Box::new(tls), request, RESPONSE_BYTES_MAX).await;
        let response = response.map_err(|why| connection_error(address, why))?;
        Ok((response.status.as_u16(), response.body.map_err(|why| connection_error(address, why))?))
    }

    /// Opens a TLS connection to the server at `address`.
    pub async fn connect(&self, address: &str) -> Result<TlsStream<TcpStream>, Error> {
        timeout(CONNECT_TIMEOUT, Box::pin(self.handshake(address)))
            .await
            .map_err(|why| connection_error(address, why))?
    }

    async fn handshake(&self, address: &str) -> Result<TlsStream<TcpStream>, Error> {
        let tcp = TcpStream::connect(address).await.map_err(|why| connection_error(address, why))?;
        // Disable Nagle's algorithm, which would delay small frames.
        tcp.set_nodelay(true).map_err(|why| connection_error(address, why))?;
        let name = ServerName::try_from("localhost").expect("localhost is a valid server name");
        tokio_rustls::TlsConnector::from(self.tls.clone()).connect(name, tcp).await.map_err(|why| {
            match why.kind() {
                io::ErrorKind::InvalidData => {
                    Error::Untrusted { address: address.to_owned(), why: why.into() }
                }
                _ => connection_error(address, why),
            }
        })
    }
}

/// Whether the server closed the connection with a TLS alert. TLS 1.3 rejects a client certificate this way,
/// after the handshake.
pub fn is_tls_alert(error: &(dyn std::error::Error + 'static)) -> bool {
    tls_errors(error).any(|error| matches!(error, rustls::Error::AlertReceived(_)))
}

/// Whether either side refused a certificate because it has expired or is not valid yet, as happens when
/// clocks differ.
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

fn connection_error(address: &str, why: impl Into<Cause>) -> Error {
    Error::Connection { address: address.to_owned(), why: why.into() }
}
