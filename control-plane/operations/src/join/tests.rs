//! Tests nodes joining a real server on loopback. No agent runs, so root privileges are not required.

use std::sync::Arc;

use apiserver::pki::Authority;
use client::{Client, grpc::Remote};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::{
    certificates::v1::CertificateSigningRequest,
    core::v1::{ConfigMap, Namespace, Node, Secret},
};
use kontiki::{ControlPlane, Options};
use tempfile::TempDir;

use super::{
    Error, Invitation, Token,
    cluster_ca::Announcement,
    maintenance::NodeMaintenance,
    node,
    revocation::{RevocationTarget, Revocations},
    server,
    signing::Usage,
    tokens::Role,
};
use crate::{NodeOptions, ServerOptions};

struct Cluster {
    server: ControlPlane,
    admin: crate::ClusterAdmin,
    dir: TempDir,
}

impl Cluster {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("server");
        let server = ControlPlane::builder().data_dir(&data).create_cluster().start().await.unwrap();
        Self { admin: crate::ClusterAdmin::new(&data, None), server, dir }
    }

    async fn token(&self, role: Role) -> Token {
        self.admin.create_token(role, Some(SignedDuration::from_hours(1)), "for a test").await.unwrap()
    }

    fn invitation(&self, token: &Token) -> Option<Invitation> {
        Some(Invitation { address: self.server.url(), token: token.clone() })
    }

    /// Joins machine number `machine` as the node `name`, and returns its options.
    async fn join(&self, machine: u8, name: &str, token: &Token) -> Result<NodeOptions, Error> {
        let options =
            NodeOptions::new(name, [192, 0, 2, machine].into(), &self.dir.path().join(machine.to_string()));
        prepare(options, self.invitation(token)).await
    }
}

pub(crate) async fn prepare(
    options: NodeOptions,
    invitation: Option<Invitation>,
) -> Result<NodeOptions, Error> {
    Ok(node::prepare(&options, invitation, &|_| Ok(())).await?.unwrap().configure(&options))
}

pub(crate) fn remote(options: &NodeOptions) -> Arc<Remote> {
    Arc::new(Remote::connect(&options.servers, &options.tls().unwrap()).unwrap())
}

#[track_caller]
fn assert_error_contains<T: std::fmt::Debug>(result: Result<T, impl std::error::Error>, words: &str) {
    let error_text = client::error::chain(&result.unwrap_err());
    assert!(error_text.contains(words), "{error_text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_token_only_permits_joining() {
    let cluster = Cluster::start().await;
    let token = cluster.token(Role::Node).await;
    let first = cluster.join(1, "n1", &token).await.unwrap();
    Client::new(remote(&first)).all::<Node>().get("n1").await.unwrap();

    assert_error_contains(cluster.join(2, "n1", &token).await, "node n1 already exists");
    assert_error_contains(cluster.join(2, "N 2", &token).await, "is not a valid node name");
    let as_server = ServerOptions {
        listen: cluster.server.address(),
        advertise: [192, 0, 2, 3].into(),
        ..ServerOptions::in_dir(&cluster.dir.path().join("3"))
    };
    assert_error_contains(
        server::prepare(as_server, cluster.invitation(&token)).await,
        "this token is for nodes",
    );
    assert_error_contains(
        server::check_invitation(&cluster.invitation(&token).unwrap()).await,
        "this token is for nodes",
    );
    let (session, _) = cluster.invitation(&token).unwrap().accept().await.unwrap();
    let secrets = session.call(|api| async move { api.all::<Secret>().list().await }).await;
    assert!(secrets.unwrap_err().is(403));
    let as_api = NodeOptions { address: [10, 96, 0, 1].into(), ..first.clone() };
    assert_error_contains(prepare(as_api, None).await, "10.96.0.1 is an address of a server");

    let foreign = Token { authority: "0".repeat(64), ..token.clone() };
    assert_error_contains(
        cluster.join(4, "n4", &foreign).await,
        "the token's CA hash does not match the cluster CA",
    );
    let expired =
        cluster.admin.create_token(Role::Node, Some(SignedDuration::from_secs(-1)), "").await.unwrap();
    assert_error_contains(cluster.join(4, "n4", &expired).await, "has expired or was deleted");
    let other = cluster.token(Role::Server).await;
    server::check_invitation(&cluster.invitation(&other).unwrap()).await.unwrap();
    cluster.admin.delete_token(token.id()).await.unwrap();
    let listed = cluster.admin.tokens().await.unwrap();
    assert_eq!(
        listed.iter().map(|one| (one.id.as_str(), one.role)).collect::<Vec<_>>(),
        [(other.id(), Some(Role::Server))]
    );
    assert_error_contains(cluster.join(4, "n4", &token).await, "has expired or was deleted");
    // A joined node no longer needs a valid token.
    cluster.join(1, "n1", &token).await.unwrap();
    cluster.server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_renews_its_certificates_and_cannot_rejoin_after_leaving() {
    let cluster = Cluster::start().await;
    let token = cluster.token(Role::Node).await;
    let options = cluster.join(1, "n1", &token).await.unwrap();
    let remote = remote(&options);
    let (maintenance, client) =
        (NodeMaintenance::new(&options, remote.clone()).unwrap(), Client::new(remote));
    let certificates =
        || [Usage::Client, Usage::Serving].map(|usage| std::fs::read(usage.files(&options).0).unwrap());
    let after = |days: i64| Timestamp::now() + SignedDuration::from_hours(24 * days);
    let before = certificates();
    maintenance.renew(after(240)).await.unwrap();
    assert_eq!(certificates(), before);
    maintenance.renew(after(250)).await.unwrap();
    assert!(certificates().iter().zip(&before).all(|(new, old)| new != old));
    client.all::<Node>().get("n1").await.unwrap();

    // Without a Node object, renewal of the serving certificate waits until the agent registers again.
    let admin = Client::new(Arc::new(cluster.server.objects()));
    let mut again = Node::default();
    again.metadata.name = Some("n1".to_owned());
    let mut annotations = admin.all::<Node>().get("n1").await.unwrap().metadata.annotations.unwrap();
    annotations.retain(|key, _| key == api::identity::JOIN_KEY);
    again.metadata.annotations = Some(annotations);
    admin.all::<Node>().delete("n1").await.unwrap();
    let before = certificates();
    let register = async {
        let is_waiting = |request: &CertificateSigningRequest| {
            request.spec.signer_name == "kubernetes.io/kubelet-serving"
                && request.status.as_ref().is_none_or(|status| status.conditions.is_none())
        };
        let mut poll = tokio::time::interval(std::time::Duration::from_millis(20));
        while !admin.all().list().await.unwrap().iter().any(is_waiting) {
            poll.tick().await;
        }
        let [of_client, of_server] = certificates();
        assert!(of_client != before[0] && of_server == before[1]);
        client.create(&again).await.unwrap();
    };
    tokio::join!(maintenance.renew(after(250)), register).0.unwrap();

    node::delete_node(&options).await.unwrap();
    let before = certificates();
    while admin.all::<Node>().get_opt("n1").await.unwrap().is_some() {
        tokio::task::yield_now().await;
    }
    assert_error_contains(maintenance.renew(after(250)).await, "has left the cluster");
    assert_eq!(certificates(), before);
    // Leaving a second time succeeds, although the node is no longer allowed to read its Node.
    node::delete_node(&options).await.unwrap();
    // The server has closed the node's connections.
    let client = Client::new(self::remote(&options));
    assert_error_contains(client.create(&again).await, "has left the cluster");
    assert_error_contains(client.all::<Node>().list().await, "has left the cluster");
    assert_error_contains(cluster.join(2, "n1", &token).await, "n1 was used by another machine");
    std::fs::remove_file(options.data_dir.join(super::JOINED)).unwrap();
    cluster.join(1, "n1", &token).await.unwrap();
    client.create(&again).await.unwrap();
    assert!(client.create(&again).await.unwrap_err().is_already_exists());
    cluster.server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_and_the_membership_follow_a_lone_server_to_its_new_address() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("server");
    let start = |machine: u8| {
        let at = |options: &mut Options| {
            options.advertise = [198, 51, 100, machine].into();
            options.listen_peer = Some(([127, 0, 0, machine], 0).into());
        };
        ControlPlane::builder().data_dir(&data).configure(at).start()
    };
    crate::lineage::create(&data).unwrap();
    let server = start(1).await.unwrap();
    let admin = crate::ClusterAdmin::new(&data, None);
    let token = admin.create_token(Role::Node, None, "").await.unwrap();
    let options = NodeOptions {
        join_address: Some(server.url()),
        ..NodeOptions::new("n1", [192, 0, 2, 1].into(), &dir.path().join("n1"))
    };
    assert_error_contains(prepare(options.clone(), None).await, "requires --token");
    let options = prepare(options, Some(Invitation { address: server.url(), token })).await.unwrap();
    assert!(super::signing::certifies_address(&options));
    assert!(!super::signing::certifies_address(&NodeOptions {
        address: [192, 0, 2, 2].into(),
        ..options.clone()
    }));
    server.stop().await.unwrap();

    let (server, stranger) = (start(2).await.unwrap(), Cluster::start().await);
    let maintenance = NodeMaintenance::new(&options, remote(&options)).unwrap();
    assert_error_contains(
        maintenance.fetch_servers(&stranger.server.url()).await,
        "is not a server of this cluster",
    );
    let port = server.address().port();
    let followed = async {
        while node::JoinState::read(&options.data_dir).unwrap().unwrap().cluster.urls()
            != [format!("https://198.51.100.2:{port}")]
        {
            maintenance.fetch_servers(&server.url()).await.unwrap();
        }
        while !admin.members().await.unwrap().servers[0].peer_url.contains("127.0.0.2") {}
    };
    tokio::time::timeout(std::time::Duration::from_secs(30), Box::pin(followed)).await.unwrap();
    server.stop().await.unwrap();
    stranger.server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_registers_once_with_its_taints_and_can_be_revoked() {
    let cluster = Cluster::start().await;
    let options = cluster.join(1, "n1", &cluster.token(Role::Node).await).await.unwrap();
    let client = Client::new(remote(&options));
    let node = |spec: serde_json::Value| -> Node {
        let metadata = serde_json::json!({"name": "n1", "labels": {"rack": "7"}});
        serde_json::from_value(serde_json::json!({"metadata": metadata, "spec": spec})).unwrap()
    };
    assert_error_contains(
        client.create(&node(serde_json::json!({"podCIDR": "10.244.0.0/25"}))).await,
        "spec.podCIDR",
    );
    let tainted = |key: &str| node(serde_json::json!({"taints": [{"key": key, "effect": "NoSchedule"}]}));
    client.create(&tainted("gpu")).await.unwrap();
    assert!(client.create(&tainted("later")).await.unwrap_err().is_already_exists());
    let stored = client.all::<Node>().get("n1").await.unwrap();
    let taints = stored.spec.unwrap().taints.unwrap().into_iter().map(|taint| taint.key);
    assert_eq!(taints.filter(|key| !key.contains('/')).collect::<Vec<_>>(), ["gpu"]);
    assert_eq!(stored.metadata.labels.unwrap()["rack"], "7");

    let moved = NodeOptions { address: [192, 0, 2, 99].into(), ..options.clone() };
    Usage::Serving.renew(&moved).await.unwrap();
    assert!(super::signing::certifies_address(&options), "it is renewed for the old address");
    assert_error_contains(prepare(moved, None).await, "not known as an address of node n1");

    let requests = cluster.server.client().all::<CertificateSigningRequest>().list().await.unwrap();
    let mut sources =
        requests.iter().filter_map(|one| one.spec.extra.as_ref()?.get(api::identity::SOURCE_ADDRESS));
    assert_eq!(*sources.next().unwrap(), ["127.0.0.1"], "the approver sees where a node's request came from");

    let revocations =
        Revocations::of(&cluster.dir.path().join("server"), Some(cluster.server.address().port())).unwrap();
    revocations.revoke(&RevocationTarget::User("ann".to_owned())).await.unwrap();
    let session = super::signing::session(&options).unwrap();
    let request_json = || {
        session.http.request_json::<serde_json::Value>(
            http::Method::GET,
            &session.servers[0],
            "/api/v1/nodes",
        )
    };
    request_json().await.unwrap();
    revocations
        .revoke(&RevocationTarget::Certificate(std::fs::read(&options.client_certificate).unwrap()))
        .await
        .unwrap();
    let refused = async { while !request_json().await.is_err_and(|why| why.is(401)) {} };
    tokio::time::timeout(std::time::Duration::from_secs(30), refused).await.unwrap();
    cluster.server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_reads_the_cluster_settings_again_only_after_a_restore() {
    let cluster = Cluster::start().await;
    let options = cluster.join(1, "n1", &cluster.token(Role::Node).await).await.unwrap();
    let saved = || node::JoinState::read(&options.data_dir).unwrap().unwrap();
    // Each call stands for a new agent, which knows only what is on disk.
    let refresh = async || NodeMaintenance::new(&options, remote(&options)).unwrap().refresh_settings().await;
    for _restore in 0..2 {
        let mut joined = saved();
        joined.cluster.pod_encryption = Some(crate::PodEncryption::WireGuard);
        joined.write(&options.data_dir).unwrap();
        assert!(!refresh().await.unwrap());

        let admin = cluster.server.client();
        let namespaces = admin.all::<Namespace>();
        let revision = namespaces.get("kube-system").await.unwrap().metadata.resource_version;
        let stamp =
            serde_json::json!({"metadata": {"annotations": {(crate::lineage::GENERATION): revision}}});
        namespaces.merge("kube-system", &stamp).await.unwrap();
        // The server may not have granted the permission yet.
        let changed = async { while !matches!(refresh().await, Ok(true)) {} };
        tokio::time::timeout(std::time::Duration::from_secs(30), Box::pin(changed)).await.unwrap();
        assert_eq!(saved().cluster.pod_encryption, None);
    }
    cluster.server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forged_cluster_info_adds_no_ca_and_does_not_hide_the_real_server() {
    let (cluster, stranger) = (Cluster::start().await, Cluster::start().await);
    let (token, ca) = (cluster.token(Role::Node).await, cluster.server.pki().ca().to_owned());
    let (_, mut forged) = cluster.invitation(&token).unwrap().accept().await.unwrap();
    forged.ca += stranger.server.pki().ca();
    forged.servers.insert(0, stranger.server.address());
    cluster
        .server
        .client()
        .namespaced::<ConfigMap>("kube-public")
        .merge("cluster-info", &forged.config_map())
        .await
        .unwrap();

    let options = cluster.join(1, "n1", &token).await.unwrap();
    assert_eq!(options.servers.len(), 2, "the node has read the forged object");
    assert_eq!(std::fs::read_to_string(&options.ca).unwrap(), ca);
    cluster.server.stop().await.unwrap();
    stranger.server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_servers_and_cas_do_not_replace_the_working_ones() {
    let cluster = Cluster::start().await;
    let options = cluster.join(1, "n1", &cluster.token(Role::Node).await).await.unwrap();
    let maintenance = NodeMaintenance::new(&options, remote(&options)).unwrap();
    let confirmed = async { while !maintenance.probe_servers().await {} };
    tokio::time::timeout(std::time::Duration::from_secs(30), confirmed).await.unwrap();
    let after_restart =
        || node::JoinState::read(&options.data_dir).unwrap().unwrap().options(&options.data_dir).servers;
    let open_port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    maintenance.set_servers(&[open_port.local_addr().unwrap()]).await;
    assert!(after_restart().contains(&options.servers[0]));
    maintenance.set_servers(&[cluster.server.address()]).await;
    assert_eq!(after_restart(), options.servers);

    let pki = cluster.server.pki();
    let (unused, cross) = Authority::from_pem(pki.ca(), pki.ca_key()).unwrap().successor("next").unwrap();
    // Some PEM parsers end a line at a carriage return, and others do not.
    let foreign = Authority::create("foreign").unwrap().certificate().replace('\n', "\r");
    let ambiguous = format!("{}{foreign}\n{}", pki.ca(), pki.ca().split_once('\n').unwrap().1);
    for trusted in [unused.certificate().to_owned(), ambiguous, String::new()] {
        let forged =
            Announcement { generation: "1".to_owned(), trusted, cross: cross.clone(), signer: String::new() };
        Box::pin(forged.adopt(&options, &|| Ok(()))).await.unwrap_err();
        assert_eq!(std::fs::read_to_string(&options.ca).unwrap(), pki.ca());
    }
    cluster.server.stop().await.unwrap();
}
