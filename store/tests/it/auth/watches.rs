//! Tests that watches are authorized at creation and again when users or roles change.

use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::watch_client::WatchClient;
use proto::etcd::etcdserverpb::watch_request::RequestUnion;
use tokio_stream::wrappers::ReceiverStream;

use super::{AuthChannel, READ, Store, add_role, change_password, grant_role, put, revoke_role};
use crate::progress::Stream;

pub async fn watch(line: &AuthChannel, key: &str, end: &str) -> Stream {
    let (requests, queue) = tokio::sync::mpsc::channel(4);
    requests.send(create(key, end)).await.unwrap();
    let responses = WatchClient::new(line.clone()).watch(ReceiverStream::new(queue)).await.unwrap();
    Stream { requests, responses: responses.into_inner() }
}

fn create(key: &str, end: &str) -> pb::WatchRequest {
    let create = pb::WatchCreateRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        prev_kv: true,
        ..Default::default()
    };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
const NO_USER: &str = "rpc error: code = InvalidArgument desc = etcdserver: user name is empty";
const BAD_TOKEN: &str = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_needs_permission_for_all_its_keys() {
    let store = Store::start().await;
    store.with_users(&[("ann", &[(READ, "a/", "a0"), (READ, "z", "\0")])]).await;
    let ann = store.user("ann").await;
    let table = [
        ("a/", "a0", None),
        ("a/1", "", None),
        ("z", "\0", None),
        ("a/", "\0", Some(DENIED)),
        ("", "\0", Some(DENIED)),
        ("b", "", Some(DENIED)),
    ];
    for (key, end, refused) in table {
        let response = watch(&ann, key, end).await.next().await;
        assert!(response.created);
        match refused {
            None => assert!(!response.canceled, "{key} {end}: {response:?}"),
            Some(reason) => {
                assert_eq!((response.canceled, response.watch_id), (true, -1), "{key} {end}");
                assert_eq!(response.cancel_reason, reason);
            }
        }
    }
    let anonymous = watch(&store.anonymous().await, "a/", "a0").await.next().await;
    assert!(anonymous.canceled);
    assert_eq!(anonymous.cancel_reason, NO_USER);
    let stranger = super::line(&store.url, Some("abc.7".into())).await;
    let stranger = watch(&stranger, "a/", "a0").await.next().await;
    assert_eq!(stranger.cancel_reason, BAD_TOKEN);
}

/// Revoking a permission cancels the watches that depend on it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_is_canceled_when_its_permission_is_revoked() {
    let store = Store::start().await;
    let root = store.with_users(&[("ann", &[(READ, "own", "")])]).await;
    add_role(&root, "guest", &[(READ, "k", "")]).await;
    grant_role(&root, "ann", "guest").await.unwrap();
    let ann = store.user("ann").await;
    let mut watching = watch(&ann, "k", "").await;
    assert!(watching.next().await.created);
    watching.requests.send(create("own", "")).await.unwrap();
    assert!(watching.next().await.created);
    put(&root, "k", "1").await.unwrap();
    assert_eq!(watching.next().await.events.len(), 1);

    revoke_role(&root, "ann", "guest").await.unwrap();
    put(&root, "k", "secret").await.unwrap();
    let ended = watching.next().await;
    assert!(ended.canceled && ended.events.is_empty(), "{ended:?}");
    assert_eq!((ended.watch_id, ended.cancel_reason.as_str()), (0, DENIED));
    put(&root, "own", "1").await.unwrap();
    assert_eq!(watching.next().await.watch_id, 1, "the other one goes on");

    // A password change invalidates the token and cancels its watches.
    change_password(&root, "ann", "x").await;
    assert_eq!(watching.next().await.cancel_reason, BAD_TOKEN);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn anonymous_watches_are_canceled_when_auth_is_enabled() {
    let store = Store::start().await;
    let anonymous = store.anonymous().await;
    let mut watching = watch(&anonymous, "k", "").await;
    assert!(watching.next().await.created);
    put(&anonymous, "k", "1").await.unwrap();
    assert_eq!(watching.next().await.events.len(), 1);
    store.with_users(&[]).await;
    let ended = watching.next().await;
    assert_eq!((ended.canceled, ended.cancel_reason.as_str()), (true, NO_USER));
}
