//! Connections that ask for nothing.

use anyhow::{Context as _, ensure};
use harness::{Cluster, process::memory_kib};
use tokio::io::AsyncWriteExt as _;

use crate::api::requests::Server;

/// More than there are places for those who have not said who they are.
const SILENT: usize = 4500;

/// How HTTP/2 begins, with empty settings. After it a client may be silent for as long as it likes.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Megabytes that so many connections may cost.
const GROWTH_MB_MAX: u64 = 500;

/// Somebody holds thousands of connections and says nothing. Who has a name is served as before, and the server does not grow much.
pub fn silent_connections_keep_nobody_out(cluster: &Cluster) -> anyhow::Result<()> {
    // Each of them is a file here.
    let files = rustix::process::Resource::Nofile;
    let limit = rustix::process::getrlimit(files);
    rustix::process::setrlimit(files, rustix::process::Rlimit { current: limit.maximum, ..limit })?;
    let server = Server::of(cluster)?;
    let (stranger, admin) = (server.stranger(), server.user("admin", &["system:masters"])?);
    let pid = cluster.status()?["servers"][0]["pid"].as_u64().context("the server has no process")?;
    let before = memory_kib(pid, "VmRSS")? / 1024;
    let mut held = Vec::new();
    for count in 1..=SILENT {
        let opened = server.block_on(async {
            let mut stream = stranger.connect(server.address).await?;
            stream.write_all(PREFACE).await?;
            stream.flush().await?;
            anyhow::Ok(stream)
        });
        held.push(opened.with_context(|| format!("connection {count}"))?);
        if count % 500 == 0 {
            let answer = admin.get("/api/v1/namespaces/default")?;
            ensure!(answer.code == 200, "with {count} connections: {answer:?}");
        }
    }
    let after = memory_kib(pid, "VmRSS")? / 1024;
    ensure!(after < before + GROWTH_MB_MAX, "the server grew from {before} MB to {after} MB");
    Ok(())
}
