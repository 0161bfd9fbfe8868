//! The gRPC service for peers. It verifies the caller's identity and passes messages to a [`PeerHandler`].

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Poll, ready};

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt};
use proto::raft::peer_server::Peer;
use proto::raft::{ForwardRequest, ForwardResponse, Frame, SnapshotChunk};
use tonic::{Request, Response, Status, Streaming};

use super::incarnations::WrongIncarnation;
use super::{Identity, Incarnations, Suspicion};
use crate::error::Error;
use crate::failure::StorageFailure;
use crate::limits;
use crate::member::MemberId;
use crate::metrics::Metrics;
use crate::metrics::PeerMetrics;
use crate::request::Urgency;

/// Request metadata that asks an append stream to omit each response that equals the previous one.
pub(crate) const OMIT_REPEATS: &str = "kontiki-omit-repeats";

/// Request metadata that marks the heartbeats of a leader that has lost its quorum.
pub(crate) const WITHOUT_QUORUM: &str = "kontiki-without-quorum";

/// Request metadata that marks forwarded commands as [deferrable](Urgency::Deferrable). A leader of an earlier
/// version ignores it, and appends them at once.
pub(crate) const DEFERRABLE: &str = "kontiki-deferrable";

/// A stream of append responses to a peer.
pub(crate) type AppendResponses = Pin<Box<dyn Stream<Item = Result<Frame, Status>> + Send>>;

/// Encoded responses to forwarded requests.
pub(crate) type Replies = BoxStream<'static, Bytes>;

/// Responses to forwarded requests, batched into gRPC messages.
pub(crate) type ReplyMessages = BoxStream<'static, Result<ForwardResponse, Status>>;

/// The payloads of a stream of messages.
pub(crate) type Frames = BoxStream<'static, Result<Bytes, Status>>;

/// A snapshot in chunks.
pub(crate) type Chunks = BoxStream<'static, Result<SnapshotChunk, Status>>;

/// Decodes and handles peer requests, which are opaque to this module.
#[tonic::async_trait]
pub(crate) trait PeerHandler: Send + Sync + 'static {
    /// Whether this member is its group's only voter, and `peer` is not a learner in it.
    fn is_sole_voter_without(&self, peer: MemberId) -> bool;
    /// Whether the candidate that sent this vote request has entries from an elected leader.
    fn has_followed_leader(&self, ballot: &Bytes) -> bool;
    /// Handles a stream of AppendEntries requests and responds in order.
    fn append(&self, from: MemberId, without_quorum: bool, frames: Frames) -> Frames;
    /// Handles a RequestVote request.
    async fn vote(&self, frame: Bytes) -> Result<Bytes, Status>;
    /// Handles a pre-vote request, which checks whether the candidate would get a vote.
    async fn pre_vote(&self, frame: Bytes) -> Result<Bytes, Status>;
    /// Handles a leadership transfer request.
    async fn transfer_leader(&self, frame: Bytes) -> Result<Bytes, Status>;
    /// Receives a snapshot.
    async fn snapshot(&self, chunks: Chunks) -> Result<Bytes, Status>;
    /// Executes forwarded requests and responds in order.
    fn forward(&self, from: MemberId, requests: Vec<Bytes>, urgency: Urgency) -> Result<Replies, Status>;
}

/// The gRPC service that handles requests from other members.
#[derive(Clone)]
pub struct Service {
    identity: Identity,
    incarnations: Incarnations,
    suspicion: Suspicion,
    failure: StorageFailure,
    metrics: Metrics,
    handler: Arc<dyn PeerHandler>,
}

impl Service {
    pub(crate) fn new(
        identity: Identity,
        incarnations: Incarnations,
        suspicion: Suspicion,
        failure: StorageFailure,
        metrics: Metrics,
        handler: Arc<dyn PeerHandler>,
    ) -> Self {
        Self { identity, incarnations, suspicion, failure, metrics, handler }
    }

    /// Verifies a request's identity metadata, and returns the caller's ID and metrics.
    fn admit<T>(&self, request: &Request<T>) -> Result<(MemberId, Arc<PeerMetrics>), Status> {
        self.admit_caller(request, true)
    }

    /// Verifies a vote request. Skips `check_reverted` if the candidate has never followed a leader. Such a
    /// member, for example one that was removed before its first start, sends only vote requests, and they do
    /// not prove that the local disk was rolled back.
    fn admit_candidate(&self, request: &Request<Frame>) -> Result<(MemberId, Arc<PeerMetrics>), Status> {
        let has_taken_part = self.handler.has_followed_leader(&request.get_ref().payload);
        let (from, peer_metrics) = self.admit_caller(request, has_taken_part)?;
        self.suspicion.check(from)?;
        Ok((from, peer_metrics))
    }

    fn admit_caller<T>(
        &self,
        request: &Request<T>,
        has_taken_part: bool,
    ) -> Result<(MemberId, Arc<PeerMetrics>), Status> {
        let admitted = self.identity.admit(request.metadata());
        let admitted = admitted.and_then(|from| {
            if has_taken_part {
                self.check_reverted(from)?;
            }
            let met = super::identity::check_incarnations(request.metadata(), from, &self.incarnations);
            met.map(|()| from).map_err(|wrong| self.refuse(wrong))
        });
        let admitted = admitted.inspect_err(|status| {
            tracing::warn!(reason = status.message(), "rejected a peer request");
        });
        admitted.map(|from| (from, self.metrics.peer(from)))
    }

    /// Detects that this member's disk was rolled back to a state in which it was the sole voter. No member
    /// can join without the sole voter's knowledge, so a request from an unknown member proves the rollback.
    /// This member must then stop (invariant S7): it forms a quorum by itself and may already have committed
    /// entries that conflict with the group's log.
    fn check_reverted(&self, from: MemberId) -> Result<(), Status> {
        if self.incarnations.has_met(from) || !self.handler.is_sole_voter_without(from) {
            return Ok(());
        }
        let detail = format!("the data was reverted to a state from before member {from} joined");
        self.failure.report(&Error::damaged("joining the group", detail.clone()));
        Err(Status::permission_denied(detail))
    }

    /// Rejects a request with an incarnation mismatch. If the mismatch shows that the local member lost its
    /// data, also stops the local member (invariant S7).
    fn refuse(&self, wrong: WrongIncarnation) -> Status {
        match wrong {
            WrongIncarnation::Peer(_) => {}
            WrongIncarnation::Ourselves(_) => {
                self.failure.report(&Error::damaged("joining the group", wrong.to_string()));
            }
        }
        Status::permission_denied(wrong.to_string())
    }

    /// Adds this member's incarnation (the random ID of its log) to a response, so that the peer can detect
    /// whether this member has lost its data.
    fn with_incarnation<T>(&self, mut response: Response<T>) -> Response<T> {
        super::identity::attach_incarnations(response.metadata_mut(), &self.incarnations, |_| false);
        response
    }
}

/// Extracts a request's payload and records its size.
fn received(request: Request<Frame>, from: &PeerMetrics) -> Bytes {
    let payload = request.into_inner().payload;
    from.received(payload.len());
    payload
}

/// Wraps a payload in a response and records its size.
fn frame_response(payload: Bytes, to: &PeerMetrics) -> Response<Frame> {
    to.sent(payload.len());
    Response::new(Frame { payload })
}

#[tonic::async_trait]
impl Peer for Service {
    type AppendStream = AppendResponses;
    type ForwardStream = ReplyMessages;

    async fn append(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let (from, peer_metrics) = self.admit(&request)?;
        let omits_repeats = request.metadata().contains_key(OMIT_REPEATS);
        let without_quorum = request.metadata().contains_key(WITHOUT_QUORUM);
        let (sender, receiver) = (peer_metrics.clone(), peer_metrics);
        let payload = move |frame: Frame| {
            sender.received(frame.payload.len());
            frame.payload
        };
        let suspicion = self.suspicion.clone();
        let frames = request
            .into_inner()
            .map(move |frame| frame.and_then(|frame| suspicion.check(from).map(|()| payload(frame))))
            .boxed();
        let frame = move |payload: Bytes| {
            receiver.sent(payload.len());
            Frame { payload }
        };
        let responses = self.handler.append(from, without_quorum, frames);
        let responses = if omits_repeats { without_repeats(responses) } else { responses };
        let responses: AppendResponses = responses.map(move |response| response.map(&frame)).boxed();
        Ok(self.with_incarnation(Response::new(responses)))
    }

    async fn vote(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let (_, from) = self.admit_candidate(&request)?;
        let voted = self.handler.vote(received(request, &from)).await;
        voted.map(|voted| self.with_incarnation(frame_response(voted, &from)))
    }

    async fn pre_vote(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let (_, from) = self.admit_candidate(&request)?;
        let voted = self.handler.pre_vote(received(request, &from)).await;
        voted.map(|voted| self.with_incarnation(frame_response(voted, &from)))
    }

    async fn transfer_leader(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let (_, from) = self.admit(&request)?;
        let taken = self.handler.transfer_leader(received(request, &from)).await;
        taken.map(|taken| frame_response(taken, &from))
    }

    async fn snapshot(&self, request: Request<Streaming<SnapshotChunk>>) -> Result<Response<Frame>, Status> {
        let (_, from) = self.admit(&request)?;
        let sender = from.clone();
        let chunks = request.into_inner().inspect(move |chunk| {
            sender.received(chunk.as_ref().map_or(0, |chunk| chunk.header.len() + chunk.data.len()));
        });
        let _installing = self.suspicion.track_snapshot();
        let installed = self.handler.snapshot(chunks.boxed());
        let installed = tokio::time::timeout(limits::SNAPSHOT_TRANSFER_MAX, installed).await;
        let late = |_| Err(Status::deadline_exceeded("the snapshot took too long"));
        installed.unwrap_or_else(late).map(|installed| frame_response(installed, &from))
    }

    async fn forward(
        &self,
        request: Request<ForwardRequest>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let (sender, from) = self.admit(&request)?;
        let is_deferrable = request.metadata().contains_key(DEFERRABLE);
        let urgency = if is_deferrable { Urgency::Deferrable } else { Urgency::Immediate };
        let ForwardRequest { cluster_id, payloads } = request.into_inner();
        from.received(payloads.iter().map(Bytes::len).sum());
        if cluster_id != self.identity.cluster {
            return Err(Status::permission_denied("the request is for another cluster"));
        }
        let (count, limit) = (payloads.len(), limits::FORWARD_REQUESTS_MAX);
        if count > limit {
            return Err(Status::invalid_argument(format!("{count} requests in one message exceed {limit}")));
        }
        let replies =
            self.handler.forward(sender, payloads, urgency)?.inspect(move |reply| from.sent(reply.len()));
        let mut messages = batch_responses(replies.boxed()).peekable();
        // Wait for the first message, so that the headers share its packet and wake the peer only once.
        Pin::new(&mut messages).peek().await;
        let mut response = Response::new(messages.boxed());
        self.suspicion.attach(response.metadata_mut());
        Ok(response)
    }
}

fn without_repeats(responses: Frames) -> Frames {
    let mut last = None;
    let is_new =
        move |response: &Bytes| std::future::ready(last.replace(response.clone()).as_ref() != Some(response));
    responses.try_filter(is_new).boxed()
}

/// Batches ready responses into as few messages as the size limit allows.
fn batch_responses(replies: Replies) -> ReplyMessages {
    let mut replies = replies.peekable();
    let messages = futures::stream::poll_fn(move |context| {
        let Some(first) = ready!(replies.poll_next_unpin(context)) else { return Poll::Ready(None) };
        let mut bytes = first.len();
        let mut payloads = vec![first];
        while let Poll::Ready(Some(next)) = Pin::new(&mut replies).poll_peek(context)
            && bytes + next.len() <= limits::FORWARD_BYTES_MAX
        {
            bytes += next.len();
            let Poll::Ready(Some(next)) = replies.poll_next_unpin(context) else { break };
            payloads.push(next);
        }
        Poll::Ready(Some(Ok(ForwardResponse { payloads })))
    });
    messages.boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn responses_are_batched_in_order_and_within_limits() {
        let large = Bytes::from(vec![1; limits::FORWARD_BYTES_MAX]);
        let small = |text: &'static str| Bytes::from_static(text.as_bytes());
        let replies = futures::stream::iter([small("a"), small("b"), large.clone(), small("c")]);
        let late = futures::stream::once(async move {
            tokio::task::yield_now().await;
            small("d")
        });
        let messages = batch_responses(replies.chain(late).boxed());
        let messages: Vec<_> = messages.map(|message| message.unwrap().payloads).collect().await;
        assert_eq!(messages, [vec![small("a"), small("b")], vec![large], vec![small("c")], vec![small("d")]]);
    }
}
