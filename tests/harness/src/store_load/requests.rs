//! Builds the etcd transactions that tests and benchmarks send.

use bytes::Bytes;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcd::etcdserverpb::request_op::Request;

/// A comparison that holds if the key has this revision, version, value or lease.
pub fn equals(key: Bytes, expected: TargetUnion) -> pb::Compare {
    let target = match &expected {
        TargetUnion::Version(_) => CompareTarget::Version,
        TargetUnion::CreateRevision(_) => CompareTarget::Create,
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
        TargetUnion::Value(_) => CompareTarget::Value,
        TargetUnion::Lease(_) => CompareTarget::Lease,
    };
    let result = CompareResult::Equal.into();
    pb::Compare { key, result, target: target.into(), target_union: Some(expected), ..Default::default() }
}

/// An operation that writes a key.
pub fn put(key: Bytes, value: Bytes) -> pb::RequestOp {
    pb::RequestOp { request: Some(Request::RequestPut(pb::PutRequest { key, value, ..Default::default() })) }
}

/// An operation that reads a key.
pub fn get(key: Bytes) -> pb::RequestOp {
    pb::RequestOp { request: Some(Request::RequestRange(pb::RangeRequest { key, ..Default::default() })) }
}

/// Writes a key if it was last modified at revision `expected`, and otherwise reads it. An absent key has
/// revision 0.
pub fn swap(key: Bytes, expected: i64, value: Bytes) -> pb::TxnRequest {
    pb::TxnRequest {
        compare: vec![equals(key.clone(), TargetUnion::ModRevision(expected))],
        success: vec![put(key.clone(), value)],
        failure: vec![get(key)],
    }
}
