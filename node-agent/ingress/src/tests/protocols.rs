//! Tests gRPC, h2c and WebSocket with real clients and servers.

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use routes::gateway::kinds::{GRPCRoute, HTTPRoute};
use tokio::net::{TcpListener, TcpStream};
use tokio_tungstenite::tungstenite::Message;
use tonic::{
    Code,
    transport::{Channel, Endpoint, server::TcpIncoming},
};
use tonic_health::{
    ServingStatus,
    pb::{
        HealthCheckRequest, health_check_response::ServingStatus as WireStatus, health_client::HealthClient,
    },
    server::{HealthReporter, health_reporter},
};

use super::*;

async fn web_gateway(site: &Site) {
    site.gateway(json!([{"name": "web", "protocol": "HTTP", "port": PLAIN}]), Value::Null).await;
}

/// Creates a Service whose pod serves the gRPC health protocol for the single service `name`.
async fn grpc_pod(site: &Site, name: &str) -> HealthReporter {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    site.service(name, &[listener.local_addr().unwrap().port()]).await;
    let (reporter, health) = health_reporter();
    reporter.set_service_status(name, ServingStatus::Serving).await;
    let server = tonic::transport::Server::builder().add_service(health);
    tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
    reporter
}

fn grpc_client(site: &Site) -> HealthClient<Channel> {
    HealthClient::new(Endpoint::from_shared(format!("http://{}", site.at(PLAIN))).unwrap().connect_lazy())
}

/// Runs a health check with `tier` metadata and returns the gRPC status code.
async fn check(client: &mut HealthClient<Channel>, service: &str, tier: &str) -> Code {
    let mut request = tonic::Request::new(HealthCheckRequest { service: service.into() });
    request.metadata_mut().insert("tier", tier.parse().unwrap());
    client.check(request).await.map_or_else(|status| status.code(), |_| Code::Ok)
}

#[tokio::test]
async fn grpc_is_routed_by_method_and_metadata_and_returns_a_valid_status() {
    let site = Site::start().await;
    let _pods = [grpc_pod(&site, "gold").await, grpc_pod(&site, "free").await];
    web_gateway(&site).await;
    let method = json!({"service": "grpc.health.v1.Health", "method": "Check"});
    let rule = |tier: &str| json!({"matches": [{"method": method, "headers": [{"name": "tier", "value": tier}]}], "backendRefs": to(tier)});
    site.route::<GRPCRoute>("web", json!([rule("gold"), rule("free"), rule("gone")])).await;
    let mut client = grpc_client(&site);
    let attempt = async || (check(&mut client, "free", "free").await == Code::Ok).then_some(());
    eventually("the route", attempt).await;
    for (service, tier, expect) in [
        ("gold", "gold", Code::Ok),
        // `NotFound` comes from the pod; `Unavailable` and `Unimplemented` come from the proxy.
        ("free", "gold", Code::NotFound),
        ("gold", "gone", Code::Unavailable),
        ("gold", "other", Code::Unimplemented),
    ] {
        assert_eq!(check(&mut client, service, tier).await, expect, "{service} by {tier}");
    }
    let mut other_method = tonic::Request::new(HealthCheckRequest { service: "gold".into() });
    other_method.metadata_mut().insert("tier", "gold".parse().unwrap());
    let mut stream = client.watch(other_method).await.unwrap().into_inner();
    assert_eq!(stream.message().await.unwrap_err().code(), Code::Unimplemented);
}

#[tokio::test]
async fn a_stream_of_grpc_passes_message_by_message_and_outlives_its_rule() {
    let site = Site::start().await;
    let (mut old, _new) = (grpc_pod(&site, "old").await, grpc_pod(&site, "new").await);
    web_gateway(&site).await;
    site.route::<GRPCRoute>("web", json!([{"backendRefs": to("old")}])).await;
    let mut client = grpc_client(&site);
    let watch = async || client.watch(HealthCheckRequest { service: "old".into() }).await.ok();
    let mut stream = eventually("a stream", watch).await.into_inner();
    let mut next = async || {
        let message = tokio::time::timeout(WAIT_TIMEOUT, stream.message()).await.unwrap();
        message.unwrap().map(|message| message.status())
    };
    assert_eq!(next().await, Some(WireStatus::Serving));

    site.route::<GRPCRoute>("web", json!([{"backendRefs": to("new")}])).await;
    eventually("the new pod", async || (check(&mut client, "new", "any").await == Code::Ok).then_some(()))
        .await;
    old.set_service_status("old", ServingStatus::NotServing).await;
    assert_eq!(next().await, Some(WireStatus::NotServing));
    old.clear_service_status("old").await;
    assert_eq!(next().await, None, "it ends with the pod's trailers");
}

#[tokio::test]
async fn a_client_of_http2_in_plain_text_reaches_pods_of_both_versions() {
    let site = Site::start().await;
    site.pod("h2c").await;
    let port = json!({"name": "tcp", "port": 80, "appProtocol": "kubernetes.io/h2c"});
    site.put::<Service>("h2c", json!({"spec": {"ports": [port]}})).await;
    site.pod("web").await;
    web_gateway(&site).await;
    let rule =
        |name: &str| json!({"matches": [{"path": {"value": format!("/{name}")}}], "backendRefs": to(name)});
    site.route::<HTTPRoute>("web", json!([rule("h2c"), rule("web")])).await;
    site.until("a.io/web", 200).await;

    let stream = TokioIo::new(TcpStream::connect(site.at(PLAIN)).await.unwrap());
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);
    // Use a body that is larger than the initial HTTP/2 flow control window.
    let body = Bytes::from(vec![0; 200_000]);
    for (name, version) in [("h2c", "HTTP/2.0"), ("web", "HTTP/1.1")] {
        let request = http::Request::post(format!("http://a.io/{name}")).body(Full::new(body.clone()));
        let response = sender.send_request(request.unwrap()).await.unwrap().into_body().collect().await;
        let seen: Value = serde_json::from_slice(&response.unwrap().to_bytes()).unwrap();
        assert_eq!(
            json!([seen["version"], seen["length"], seen["x-forwarded-host"], seen["x-forwarded-proto"]]),
            json!([version, body.len(), "a.io", "http"])
        );
    }
}

/// Starts a WebSocket echo server and returns its port.
async fn websocket_pod() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let Ok(mut socket) = tokio_tungstenite::accept_async(stream).await else { return };
                while let Some(Ok(message)) = socket.next().await {
                    if message.is_text() || message.is_binary() {
                        socket.send(message).await.unwrap();
                    }
                }
            });
        }
    });
    port
}

#[tokio::test]
async fn a_websocket_passes_an_http_route_outlives_it_and_closes_in_order() {
    let site = Site::start().await;
    site.service("chat", &[websocket_pod().await]).await;
    let port = json!({"name": "tcp", "port": 80, "appProtocol": "kubernetes.io/ws"});
    site.put::<Service>("chat", json!({"spec": {"ports": [port]}})).await;
    web_gateway(&site).await;
    site.route::<HTTPRoute>("web", json!([{"backendRefs": to("chat")}])).await;
    let connect = async || {
        let stream = TcpStream::connect(site.at(PLAIN)).await.ok()?;
        Box::pin(tokio_tungstenite::client_async("ws://a.io/chat", stream)).await.ok()
    };
    let (mut socket, _) = eventually("a WebSocket", connect).await;

    site.route::<HTTPRoute>("web", json!([])).await;
    site.until("a.io/chat", 404).await;
    for (sent, expect) in [
        (Message::text("hello"), Message::text("hello")),
        (Message::binary(vec![7; 200_000]), Message::binary(vec![7; 200_000])),
        (Message::Ping("there?".into()), Message::Pong("there?".into())),
        (Message::Close(None), Message::Close(None)),
    ] {
        socket.send(sent).await.unwrap();
        let got = tokio::time::timeout(WAIT_TIMEOUT, socket.next()).await.unwrap();
        assert_eq!(got.unwrap().unwrap(), expect);
    }
}
