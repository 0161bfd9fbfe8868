//! Decodes inbound peer messages and passes them to openraft.
//!
//! All peer input is validated. This module and [`convert`] reject messages that openraft would treat as an
//! internal bug.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream::FuturesOrdered;
use futures::{StreamExt, TryStreamExt};
use openraft::storage::Snapshot;
use tonic::Status;

use super::convert;
use super::group::Group;
use super::machine::Image;
use crate::codec;
use crate::environment::Work;
use crate::limits;
use crate::member::MemberId;
use crate::network::{Chunks, Frames, PeerHandler, Replies};
use crate::record;
use crate::request::{self, Request, Urgency};
use crate::snapshot::{Receiver, TemporaryImage};

fn malformed(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

fn encoded<T: codec::Encode>(record: &T) -> Bytes {
    Bytes::from(codec::encode(record))
}

/// Handles peer requests for a group.
pub(crate) struct Inbound {
    pub(crate) group: Arc<Group>,
}

#[tonic::async_trait]
impl PeerHandler for Inbound {
    fn is_sole_voter_without(&self, peer: MemberId) -> bool {
        let status = self.group.status();
        let voters = status.members.iter().filter(|(_, (_, votes))| *votes).map(|(id, _)| *id);
        voters.eq([status.id]) && !status.members.contains_key(&peer)
    }

    fn has_followed_leader(&self, ballot: &Bytes) -> bool {
        // Each initial member of a group writes log entry 0 itself, so only a later entry proves that the
        // candidate has followed a leader.
        codec::decode_owned(ballot)
            .is_ok_and(|ballot: record::Ballot| ballot.last.is_some_and(|last| last.index > 0))
    }

    fn append(&self, from: MemberId, without_quorum: bool, frames: Frames) -> Frames {
        let group = Arc::clone(&self.group);
        let raft = &self.group.consensus.raft;
        // Close streams when the group stops. An idle stream would otherwise block server shutdown.
        let ending = &self.group.ending;
        let requests = frames.take_until(ending.clone().cancelled_owned()).scan((), move |(), frame| {
            let request = frame.and_then(|frame| {
                if group.core_stall.is_stalled() {
                    return Err(Status::unavailable("this member's disk is stalled"));
                }
                let record = codec::decode(&frame).map_err(malformed)?;
                match without_quorum {
                    true => group.leadership.contact().record_leader_without_quorum(),
                    false => group.leadership.contact().record_leader_contact(),
                }
                convert::append(record, &frame).map_err(malformed)
            });
            // An invalid message closes the stream, and the peer opens a new one.
            if let Err(status) = &request {
                tracing::debug!(%from, reason = status.message(), "append stream closed");
            }
            std::future::ready(request.ok())
        });
        raft.stream_append(requests)
            .take_until(ending.clone().cancelled_owned())
            .map(|response| {
                response.map(|response| encoded(&convert::appended_record(&response))).map_err(stopped)
            })
            .boxed()
    }

    async fn vote(&self, frame: Bytes) -> Result<Bytes, Status> {
        let ballot = codec::decode_owned(&frame).map_err(malformed)?;
        let call = self.group.consensus.raft.vote(convert::ballot(ballot));
        let response = self.group.consensus.log_filter.apply(call).await.map_err(stopped)?;
        Ok(encoded(&convert::ballot_response_record(&response)))
    }

    async fn pre_vote(&self, frame: Bytes) -> Result<Bytes, Status> {
        let ballot = codec::decode_owned(&frame).map_err(malformed)?;
        let call = self.group.consensus.raft.pre_vote(convert::ballot(ballot));
        let response = self.group.consensus.log_filter.apply(call).await.map_err(stopped)?;
        Ok(encoded(&convert::ballot_response_record(&response)))
    }

    async fn transfer_leader(&self, frame: Bytes) -> Result<Bytes, Status> {
        let transfer = convert::transfer(codec::decode_owned(&frame).map_err(malformed)?);
        let call = self.group.consensus.raft.handle_transfer_leader(transfer);
        let response = self.group.consensus.log_filter.apply(call).await.map_err(stopped)?;
        Ok(encoded(&convert::transfer_response_record(&response)))
    }

    async fn snapshot(&self, mut chunks: Chunks) -> Result<Bytes, Status> {
        let machine = &self.group.machine;
        let first = chunks.try_next().await?.ok_or_else(|| malformed("no header"))?;
        let header: record::SnapshotHeader = codec::decode_owned(&first.header).map_err(malformed)?;
        let meta = convert::snapshot_meta(&header.position).map_err(malformed)?;
        let (applied, ours) = (header.position.applied, machine.position().applied);
        let contradicts = applied > ours && applied.map(|id| id.index) <= ours.map(|id| id.index);
        if !header.vote.committed || applied.is_some_and(|id| id.term > header.vote.term) || contradicts {
            return Err(malformed(
                "snapshot position is inconsistent with the sender's vote or the local state",
            ));
        }
        let images = machine.images().clone();
        let needed = first.total_bytes.saturating_add(limits::IMAGE_SPARE_BYTES);
        let free = images.free_bytes().map_err(|error| Status::internal(error.to_string()))?;
        if first.total_bytes > 0 && free < needed {
            tracing::warn!(free, needed, "not enough disk space to receive a snapshot");
            return Err(Status::resource_exhausted(format!("{free} bytes are free, {needed} are needed")));
        }
        let image = TemporaryImage { path: images.incoming(), images };
        receive(chunks, &image, machine.work()).await?;
        let Some(image) = machine.prepare_restore(image).await.map_err(stopped)? else {
            tracing::warn!("not enough disk space to install a snapshot");
            return Err(Status::resource_exhausted("not enough disk space to install the snapshot"));
        };
        let snapshot = Snapshot { meta, snapshot: Image::Received(Arc::new(image)) };
        let raft = &self.group.consensus.raft;
        let call = raft.install_full_snapshot(convert::vote(header.vote), snapshot);
        let response = self.group.consensus.log_filter.apply(call).await;
        let response = response.map_err(stopped)?;
        Ok(encoded(&record::SnapshotAck { vote: convert::vote_record(&response.vote) }))
    }

    fn forward(&self, from: MemberId, requests: Vec<Bytes>, urgency: Urgency) -> Result<Replies, Status> {
        let requests = requests.iter().map(|request| {
            let record = codec::decode(request).map_err(malformed)?;
            Ok(Request::from_record(record, request, urgency))
        });
        let requests = requests.collect::<Result<Vec<_>, Status>>()?;
        // A removed member follows this leader until its election timeout, and must not accept writes that it
        // will never apply. The error is retryable, because the sender may also have been added just now.
        if !self.group.consensus.is_member(from) {
            let refusal = encoded(&record::Response::Failed(record::Failure::NoLeader));
            return Ok(futures::stream::repeat(refusal).take(requests.len()).boxed());
        }
        let reply = |request| {
            let group = Arc::clone(&self.group);
            async move { encoded(&request::response_record(&group.perform(request).await)) }
        };
        Ok(requests.into_iter().map(reply).collect::<FuturesOrdered<_>>().boxed())
    }
}

/// Writes the received snapshot chunks to the temporary snapshot directory `image`.
async fn receive(mut chunks: Chunks, image: &TemporaryImage, work: Work) -> Result<(), Status> {
    let root = image.path.clone();
    let mut receiver = blocking(work, move || Receiver::new(root)).await?;
    while let Some(chunk) = chunks.try_next().await? {
        receiver = blocking(work, move || receiver.take(&chunk).map(|()| receiver)).await?;
    }
    match receiver.is_finished() {
        true => Ok(()),
        false => Err(Status::aborted("the snapshot ended early")),
    }
}

async fn blocking<T: Send + 'static>(
    place: Work,
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    let result = place.run(work).await;
    let result = result.map_err(|error| Status::internal(error.to_string()))?;
    // An error here, such as a full disk, fails only this transfer. It is not a fatal storage failure.
    result.map_err(|error| Status::internal(format!("receiving a snapshot: {error}")))
}
