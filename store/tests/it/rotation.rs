//! Tests certificate rotation on running members.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use proto::etcd::etcdserverpb as pb;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use store::{Options, Tls};
use store_client::Kv;
use tonic::transport::{Channel, Endpoint};

use crate::certificates::{Files, TestCa, client_config, der, shown};
use crate::cluster::{Cluster, put_with_retries, wait_for};
use crate::single::{listen, quick};

/// Sends puts until `stop` is set, counting them in `done`.
async fn put_on(channel: Channel, done: Arc<AtomicU64>, stop: Arc<AtomicBool>) -> Result<(), tonic::Status> {
    let mut kv = pb::kv_client::KvClient::new(channel);
    while !stop.load(Ordering::Relaxed) {
        kv.put(pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() }).await?;
        done.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_certificate_affects_only_new_connections() {
    let scratch = tempfile::tempdir().unwrap();
    let authority = TestCa::new("ours");
    let (own, first) = (authority.issue("client"), authority.issue("first"));
    let files = Files::new(&scratch.path().join("tls"));
    files.trust(&[&authority]);
    files.issue(&first);
    let options =
        Options::single(scratch.path().join("data")).configure(|it| it.client_tls = Some(files.tls()));
    let (server, address) = listen(quick(options)).await;
    server.handle().read_revision().await.unwrap();

    let endpoint = Endpoint::from_shared(format!("https://{address}")).unwrap();
    let endpoint = endpoint.tls_config(client_config(&authority, &own)).unwrap();
    let (done, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
    let mut load = Vec::new();
    for _ in 0..4 {
        let channel = endpoint.connect().await.unwrap();
        load.push(tokio::spawn(put_on(channel, done.clone(), stop.clone())));
    }
    let more = || {
        let done = done.clone();
        let from = done.load(Ordering::Relaxed);
        wait_for("more puts", move || (done.load(Ordering::Relaxed) > from + 20).then_some(()))
    };
    more().await;
    assert_eq!(shown(address, &authority, &own).await, der(&first));

    let second = authority.issue("second");
    files.issue(&second);
    assert_eq!(shown(address, &authority, &own).await, der(&second), "the next handshake has it");
    more().await;

    files.write("cert.pem", "-----BEGIN CERTIFICATE-----\nbm8=\n-----END CERTIFICATE-----\n");
    assert_eq!(shown(address, &authority, &own).await, der(&second), "what cannot be used changes nothing");
    more().await;

    let other = TestCa::new("theirs");
    let (third, new_own) = (other.issue("third"), other.issue("client"));
    files.trust(&[&authority, &other]);
    files.issue(&third);
    assert_eq!(shown(address, &other, &new_own).await, der(&third), "authorities are replaced too");
    more().await;

    stop.store(true, Ordering::Relaxed);
    for load in load {
        load.await.unwrap().expect("no request fails on an open connection");
    }
    server.stop().await.unwrap();
}

/// Makes a member use `tls` for its peers.
fn secure(options: Options, tls: Tls) -> Options {
    let https = |url: &String| url.replace("http://", "https://");
    let members = options.members.iter().map(|(name, url)| (name.clone(), https(url))).collect();
    options.configure(|it| {
        it.members = members;
        it.peer_url = https(&it.peer_url);
        it.peer_tls = Some(tls);
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_connect_with_a_separate_client_certificate() {
    let scratch = tempfile::tempdir().unwrap();
    let authority = TestCa::new("ours");
    let [server, client] = [("server", ServerAuth), ("client", ClientAuth)].map(|(name, usage)| {
        let files = Files::new(&scratch.path().join(name));
        files.issue(&authority.issue_for(name, vec![usage]));
        files
    });
    server.trust(&[&authority]);
    let mut files = server.tls().files.unwrap();
    files.outgoing = Some((client.path("cert.pem"), client.path("key.pem")));
    let tls = Tls::from_files(files).unwrap();
    let cluster = Cluster::start_with(|options| secure(options, tls.clone())).await;
    put_with_retries(&cluster.handle("a"), "k", "1").await;
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_rotate_to_a_new_ca() {
    let scratch = tempfile::tempdir().unwrap();
    let (old, new) = (TestCa::new("old"), TestCa::new("new"));
    let files = Files::new(&scratch.path().join("tls"));
    files.trust(&[&old]);
    files.issue(&old.issue("member"));
    let mut cluster = Cluster::start_with(|options| secure(options, files.tls())).await;
    put_with_retries(&cluster.handle("a"), "k", "1").await;

    files.trust(&[&old, &new]);
    files.issue(&new.issue("member"));
    let leader = cluster.leader().await;
    let follower = cluster.follower(&leader);
    // A restarted member presents the new certificate, and it must complete mutual TLS with its peers.
    for name in [&follower, &leader] {
        cluster.stop(name).await;
        cluster.restart(name).await;
        put_with_retries(&cluster.handle(name), "k", "2").await;
    }
    files.trust(&[&new]);
    let last = cluster.follower(&follower);
    for name in [&follower, &last] {
        cluster.stop(name).await;
        cluster.restart(name).await;
        put_with_retries(&cluster.handle(name), "k", "3").await;
    }
    cluster.agree().await;
}
