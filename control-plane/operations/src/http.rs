//! A small HTTPS client for questions to servers: those of this machine, or one that a machine joins through.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use client::grpc::ClientTls;
use http_client::tls::Trust;
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::{net::TcpStream, time::timeout};

/// Largest answer that is read, in bytes.
const ANSWER_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Longest wait for a connection. A machine that is switched off does not refuse it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait for an answer: a little more than the server allows itself.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(70);

/// Why a question was not answered.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Keys or certificates cannot be used.
    #[error("cannot use the certificates: {0}")]
    Tls(String),
    /// The server was not reached or broke off.
    #[error("cannot reach the server at {address}: {why}")]
    Connection {
        /// Its host and port.
        address: String,
        /// What went wrong.
        why: String,
    },
    /// What answers there has no certificate of the trusted CA.
    #[error("{address} is not a server of this cluster: {why}")]
    Untrusted {
        /// Its host and port.
        address: String,
        /// What is wrong with its certificate.
        why: String,
    },
    /// The server answered, but not with what was asked for.
    #[error("the server answered {code}: {message}")]
    Refused {
        /// The status code.
        code: u16,
        /// What it said.
        message: String,
    },
}

impl Error {
    /// Whether the server answered with this status code.
    pub(crate) fn is(&self, status: u16) -> bool {
        matches!(self, Self::Refused { code, .. } if *code == status)
    }

    /// Whether the same question may be answered in a moment, or by another server.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::Connection { .. } | Self::Refused { code: 429 | 500.., .. })
    }
}

/// Connects anew for every question.
///
/// Every server of a cluster, and no node, has a certificate for the name `localhost`. That name is checked, so a
/// server may be asked under any address.
pub struct Client {
    tls: tokio_rustls::TlsConnector,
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
        Ok(Self { tls: Arc::new(config).into(), token: None })
    }

    /// A client that shows a bearer token to the servers that `trust` accepts.
    pub fn with_token(token: String, trust: Trust) -> Self {
        Self { tls: Arc::new(trust.anonymous()).into(), token: Some(token) }
    }

    /// Status code of `GET https://127.0.0.1:<port><path>`.
    pub async fn get(&self, port: u16, path: &str) -> Result<u16, Error> {
        Ok(self.send(http::Method::GET, &format!("127.0.0.1:{port}"), path, None).await?.0)
    }

    /// What the server at `address`, a host and a port, answers with success. The body of a `PATCH` is a merge patch.
    pub async fn ask<T: DeserializeOwned>(
        &self,
        method: http::Method,
        address: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, Error> {
        let answer = self.ask_bytes(method, address, path, body).await?;
        serde_json::from_slice(&answer).map_err(|why| Error::Refused { code: 200, message: why.to_string() })
    }

    /// The same for an answer that is not JSON.
    pub(crate) async fn ask_bytes(
        &self,
        method: http::Method,
        address: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Bytes, Error> {
        let answer = timeout(ANSWER_TIMEOUT, Box::pin(self.send(method, address, path, body))).await;
        let (code, body) = answer.map_err(|why| broken(address, why))??;
        if !(200..300).contains(&code) {
            let status = serde_json::from_slice::<api::Status>(&body);
            let message =
                status.map_or_else(|_| String::from_utf8_lossy(&body).into_owned(), |status| status.message);
            return Err(Error::Refused { code, message });
        }
        Ok(body)
    }

    async fn send(
        &self,
        method: http::Method,
        address: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(u16, Bytes), Error> {
        let failed = |why: &dyn std::fmt::Display| broken(address, why);
        let tls = timeout(CONNECT_TIMEOUT, self.connect(address)).await.map_err(|why| failed(&why))??;
        let media =
            if method == http::Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let mut request = http::Request::builder()
            .method(method)
            .uri(path)
            .header("host", "localhost")
            .header("connection", "close")
            .header("content-type", media);
        if let Some(token) = &self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let body = Bytes::from(body.map(Value::to_string).unwrap_or_default());
        let request = request.body(body).map_err(|why| failed(&why))?;
        let answer = http_client::exchange(Box::new(tls), request, ANSWER_BYTES_MAX).await;
        let answer = answer.map_err(|why| failed(&why))?;
        Ok((answer.status.as_u16(), answer.body.map_err(|why| failed(&why))?))
    }

    pub async fn connect(&self, address: &str) -> Result<tokio_rustls::client::TlsStream<TcpStream>, Error> {
        let tcp = TcpStream::connect(address).await.map_err(|why| broken(address, why))?;
        let name = ServerName::try_from("localhost").expect("a constant that is a name");
        self.tls.connect(name, tcp).await.map_err(|why| match why.kind() {
            io::ErrorKind::InvalidData => {
                Error::Untrusted { address: address.to_owned(), why: why.to_string() }
            }
            _ => broken(address, why),
        })
    }
}

fn unusable(why: impl std::fmt::Display) -> Error {
    Error::Tls(why.to_string())
}

fn broken(address: &str, why: impl std::fmt::Display) -> Error {
    Error::Connection { address: address.to_owned(), why: why.to_string() }
}
