//! Backups taken during a fault must be consistent snapshots from which a new cluster can start.

use std::net::TcpListener;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Parser;
use proto::etcd::etcdserverpb as pb;
use store::{Listeners, Options, Server};
use tokio_util::sync::CancellationToken;

use crate::store_faults::calls;
use crate::store_faults::limits::{BACKUP, BACKUPS_PAUSE};

/// A store CLI command line.
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    command: store_ctl::Command,
}

async fn kontiki(words: &[&str]) -> anyhow::Result<()> {
    let arguments = Arguments::try_parse_from([&["kontiki"], words].concat())?;
    Box::pin(store_ctl::run_with(arguments.command, &mut &b""[..], &mut std::io::sink())).await?;
    Ok(())
}

/// Takes snapshots from each member in turn until `stop`, alternating between our format and etcd's. Returns
/// the files of those that completed.
pub async fn save(members: Vec<String>, scratch: PathBuf, stop: CancellationToken) -> Vec<PathBuf> {
    let mut saved = Vec::new();
    for (number, member) in members.iter().cycle().enumerate() {
        let path = scratch.join(format!("backup-{number}"));
        let file = path.display().to_string();
        let mut words = vec!["snapshot", "save", &file, "--endpoints", member];
        words.extend((number % 2 == 1).then_some("--etcd"));
        let saving = async {
            let done = tokio::time::timeout(BACKUP, kontiki(&words)).await;
            tokio::time::sleep(BACKUPS_PAUSE).await;
            matches!(done, Ok(Ok(())))
        };
        match stop.run_until_cancelled(saving).await {
            Some(true) => saved.push(path),
            Some(false) => {}
            None => break,
        }
    }
    saved
}

/// Restores a backup into a new store and reads a range. The response has the backup's revision.
pub async fn read(backup: &Path, range: pb::RangeRequest) -> anyhow::Result<pb::RangeResponse> {
    let data_dir = backup.with_extension("restored");
    let (file, directory) = (backup.display().to_string(), data_dir.display().to_string());
    let token = Options::default().cluster_token;
    let mut words = vec!["snapshot", "restore", &file, "--data-dir", &directory, "--bump-revision", "0"];
    words.extend(["--initial-cluster-token", &token, "--initial-advertise-peer-urls", "http://127.0.0.1:0"]);
    kontiki(&words).await.with_context(|| format!("restoring {file}"))?;
    let client = TcpListener::bind("127.0.0.1:0")?;
    let address = client.local_addr()?;
    let options = Options::single(&data_dir).configure(|it| it.free_bytes_min = 0);
    let _server = Server::start_on(options, Listeners::new(Vec::new(), vec![client])).await?;
    let mut kv = pb::kv_client::KvClient::new(calls::channel(address));
    Ok(kv.range(range).await?.into_inner())
}
