//! Request bodies forwarded to pods.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::{StatusCode, Version, header, request::Parts};
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use http_client::BoxError;
use hyper::body::Incoming;
use tokio::{
    sync::mpsc,
    time::{Instant, timeout, timeout_at},
};

use crate::{capacity::Buffer, limits};

/// A request body as it arrives from the client.
///
/// Dropping it discards the rest of an HTTP/1 upload, as nginx does. hyper would close the connection without
/// notice, so the client could lose the response or its next request.
pub struct ClientBody {
    /// `None` only while the body is being dropped.
    body: Option<Incoming>,
    is_http1: bool,
    /// False while the client waits for `100 Continue`, and after the body has ended.
    is_arriving: bool,
}

impl ClientBody {
    /// Wraps the body of the request with this head.
    pub fn new(head: &Parts, body: Incoming) -> Self {
        let is_arriving = !body.is_end_stream() && !head.headers.contains_key(header::EXPECT);
        Self { body: Some(body), is_http1: head.version < Version::HTTP_2, is_arriving }
    }
}

impl Body for ClientBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let frame = Pin::new(body).poll_frame(context);
        self.is_arriving = matches!(frame, Poll::Pending | Poll::Ready(Some(Ok(_))));
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(Body::size_hint).unwrap_or_default()
    }
}

impl Drop for ClientBody {
    fn drop(&mut self) {
        // An HTTP/1 connection has one request at a time, which bounds the number of these tasks.
        if self.is_http1
            && self.is_arriving
            && !self.is_end_stream()
            && let Some(mut body) = self.body.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let discard = async move { while let Some(Ok(_)) = body.frame().await {} };
            tasks::detach_on(&runtime, "request body discard", timeout(limits::DISCARD_TIMEOUT, discard));
        }
    }
}

/// A request body sent to a pod.
pub enum RequestBody {
    /// A fully buffered body, which can be retried.
    Whole(Full<Bytes>),
    /// A body streamed from the client.
    Streamed {
        /// The start of the body, if it was read in advance.
        buffered: Option<Bytes>,
        body: Limited<ClientBody>,
        progress: Arc<Progress>,
        /// Channels to the mirrors. Sending `None` marks the end of the body.
        copies: Vec<mpsc::Sender<Option<Bytes>>>,
    },
    /// A mirror's copy of a streamed body.
    Copy(mpsc::Receiver<Option<Bytes>>, Arc<Progress>),
}

/// The progress of a streamed body.
#[derive(Default)]
pub struct Progress {
    /// The number of frames so far. Distinguishes a long upload from an unresponsive pod.
    pub frames: AtomicU64,
    /// Whether the body exceeded its limit, which the resulting HTTP/2 error does not reveal.
    pub is_too_long: AtomicBool,
    /// Whether the client has sent the whole body.
    pub is_complete: AtomicBool,
}

impl RequestBody {
    /// Creates an empty body.
    pub fn empty() -> Self {
        Self::Whole(Full::default())
    }

    /// Wraps a client's body. Reading fails beyond `bytes_max`.
    pub fn new(body: ClientBody, bytes_max: Option<u64>) -> Self {
        if body.is_end_stream() {
            return Self::empty();
        }
        let bytes_max = bytes_max.and_then(|max| usize::try_from(max).ok()).unwrap_or(usize::MAX);
        let body = Limited::new(body, bytes_max);
        Self::Streamed { buffered: None, body, progress: Arc::default(), copies: Vec::new() }
    }

    /// Reads the whole body into memory. A body that is too large or too slow for that remains streamed.
    pub async fn buffer(&mut self, mut buffer: Buffer) -> Result<(), StatusCode> {
        let Self::Streamed { buffered, body, .. } = self else { return Ok(()) };
        let deadline = Instant::now() + limits::BUFFERED_BODY_TIMEOUT;
        while buffer.as_ref().len() <= limits::BUFFERED_BODY_BYTES_MAX {
            match timeout_at(deadline, body.frame()).await {
                Ok(Some(Ok(frame))) => {
                    if frame.data_ref().is_some_and(|data| !buffer.push(data)) {
                        return Err(StatusCode::SERVICE_UNAVAILABLE);
                    }
                }
                Ok(Some(Err(why))) if why.is::<LengthLimitError>() => {
                    return Err(StatusCode::PAYLOAD_TOO_LARGE);
                }
                Ok(Some(Err(_))) => return Err(StatusCode::BAD_REQUEST),
                Ok(None) => {
                    *self = Self::Whole(Full::new(Bytes::from_owner(buffer)));
                    return Ok(());
                }
                Err(_) => break,
            }
        }
        *buffered = Some(Bytes::from_owner(buffer)).filter(|bytes| !bytes.is_empty());
        Ok(())
    }

    /// Clones the body if it is fully buffered.
    pub fn try_clone(&self) -> Option<Self> {
        match self {
            Self::Whole(bytes) => Some(Self::Whole(bytes.clone())),
            Self::Streamed { .. } | Self::Copy(..) => None,
        }
    }

    /// Returns a copy for a mirror. The copy fails if it is read too slowly.
    pub fn copy(&mut self) -> Option<Self> {
        let Self::Streamed { copies, progress, .. } = self else { return self.try_clone() };
        let (sender, receiver) = mpsc::channel(limits::MIRROR_FRAMES_MAX);
        copies.push(sender);
        Some(Self::Copy(receiver, Arc::clone(progress)))
    }

    /// Returns the progress tracker of a streamed body.
    pub fn progress(&self) -> Option<Arc<Progress>> {
        match self {
            Self::Streamed { progress, .. } | Self::Copy(_, progress) => Some(Arc::clone(progress)),
            Self::Whole(_) => None,
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.get_mut() {
            Self::Whole(bytes) => Pin::new(bytes).poll_frame(context).map_err(|never| match never {}),
            Self::Streamed { buffered, body, progress, copies } => {
                let frame = match buffered.take() {
                    Some(bytes) => Some(Ok(Frame::data(bytes))),
                    None => ready!(Pin::new(&mut *body).poll_frame(context)),
                };
                progress.frames.fetch_add(1, Ordering::Relaxed);
                let is_complete = match &frame {
                    Some(Ok(frame)) => {
                        if let Some(bytes) = frame.data_ref() {
                            copies.retain(|copy| copy.try_send(Some(bytes.clone())).is_ok());
                        }
                        frame.is_trailers() || body.is_end_stream()
                    }
                    Some(Err(why)) => {
                        progress.is_too_long.store(why.is::<LengthLimitError>(), Ordering::Relaxed);
                        false
                    }
                    None => true,
                };
                if is_complete {
                    progress.is_complete.store(true, Ordering::Relaxed);
                    copies.drain(..).for_each(|copy| drop(copy.try_send(None)));
                }
                Poll::Ready(frame)
            }
            Self::Copy(pieces, _) => Poll::Ready(match ready!(pieces.poll_recv(context)) {
                Some(piece) => piece.map(|bytes| Ok(Frame::data(bytes))),
                None => Some(Err("the copy of the body is not complete".into())),
            }),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Whole(bytes) => bytes.is_end_stream(),
            Self::Streamed { buffered, body, .. } => buffered.is_none() && body.is_end_stream(),
            Self::Copy(..) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(bytes) => bytes.size_hint(),
            // Report no size, because only an exact size is useful. A size hint capped at the body size limit
            // would make an oversized body appear to be exactly as large as the limit.
            Self::Streamed { .. } | Self::Copy(..) => SizeHint::default(),
        }
    }
}
