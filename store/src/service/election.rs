//! etcd's Election service: clients elect a leader among themselves. This has nothing to do with the leader of the
//! members.

use std::pin::Pin;

use futures::{Stream, StreamExt, stream};
use proto::etcd::v3electionpb as pb;
use store_client::{Error, KeyRange, Kv, LeaseId, Op, Revision, Txn, Watch, WatchMessage};
use tonic::{Request, Response, Status};

use super::authentication::Allow;
use super::wait_queue::{self, QueueKey};
use super::{Answer, Api, error};

/// The revisions at which the key of the leader that was sent last was created and changed.
type Seen = Option<(Revision, Revision)>;

fn queue_key(leader: Option<pb::LeaderKey>) -> Result<QueueKey, Status> {
    let leader = leader.ok_or_else(error::missing_leader_key)?;
    Ok(QueueKey { key: leader.key, created: Revision(leader.rev), lease: LeaseId(leader.lease) })
}

impl Api {
    async fn proclaim_value(&self, key: &QueueKey, value: bytes::Bytes) -> Result<Revision, Status> {
        let put = Op::put_leased(key.key.clone(), value, key.lease);
        let txn = Txn { compare: vec![key.exists()], success: vec![put], failure: vec![] };
        let result = self.handle.txn(txn).await.map_err(error::status)?;
        if !result.succeeded {
            return Err(error::not_leader());
        }
        Ok(result.revision)
    }

    /// Waits for the next change of an election: another leader than the one seen last, or another value of the same
    /// leader.
    async fn next_leader(self, name: bytes::Bytes, seen: Seen) -> Result<(pb::LeaderResponse, Seen), Error> {
        loop {
            let (revision, first) = wait_queue::first(&self.handle, &name).await?;
            let now = first.as_ref().map(|kv| (kv.create_revision, kv.mod_revision));
            if let Some(kv) = first
                && now != seen
            {
                let kv = Some(kv.into());
                return Ok((pb::LeaderResponse { header: self.header(revision), kv }, now));
            }
            let keys = KeyRange::prefix(wait_queue::prefix(&name));
            let watch = Watch { keys, start: Revision(revision.0 + 1), prev_kv: false, progress: false };
            let mut changes = self.handle.watch(watch).await?;
            while let Some(message) = changes.next().await {
                match message {
                    Ok(WatchMessage::Changes { .. }) | Err(Error::Compacted { .. } | Error::Slow) => break,
                    Ok(WatchMessage::Created { .. } | WatchMessage::Progress { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
        }
    }
}

#[tonic::async_trait]
impl pb::election_server::Election for Api {
    /// Answers when the caller leads. If the caller is a candidate already, with the same lease, this changes its
    /// value.
    async fn campaign(&self, request: Request<pb::CampaignRequest>) -> Answer<pb::CampaignResponse> {
        let api = self.authorize(&request, Allow::ByKeys).await?;
        let pb::CampaignRequest { name, lease, value } = request.into_inner();
        let (key, guard) =
            QueueKey::put(&api.handle, &name, LeaseId(lease), value).await.map_err(error::status)?;
        let revision = key.wait(&api.handle, &name, guard).await?;
        let leader = pb::LeaderKey { name, rev: key.created.0, lease: key.lease.0, key: key.key };
        Ok(Response::new(pb::CampaignResponse { header: self.header(revision), leader: Some(leader) }))
    }

    async fn proclaim(&self, request: Request<pb::ProclaimRequest>) -> Answer<pb::ProclaimResponse> {
        let api = self.authorize(&request, Allow::ByKeys).await?;
        let request = request.into_inner();
        let revision = api.proclaim_value(&queue_key(request.leader)?, request.value).await?;
        Ok(Response::new(pb::ProclaimResponse { header: self.header(revision) }))
    }

    async fn leader(&self, request: Request<pb::LeaderRequest>) -> Answer<pb::LeaderResponse> {
        let api = self.authorize(&request, Allow::ByKeys).await?;
        let name = request.into_inner().name;
        let (revision, first) = wait_queue::first(&api.handle, &name).await.map_err(error::status)?;
        let kv = first.ok_or_else(error::no_elected_leader)?;
        let kv = Some(kv.into());
        Ok(Response::new(pb::LeaderResponse { header: self.header(revision), kv }))
    }

    type ObserveStream = Pin<Box<dyn Stream<Item = Result<pb::LeaderResponse, Status>> + Send>>;

    /// Sends each leader and each value, from the present one on. As in etcd, a value that is replaced at once may be
    /// left out.
    async fn observe(&self, request: Request<pb::LeaderRequest>) -> Answer<Self::ObserveStream> {
        let api = self.authorize(&request, Allow::ByKeys).await?.into_owned();
        let name = request.into_inner().name;
        let news = stream::try_unfold(None, move |seen| {
            let (api, name) = (api.clone(), name.clone());
            async move { api.next_leader(name, seen).await.map(Some).map_err(error::status) }
        });
        Ok(Response::new(Box::pin(news)))
    }

    async fn resign(&self, request: Request<pb::ResignRequest>) -> Answer<pb::ResignResponse> {
        let api = self.authorize(&request, Allow::ByKeys).await?;
        let key = queue_key(request.into_inner().leader)?;
        let revision = key.delete(&api.handle).await.map_err(error::status)?;
        Ok(Response::new(pb::ResignResponse { header: self.header(revision) }))
    }
}
