//! Test fixtures: a single member, a three-member cluster, and a member with TLS.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use store::{Listeners, Options, Server, Tls, TlsFiles};
use store_client::testing::DEADLINE;
use store_client::{Kv, Op, Txn};
use tokio::time::Instant;

/// Tunes options for fast elections and password hashing.
fn quick(options: Options) -> Options {
    options.configure(|it| {
        it.heartbeat_interval_ms = 30;
        it.election_timeout_ms = 150;
        it.progress_notify_interval_ms = 100;
        it.free_bytes_min = 0;
        it.replace_damaged = false;
        it.bcrypt_cost = 4;
    })
}

fn bind() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    (listener, url)
}

/// Starts a single member and returns its client URL.
pub async fn start_single(directory: &Path) -> (Server, String) {
    start_on(Options::single(directory), bind()).await
}

/// Starts a single member that requires mutual TLS from clients.
pub async fn start_with_tls(directory: &Path, tls: Tls) -> (Server, String) {
    let (listener, url) = bind();
    let options = Options::single(directory).configure(|it| it.client_tls = Some(tls));
    start_on(options, (listener, url.replace("http://", "https://"))).await
}

async fn start_on(options: Options, (client, url): (TcpListener, String)) -> (Server, String) {
    let options = quick(options.configure(|it| it.client_urls = vec![url.clone()]));
    let listeners = Listeners::new(Vec::new(), vec![client]);
    let server = Server::start_on(options, listeners).await.unwrap();
    server.handle().raft().read_index().await.unwrap();
    (server, url)
}

/// Starts three members and returns their client URLs, ordered by member name.
pub async fn start_three(directory: &Path) -> (BTreeMap<&'static str, Server>, Vec<String>) {
    let peers = ["a", "b", "c"].map(|name| (name, bind()));
    let members: BTreeMap<_, _> =
        peers.iter().map(|(name, (_, url))| ((*name).to_owned(), url.clone())).collect();
    let (mut servers, mut urls) = (BTreeMap::new(), Vec::new());
    for (name, (peer, _)) in peers {
        let (client, url) = bind();
        let options = Options::member(name, directory.join(name), members.clone()).configure(|it| {
            it.listen_peer = vec![peer.local_addr().unwrap()];
            it.client_urls = vec![url.clone()];
        });
        let listeners = Listeners::new(vec![peer], vec![client]);
        servers.insert(name, Server::start_on(quick(options), listeners).await.unwrap());
        urls.push(url);
    }
    (servers, urls)
}

/// Retries a put until it is acknowledged, to tolerate leader elections.
pub async fn put_with_retries(kv: &impl Kv, key: &str, value: &str) {
    let until = Instant::now() + DEADLINE;
    let put = Txn { success: vec![Op::put(key.to_owned(), value.to_owned())], ..Txn::default() };
    while let Err(error) = kv.txn(put.clone()).await {
        assert!(error.is_retryable() && Instant::now() < until, "{error}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// A test CA.
pub struct TestCa {
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl TestCa {
    pub fn new(name: &str) -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        Self { issuer: CertifiedIssuer::self_signed(params, key_pair::generate().unwrap()).unwrap() }
    }

    /// Writes the CA certificate, and a certificate and key for localhost.
    pub fn issue(&self, directory: &Path) -> Files {
        let key = key_pair::generate().unwrap();
        let params = CertificateParams::new(vec!["localhost".to_owned(), "127.0.0.1".to_owned()]).unwrap();
        let cert = params.signed_by(&key, &self.issuer).unwrap();
        std::fs::create_dir_all(directory).unwrap();
        let write = |name: &str, content: String| {
            let path = directory.join(name);
            std::fs::write(&path, content).unwrap();
            path
        };
        Files {
            ca: write("ca.pem", self.issuer.pem()),
            cert: write("cert.pem", cert.pem()),
            key: write("key.pem", key.serialize_pem()),
        }
    }
}

/// The PEM files of a member or a client.
pub struct Files {
    pub ca: PathBuf,
    pub cert: PathBuf,
    pub key: PathBuf,
}

impl Files {
    pub fn tls(self) -> Tls {
        let Self { ca, cert, key } = self;
        Tls::from_files(TlsFiles::new(cert, key, Some(ca))).unwrap()
    }
}
