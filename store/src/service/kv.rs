//! etcd's KV service: reading and writing keys, transactions and compaction.

use std::pin::Pin;

use bytes::{BufMut, BytesMut};
use futures::{Stream, stream};
use prost::Message;
use proto::etcd::etcdserverpb as pb;
use store_client::{Error, KeyRange, Kv, Op, OpResult, Range, Revision, Txn, TxnResult};
use tonic::{Request, Response, Status};

use super::authentication::{Allow, Needs};
use super::{Api, GrpcResult, convert, error};
use crate::limits::RANGE_STREAM_KEYS;

impl Api {
    /// Rejects an oversized write.
    pub(super) fn check_size(&self, request: &impl Message) -> Result<(), Status> {
        if request.encoded_len() > self.handle.options().request_bytes_max {
            return Err(error::request_too_large());
        }
        Ok(())
    }

    async fn run_one(&self, op: Op) -> Result<TxnResult, Status> {
        self.handle.txn(Txn { success: vec![op], ..Txn::default() }).await.map_err(error::status)
    }
}

/// A learner serves only serializable reads.
fn needs(range: &pb::RangeRequest) -> Needs {
    if range.serializable { Needs::Ready } else { Needs::ReadyVoter }
}

/// The result of a transaction with a single operation.
fn single_result(result: TxnResult) -> (Revision, Option<OpResult>) {
    (result.revision, result.results.into_iter().next())
}

fn mismatch() -> Status {
    error::status(Error::Internal("the transaction result does not match the request".to_owned()))
}

#[tonic::async_trait]
impl pb::kv_server::Kv for Api {
    async fn range(&self, request: Request<pb::RangeRequest>) -> GrpcResult<pb::RangeResponse> {
        let api = self.authorize_with(&request, Allow::ByKeys, needs(request.get_ref())).await?;
        let (range, shaping) = convert::range(request.into_inner())?;
        let mut result = api.handle.range(range).await.map_err(error::status)?;
        if let Some(shaping) = shaping {
            result = shaping.apply(result);
        }
        Ok(Response::new(convert::range_response(self.header(result.revision), result)))
    }

    type RangeStreamStream = Pin<Box<dyn Stream<Item = Result<pb::RangeStreamResponse, Status>> + Send>>;

    async fn range_stream(&self, request: Request<pb::RangeRequest>) -> GrpcResult<Self::RangeStreamStream> {
        let api = self.authorize_with(&request, Allow::ByKeys, needs(request.get_ref())).await?.into_owned();
        let (range, shaping) = convert::range(request.into_inner())?;
        if shaping.is_some() {
            return Err(Status::unimplemented("etcdserver: a sorted or filtered range cannot be streamed"));
        }
        let rest = StreamedRange { api, range, pinned: None, count: 0 };
        let pages = stream::try_unfold(Some(rest), |rest| async move {
            let Some(rest) = rest else { return Ok(None) };
            rest.page().await.map(Some)
        });
        Ok(Response::new(Box::pin(pages)))
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> GrpcResult<pb::PutResponse> {
        let api = self.authorize(&request, Allow::ByKeys).await?;
        let request = request.into_inner();
        api.check_size(&request)?;
        match single_result(api.run_one(convert::put(request)?).await?) {
            (revision, Some(OpResult::Put { prev_kv })) => Ok(Response::new(pb::PutResponse {
                header: self.header(revision),
                prev_kv: prev_kv.map(Into::into),
            })),
            _ => Err(mismatch()),
        }
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> GrpcResult<pb::DeleteRangeResponse> {
        let api = self.authorize(&request, Allow::ByKeys).await?;
        match single_result(api.run_one(convert::delete(request.into_inner())?).await?) {
            (revision, Some(OpResult::Delete { deleted, prev_kvs })) => {
                Ok(Response::new(pb::DeleteRangeResponse {
                    header: self.header(revision),
                    deleted,
                    prev_kvs: prev_kvs.into_iter().map(Into::into).collect(),
                }))
            }
            _ => Err(mismatch()),
        }
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> GrpcResult<pb::TxnResponse> {
        let api = self.authorize(&request, Allow::ByKeys).await?;
        let request = request.into_inner();
        let fits = self.check_size(&request);
        let (txn, shaping) = convert::txn(request, self.handle.options().txn_ops_max, 0)?;
        if !txn.is_read_only() {
            fits?;
        }
        let result = api.handle.txn(txn).await.map_err(error::status)?;
        Ok(Response::new(convert::txn_response(self.header(result.revision), result, &shaping)))
    }

    async fn compact(&self, request: Request<pb::CompactionRequest>) -> GrpcResult<pb::CompactionResponse> {
        let api = self.authorize(&request, Allow::Root).await?;
        let pb::CompactionRequest { revision, physical } = request.into_inner();
        api.handle.compact(Revision(revision)).await.map_err(error::status)?;
        if physical {
            api.handle.maintenance().remove_compacted(Revision(revision)).await.map_err(error::status)?;
        }
        Ok(Response::new(pb::CompactionResponse { header: self.header_now() }))
    }
}

/// The remainder of a streamed range. The messages merge into one response, so only the last has the header
/// and the count.
struct StreamedRange {
    api: Api,
    range: Range,
    /// The revision at which all pages are read, and the revision for the header. `None` before the first
    /// page.
    pinned: Option<(Revision, Revision)>,
    count: i64,
}

impl StreamedRange {
    async fn page(mut self) -> Result<(pb::RangeStreamResponse, Option<Self>), Status> {
        let left = if self.range.limit == 0 { usize::MAX } else { self.range.limit };
        let requested = self.range.clone().configure(|it| {
            it.limit = left.min(RANGE_STREAM_KEYS);
            // Later pages can be serializable, because reading the first page already ensured that this
            // member is up to date.
            it.serializable = self.range.serializable || self.pinned.is_some();
            it.revision = self.pinned.map_or(self.range.revision, |(at, _)| at);
        });
        if self.range.count_only {
            let result =
                self.api.handle.range(requested.configure(|it| it.limit = 0)).await.map_err(error::status)?;
            return Ok((
                stream_response(convert::range_response(self.api.header(result.revision), result)),
                None,
            ));
        }
        let mut result = self.api.handle.range_page(requested.clone()).await.map_err(error::status)?;
        let named = Some(self.range.revision).filter(|named| named.0 > 0);
        let (at, now) = *self.pinned.get_or_insert((named.unwrap_or(result.revision), result.revision));
        self.count += result.count;
        if let Some(last) = result.kvs.last() {
            self.range.keys = after(&self.range.keys, &last.key);
        }
        if result.more && result.kvs.len() < left {
            if self.range.limit > 0 {
                self.range.limit -= result.kvs.len();
            }
            let kvs = result.kvs.into_iter().map(Into::into).collect();
            let page = pb::RangeResponse { kvs, ..Default::default() };
            return Ok((stream_response(page), Some(self)));
        }
        if result.more {
            let uncounted = requested.configure(|it| {
                it.keys = self.range.keys.clone();
                it.revision = at;
                it.count_only = true;
                it.limit = 0;
                it.serializable = true;
            });
            self.count += self.api.handle.range(uncounted).await.map_err(error::status)?.count;
        }
        result.count = self.count;
        Ok((stream_response(convert::range_response(self.api.header(now), result)), None))
    }
}

fn stream_response(page: pb::RangeResponse) -> pb::RangeStreamResponse {
    pb::RangeStreamResponse { range_response: Some(page) }
}

/// Returns the remainder of the range `keys` after `key`.
fn after(keys: &KeyRange, key: &[u8]) -> KeyRange {
    let mut start = BytesMut::with_capacity(key.len() + 1);
    start.put_slice(key);
    start.put_u8(0);
    let start = start.freeze();
    match keys {
        KeyRange::Key(_) => KeyRange::Interval { end: start.clone(), start },
        KeyRange::Interval { end, .. } => KeyRange::Interval { start, end: end.clone() },
        KeyRange::From(_) => KeyRange::From(start),
    }
}
