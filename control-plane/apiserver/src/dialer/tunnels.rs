//! The server's end of the tunnels that node agents open.
//!
//! An agent requests [`PATH`] with `Upgrade: kontiki-tunnel`. On the upgraded connection the roles are
//! reversed: this server is only an HTTP/2 client. Each TCP connection is one `CONNECT` stream. The
//! `kontiki-pod` header names the target pod; without it, the stream goes to the agent's own server.
//!
//! | agent's response | meaning |
//! |---|---|
//! | 200 | connected |
//! | 502, 503, 504 | the connection was refused, had no route, timed out |
//! | anything else | declined: the pod is not on this node, or there are too many streams |
//!
//! An agent that supports [callbacks](super::callbacks) sends the `kontiki-callback` header with its upgrade
//! request.

use std::{
    collections::HashMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use api::{Reason, Status};
use bytes::Bytes;
use futures::FutureExt as _;
use http::{HeaderValue, Request, header};
use http_body_util::Empty;
use http_client::Stream;
use hyper::{
    client::conn::http2::{self, SendRequest},
    upgrade::OnUpgrade,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use jiff::Timestamp;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::{
    io::AsyncReadExt as _,
    sync::{Notify, OwnedSemaphorePermit},
    time::{Instant, sleep, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;
use tonic::body::Body as RequestBody;

use super::{Placement, Target, callbacks::Callbacks};
use crate::{
    context::Context,
    limits,
    reply::{self, Response},
    revocable::Revocable,
};

/// The path at which agents open tunnels.
pub const PATH: &str = "/kontiki/tunnel";
const PROTOCOL: &str = "kontiki-tunnel";
const POD_HEADER: &str = "kontiki-pod";
const CALLBACK_HEADER: &str = "kontiki-callback";

/// A request extension, present if the connection's client certificate belongs to a node.
#[derive(Clone, Debug)]
pub struct NodeCertificate {
    pub node: String,
    pub not_after: Timestamp,
}

/// The result of dialing through a node's tunnel.
pub enum Outcome {
    /// The agent attempted the connection, with this result.
    Attempted(io::Result<Box<dyn Stream>>),
    /// The node agent declined to open the connection.
    Declined,
    /// The node has no working tunnel.
    NoTunnel,
}

/// The open tunnels from all nodes. Cheap to clone.
#[derive(Clone)]
pub struct Tunnels(Arc<Shared>);

struct Shared {
    /// The tunnels of each node, oldest first. No list is empty.
    by_node: Mutex<HashMap<String, Vec<Tunnel>>>,
    added: Notify,
    next_id: AtomicU64,
    open: Gauge,
    callbacks: Callbacks,
}

#[derive(Clone)]
struct Tunnel {
    id: u64,
    sender: SendRequest<Empty<Bytes>>,
    close: CancellationToken,
    /// When the next callback may be requested, or `None` if the agent does not support callbacks.
    calls_back_from: Option<Instant>,
}

/// An executor that runs a tunnel's tasks until the tunnel is closed or the node's certificate expires.
/// Revoking the certificate closes the underlying connection.
///
/// Shutdown does not wait for tunnel tasks, because requests that are still draining need the tunnels to call
/// webhooks.
#[derive(Clone)]
struct Lifetime {
    close: CancellationToken,
    expires: Instant,
}

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for Lifetime {
    fn execute(&self, task: F) {
        tasks::detach(
            "tunnel connection",
            timeout_at(self.expires, self.close.clone().run_until_cancelled_owned(Box::pin(task))),
        );
    }
}

impl Tunnels {
    pub(super) fn new(open: Gauge) -> Self {
        let (by_node, added, next_id) = (Mutex::default(), Notify::new(), AtomicU64::new(0));
        Self(Arc::new(Shared { by_node, added, next_id, open, callbacks: Callbacks::default() }))
    }

    /// Returns the callbacks that were requested through the tunnels.
    pub fn callbacks(&self) -> &Callbacks {
        &self.0.callbacks
    }

    /// Handles an authorized request for [`PATH`]. The node must authenticate with its client certificate,
    /// not a token or impersonation.
    pub fn accept(&self, context: &Context, mut request: Request<RequestBody>) -> Result<Response, Status> {
        let certificate = request.extensions_mut().remove::<NodeCertificate>();
        let Some(NodeCertificate { node, not_after }) =
            certificate.filter(|certificate| context.requester.node() == Some(certificate.node.as_str()))
        else {
            return Err(Status::failure(Reason::Forbidden, "a tunnel requires a node client certificate"));
        };
        if request.headers().get(header::UPGRADE).is_none_or(|protocol| protocol != PROTOCOL) {
            return Err(Status::bad_request(format!("an upgrade to {PROTOCOL} is required")));
        }
        let left = Duration::try_from(not_after.duration_since(Timestamp::now())).unwrap_or_default();
        let lifetime = Lifetime {
            close: context.lifecycle.closed.child_token(),
            expires: Instant::now() + left.min(limits::TUNNEL_AGE_MAX),
        };
        let calls_back = request.headers().contains_key(CALLBACK_HEADER);
        let upgrade = hyper::upgrade::on(&mut request);
        tasks::detach("tunnel", self.clone().run_registered(node, upgrade, lifetime, calls_back));
        let mut response = reply::empty(101);
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        response.headers_mut().insert(header::UPGRADE, HeaderValue::from_static(PROTOCOL));
        Ok(response)
    }

    /// Runs a tunnel and keeps it registered while it accepts new streams.
    async fn run_registered(self, node: String, upgrade: OnUpgrade, lifetime: Lifetime, calls_back: bool) {
        let (id, close) = (self.0.next_id.fetch_add(1, Ordering::Relaxed), lifetime.close.clone());
        let (ending, expires) = (close.clone(), lifetime.expires);
        let work = async {
            let upgraded = upgrade.await?;
            let mut builder = http2::Builder::new(lifetime);
            builder
                .timer(TokioTimer::new())
                .initial_stream_window_size(limits::TUNNEL_STREAM_WINDOW_BYTES)
                .initial_connection_window_size(limits::TUNNEL_WINDOW_BYTES)
                .max_frame_size(limits::TUNNEL_FRAME_BYTES_MAX)
                .max_send_buf_size(limits::TUNNEL_BUFFER_BYTES)
                .keep_alive_interval(limits::TUNNEL_PING_INTERVAL)
                .keep_alive_timeout(limits::TUNNEL_PING_TIMEOUT);
            let (sender, connection) = builder.handshake::<_, Empty<Bytes>>(upgraded).await?;
            let calls_back_from = calls_back.then(Instant::now);
            self.add(&node, Tunnel { id, sender: sender.clone(), close, calls_back_from });
            tokio::select! {
                ended = connection => ended,
                () = probe(sender) => Ok(()),
            }
        };
        if let Ok(Some(Err(error))) = timeout_at(expires, ending.run_until_cancelled(Box::pin(work))).await {
            tracing::debug!(node, %error, "node tunnel failed");
        }
        self.remove(&node, id);
    }

    fn add(&self, node: &str, tunnel: Tunnel) {
        let mut by_node = self.0.by_node.lock();
        let tunnels = by_node.entry(node.to_owned()).or_default();
        tunnels.push(tunnel);
        if tunnels.len() > limits::TUNNELS_PER_NODE_MAX {
            tunnels.remove(0).close.cancel();
        } else {
            self.0.open.inc();
        }
        self.0.added.notify_waiters();
    }

    fn remove(&self, node: &str, id: u64) {
        let mut by_node = self.0.by_node.lock();
        let Some(tunnels) = by_node.get_mut(node) else { return };
        if let Some(at) = tunnels.iter().position(|tunnel| tunnel.id == id) {
            tunnels.remove(at);
            self.0.open.dec();
        }
        if tunnels.is_empty() {
            by_node.remove(node);
        }
    }

    /// Dials through the node's tunnels, newest first, because an older one may have failed undetected.
    pub(super) async fn open(&self, to: &Target, placement: &Placement) -> Outcome {
        let tunnels = self.0.by_node.lock().get(&placement.node).cloned().unwrap_or_default();
        for mut tunnel in tunnels.into_iter().rev() {
            let mut request = Request::connect(to.authority());
            if let Some(pod) = &placement.pod {
                request = request.header(POD_HEADER, pod.as_str());
            }
            let Ok(request) = request.body(Empty::new()) else { return Outcome::Declined };
            let Ok(response) = tunnel.sender.send_request(request).await else { continue };
            let failure = match response.status().as_u16() {
                200 => match hyper::upgrade::on(response).await {
                    Ok(stream) => return Outcome::Attempted(Ok(Box::new(TokioIo::new(stream)))),
                    Err(_) => continue,
                },
                502 => io::ErrorKind::ConnectionRefused,
                503 => io::ErrorKind::HostUnreachable,
                504 => io::ErrorKind::TimedOut,
                _ => return Outcome::Declined,
            };
            return Outcome::Attempted(Err(failure.into()));
        }
        Outcome::NoTunnel
    }

    /// Like `open`, but waits until the node has a tunnel. Returns `None` if the agent declines.
    pub(super) async fn open_when_connected(
        &self,
        to: &Target,
        placement: &Placement,
    ) -> Option<io::Result<Box<dyn Stream>>> {
        loop {
            let added = self.0.added.notified();
            match self.open(to, placement).await {
                Outcome::Attempted(result) => return Some(result),
                Outcome::Declined => return None,
                Outcome::NoTunnel => added.await,
            }
        }
    }

    /// Requests a callback from a node's agent at `to`, and runs `authenticate` on it. Returns `None` if the
    /// caller must dial instead.
    ///
    /// Any failure pauses the tunnel's callbacks. This includes a failure of `authenticate`, because a
    /// firewall may pass the token but not the handshake.
    pub async fn call_back<T, F: Future<Output = io::Result<T>>>(
        &self,
        node: &str,
        to: &Target,
        authenticate: impl FnOnce(Box<dyn Stream>) -> F,
    ) -> Option<T> {
        let is_usable = |tunnel: &&Tunnel| tunnel.calls_back_from.is_some_and(|from| from <= Instant::now());
        let Tunnel { id, sender, .. } = self.0.by_node.lock().get(node)?.iter().rfind(is_usable)?.clone();
        let permit = self.0.callbacks.try_acquire()?;
        let open = async { authenticate(self.request_callback(sender, to, permit).await?).await };
        let error = match timeout(limits::CALLBACK_TIMEOUT, Box::pin(open)).await {
            Ok(Ok(opened)) => return Some(opened),
            Ok(Err(error)) => error,
            Err(elapsed) => elapsed.into(),
        };
        tracing::debug!(node, %error, "a callback failed; using the node's tunnel instead");
        let mut by_node = self.0.by_node.lock();
        let tunnel = by_node.get_mut(node)?.iter_mut().find(|tunnel| tunnel.id == id)?;
        tunnel.calls_back_from = Some(Instant::now() + limits::CALLBACK_PAUSE);
        None
    }

    async fn request_callback(
        &self,
        mut sender: SendRequest<Empty<Bytes>>,
        to: &Target,
        permit: OwnedSemaphorePermit,
    ) -> io::Result<Box<dyn Stream>> {
        let mut expected = self.0.callbacks.expect();
        let request = Request::connect(to.authority()).header(CALLBACK_HEADER, &expected.token);
        let request = request.body(Empty::new()).map_err(io::Error::other)?;
        let response = sender.send_request(request).await.map_err(io::Error::other)?;
        // The upgrade fails if the agent has declined.
        let mut control = TokioIo::new(hyper::upgrade::on(response).await.map_err(io::Error::other)?);
        let mut ended = async move { control.read_u8().await }.map(move |_| drop(permit)).boxed();
        tokio::select! {
            Ok(stream) = &mut expected.connection => Ok(Box::new(Revocable::new(stream, ended))),
            () = &mut ended => Err(io::Error::other("the node's connection did not reach this server")),
        }
    }
}

/// Periodically sends a dummy request through the tunnel, which the node agent declines. Keepalive pings run
/// only while a stream is open, so an idle tunnel to a dead node would otherwise never close. Never returns.
async fn probe(mut sender: SendRequest<Empty<Bytes>>) {
    loop {
        sleep(limits::TUNNEL_PROBE_INTERVAL).await;
        _ = sender.send_request(Request::new(Empty::new())).await;
    }
}
