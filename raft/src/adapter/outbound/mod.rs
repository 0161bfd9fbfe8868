//! Implements openraft's network traits. This module sends votes and leadership transfers, [`append_stream`]
//! sends entries, and [`send_snapshot`] sends snapshots.

mod append_stream;
mod in_flight;
mod send_snapshot;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::RPCTypes;
use openraft::errors::{NetworkError, RPCError, Timeout, Unreachable};
use openraft::network::{Backoff, NetBackoff, NetTransferLeader, NetVote, RPCOption, RaftNetworkFactory};
use openraft::raft::{TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse};
use parking_lot::Mutex;
use proto::raft::Frame;
use tokio::time::Instant;

use self::append_stream::HeartbeatStream;
use super::election_pause::ElectionPause;
use super::group::quorum_contact::QuorumContact;
use super::lagging_peers::LaggingPeers;
use super::{Types, convert};
use crate::codec;
use crate::limits;
use crate::member::{Member, MemberId};
use crate::metrics::PeerMetrics;
use crate::network::{CallError, Lane, Peers};

type RpcError = RPCError<Types>;

/// Creates peer connections for openraft.
#[derive(Clone)]
pub(crate) struct NetworkFactory {
    peers: Peers,
    lagging: LaggingPeers,
    election_pause: ElectionPause,
    contact: Arc<QuorumContact>,
}

impl NetworkFactory {
    pub(super) fn new(
        peers: Peers,
        lagging: LaggingPeers,
        election_pause: ElectionPause,
        contact: Arc<QuorumContact>,
    ) -> Self {
        Self { peers, lagging, election_pause, contact }
    }

    fn connection(&self, target: u64, member: &Member, lane: Lane) -> Connection {
        let target = MemberId(target);
        self.peers.set_url(target, &member.peer_url);
        Connection {
            peers: self.peers.clone(),
            lagging: self.lagging.clone(),
            election_pause: self.election_pause.clone(),
            contact: Arc::clone(&self.contact),
            peer_metrics: self.peers.metrics().peer(target),
            target,
            lane,
            heartbeats: None,
            bulk_failed_at: Mutex::default(),
        }
    }
}

impl RaftNetworkFactory<Types> for NetworkFactory {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, node: &Member) -> Connection {
        self.connection(target, node, Lane::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> Connection {
        self.connection(target, node, Lane::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Member) -> Connection {
        self.connection(target, node, Lane::Snapshot)
    }
}

/// A connection to one member for one class of traffic.
pub(crate) struct Connection {
    peers: Peers,
    lagging: LaggingPeers,
    election_pause: ElectionPause,
    contact: Arc<QuorumContact>,
    peer_metrics: Arc<PeerMetrics>,
    target: MemberId,
    lane: Lane,
    heartbeats: Option<HeartbeatStream>,
    /// When a stream last failed while a large append was overdue.
    bulk_failed_at: Mutex<Option<Instant>>,
}

fn rpc_error(error: CallError) -> RpcError {
    match error {
        // `Unreachable` makes openraft back off before retrying.
        CallError::NotSent(_) | CallError::Foreign(_) => Unreachable::from_string(error).into(),
        CallError::Lost(_) => NetworkError::from_string(error).into(),
    }
}

fn malformed(error: codec::DecodeError) -> RpcError {
    NetworkError::from_string(error).into()
}

fn frame<T: codec::Encode>(record: &T) -> Frame {
    Frame { payload: Bytes::from(codec::encode(record)) }
}

/// The unary RPCs.
#[derive(Clone, Copy)]
enum Call {
    Vote,
    PreVote,
    TransferLeader,
}

impl Connection {
    fn timeout(&self, action: RPCTypes, timeout: Duration) -> RpcError {
        Timeout { action, id: self.peers.identity().member.0, target: self.target.0, timeout }.into()
    }

    async fn call(&self, call: Call, message: Frame, within: Duration) -> Result<Bytes, RpcError> {
        self.peer_metrics.sent(message.payload.len());
        let response = self.exchange(call, message, within).await;
        match &response {
            Ok(response) => self.peer_metrics.received(response.len()),
            Err(_) => self.peer_metrics.failed(),
        }
        response
    }

    async fn exchange(&self, call: Call, message: Frame, within: Duration) -> Result<Bytes, RpcError> {
        // Use the heartbeat connection so that votes do not queue behind log entries.
        let mut client = self.peers.client(self.target, Lane::Heartbeat).map_err(rpc_error)?;
        let request = self.peers.request(self.target, message);
        let response = async {
            match call {
                Call::Vote => client.vote(request).await,
                Call::PreVote => client.pre_vote(request).await,
                Call::TransferLeader => client.transfer_leader(request).await,
            }
        };
        let action = match call {
            Call::Vote | Call::PreVote => RPCTypes::Vote,
            Call::TransferLeader => RPCTypes::TransferLeader,
        };
        match tokio::time::timeout(within, response).await {
            Ok(Ok(response)) => {
                self.peers.check_response(self.target, response.metadata()).map_err(rpc_error)?;
                Ok(response.into_inner().payload)
            }
            Ok(Err(status)) => Err(rpc_error(status.into())),
            Err(_) => Err(self.timeout(action, within)),
        }
    }

    async fn request_vote(
        &self,
        call: Call,
        request: VoteRequest<Types>,
        within: Duration,
    ) -> Result<VoteResponse<Types>, RpcError> {
        let response = self.call(call, frame(&convert::ballot_record(&request)), within).await?;
        codec::decode_owned(&response).map(convert::ballot_response).map_err(malformed)
    }
}

impl NetVote<Types> for Connection {
    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RpcError> {
        // The peer responds only after it has saved its vote.
        self.request_vote(Call::Vote, rpc, option.soft_ttl().max(limits::SLOW_ELECTION_MAX)).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RpcError> {
        if self.election_pause.is_active() {
            return Err(Unreachable::from_string("the previous election may still succeed").into());
        }
        self.request_vote(Call::PreVote, rpc, option.soft_ttl()).await
    }
}

impl NetTransferLeader<Types> for Connection {
    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RpcError> {
        let message = frame(&convert::transfer_record(&req));
        let response = self.call(Call::TransferLeader, message, option.soft_ttl()).await?;
        codec::decode_owned(&response).map(convert::transfer_response).map_err(malformed)
    }
}

impl NetBackoff<Types> for Connection {
    fn backoff(&self) -> Option<Backoff> {
        let mut backoff = limits::PEER_RETRY.backoff();
        Some(Backoff::new(std::iter::repeat_with(move || backoff.next_delay())))
    }
}
