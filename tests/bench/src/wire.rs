//! A low-overhead HTTP/2 client for all benchmarks. Request bodies are pre-encoded bytes.
//!
//! Each connection multiplexes requests over one TCP socket, optionally with TLS. Requests are never retried,
//! because failures are part of the measurement.

use std::{net::SocketAddr, sync::Arc};

use anyhow::Context;
use bytes::Bytes;
use http::{Method, Request, Response, header};
use http_body_util::{BodyExt as _, Full};
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

use crate::limits::WINDOW_BYTES;

/// Client TLS settings: the client certificate and the trusted CA.
#[derive(Clone)]
pub struct Tls(TlsConnector);

impl Tls {
    /// Creates the settings from PEM data.
    pub fn new(ca: &[u8], certificate: &[u8], key: &[u8]) -> anyhow::Result<Self> {
        let mut roots = RootCertStore::empty();
        for root in CertificateDer::pem_slice_iter(ca) {
            roots.add(root.context("reading the CA certificate")?)?;
        }
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(certificate).collect();
        let key = PrivateKeyDer::from_pem_slice(key).context("reading the client's key")?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let config = config.with_root_certificates(roots);
        let mut config =
            config.with_client_auth_cert(chain.context("reading the client's certificate")?, key)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Self(TlsConnector::from(Arc::new(config))))
    }
}

/// A server endpoint.
#[derive(Clone)]
pub struct Target {
    /// The server's loopback address.
    pub address: SocketAddr,
    /// The TLS settings, or `None` for plaintext.
    pub tls: Option<Tls>,
}

/// One connection; clones share it.
#[derive(Clone)]
pub struct Connection {
    sender: http2::SendRequest<Full<Bytes>>,
    base: Arc<str>,
}

impl Connection {
    /// Connects to `target`.
    pub async fn open(target: &Target) -> anyhow::Result<Self> {
        let address = target.address;
        let stream = TcpStream::connect(address).await.with_context(|| format!("connecting to {address}"))?;
        stream.set_nodelay(true)?;
        match &target.tls {
            None => Self::start(stream, format!("http://{address}")).await,
            Some(Tls(connector)) => {
                let name = ServerName::from(address.ip());
                let stream = connector.connect(name, stream).await;
                let stream = stream.with_context(|| format!("speaking TLS with {address}"))?;
                Self::start(stream, format!("https://{address}")).await
            }
        }
    }

    async fn start<S>(stream: S, base: String) -> anyhow::Result<Self>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.timer(TokioTimer::new());
        builder.initial_stream_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
        let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
        // The task exits when the last sender is dropped. Errors are reported to in-flight requests.
        tokio::spawn(async move {
            let _ = connection.await;
        });
        Ok(Self { sender, base: base.into() })
    }

    /// Whether the connection has failed or the server has closed it.
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Sends a request and returns when the response headers arrive.
    pub async fn send(&self, request: Request<Full<Bytes>>) -> anyhow::Result<Response<Incoming>> {
        Ok(self.sender.clone().send_request(request).await?)
    }

    /// Starts building a request for `path` on this server.
    pub fn request(&self, method: Method, path: &str) -> http::request::Builder {
        Request::builder().method(method).uri(format!("{}{path}", self.base))
    }

    /// Sends a JSON or empty body and returns the response body. A non-2xx status is an error.
    pub async fn json(&self, method: Method, path: &str, body: Bytes) -> anyhow::Result<Bytes> {
        self.accepting("application/json", method, path, body).await
    }

    /// Like [`Self::json`], with a custom `Accept` header.
    pub async fn accepting(
        &self,
        accept: &str,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> anyhow::Result<Bytes> {
        let request = self.request(method, path).header(header::ACCEPT, accept);
        let request = request.header(header::CONTENT_TYPE, "application/json").body(Full::new(body))?;
        let response = self.send(request).await?;
        let status = response.status();
        let body =
            response.into_body().collect().await.with_context(|| format!("reading {path}"))?.to_bytes();
        let text = || String::from_utf8_lossy(&body[..body.len().min(400)]).into_owned();
        anyhow::ensure!(status.is_success(), "{path}: {status}: {}", text());
        Ok(body)
    }

    /// Sends a GET request, discards the response body and returns its size in bytes.
    pub async fn drain(&self, accept: &str, path: &str) -> anyhow::Result<usize> {
        let request = self.request(Method::GET, path).header(header::ACCEPT, accept);
        let response = self.send(request.body(Full::new(Bytes::new()))?).await?;
        anyhow::ensure!(response.status().is_success(), "{path}: {}", response.status());
        let (mut body, mut bytes) = (response.into_body(), 0);
        while let Some(frame) = body.frame().await {
            bytes += frame.with_context(|| format!("reading {path}"))?.data_ref().map_or(0, Bytes::len);
        }
        Ok(bytes)
    }
}
