//! Bounds the headers and streams that a connection can make the server hold before its client authenticates.
//!
//! In HTTP/2, one byte repeats a header, for which the server keeps about a hundred. The protocol's own
//! limits cannot prevent that: they are fixed before the first request shows whether the client has a token,
//! and such a client needs large headers and many streams.
//!
//! The throttle therefore delays requests instead of refusing them. It reads the connection in small pieces,
//! and stops reading while the requests in progress exceed a budget. The first authenticated request lifts it.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures::task::AtomicWaker;
use http::{Request, header};
use http_body::Body;
use http_body_util::BodyExt as _;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::{
    limits::{
        UNAUTHENTICATED_HEADER_BYTES_MAX, UNAUTHENTICATED_READ_BYTES, UNAUTHENTICATED_REQUESTS_MAX,
        UNAUTHENTICATED_STREAMS_MAX, UNAUTHENTICATED_UPLOADS_MAX,
    },
    reply::Response,
};

/// The overhead of a header in the size of a header list (RFC 9113, section 6.5.2).
const HEADER_OVERHEAD_BYTES: usize = 32;

/// The throttle of one connection. Clones refer to the same throttle. The default is already lifted.
#[derive(Clone, Debug, Default)]
pub struct Throttle(Option<Arc<State>>);

#[derive(Debug, Default)]
struct State {
    is_lifted: AtomicBool,
    /// Whether hyper may have decoded requests that are not charged yet. It passes them on only while the
    /// stream has nothing to read.
    must_yield: AtomicBool,
    bytes: AtomicUsize,
    streams: AtomicUsize,
    reader: AtomicWaker,
}

/// A part of a connection's budget, which is returned on drop.
#[derive(Debug)]
pub struct Charge {
    state: Arc<State>,
    bytes: usize,
    streams: usize,
}

/// Response data that keeps its stream counted.
struct Unsent {
    data: Bytes,
    _charge: Arc<Charge>,
}

/// A stream whose reads follow a [`Throttle`].
pub struct Throttled<S> {
    stream: S,
    throttle: Throttle,
}

impl Throttle {
    /// Creates the throttle of a connection whose client has not authenticated.
    pub fn unauthenticated() -> Self {
        Self(Some(Arc::default()))
    }

    /// Wraps the connection's decrypted stream.
    pub fn wrap<S>(&self, stream: S) -> Throttled<S> {
        Throttled { stream, throttle: self.clone() }
    }

    /// Removes all limits, because the client has authenticated.
    pub fn lift(&self) {
        if let Some(state) = self.active() {
            state.is_lifted.store(true, Relaxed);
            state.reader.wake();
        }
    }

    /// Charges a request's headers. Call this as soon as hyper passes the request on, and hold the charge
    /// until the handler returns.
    pub fn charge_request(&self, request: &Request<impl Body>) -> Option<Charge> {
        let state = self.active()?;
        state.must_yield.store(true, Relaxed);
        let target = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
        let headers = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len());
        let bytes = target + headers.map(|bytes| bytes + HEADER_OVERHEAD_BYTES).sum::<usize>();
        let concurrent_max = match request.body().is_end_stream() {
            true => UNAUTHENTICATED_REQUESTS_MAX,
            false => UNAUTHENTICATED_UPLOADS_MAX,
        };
        Some(Charge::new(state, bytes.max(UNAUTHENTICATED_HEADER_BYTES_MAX.div_ceil(concurrent_max)), 0))
    }

    /// Counts a stream whose handler has returned. See [`Charge::hold_until_sent`].
    pub(super) fn charge_stream(&self) -> Option<Charge> {
        self.active().map(|state| Charge::new(state, 0, 1))
    }

    fn active(&self) -> Option<&Arc<State>> {
        self.0.as_ref().filter(|state| !state.is_lifted.load(Relaxed))
    }
}

impl Charge {
    fn new(state: &Arc<State>, bytes: usize, streams: usize) -> Self {
        state.bytes.fetch_add(bytes, Relaxed);
        state.streams.fetch_add(streams, Relaxed);
        Self { state: Arc::clone(state), bytes, streams }
    }

    /// Attaches the charge to the response's data. Holding it in the body would not suffice: hyper buffers a
    /// whole frame and drops the body as soon as the client's window has room for one byte.
    pub(super) fn hold_until_sent(self, mut response: Response) -> Response {
        if response.body().is_end_stream() {
            return response;
        }
        // Mapping the frames hides the body's length.
        if let Some(length) = response.body().size_hint().exact() {
            response.headers_mut().entry(header::CONTENT_LENGTH).or_insert_with(|| length.into());
        }
        let charge = Arc::new(self);
        let attach = move |data: Bytes| Bytes::from_owner(Unsent { data, _charge: Arc::clone(&charge) });
        response.map(|body| body.map_frame(move |frame| frame.map_data(&attach)).boxed_unsync())
    }
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.state.bytes.fetch_sub(self.bytes, Relaxed);
        self.state.streams.fetch_sub(self.streams, Relaxed);
        self.state.reader.wake();
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Throttled<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, throttle } = self.get_mut();
        // Register before looking at the state, so that no change is missed.
        throttle.active().inspect(|state| state.reader.register(context.waker()));
        let Some(state) = throttle.active() else { return Pin::new(stream).poll_read(context, into) };
        if state.must_yield.swap(false, Relaxed) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        if state.bytes.load(Relaxed) >= UNAUTHENTICATED_HEADER_BYTES_MAX {
            return Poll::Pending;
        }
        // Waiting would not help here, because unsent responses need window updates from the client.
        if state.streams.load(Relaxed) > UNAUTHENTICATED_STREAMS_MAX {
            return Poll::Ready(Err(io::Error::other("an unauthenticated client has too many open streams")));
        }
        let mut piece = [0; UNAUTHENTICATED_READ_BYTES];
        let mut piece = ReadBuf::new(&mut piece[..into.remaining().min(UNAUTHENTICATED_READ_BYTES)]);
        ready!(Pin::new(stream).poll_read(context, &mut piece))?;
        into.put_slice(piece.filled());
        state.must_yield.store(true, Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Throttled<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(context, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::{convert::Infallible, time::Duration};

    use hyper::{body::Incoming, service::service_fn};
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::{
        io::{AsyncWriteExt as _, DuplexStream},
        time::timeout,
    };

    use super::*;

    /// Returns both ends of an HTTP/2 connection whose client accepts `window` bytes of each response, and
    /// has sent `count` requests for `/healthz`. Each request repeats an empty header `repeats` times.
    pub(in crate::server) async fn flood(
        count: u32,
        repeats: usize,
        has_body: bool,
        window: u8,
    ) -> [DuplexStream; 2] {
        let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
            let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
            [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
        };
        let head = [&b"\x82\x87\x04\x08/healthz\x01\x01x\x40\x01a\x00"[..], &vec![0xbe; repeats]].concat();
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        // SETTINGS with an initial window size.
        bytes.extend(frame(4, 0, 0, &[0, 4, 0, 0, 0, window]));
        for stream in (1..2 * count).step_by(2) {
            bytes.extend(frame(1, if has_body { 4 } else { 5 }, stream, &head));
        }
        let (mut client, server) = tokio::io::duplex(1 << 22);
        client.write_all(&bytes).await.unwrap();
        [client, server]
    }

    #[tokio::test(start_paused = true)]
    async fn requests_wait_until_earlier_ones_finish_or_the_client_authenticates() {
        for (count, repeats, has_body, at_once) in [
            (10, 7000, false, 2..=2),
            (500, 10, false, 100..=130),
            (100, 1000, true, 8..=9),
            (100, 100, true, 8..=16),
        ] {
            let ([_client, server], throttle) =
                (flood(count, repeats, has_body, 0).await, Throttle::unauthenticated());
            let charges = parking_lot::Mutex::new(Vec::new());
            let service = service_fn(|request: Request<Incoming>| {
                charges.lock().push(throttle.charge_request(&request));
                std::future::pending::<Result<http::Response<String>, Infallible>>()
            });
            let mut builder = http_client::server::builder(TokioExecutor::new(), None);
            builder.http2().max_header_list_size(crate::limits::HEADER_LIST_BYTES_MAX);
            let mut serving =
                Box::pin(builder.serve_connection(TokioIo::new(throttle.wrap(server)), service));
            let mut received = async || {
                timeout(Duration::from_secs(1), &mut serving).await.expect_err("the connection stays open");
                charges.lock().len()
            };
            let first = received().await;
            assert!(at_once.contains(&first), "{first} requests with {repeats} headers");
            charges.lock().fill_with(|| None);
            assert!((first + 1..count as usize).contains(&received().await));
            throttle.lift();
            assert_eq!(received().await, count as usize);
        }
    }
}
