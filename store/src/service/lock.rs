//! etcd's Lock service: locks that a client holds until it unlocks them or its lease expires.

use bytes::Bytes;
use proto::etcd::v3lockpb as pb;
use store_client::{Kv, LeaseId, Op, Txn};
use tonic::{Request, Response};

use super::authentication::Allow;
use super::{Api, GrpcResult, error};
use crate::member::wait_queue::QueueKey;

#[tonic::async_trait]
impl pb::lock_server::Lock for Api {
    /// Returns once the lock is acquired. The lock is held until its key is deleted, either by `Unlock` or
    /// because its lease ends.
    async fn lock(&self, request: Request<pb::LockRequest>) -> GrpcResult<pb::LockResponse> {
        let api = self.authorize(&request, Allow::ByKeys).await?;
        let request = request.into_inner();
        let lease = LeaseId(request.lease);
        let (key, guard) =
            QueueKey::put(&api.handle, &request.name, lease, Bytes::new()).await.map_err(error::status)?;
        let revision = key.wait(&api.handle, &request.name, guard).await.map_err(error::lock_status)?;
        Ok(Response::new(pb::LockResponse { header: self.header(revision), key: key.key }))
    }

    async fn unlock(&self, request: Request<pb::UnlockRequest>) -> GrpcResult<pb::UnlockResponse> {
        let api = self.authorize(&request, Allow::ByKeys).await?;
        let delete = Op::delete(request.into_inner().key);
        let txn = Txn { success: vec![delete], ..Txn::default() };
        let result = api.handle.txn(txn).await.map_err(error::status)?;
        Ok(Response::new(pb::UnlockResponse { header: self.header(result.revision) }))
    }
}
