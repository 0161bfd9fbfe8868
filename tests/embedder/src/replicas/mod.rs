//! Runs three persistent replicas of the store. This crate does not enable RocksDB.

mod faults;

use std::fs;

use kontiki::store::{Options, Peer, Replicas};

use crate::Result;

pub fn three_replicas_are_linearizable() -> Result {
    let directory = std::env::temp_dir().join(format!("embedder-replicas-{}", std::process::id()));
    let names = ["1", "2", "3"];
    let peers = names.map(|name| Peer::new(name, format!("https://127.0.0.{name}:12380")));
    let replicas = Replicas::new(peers, "0123456789abcdef0123456789abcdef");
    let options = |at: usize| Options::replica(names[at], directory.join(names[at]));
    let runtime = tokio::runtime::Runtime::new()?;
    runtime.block_on(faults::survive_faults(&replicas, &options, &directory.join("backup")));
    Ok(fs::remove_dir_all(directory)?)
}
