//! Runs `client.py`, which exercises every method of python3-etcd3, against our store and, if installed,
//! against etcd to verify the expectations.

use std::process::Command;

use crate::etcd::server::TestServer;
use test_support::skip;

/// The interpreter that sees Debian's packages. Another Python may come first in PATH.
const PYTHON: &str = "/usr/bin/python3";

async fn run(server: TestServer) {
    let (host, port) = server.address.rsplit_once(':').expect("an address has a port");
    let mut command = Command::new(PYTHON);
    // The client was generated for an older protobuf, which newer versions support only in pure Python mode.
    command.env("PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION", "python");
    command.arg(crate::source("etcd/client.py")).args([host, port]);
    let output = tokio::task::spawn_blocking(move || command.output());
    let output = output.await.expect("it runs").expect("Python starts");
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "passed\n",
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_python_client_behaves_as_with_etcd() {
    let imported = Command::new(PYTHON)
        .env("PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION", "python")
        .args(["-c", "import etcd3"])
        .output();
    if !imported.is_ok_and(|output| output.status.success()) {
        return skip("python3-etcd3");
    }
    match TestServer::etcd().await.expect("etcd starts") {
        Some(etcd) => run(etcd).await,
        None => skip("etcd"),
    }
    run(TestServer::ours().await.expect("our store starts")).await;
}
