//! A layer around the services that counts and times calls, and logs slow ones with the reason.
//!
//! The layer also adds two safeguards that tonic lacks. It enforces a timeout for receiving a request. It
//! also sends large responses in chunks, so that their memory stays accounted for until the client has read
//! them.
//!
//! The layer sees only the sizes of messages, never their content, because keys and values must not be
//! logged.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response};
use http_body::{Body, Frame};
use tokio::time::Sleep;
use tonic::{Code, Status};
use tower::{Layer, Service};
use tracing::Instrument;

use crate::limits::{
    REQUEST_BODY_BYTES_PER_S_MIN, REQUEST_BODY_TIMEOUT, RESPONSE_CHUNK_BYTES, RESPONSE_STEP_BYTES,
};
use crate::member::Handle;
use crate::metrics::calls::{Calls, Method};
use crate::metrics::request_context::{RequestContext, in_context};
use crate::process::log_throttle::LogThrottle;

/// A tower layer that instruments gRPC calls.
#[derive(Clone)]
pub struct Instrumentation {
    shared: Arc<Shared>,
}

/// State shared by all calls.
struct Shared {
    handle: Handle,
    calls: Arc<Calls>,
    /// Maximum size of a client message.
    message_bytes_max: usize,
    /// The threshold for logging a slow call.
    slow: Duration,
    slow_log: LogThrottle,
}

impl Instrumentation {
    /// Creates a layer that records into `calls`.
    pub fn new(handle: &Handle, calls: &Arc<Calls>) -> Self {
        let shared = Shared {
            handle: handle.clone(),
            calls: calls.clone(),
            message_bytes_max: super::message_bytes_max(handle),
            slow: Duration::from_millis(handle.options().warning_unary_request_duration_ms),
            slow_log: LogThrottle::default(),
        };
        Self { shared: Arc::new(shared) }
    }
}

impl<S> Layer<S> for Instrumentation {
    type Service = Instrumented<S>;

    fn layer(&self, inner: S) -> Instrumented<S> {
        Instrumented { inner, shared: self.shared.clone() }
    }
}

/// A service wrapped by the instrumentation layer.
#[derive(Clone)]
pub struct Instrumented<S> {
    inner: S,
    shared: Arc<Shared>,
}

impl<S, In, Out> Service<Request<In>> for Instrumented<S>
where
    S: Service<Request<CountedBody<In>>, Response = Response<Out>>,
    S::Future: Send + 'static,
    S::Error: 'static,
{
    type Response = Response<CountedBody<Out>>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Self::Response, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<In>) -> Self::Future {
        let Some(method) = self.shared.calls.method(request.uri().path()) else {
            // Methods outside the etcd API have no counters.
            let response = self.inner.call(request.map(|body| CountedBody::new(body, Side::Uncounted(None))));
            return Box::pin(
                async move { Ok(response.await?.map(|body| CountedBody::new(body, Side::Unknown))) },
            );
        };
        let call = Arc::new(Call {
            method: method.clone(),
            begun: Instant::now(),
            context: Arc::default(),
            received_bytes: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
            shared: self.shared.clone(),
        });
        method.started.inc();
        let span = tracing::debug_span!("call", service = method.service, method = method.name);
        let end = CompletionGuard { call: call.clone(), code: None };
        let response =
            self.inner.call(request.map(|body| CountedBody::new(body, Side::Request(call.clone(), None))));
        let response = async move {
            let mut end = end;
            let response = in_context(call.context.clone(), response).await?;
            // An error response without a body carries its status code in the headers.
            end.read(response.headers());
            Ok(response.map(|body| CountedBody::new(body, Side::Response(end))))
        };
        // Even a disabled span adds overhead to each poll.
        if span.is_disabled() { Box::pin(response) } else { Box::pin(response.instrument(span)) }
    }
}

/// The state of an in-flight call.
struct Call {
    method: Arc<Method>,
    begun: Instant,
    context: Arc<RequestContext>,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    shared: Arc<Shared>,
}

impl Call {
    fn ended(&self, code: Code) {
        let took = self.begun.elapsed();
        self.method.ended(code, took);
        if self.method.is_unary() && took >= self.shared.slow {
            self.log_slow(took, code);
        }
    }

    /// Logs a slow call with a breakdown of its wait times.
    fn log_slow(&self, took: Duration, code: Code) {
        let Some(left_out) = self.shared.slow_log.pass() else { return };
        let handle = &self.shared.handle;
        let waited = self.context.waited();
        let of = |timed: &raft::metrics::Timed| {
            let (begin, end) = waited.proposed.unwrap_or((self.begun, self.begun));
            timed.recent.within(begin, end)
        };
        let (sync, apply) = (of(handle.raft().metrics().syncs()), of(&handle.machine().metrics().applies));
        // The rest of the proposal's latency was spent in queues, on the network or on other members.
        let elsewhere = waited.propose.saturating_sub(sync + apply);
        tracing::warn!(
            service = self.method.service,
            method = self.method.name,
            ?code,
            took_ms = took.as_millis(),
            request_bytes = self.received_bytes.load(Ordering::Relaxed),
            response_bytes = self.sent_bytes.load(Ordering::Relaxed),
            revision = handle.revision().0,
            confirm_ms = waited.read_index.as_millis(),
            propose_ms = waited.propose.as_millis(),
            queue_and_quorum_ms = elsewhere.as_millis(),
            sync_ms = sync.as_millis(),
            apply_ms = apply.as_millis(),
            read_ms = waited.read.as_millis(),
            left_out,
            "request took too long"
        );
    }
}

/// Records a call's completion on drop. A missing code means that the client canceled.
struct CompletionGuard {
    call: Arc<Call>,
    code: Option<Code>,
}

impl CompletionGuard {
    fn read(&mut self, headers: &HeaderMap) {
        if let Some(code) = headers.get("grpc-status") {
            self.code = Some(Code::from_bytes(code.as_bytes()));
        }
    }
}

impl Drop for CompletionGuard {
    fn drop(&mut self) {
        self.call.ended(self.code.unwrap_or(Code::Cancelled));
    }
}

/// The role of a body in a call.
enum Side {
    Request(Arc<Call>, Option<Pin<Box<Sleep>>>),
    /// A request to a non-etcd service. All of these take a single message.
    Uncounted(Option<Pin<Box<Sleep>>>),
    Response(CompletionGuard),
    Unknown,
}

/// Data from a large response. Keeps the memory reservation alive until the last byte is sent, which may be
/// long after the body stream ends.
struct ReservedBytes(
    Bytes,
    #[expect(dead_code, reason = "it keeps the memory reserved")] Arc<RequestContext>,
);

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// A body whose messages are counted.
pub struct CountedBody<B> {
    inner: B,
    side: Side,
    messages: Messages,
    /// The remainder of a large response frame. It is passed on in chunks, because the connection buffers
    /// everything until the client reads it.
    rest: Bytes,
}

impl<B> CountedBody<B> {
    fn new(inner: B, side: Side) -> Self {
        Self { inner, side, messages: Messages::default(), rest: Bytes::new() }
    }

    /// Takes the next chunk of a large frame.
    fn next_chunk(&mut self) -> Frame<Bytes> {
        Frame::data(self.rest.split_to(self.rest.len().min(RESPONSE_CHUNK_BYTES)))
    }

    /// Counts the messages in a body chunk. Rejects oversized client messages here, because tonic's error
    /// text differs from etcd's.
    fn count(&mut self, data: &Bytes) -> Result<(), Status> {
        let (MessageStarts { count, longest }, bytes) = (self.messages.feed(data), data.len() as u64);
        match &self.side {
            Side::Request(call, _) => {
                call.method.received.inc_by(count);
                call.received_bytes.fetch_add(bytes, Ordering::Relaxed);
                call.shared.calls.received_bytes.inc_by(bytes);
                let max = call.shared.message_bytes_max;
                if longest > max {
                    let words = format!("grpc: received message larger than max ({longest} vs. {max})");
                    return Err(Status::resource_exhausted(words));
                }
            }
            Side::Response(CompletionGuard { call, .. }) => {
                call.method.sent.inc_by(count);
                call.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
                call.shared.calls.sent_bytes.inc_by(bytes);
            }
            Side::Uncounted(_) | Side::Unknown => {}
        }
        Ok(())
    }

    /// Extends a running timeout by the time that these bytes may take on a slow link.
    fn extend_timeout(&mut self, bytes: usize) {
        if let Side::Request(_, Some(timeout)) | Side::Uncounted(Some(timeout)) = &mut self.side {
            let earned = Duration::from_secs(bytes as u64) / REQUEST_BODY_BYTES_PER_S_MIN;
            let deadline =
                (timeout.deadline() + earned).min(tokio::time::Instant::now() + REQUEST_BODY_TIMEOUT);
            timeout.as_mut().reset(deadline);
        }
    }

    /// Fails if a request, or the rest of a partially received stream message, does not arrive in time.
    /// Without a timeout, the partial data could stay in memory indefinitely.
    fn check_timeout(&mut self, context: &mut Context<'_>) -> Result<(), Status> {
        let has_begun = self.messages.has_begun();
        let (timeout, is_awaited) = match &mut self.side {
            Side::Request(call, timeout) => (timeout, has_begun || call.method.takes_one_message()),
            Side::Uncounted(timeout) => (timeout, true),
            Side::Response(_) | Side::Unknown => return Ok(()),
        };
        if !is_awaited {
            *timeout = None;
            return Ok(());
        }
        let timeout = timeout.get_or_insert_with(|| Box::pin(tokio::time::sleep(REQUEST_BODY_TIMEOUT)));
        match timeout.as_mut().poll(context) {
            Poll::Ready(()) => Err(Status::deadline_exceeded("timed out receiving the request")),
            Poll::Pending => Ok(()),
        }
    }
}

impl<B> Body for CountedBody<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if !self.rest.is_empty() {
            return Poll::Ready(Some(Ok(self.next_chunk())));
        }
        match Pin::new(&mut self.inner).poll_frame(context) {
            Poll::Pending => match self.check_timeout(context) {
                Ok(()) => Poll::Pending,
                Err(late) => Poll::Ready(Some(Err(late))),
            },
            Poll::Ready(Some(Ok(frame))) => {
                if let Some(data) = frame.data_ref() {
                    self.extend_timeout(data.len());
                    if let Err(refusal) = self.count(data) {
                        return Poll::Ready(Some(Err(refusal)));
                    }
                } else if let (Some(trailers), Side::Response(end)) = (frame.trailers_ref(), &mut self.side) {
                    end.read(trailers);
                }
                match (frame.into_data(), &self.side) {
                    (Ok(data), Side::Response(CompletionGuard { call, .. }))
                        if data.len() > RESPONSE_STEP_BYTES =>
                    {
                        self.rest = Bytes::from_owner(ReservedBytes(data, call.context.clone()));
                        Poll::Ready(Some(Ok(self.next_chunk())))
                    }
                    (Ok(data), _) => Poll::Ready(Some(Ok(Frame::data(data)))),
                    (Err(other), _) => Poll::Ready(Some(Ok(other))),
                }
            }
            Poll::Ready(Some(Err(error))) => Poll::Ready(Some(Err(Status::from_error(error.into())))),
            Poll::Ready(None) => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.inner.size_hint()
    }
}

/// Tracks message boundaries. Each gRPC message has a five-byte header: a flag and the length.
#[derive(Default)]
struct Messages {
    /// The number of header bytes received.
    head: usize,
    length: u32,
    /// The remaining bytes of the current message.
    left: usize,
}

const HEAD_BYTES: usize = 5;

/// The messages that start in a body chunk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct MessageStarts {
    count: u64,
    /// The length of the largest message.
    longest: usize,
}

impl Messages {
    /// Whether a message is partially received.
    fn has_begun(&self) -> bool {
        self.head > 0 || self.left > 0
    }

    /// Scans a body chunk and returns the messages that start in it.
    fn feed(&mut self, data: &Bytes) -> MessageStarts {
        let (mut rest, mut begun) = (&data[..], MessageStarts::default());
        while !rest.is_empty() {
            if self.left > 0 {
                let some = self.left.min(rest.len());
                rest.advance(some);
                self.left -= some;
                continue;
            }
            let byte = rest.get_u8();
            if self.head > 0 {
                self.length = self.length << 8 | u32::from(byte);
            }
            self.head += 1;
            if self.head == HEAD_BYTES {
                let length = self.length as usize;
                begun = MessageStarts { count: begun.count + 1, longest: begun.longest.max(length) };
                *self = Self { left: length, ..Self::default() };
            }
        }
        begun
    }
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt as _, TryStreamExt as _};
    use tonic::service::AxumBody;

    use super::*;

    #[test]
    fn messages_are_counted_regardless_of_chunking() {
        let mut stream = Vec::new();
        for length in [0_u32, 1, 300, 70_000] {
            stream.push(0);
            stream.extend_from_slice(&length.to_be_bytes());
            stream.resize(stream.len() + length as usize, 7);
        }
        for size in [1, 2, 3, 5, 7, 1000, stream.len()] {
            let mut messages = Messages::default();
            let begun = stream.chunks(size).map(|piece| messages.feed(&Bytes::copy_from_slice(piece)));
            let begun = begun.reduce(|all, some| MessageStarts {
                count: all.count + some.count,
                longest: all.longest.max(some.longest),
            });
            assert_eq!(begun, Some(MessageStarts { count: 4, longest: 70_000 }), "in pieces of {size}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_times_out_only_below_the_minimum_rate() {
        let rate = REQUEST_BODY_BYTES_PER_S_MIN as usize;
        for (bytes_per_s, is_received) in [(rate, true), (rate / 2, false)] {
            let chunks = futures::stream::iter(0..60).then(move |_| async move {
                tokio::time::sleep(Duration::from_secs(1)).await;
                Ok::<_, Status>(Bytes::from(vec![0; bytes_per_s]))
            });
            let body = CountedBody::new(AxumBody::from_stream(chunks), Side::Uncounted(None));
            let received = AxumBody::new(body).into_data_stream().try_collect::<Vec<_>>().await;
            assert_eq!(received.is_ok(), is_received, "{bytes_per_s}");
        }
    }
}
