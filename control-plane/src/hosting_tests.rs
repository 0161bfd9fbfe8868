//! A server inside an application: starting, stopping, certificates, authentication and mounting.

use std::{
    net::{SocketAddr, TcpListener},
    path::Path,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::StreamExt as _;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use http_client::tls::Trust;
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::Namespace;
use serde_json::{Value, json};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::TlsConnector;
use tonic::{service::Routes, transport::server::TcpIncoming};
use tower::ServiceExt as _;

use crate::{
    Authenticator, Builder, Caller, ControlPlane, Error, Peer, Pem, StartStage, async_trait,
    tests::{TEST_TIMEOUT, until},
};

const NAMESPACES: &str = "/k8s/api/v1/namespaces";

fn builder() -> Builder {
    ControlPlane::builder().generic().without_controllers().authenticator(Tokens)
}

struct Tokens;

#[async_trait]
impl Authenticator for Tokens {
    async fn authenticate(
        &self,
        token: &str,
    ) -> Result<Option<Caller>, Box<dyn std::error::Error + Send + Sync>> {
        match token {
            "admin" => Ok(Some(Caller::new("ann", &["system:masters"]))),
            "guest" => Ok(Some(Caller::new("bob", &[]))),
            "nameless" => Ok(Some(Caller::new("", &["system:masters"]))),
            "outage" => Err("the user database is down".into()),
            _ => Ok(None),
        }
    }
}

/// Counts this process's open files in `directory`. Always 0 on systems without procfs.
fn open_files(directory: &Path) -> usize {
    let descriptors = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    descriptors.filter(|fd| fd.path().read_link().is_ok_and(|file| file.starts_with(directory))).count()
}

/// Serves the API below `/k8s` in an axum router.
fn mount(server: &ControlPlane) -> SocketAddr {
    let router = Routes::default().into_axum_router().nest_service("/k8s", server.api().service());
    let incoming = TcpIncoming::bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    let address = incoming.local_addr().unwrap();
    let host = tonic::transport::Server::builder().accept_http1(true).add_routes(Routes::from(router));
    tokio::spawn(host.serve_with_incoming(incoming));
    address
}

async fn send(
    address: SocketAddr,
    request: http::request::Builder,
    token: &str,
    body: &str,
) -> Response<Incoming> {
    let stream = TcpStream::connect(address).await.unwrap();
    let (mut sender, connection) = http_client::handshake(Box::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let mut request = request.header("host", "localhost");
    if !token.is_empty() {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    sender.send_request(request.body(http_client::full(body.to_owned().into())).unwrap()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_releases_the_directory_and_the_port_while_clients_exist() {
    let dir = tempfile::tempdir().unwrap();
    let builder = builder().data_dir(dir.path());
    let server = builder.clone().create_cluster().start().await.unwrap();
    let (address, mounted) = (server.address(), mount(&server));
    let (client, api, store) = (server.client(), server.api(), server.store().unwrap());
    let namespaces = kube::Api::<Namespace>::all(server.kube_client());
    let watch = namespaces.watch(&Default::default(), "0").await.unwrap();
    client.all::<Namespace>().get("default").await.unwrap();
    let _idle = TcpStream::connect(address).await.unwrap();

    server.stop().await.unwrap();
    assert_eq!(open_files(dir.path()), 0);
    let restarted = builder.configure(|options| options.listen = address).start().await.unwrap();

    timeout(TEST_TIMEOUT, watch.take_while(|event| std::future::ready(event.is_ok())).count()).await.unwrap();
    client.all::<Namespace>().get("default").await.unwrap_err();
    namespaces.list(&kube::api::ListParams::default().match_any()).await.unwrap_err();
    api.ready().await.unwrap_err();
    assert!(store.leadership_now().leader.is_none());
    assert_eq!(send(mounted, Request::get("/k8s/livez"), "", "").await.status(), 503);
    restarted.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_start_releases_the_directory() {
    let (dir, taken) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let builder = builder().data_dir(dir.path());
    let clashing = builder.clone().configure(|options| options.listen = taken.local_addr().unwrap());
    let error = clashing.create_cluster().start().await.err();
    assert!(matches!(error, Some(Error::ApiServer(_))), "{error:?}");
    builder.start().await.unwrap().stop().await.unwrap();
}

/// Configures one server of a two-server cluster whose other server never starts.
fn without_quorum() -> Builder {
    let peer =
        |number: u8| Peer { name: format!("server-{number}"), url: format!("https://127.0.0.1:{number}") };
    builder().in_memory().configure(|options| {
        options.peers = vec![peer(1), peer(2)];
        options.listen_peer = Some(SocketAddr::from(([127, 0, 0, 1], 0)));
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_timeout_names_the_missing_quorum() {
    let starting = without_quorum().start_timeout(Duration::from_secs(10)).start();
    let error = timeout(TEST_TIMEOUT, starting).await.unwrap().err();
    assert!(matches!(error, Some(Error::StartTimeout { stage: StartStage::Quorum, .. })), "{error:?}");
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_start_closes_its_files() {
    let dir = tempfile::tempdir().unwrap();
    let builder = without_quorum().configure(|options| options.audit.log_path = Some(dir.path().join("log")));
    let starting = tokio::spawn(builder.start());
    until(async || open_files(dir.path()) > 0).await;
    starting.abort();
    until(async || open_files(dir.path()) == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_serving_certificate_is_used_only_for_its_own_names() {
    const NAME: &str = "api.example.com";
    let issue = |name: &str| {
        let issued = key_pair::self_signed(name).unwrap();
        (Pem::Inline(issued.cert.pem()), Pem::Inline(issued.signing_key.serialize_pem()))
    };
    let (first, renewed, shadowed) = (issue(NAME), issue(NAME), issue("localhost"));
    let server = builder().in_memory().serving_certificate(first.0.clone(), first.1).start().await.unwrap();
    let is_trusted = async |name: &'static str, ca: &Pem| {
        let tls = Trust::bundle(ca.read().unwrap().as_bytes()).unwrap().anonymous();
        let stream = TcpStream::connect(server.address()).await.unwrap();
        TlsConnector::from(Arc::new(tls)).connect(name.try_into().unwrap(), stream).await.is_ok()
    };
    assert!(is_trusted(NAME, &first.0).await);
    for name in ["127.0.0.1", "localhost", "kubernetes.default.svc"] {
        assert!(is_trusted(name, &Pem::Inline(server.pki().ca().to_owned())).await, "{name}");
    }

    let api = server.api();
    api.set_serving_certificate(&renewed.0, &renewed.1).unwrap();
    api.set_serving_certificate(&first.0, &renewed.1).unwrap_err();
    api.set_serving_certificate(&shadowed.0, &shadowed.1).unwrap_err();
    api.reload_certificates().unwrap();
    assert!(is_trusted(NAME, &renewed.0).await);
    assert!(!is_trusted(NAME, &first.0).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mounted_api_authenticates_authorizes_and_audits() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("audit.log");
    let builder = builder().in_memory().configure(|options| options.audit.log_path = Some(log.clone()));
    let server = builder.start().await.unwrap();
    let address = mount(&server);
    let body = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "team"}}).to_string();
    for (token, code) in
        [("", 403), ("wrong", 401), ("outage", 401), ("nameless", 401), ("guest", 403), ("admin", 201)]
    {
        assert_eq!(send(address, Request::post(NAMESPACES), token, &body).await.status(), code, "{token}");
    }
    for (token, expected) in [("wrong", Some(tonic::Code::Unauthenticated)), ("admin", None)] {
        let call = Request::post("/kontiki.objects.v1.Objects/Discover")
            .header("content-type", "application/grpc")
            .header("authorization", format!("Bearer {token}"));
        let empty_message = http_client::full(Bytes::from_static(&[0; 5]));
        let routes = Routes::new(server.api().service());
        let response = routes.oneshot(call.body(empty_message).unwrap()).await.unwrap();
        assert_eq!(response.status(), 200);
        assert_eq!(tonic::Status::from_header_map(response.headers()).map(|status| status.code()), expected);
    }
    server.stop().await.unwrap();

    let log = std::fs::read_to_string(log).unwrap();
    let events: Vec<Value> = log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    for (user, code) in [("bob", 403), ("ann", 201)] {
        let event = events.iter().find(|event| event["user"]["username"] == user).unwrap();
        assert_eq!(event["responseStatus"]["code"], code);
        assert_eq!(event["sourceIPs"], json!(["127.0.0.1"]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mounted_watch_ends_when_the_server_is_dropped() {
    let server = builder().in_memory().start().await.unwrap();
    let watch = send(mount(&server), Request::get(format!("{NAMESPACES}?watch=true")), "admin", "").await;
    assert_eq!(watch.status(), 200);
    drop(server);
    assert!(timeout(TEST_TIMEOUT, watch.into_body().collect()).await.is_ok());
}
