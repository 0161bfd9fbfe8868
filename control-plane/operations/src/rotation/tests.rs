//! Rotation tests against a real server on loopback, with a node that runs `NodeMaintenance` but no agent.

use std::time::Duration;

use client::{Client, Informers};
use http::Method;
use http_client::tls::Trust;
use k8s_openapi::api::{
    admissionregistration::v1::ValidatingWebhookConfiguration,
    core::v1::{ConfigMap, Secret},
};
use kontiki::ControlPlane;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{Key, Progress, Request, Waiting};
use crate::{
    NodeOptions, backup,
    join::{
        Admin, Invitation,
        maintenance::NodeMaintenance,
        node::has_earlier_ca,
        tests::{prepare, remote},
        tokens::Role,
    },
    pki::Pki,
};

const PAUSE: Duration = Duration::from_millis(20);

/// Advances the rotation until it completes or `is_enough` returns true.
async fn rotate(data: &std::path::Path, server: &ControlPlane, key: Key, is_enough: fn(&Progress) -> bool) {
    let mut request = Request { key, may_begin: true, skipped_nodes: Vec::new(), is_urgent: false };
    loop {
        let admin = Admin::of(data, Some(server.address().port()), "test").unwrap();
        let progress: Progress = admin.request_json(Method::POST, &request.path()).await.unwrap();
        if is_enough(&progress) {
            return;
        }
        assert!(progress.phase.is_some(), "the rotation is complete too early");
        request.may_begin = false;
        tokio::time::sleep(PAUSE).await;
    }
}

async fn invite(data: &std::path::Path, server: &ControlPlane) -> Invitation {
    let token = crate::ClusterAdmin::new(data, None).create_token(Role::Node, None, "").await.unwrap();
    Invitation { address: server.url(), token }
}

async fn is_accepted(client: &crate::http::Client, server: &ControlPlane) -> bool {
    client.request_json::<Value>(Method::GET, &server.address().to_string(), "/api").await.is_ok()
}

async fn token_in_secret(admin: &Client) -> String {
    loop {
        let data = admin.namespaced::<Secret>("default").get("token").await.unwrap().data.unwrap_or_default();
        if let Some(token) = data.get("token") {
            return String::from_utf8(token.0.clone()).unwrap();
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn scenario() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("server");
    let server = ControlPlane::builder().data_dir(&data).create_cluster().start().await.unwrap();
    let (admin, old) = (server.client(), server.pki().clone());
    let options = NodeOptions::new("n1", [192, 0, 2, 1].into(), &dir.path().join("n1"));
    let options = prepare(options, Some(invite(&data, &server).await)).await.unwrap();
    let old_node = crate::http::Client::new(&options.tls().unwrap()).unwrap();

    // An offline node blocks the first phase and is reported.
    rotate(&data, &server, Key::Ca, |now| {
        *now == Progress { phase: Some(0), waiting: Some(Waiting::Nodes(vec!["n1".to_owned()])) }
    })
    .await;
    assert!(is_accepted(&old_node, &server).await);
    let (remote, stop) = (remote(&options), CancellationToken::new());
    let informers = Informers::new(remote.clone(), stop.clone());
    let maintenance =
        tokio::spawn(Box::pin(NodeMaintenance::new(&options, remote).unwrap().run(informers, stop.clone())));
    rotate(&data, &server, Key::Ca, |now| now.phase.is_none()).await;
    let new = Pki::load(&data.join("pki")).unwrap();
    assert!(new.ca() == new.signer() && new.ca() != old.ca() && new.store_ca() != old.store_ca());
    assert_eq!(std::fs::read_to_string(&options.ca).unwrap(), new.ca());
    let late = NodeOptions::new("n2", [192, 0, 2, 2].into(), &dir.path().join("n2"));
    let late = prepare(late, Some(invite(&data, &server).await)).await.unwrap();
    assert_eq!(std::fs::read_to_string(&late.ca).unwrap(), new.ca(), "a new node trusts a retired CA");
    assert!(is_accepted(&crate::http::Client::new(&options.tls().unwrap()).unwrap(), &server).await);
    assert!(!is_accepted(&old_node, &server).await);
    let maps = admin.namespaced::<ConfigMap>("default");
    while maps.get("kube-root-ca.crt").await.unwrap().data.unwrap()["ca.crt"] != new.ca() {
        tokio::time::sleep(PAUSE).await;
    }

    // A pod that cached the old CA keeps working, as does one that rereads its token.
    let pod =
        |token: String| crate::http::Client::with_token(token, Trust::bundle(old.ca().as_bytes()).unwrap());
    let metadata = json!({"namespace": "default", "name": "token", "annotations": {"kubernetes.io/service-account.name": "default"}});
    let secret = json!({"metadata": metadata, "type": "kubernetes.io/service-account-token"});
    admin.create::<Secret>(&serde_json::from_value(secret).unwrap()).await.unwrap();
    assert!(is_accepted(&pod(token_in_secret(&admin).await), &server).await);
    let accounts = api::GroupVersionResource::new("", "v1", "serviceaccounts");
    let target = api::objects::Target::new(accounts, "default", "default").subresource("token");
    let client = Admin::of(&data, Some(server.address().port()), "test").unwrap();
    let body = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});
    let response = admin.objects().create(&target, body.to_string().into(), admin.write_options()).await;
    let response: Value = serde_json::from_slice(&response.unwrap()).unwrap();
    let bound = pod(response["status"]["token"].as_str().unwrap().to_owned());
    rotate(&data, &server, Key::ServiceAccountKey, |now| now.waiting == Some(Waiting::Objects)).await;
    assert!(is_accepted(&bound, &server).await);
    rotate(&data, &server, Key::ServiceAccountKey, |now| now.phase.is_none()).await;
    assert!(!is_accepted(&bound, &server).await);
    let before = token_in_secret(&admin).await;
    assert!(is_accepted(&pod(before.clone()), &server).await);

    // `--now` retires the key first, and the Secret's token is reissued afterward.
    let key = Key::ServiceAccountKey;
    let mut urgent = Request { key, may_begin: true, skipped_nodes: Vec::new(), is_urgent: true };
    while client.request_json::<Progress>(Method::POST, &urgent.path()).await.unwrap().phase.is_some() {
        urgent.may_begin = false;
        tokio::time::sleep(PAUSE).await;
    }
    assert!(!is_accepted(&pod(before), &server).await);
    assert!(is_accepted(&pod(token_in_secret(&admin).await), &server).await);

    stop.cancel();
    maintenance.await.unwrap().unwrap();
    server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn old_credentials_work_until_the_last_phase_and_pods_keep_access() {
    tokio::time::timeout(Duration::from_secs(60), Box::pin(scenario())).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_with_reverted_keys_gets_the_current_ones_from_its_peer() {
    let scratch = tempfile::tempdir().unwrap();
    let [original, first, second] = ["original", "a", "b"].map(|name| scratch.path().join(name));
    Pki::open(&original).unwrap();
    let revert = |dir: &std::path::Path| {
        // Write the generation file last, so that the server cannot start fetching the current keys before
        // all files are reverted.
        for name in Pki::FILES.into_iter().rev() {
            let text = std::fs::read(original.join(name)).unwrap_or_default();
            crate::files::write_private(&dir.join("pki").join(name), &text).unwrap();
        }
    };
    let free = |ip: &str| std::net::TcpListener::bind((ip, 0)).unwrap().local_addr().unwrap();
    let members = [("a", &first, free("127.0.52.1")), ("b", &second, free("127.0.52.2"))];
    let peers = members
        .map(|(name, _, address)| kontiki::Peer { name: name.into(), url: format!("https://{address}") });
    let starting = members.map(|(name, dir, address)| {
        revert(dir);
        let server = ControlPlane::builder().name(name).data_dir(dir).create_cluster().generic();
        server
            .configure(|options| (options.peers, options.listen_peer) = (peers.to_vec(), Some(address)))
            .start()
    });
    let scenario = async {
        let servers = futures::future::try_join_all(starting).await.unwrap();
        rotate(&first, &servers[0], Key::ServiceAccountKey, |now| now.phase.is_none()).await;
        revert(&second);
        // Any change to the rotation state makes the server recheck its keys, as a restart does.
        super::state::confirm(&servers[0].store().unwrap(), 0, 0).await.unwrap();
        let key = |dir: &std::path::Path| std::fs::read(dir.join("pki/sa.key")).unwrap();
        while key(&second) != key(&first) {
            tokio::time::sleep(PAUSE).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), Box::pin(scenario)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_rejoins_after_a_restore_from_before_a_rotation_while_a_webhook_is_down() {
    let scratch = tempfile::tempdir().unwrap();
    let [old_dir, new_dir, other_dir] = ["old", "new", "other"].map(|name| scratch.path().join(name));
    let builder = |dir: &std::path::Path| ControlPlane::builder().data_dir(dir).without_scheduler();
    let old = builder(&old_dir).backups(Default::default()).create_cluster().start().await.unwrap();
    let options = NodeOptions::new("n1", [192, 0, 2, 1].into(), &scratch.path().join("n1"));
    let node = prepare(options.clone(), Some(invite(&old_dir, &old).await)).await.unwrap();
    let webhook = json!({"metadata": {"name": "down"}, "webhooks": [{"name": "down.a.io", "sideEffects": "None",
        "admissionReviewVersions": ["v1"], "clientConfig": {"url": "https://127.0.0.1:1"},
        "rules": [{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*/*"]}]}]});
    old.client()
        .create::<ValidatingWebhookConfiguration>(&serde_json::from_value(webhook).unwrap())
        .await
        .unwrap();
    let archive = backup::now(&old_dir).await.unwrap().location;
    old.client().all::<ValidatingWebhookConfiguration>().delete("down").await.unwrap();

    let (remote, stop) = (remote(&node), CancellationToken::new());
    let informers = Informers::new(remote.clone(), stop.clone());
    let maintenance =
        tokio::spawn(Box::pin(NodeMaintenance::new(&node, remote).unwrap().run(informers, stop.clone())));
    rotate(&old_dir, &old, Key::Ca, |now| now.phase.is_none()).await;
    stop.cancel();
    maintenance.await.unwrap().unwrap();
    old.stop().await.unwrap();

    let other = builder(&other_dir).without_controllers().create_cluster().start().await.unwrap();
    assert!(!has_earlier_ca(&node.server_certificate, &invite(&other_dir, &other).await).await.unwrap());
    other.stop().await.unwrap();

    let key = backup::Key::of_cluster(&old_dir.join("pki")).unwrap();
    backup::tests::restore(&archive, &key, &new_dir).await.unwrap().finish().unwrap();
    let new = builder(&new_dir).name("new").start().await.unwrap();
    let invitation = invite(&new_dir, &new).await;
    assert!(has_earlier_ca(&node.server_certificate, &invitation).await.unwrap());
    std::fs::remove_file(node.data_dir.join("joined.json")).unwrap();
    let node = prepare(options, Some(invitation)).await.unwrap();
    for file in [node.client_certificate, node.server_certificate] {
        assert!(apiserver::pki::is_issued_by(&std::fs::read_to_string(file).unwrap(), new.pki().ca()));
    }
    new.stop().await.unwrap();
}
