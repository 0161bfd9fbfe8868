//! etcd's Lease service.

use std::pin::{Pin, pin};
use std::sync::Arc;

use futures::{Stream, StreamExt};
use proto::etcd::etcdserverpb as pb;
use store_client::{Error, Kv, LeaseId};
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use super::authentication::{Allow, Needs, needs_leader, while_leader_exists};
use super::{Api, GrpcResult, error};
use crate::limits::{KEEP_ALIVES_PER_STREAM, LEASE_LOG_WAIT};

impl Api {
    /// Catches up before a renewal is authorized. Renewals share log entries, so they are not authorized again
    /// when they are applied.
    ///
    /// A member that follows a leader but lags behind it uses its own users and roles, as in etcd. Otherwise,
    /// one slow or full disk would end the leases of all clients of that member.
    async fn admit_renewal(&self) -> Result<(), Status> {
        let mut admitted = pin!(self.admit(Needs::Latest, false));
        loop {
            match timeout(LEASE_LOG_WAIT, &mut admitted).await {
                Ok(result) => return result,
                Err(_elapsed) if self.handle.leadership_now().leader.is_some() => return Ok(()),
                Err(_elapsed) => {}
            }
        }
    }

    async fn renew(&self, id: i64) -> Result<pb::LeaseKeepAliveResponse, Status> {
        // Build the header before the renewal. If the lease is then revoked, the header must not be newer
        // than the revision that deleted its keys.
        let header = self.header_now();
        let ttl = match self.handle.lease_keep_alive(LeaseId(id)).await {
            Ok(lease) => lease.ttl_s,
            // etcd reports a missing lease as a TTL of 0.
            Err(Error::LeaseNotFound) => 0,
            Err(error) => return Err(error::status(error)),
        };
        Ok(pb::LeaseKeepAliveResponse { header, id, ttl })
    }
}

#[tonic::async_trait]
impl pb::lease_server::Lease for Api {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> GrpcResult<pb::LeaseGrantResponse> {
        let api = self.authorize(&request, Allow::ByKeys).await?;
        let request = request.into_inner();
        let lease = api.handle.lease_grant(LeaseId(request.id), request.ttl).await.map_err(error::status)?;
        Ok(Response::new(pb::LeaseGrantResponse {
            header: self.header_now(),
            id: lease.id.0,
            ttl: lease.ttl_s,
            error: String::new(),
        }))
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> GrpcResult<pb::LeaseRevokeResponse> {
        let api = self.authorize(&request, Allow::ByKeys).await?;
        let id = LeaseId(request.into_inner().id);
        let revision = api.handle.lease_revoke(id).await.map_err(error::status)?;
        Ok(Response::new(pb::LeaseRevokeResponse { header: self.header(revision) }))
    }

    type LeaseKeepAliveStream =
        Pin<Box<dyn Stream<Item = Result<pb::LeaseKeepAliveResponse, Status>> + Send>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> GrpcResult<Self::LeaseKeepAliveStream> {
        let needs_leader = needs_leader(request.metadata());
        self.admit(Needs::ReadyVoter, needs_leader).await?;
        let caller = Arc::new((self.clone(), self.credentials(&request)));
        let responses = request
            .into_inner()
            .map(move |request| {
                let caller = caller.clone();
                async move {
                    let (api, credentials) = &*caller;
                    let id = request?.id;
                    api.admit_renewal().await?;
                    api.authorize_again(credentials).await?.renew(id).await
                }
            })
            .buffered(KEEP_ALIVES_PER_STREAM);
        Ok(Response::new(while_leader_exists(&self.handle, needs_leader, Box::pin(responses))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> GrpcResult<pb::LeaseTimeToLiveResponse> {
        let api = self.authorize(&request, Allow::ByKeys).await?;
        let request = request.into_inner();
        let lease =
            api.handle.lease_time_to_live(LeaseId(request.id), request.keys).await.map_err(error::status)?;
        Ok(Response::new(pb::LeaseTimeToLiveResponse {
            header: self.header_now(),
            id: request.id,
            ttl: lease.ttl_s,
            granted_ttl: lease.granted_ttl_s,
            keys: lease.keys,
        }))
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> GrpcResult<pb::LeaseLeasesResponse> {
        let api = self.authorize(&request, Allow::ByKeys).await?;
        let leases = api.handle.leases().list().await.map_err(error::status)?;
        Ok(Response::new(pb::LeaseLeasesResponse {
            header: self.header_now(),
            leases: leases.into_iter().map(|id| pb::LeaseStatus { id: id.0 }).collect(),
        }))
    }
}
