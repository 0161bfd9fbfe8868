//! Runs `client.py`, which exercises every method of python3-etcd3, against our store and, if installed,
//! against etcd to verify the expectations.

use std::process::Command;

use crate::etcd::server::TestServer;
use harness::process::output;
use test_support::skip;

/// The interpreter that sees Debian's packages. Another Python may come first in PATH.
const PYTHON: &str = "/usr/bin/python3";

fn python() -> Command {
    let mut command = Command::new(PYTHON);
    // The client was generated for an older protobuf, which newer versions support only in pure Python mode.
    command.env("PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION", "python");
    command
}

async fn run(server: TestServer) {
    let (host, port) = server.address.rsplit_once(':').expect("an address has a port");
    let mut command = python();
    command.arg(crate::source("etcd/client.py")).args([host, port]);
    let printed = tokio::task::spawn_blocking(move || output(&mut command)).await.expect("it runs");
    assert_eq!(printed.expect("the script succeeds"), "passed\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_python_client_behaves_as_with_etcd() {
    if output(python().args(["-c", "import etcd3"])).is_err() {
        return skip("python3-etcd3");
    }
    match TestServer::etcd().await.expect("etcd starts") {
        Some(etcd) => run(etcd).await,
        None => skip("etcd"),
    }
    run(TestServer::ours().await.expect("our store starts")).await;
}
