//! Reads the rest of a rejected request's body before the response is sent.
//!
//! Dropping an unfinished HTTP/2 body resets its stream with `NO_ERROR`. RFC 9113, section 8.1 allows that,
//! but curl 7.88 then reports a framing error instead of the response. Dropping an unfinished HTTP/1 body
//! closes the connection, which fails the client's next request unless the response announced it.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{HeaderValue, Request, Response, Version, header};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tonic::body::Body;

use crate::limits;

/// Keeps a request body open after its handler has dropped it.
pub(super) struct Drain {
    body: Option<Arc<Mutex<Body>>>,
    is_http1: bool,
    /// Whether reading the body would invite the client to send it, with `100 Continue`.
    awaits_continue: bool,
}

impl Drain {
    pub(super) fn new(request: &mut Request<Body>) -> Self {
        let body = (!request.body().is_end_stream()).then(|| {
            let body = Arc::new(Mutex::new(std::mem::take(request.body_mut())));
            *request.body_mut() = Body::new(SharedBody(Arc::clone(&body)));
            body
        });
        let is_http1 = request.version() != Version::HTTP_2;
        Self { body, is_http1, awaits_continue: is_http1 && request.headers().contains_key(header::EXPECT) }
    }

    /// Discards the rest of the body if the response is an error and the body has no other reader.
    pub(super) async fn finish<B>(self, response: &mut Response<B>) {
        let is_error = response.status().is_client_error() || response.status().is_server_error();
        let Some(body) = self.body.filter(|_| is_error).and_then(Arc::into_inner) else { return };
        let discarding = tokio::time::timeout(limits::BODY_DRAIN_TIMEOUT, discard(body.into_inner()));
        let has_ended = !self.awaits_continue && discarding.await == Ok(true);
        if self.is_http1 && !has_ended {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
    }
}

/// Returns whether the body has ended.
async fn discard(mut body: Body) -> bool {
    let mut bytes = 0;
    while bytes <= limits::BODY_BYTES_MAX && !body.is_end_stream() {
        match body.frame().await {
            Some(Ok(frame)) => bytes += frame.data_ref().map_or(0, Bytes::len),
            end => return end.is_none(),
        }
    }
    body.is_end_stream()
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
    use http::StatusCode;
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
            drain.finish(&mut Response::builder().status(status).body(()).unwrap()).await;
            assert_eq!(read.load(Ordering::Relaxed), expected, "{status}, {sent} frames");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_http1_connection_is_either_drained_or_announced_as_closing() {
        for (ends, name, closes) in
            [(true, header::ACCEPT, false), (false, header::ACCEPT, true), (true, header::EXPECT, true)]
        {
            let frame = Ok::<_, std::io::Error>(Frame::data(Bytes::from_static(b"{}")));
            let frames = stream::iter([frame]).chain(stream::pending().take(usize::from(!ends)));
            let body = Body::new(StreamBody::new(frames));
            let drain = Drain::new(&mut Request::builder().header(&name, "100-continue").body(body).unwrap());
            let mut response = Response::builder().status(StatusCode::NOT_FOUND).body(()).unwrap();
            drain.finish(&mut response).await;
            assert_eq!(response.headers().contains_key(header::CONNECTION), closes, "{ends}, {name}");
        }
    }
}
