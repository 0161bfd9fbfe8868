//! Test fixtures: pods, clients, and a CA for their certificates.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use http::{HeaderMap, Request, Response, request::Builder};
use http_body_util::{BodyExt, Full};
use http_client::Stream;
use hyper::{
    body::Incoming,
    client::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, SanType};
use rustls::{
    RootCertStore, ServerConfig, SignatureScheme, client::ResolvesClientCert,
    crypto::aws_lc_rs::default_provider, server::WebPkiClientVerifier, sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector, client::TlsStream};

pub struct Authority(CertifiedIssuer<'static, KeyPair>);

/// A PEM-encoded certificate and key.
#[derive(Clone, Debug)]
pub struct Issued {
    pub certificate: String,
    pub key: String,
    /// Whether a server has requested this client certificate.
    pub was_requested: Arc<AtomicBool>,
}

impl ResolvesClientCert for Issued {
    fn resolve(&self, _authorities: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.was_requested.store(true, Ordering::Relaxed);
        let (chain, key) = self.parsed();
        Some(Arc::new(CertifiedKey::from_der(chain, key, &default_provider()).unwrap()))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl Issued {
    fn parsed(&self) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
        let certificate = CertificateDer::from_pem_slice(self.certificate.as_bytes()).unwrap();
        (vec![certificate], PrivateKeyDer::from_pem_slice(self.key.as_bytes()).unwrap())
    }

    /// Builds a TLS acceptor, which requires client certificates if `clients` is set.
    pub fn acceptor(&self, clients: Option<&Authority>) -> TlsAcceptor {
        let provider = Arc::new(default_provider());
        let verifier = clients.map_or_else(WebPkiClientVerifier::no_client_auth, |clients| {
            WebPkiClientVerifier::builder_with_provider(clients.roots(), Arc::clone(&provider))
                .build()
                .unwrap()
        });
        let builder =
            ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let (chain, key) = self.parsed();
        // `with_single_cert` would reject a version 1 certificate.
        let key = default_provider().key_provider.load_private_key(key).unwrap();
        let resolver = Arc::new(rustls::sign::SingleCertAndKey::from(CertifiedKey::new(chain, key)));
        Arc::new(builder.with_client_cert_verifier(verifier).with_cert_resolver(resolver)).into()
    }
}

impl Authority {
    pub fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        Self(CertifiedIssuer::self_signed(params, key_pair::generate().unwrap()).unwrap())
    }

    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate for the given DNS names and URIs.
    pub fn issue(&self, names: &[&str]) -> Issued {
        let name = |name: &&str| match name.contains(':') {
            true => SanType::URI((*name).try_into().unwrap()),
            false => SanType::DnsName((*name).try_into().unwrap()),
        };
        let (mut params, key) = (CertificateParams::default(), key_pair::generate().unwrap());
        params.subject_alt_names = names.iter().map(name).collect();
        let certificate = params.signed_by(&key, &self.0).unwrap().pem();
        Issued { certificate, key: key.serialize_pem(), was_requested: Arc::default() }
    }

    fn roots(&self) -> Arc<RootCertStore> {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).unwrap();
        Arc::new(roots)
    }

    /// Connects as a client that trusts only this CA.
    pub async fn connect(
        &self,
        to: SocketAddr,
        name: &str,
        own: Option<&Issued>,
    ) -> Option<TlsStream<TcpStream>> {
        let builder = http_client::tls::Trust::bundle(self.pem().as_bytes()).unwrap().builder();
        let mut config = match own {
            Some(own) => builder.with_client_cert_resolver(Arc::new(own.clone())),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        let name = ServerName::try_from(name.to_owned()).unwrap();
        TlsConnector::from(Arc::new(config)).connect(name, TcpStream::connect(to).await.ok()?).await.ok()
    }

    /// Opens an HTTP/2 connection over TLS.
    pub async fn http2(&self, to: SocketAddr, name: &str, own: Option<&Issued>) -> Option<Connection> {
        let stream = TokioIo::new(self.connect(to, name, own).await?);
        let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.ok()?;
        tokio::spawn(connection);
        Some(Connection::Secure(sender))
    }
}

/// A server that echoes each request as JSON, except on these paths:
///
/// | suffix | behavior |
/// |---|---|
/// | `/hang` | never responds |
/// | `/fail-twice`, `/hang-once`, `/break-once` | returns 503, hangs or disconnects at first, per URI |
/// | `/login` | accepts the token `good` as user `ann`, forbids `bad`, and otherwise returns 401 |
pub struct Pod {
    pub port: u16,
    pub seen: Arc<Mutex<Vec<Value>>>,
}

impl Pod {
    pub async fn start(tls: Option<TlsAcceptor>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let pod = Self { port: listener.local_addr().unwrap().port(), seen: Arc::default() };
        let (port, seen) = (pod.port, Arc::clone(&pod.seen));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (tls, seen) = (tls.clone(), Arc::clone(&seen));
                tokio::spawn(async move {
                    let stream: Box<dyn Stream> = match tls {
                        Some(tls) => Box::new(tls.accept(stream).await?),
                        None => Box::new(stream),
                    };
                    let service = service_fn(move |request| answer(port, Arc::clone(&seen), request));
                    auto::Builder::new(TokioExecutor::new())
                        .serve_connection_with_upgrades(TokioIo::new(stream), service)
                        .await
                });
            }
        });
        pod
    }
}

async fn answer(
    port: u16,
    seen: Arc<Mutex<Vec<Value>>>,
    mut request: Request<Incoming>,
) -> io::Result<Response<Full<Bytes>>> {
    let mut answer = Response::builder();
    if let Some(protocol) = request.headers().get("upgrade").cloned() {
        let tunnel = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let (mut from, mut to) = tokio::io::split(TokioIo::new(tunnel.await.unwrap()));
            tokio::io::copy(&mut from, &mut to).await
        });
        return Ok(answer
            .status(101)
            .header("connection", "upgrade")
            .header("upgrade", protocol)
            .body(Full::default())
            .unwrap());
    }
    let (head, body) = request.into_parts();
    let length = body.collect().await.map_err(io::Error::other)?.to_bytes().len();
    let uri = head.uri.path_and_query().unwrap().as_str();
    let mut about =
        json!({"pod": port, "uri": uri, "length": length, "version": format!("{:?}", head.version)});
    for name in head.headers.keys() {
        let values: Vec<&str> =
            head.headers.get_all(name).iter().map(|value| value.to_str().unwrap()).collect();
        about[name.as_str()] = values.join(",").into();
    }
    let before = seen.lock().iter().filter(|known| known["uri"] == uri).count();
    seen.lock().push(about.clone());
    match (head.uri.path().rsplit('/').next().unwrap(), before, about["authorization"].as_str()) {
        ("hang", ..) | ("hang-once", 0, _) => std::future::pending().await,
        ("break-once", 0, _) => return Err(io::ErrorKind::ConnectionAborted.into()),
        ("fail-twice", 0 | 1, _) => answer = answer.status(503),
        ("login", _, Some("good")) => answer = answer.header("x-user", "ann").header("set-cookie", "fresh=1"),
        ("login", _, Some("bad")) => answer = answer.status(403),
        ("login", ..) => answer = answer.status(401),
        _ => {}
    }
    Ok(answer.body(Full::from(about.to_string())).unwrap())
}

/// Builds a GET request for `host/path`.
pub fn get(url: &str) -> Builder {
    let (host, path) = url.split_at(url.find('/').unwrap());
    Request::get(path).header("host", host)
}

/// A response received by a test client.
#[derive(Debug)]
pub struct TestResponse {
    pub code: u16,
    pub headers: HeaderMap,
    /// The request as the pod saw it.
    pub pod: Value,
}

impl TestResponse {
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }
}

/// A client connection: plaintext HTTP/1.1, or HTTP/2 over TLS.
pub enum Connection {
    Plain(http1::SendRequest<Full<Bytes>>),
    Secure(http2::SendRequest<Full<Bytes>>),
}

impl Connection {
    pub async fn plain(to: SocketAddr) -> Option<Self> {
        Self::over(TcpStream::connect(to).await.ok()?).await
    }

    pub async fn over(stream: TcpStream) -> Option<Self> {
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.ok()?;
        tokio::spawn(connection);
        Some(Self::Plain(sender))
    }

    pub async fn send(&mut self, request: Builder, body: &str) -> Option<TestResponse> {
        let mut request = request.body(Full::from(body.to_owned())).unwrap();
        let answer = match self {
            Self::Plain(sender) => {
                sender.ready().await.ok()?;
                sender.send_request(request).await
            }
            Self::Secure(sender) => {
                let host = request.headers_mut().remove("host").unwrap();
                *request.uri_mut() =
                    format!("https://{}{}", host.to_str().unwrap(), request.uri()).parse().unwrap();
                sender.send_request(request).await
            }
        };
        let (head, body) = answer.ok()?.into_parts();
        let pod = serde_json::from_slice(&body.collect().await.ok()?.to_bytes()).unwrap_or_default();
        Some(TestResponse { code: head.status.as_u16(), headers: head.headers, pod })
    }

    /// Sends a GET for `host/path` and returns the status code.
    pub async fn code(&mut self, url: &str) -> Option<u16> {
        Some(self.send(get(url), "").await?.code)
    }
}
