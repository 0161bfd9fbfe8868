//! The body of a request on its way to a pod.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::{Full, LengthLimitError, Limited};
use http_client::BoxError;
use hyper::body::Incoming;
use tokio::sync::mpsc;

use crate::limits;

/// What a pod is sent.
pub enum RequestBody {
    /// All of it is here, so it can be sent again.
    Whole(Full<Bytes>),
    /// Passed on as it comes.
    Streamed {
        body: Limited<Incoming>,
        progress: Arc<Progress>,
        /// Mirrors. `None` tells them that the body is complete.
        copies: Vec<mpsc::Sender<Option<Bytes>>>,
    },
    /// What a mirror gets of a streamed body.
    Copy(mpsc::Receiver<Option<Bytes>>),
}

/// How far a streamed body has come.
#[derive(Default)]
pub struct Progress {
    /// Counts its pieces, so that a long upload is not taken for a pod that does not answer.
    pub frames: AtomicU64,
    /// It has gone over its limit. The error that HTTP/2 reports then does not say so.
    pub is_too_long: AtomicBool,
}

impl RequestBody {
    /// No body.
    pub fn empty() -> Self {
        Self::Whole(Full::default())
    }

    /// A client's body, which fails after `bytes_max`.
    pub fn new(body: Incoming, bytes_max: Option<u64>) -> Self {
        if body.is_end_stream() {
            return Self::empty();
        }
        let bytes_max = bytes_max.and_then(|max| usize::try_from(max).ok()).unwrap_or(usize::MAX);
        Self::Streamed { body: Limited::new(body, bytes_max), progress: Arc::default(), copies: Vec::new() }
    }

    /// The same body once more, if all of it is here.
    pub fn again(&self) -> Option<Self> {
        match self {
            Self::Whole(bytes) => Some(Self::Whole(bytes.clone())),
            Self::Streamed { .. } | Self::Copy(_) => None,
        }
    }

    /// A body that gets what this one has, unless it is read too slowly.
    pub fn copy(&mut self) -> Option<Self> {
        let Self::Streamed { copies, .. } = self else { return self.again() };
        let (sender, receiver) = mpsc::channel(limits::MIRROR_FRAMES_MAX);
        copies.push(sender);
        Some(Self::Copy(receiver))
    }

    /// Tells about the body while it is being sent.
    pub fn progress(&self) -> Option<Arc<Progress>> {
        match self {
            Self::Streamed { progress, .. } => Some(Arc::clone(progress)),
            Self::Whole(_) | Self::Copy(_) => None,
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
            Self::Streamed { body, progress, copies } => {
                let frame = ready!(Pin::new(&mut *body).poll_frame(context));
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
                    copies.drain(..).for_each(|copy| drop(copy.try_send(None)));
                }
                Poll::Ready(frame)
            }
            Self::Copy(pieces) => Poll::Ready(match ready!(pieces.poll_recv(context)) {
                Some(piece) => piece.map(|bytes| Ok(Frame::data(bytes))),
                None => Some(Err("the copy of the body is not complete".into())),
            }),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Whole(bytes) => bytes.is_end_stream(),
            Self::Streamed { body, .. } => body.is_end_stream(),
            Self::Copy(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(bytes) => bytes.size_hint(),
            // Only an exact size is of use. A limit would make a larger body look as if it had exactly that size.
            Self::Streamed { .. } | Self::Copy(_) => SizeHint::default(),
        }
    }
}
