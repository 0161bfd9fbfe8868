//! Sends a snapshot to a member that needs entries already purged from the log.
//!
//! The snapshot's files are created from the current state of the state machine just before they are sent.

use std::future::Future;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::errors::{ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{NetSnapshot, RPCOption};
use openraft::raft::SnapshotResponse;
use openraft::{OptionalSend, RPCTypes};
use proto::raft::{ForwardRequest, SnapshotChunk};
use tonic::Code;

use super::{Connection, RpcError, malformed, rpc_error};
use crate::adapter::machine::{Image, Machine};
use crate::adapter::{Types, convert};
use crate::codec;
use crate::limits;
use crate::record;
use crate::snapshot;

impl Connection {
    /// Checks that the member responds to an empty request. Connecting is not enough, because the kernel
    /// accepts connections for a paused process.
    async fn ping(&self) -> Result<(), RpcError> {
        let mut client = self.peers.client(self.target, self.lane).map_err(rpc_error)?;
        let cluster_id = self.peers.identity().cluster;
        let nothing = ForwardRequest { cluster_id, payloads: Vec::new() };
        let within = self.peers.first_response_timeout();
        match tokio::time::timeout(within, client.forward(self.peers.request(self.target, nothing))).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(status)) => Err(rpc_error(status.into())),
            Err(_) => Err(Unreachable::from_string("the peer is not responding").into()),
        }
    }

    async fn send_snapshot(&self, vote: VoteOf<Types>, image: Image) -> Result<Bytes, StreamingError<Types>> {
        let Image::Local(machine) = image else {
            let detail = "only the local state can be sent";
            return Err(Unreachable::from_string(detail).into());
        };
        // openraft keeps retrying while a member is unreachable. Ping the member first to avoid creating a
        // snapshot image for each attempt.
        self.ping().await?;
        let chunks =
            futures::stream::once(image_of(machine, vote)).map(futures::stream::iter).flatten().flatten();
        let peer_metrics = self.peer_metrics.clone();
        let chunks = chunks
            .inspect(move |chunk: &SnapshotChunk| peer_metrics.sent(chunk.header.len() + chunk.data.len()));
        let client = self.peers.client(self.target, self.lane);
        let mut client = client.map_err(|error| StreamingError::from(rpc_error(error)))?;
        let request = self.peers.request(self.target, Box::pin(chunks));
        match client.snapshot(request).await {
            Ok(response) => Ok(response.into_inner().payload),
            Err(status) => {
                if status.code() == Code::ResourceExhausted {
                    tracing::warn!(to = %self.target, reason = status.message(), "peer has no disk space for a snapshot");
                    tokio::time::sleep(limits::IMAGE_REFUSED_PAUSE).await;
                }
                Err(rpc_error(status.into()).into())
            }
        }
    }
}

/// Creates a snapshot image of the local state and streams it in chunks. A read error ends the stream early,
/// which the receiver detects.
async fn image_of(machine: Machine, vote: VoteOf<Types>) -> Option<impl Stream<Item = SnapshotChunk>> {
    // Any error has already been reported as a storage failure, which stops this member.
    let checkpoint = machine.checkpoint().await.ok()?;
    if checkpoint.is_none() {
        tracing::warn!("not enough disk space to create a snapshot for a peer");
    }
    let (image, position) = checkpoint?;
    let header = codec::encode(&record::SnapshotHeader { vote: convert::vote_record(&vote), position });
    let chunks = snapshot::chunks(image.path.clone(), header, machine.work());
    // Move the snapshot image into the stream, so that its files are deleted only when the stream is dropped.
    Some(chunks.scan(image, |_image, chunk| {
        let chunk = chunk.inspect_err(|error| tracing::warn!(%error, "failed to read a snapshot image"));
        std::future::ready(chunk.ok())
    }))
}

impl NetSnapshot<Types> for Connection {
    type SnapshotData = Image;

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, Image>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let first = snapshot.meta.last_log_id.as_ref().map_or(0, |id| id.index() + 1);
        let _claim = self.lagging.claim(self.target, first);
        let send =
            tokio::time::timeout(limits::SNAPSHOT_TRANSFER_MAX, self.send_snapshot(vote, snapshot.snapshot));
        let response = tokio::select! {
            closed = cancel => return Err(closed.into()),
            response = send => response,
        };
        let response = response.unwrap_or_else(|_| {
            Err(self.timeout(RPCTypes::InstallSnapshot, limits::SNAPSHOT_TRANSFER_MAX).into())
        });
        let response = response.inspect_err(|_| self.peer_metrics.failed())?;
        let response: record::SnapshotAck =
            codec::decode_owned(&response).map_err(|error| StreamingError::from(malformed(error)))?;
        Ok(SnapshotResponse::new(convert::vote(response.vote)))
    }
}
