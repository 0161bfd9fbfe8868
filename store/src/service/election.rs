//! etcd's Election service: leader election among clients. Unrelated to Raft leadership.

use std::pin::Pin;

use futures::{Stream, StreamExt};
use proto::etcd::v3electionpb as pb;
use store_client::{LeaseId, Revision};
use tonic::{Request, Response, Status};

use super::authentication::{Allow, needs_leader, while_leader_exists};
use super::{Api, GrpcResult, error};
use crate::member::wait_queue::{self, QueueKey};

fn queue_key(leader: Option<pb::LeaderKey>) -> Result<QueueKey, Status> {
    let leader = leader.ok_or_else(error::missing_leader_key)?;
    Ok(QueueKey { key: leader.key, created: Revision(leader.rev), lease: LeaseId(leader.lease) })
}

#[tonic::async_trait]
impl pb::election_server::Election for Api {
    /// Returns once the caller is the leader. If the caller is already a candidate with the same lease,
    /// updates its value.
    async fn campaign(&self, request: Request<pb::CampaignRequest>) -> GrpcResult<pb::CampaignResponse> {
        let api = self.authorize(&request, Allow::ByKeys).await?;
        self.check_size(request.get_ref())?;
        let pb::CampaignRequest { name, lease, value } = request.into_inner();
        let (key, guard) =
            QueueKey::put(&api.handle, &name, LeaseId(lease), value).await.map_err(error::status)?;
        // Report the revision at which the candidate joined, so that a watch from there misses nothing.
        let revision = guard.written;
        key.wait(&api.handle, &name, guard).await.map_err(error::lock_status)?;
        let leader = pb::LeaderKey { name, rev: key.created.0, lease: key.lease.0, key: key.key };
        Ok(Response::new(pb::CampaignResponse { header: self.header(revision), leader: Some(leader) }))
    }

    async fn proclaim(&self, request: Request<pb::ProclaimRequest>) -> GrpcResult<pb::ProclaimResponse> {
        let api = self.authorize(&request, Allow::ByKeys).await?;
        let request = request.into_inner();
        self.check_size(&request)?;
        let key = queue_key(request.leader)?;
        let revision = key.proclaim(&api.handle, request.value).await.map_err(error::proclaim_status)?;
        Ok(Response::new(pb::ProclaimResponse { header: self.header(revision) }))
    }

    async fn leader(&self, request: Request<pb::LeaderRequest>) -> GrpcResult<pb::LeaderResponse> {
        let api = self.authorize(&request, Allow::ByKeys).await?;
        let name = request.into_inner().name;
        let (revision, first) = wait_queue::first(&api.handle, &name).await.map_err(error::status)?;
        let kv = first.ok_or_else(error::no_elected_leader)?;
        let kv = Some(kv.into());
        Ok(Response::new(pb::LeaderResponse { header: self.header(revision), kv }))
    }

    type ObserveStream = Pin<Box<dyn Stream<Item = Result<pb::LeaderResponse, Status>> + Send>>;

    /// Streams the current leader and later leaders and values. As in etcd, short-lived leaders may be skipped.
    async fn observe(&self, request: Request<pb::LeaderRequest>) -> GrpcResult<Self::ObserveStream> {
        let api = self.authorize(&request, Allow::ByKeys).await?.into_owned();
        let needs_leader = needs_leader(request.metadata());
        let name = request.into_inner().name;
        let news = wait_queue::observe(api.handle.clone(), name, true).map(move |leader| {
            let (revision, kv) = leader.map_err(error::status)?;
            Ok(pb::LeaderResponse { header: api.header(revision), kv: Some(kv.into()) })
        });
        Ok(Response::new(while_leader_exists(&self.handle, needs_leader, Box::pin(news))))
    }

    async fn resign(&self, request: Request<pb::ResignRequest>) -> GrpcResult<pb::ResignResponse> {
        let api = self.authorize(&request, Allow::ByKeys).await?;
        let key = queue_key(request.into_inner().leader)?;
        let revision = key.delete(&api.handle).await.map_err(error::status)?;
        Ok(Response::new(pb::ResignResponse { header: self.header(revision) }))
    }
}
