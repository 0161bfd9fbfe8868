//! Tunnel streams. Each carries one connection from a server to this agent or to a pod on this node.

use std::{
    convert::Infallible,
    io::ErrorKind,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures::FutureExt as _;
use http::{Method, Request, Response, StatusCode};
use http_client::relay::Relay;
use hyper::{body::Incoming, service::service_fn, upgrade::OnUpgrade};
use hyper_util::rt::{TokioExecutor, TokioIo};
use node_agent::{
    LocalListener,
    cri::{self, labels, v1},
};
use tokio::{
    io::BufWriter,
    net::TcpStream,
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};
use tokio_util::{io::InspectReader, sync::CancellationToken};

use super::callback;
use crate::Options;

/// Header with the target pod as `namespace/name`. A stream without it targets the agent.
const POD_HEADER: &str = "kontiki-pod";
/// Maximum number of streams per tunnel. Additional ones are rejected, and the server dials directly.
const STREAMS_MAX: u32 = 1024;
/// Flow control window per stream. The connection window covers all streams, so a slow one does not block the
/// others.
const STREAM_WINDOW_BYTES: u32 = 512 * 1024;
/// Maximum HTTP/2 frame size. Each frame costs a system call and wakes the peer, so it fits a batch of
/// 128 KiB with its WebSocket and TLS headers.
pub(super) const FRAME_BYTES_MAX: u32 = 132 * 1024;
/// Send buffer size per stream.
const SEND_BUFFER_BYTES: usize = 32 * 1024;
/// Relay buffer size per direction. Small, because a tunnel can have many streams.
const RELAY_BUFFER_BYTES: usize = 8 * 1024;
/// Idle time before the node pings the server. Pings also keep NAT mappings alive. With 5,000 nodes, each
/// server receives 500 pings per second.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Ping timeout. A ping can wait behind a megabyte of data, which takes this long at 70 kbit/s. TCP detects a
/// dead link sooner.
const PING_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for looking up a pod and connecting to it. Shorter than the server's timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a half-closed stream may be silent. Otherwise, a pod that never closes would hold its stream
/// forever.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(60);

/// The destinations that a server may reach through the tunnel.
pub(super) struct Destinations {
    agent: LocalListener,
    node_addresses: Vec<IpAddr>,
    runtime: Arc<dyn cri::Runtime>,
}

impl Destinations {
    pub(super) fn new(options: &Options, agent: LocalListener, runtime: Arc<dyn cri::Runtime>) -> Self {
        Self { agent, node_addresses: options.addresses(), runtime }
    }

    async fn connect(&self, pod: &str, requested: Option<SocketAddr>) -> Result<TcpStream, StatusCode> {
        let to = match requested {
            Some(to) if self.runs(pod, to.ip()).await == Some(true) => to,
            _ => return Err(StatusCode::FORBIDDEN),
        };
        let stream = TcpStream::connect(to).await.map_err(|why| match why.kind() {
            ErrorKind::ConnectionRefused => StatusCode::BAD_GATEWAY,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        })?;
        _ = stream.set_nodelay(true);
        Ok(stream)
    }

    /// Returns whether the pod runs on this node and has this address. Queries the container runtime rather
    /// than the API, because users can write arbitrary addresses to API objects.
    async fn runs(&self, pod: &str, address: IpAddr) -> Option<bool> {
        let (namespace, name) = pod.split_once('/')?;
        let selector = [(labels::POD_NAMESPACE, namespace), (labels::POD_NAME, name)];
        let selector =
            cri::Selector::from(selector.map(|(label, value)| (label.to_owned(), value.to_owned())));
        for sandbox in self.runtime.list_sandboxes(selector).await.ok()? {
            let status = self.runtime.sandbox_status(&sandbox.id).await;
            if status.is_ok_and(|status| has_address(&status, &self.node_addresses, address)) {
                return Some(true);
            }
        }
        Some(false)
    }
}

/// Returns whether `sandbox` has `address`. A host-network sandbox has the node's addresses. A stopped
/// sandbox has no addresses, because its former ones may have been reassigned.
fn has_address(sandbox: &v1::PodSandboxStatus, node_addresses: &[IpAddr], address: IpAddr) -> bool {
    if sandbox.state != v1::PodSandboxState::SandboxReady as i32 {
        return false;
    }
    let namespaces = sandbox.linux.as_ref().and_then(|linux| linux.namespaces.as_ref()?.options.as_ref());
    if namespaces.is_some_and(|namespaces| namespaces.network == v1::NamespaceMode::Node as i32) {
        return node_addresses.contains(&address);
    }
    let Some(network) = &sandbox.network else { return false };
    let mut all = [&network.ip].into_iter().chain(network.additional_ips.iter().map(|more| &more.ip));
    all.any(|ip| ip.parse::<IpAddr>() == Ok(address))
}

/// Serves one tunnel to `server` until it breaks, or until `retire` is canceled and the last stream has ended.
pub(super) async fn serve(
    connection: impl hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
    server: SocketAddr,
    destinations: Arc<Destinations>,
    retire: &CancellationToken,
) -> Result<(), http_client::BoxError> {
    let places = Arc::new(Semaphore::new(STREAMS_MAX as usize));
    let service = service_fn(move |request: Request<Incoming>| {
        let opened = open(server, destinations.clone(), places.clone(), request);
        let reply = opened.map(|code| {
            let mut response = Response::new(String::new());
            *response.status_mut() = code.err().unwrap_or(StatusCode::OK);
            Ok::<_, Infallible>(response)
        });
        reply.boxed()
    });
    // Set the HTTP/2 limit above `STREAMS_MAX`, so that excess streams reach this node and are rejected
    // instead of queuing at the server.
    let mut builder = http_client::server::builder(TokioExecutor::new(), Some(2 * STREAMS_MAX)).http2_only();
    builder
        .http2()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(STREAM_WINDOW_BYTES * STREAMS_MAX)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);
    let mut serving = Box::pin(builder.serve_connection(connection, service));
    tokio::select! {
        ended = serving.as_mut() => return ended,
        () = retire.cancelled() => {}
    }
    serving.as_mut().graceful_shutdown();
    serving.await
}

async fn open(
    server: SocketAddr,
    destinations: Arc<Destinations>,
    places: Arc<Semaphore>,
    request: Request<Incoming>,
) -> Result<(), StatusCode> {
    if request.method() != Method::CONNECT {
        return Err(StatusCode::METHOD_NOT_ALLOWED);
    }
    let place = places.try_acquire_owned().map_err(|_| StatusCode::TOO_MANY_REQUESTS)?;
    let pod = request.headers().get(POD_HEADER).map(|pod| pod.to_str().unwrap_or_default().to_owned());
    let requested: Option<SocketAddr> =
        request.uri().authority().and_then(|authority| authority.as_str().parse().ok());
    let token = request.headers().get(callback::HEADER).cloned();
    let upgrade = hyper::upgrade::on(request);
    // The tasks need no handles, because they cannot outlive the tunnel.
    if let Some(token) = token {
        let callback = callback::run(upgrade, server, token, destinations.agent.clone());
        tasks::detach("callback to a server", callback.map(move |()| drop(place)));
        return Ok(());
    }
    let Some(pod) = pod else {
        tasks::detach(
            "tunnel stream to the agent",
            pass_to_agent(upgrade, destinations.agent.clone(), place),
        );
        return Ok(());
    };
    let connected = timeout(CONNECT_TIMEOUT, destinations.connect(&pod, requested)).await;
    let stream = connected.map_err(|_| StatusCode::GATEWAY_TIMEOUT)??;
    tasks::detach("tunnel stream to a pod", join(upgrade, stream).map(move |()| drop(place)));
    Ok(())
}

async fn pass_to_agent(upgrade: OnUpgrade, agent: LocalListener, place: OwnedSemaphorePermit) {
    let Ok(upgraded) = upgrade.await else { return };
    let stream = InspectReader::new(TokioIo::new(upgraded), move |_: &[u8]| {
        let _held = &place;
    });
    // Without the buffer, each TLS record would become a frame.
    agent.push(Box::new(BufWriter::with_capacity(FRAME_BYTES_MAX as usize, stream)));
}

async fn join(upgrade: OnUpgrade, mut stream: TcpStream) {
    let Ok(upgraded) = upgrade.await else { return };
    let relay = Relay::new(RELAY_BUFFER_BYTES).half_closed_timeout(HALF_CLOSED_TIMEOUT);
    relay.run(&mut TokioIo::new(upgraded), &mut stream).await;
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_tunnel_outlasts_a_ping_that_waits_behind_a_full_window() {
        let runtime = Arc::new(cri::fake::Fake::new(node_agent::sys::Clock::System, &[]));
        let destinations =
            Destinations { agent: LocalListener::default(), node_addresses: Vec::new(), runtime };
        let ((mut server, agent), retire) = (tokio::io::duplex(4096), CancellationToken::new());
        // The HTTP/2 preface and an empty SETTINGS frame.
        server.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
        let address = ([192, 0, 2, 1], 6443).into();
        let mut serving = Box::pin(serve(TokioIo::new(agent), address, Arc::new(destinations), &retire));
        let window_at_64_kbit = Duration::from_secs(u64::from(STREAM_WINDOW_BYTES) / 8000);
        assert!(timeout(PING_INTERVAL + window_at_64_kbit, &mut serving).await.is_err());
        assert!(timeout(PING_TIMEOUT, serving).await.is_ok(), "a silent server loses its tunnel");
    }

    #[test]
    fn only_the_addresses_of_a_running_pod_are_connected_to() {
        use v1::{NamespaceMode as Mode, PodSandboxState as State};
        for (state, mode, address, expected) in [
            (State::SandboxReady, Mode::Pod, "10.244.0.5", true),
            (State::SandboxReady, Mode::Pod, "fd00::5", true),
            (State::SandboxReady, Mode::Pod, "10.244.0.6", false),
            (State::SandboxReady, Mode::Pod, "192.0.2.1", false),
            (State::SandboxReady, Mode::Node, "192.0.2.1", true),
            (State::SandboxReady, Mode::Node, "127.0.0.1", false),
            (State::SandboxNotready, Mode::Pod, "10.244.0.5", false),
        ] {
            let options = Some(v1::NamespaceOption { network: mode as i32, ..Default::default() });
            let additional_ips = vec![v1::PodIp { ip: "fd00::5".into() }];
            let sandbox = v1::PodSandboxStatus {
                state: state as i32,
                network: Some(v1::PodSandboxNetworkStatus { ip: "10.244.0.5".into(), additional_ips }),
                linux: Some(v1::LinuxPodSandboxStatus { namespaces: Some(v1::Namespace { options }) }),
                ..Default::default()
            };
            let found = has_address(&sandbox, &[IpAddr::from([192, 0, 2, 1])], address.parse().unwrap());
            assert_eq!(found, expected, "{state:?} {mode:?} {address}");
        }
    }
}
