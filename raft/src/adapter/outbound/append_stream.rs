//! Sends AppendEntries over one pipelined stream per peer, so requests go out while the peer is still syncing
//! earlier ones.

use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::channel::mpsc;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use openraft::errors::Unreachable;
use openraft::network::{NetStreamAppend, RPCOption};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use openraft::{OptionalSend, RPCTypes};
use parking_lot::Mutex;
use proto::raft::Frame;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::metadata::MetadataValue;
use tonic::{Status, Streaming};

use super::in_flight::InFlight;
use super::{Connection, RpcError, frame, malformed, rpc_error};
use crate::adapter::{Types, convert};
use crate::codec;
use crate::limits;
use crate::metrics::PeerMetrics;
use crate::network::{CallContext, CallError, Lane, OMIT_REPEATS, WITHOUT_QUORUM};

type BoxFuture<'s, T> = futures::future::BoxFuture<'s, T>;

/// An open stream for heartbeats, without a request in flight.
pub(super) struct HeartbeatStream {
    requests: mpsc::Sender<AppendEntriesRequest<Types>>,
    responses: AppendResponses,
    /// A change needs a new stream, which uses renewed credentials and tells the follower of other members'
    /// incarnations (invariant S7).
    context: CallContext,
    /// Whether the stream is marked with [`WITHOUT_QUORUM`].
    without_quorum: bool,
}

impl Connection {
    /// Sends a heartbeat. openraft sends the next one only after this returns, so without a timeout, one slow
    /// response would make the follower start an election.
    async fn heartbeat(
        &mut self,
        request: AppendEntriesRequest<Types>,
        within: Duration,
    ) -> Result<Option<AppendResult<Types>>, RpcError> {
        let reply = tokio::time::timeout(within, self.exchange_heartbeat(request)).await;
        reply.unwrap_or_else(|_| Err(self.timeout(RPCTypes::AppendEntries, within)))
    }

    /// Keeps the stream only after its one request was acknowledged. An error or a cancellation drops it, so
    /// a late response never acknowledges a later heartbeat (invariant S4).
    async fn exchange_heartbeat(
        &mut self,
        request: AppendEntriesRequest<Types>,
    ) -> Result<Option<AppendResult<Types>>, RpcError> {
        let (context, without_quorum) = (self.peers.call_context(), !self.contact.is_in_contact());
        // If the stream broke while it was idle, repeat the heartbeat on a new one.
        if let Some(mut stream) = self.heartbeats.take().filter(|stream| stream.context == context)
            && stream.without_quorum == without_quorum
            && stream.requests.try_send(request.clone()).is_ok()
            && let Some(Ok(reply)) = stream.responses.next(self).await
        {
            self.heartbeats = reply.is_ok().then_some(stream);
            return Ok(Some(reply));
        }
        let (requests, later) = mpsc::channel(1);
        let responses =
            self.open_stream(futures::stream::iter([request]).chain(later), without_quorum).await?;
        let mut stream = HeartbeatStream { requests, responses, context, without_quorum };
        let reply = stream.responses.next(self).await.transpose()?;
        self.heartbeats = matches!(reply, Some(Ok(_))).then_some(stream);
        Ok(reply)
    }

    /// Returns the connection and the response timeout for a new stream. Short timeouts detect a partition
    /// quickly, but on a slow link they would abort every attempt to send the same large append.
    fn next_lane(&self) -> (Lane, Duration) {
        if self.bulk_failed_at.lock().is_some_and(|at| at.elapsed() < limits::BULK_RETRY_PERIOD) {
            (Lane::Snapshot, limits::BULK_APPEND_RESPONSE_TIMEOUT)
        } else {
            (self.lane, limits::APPEND_RESPONSE_TIMEOUT)
        }
    }

    async fn open_stream<S>(&self, input: S, without_quorum: bool) -> Result<AppendResponses, RpcError>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let (lane, timeout) = self.next_lane();
        let mut client = self.peers.client(self.target, lane).map_err(rpc_error)?;
        let in_flight = InFlight::new(timeout);
        let (sent, encoded) = (in_flight.clone(), in_flight.clone());
        // A later request without entries only announces a commit. Its response would repeat the previous
        // one, and openraft does not count it as contact.
        let omits_repeats = self.lane == Lane::Log;
        let mut is_first = true;
        let input = input.inspect(move |request| {
            if std::mem::take(&mut is_first) || !omits_repeats || !request.entries.is_empty() {
                sent.record_request();
            }
        });
        let too_far_behind = match self.lane {
            Lane::Log => self.lagging.register_stream(self.target),
            Lane::Heartbeat | Lane::Snapshot | Lane::Forward => CancellationToken::new(),
        };
        let (requests, input) = Requests::new(input, too_far_behind.child_token());
        let round_trip = (self.lane == Lane::Heartbeat).then(|| RoundTrip::new(self.peer_metrics.clone()));
        let (begun, peer_metrics) = (round_trip.clone(), self.peer_metrics.clone());
        let frames = input.map(move |request| {
            begun.iter().for_each(RoundTrip::begin);
            let frame = frame(&convert::append_record(&request));
            peer_metrics.sent(frame.payload.len());
            encoded.record_size(frame.payload.len());
            frame
        });
        let mut request = self.peers.request(self.target, frames);
        if omits_repeats {
            request.metadata_mut().insert(OMIT_REPEATS, MetadataValue::from(1_u32));
        }
        if without_quorum {
            request.metadata_mut().insert(WITHOUT_QUORUM, MetadataValue::from(1_u32));
        }
        let call = client.append(request);
        let within = self.peers.first_response_timeout();
        let stream = match tokio::time::timeout(within, call).await {
            Ok(Ok(response)) => {
                self.peers.check_response(self.target, response.metadata()).map_err(rpc_error)?;
                response.into_inner()
            }
            Ok(Err(status)) => return Err(rpc_error(status.into())),
            Err(_) => return Err(self.timeout(RPCTypes::AppendEntries, within)),
        };
        Ok(AppendResponses { stream, too_far_behind, in_flight, round_trip, _requests: requests })
    }
}

/// Owns openraft's request stream while the transport reads from it.
///
/// The transport stops polling while the peer's flow control window is full. The stream may hold openraft's
/// log reader at that point, which blocks purging and every later command, so we must be able to drop it.
struct Requests {
    _stream: Arc<dyn Send + Sync>,
    _wake_reader: DropGuard,
}

impl Requests {
    /// Also returns the transport's side, which ends when the owner is dropped or `end` is canceled.
    fn new<S>(stream: S, end: CancellationToken) -> (Self, impl Stream<Item = S::Item>)
    where
        S: Stream + Send + Unpin + 'static,
    {
        let stream = Arc::new(Mutex::new(stream));
        let weak = Arc::downgrade(&stream);
        let reader = futures::stream::poll_fn(move |context| {
            weak.upgrade().map_or(Poll::Ready(None), |stream| stream.lock().poll_next_unpin(context))
        });
        let reader = reader.take_until(end.clone().cancelled_owned());
        (Self { _stream: stream, _wake_reader: end.drop_guard() }, reader)
    }
}

/// Measures heartbeat round-trip time. Only one heartbeat is in flight at a time.
#[derive(Clone)]
struct RoundTrip {
    peer_metrics: Arc<PeerMetrics>,
    begun: Arc<Mutex<Option<Instant>>>,
}

impl RoundTrip {
    fn new(peer_metrics: Arc<PeerMetrics>) -> Self {
        Self { peer_metrics, begun: Arc::default() }
    }

    fn begin(&self) {
        *self.begun.lock() = Some(Instant::now());
    }

    fn end(&self) {
        if let Some(begun) = self.begun.lock().take() {
            self.peer_metrics.record_round_trip(begun.elapsed());
        }
    }
}

/// A peer's responses, in request order.
struct AppendResponses {
    stream: Streaming<Frame>,
    /// Canceled when the peer lags so far behind that it needs a snapshot.
    too_far_behind: CancellationToken,
    in_flight: InFlight,
    round_trip: Option<RoundTrip>,
    /// Ends the corresponding stream of AppendEntries requests on drop.
    _requests: Requests,
}

impl AppendResponses {
    /// Returns the next response for openraft, or `None` if the peer closed the stream.
    async fn next(&mut self, connection: &Connection) -> Option<Result<AppendResult<Types>, RpcError>> {
        let within = self.in_flight.timeout;
        let received = loop {
            let received = tokio::time::timeout(limits::APPEND_RESPONSE_TIMEOUT, self.stream.message()).await;
            if received.is_ok() || self.in_flight.is_overdue(within) {
                break received;
            }
        };
        if !matches!(received, Ok(Ok(Some(_)))) && self.in_flight.is_bulk_overdue() {
            *connection.bulk_failed_at.lock() = Some(tokio::time::Instant::now());
        }
        let Ok(frame) = received else {
            return Some(Err(connection.timeout(RPCTypes::AppendEntries, within)));
        };
        self.in_flight.record_response();
        self.round_trip.iter().for_each(RoundTrip::end);
        let Some(frame) = frame.transpose() else {
            // Returning an error makes openraft recheck the member's progress and find that it needs a
            // snapshot.
            let too_far_behind = self.too_far_behind.is_cancelled();
            return too_far_behind
                .then(|| Err(Unreachable::from_string("the peer is too far behind").into()));
        };
        Some(match frame {
            Ok(frame) => {
                connection.peer_metrics.received(frame.payload.len());
                codec::decode_owned(&frame.payload).map(convert::append_result).map_err(malformed)
            }
            Err(status) => Err(stream_error(status)),
        })
    }
}

fn stream_error(status: Status) -> RpcError {
    match CallError::from(status) {
        // The connection was lost. `Unreachable` makes openraft back off before opening a new stream.
        CallError::Lost(detail) => Unreachable::from_string(detail).into(),
        other => rpc_error(other),
    }
}

impl NetStreamAppend<Types> for Connection {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            // Connect only when there is a request. openraft does not back off after a stream without
            // requests, so a peer that closes every stream would be retried in a busy loop.
            let mut input = input;
            let Some(first) = input.next().await else { return Ok(futures::stream::empty().boxed()) };
            if self.lane == Lane::Heartbeat {
                let reply = self.heartbeat(first, option.hard_ttl()).await;
                let reply = reply.inspect_err(|_| self.peer_metrics.failed())?;
                return Ok(futures::stream::iter(reply.map(Ok)).boxed());
            }
            let input = futures::stream::iter([first]).chain(input);
            let responses =
                self.open_stream(input, false).await.inspect_err(|_| self.peer_metrics.failed())?;
            let connection = &*self;
            let responses = futures::stream::unfold(Some(responses), move |state| async move {
                let mut responses = state?;
                let reply = responses.next(connection).await?;
                if reply.is_err() && !responses.too_far_behind.is_cancelled() {
                    connection.peer_metrics.failed();
                }
                // The stream ends after an error or a rejection.
                let rest = matches!(reply, Ok(Ok(_))).then_some(responses);
                Some((reply, rest))
            });
            Ok(responses.boxed())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requests_are_dropped_even_if_the_transport_does_not_poll_them() {
        let (sender, stream) = mpsc::channel::<()>(1);
        let (requests, reader) = Requests::new(stream, CancellationToken::new());
        assert!(!sender.is_closed());
        drop(requests);
        assert!(sender.is_closed());
        assert_eq!(reader.count().await, 0);
    }
}
