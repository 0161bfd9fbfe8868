//! Normalizes the order of ties in ranges that are not sorted by key. The API leaves it unspecified, and the
//! stability of etcd's sort depends on the range length and the Go version. Our store breaks ties by key.

use bytes::Bytes;
use proto::etcd::etcdserverpb::{
    RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse, range_request::SortTarget,
    request_op::Request, response_op::Response,
};
use proto::etcd::mvccpb::KeyValue;

use crate::etcd::normalized::{Call, Reply};

/// Sorts tied entries by key. If the limit truncated a group of tied entries, replaces them with default
/// values.
pub fn untied(call: &Call, mut reply: Reply) -> Reply {
    match (call, &mut reply) {
        (Call::Range(requested), Reply::Range(reply)) => untie(requested, reply),
        (Call::Txn(requested), Reply::Txn(reply)) => untie_txn(requested, reply),
        _ => {}
    }
    reply
}

fn untie_txn(requested: &TxnRequest, reply: &mut TxnResponse) {
    let branch = if reply.succeeded { &requested.success } else { &requested.failure };
    for (requested, reply) in branch.iter().zip(&mut reply.responses) {
        let (RequestOp { request: Some(requested) }, ResponseOp { response: Some(reply) }) =
            (requested, reply)
        else {
            continue;
        };
        match (requested, reply) {
            (Request::RequestRange(requested), Response::ResponseRange(reply)) => untie(requested, reply),
            (Request::RequestTxn(requested), Response::ResponseTxn(reply)) => untie_txn(requested, reply),
            _ => {}
        }
    }
}

fn untie(requested: &RangeRequest, reply: &mut RangeResponse) {
    if requested.sort_target() == SortTarget::Key {
        return;
    }
    let last = reply.more.then(|| reply.kvs.last().map(|kv| rank(requested, kv))).flatten();
    for kvs in reply.kvs.chunk_by_mut(|a, b| rank(requested, a) == rank(requested, b)) {
        kvs.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        // Which tied entries fall within the limit is also unspecified.
        if last == kvs.first().map(|kv| rank(requested, kv)) {
            kvs.fill_with(KeyValue::default);
        }
    }
}

/// Returns an entry's sort key, as far as the response includes it.
fn rank(requested: &RangeRequest, kv: &KeyValue) -> (i64, Bytes) {
    match requested.sort_target() {
        SortTarget::Key => (0, kv.key.clone()),
        SortTarget::Version => (kv.version, Bytes::new()),
        SortTarget::Create => (kv.create_revision, Bytes::new()),
        SortTarget::Mod => (kv.mod_revision, Bytes::new()),
        SortTarget::Value => (0, kv.value.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(versions: &[(&'static str, i64)], more: bool) -> Reply {
        let kv = |&(key, version): &(&'static str, i64)| KeyValue {
            key: Bytes::from_static(key.as_bytes()),
            version,
            ..Default::default()
        };
        Reply::Range(RangeResponse { kvs: versions.iter().map(kv).collect(), more, ..Default::default() })
    }

    #[test]
    fn only_ties_may_be_reordered() {
        let by = |target: SortTarget| {
            let range = RangeRequest { sort_target: target.into(), ..Default::default() };
            move |versions: &[(&'static str, i64)], more| {
                untied(&Call::Range(range.clone()), reply(versions, more))
            }
        };
        let by_version = by(SortTarget::Version);
        let sorted = by_version(&[("a", 1), ("b", 2), ("c", 2)], false);
        assert_eq!(sorted, by_version(&[("a", 1), ("c", 2), ("b", 2)], false));
        assert_ne!(sorted, by_version(&[("b", 2), ("a", 1), ("c", 2)], false));
        assert_ne!(sorted, by_version(&[("a", 1), ("d", 2), ("b", 2)], false));
        let cut = by_version(&[("a", 1), ("b", 2)], true);
        assert_eq!(cut, by_version(&[("a", 1), ("c", 2)], true));
        assert_ne!(cut, by_version(&[("d", 1), ("c", 2)], true));
        assert_ne!(cut, by_version(&[("a", 1)], true));
        let by_key = by(SortTarget::Key);
        assert_ne!(by_key(&[("a", 2), ("b", 2)], false), by_key(&[("b", 2), ("a", 2)], false));
    }
}
