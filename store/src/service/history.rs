//! The `kontiki.store.v1.History` service: historical reads, diffs and undelete. It has no etcd equivalent.

use std::pin::Pin;

use futures::{Stream, StreamExt};
use proto::etcd::etcdserverpb;
use proto::store as pb;
use store_client::KeyRange;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::authentication::Allow;
use super::{Api, convert, error};
use crate::history::{Diff, PointInTime, Undelete};
use crate::mvcc::diff::Difference;

fn point_in_time(moment: Option<pb::Moment>) -> PointInTime {
    use pb::moment::Moment as ProtoMoment;
    match moment.and_then(|moment| moment.moment) {
        None => PointInTime::Revision(0),
        Some(ProtoMoment::Revision(revision)) => PointInTime::Revision(revision.max(0)),
        Some(ProtoMoment::UnixMs(time)) => PointInTime::UnixMs(time),
    }
}

/// Converts a key range like etcd does, but allows a range to start at the empty key.
fn keys(key: bytes::Bytes, range_end: bytes::Bytes) -> Result<KeyRange, Status> {
    if key.is_empty() && range_end.is_empty() {
        return Err(error::invalid(store_client::validate::EMPTY_KEY));
    }
    Ok(convert::keys(key, range_end))
}

fn difference(difference: Difference) -> pb::Difference {
    pb::Difference { before: difference.before.map(Into::into), after: difference.after.map(Into::into) }
}

#[tonic::async_trait]
impl pb::history_server::History for Api {
    async fn revision_at(
        &self,
        request: Request<pb::RevisionAtRequest>,
    ) -> Result<Response<pb::RevisionAtResponse>, Status> {
        let api = self.authorize(&request, Allow::AnyUser).await?;
        let noted =
            api.handle.history().revision_at(request.into_inner().unix_ms).await.map_err(error::history)?;
        let response = pb::RevisionAtResponse { revision: noted.revision, noted_unix_ms: noted.unix_ms };
        Ok(Response::new(response))
    }

    async fn range(
        &self,
        request: Request<pb::RangeAtRequest>,
    ) -> Result<Response<etcdserverpb::RangeResponse>, Status> {
        let api = self.authorize(&request, Allow::ByKeys).await?;
        let pb::RangeAtRequest { at, range } = request.into_inner();
        let (range, shaping) = convert::range(range.unwrap_or_default())?;
        let mut result =
            api.handle.history().range(range, point_in_time(at)).await.map_err(error::history)?;
        if let Some(shaping) = shaping {
            result = shaping.apply(result);
        }
        Ok(Response::new(convert::range_response(self.header(result.revision), result)))
    }

    type DiffStream = Pin<Box<dyn Stream<Item = Result<pb::DiffResponse, Status>> + Send>>;

    async fn diff(&self, request: Request<pb::DiffRequest>) -> Result<Response<Self::DiffStream>, Status> {
        let api = self.authorize(&request, Allow::ByKeys).await?;
        let requested = request.into_inner();
        let keys = keys(requested.key, requested.range_end)?;
        let diff =
            api.handle.history().diff(keys, point_in_time(requested.from), point_in_time(requested.to)).await;
        let Diff { from, to, pieces } = diff.map_err(error::history)?;
        let first = pb::DiffResponse { from_revision: from.0, to_revision: to.0, differences: Vec::new() };
        let pieces = ReceiverStream::new(pieces).map(move |piece| {
            let differences = piece.map_err(error::status)?.into_iter().map(difference).collect();
            Ok(pb::DiffResponse { from_revision: from.0, to_revision: to.0, differences })
        });
        Ok(Response::new(Box::pin(futures::stream::iter([Ok(first)]).chain(pieces))))
    }

    async fn undelete(
        &self,
        request: Request<pb::UndeleteRequest>,
    ) -> Result<Response<pb::UndeleteResponse>, Status> {
        let api = self.authorize(&request, Allow::ByKeys).await?;
        let requested = request.into_inner();
        let command = Undelete {
            keys: keys(requested.key, requested.range_end)?,
            at: requested.at.map(|at| point_in_time(Some(at))),
            force: requested.force,
        };
        let done = api.handle.history().undelete(command).await.map_err(error::history)?;
        Ok(Response::new(pb::UndeleteResponse {
            revision: done.revision.0,
            keys: done.keys,
            transactions: done.transactions,
        }))
    }
}
