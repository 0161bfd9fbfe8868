//! A complete API server on an ephemeral port with in-memory storage, and a small HTTPS client.

pub mod https;
pub mod node;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use kontiki_apiserver::{ClientCertificate, Handle, Options, Pem, Server, StaticToken, pki};
use registry::{Registry, encryption::Encryption};
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject};
use serde_json::{Value, json};
use store_client::memory::MemoryKv;
use tokio::{net::TcpStream, task::JoinHandle};
use tokio_rustls::client::TlsStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::Channel;

/// The timeout for any wait in a test.
pub const DEADLINE: Duration = Duration::from_secs(20);

pub const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const RBAC: &str = "rbac.authorization.k8s.io/v1";

pub struct Cluster {
    pub authority: pki::Authority,
    pub address: SocketAddr,
    pub handle: Handle,
    pub kv: MemoryKv,
    /// Stops the server when it is dropped.
    pub stop: DropGuard,
    /// Completes when the server has stopped.
    pub served: JoinHandle<()>,
}

/// The token of user `ann`, who has no role bindings of her own.
pub const ANN: &str = "token-of-ann-0123456789";

impl Cluster {
    pub async fn start() -> Self {
        Self::start_with(Options::default(), Encryption::default()).await
    }

    /// Starts a server with custom options. The harness still sets the certificates and tokens.
    pub async fn start_with(options: Options, encryption: Encryption) -> Self {
        let kv = MemoryKv::new();
        let (authority, server, registry, shutdown) = Self::bind(options, encryption, kv.clone()).await;
        let (address, handle) = (server.local_addr(), server.handle());
        let served = server.run(shutdown.clone());
        let served = tokio::spawn(async move { served.await.unwrap() });
        tokio::time::timeout(DEADLINE, handle.ready()).await.expect("ready in time").unwrap();
        registry::bootstrap::ensure(&registry).await.unwrap();
        Self { authority, address, handle, kv, stop: shutdown.drop_guard(), served }
    }

    /// Binds a server without running it. The returned token stops its registry.
    pub async fn bind(
        mut options: Options,
        encryption: Encryption,
        kv: MemoryKv,
    ) -> (pki::Authority, Server, Registry, CancellationToken) {
        let authority = pki::Authority::create("test").unwrap();
        let server = authority
            .issue_server("kube-apiserver", &[], &["localhost".into()], &[[127, 0, 0, 1].into()])
            .unwrap();
        let nodes = authority.issue_client("kube-apiserver-kubelet-client", &["system:masters"]).unwrap();
        options.bind = ([127, 0, 0, 1], 0).into();
        options.certificate = Pem::Inline(server.certificate);
        options.key = Pem::Inline(server.key);
        options.client_ca = Pem::Inline(authority.certificate().into());
        options.service_account_keys = vec![Pem::Inline(pki::signing_key().unwrap())];
        options.node_client = Some(ClientCertificate {
            certificate: Pem::Inline(nodes.certificate),
            key: Pem::Inline(nodes.key),
        });
        options.tokens =
            vec![StaticToken { token: ANN.into(), user: "ann".into(), groups: vec!["dev".into()] }];
        let shutdown = CancellationToken::new();
        let kv = Arc::new(kv);
        let registry =
            Registry::start_encrypted(kv, registry::Options::default(), encryption, shutdown.clone())
                .await
                .unwrap();
        let server = Server::bind(options, registry.clone()).await.unwrap();
        (authority, server, registry, shutdown)
    }

    pub async fn admin(&self) -> Client {
        self.as_user("admin", &["system:masters"]).await
    }

    /// Returns an in-memory gRPC channel authenticated as the administrator.
    pub fn channel(&self) -> Channel {
        self.channel_as("admin", &["system:masters"])
    }

    pub fn channel_as(&self, user: &str, groups: &[&str]) -> Channel {
        self.handle.local_channel(registry::Caller::new(user, groups))
    }

    /// Returns a gRPC client authenticated as the administrator.
    pub fn remote(&self) -> client::grpc::Remote {
        client::grpc::Remote::from_channel(self.channel())
    }

    /// Opens a TLS connection as the administrator, for writing raw HTTP.
    pub async fn admin_stream(&self) -> TlsStream<TcpStream> {
        let issued = self.authority.issue_client("admin", &["system:masters"]).unwrap();
        Client::stream(self, Some(&issued)).await
    }

    pub async fn as_user(&self, user: &str, groups: &[&str]) -> Client {
        let issued = self.authority.issue_client(user, groups).unwrap();
        Client::connect(self, Some(&issued)).await
    }

    pub async fn without_certificate(&self) -> Client {
        Client::connect(self, None).await
    }

    pub async fn with_token(&self, token: &str) -> Client {
        self.without_certificate().await.with("authorization", &format!("Bearer {token}"))
    }
}

/// One HTTP/1.1 connection.
pub struct Client {
    sender: hyper::client::conn::http1::SendRequest<Full<Bytes>>,
    pub headers: Vec<(&'static str, String)>,
}

pub struct BufferedResponse {
    pub code: StatusCode,
    pub body: Bytes,
}

impl BufferedResponse {
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|e| panic!("{e}: {:?}", self.body))
    }

    pub fn message(&self) -> String {
        self.json()["message"].as_str().unwrap_or_default().to_owned()
    }
}

impl Client {
    async fn stream(cluster: &Cluster, client: Option<&pki::Issued>) -> TlsStream<TcpStream> {
        let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots(&cluster.authority));
        let config = match client {
            None => builder.with_no_client_auth(),
            Some(issued) => {
                let (chain, key) = identity(issued);
                builder.with_client_auth_cert(chain, key).unwrap()
            }
        };
        let stream = TcpStream::connect(cluster.address).await.unwrap();
        let name = ServerName::IpAddress(cluster.address.ip().into());
        tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, stream).await.unwrap()
    }

    pub async fn connect(cluster: &Cluster, client: Option<&pki::Issued>) -> Self {
        let stream = Self::stream(cluster, client).await;
        let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection.with_upgrades());
        Self { sender, headers: Vec::new() }
    }

    /// Adds a header to all further requests.
    pub fn with(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }

    /// Adds the headers of a WebSocket handshake, with the sample key of RFC 6455.
    pub fn upgrading(self) -> Self {
        let client = self.with("connection", "Upgrade").with("upgrade", "websocket");
        client.with("sec-websocket-version", "13").with("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==")
    }

    pub async fn open(
        &mut self,
        method: Method,
        path: &str,
        media: &str,
        body: impl Into<Bytes>,
    ) -> http::Response<hyper::body::Incoming> {
        let mut request = Request::builder().method(method).uri(path).header("host", "localhost");
        if !media.is_empty() {
            request = request.header("content-type", media);
        }
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        let request = request.body(Full::new(body.into())).unwrap();
        self.sender.ready().await.unwrap();
        tokio::time::timeout(DEADLINE, self.sender.send_request(request))
            .await
            .expect("a response in time")
            .unwrap()
    }

    pub async fn send(
        &mut self,
        method: Method,
        path: &str,
        media: &str,
        body: impl Into<Bytes>,
    ) -> BufferedResponse {
        let response = self.open(method, path, media, body).await;
        let (parts, body) = response.into_parts();
        let body =
            tokio::time::timeout(DEADLINE, body.collect()).await.expect("a body in time").unwrap().to_bytes();
        BufferedResponse { code: parts.status, body }
    }

    pub async fn get(&mut self, path: &str) -> BufferedResponse {
        self.send(Method::GET, path, "", "").await
    }

    pub async fn post(&mut self, path: &str, body: &Value) -> BufferedResponse {
        self.send(Method::POST, path, "application/json", body.to_string()).await
    }

    /// Creates an object and returns it. Panics if the server refuses.
    pub async fn create(&mut self, path: &str, body: &Value) -> Value {
        let response = self.post(path, body).await;
        assert_eq!(response.code, 201, "{path}: {}", response.message());
        response.json()
    }

    /// Grants cluster-wide RBAC rules to a user. They take effect asynchronously.
    pub async fn grant(&mut self, user: &str, rules: &Value) {
        let role =
            json!({"apiVersion": RBAC, "kind": "ClusterRole", "metadata": {"name": user}, "rules": rules});
        self.create(&format!("/apis/{RBAC}/clusterroles"), &role).await;
        self.bind_cluster_role(user, json!({"kind": "User", "name": user})).await;
    }

    /// Binds a ClusterRole to a subject. The binding takes effect asynchronously.
    pub async fn bind_cluster_role(&mut self, role: &str, subject: Value) {
        let binding = json!({"apiVersion": RBAC, "kind": "ClusterRoleBinding", "metadata": {"name": subject["name"]},
            "roleRef": {"kind": "ClusterRole", "name": role}, "subjects": [subject]});
        self.create(&format!("/apis/{RBAC}/clusterrolebindings"), &binding).await;
    }

    /// Creates a service account in the default namespace, and returns a token for it.
    pub async fn create_service_account(&mut self, name: &str) -> String {
        self.create(ACCOUNTS, &named("ServiceAccount", name)).await;
        let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});
        let issued = self.create(&format!("{ACCOUNTS}/{name}/token"), &request).await;
        issued["status"]["token"].as_str().unwrap().to_owned()
    }

    pub async fn put(&mut self, path: &str, body: &Value) -> BufferedResponse {
        self.send(Method::PUT, path, "application/json", body.to_string()).await
    }

    pub async fn merge(&mut self, path: &str, patch: impl Into<Bytes>) -> BufferedResponse {
        self.send(Method::PATCH, path, "application/merge-patch+json", patch).await
    }

    pub async fn delete(&mut self, path: &str) -> BufferedResponse {
        self.send(Method::DELETE, path, "", "").await
    }
}

/// Builds a minimal `v1` object with the given kind and name.
pub fn named(kind: &str, name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}})
}

/// Polls until `condition` is true. Panics after [`DEADLINE`].
pub async fn wait_for(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let attempts = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(DEADLINE, attempts).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"));
}

fn roots(authority: &pki::Authority) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.certificate().as_bytes()).unwrap()).unwrap();
    roots
}

fn identity(issued: &pki::Issued) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
    let chain = vec![CertificateDer::from_pem_slice(issued.certificate.as_bytes()).unwrap()];
    (chain, PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).unwrap())
}
