//! Requests by anybody: each user shows a certificate that the authority of the cluster has signed for their name.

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

/// Time for one request, and for what comes through an upgraded connection.
const TIMEOUT: Duration = Duration::from_secs(20);

/// What a request carries.
pub enum Body {
    /// Nothing.
    None,
    /// An object.
    Object(Value),
    /// A patch of the kind that its media type names: `merge`, `strategic-merge`, `json`, or `apply`.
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

/// An answer.
#[derive(Debug)]
pub struct Answer {
    /// Its code.
    pub code: u16,
    /// Its body, or the first that came through the connection when it was upgraded.
    pub text: String,
}

impl Answer {
    /// The body as JSON; null when it is none.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_default()
    }

    /// The names of the objects of a list.
    pub fn names(&self) -> Vec<String> {
        let list = self.json();
        let items = list["items"].as_array().into_iter().flatten();
        items.filter_map(|item| item["metadata"]["name"].as_str().map(str::to_owned)).collect()
    }
}

/// The API server of a cluster, and the authority whose certificates it believes.
pub struct Server {
    runtime: Runtime,
    /// Where it listens.
    pub address: SocketAddr,
    authority: Authority,
}

impl Server {
    /// Another one, which believes the same authority.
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

    /// Somebody with a certificate.
    pub fn user(&self, name: &str, groups: &[&str]) -> anyhow::Result<User<'_>> {
        Ok(User {
            server: self,
            issued: Some(self.authority.issue_client(name, groups)?),
            headers: Vec::new(),
        })
    }

    /// Somebody without credentials.
    pub fn stranger(&self) -> User<'_> {
        User { server: self, issued: None, headers: Vec::new() }
    }

    /// The authority of the cluster, in PEM.
    pub fn authority(&self) -> &str {
        self.authority.certificate()
    }

    /// Runs what waits.
    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }
}

/// Who asks.
pub struct User<'a> {
    server: &'a Server,
    /// Their certificate.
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

    /// Sends a request, such as `GET /version`, on a connection of its own.
    pub fn ask(&self, line: &str, body: &Body) -> anyhow::Result<Answer> {
        let ask = async { tokio::time::timeout(TIMEOUT, self.exchange(line, body)).await? };
        self.server.block_on(ask).with_context(|| line.to_owned())
    }

    /// Reads a path.
    pub fn get(&self, path: &str) -> anyhow::Result<Answer> {
        self.ask(&format!("GET {path}"), &Body::None)
    }

    /// Reads a path until it gives this code: new rights hold a moment after they were written.
    pub fn wait_for(&self, path: &str, code: u16) -> anyhow::Result<()> {
        wait_for(&format!("GET {path} gives {code}"), || {
            let answer = self.get(path)?;
            ensure!(answer.code == code, "{answer:?}");
            Ok(())
        })
    }

    async fn exchange(&self, line: &str, body: &Body) -> anyhow::Result<Answer> {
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
        let answer = sender.send_request(request.body(Full::new(body.bytes()))?).await?;
        let code = answer.status().as_u16();
        let bytes = match answer.status() {
            StatusCode::SWITCHING_PROTOCOLS => heard(answer).await?,
            _ => answer.into_body().collect().await?.to_bytes().to_vec(),
        };
        Ok(Answer { code, text: String::from_utf8_lossy(&bytes).into_owned() })
    }

    /// A connection to any port whose certificate comes from the authority of the cluster.
    pub async fn connect(&self, address: SocketAddr) -> anyhow::Result<TlsStream<TcpStream>> {
        connect(address, self.server.authority(), self.issued.as_ref()).await
    }
}

/// A connection to a port whose certificate comes from `authority`, in PEM. Shows a certificate, if there is one.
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

/// What comes through an upgraded connection until it is closed.
async fn heard(answer: http::Response<hyper::body::Incoming>) -> anyhow::Result<Vec<u8>> {
    let mut stream = TokioIo::new(hyper::upgrade::on(answer).await?);
    let mut heard = Vec::new();
    // A server may close without a farewell.
    let _closed = stream.read_to_end(&mut heard).await;
    Ok(heard)
}

/// Something that somebody tries, and the code that they must get.
pub type Attempt<'a> = (&'a str, String, Body, u16);

/// Tries one after the other, and says which of them went otherwise than they must.
pub fn attempts(user: &User<'_>, all: &[Attempt<'_>]) -> anyhow::Result<()> {
    let mut wrong = Vec::new();
    for (what, line, body, expected) in all {
        let answer = user.ask(line, body)?;
        if answer.code != *expected {
            let said: String = answer.text.chars().take(300).collect();
            wrong.push(format!("{what}: {} instead of {expected}: {said}", answer.code));
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}
