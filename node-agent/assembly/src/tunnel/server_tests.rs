//! A tunnel to a real server on loopback.

use std::sync::Arc;

use client::{Client, grpc::Remote};
use k8s_openapi::api::core::v1::Node;
use kontiki::ControlPlane;
use operations::join::{
    Invitation,
    revocation::{RevocationTarget, Revocations},
    tokens::Role,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_server_reaches_a_node_through_its_tunnel_until_its_certificate_is_revoked() {
    use tokio::io::AsyncReadExt as _;
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("server");
    let server = ControlPlane::builder().data_dir(&data).create_cluster().start().await.unwrap();
    let admin = operations::ClusterAdmin::new(&data, None);
    let token = admin.create_token(Role::Node, None, "").await.unwrap();
    // Give the node an unroutable address, so that the server can reach it only through the tunnel.
    let (address, data_dir) = ([192, 0, 2, 1].into(), dir.path().join("n1"));
    let options = crate::Options { name: "n1".to_owned(), address, data_dir, ..Default::default() };
    let options = crate::prepare(options, Some(Invitation { address: server.url(), token })).await.unwrap();
    let status = serde_json::json!({"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}}}});
    let remote = Arc::new(Remote::connect(&options.servers, &options.tls().unwrap()).unwrap());
    Client::new(remote.clone()).all::<Node>().merge_status("n1", &status).await.unwrap();
    let informers = client::Informers::new(remote, Default::default());
    let runtime = Arc::new(node_agent::cri::fake::Fake::new(node_agent::sys::Clock::System, &[]));
    let tunnels = Arc::new(crate::tunnel::Tunnels::new(&options, &informers, runtime));
    tokio::spawn(tunnels.clone().run());

    let (pki, address) = (server.pki(), server.address());
    let tls = pki.client_tls("admin", &["system:masters"]).unwrap();
    let admin = operations::http::Client::new(&tls).unwrap();
    assert_eq!(
        admin.get(address.port(), "/kontiki/tunnel").await.unwrap(),
        403,
        "only a node opens a tunnel"
    );
    let first_byte = async { tunnels.agent.accept().await.read_u8().await.unwrap() };
    let proxied = Box::pin(admin.get(address.port(), "/api/v1/nodes/n1/proxy/healthz"));
    let deadline = std::time::Duration::from_secs(30);
    let (first_byte, _) = tokio::join!(tokio::time::timeout(deadline, first_byte), proxied);
    assert_eq!(first_byte.unwrap(), 0x16, "the server begins TLS with the agent");

    let revocations = Revocations::of(&data, Some(address.port())).unwrap();
    revocations
        .revoke(&RevocationTarget::Certificate(std::fs::read(&options.client_certificate).unwrap()))
        .await
        .unwrap();
    let closed = async {
        let mut metrics = String::new();
        while !metrics.contains("kontiki_agent_tunnels 0") {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            tunnels.write_metrics(&mut metrics);
        }
    };
    tokio::time::timeout(deadline, closed).await.unwrap();
    server.stop().await.unwrap();
}
