//! etcd's Maintenance service: status, alarms, hashes, snapshots and moving the leader.

use std::pin::Pin;

use futures::{Stream, StreamExt};
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::downgrade_request::DowngradeAction;
use raft::MemberId;
use store_client::Revision;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::authentication::{Allow, Needs};
use super::{Api, ETCD_CLUSTER_VERSION, ETCD_VERSION, error};
use crate::backup::{ACCEPTS_COMPRESSED, WANTS_IMAGE};
use crate::member::alarms;

fn alarm_member((member_id, alarm): (u64, u8)) -> pb::AlarmMember {
    pb::AlarmMember { member_id, alarm: alarm.into() }
}

impl Api {
    /// Hashes the local state for root. Returns the hash, the compacted revision and the hashed revision.
    async fn hash_at<T: Sync>(
        &self,
        request: &Request<T>,
        revision: Revision,
    ) -> Result<(u32, Revision, Revision), Status> {
        let api = self.authorize_with(request, Allow::Root, Needs::ReadyVoter).await?;
        let hashed = api.handle.maintenance().hash(revision).await;
        // An empty store has the hash 0, which JSON would omit. etcd reports the checksum of its bucket's name.
        let hashed = hashed.map(|(hash, compacted, revision)| {
            (if hash == 0 { crc32c::crc32c(b"key") } else { hash }, compacted, revision)
        });
        api.handle.auth().require_root_after_read().await.and(hashed).map_err(error::status)
    }
}

#[tonic::async_trait]
impl pb::maintenance_server::Maintenance for Api {
    /// Lists, raises or clears alarms. Unlike in etcd, an automatic alarm clears itself once its cause is
    /// gone. If it is cleared manually while the cause persists, it is raised again.
    async fn alarm(&self, request: Request<pb::AlarmRequest>) -> Result<Response<pb::AlarmResponse>, Status> {
        use pb::alarm_request::AlarmAction;
        let is_get = request.get_ref().action == i32::from(AlarmAction::Get);
        if is_get {
            self.handle.maintenance().prepare_alarm_list().await;
        }
        let (allow, needs) =
            if is_get { (Allow::AnyUser, Needs::ReadyVoter) } else { (Allow::Root, Needs::Latest) };
        let api = self.authorize_with(&request, allow, needs).await?;
        let pb::AlarmRequest { action, member_id, alarm } = request.into_inner();
        let kind = u8::try_from(alarm).unwrap_or(u8::MAX);
        let known = [alarms::NO_SPACE, alarms::CORRUPT].contains(&kind);
        let concerned = match AlarmAction::try_from(action) {
            Ok(AlarmAction::Get) => api
                .handle
                .maintenance()
                .alarms()
                .into_iter()
                .filter(|(_, raised)| kind == 0 || *raised == kind)
                .collect(),
            Ok(AlarmAction::Activate) if known => {
                api.handle.maintenance().raise_alarm(member_id, kind).await.map_err(error::status)?;
                vec![(member_id, kind)]
            }
            Ok(AlarmAction::Deactivate) if known => {
                let ended =
                    api.handle.maintenance().end_alarm(member_id, kind).await.map_err(error::status)?;
                if ended { vec![(member_id, kind)] } else { Vec::new() }
            }
            // etcd ignores unknown alarm types and actions.
            Ok(AlarmAction::Activate | AlarmAction::Deactivate) | Err(_) => Vec::new(),
        };
        let alarms = concerned.into_iter().map(alarm_member).collect();
        Ok(Response::new(pb::AlarmResponse { header: self.header_now(), alarms }))
    }

    async fn status(
        &self,
        request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        self.authorize_with(&request, Allow::AnyUser, Needs::Nothing).await?;
        let status = self.handle.raft().status();
        let size = i64::try_from(self.handle.machine().engine().size_bytes()).unwrap_or(i64::MAX);
        let mut errors = Vec::new();
        if status.leader.is_none() {
            errors.push("etcdserver: no leader".to_owned());
        } else if !self.handle.is_ready() {
            errors.push(error::not_ready().message().to_owned());
        }
        errors.extend(self.handle.maintenance().alarms().into_iter().map(|(member, kind)| {
            let kind = pb::AlarmType::try_from(i32::from(kind)).unwrap_or_default();
            format!("memberID:{member} alarm:{} ", kind.as_str_name())
        }));
        Ok(Response::new(pb::StatusResponse {
            header: self.header_now(),
            version: ETCD_VERSION.to_owned(),
            db_size: size,
            leader: status.leader.map_or(0, |leader| leader.0),
            raft_index: status.committed.0,
            raft_term: status.term.0,
            raft_applied_index: status.applied.0,
            errors,
            db_size_in_use: size,
            is_learner: status.members.get(&status.id).is_some_and(|(_, voter)| !voter),
            storage_version: ETCD_VERSION.to_owned(),
            db_size_quota: i64::try_from(self.handle.maintenance().quota_bytes()).unwrap_or(i64::MAX),
            // Go clients dereference this field without a nil check.
            downgrade_info: Some(pb::DowngradeInfo::default()),
        }))
    }

    /// A no-op, because compaction reclaims space automatically. As in etcd, the response has no header.
    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        self.authorize_with(&request, Allow::Root, Needs::ReadyVoter).await?;
        Ok(Response::new(pb::DefragmentResponse { header: None }))
    }

    async fn hash(&self, request: Request<pb::HashRequest>) -> Result<Response<pb::HashResponse>, Status> {
        let (hash, _, revision) = self.hash_at(&request, Revision(0)).await?;
        Ok(Response::new(pb::HashResponse { header: self.header(revision), hash }))
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        let (hash, compacted, revision) =
            self.hash_at(&request, Revision(request.get_ref().revision)).await?;
        Ok(Response::new(pb::HashKvResponse {
            header: self.header_now(),
            hash,
            // -1 means that nothing was compacted yet.
            compact_revision: if compacted.0 == 0 { -1 } else { compacted.0 },
            hash_revision: revision.0,
        }))
    }

    type SnapshotStream = Pin<Box<dyn Stream<Item = Result<pb::SnapshotResponse, Status>> + Send>>;

    /// Streams a snapshot in etcd's format, or an [image](crate::backup::image) if the client requests one.
    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        // Recovery needs a snapshot of a member that has lost its quorum. With a quorum, the member catches
        // up first, so the caller is checked again for each piece.
        let caller = self.authorize_with(&request, Allow::Root, Needs::Ready).await?.handle.clone();
        let pieces = match request.metadata().get(WANTS_IMAGE) {
            Some(accepted) if accepted == ACCEPTS_COMPRESSED => self.handle.maintenance().image().await,
            Some(_) => self.handle.maintenance().plain_image().await,
            None => self.handle.maintenance().etcd_snapshot().await,
        };
        let pieces = ReceiverStream::new(pieces.map_err(error::status)?);
        let pieces = pieces.then(move |piece| {
            let caller = caller.clone();
            async move { caller.auth().require_root_after_read().await.and(piece) }
        });
        let responses = pieces.map(|piece| {
            let (blob, remaining_bytes) = piece.map_err(error::status)?;
            let version = ETCD_VERSION.to_owned();
            // As in etcd, the responses have no header.
            Ok(pb::SnapshotResponse { header: None, remaining_bytes, blob, version })
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        // As in etcd, the leader acts on its own state. A follower forwards the call, so it must catch up.
        let needs = if self.handle.leadership_now().is_self { Needs::ReadyVoter } else { Needs::Latest };
        self.authorize_with(&request, Allow::Root, needs).await?;
        let target = MemberId(request.into_inner().target_id);
        if !self.handle.raft().status().members.get(&target).is_some_and(|(_, voter)| *voter) {
            return Err(Status::failed_precondition("etcdserver: bad leader transferee"));
        }
        let moved = self.handle.raft().transfer_leadership(target).await;
        moved.map_err(|error| error::membership(error.into()))?;
        Ok(Response::new(pb::MoveLeaderResponse { header: self.header_now() }))
    }

    /// Unsupported, because there is no older API version. See [`level`](crate::level) for mixed-version
    /// clusters.
    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        self.authorize(&request, Allow::Root).await?;
        let request = request.into_inner();
        match request.action() {
            // As in etcd, this succeeds even if there is nothing to cancel.
            DowngradeAction::Cancel => Ok(Response::new(pb::DowngradeResponse {
                header: self.header_now(),
                version: ETCD_CLUSTER_VERSION.to_owned(),
            })),
            DowngradeAction::Validate | DowngradeAction::Enable => Err(match is_version(&request.version) {
                true => Status::invalid_argument("etcdserver: invalid downgrade target version"),
                false => Status::invalid_argument("etcdserver: wrong downgrade target version format"),
            }),
        }
    }
}

/// Whether a string consists of two or three dot-separated numbers.
fn is_version(text: &str) -> bool {
    let parts: Vec<_> = text.split('.').collect();
    (2..=3).contains(&parts.len()) && parts.iter().all(|part| part.parse::<u32>().is_ok())
}
