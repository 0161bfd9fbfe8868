//! A tunnel to a real server on loopback.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use client::{Client, grpc::Remote};
use http_client::tls::resolver;
use k8s_openapi::api::core::v1::{Node, Pod, ServiceAccount};
use kontiki::ControlPlane;
use operations::join::{
    Invitation,
    revocation::{RevocationTarget, Revocations},
    tokens::Role,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use serde_json::{from_value, json};
use tokio::{
    io::{
        AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader, copy, repeat, sink,
    },
    net::{TcpListener, TcpStream},
    sync::mpsc,
    task::JoinHandle,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    Tunnels,
    streams::{self, Destinations},
};

const DEADLINE: Duration = Duration::from_secs(30);
const HEALTH: &str = "/api/v1/nodes/n1/proxy/healthz";
const LOG: &str = "/api/v1/namespaces/default/pods/p/log";
/// More than a tunnel needs for its control traffic, and less than the window of one stream.
const LINK_BYTES: u64 = 64 * 1024;

/// A server and the tunnels of its node `n1`, which runs the pod `p`.
struct Cluster {
    server: ControlPlane,
    admin: operations::http::Client,
    tunnels: Arc<Tunnels>,
    dir: tempfile::TempDir,
}

impl Cluster {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("server");
        let server = ControlPlane::builder().data_dir(&data).create_cluster().start().await.unwrap();
        let admin = operations::ClusterAdmin::new(&data, None);
        let token = admin.create_token(Role::Node, None, "").await.unwrap();
        // Give the node an unroutable address, so that the server can reach it only through the tunnel.
        let (address, data_dir) = ([192, 0, 2, 1].into(), dir.path().join("n1"));
        let options = crate::Options { name: "n1".to_owned(), address, data_dir, ..Default::default() };
        let options =
            crate::prepare(options, Some(Invitation { address: server.url(), token })).await.unwrap();
        let status = json!({"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}}}});
        let remote = Arc::new(Remote::connect(&options.servers, &options.tls().unwrap()).unwrap());
        Client::new(remote.clone()).all::<Node>().merge_status("n1", &status).await.unwrap();
        let informers = client::Informers::new(remote, Default::default());
        let runtime = Arc::new(node_agent::cri::fake::Fake::new(node_agent::sys::Clock::System, &[]));
        let tunnels = Arc::new(Tunnels::new(&options, &informers, runtime));
        let tls = server.pki().client_tls("admin", &["system:masters"]).unwrap();
        let admin = operations::http::Client::new(&tls).unwrap();
        let objects = admin.objects(&server.address().to_string()).await.unwrap();
        let account = from_value(json!({"metadata": {"name": "p", "namespace": "default"}})).unwrap();
        objects.create::<ServiceAccount>(&account).await.unwrap();
        let pod = json!({"metadata": {"name": "p", "namespace": "default"},
            "spec": {"nodeName": "n1", "serviceAccountName": "p", "containers": [{"name": "c", "image": "i"}]}});
        objects.create::<Pod>(&from_value(pod).unwrap()).await.unwrap();
        Self { server, admin, tunnels, dir }
    }

    /// Stands in for the agent's server, with an endless log. Reports each connection of a log that ends.
    fn serve_agent(&self) -> mpsc::Receiver<()> {
        let (options, agent) = (&self.tunnels.options, self.tunnels.agent.clone());
        let chain = CertificateDer::pem_file_iter(&options.server_certificate).unwrap().flatten().collect();
        let key = PrivateKeyDer::from_pem_file(&options.server_key).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let tls = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let tls = tls.unwrap().with_no_client_auth().with_cert_resolver(resolver(chain, key).unwrap());
        let (tls, (ended, endings)) = (tokio_rustls::TlsAcceptor::from(Arc::new(tls)), mpsc::channel(8));
        tokio::spawn(async move {
            loop {
                let (handshake, ended) = (tls.accept(agent.accept().await), ended.clone());
                tokio::spawn(async move {
                    let (mut stream, mut request) = (BufReader::new(handshake.await?), String::new());
                    stream.read_line(&mut request).await?;
                    stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
                    if request.contains("containerLogs") {
                        _ = copy(&mut repeat(b'x'), &mut stream).await;
                        _ = ended.send(()).await;
                    }
                    stream.shutdown().await?;
                    copy(&mut stream, &mut sink()).await
                });
            }
        });
        endings
    }

    /// Opens a tunnel whose link stalls after `bytes_max` from the node, and whose callbacks go to `callbacks`.
    /// Aborting the returned task breaks the link.
    async fn open_tunnel(&self, bytes_max: u64, callbacks: SocketAddr) -> JoinHandle<()> {
        let (listener, server) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), self.server.address());
        let address = listener.local_addr().unwrap().to_string();
        let link = tokio::spawn(async move {
            let (mut node, mut server) =
                (listener.accept().await.unwrap().0, TcpStream::connect(server).await.unwrap());
            let ((from_node, mut to_node), (mut from_server, mut to_server)) = (node.split(), server.split());
            let mut from_node = from_node.take(bytes_max);
            _ = tokio::join!(copy(&mut from_node, &mut to_server), copy(&mut from_server, &mut to_node));
        });
        let Tunnels { options, agent, runtime, .. } = &*self.tunnels;
        let destinations = Arc::new(Destinations::new(options, agent.clone(), runtime.clone()));
        let (connection, _) = self.tunnels.open(&address).await.unwrap();
        tokio::spawn(async move {
            streams::serve(connection, callbacks, destinations, &CancellationToken::new()).await.is_ok()
        });
        self.check_health().await;
        link
    }

    async fn check_health(&self) {
        let response = Box::pin(self.admin.get(self.server.address().port(), HEALTH));
        assert_eq!(timeout(DEADLINE, response).await.unwrap().unwrap(), 200);
    }

    /// Requests the pod's log, reads a megabyte of it, and returns the rest.
    async fn follow_log(&self) -> impl AsyncRead + Unpin + use<> {
        let mut log = self.admin.connect(&self.server.address().to_string()).await.unwrap();
        log.write_all(format!("GET {LOG} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").as_bytes())
            .await
            .unwrap();
        timeout(DEADLINE, log.read_exact(&mut vec![0; 1 << 20])).await.unwrap().unwrap();
        log
    }

    async fn revoke(&self, certificate: &std::path::Path) {
        let revocations =
            Revocations::of(&self.dir.path().join("server"), Some(self.server.address().port()));
        let certificate = std::fs::read(certificate).unwrap();
        revocations.unwrap().revoke(&RevocationTarget::Certificate(certificate)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_reaches_a_node_through_its_tunnel_until_its_certificate_is_revoked() {
    let cluster = Box::pin(Cluster::start()).await;
    let _endings = cluster.serve_agent();
    tokio::spawn(cluster.tunnels.clone().run());
    let port = cluster.server.address().port();
    assert_eq!(cluster.admin.get(port, "/kontiki/tunnel").await.unwrap(), 403, "only a node opens a tunnel");
    cluster.check_health().await;
    let mut log = cluster.follow_log().await;

    cluster.revoke(&cluster.tunnels.options.client_certificate).await;
    let closed = async {
        _ = copy(&mut log, &mut sink()).await;
        let mut metrics = String::new();
        while !metrics.contains("kontiki_agent_tunnels 0") {
            sleep(Duration::from_millis(20)).await;
            cluster.tunnels.write_metrics(&mut metrics);
        }
    };
    timeout(DEADLINE, closed).await.unwrap();
    cluster.server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_rejects_a_revoked_serving_certificate() {
    let cluster = Box::pin(Cluster::start()).await;
    let _endings = cluster.serve_agent();
    cluster.open_tunnel(u64::MAX, cluster.server.address()).await;

    cluster.revoke(&cluster.tunnels.options.server_certificate).await;
    let port = cluster.server.address().port();
    let rejected = async {
        while cluster.admin.get(port, HEALTH).await.unwrap() == 200 {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(DEADLINE, Box::pin(rejected)).await.unwrap();
    cluster.server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_stream_does_not_delay_its_tunnel_and_ends_with_it() {
    let cluster = Box::pin(Cluster::start()).await;
    let mut endings = cluster.serve_agent();
    let link = cluster.open_tunnel(LINK_BYTES, cluster.server.address()).await;
    let (abandoned, mut stalled) = (cluster.follow_log().await, cluster.follow_log().await);
    cluster.check_health().await;

    drop(abandoned);
    timeout(DEADLINE, endings.recv()).await.expect("the agent notices that the client is gone");
    link.abort();
    timeout(DEADLINE, endings.recv()).await.expect("the agent notices that the tunnel is gone");
    _ = timeout(DEADLINE, copy(&mut stalled, &mut sink())).await.expect("the server ends the stream too");
    cluster.server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_use_the_tunnel_after_one_failed_callback() {
    let cluster = Box::pin(Cluster::start()).await;
    let _endings = cluster.serve_agent();
    for fault in ["another server", "an older server", "silence", "a firewall that passes only the token"] {
        let (listener, server) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), cluster.server.address());
        cluster.open_tunnel(u64::MAX, listener.local_addr().unwrap()).await;
        let intercept = async {
            let (mut callback, mut token) = (listener.accept().await.unwrap().0, [0; 33]);
            callback.read_exact(&mut token).await.unwrap();
            match fault {
                "another server" => return,
                "an older server" => callback.write_all(b"\x15\x03\x03\x00\x02\x02\x32").await.unwrap(),
                "silence" => {}
                _ => TcpStream::connect(server).await.unwrap().write_all(&token).await.unwrap(),
            }
            _ = timeout(DEADLINE, callback.read_u8()).await.expect("the agent closes the callback");
        };
        tokio::join!(cluster.follow_log(), intercept);
        tokio::select! {
            biased;
            _ = listener.accept() => panic!("a second callback after {fault}"),
            _ = cluster.follow_log() => {}
        }
    }
    cluster.server.stop().await.unwrap();
}
