//! Tests `kontiki store auth`, `user` and `role`, comparing with etcdctl if it is installed.

use super::start;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_and_role_commands_match_etcdctl() {
    let scratch = tempfile::tempdir().unwrap();
    let store = start().await;
    store.check("auth status", "Authentication Status: false\nAuthRevision: 1\n").await;
    store.refuse("auth enable", "etcdserver: root user does not exist").await;
    store.check("user add root:secret", "User root created\n").await;
    // `--user` is ignored while authentication is disabled.
    store.check("put a 1 --user root:secret", "OK\n").await;
    store.check("auth enable", "Authentication Enabled\n").await;
    store.refuse("get a", "etcdserver: user name is empty").await;
    store.refuse("get a --user root:wrong", "etcdserver: authentication failed").await;
    store.check("get a --user root --password secret", "a\n1\n").await;
    let root = "--user root:secret";
    store.check(&format!("auth status {root}"), "Authentication Status: true\nAuthRevision: 4\n").await;
    store.check(&format!("role add app {root}"), "Role app created\n").await;
    let grant = format!("role grant-permission {root} app");
    store.check(&format!("{grant} readwrite app/ --prefix"), "Role app updated\n").await;
    store.check(&format!("{grant} read conf"), "Role app updated\n").await;
    store.check(&format!("{grant} write log log9"), "Role app updated\n").await;
    store.check(&format!("{grant} read z --from-key"), "Role app updated\n").await;
    let expected = "Role app\nKV Read:\n\t[app/, app0) (prefix app/)\n\tconf\n\t[z, <open ended>\n\
                 KV Write:\n\t[app/, app0) (prefix app/)\n\t[log, log9)\n";
    store.check(&format!("role get app {root}"), expected).await;
    store.check(&format!("user add ann:pw {root}"), "User ann created\n").await;
    store.check(&format!("user add cert --no-password {root}"), "User cert created\n").await;
    store.check(&format!("user grant-role ann app {root}"), "Role app is granted to user ann\n").await;
    store.check(&format!("user get ann {root}"), "User: ann\nRoles: app\n").await;
    for line in ["role get app", "role list", "user get ann", "user list"] {
        let (own, theirs) =
            (store.run_ctl(&format!("{line} {root}")).await, store.etcdctl(&format!("{line} {root}")).await);
        match theirs {
            Some(theirs) => assert_eq!(own, Ok(theirs), "{line}"),
            None => test_support::skip("etcdctl"),
        }
    }
    // This is the output of etcdctl 3.6. Earlier versions also print the empty prefix.
    let everything = "Role root\nKV Read:\n\t[, <open ended>\nKV Write:\n\t[, <open ended>\n";
    store.check(&format!("role get root {root}"), everything).await;
    let ann = "--user ann:pw";
    store.check(&format!("put app/1 v {ann}"), "OK\n").await;
    store.refuse(&format!("put conf v {ann}"), "etcdserver: permission denied").await;
    store.check(&format!("get app/1 {ann}"), "app/1\nv\n").await;
    store.refuse(&format!("diff --prefix --from 2 {ann}"), "etcdserver: permission denied").await;
    let image = scratch.path().join("image");
    store.refuse(&format!("snapshot save {} {ann}", image.display()), "permission denied").await;
    store.run_ctl(&format!("snapshot save {} {root}", image.display())).await.unwrap();
    store.run_ctl(&format!("member list {ann}")).await.unwrap();
    assert!(store.run_ctl(&format!("endpoint health {ann}")).await.unwrap().contains("is healthy"));
    let revoked = "Permission of range [z, <open ended> is revoked from role app\n";
    store.check(&format!("role revoke-permission app z --from-key {root}"), revoked).await;
    let revoked = "Permission of key conf is revoked from role app\n";
    store.check(&format!("role revoke-permission app conf {root}"), revoked).await;
    let json = store.run_ctl(&format!("role get app -w json {root}")).await.unwrap();
    assert!(json.contains(r#""perm":[{"key":"YXBwLw==","permType":2,"range_end":"YXBwMA=="}"#), "{json}");
    store.check(&format!("user revoke-role ann app {root}"), "Role app is revoked from user ann\n").await;
    store.check(&format!("user delete ann {root}"), "User ann deleted\n").await;
    store.check(&format!("role delete app {root}"), "Role app deleted\n").await;
    store.refuse(&format!("user delete root {root}"), "etcdserver: invalid auth management").await;
    store.check(&format!("auth disable {root}"), "Authentication Disabled\n").await;
    store.check("get a", "a\n1\n").await;
    store.refuse("role grant-permission app execute k", "possible values: read, write, readwrite").await;
    store.refuse("get a --password x", "--user").await;
}
