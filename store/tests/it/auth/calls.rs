//! Calls every RPC anonymously with authentication enabled. Only login and RPCs that reveal nothing may
//! succeed.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::{NO_USER, Store};

/// The RPCs that need no authentication.
const OPEN: [&str; 1] = ["etcdserverpb.Auth/Authenticate"];

/// Streaming RPCs that authorize each request separately. See the watch and lease tests.
const REFUSED_LATER: [&str; 2] = ["etcdserverpb.Watch/Watch", "etcdserverpb.Lease/LeaseKeepAlive"];

/// Lists all client RPCs declared in the store's proto files.
pub fn calls() -> BTreeSet<String> {
    // Read the path at run time, because a binary built in one checkout may run in another.
    let here = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap());
    let root = here.join("../proto");
    let files = ["etcd/rpc.proto", "etcd/lock.proto", "etcd/election.proto", "kontiki/store.proto"];
    let mut calls = BTreeSet::new();
    for file in files {
        let text = std::fs::read_to_string(root.join(file)).unwrap();
        let (mut package, mut service) = (String::new(), String::new());
        for line in text.lines() {
            let mut words = line.split_whitespace();
            match (words.next(), words.next()) {
                (Some("package"), Some(name)) => package = name.trim_end_matches(';').to_owned(),
                (Some("service"), Some(name)) => service = name.to_owned(),
                (Some("rpc"), Some(call)) => {
                    let call = call.split('(').next().unwrap();
                    calls.insert(format!("{package}.{service}/{call}"));
                }
                _ => {}
            }
        }
    }
    // Peer-only RPCs are not served to clients.
    calls.retain(|call| !call.contains(".Members/"));
    calls
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn anonymous_calls_are_rejected_while_auth_is_enabled() {
    let store = Store::start().await;
    store.with_users(&[]).await;
    let calls = calls();
    assert!(calls.len() > 50, "{calls:?}");
    let mut refused = 0;
    for call in &calls {
        if OPEN.contains(&call.as_str()) || REFUSED_LATER.contains(&call.as_str()) {
            continue;
        }
        let status = invoke(store.server.client_routes(), call).await;
        assert_eq!(super::error_of(&status), NO_USER, "{call}");
        refused += 1;
    }
    assert_eq!(refused, calls.len() - OPEN.len() - REFUSED_LATER.len());
}

/// Sends an empty anonymous request, which suffices because authentication precedes validation.
pub async fn invoke(routes: store::Routes, call: &str) -> Result<(), tonic::Status> {
    let mut grpc = tonic::client::Grpc::new(routes);
    grpc.ready().await.map_err(|error| tonic::Status::unavailable(error.to_string()))?;
    let path = http::uri::PathAndQuery::try_from(format!("/{call}")).unwrap();
    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    let request = tonic::Request::new(());
    let mut responses = grpc.server_streaming(request, path, codec).await?.into_inner();
    responses.message().await.map(drop)
}
