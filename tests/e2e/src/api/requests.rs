//! Sends API requests as arbitrary users, with client certificates signed by the cluster CA.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use anyhow::{Context as _, ensure};
use apiserver::pki::{Authority, Issued};
use bytes::Bytes;
use harness::{Cluster, wait_for};
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use http_client::tls::Trust;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use serde_json::Value;
use tokio::{io::AsyncReadExt as _, net::TcpStream, runtime::Runtime};
use tokio_rustls::{TlsConnector, client::TlsStream};

/// Timeout for a request, including reading from an upgraded connection.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A request body.
pub enum Body {
    /// No body.
    None,
    /// A JSON object.
    Object(Value),
    /// A patch of the given type: `merge`, `strategic-merge`, `json` or `apply`.
    Patch(&'static str, Value),
}

impl Body {
    fn media(&self) -> String {
        match self {
            Self::None | Self::Object(_) => "application/json".into(),
            Self::Patch("apply", _) => "application/apply-patch+yaml".into(),
            Self::Patch(kind, _) => format!("application/{kind}-patch+json"),
        }
    }

    fn bytes(&self) -> Bytes {
        match self {
            Self::None => Bytes::new(),
            Self::Object(value) | Self::Patch(_, value) => value.to_string().into(),
        }
    }
}

/// An HTTP response.
#[derive(Debug)]
pub struct HttpResponse {
    /// The status code.
    pub code: u16,
    /// The body, or the data received after a connection upgrade.
    pub text: String,
}

impl HttpResponse {
    /// Parses the body as JSON. Returns null if it is invalid.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_default()
    }

    /// Returns the object names in a list response.
    pub fn names(&self) -> Vec<String> {
        let list = self.json();
        let items = list["items"].as_array().into_iter().flatten();
        items.filter_map(|item| item["metadata"]["name"].as_str().map(str::to_owned)).collect()
    }
}

/// A cluster's API server and its client CA.
pub struct Server {
    runtime: Runtime,
    /// The server's address.
    pub address: SocketAddr,
    authority: Authority,
}

impl Server {
    /// Targets another address that uses the same CA.
    #[must_use]
    pub fn at(self, address: SocketAddr) -> Self {
        Self { address, ..self }
    }

    /// The first server of a cluster.
    pub fn of(cluster: &Cluster) -> anyhow::Result<Self> {
        let url = cluster.kubectl_line("config view --minify -o jsonpath={.clusters[0].cluster.server}")?;
        let address =
            url.trim_start_matches("https://").parse().with_context(|| format!("no address: {url}"))?;
        let pki = cluster.data_dir().join("pki");
        let authority = Authority::load(&pki.join("ca.crt"), &pki.join("ca.key"))?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Self { runtime, address, authority })
    }

    /// Returns a user with a newly issued client certificate.
    pub fn user(&self, name: &str, groups: &[&str]) -> anyhow::Result<User<'_>> {
        Ok(User {
            server: self,
            issued: Some(self.authority.issue_client(name, groups)?),
            headers: Vec::new(),
        })
    }

    /// Returns an anonymous user.
    pub fn anonymous_user(&self) -> User<'_> {
        User { server: self, issued: None, headers: Vec::new() }
    }

    /// Returns the cluster CA certificate in PEM.
    pub fn authority(&self) -> &str {
        self.authority.certificate()
    }

    /// Runs a future to completion.
    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }
}

/// A client identity.
pub struct User<'a> {
    server: &'a Server,
    /// The client certificate, or `None` for an anonymous user.
    pub issued: Option<Issued>,
    headers: Vec<(&'static str, String)>,
}

impl User<'_> {
    /// Sends a header with all further requests.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }

    /// Sends a request, such as `GET /version`, on a new connection.
    pub fn execute(&self, line: &str, body: &Body) -> anyhow::Result<HttpResponse> {
        let execute = async { tokio::time::timeout(TIMEOUT, self.exchange(line, body)).await? };
        self.server.block_on(execute).with_context(|| line.to_owned())
    }

    /// Sends a GET request.
    pub fn get(&self, path: &str) -> anyhow::Result<HttpResponse> {
        self.execute(&format!("GET {path}"), &Body::None)
    }

    /// Polls `path` until it returns `code`, because RBAC changes take effect asynchronously.
    pub fn wait_for(&self, path: &str, code: u16) -> anyhow::Result<()> {
        wait_for(&format!("GET {path} gives {code}"), || {
            let response = self.get(path)?;
            ensure!(response.code == code, "{response:?}");
            Ok(())
        })
    }

    async fn exchange(&self, line: &str, body: &Body) -> anyhow::Result<HttpResponse> {
        let stream = self.connect(self.server.address).await?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection.with_upgrades());
        let (method, path) = line.split_once(' ').context("a method and a path")?;
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, self.server.address.to_string())
            .header(header::CONTENT_TYPE, body.media());
        for (name, value) in &self.headers {
            request = request.header(*name, value.as_bytes());
        }
        let response = sender.send_request(request.body(Full::new(body.bytes()))?).await?;
        let code = response.status().as_u16();
        let bytes = match response.status() {
            StatusCode::SWITCHING_PROTOCOLS => heard(response).await?,
            _ => response.into_body().collect().await?.to_bytes().to_vec(),
        };
        Ok(HttpResponse { code, text: String::from_utf8_lossy(&bytes).into_owned() })
    }

    /// Opens a TLS connection to any address whose certificate is signed by the cluster CA.
    pub async fn connect(&self, address: SocketAddr) -> anyhow::Result<TlsStream<TcpStream>> {
        connect(address, self.server.authority(), self.issued.as_ref()).await
    }
}

/// Opens a TLS connection that trusts the PEM CA `authority`, with an optional client certificate.
pub async fn connect(
    address: SocketAddr,
    authority: &str,
    issued: Option<&Issued>,
) -> anyhow::Result<TlsStream<TcpStream>> {
    let trust = Trust::bundle(authority.as_bytes())?;
    let tls = match issued {
        None => trust.anonymous(),
        Some(Issued { certificate, key }) => trust.with_identity(certificate.as_bytes(), key.as_bytes())?,
    };
    let stream = TcpStream::connect(address).await?;
    let name = ServerName::IpAddress(address.ip().into());
    Ok(TlsConnector::from(Arc::new(tls)).connect(name, stream).await?)
}

/// Reads from an upgraded connection until it closes.
async fn heard(response: http::Response<hyper::body::Incoming>) -> anyhow::Result<Vec<u8>> {
    let mut stream = TokioIo::new(hyper::upgrade::on(response).await?);
    let mut heard = Vec::new();
    // The server may close the connection without a clean shutdown.
    let _closed = stream.read_to_end(&mut heard).await;
    Ok(heard)
}

/// A description, request line, body and expected status code.
pub type Attempt<'a> = (&'a str, String, Body, u16);

/// Sends the requests in order, and reports all that returned an unexpected status.
pub fn attempts(user: &User<'_>, all: &[Attempt<'_>]) -> anyhow::Result<()> {
    let mut wrong = Vec::new();
    for (what, line, body, expected) in all {
        let response = user.execute(line, body)?;
        if response.code != *expected {
            let printed: String = response.text.chars().take(300).collect();
            wrong.push(format!("{what}: {} instead of {expected}: {printed}", response.code));
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}
