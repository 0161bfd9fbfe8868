//! The store has no RBAC or audit log for Kubernetes users. These tests check that its ports reject all such
//! users, and that it holds secret data only as ciphertext.

use std::collections::BTreeSet;

use apiserver::pki::Issued;
use http_body_util::BodyExt as _;
use prost_reflect::{DescriptorPool, prost::Message as _};
use proto::etcd::etcdserverpb::RangeRequest;
use tokio::net::TcpSocket;

use super::{NAME, create_namespace, markers, plant, work_definition};
use crate::ControlPlane;
use crate::testing::connection::{Connection, grpc_frame};

const RANGE: &str = "/etcdserverpb.KV/Range";

#[tokio::test(flavor = "multi_thread")]
async fn c9_no_rpc_of_the_store_leaks_a_secret() {
    let dir = tempfile::tempdir().unwrap();
    let reservations = [reserve_port(), reserve_port()];
    let [etcd, peer] = reservations.each_ref().map(|socket| socket.local_addr().unwrap());
    let builder = ControlPlane::builder().in_memory().crd(work_definition()).configure(|options| {
        // An in-memory server encrypts data only if it has a key directory.
        options.pki_dir = Some(dir.path().to_owned());
        (options.listen_etcd, options.listen_peer) = (Some(etcd), Some(peer));
    });
    let server = builder.start().await.unwrap();
    let (pki, access) = (server.pki(), server.api().access());
    create_namespace(&access).await;
    let revisions = plant(&access).await;
    let call = async |port: u16, client: Option<&Issued>, rpc: &str, message: &[u8]| {
        let request = http::Request::post(rpc).header("content-type", "application/grpc");
        Connection::open(port, pki.store_ca(), client)
            .await?
            .send_last(request.body(grpc_frame(message)).unwrap())
            .await
    };

    let trusted = pki.store_client("operator").unwrap();
    for revision in [revisions.old, 0] {
        let all =
            RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..RangeRequest::default() };
        let response = call(etcd.port(), Some(&trusted), RANGE, &all.encode_to_vec()).await.unwrap();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        let text = String::from_utf8_lossy(&body);
        assert!(text.contains(NAME) && text.contains("roleRef"), "keys and unencrypted values are readable");
        assert_eq!(markers(&text).next(), None, "at revision {revision}");
    }

    let admin = pki.client("admin", &["system:masters"]).unwrap();
    let node = pki.client("system:node:n", &["system:nodes"]).unwrap();
    let rpcs = rpcs();
    assert!(rpcs.contains(RANGE));
    for port in [etcd.port(), peer.port()] {
        call(port, Some(&trusted), RANGE, &[]).await.expect("a client of the store gets a response");
        for (user, client) in [("admin", Some(&admin)), ("node", Some(&node)), ("anonymous", None)] {
            for rpc in &rpcs {
                assert!(call(port, client, rpc, &[]).await.is_err(), "{user} reaches {rpc}");
            }
        }
    }
    server.stop().await.unwrap();
}

fn rpcs() -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    for descriptors in [proto::etcd::DESCRIPTORS, proto::store::DESCRIPTORS] {
        for service in DescriptorPool::decode(descriptors).unwrap().services() {
            paths.extend(
                service.methods().map(|method| format!("/{}/{}", service.full_name(), method.name())),
            );
        }
    }
    paths
}

/// Reserves a port with a socket that never listens. The store can bind the port, but the kernel will not
/// assign it to another process.
fn reserve_port() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket
}
