//! Converts between client types and etcd protobuf messages.

use bytes::Bytes;
use proto::etcd::{etcdserverpb as pb, mvccpb};
use tonic::{Code, Status};

use super::{NEWEST_REVISION, OLDEST_REVISION};
use crate::{
    Change, ChangeKind, Compare, Denial, Error, KeyRange, KeyValue, LeaseId, Op, OpResult, Order, Outage,
    Range, RangeResult, Revision, Target, Txn, TxnResult,
};

/// Converts a range to etcd's `key` and `range_end`.
pub(super) fn keys(keys: &KeyRange) -> (Bytes, Bytes) {
    match keys {
        KeyRange::Key(key) => (key.clone(), Bytes::new()),
        // Encode an empty interval explicitly, because an empty end and a single zero byte have special
        // meanings in etcd.
        KeyRange::Interval { start, end } if end <= start || **end == [0] => {
            (Bytes::from_static(&[1]), Bytes::from_static(&[1]))
        }
        KeyRange::Interval { start, end } => (first(start), end.clone()),
        KeyRange::From(start) => (first(start), Bytes::from_static(&[0])),
    }
}

fn first(start: &Bytes) -> Bytes {
    if start.is_empty() { Bytes::from_static(&[0]) } else { start.clone() }
}

pub(super) fn range_request(range: &Range) -> pb::RangeRequest {
    let (key, range_end) = keys(&range.keys);
    pb::RangeRequest {
        key,
        range_end,
        limit: i64::try_from(range.limit).unwrap_or(i64::MAX),
        revision: range.revision.0,
        serializable: range.serializable,
        keys_only: range.keys_only,
        count_only: range.count_only,
        ..Default::default()
    }
}

pub(super) fn txn_request(txn: &Txn) -> pb::TxnRequest {
    pb::TxnRequest {
        compare: txn.compare.iter().map(compare).collect(),
        success: txn.success.iter().map(op).collect(),
        failure: txn.failure.iter().map(op).collect(),
    }
}

fn compare(compare: &Compare) -> pb::Compare {
    use pb::compare::{CompareResult, CompareTarget, TargetUnion};
    let (key, range_end) = keys(&compare.keys);
    let result = match compare.order {
        Order::Equal => CompareResult::Equal,
        Order::NotEqual => CompareResult::NotEqual,
        Order::Less => CompareResult::Less,
        Order::Greater => CompareResult::Greater,
    };
    let (target, union) = match &compare.target {
        Target::Version(version) => (CompareTarget::Version, TargetUnion::Version(*version)),
        Target::CreateRevision(revision) => (CompareTarget::Create, TargetUnion::CreateRevision(revision.0)),
        Target::ModRevision(revision) => (CompareTarget::Mod, TargetUnion::ModRevision(revision.0)),
        Target::Value(value) => (CompareTarget::Value, TargetUnion::Value(value.clone())),
        Target::Lease(lease) => (CompareTarget::Lease, TargetUnion::Lease(lease.0)),
    };
    pb::Compare { result: result.into(), target: target.into(), key, range_end, target_union: Some(union) }
}

fn op(op: &Op) -> pb::RequestOp {
    use pb::request_op::Request;
    let request = match op {
        Op::Range(range) => Request::RequestRange(range_request(range)),
        Op::Put { key, value, lease, prev_kv, ignore_value, ignore_lease } => {
            Request::RequestPut(pb::PutRequest {
                key: key.clone(),
                value: value.clone(),
                lease: lease.0,
                prev_kv: *prev_kv,
                ignore_value: *ignore_value,
                ignore_lease: *ignore_lease,
            })
        }
        Op::Delete { keys: range, prev_kv } => {
            let (key, range_end) = keys(range);
            Request::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: *prev_kv })
        }
        Op::Txn(nested) => Request::RequestTxn(txn_request(nested)),
    };
    pb::RequestOp { request: Some(request) }
}

pub(super) fn revision(header: &Option<pb::ResponseHeader>) -> Revision {
    Revision(header.as_ref().map_or(0, |header| header.revision))
}

impl From<KeyValue> for mvccpb::KeyValue {
    fn from(kv: KeyValue) -> Self {
        Self {
            key: kv.key,
            value: kv.value,
            create_revision: kv.create_revision.0,
            mod_revision: kv.mod_revision.0,
            version: kv.version,
            lease: kv.lease.0,
        }
    }
}

fn key_value(kv: mvccpb::KeyValue) -> KeyValue {
    KeyValue {
        key: kv.key,
        value: kv.value,
        create_revision: Revision(kv.create_revision),
        mod_revision: Revision(kv.mod_revision),
        version: kv.version,
        lease: LeaseId(kv.lease),
    }
}

pub(super) fn range_result(response: pb::RangeResponse) -> RangeResult {
    RangeResult {
        revision: revision(&response.header),
        kvs: response.kvs.into_iter().map(key_value).collect(),
        more: response.more,
        count: response.count,
    }
}

pub(super) fn txn_result(response: pb::TxnResponse) -> Result<TxnResult, Error> {
    Ok(TxnResult {
        revision: revision(&response.header),
        succeeded: response.succeeded,
        results: response.responses.into_iter().map(op_result).collect::<Result<_, _>>()?,
    })
}

fn op_result(response: pb::ResponseOp) -> Result<OpResult, Error> {
    use pb::response_op::Response;
    Ok(match response.response {
        Some(Response::ResponseRange(range)) => OpResult::Range(range_result(range)),
        Some(Response::ResponsePut(put)) => OpResult::Put { prev_kv: put.prev_kv.map(key_value) },
        Some(Response::ResponseDeleteRange(delete)) => OpResult::Delete {
            deleted: delete.deleted,
            prev_kvs: delete.prev_kvs.into_iter().map(key_value).collect(),
        },
        Some(Response::ResponseTxn(nested)) => OpResult::Txn(txn_result(nested)?),
        None => return Err(Error::Internal("empty response to a transaction operation".to_owned())),
    })
}

pub(super) fn change(event: mvccpb::Event) -> Change {
    let kind = if event.r#type == i32::from(mvccpb::event::EventType::Delete) {
        ChangeKind::Delete
    } else {
        ChangeKind::Put
    };
    Change { kind, kv: event.kv.map(key_value).unwrap_or_default(), prev_kv: event.prev_kv.map(key_value) }
}

/// Whether a failed request definitely had no effect, because it never reached a member or was rejected up
/// front.
pub(super) fn was_not_received(status: &Status) -> bool {
    // Another member may serve a request that a leaderless, learner, busy or starting member rejected.
    if matches!(
        error(status),
        Error::Outage(Outage::NoLeader | Outage::Learner | Outage::Busy | Outage::NotReady)
    ) {
        return true;
    }
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}

/// Whether the connection was lost before a response arrived. Only client-generated statuses have a source
/// error.
pub(super) fn was_cut_off(status: &Status) -> bool {
    status.code() == Code::Unavailable
        || status.code() == Code::Unknown && std::error::Error::source(status).is_some()
}

/// Converts a gRPC status to an error. The etcd protocol identifies errors by their message.
pub(super) fn error(status: &Status) -> Error {
    let text = status.message().strip_prefix("etcdserver: ").unwrap_or(status.message());
    let metadata_value = |name| {
        let value = status.metadata().get(name).and_then(|value| value.to_str().ok());
        Revision(value.and_then(|value| value.parse().ok()).unwrap_or(0))
    };
    if let Some(denial) = Denial::of_text(text) {
        return Error::Denied(denial);
    }
    match (status.code(), text) {
        (_, "mvcc: required revision has been compacted") => {
            Error::Compacted { oldest: metadata_value(OLDEST_REVISION) }
        }
        (_, "mvcc: required revision is a future revision") => {
            Error::FutureRevision { newest: metadata_value(NEWEST_REVISION) }
        }
        (_, "requested lease not found") => Error::LeaseNotFound,
        (_, "lease already exists") => Error::LeaseExists,
        (_, "mvcc: database space exceeded") => Error::NoSpace(text.to_owned()),
        (_, "corrupt cluster") => Error::Corrupt,
        (_, "no leader") => Error::Outage(Outage::NoLeader),
        (_, "too many requests") => Error::Outage(Outage::Busy),
        (_, "rpc not supported for learner") => Error::Outage(Outage::Learner),
        (_, "the member has not caught up with the cluster") => Error::Outage(Outage::NotReady),
        (_, "server stopped") => Error::Outage(Outage::Stopped),
        (_, "request is too large") => Error::TooLarge(text.to_owned()),
        (Code::DeadlineExceeded | Code::Cancelled, _) => Error::Timeout(text.to_owned()),
        // Match by prefix, because the server may append a reason to the message.
        (_, text) if text.starts_with("request timed out") => Error::Timeout(text.to_owned()),
        (Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition | Code::NotFound, _) => {
            Error::Invalid(text.to_owned())
        }
        _ if was_cut_off(status) => Error::Unavailable(text.to_owned()),
        (Code::ResourceExhausted, _) => Error::TooLarge(text.to_owned()),
        (code, _) => Error::Internal(format!("{code:?}: {text}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_range_does_not_become_everything() {
        let interval = |start: &'static str, end: &'static str| {
            keys(&KeyRange::Interval { start: start.into(), end: end.into() })
        };
        for (start, end) in [("", ""), ("a", ""), ("a", "\0"), ("", "\0"), ("b", "a"), ("a", "a")] {
            let (first, end_of) = interval(start, end);
            assert!(!first.is_empty() && first == end_of && *end_of != [0], "{start:?} to {end:?}");
        }
        assert_eq!(interval("", "b"), (Bytes::from_static(b"\0"), Bytes::from_static(b"b")));
        assert_eq!(keys(&KeyRange::From(Bytes::new())).1, Bytes::from_static(&[0]));
    }
}
