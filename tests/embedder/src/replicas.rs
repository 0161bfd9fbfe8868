//! Runs three persistent replicas of the store. This crate does not enable RocksDB.

use std::{fs, path::Path};

use kontiki::store::{Options, Peer, Replicas, Server};
use tokio::time::timeout;

use crate::{Result, STEP_MAX};

async fn start(directory: &Path) -> Result<[Server; 3]> {
    let peers = ["1", "2", "3"].map(|name| Peer::new(name, format!("https://127.0.0.{name}:12380")));
    let replicas = Replicas::new(peers, "0123456789abcdef0123456789abcdef");
    let start = |name| replicas.start(Options::replica(name, directory.join(name)));
    Ok(tokio::try_join!(start("1"), start("2"), start("3"))?.into())
}

async fn restart_with_a_wiped_disk(directory: &Path) -> Result {
    let servers = start(directory).await?;
    servers[0].handle().put("greeting", "hello").await?;
    for server in servers {
        server.stop().await?;
    }
    fs::remove_dir_all(directory.join("1"))?;
    let servers = start(directory).await?;
    servers[0].handle().get("greeting").await?.ok_or("the key was lost")?;
    for server in servers {
        server.stop().await?;
    }
    Ok(fs::remove_dir_all(directory)?)
}

pub fn three_replicas_keep_their_data() -> Result {
    let directory = std::env::temp_dir().join(format!("embedder-replicas-{}", std::process::id()));
    let runtime = tokio::runtime::Runtime::new()?;
    runtime.block_on(async { timeout(STEP_MAX, restart_with_a_wiped_disk(&directory)).await })?
}
