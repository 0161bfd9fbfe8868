//! Reads the rest of a rejected request's body before the response is sent.
//!
//! Dropping an unfinished HTTP/2 body resets its stream with `NO_ERROR`. RFC 9113, section 8.1 allows that,
//! but curl 7.88 then reports a framing error instead of the response.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{Request, StatusCode, Version};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tonic::body::Body;

use crate::limits;

/// Keeps a request body open after its handler has dropped it.
pub(super) struct Drain(Option<Arc<Mutex<Body>>>);

impl Drain {
    pub(super) fn new(request: &mut Request<Body>) -> Self {
        if request.version() != Version::HTTP_2 || request.body().is_end_stream() {
            return Self(None);
        }
        let body = Arc::new(Mutex::new(std::mem::take(request.body_mut())));
        *request.body_mut() = Body::new(SharedBody(Arc::clone(&body)));
        Self(Some(body))
    }

    /// Discards the rest of the body if `status` is an error and the body has no other reader.
    pub(super) async fn finish(self, status: StatusCode) {
        let is_error = status.is_client_error() || status.is_server_error();
        let Some(body) = self.0.filter(|_| is_error).and_then(Arc::into_inner) else { return };
        _ = tokio::time::timeout(limits::BODY_DRAIN_TIMEOUT, discard(body.into_inner())).await;
    }
}

async fn discard(mut body: Body) {
    let mut bytes = 0;
    while bytes <= limits::BODY_BYTES_MAX && !body.is_end_stream() {
        let Some(Ok(frame)) = body.frame().await else { return };
        bytes += frame.data_ref().map_or(0, Bytes::len);
    }
}

struct SharedBody(Arc<Mutex<Body>>);

impl http_body::Body for SharedBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        Pin::new(&mut *self.0.lock()).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.0.lock().is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.lock().size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::{StreamExt as _, stream};
    use http_body_util::StreamBody;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_rejected_body_is_drained_within_bounds() {
        for (status, sent, expected) in
            [(StatusCode::FORBIDDEN, 2, 2), (StatusCode::FORBIDDEN, 100, 5), (StatusCode::OK, 2, 0)]
        {
            let read = Arc::new(AtomicUsize::new(0));
            let counter = Arc::clone(&read);
            let frames = stream::iter(0..sent).map(move |_: usize| {
                counter.fetch_add(1, Ordering::Relaxed);
                Ok::<_, std::io::Error>(Frame::data(Bytes::from(vec![0_u8; limits::BODY_BYTES_MAX / 4])))
            });
            // The client never ends the stream.
            let mut request = Request::new(Body::new(StreamBody::new(frames.chain(stream::pending()))));
            *request.version_mut() = Version::HTTP_2;
            let drain = Drain::new(&mut request);
            drop(request);
            drain.finish(status).await;
            assert_eq!(read.load(Ordering::Relaxed), expected, "{status}, {sent} frames");
        }
    }
}
