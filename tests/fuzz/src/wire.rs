//! Network input: client requests and auth tokens. The first input byte selects the kind.

use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message;
use proto::etcd::etcdserverpb as pb;
use store::auth::jwt::{Settings, Signer};
use store::auth::token;

/// One client request of each kind.
pub fn client_request_seeds() -> Vec<Vec<u8>> {
    let (key, range_end) = (Bytes::from_static(b"a"), Bytes::from_static(b"b"));
    let range = pb::RangeRequest {
        key: key.clone(),
        range_end: range_end.clone(),
        limit: 5,
        sort_order: 2,
        ..Default::default()
    };
    let put =
        pb::PutRequest { key: key.clone(), value: "v".into(), lease: 7, prev_kv: true, ..Default::default() };
    let delete = pb::DeleteRangeRequest { key: key.clone(), range_end: range_end.clone(), prev_kv: true };
    let compare = pb::Compare {
        key: key.clone(),
        target: 2,
        target_union: Some(pb::compare::TargetUnion::ModRevision(3)),
        ..Default::default()
    };
    use pb::request_op::Request;
    let op = |request| pb::RequestOp { request: Some(request) };
    let nested = pb::TxnRequest { success: vec![op(Request::RequestPut(put.clone()))], ..Default::default() };
    let txn = pb::TxnRequest {
        compare: vec![compare],
        success: vec![op(Request::RequestPut(put.clone())), op(Request::RequestTxn(nested))],
        failure: vec![
            op(Request::RequestRange(range.clone())),
            op(Request::RequestDeleteRange(delete.clone())),
        ],
    };
    let create =
        pb::WatchCreateRequest { key, range_end, start_revision: 3, filters: vec![1], ..Default::default() };
    let watch =
        pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
    let kinds = [
        range.encode_to_vec(),
        put.encode_to_vec(),
        delete.encode_to_vec(),
        txn.encode_to_vec(),
        watch.encode_to_vec(),
    ];
    (0_u8..).zip(kinds).map(|(kind, request)| [&[kind][..], &request].concat()).collect()
}

/// Signs and verifies JWTs for the auth token fuzz target.
static SIGNER: LazyLock<Signer> = LazyLock::new(|| {
    let secret = Some("secret".to_owned());
    let settings = Settings::new("HS256", secret, 60);
    Signer::new(&settings).expect("a secret signs")
});

/// Parses the input as a simple token and as a JWT.
pub fn token(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let _known_by = token::parse(text);
    if let Some(identity) = SIGNER.verify(text, 0) {
        assert_eq!(identity, ("ann".to_owned(), 7), "a token cannot be forged without the key");
    }
}

/// Returns a valid token of each kind.
pub fn token_seeds() -> Vec<Vec<u8>> {
    let signed = SIGNER.sign("ann", 7, 0).expect("it has the secret");
    [token::text("abcdefghijklmnop", 42), signed].map(String::into_bytes).into()
}

/// A certificate with a common name, and one without.
pub fn certificate_seeds() -> Vec<Vec<u8>> {
    vec![include_bytes!("certificates/ann.der").into(), include_bytes!("certificates/nobody.der").into()]
}

/// Returns lists of the member incarnations that a peer has seen.
pub fn acquaintances_seeds() -> Vec<Vec<u8>> {
    vec![b"2 2b,3 ffffffffffffffff,a5 0".to_vec(), Vec::new()]
}
