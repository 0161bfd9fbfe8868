//! Converts between etcd protocol messages and the store's requests and results.

use bytes::Bytes;
use proto::etcd::etcdserverpb as pb;
use store_client::shaping::Shaping;
use store_client::{
    Compare, KeyRange, LeaseId, Op, OpResult, Order, Range, RangeResult, Revision, Target, Txn, TxnResult,
    validate,
};
use tonic::Status;

use super::error;

/// Converts an etcd key range. An empty end selects one key, and a single zero byte selects all keys from
/// `key` onward.
pub fn keys(key: Bytes, range_end: Bytes) -> KeyRange {
    if range_end.is_empty() {
        KeyRange::Key(key)
    } else if range_end.as_ref() == [0] {
        KeyRange::From(key)
    } else {
        KeyRange::Interval { start: key, end: range_end }
    }
}

fn non_empty_keys(key: Bytes, range_end: Bytes) -> Result<KeyRange, Status> {
    if key.is_empty() {
        return Err(error::invalid(validate::EMPTY_KEY));
    }
    Ok(keys(key, range_end))
}

/// Converts a range request. The second value says how to sort and filter the result, if that is needed.
pub fn range(request: pb::RangeRequest) -> Result<(Range, Option<Shaping>), Status> {
    use pb::range_request::{SortOrder, SortTarget};
    let invalid = |_| error::invalid("invalid sort option");
    let order = SortOrder::try_from(request.sort_order).map_err(invalid)?;
    let target = SortTarget::try_from(request.sort_target).map_err(invalid)?;
    let by_key = target == SortTarget::Key;
    let sort = match order {
        SortOrder::None if by_key => None,
        SortOrder::Ascend if by_key => None,
        SortOrder::None | SortOrder::Ascend => Some((target, false)),
        SortOrder::Descend => Some((target, true)),
    };
    let limit = usize::try_from(request.limit).unwrap_or(0);
    let mut range = Range::new(non_empty_keys(request.key, request.range_end)?).configure(|it| {
        it.revision = Revision(request.revision.max(0));
        it.limit = limit;
        it.keys_only = request.keys_only;
        it.count_only = request.count_only;
        it.serializable = request.serializable;
    });
    let shaping = Shaping {
        sort,
        mod_revisions: [request.min_mod_revision, request.max_mod_revision],
        create_revisions: [request.min_create_revision, request.max_create_revision],
        limit,
        keys_only: request.keys_only,
    };
    let is_filtered = [shaping.mod_revisions, shaping.create_revisions] != [[0; 2]; 2];
    if range.count_only || (shaping.sort.is_none() && !is_filtered) {
        return Ok((range, None));
    }
    range.keys_only &= target != SortTarget::Value;
    // The limit applies after filtering and sorting. With no sort order or filter, however, etcd sorts only the
    // first `limit + 1` keys.
    if order == SortOrder::None && !is_filtered && limit > 0 {
        range.limit = limit.saturating_add(1);
    } else {
        range.limit = 0;
        range.shaping = Some(Box::new(shaping.clone()));
    }
    Ok((range, Some(shaping)))
}

/// Converts and validates a put request. Validating during conversion ensures that a transaction with several
/// invalid operations reports the first one.
pub fn put(request: pb::PutRequest) -> Result<Op, Status> {
    if request.key.is_empty() {
        return Err(error::invalid(validate::EMPTY_KEY));
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(error::invalid(validate::VALUE_PROVIDED));
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(error::invalid(validate::LEASE_PROVIDED));
    }
    Ok(Op::Put {
        key: request.key,
        value: request.value,
        lease: LeaseId(request.lease),
        prev_kv: request.prev_kv,
        ignore_value: request.ignore_value,
        ignore_lease: request.ignore_lease,
    })
}

/// Converts a delete request.
pub fn delete(request: pb::DeleteRangeRequest) -> Result<Op, Status> {
    Ok(Op::Delete { keys: non_empty_keys(request.key, request.range_end)?, prev_kv: request.prev_kv })
}

/// The sorting and filtering to apply to the result of each operation in a transaction's branches.
#[derive(Debug, Default)]
pub struct TxnShaping {
    success: Vec<OpShaping>,
    failure: Vec<OpShaping>,
}

#[derive(Debug)]
enum OpShaping {
    Plain,
    Range(Shaping),
    Txn(TxnShaping),
}

/// Converts a transaction request, and returns the post-processing for its result.
pub fn txn(request: pb::TxnRequest, ops_max: usize, depth: usize) -> Result<(Txn, TxnShaping), Status> {
    let lengths = [request.compare.len(), request.success.len(), request.failure.len()];
    let longest = lengths.into_iter().max().unwrap_or(0);
    if longest > ops_max || depth > store_client::limits::TXN_DEPTH_MAX {
        return Err(error::invalid(validate::TOO_MANY_OPS));
    }
    let compare = request.compare.into_iter().map(compare).collect::<Result<_, _>>()?;
    // Nested transactions get the remainder of the operation limit.
    let left = ops_max - longest;
    let (success, success_shaping) = branch(request.success, left, depth)?;
    let (failure, failure_shaping) = branch(request.failure, left, depth)?;
    let shaping = TxnShaping { success: success_shaping, failure: failure_shaping };
    Ok((Txn { compare, success, failure }, shaping))
}

fn branch(
    requests: Vec<pb::RequestOp>,
    ops_max: usize,
    depth: usize,
) -> Result<(Vec<Op>, Vec<OpShaping>), Status> {
    use pb::request_op::Request;
    let mut ops = Vec::with_capacity(requests.len());
    let mut shapings = Vec::with_capacity(requests.len());
    for request in requests {
        let (op, shaping) = match request.request {
            Some(Request::RequestRange(request)) => {
                let (range, shaping) = range(request)?;
                (Op::Range(range), shaping.map_or(OpShaping::Plain, OpShaping::Range))
            }
            Some(Request::RequestPut(request)) => (put(request)?, OpShaping::Plain),
            Some(Request::RequestDeleteRange(request)) => (delete(request)?, OpShaping::Plain),
            Some(Request::RequestTxn(request)) => {
                let (txn, shaping) = txn(request, ops_max, depth + 1)?;
                (Op::Txn(txn), OpShaping::Txn(shaping))
            }
            None => return Err(error::invalid(validate::KEY_NOT_FOUND)),
        };
        ops.push(op);
        shapings.push(shaping);
    }
    Ok((ops, shapings))
}

fn compare(request: pb::Compare) -> Result<Compare, Status> {
    use pb::compare::{CompareResult, CompareTarget, TargetUnion};
    let invalid = |_| error::invalid("invalid compare");
    let order = match CompareResult::try_from(request.result).map_err(invalid)? {
        CompareResult::Equal => Order::Equal,
        CompareResult::Greater => Order::Greater,
        CompareResult::Less => Order::Less,
        CompareResult::NotEqual => Order::NotEqual,
    };
    let kind = CompareTarget::try_from(request.target).map_err(invalid)?;
    // As in etcd, a value that does not match the declared target is treated as that target's zero value.
    let target = match (kind, request.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(version))) => Target::Version(version),
        (CompareTarget::Version, _) => Target::Version(0),
        (CompareTarget::Create, Some(TargetUnion::CreateRevision(revision))) => {
            Target::CreateRevision(Revision(revision))
        }
        (CompareTarget::Create, _) => Target::CreateRevision(Revision(0)),
        (CompareTarget::Mod, Some(TargetUnion::ModRevision(revision))) => {
            Target::ModRevision(Revision(revision))
        }
        (CompareTarget::Mod, _) => Target::ModRevision(Revision(0)),
        (CompareTarget::Value, Some(TargetUnion::Value(value))) => Target::Value(value),
        (CompareTarget::Value, _) => Target::Value(Bytes::new()),
        (CompareTarget::Lease, Some(TargetUnion::Lease(lease))) => Target::Lease(LeaseId(lease)),
        (CompareTarget::Lease, _) => Target::Lease(LeaseId(0)),
    };
    Ok(Compare { keys: non_empty_keys(request.key, request.range_end)?, target, order })
}

/// Builds a range response.
pub fn range_response(header: Option<pb::ResponseHeader>, result: RangeResult) -> pb::RangeResponse {
    pb::RangeResponse {
        header,
        kvs: result.kvs.into_iter().map(Into::into).collect(),
        more: result.more,
        count: result.count,
    }
}

/// Builds a transaction response. As in etcd, the headers of inner responses carry only the revision.
pub fn txn_response(
    header: Option<pb::ResponseHeader>,
    result: TxnResult,
    shaping: &TxnShaping,
) -> pb::TxnResponse {
    let changed = result.results.iter().any(changes);
    let mut progress =
        Progress { reached: Revision(result.revision.0 - i64::from(changed)), last: result.revision };
    progress.txn(header, result, shaping)
}

/// Whether an operation changed a key.
fn changes(result: &OpResult) -> bool {
    match result {
        OpResult::Range(_) => false,
        OpResult::Put { .. } => true,
        OpResult::Delete { deleted, .. } => *deleted > 0,
        OpResult::Txn(nested) => nested.results.iter().any(changes),
    }
}

/// Tracks the revision to report in a transaction's inner responses. Operations before the first write report
/// the previous revision, and the rest report the new one.
struct Progress {
    reached: Revision,
    last: Revision,
}

impl Progress {
    fn txn(
        &mut self,
        header: Option<pb::ResponseHeader>,
        result: TxnResult,
        shaping: &TxnShaping,
    ) -> pb::TxnResponse {
        let shapings = if result.succeeded { &shaping.success } else { &shaping.failure };
        let responses = result.results.into_iter().zip(shapings);
        pb::TxnResponse {
            header,
            succeeded: result.succeeded,
            responses: responses.map(|(result, shaping)| self.op(result, shaping)).collect(),
        }
    }

    fn op(&mut self, result: OpResult, shaping: &OpShaping) -> pb::ResponseOp {
        use pb::response_op::Response;
        if changes(&result) && !matches!(result, OpResult::Txn(_)) {
            self.reached = self.last;
        }
        let header = Some(pb::ResponseHeader { revision: self.reached.0, ..Default::default() });
        let response = match result {
            OpResult::Range(result) => {
                let result = match shaping {
                    OpShaping::Range(shaping) => shaping.apply(result),
                    OpShaping::Plain | OpShaping::Txn(_) => result,
                };
                Response::ResponseRange(range_response(header, result))
            }
            OpResult::Put { prev_kv } => {
                Response::ResponsePut(pb::PutResponse { header, prev_kv: prev_kv.map(Into::into) })
            }
            OpResult::Delete { deleted, prev_kvs } => {
                Response::ResponseDeleteRange(pb::DeleteRangeResponse {
                    header,
                    deleted,
                    prev_kvs: prev_kvs.into_iter().map(Into::into).collect(),
                })
            }
            OpResult::Txn(nested) => {
                let plain = TxnShaping::default();
                let shaping = match shaping {
                    OpShaping::Txn(shaping) => shaping,
                    OpShaping::Plain | OpShaping::Range(_) => &plain,
                };
                // As in etcd, a nested transaction has an empty header. The outer revision applies.
                Response::ResponseTxn(self.txn(Some(pb::ResponseHeader::default()), nested, shaping))
            }
        };
        pb::ResponseOp { response: Some(response) }
    }
}
