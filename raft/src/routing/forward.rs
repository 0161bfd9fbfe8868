//! Forwards requests to the leader when this member is not the leader.
//!
//! Pending commands are batched into one message, without waiting for more to arrive. Other requests are sent
//! individually, so that a read never waits for commands in the same batch. For the same reason, deferrable
//! commands do not share a message with immediate ones.

use std::collections::VecDeque;

use bytes::Bytes;
use proto::raft::ForwardRequest;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::codec;
use crate::limits;
use crate::member::{Leadership, MemberId};
use crate::network::{CallError, DEFERRABLE, Lane, Peers};
use crate::record::Response;
use crate::request::{Request, Urgency};

type Reply = Result<Bytes, CallError>;

const MEMBER_STOPPING: &str = "this member is stopping";

/// A cheaply cloneable sender that queues requests for the [`ForwardLoop`].
#[derive(Clone)]
pub(crate) struct Forwarder {
    queue: mpsc::Sender<Forwarded>,
}

/// A request queued for forwarding to the leader.
struct Forwarded {
    leader: MemberId,
    request: Bytes,
    /// The urgency of a command, or `None` for a request that needs its own message.
    urgency: Option<Urgency>,
    until: Instant,
    reply: oneshot::Sender<Reply>,
}

/// Sends queued requests in batches and delivers their responses.
pub(crate) struct ForwardLoop {
    queue: mpsc::Receiver<Forwarded>,
    leader: LeaderClient,
}

/// Creates the forwarding queue's sender and worker. `applied` tracks the next log index to apply locally.
pub(crate) fn forwarding(
    peers: Peers,
    leadership: watch::Receiver<Leadership>,
    applied: watch::Receiver<u64>,
) -> (Forwarder, ForwardLoop) {
    let (sender, queue) = mpsc::channel(limits::API_QUEUE_MAX as usize);
    let leader = LeaderClient { peers, leadership, applied };
    (Forwarder { queue: sender }, ForwardLoop { queue, leader })
}

impl Forwarder {
    /// Sends a request to `leader` and returns its response.
    pub(crate) async fn forward(&self, leader: MemberId, request: &Request, until: Instant) -> Reply {
        let (reply, replied) = oneshot::channel();
        let forwarded = Forwarded {
            leader,
            request: codec::encode(&request.as_record()).into(),
            urgency: if let Request::Propose(_, urgency) = request { Some(*urgency) } else { None },
            until,
            reply,
        };
        match timeout_at(until, self.queue.send(forwarded)).await {
            Ok(Ok(())) => {}
            Ok(Err(_closed)) => return Err(CallError::NotSent(MEMBER_STOPPING.into())),
            Err(_) => return Err(CallError::NotSent("the forwarding queue is full".into())),
        }
        match timeout_at(until, replied).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(_dropped)) => Err(CallError::Lost(MEMBER_STOPPING.into())),
            Err(_) => Err(CallError::Lost(format!("timed out waiting for member {leader}"))),
        }
    }
}

impl ForwardLoop {
    /// Runs until `stopped`, then waits for outstanding responses.
    pub(crate) async fn run(mut self, stopped: CancellationToken) {
        let mut calls = JoinSet::new();
        loop {
            let first = tokio::select! {
                biased;
                () = stopped.cancelled() => None,
                first = self.queue.recv() => first,
            };
            let Some(first) = first else { break };
            let mut batch = Batch::of(first);
            // Yield so that other runnable tasks can add their requests to this batch.
            tokio::task::yield_now().await;
            while let Ok(next) = self.queue.try_recv() {
                if let Err(next) = batch.add(next) {
                    let full = std::mem::replace(&mut batch, Batch::of(next));
                    calls.spawn(self.leader.clone().send(full));
                }
            }
            calls.spawn(self.leader.clone().send(batch));
            while calls.try_join_next().is_some() {}
        }
        self.queue.close();
        while let Some(forwarded) = self.queue.recv().await {
            forwarded.respond(Err(CallError::NotSent(MEMBER_STOPPING.into())));
        }
        while calls.join_next().await.is_some() {}
    }
}

impl Forwarded {
    fn respond(self, reply: Reply) {
        // The caller may have been canceled.
        drop(self.reply.send(reply));
    }
}

fn respond_all(completed: &mut VecDeque<(Forwarded, Bytes)>) {
    completed.drain(..).for_each(|(forwarded, payload)| forwarded.respond(Ok(payload)));
}

/// Requests that are sent in one message.
struct Batch {
    leader: MemberId,
    urgency: Option<Urgency>,
    bytes: usize,
    until: Instant,
    requests: VecDeque<Forwarded>,
}

impl Batch {
    fn of(first: Forwarded) -> Self {
        let Forwarded { leader, urgency, until, .. } = first;
        Self { leader, urgency, bytes: first.request.len(), until, requests: VecDeque::from([first]) }
    }

    /// Adds a request, or returns it as the error if it cannot join this batch.
    fn add(&mut self, next: Forwarded) -> Result<(), Forwarded> {
        let bytes = self.bytes + next.request.len();
        let fits = bytes <= limits::FORWARD_BYTES_MAX && self.requests.len() < limits::FORWARD_REQUESTS_MAX;
        if !(fits && self.urgency.is_some() && self.urgency == next.urgency && self.leader == next.leader) {
            return Err(next);
        }
        self.bytes = bytes;
        self.until = self.until.max(next.until);
        self.requests.push_back(next);
        Ok(())
    }
}

/// A cheaply cloneable client that sends batches to the leader.
#[derive(Clone)]
struct LeaderClient {
    peers: Peers,
    leadership: watch::Receiver<Leadership>,
    /// The next log index to apply locally.
    applied: watch::Receiver<u64>,
}

impl LeaderClient {
    /// Sends a batch and delivers a result to each caller.
    async fn send(self, batch: Batch) {
        let Batch { leader, urgency, until, mut requests, .. } = batch;
        let mut completed = VecDeque::new();
        let failed = tokio::select! {
            biased;
            ended = timeout_at(until, self.call(leader, urgency, &mut requests, &mut completed)) => match ended {
                Ok(Ok(())) => CallError::Lost("the leader closed the stream with responses outstanding".into()),
                Ok(Err(failed)) => failed,
                Err(_) => CallError::Lost(format!("timed out waiting for member {leader}")),
            },
            // The connection to a paused or partitioned leader may stay open, so a leader change is the only
            // sign of failure.
            () = self.wait_successor(leader) => CallError::Lost(format!("member {leader} is no longer the leader")),
        };
        // Deliver the responses that were received, even if the call then failed.
        respond_all(&mut completed);
        if !requests.is_empty() {
            self.peers.metrics().peer(leader).failed();
        }
        for forwarded in requests {
            forwarded.respond(Err(failed.clone()));
        }
    }

    /// Sends the requests. Each moves from `requests` to `completed` when its response arrives, and stays
    /// there until it is delivered.
    async fn call(
        &self,
        leader: MemberId,
        urgency: Option<Urgency>,
        requests: &mut VecDeque<Forwarded>,
        completed: &mut VecDeque<(Forwarded, Bytes)>,
    ) -> Result<(), CallError> {
        let cluster_id = self.peers.identity().cluster;
        let payloads: Vec<_> = requests.iter().map(|forwarded| forwarded.request.clone()).collect();
        let bytes: usize = payloads.iter().map(Bytes::len).sum();
        // On a slow link, a large message would delay a ping until the connection is closed, which also fails
        // every other forwarded request.
        let lane = if bytes < limits::BULK_APPEND_BYTES_MIN { Lane::Forward } else { Lane::Snapshot };
        let mut client = self.peers.client(leader, lane)?;
        let peer_metrics = self.peers.metrics().peer(leader);
        peer_metrics.sent(bytes);
        let mut request = self.peers.request(leader, ForwardRequest { cluster_id, payloads });
        if urgency == Some(Urgency::Deferrable) {
            request.metadata_mut().insert(DEFERRABLE, MetadataValue::from_static("true"));
        }
        let mut responses = client.forward(request).await?.into_inner();
        // The leader has received the requests, so any later failure leaves their outcome unknown.
        let lost = |status: Status| CallError::Lost(format!("{}: {}", status.code(), status.message()));
        while let Some(message) = responses.message().await.map_err(lost)? {
            peer_metrics.received(message.payloads.iter().map(Bytes::len).sum());
            for payload in message.payloads {
                let forwarded = requests.pop_front();
                let forwarded = forwarded
                    .ok_or_else(|| CallError::Lost("received more responses than requests".into()))?;
                completed.push_back((forwarded, payload));
            }
            if let Some((_, last)) = completed.back() {
                self.wait_applied(last).await;
            }
            respond_all(completed);
        }
        Ok(())
    }

    /// Waits until a forwarded command is also applied locally, so that each caller is woken only once.
    /// Responses are ordered, so it is enough to wait for the last response in each message. If this member
    /// lags, the callers continue to wait in the router, and this task reads the next message.
    async fn wait_applied(&self, response: &[u8]) {
        if let Ok(Response::Applied { id, .. }) = codec::decode(response) {
            let mut applied = self.applied.clone();
            drop(timeout(limits::LOCAL_APPLY_TIMEOUT, applied.wait_for(|next| *next > id.index)).await);
        }
    }

    /// Waits for a new leader, plus a grace period for the former leader's outstanding responses.
    async fn wait_successor(&self, leader: MemberId) {
        let mut leadership = self.leadership.clone();
        let other = |now: &Leadership| now.leader.is_some_and(|now| now != leader);
        if leadership.wait_for(other).await.is_err() {
            // The group has stopped, so let the call complete or time out.
            return std::future::pending().await;
        }
        tokio::time::sleep(limits::FORMER_LEADER_GRACE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMAND: Option<Urgency> = Some(Urgency::Immediate);

    fn forwarded(leader: u64, bytes: usize, urgency: Option<Urgency>) -> Forwarded {
        let (reply, _replied) = oneshot::channel();
        let request = Bytes::from(vec![0; bytes]);
        Forwarded { leader: MemberId(leader), request, urgency, until: Instant::now(), reply }
    }

    #[test]
    fn only_commands_for_one_leader_share_a_message() {
        let mut batch = Batch::of(forwarded(1, 9, COMMAND));
        assert!(batch.add(forwarded(1, 9, COMMAND)).is_ok());
        assert!(batch.add(forwarded(2, 9, COMMAND)).is_err(), "another leader");
        assert!(batch.add(forwarded(1, 9, None)).is_err(), "a read");
        assert!(batch.add(forwarded(1, 9, Some(Urgency::Deferrable))).is_err(), "a deferrable command");
        assert_eq!((batch.requests.len(), batch.bytes), (2, 18));
        let mut read = Batch::of(forwarded(1, 9, None));
        assert!(read.add(forwarded(1, 9, COMMAND)).is_err());
    }

    #[test]
    fn a_message_is_bounded_by_bytes_and_requests_but_takes_the_largest_command() {
        let mut batch = Batch::of(forwarded(1, limits::FORWARD_BYTES_MAX, COMMAND));
        assert!(batch.add(forwarded(1, 1, COMMAND)).is_err());
        let mut batch = Batch::of(forwarded(1, 0, COMMAND));
        let taken =
            std::iter::repeat_with(|| batch.add(forwarded(1, 0, COMMAND))).take_while(Result::is_ok).count();
        assert_eq!(taken + 1, limits::FORWARD_REQUESTS_MAX);
    }
}
