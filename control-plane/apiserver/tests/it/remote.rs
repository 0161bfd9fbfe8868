//! The gRPC client against this server: discovery, reflection, tokens and kubeconfigs.

use std::sync::Arc;

use api::{
    GroupVersionResource, Reason,
    objects::{ListOptions, Objects as _, Scope, Target, WatchEvent, WatchOptions},
};
use client::grpc::{Config, Remote, Token};
use futures::StreamExt as _;
use kontiki_apiserver::pki;
use serde_json::{Value, json};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tonic_reflection::pb::{v1, v1alpha};

use crate::harness::{ACCOUNTS, ANN, Cluster, DEADLINE, wait_for};

pub fn with_token(cluster: &Cluster, token: Token) -> Remote {
    let ca = cluster.authority.certificate().as_bytes().to_vec();
    let mut config = Config::new(vec![format!("https://{}", cluster.address)], ca);
    config.token = Some(token);
    Remote::from_config(&config).unwrap()
}

fn config_maps() -> Scope {
    Scope { resource: GroupVersionResource::new("", "v1", "configmaps"), namespace: "default".into() }
}

async fn user(remote: &Remote) -> Option<String> {
    let reviews = GroupVersionResource::new("authentication.k8s.io", "v1", "selfsubjectreviews");
    let response =
        remote.create(&Target::new(reviews, "", ""), "{}".into(), &Default::default()).await.ok()?;
    let review: Value = serde_json::from_slice(&response).unwrap();
    review["status"]["userInfo"]["username"].as_str().map(str::to_owned)
}

#[tokio::test]
async fn discovery_is_resent_only_when_changed() {
    let cluster = Cluster::start().await;
    let remote = cluster.remote();
    let before = remote.discover().await.unwrap();
    assert!(before.find_kind("apps", "Deployment").unwrap().supports("watch") && before.failed.is_empty());
    assert!(Arc::ptr_eq(&before, &remote.discover().await.unwrap()));
    let api_service = json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService",
        "metadata": {"name": "v1.down.io"}, "spec": {"group": "down.io", "version": "v1", "insecureSkipTLSVerify": true,
            "service": {"name": "none", "namespace": "default"}, "groupPriorityMinimum": 1000, "versionPriority": 15}});
    cluster.admin().await.create("/apis/apiregistration.k8s.io/v1/apiservices", &api_service).await;
    let after = remote.discover().await.unwrap();
    assert!(after.has_failed("down.io") && after.tag != before.tag);
}

#[tokio::test]
async fn a_kubeconfig_and_a_rotated_token_file_name_their_users() {
    let (cluster, dir) = (Cluster::start().await, tempfile::tempdir().unwrap());
    let (path, url) = (dir.path().join("config"), format!("https://{}", cluster.address));
    let issued = cluster.authority.issue_client("root", &["system:masters"]).unwrap();
    std::fs::write(&path, pki::kubeconfig("test", &url, cluster.authority.certificate(), &issued)).unwrap();
    let root = Remote::from_config(&Config::from_kubeconfig(&path, None).unwrap()).unwrap();
    assert_eq!(user(&root).await.unwrap(), "root");
    let bob = root.impersonating("bob", &[]);
    wait_for("the default roles", async || user(&bob).await.as_deref() == Some("bob")).await;
    assert_eq!(user(&root.with_token(Token::fixed(ANN))).await, None, "it must not act as root");

    let file = dir.path().join("token");
    std::fs::write(&file, "expired").unwrap();
    let rotating = with_token(&cluster, Token::file(&file));
    assert!(rotating.discover().await.unwrap_err().is(Reason::Unauthorized));
    std::fs::write(&file, format!("{ANN}\n")).unwrap();
    wait_for("the new token", async || user(&rotating).await.as_deref() == Some("ann")).await;
    let fetched = cluster.remote().with_token(Token::callback(|| async { Ok(ANN.to_owned()) }));
    assert_eq!(user(&fetched).await.unwrap(), "ann");
}

#[tokio::test]
async fn a_revoked_token_opens_no_further_watch_on_its_stream() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    let token = admin.create_service_account("robot").await;
    let subject = json!({"kind": "ServiceAccount", "namespace": "default", "name": "robot"});
    admin.bind_cluster_role("cluster-admin", subject).await;
    let robot = with_token(&cluster, Token::fixed(token.as_str()));
    let (scope, all) = (config_maps(), ListOptions::default());
    wait_for("the binding", async || robot.list(&scope, &all).await.is_ok()).await;
    // Single-object watches share a stream.
    let narrow = WatchOptions {
        field_selector: "metadata.name=a".into(),
        resource_version: robot.list(&scope, &all).await.unwrap().resource_version,
        bookmarks: true,
        ..WatchOptions::default()
    };
    let mut first = robot.watch(&scope, &narrow).await.unwrap();
    assert!(matches!(first.next().await, Some(Ok(WatchEvent::Bookmark { .. }))));
    assert_eq!(admin.delete(&format!("{ACCOUNTS}/robot")).await.code, 200);
    wait_for("the revocation", async || robot.list(&scope, &all).await.is_err()).await;
    let mut second = robot.watch(&scope, &narrow).await.unwrap();
    let refused = tokio::time::timeout(DEADLINE, second.next()).await.expect("in time").unwrap();
    assert!(refused.unwrap_err().is(Reason::Unauthorized));
}

#[tokio::test]
async fn a_list_can_be_of_metadata_only() {
    let cluster = Cluster::start().await;
    let (remote, scope) = (cluster.remote(), config_maps());
    let object =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": "v"}});
    let target = Target::new(scope.resource.clone(), "default", "");
    remote.create(&target, object.to_string().into(), &Default::default()).await.unwrap();
    let options =
        ListOptions { metadata_only: true, field_selector: "metadata.name=a".into(), ..Default::default() };
    let item: Value = serde_json::from_slice(&remote.list(&scope, &options).await.unwrap().items[0]).unwrap();
    assert!(item["metadata"]["name"] == "a" && item["data"].is_null(), "{item}");
}

macro_rules! services {
    ($version:ident, $channel:expr) => {{
        let message_request =
            Some($version::server_reflection_request::MessageRequest::ListServices(String::new()));
        let request = $version::ServerReflectionRequest { host: String::new(), message_request };
        let mut client = $version::server_reflection_client::ServerReflectionClient::new($channel);
        match client.server_reflection_info(tokio_stream::once(request)).await {
            Ok(responses) => format!("{:?}", responses.into_inner().message().await),
            Err(refusal) => format!("{:?}", refusal.code()),
        }
    }};
}

#[tokio::test]
async fn reflection_serves_both_versions_and_requires_authentication() {
    let cluster = Cluster::start().await;
    assert!(services!(v1, cluster.channel()).contains("kontiki.objects.v1.Objects"));
    assert!(services!(v1alpha, cluster.channel()).contains("kontiki.objects.v1.Objects"));
    let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(cluster.authority.certificate()));
    let endpoint = Endpoint::from_shared(format!("https://{}", cluster.address)).unwrap();
    let anonymous: Channel = endpoint.tls_config(tls).unwrap().connect_lazy();
    assert_eq!(services!(v1, anonymous), "Unauthenticated");
}
