//! The upstream connection pool.
//!
//! Connections to pods are reused. As in nginx, each carries one request at a time, even with HTTP/2.
//! Multiplexed requests would share a flow control window and the pod's stream limit, so a few slow or
//! long-lived requests could block all other clients.

mod connect;
mod deferred_reset;
mod destination;
mod resolve;
mod verify;

use std::{
    collections::HashMap,
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, Uri, Version, header};
use http_body::{Body, Frame, SizeHint};
use hyper::{
    body::Incoming,
    client::conn::{TrySendError, http1, http2},
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use routes::backends::Origin;
use tokio::{
    runtime::{self, Handle},
    sync::oneshot,
    time::Instant,
};

pub use self::{
    connect::Dialer,
    destination::{Destinations, IDENTITY_PRIORITY, Topology},
    resolve::Resolver,
};
use crate::{
    limits,
    request_body::{Progress, RequestBody},
};

/// An error from sending a request to a pod.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Connecting failed. Nothing was sent, so another pod can be tried.
    #[error("connecting: {0}")]
    Connect(String),
    /// Connecting timed out. Nothing was sent.
    #[error("connecting: connection timed out")]
    ConnectTimeout,
    /// The connection failed during the request.
    #[error("{0}")]
    Broken(#[source] hyper::Error),
    /// The request body exceeded the rule's limit.
    #[error("the body is too long")]
    TooLong,
    /// The request timed out.
    #[error("the request timed out")]
    Timeout,
}

/// An error, together with the request if none of it was sent.
pub type Failed = (Error, Option<Box<Request<RequestBody>>>);

/// The pool key. Connections with equal keys are interchangeable: they have the same pod, protocol and TLS
/// identities.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Peer {
    address: SocketAddr,
    /// Where the address came from. This determines whether the destination is allowed, so connections must
    /// not be shared between origins.
    origin: Origin,
    speaks_http2: bool,
    tls: Option<Arc<str>>,
    certificate: Option<Arc<str>>,
}

/// A connection to a pod.
enum Sender {
    Http1 {
        sender: http1::SendRequest<RequestBody>,
        /// Tells the connection's task when the sender is dropped, and which upload continues, if any.
        in_use: oneshot::Sender<Arc<Progress>>,
    },
    Http2(http2::SendRequest<RequestBody>),
}

impl Sender {
    fn is_closed(&self) -> bool {
        match self {
            Self::Http1 { sender, .. } => sender.is_closed(),
            Self::Http2(sender) => sender.is_closed(),
        }
    }

    async fn send(
        &mut self,
        request: Box<Request<RequestBody>>,
    ) -> Result<Response<Incoming>, TrySendError<Request<RequestBody>>> {
        match self {
            Self::Http1 { sender, .. } => {
                // A pooled connection becomes ready when its previous response completes. If it closes
                // instead, sending fails and returns the request.
                _ = sender.ready().await;
                sender.try_send_request(*request).await
            }
            Self::Http2(sender) => sender.try_send_request(*request).await,
        }
    }
}

struct Idle {
    sender: Sender,
    since: Instant,
    /// The runtime of the connection's task. Requests on other runtimes would need a thread switch to use it.
    runtime: runtime::Id,
    /// Whether the pod is known to keep the connection open after a response.
    is_persistent: bool,
}

impl Idle {
    /// Gives the pod time to close the connection after its first response. uWSGI does so without sending
    /// `Connection: close`, and would never see a request that was sent in the meantime.
    async fn settle(&self) {
        while !self.is_persistent && !self.sender.is_closed() && self.since.elapsed() < limits::SETTLE_TIMEOUT
        {
            tokio::time::sleep(limits::SETTLE_POLL).await;
        }
    }
}

/// A pool of reusable backend connections. Cheap to clone.
#[derive(Clone, Default)]
pub struct Pool(Arc<Mutex<HashMap<Peer, Vec<Idle>>>>);

impl Pool {
    /// Sends a request to a pod. The request must have a `Host` header and a path, or have been returned by a
    /// failed attempt. `can_repeat` says whether the caller retries it if the connection breaks.
    pub async fn send(
        &self,
        to: SocketAddr,
        by: Dialer<'_>,
        mut request: Box<Request<RequestBody>>,
        can_repeat: bool,
    ) -> Result<Response<BackendBody>, Failed> {
        let tls = by.target.tls.as_ref().map(|tls| Arc::clone(&tls.version));
        let certificate = by.certificate.filter(|_| tls.is_some()).map(|own| Arc::clone(&own.version));
        let speaks_http2 = by.target.speaks_http2;
        let to = Peer { address: to, origin: by.target.backend.origin, speaks_http2, tls, certificate };
        let upload = request.body().progress();
        if speaks_http2 {
            move_host_to_uri(&mut request, to.tls.is_some());
        } else {
            *request.version_mut() = Version::HTTP_11;
            // Without this header, hyper drops a GET request's body if its length is unknown.
            if upload.is_some() && !request.headers().contains_key(header::CONTENT_LENGTH) {
                request.headers_mut().insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
            }
        }
        loop {
            let kept = self.take(&to);
            let is_new = kept.is_none();
            let mut sender = match kept {
                Some(idle) => {
                    if !can_repeat {
                        Box::pin(idle.settle()).await;
                    }
                    idle.sender
                }
                None => match Box::pin(connect(to.address, by)).await {
                    Ok(sender) => sender,
                    Err(why) => return Err((why, Some(request))),
                },
            };
            match sender.send(request).await {
                Ok(response) => {
                    let is_changed = response.status() == StatusCode::SWITCHING_PROTOCOLS;
                    let is_persistent =
                        !is_new || speaks_http2 || response.headers().contains_key(header::CONNECTION);
                    let pooled = (!is_changed).then(|| (self.clone(), to, sender, is_persistent));
                    let mut response = response.map(|body| BackendBody { body, pooled, upload });
                    if response.body().body.is_end_stream() {
                        response.body_mut().return_to_pool();
                    }
                    return Ok(response);
                }
                Err(mut failed) => match failed.take_message() {
                    // The pod closed the pooled connection before the request was sent.
                    Some(back) if !is_new => request = Box::new(back),
                    back => return Err((Error::Broken(failed.into_error()), back.map(Box::new))),
                },
            }
        }
    }

    fn take(&self, to: &Peer) -> Option<Idle> {
        let (runtime, mut idle) = (Handle::current().id(), self.0.lock());
        let kept = idle.get_mut(to)?;
        // Reuse the most recent connection, so that surplus connections expire.
        while let Some(at) = kept.iter().rposition(|one| one.runtime == runtime) {
            let last = kept.remove(at);
            if !last.sender.is_closed() && last.since.elapsed() < limits::IDLE_TIMEOUT {
                return Some(last);
            }
        }
        if kept.is_empty() {
            idle.remove(to);
        }
        None
    }

    /// Evicts closed and expired connections.
    pub fn sweep(&self) {
        self.0.lock().retain(|_, kept| {
            kept.retain(|one| !one.sender.is_closed() && one.since.elapsed() < limits::IDLE_TIMEOUT);
            !kept.is_empty()
        });
    }
}

/// Moves the `Host` header into the URI, where HTTP/2 expects the scheme and authority.
fn move_host_to_uri(request: &mut Request<RequestBody>, is_secure: bool) {
    *request.version_mut() = Version::HTTP_2;
    let Some(host) = request.headers_mut().remove(header::HOST) else { return };
    let uri = Uri::builder().scheme(if is_secure { "https" } else { "http" }).authority(host.as_bytes());
    if let Ok(uri) =
        uri.path_and_query(request.uri().path_and_query().map_or("/", |path| path.as_str())).build()
    {
        *request.uri_mut() = uri;
    }
}

async fn connect(to: SocketAddr, by: Dialer<'_>) -> Result<Sender, Error> {
    if by.target.speaks_http2 {
        return Box::pin(connect_http2(to, by)).await;
    }
    let stream = TokioIo::new(deferred_reset::DeferredReset::new(by.dial(to, Some(b"http/1.1")).await?));
    let mut builder = http1::Builder::new();
    builder.max_buf_size(limits::HEAD_BYTES_MAX as usize).max_headers(limits::HEADERS_MAX);
    // nginx does not fail a response because of a header such as `a[0]: 1`.
    builder.ignore_invalid_headers_in_responses(true);
    let (sender, connection) = builder.handshake(stream).await.map_err(Error::Broken)?;
    let (in_use, dropped) = oneshot::channel::<Arc<Progress>>();
    tasks::detach("HTTP/1 backend connection", async move {
        // hyper flushes before it closes, so a pod that never reads would keep this connection open, and
        // through the request body also the client's.
        let abandoned = async {
            let upload = dropped.await.ok();
            let frames = || upload.as_ref().map(|upload| upload.frames.load(Ordering::Relaxed));
            loop {
                let before = frames();
                tokio::time::sleep(limits::DISCARD_TIMEOUT).await;
                if frames() == before {
                    break;
                }
            }
        };
        tokio::select! {
            ended = connection.with_upgrades() => {
                if let Err(why) = ended {
                    tracing::debug!(%to, %why, "backend connection failed");
                }
            }
            () = abandoned => tracing::debug!(%to, "closing an abandoned backend connection"),
        }
    });
    Ok(Sender::Http1 { sender, in_use })
}

async fn connect_http2(to: SocketAddr, by: Dialer<'_>) -> Result<Sender, Error> {
    let stream = TokioIo::new(by.dial(to, Some(b"h2")).await?);
    let mut builder = http2::Builder::new(TokioExecutor::new());
    let (sender, connection) = builder
        .timer(TokioTimer::new())
        .initial_stream_window_size(limits::HTTP2_WINDOW_BYTES)
        .max_send_buf_size(limits::HTTP2_SEND_BUFFER_BYTES)
        .max_header_list_size(limits::HEAD_BYTES_MAX)
        .handshake(stream)
        .await
        .map_err(Error::Broken)?;
    tasks::detach("HTTP/2 backend connection", async move {
        if let Err(why) = connection.await {
            tracing::debug!(%to, %why, "backend connection failed");
        }
    });
    Ok(Sender::Http2(sender))
}

/// A backend response body. Reading it to the end returns the connection to the pool; dropping it earlier
/// closes the connection.
pub struct BackendBody {
    body: Incoming,
    pooled: Option<(Pool, Peer, Sender, bool)>,
    upload: Option<Arc<Progress>>,
}

impl BackendBody {
    fn return_to_pool(&mut self) {
        let Some((pool, to, sender, is_persistent)) = self.pooled.take() else { return };
        // A pod can respond before the upload ends. The next request would then wait for this client.
        if let Some(upload) = self.upload.take_if(|upload| !upload.is_complete.load(Ordering::Relaxed)) {
            if let Sender::Http1 { in_use, .. } = sender {
                _ = in_use.send(upload);
            }
            return;
        }
        let mut idle = pool.0.lock();
        let kept = idle.entry(to).or_default();
        if kept.len() < limits::IDLE_PER_POD_MAX {
            kept.push(Idle { sender, since: Instant::now(), runtime: Handle::current().id(), is_persistent });
        }
    }
}

impl Body for BackendBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        match &frame {
            Poll::Ready(None) => self.return_to_pool(),
            Poll::Ready(Some(Ok(frame))) if frame.is_trailers() || self.body.is_end_stream() => {
                self.return_to_pool()
            }
            Poll::Ready(Some(Err(_))) => self.pooled = None,
            _ => {}
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        // Force a final poll, so that the connection is returned to the pool.
        self.pooled.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
