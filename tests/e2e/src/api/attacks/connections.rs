//! Denial of service with idle connections.

use anyhow::{Context as _, ensure};
use harness::{Cluster, process::memory_kib};
use tokio::io::AsyncWriteExt as _;

use crate::api::requests::Server;

/// Number of idle connections to open. Exceeds the limit on unauthenticated connections.
const SILENT: usize = 4500;

/// The HTTP/2 client preface with empty settings. After it, a client may stay idle indefinitely.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Maximum growth of the server's memory while the idle connections are open, in MB.
const GROWTH_MB_MAX: u64 = 500;

/// With thousands of idle connections open, authenticated users are still served and memory stays bounded.
pub fn idle_connections_do_not_block_users(cluster: &Cluster) -> anyhow::Result<()> {
    // Each connection needs a file descriptor in this process.
    let files = rustix::process::Resource::Nofile;
    let limit = rustix::process::getrlimit(files);
    rustix::process::setrlimit(files, rustix::process::Rlimit { current: limit.maximum, ..limit })?;
    let server = Server::of(cluster)?;
    let (anonymous_user, admin) = (server.anonymous_user(), server.user("admin", &["system:masters"])?);
    let pid = cluster.status()?["servers"][0]["pid"].as_u64().context("the server has no process")?;
    let before = memory_kib(pid, "VmRSS")? / 1024;
    let mut held = Vec::new();
    for count in 1..=SILENT {
        let opened = server.block_on(async {
            let mut stream = anonymous_user.connect(server.address).await?;
            stream.write_all(PREFACE).await?;
            stream.flush().await?;
            anyhow::Ok(stream)
        });
        held.push(opened.with_context(|| format!("connection {count}"))?);
        if count % 500 == 0 {
            let response = admin.get("/api/v1/namespaces/default")?;
            ensure!(response.code == 200, "with {count} connections: {response:?}");
        }
    }
    let after = memory_kib(pid, "VmRSS")? / 1024;
    ensure!(after < before + GROWTH_MB_MAX, "the server grew from {before} MB to {after} MB");
    Ok(())
}
