//! etcd's Cluster service: listing, adding and removing members.

use proto::etcd::etcdserverpb as pb;
use raft::{Member, MemberId};
use tonic::{Request, Response, Status};

use super::authentication::{Allow, Needs};
use super::{Api, GrpcResult, error};

fn member_response(id: MemberId, member: &Member, voter: bool) -> pb::Member {
    pb::Member {
        id: id.0,
        name: member.name.clone(),
        peer_ur_ls: vec![member.peer_url.clone()],
        client_ur_ls: member.client_urls.clone(),
        is_learner: !voter,
    }
}

/// Extracts the peer URL from a request. etcd allows several per member, but Kontiki requires exactly one.
fn peer_url(mut urls: Vec<String>) -> Result<String, Status> {
    match (urls.pop(), urls.is_empty()) {
        (Some(url), true) => Ok(url),
        _ => Err(error::invalid("a member must have exactly one peer URL")),
    }
}

impl Api {
    /// Lists the members with the roles that were requested for them. As in etcd, a member that was added as a
    /// voter is reported as one, although it votes only once it has caught up.
    fn members(&self) -> Vec<pb::Member> {
        self.members_with_voters(&self.handle.members().requested_promotions())
    }

    /// Lists the members, and reports those in `pending` as voters too.
    fn members_with_voters(&self, pending: &[MemberId]) -> Vec<pb::Member> {
        let members = self.handle.raft().status().members;
        members
            .iter()
            .map(|(id, (member, votes))| member_response(*id, member, *votes || pending.contains(id)))
            .collect()
    }

    /// Lists the members after a change that the leader has committed, but this member may not have received.
    async fn members_after_change(&self) -> Vec<pb::Member> {
        // The change has succeeded, so a failure to catch up must not fail the call.
        if let Err(error) = self.handle.read_index().await {
            tracing::debug!(%error, "the member list in the response may lack the change");
        }
        self.members()
    }

    async fn prepare_list(&self, linearizable: bool) -> Result<(), Status> {
        if linearizable {
            // Clients connect to the URLs in this list, so wait until this member's own client URLs have been
            // published.
            self.handle.members().announced().await;
            self.handle.read_index().await.map_err(error::status)?;
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl pb::cluster_server::Cluster for Api {
    async fn member_add(&self, request: Request<pb::MemberAddRequest>) -> GrpcResult<pb::MemberAddResponse> {
        self.authorize(&request, Allow::Root).await?;
        let pb::MemberAddRequest { peer_ur_ls, is_learner, .. } = request.into_inner();
        let added = self.handle.members().add(peer_url(peer_ur_ls)?, is_learner).await;
        let (id, member) = added.map_err(error::membership)?;
        Ok(Response::new(pb::MemberAddResponse {
            header: self.header_now(),
            member: Some(member_response(id, &member, !is_learner)),
            members: self.members_after_change().await,
        }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> GrpcResult<pb::MemberRemoveResponse> {
        self.authorize(&request, Allow::Root).await?;
        let id = MemberId(request.into_inner().id);
        self.handle.members().remove(id).await.map_err(error::membership)?;
        // Do not wait to catch up, which a member that has removed itself never would.
        let mut members = self.members();
        members.retain(|member| member.id != id.0);
        Ok(Response::new(pb::MemberRemoveResponse { header: self.header_now(), members }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> GrpcResult<pb::MemberUpdateResponse> {
        self.authorize(&request, Allow::Root).await?;
        let pb::MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        let updated = self.handle.members().update(MemberId(id), peer_url(peer_ur_ls)?).await;
        updated.map_err(error::membership)?;
        let members = self.members_after_change().await;
        Ok(Response::new(pb::MemberUpdateResponse { header: self.header_now(), members }))
    }

    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> GrpcResult<pb::MemberListResponse> {
        let linearizable = request.get_ref().linearizable;
        let needs = if linearizable { Needs::Latest } else { Needs::ReadyVoter };
        self.authorize_with(&request, Allow::AnyUser, needs).await?;
        if !linearizable {
            // etcd serves no client before it has published its own name and URLs.
            self.handle.members().announced().await;
        }
        self.prepare_list(linearizable).await?;
        Ok(Response::new(pb::MemberListResponse { header: self.header_now(), members: self.members() }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> GrpcResult<pb::MemberPromoteResponse> {
        self.authorize(&request, Allow::Root).await?;
        let id = MemberId(request.into_inner().id);
        self.handle.members().promote(id).await.map_err(error::membership)?;
        let members = self.members_after_change().await;
        Ok(Response::new(pb::MemberPromoteResponse { header: self.header_now(), members }))
    }
}

/// A read-only Cluster service for peers, which need the member list before they join. It rejects membership
/// changes because peer connections are authenticated only by a certificate, without a password.
pub struct ReadOnly(pub(super) Api);

const NOT_HERE: &str = "kontiki: membership changes must be sent to one of the client URLs";

#[tonic::async_trait]
impl pb::cluster_server::Cluster for ReadOnly {
    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> GrpcResult<pb::MemberListResponse> {
        if self.0.handle.raft().is_learner() {
            return Err(error::learner());
        }
        // Do not wait until this member is ready: peers ask before the first election, and during recovery.
        self.0.prepare_list(request.get_ref().linearizable).await?;
        // Peers need to know which members vote now.
        let members = self.0.members_with_voters(&[]);
        Ok(Response::new(pb::MemberListResponse { header: self.0.header_now(), members }))
    }

    async fn member_add(&self, _: Request<pb::MemberAddRequest>) -> GrpcResult<pb::MemberAddResponse> {
        Err(Status::permission_denied(NOT_HERE))
    }

    async fn member_remove(
        &self,
        _: Request<pb::MemberRemoveRequest>,
    ) -> GrpcResult<pb::MemberRemoveResponse> {
        Err(Status::permission_denied(NOT_HERE))
    }

    async fn member_update(
        &self,
        _: Request<pb::MemberUpdateRequest>,
    ) -> GrpcResult<pb::MemberUpdateResponse> {
        Err(Status::permission_denied(NOT_HERE))
    }

    async fn member_promote(
        &self,
        _: Request<pb::MemberPromoteRequest>,
    ) -> GrpcResult<pb::MemberPromoteResponse> {
        Err(Status::permission_denied(NOT_HERE))
    }
}
