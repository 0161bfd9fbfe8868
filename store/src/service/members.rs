//! The `kontiki.store.v1.Members` service: peer RPCs other than Raft messages. Not exposed to clients.

use proto::store as pb;
use raft::MemberId;
use store_client::LeaseId;
use tonic::{Request, Response, Status};

use super::{Api, GrpcResult, error};
use crate::member::Verdict;
use crate::member::background::reverted_logs::LAST_INDEX;
use crate::member::bootstrap::replace_damaged::MET;
use crate::mvcc::Revisions;

impl Api {
    /// Rejects requests from another cluster, which may previously have had a member at this address.
    fn check_cluster(&self, cluster_id: u64) -> Result<(), Status> {
        if cluster_id == self.handle.cluster_id() {
            return Ok(());
        }
        Err(Status::failed_precondition(format!("kontiki: this is cluster {:x}", self.handle.cluster_id())))
    }
}

#[tonic::async_trait]
impl pb::members_server::Members for Api {
    async fn level(&self, request: Request<pb::LevelRequest>) -> GrpcResult<pb::LevelResponse> {
        self.check_cluster(request.into_inner().cluster_id)?;
        let mut response = Response::new(pb::LevelResponse { known: self.handle.machine().known_level().0 });
        let (raft, status) = (self.handle.raft(), self.handle.raft().status());
        response.metadata_mut().insert(LAST_INDEX, status.last_index.0.into());
        for id in status.members.keys().filter(|id| raft.has_met(**id)) {
            response.metadata_mut().append(MET, id.0.into());
        }
        Ok(response)
    }

    async fn state_hash(&self, request: Request<pb::StateHashRequest>) -> GrpcResult<pb::StateHashResponse> {
        let pb::StateHashRequest { cluster_id, compacted, revision } = request.into_inner();
        self.check_cluster(cluster_id)?;
        let hash = self.handle.maintenance().hash_for_check(Revisions { current: revision, compacted }).await;
        Ok(Response::new(pb::StateHashResponse { hash: hash.map_err(error::status)? }))
    }

    async fn verdict(&self, request: Request<pb::VerdictRequest>) -> GrpcResult<pb::VerdictResponse> {
        let message = request.into_inner();
        self.check_cluster(message.cluster_id)?;
        let verdict = Verdict {
            hash: message.agreed.then_some(message.hash),
            corrupt: message.corrupt.into_iter().map(MemberId).collect(),
        };
        let revisions = Revisions { current: message.revision, compacted: message.compacted };
        self.handle.maintenance().accept_verdict(revisions, &verdict);
        Ok(Response::new(pb::VerdictResponse {}))
    }

    async fn lease_timer(
        &self,
        request: Request<pb::LeaseTimerRequest>,
    ) -> GrpcResult<pb::LeaseTimerResponse> {
        let pb::LeaseTimerRequest { cluster_id, lease, renew } = request.into_inner();
        self.check_cluster(cluster_id)?;
        let ttl_s = self.handle.own_lease_timer(LeaseId(lease), renew).await;
        Ok(Response::new(pb::LeaseTimerResponse { ttl_s: ttl_s.map_err(error::status)? }))
    }

    async fn replace(&self, request: Request<pb::ReplaceRequest>) -> GrpcResult<pb::ReplaceResponse> {
        let pb::ReplaceRequest { cluster_id, member, peer_url } = request.into_inner();
        self.check_cluster(cluster_id)?;
        let new = self.handle.members().replace(MemberId(member), peer_url).await;
        Ok(Response::new(pb::ReplaceResponse { member: new.map_err(error::membership)?.0 }))
    }
}
