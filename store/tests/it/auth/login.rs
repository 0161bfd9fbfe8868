//! Tests enabling and disabling authentication, login, and token expiry.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use proto::etcd::authpb;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::auth_client::AuthClient;
use store::Options;
use store_client::{Kv, Op, Txn};
use tonic::Code;

use super::{
    BAD_TOKEN, NO_USER, Store, add_user, change_password, cheap, error_of, get, grant_role, line, login, put,
};
use crate::cluster::{simulated_disk, wait_for};
use crate::single::restart;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_root_enables_auth_and_it_requires_a_token() {
    let store = Store::start().await;
    let anonymous = store.anonymous().await;
    let mut auth = AuthClient::new(anonymous.clone());
    put(&anonymous, "a", "1").await.unwrap();
    let early = login(anonymous.clone(), "root", "root").await;
    assert_eq!(error_of(&early), (Code::FailedPrecondition, "etcdserver: authentication is not enabled"));
    let refused = auth.auth_enable(pb::AuthEnableRequest {}).await;
    assert_eq!(error_of(&refused), (Code::FailedPrecondition, "etcdserver: root user does not exist"));
    add_user(&anonymous, "root", "secret").await;
    let refused = auth.auth_enable(pb::AuthEnableRequest {}).await;
    assert_eq!(
        error_of(&refused),
        (Code::FailedPrecondition, "etcdserver: root user does not have root role")
    );
    grant_role(&anonymous, "root", "root").await.unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();

    assert_eq!(error_of(&put(&anonymous, "a", "2").await), NO_USER);
    assert_eq!(error_of(&get(&anonymous, "a").await), NO_USER);
    let failed = (Code::InvalidArgument, "etcdserver: authentication failed, invalid user ID or password");
    for (name, password) in [("root", "wrong"), ("root", ""), ("nobody", "secret"), ("", "")] {
        assert_eq!(error_of(&login(anonymous.clone(), name, password).await), failed, "{name}");
    }
    let token = login(anonymous.clone(), "root", "secret").await.unwrap();
    let root = line(&store.url, Some(token.clone())).await;
    let status =
        AuthClient::new(root.clone()).auth_status(pb::AuthStatusRequest {}).await.unwrap().into_inner();
    assert_eq!((status.enabled, status.auth_revision), (true, 3));
    put(&root, "a", "2").await.unwrap();
    assert_eq!(get(&root, "a").await.unwrap().as_deref(), Some("2"));

    let (random, index) = token.split_once('.').unwrap();
    let other = format!("{}.{index}", random.chars().rev().collect::<String>());
    let later = format!("{random}.{}", u64::MAX);
    for wrong in [other, later, random.to_owned(), String::new(), "....".to_owned()] {
        let line = line(&store.url, Some(wrong)).await;
        assert_eq!(error_of(&get(&line, "a").await), BAD_TOKEN);
    }
    // The embedded handle needs no token.
    let kv = store.server.handle();
    kv.txn(Txn { success: vec![Op::put("a", "3")], ..Txn::default() }).await.unwrap();
    assert_eq!(store_client::testing::list(&kv, "a", 0).await, ["a=3"]);

    AuthClient::new(root.clone()).auth_disable(pb::AuthDisableRequest {}).await.unwrap();
    put(&anonymous, "a", "4").await.unwrap();
    assert_eq!(get(&root, "a").await.unwrap().as_deref(), Some("4"), "a token from before does not hurt");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_password_change_invalidates_tokens() {
    let store = Store::start().await;
    let root = store.with_users(&[("ann", &[(super::BOTH, "a", "b")])]).await;
    let ann = store.user("ann").await;
    put(&ann, "a", "1").await.unwrap();
    let mut auth = AuthClient::new(root.clone());
    change_password(&root, "ann", "other").await;
    assert_eq!(error_of(&put(&ann, "a", "2").await), BAD_TOKEN);
    assert!(login(store.anonymous().await, "ann", "ann").await.is_err());
    let token = login(store.anonymous().await, "ann", "other").await.unwrap();
    let ann = line(&store.url, Some(token)).await;
    put(&ann, "a", "2").await.unwrap();
    auth.user_delete(pb::AuthUserDeleteRequest { name: "ann".into() }).await.unwrap();
    assert_eq!(error_of(&put(&ann, "a", "3").await), BAD_TOKEN);
    // A new user with the same name does not make the old token valid again.
    add_user(&root, "ann", "other").await;
    assert_eq!(error_of(&put(&ann, "a", "3").await), BAD_TOKEN);
    let again = login(store.anonymous().await, "ann", "other").await.unwrap();
    let again = line(&store.url, Some(again)).await;
    assert_eq!(error_of(&put(&again, "a", "3").await), super::DENIED, "without the roles of the first");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_without_password_cannot_log_in() {
    let store = Store::start().await;
    let root = store.with_users(&[]).await;
    let request = pb::AuthUserAddRequest {
        name: "cert".into(),
        password: "p".into(),
        options: Some(authpb::UserAddOptions { no_password: true }),
        ..Default::default()
    };
    AuthClient::new(root).user_add(request).await.unwrap();
    for password in ["p", ""] {
        let refused = login(store.anonymous().await, "cert", password).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_and_tokens_outlive_a_restart() {
    let scratch = tempfile::tempdir().unwrap();
    let options = cheap(Options::single(scratch.path()));
    let store = Store::start_with(options.clone()).await;
    store.with_users(&[("ann", &[(super::BOTH, "a", "b")])]).await;
    let token = login(store.anonymous().await, "ann", "ann").await.unwrap();
    drop(store.server);
    // Restarting waits until the directory lock is released.
    restart(options.clone()).await.stop().await.unwrap();
    let store = Store::start_with(options).await;
    let ann = line(&store.url, Some(token)).await;
    put(&ann, "a", "1").await.unwrap();
    assert_eq!(error_of(&put(&ann, "b", "1").await), super::DENIED);
    assert_eq!(error_of(&put(&store.anonymous().await, "a", "1").await), NO_USER);
    store.user("root").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unused_token_expires() {
    let scratch = tempfile::tempdir().unwrap();
    let options = cheap(Options::single(scratch.path())).configure(|it| it.auth_token_ttl_s = 1);
    let store = Store::start_on(options, simulated_disk()).await;
    store.with_users(&[]).await;
    let (idle, used) = (store.user("root").await, store.user("root").await);
    let until = tokio::time::Instant::now() + store_client::testing::DEADLINE;
    let tokens = || store.server.handle().auth().token_count();
    let before = tokens();
    assert!(before >= 2);
    // Idle tokens expire, while the one in use stays valid.
    while tokens() > 1 {
        assert!(tokio::time::Instant::now() < until, "{} tokens are left", tokens());
        put(&used, "a", "1").await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    put(&used, "a", "2").await.unwrap();
    assert_eq!(error_of(&put(&idle, "a", "3").await), BAD_TOKEN);
    wait_for("the last token to end", || (tokens() == 0).then_some(())).await;
    assert_eq!(error_of(&put(&used, "a", "3").await), BAD_TOKEN);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_logins_does_not_hold_up_others() {
    let scratch = tempfile::tempdir().unwrap();
    // At hashing cost 6, a login takes about 6 ms of CPU time.
    let options = cheap(Options::single(scratch.path())).configure(|it| it.bcrypt_cost = 6);
    let store = Store::start_on(options, simulated_disk()).await;
    let root = store.with_users(&[]).await;
    let crowd: Vec<_> = (0..300)
        .map(|_| {
            let line = root.clone();
            tokio::spawn(async move { login(line, "root", "wrong").await.unwrap_err() })
        })
        .collect();
    let refused = wait_for("the first to be refused for the crowd", || {
        crowd.iter().any(tokio::task::JoinHandle::is_finished).then_some(())
    });
    refused.await;
    for number in 0..20 {
        put(&root, "a", &number.to_string()).await.unwrap();
    }
    let waiting = crowd.iter().filter(|login| !login.is_finished()).count();
    assert!(waiting > 0, "twenty writes are done before three hundred logins");
    let (mut failed, mut too_many) = (0, 0);
    for login in crowd {
        match login.await.unwrap().code() {
            Code::InvalidArgument => failed += 1,
            Code::ResourceExhausted => too_many += 1,
            other => panic!("{other:?}"),
        }
    }
    assert!(failed > 0 && too_many > 0, "{failed} failed, {too_many} were sent away");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_tokens_no_password_logs_in() {
    let options = cheap(Options::in_memory()).configure(|it| it.auth_token = store::TokenKind::Disabled);
    let store = Store::start_with(options).await;
    super::enable(&store.anonymous().await, &[]).await;
    let refused = login(store.anonymous().await, "root", "root").await.unwrap_err();
    assert!(refused.message().contains("authentication failed"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_password_can_be_changed_to_a_bcrypt_hash() {
    let store = Store::start().await;
    let mut auth = AuthClient::new(store.with_users(&[("ann", &[])]).await);
    let request = |hashed_password: &str| pb::AuthUserChangePasswordRequest {
        name: "ann".into(),
        password: String::new(),
        hashed_password: hashed_password.to_owned(),
    };
    auth.user_change_password(request("no hash")).await.unwrap_err();
    let hash = STANDARD.encode("$2a$10$XajjQvNhvvRt5GSeFk1xFeyqRrsxkhBkUiQeg0dt.wU1qD4aFDcga");
    auth.user_change_password(request(&hash)).await.unwrap();
    login(store.anonymous().await, "ann", "allmine").await.unwrap();
}
