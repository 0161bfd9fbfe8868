//! The `kv` commands: etcdctl's `get`, `put`, `del`, `watch` and `compaction`, plus the history commands in
//! [`kv_history`].

use std::io::Write;

use bytes::Bytes;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::kv_client::KvClient;
use store::limits::RECORD_BYTES_MAX;
use tokio::io::{AsyncBufRead, AsyncReadExt};

use super::kv_requests::{Del, Get, Put};
use super::watch::{self, Watch};
use super::{GlobalFlags, kv_history};
use crate::Error;
use crate::output::kv_responses;

/// Read, write and watch keys.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// Print current or past keys and values
    Get {
        #[command(flatten)]
        global: GlobalFlags,
        #[command(flatten)]
        get: Get,
        /// Read at a revision, a timestamp (2026-11-21T03:00:00Z) or a relative time (-10m).
        #[arg(long, allow_hyphen_values = true, conflicts_with = "rev")]
        at: Option<String>,
    },
    #[command(flatten)]
    History(kv_history::Command),
    /// Write a key
    Put {
        #[command(flatten)]
        global: GlobalFlags,
        #[command(flatten)]
        put: Put,
    },
    /// Delete keys
    Del {
        #[command(flatten)]
        global: GlobalFlags,
        #[command(flatten)]
        del: Del,
    },
    /// Print changes as they happen
    Watch {
        #[command(flatten)]
        global: GlobalFlags,
        #[command(flatten)]
        watch: Watch,
    },
    /// Compact the history before a revision
    #[command(alias = "compaction")]
    Compact {
        #[command(flatten)]
        global: GlobalFlags,
        /// The oldest revision to keep.
        revision: i64,
        /// Wait until the member has physically removed the old revisions.
        #[arg(long)]
        physical: bool,
    },
}

/// Runs a command.
pub async fn run(
    command: Command,
    input: &mut (dyn AsyncBufRead + Send + Unpin),
    out: &mut (dyn Write + Send),
) -> Result<(), Error> {
    match command {
        Command::History(command) => kv_history::run(command, out).await,
        Command::Get { global, get, at } => {
            let request = global.connection.within_size_limit(get.request()?)?;
            let response = match at {
                Some(at) => kv_history::range_at(&global.connection, request, &at).await?,
                None => global.connection.kv_client().await?.range(request).await?.into_inner(),
            };
            global.print(&kv_responses::get(&response, get.style(global.hex)), out)
        }
        Command::Put { global, put } => {
            let typed = if put.needs_input() { Some(value_from(input).await?) } else { None };
            let request = global.connection.within_size_limit(put.request(typed)?)?;
            let response = global.connection.kv_client().await?.put(request).await?.into_inner();
            global.print(&kv_responses::put(&response, global.style()), out)
        }
        Command::Del { global, del } => {
            let request = global.connection.within_size_limit(del.request()?)?;
            let response = global.connection.kv_client().await?.delete_range(request).await?.into_inner();
            global.print(&kv_responses::delete(&response, global.style()), out)
        }
        Command::Watch { global, watch } => watch::run(&global, watch, input, out).await,
        Command::Compact { global, revision, physical } => {
            let request = pb::CompactionRequest { revision, physical };
            let channel = match physical {
                true => global.connection.connect_without_timeout().await?,
                false => global.connection.connect().await?,
            };
            let response = KvClient::new(channel).compact(request).await?.into_inner();
            global.print_done(format!("compacted revision {revision}\n"), response.header.as_ref(), out)
        }
    }
}

/// Reads a value until EOF. As in etcdctl, empty input is an error because it suggests that the piped command
/// failed.
async fn value_from(input: &mut (dyn AsyncBufRead + Send + Unpin)) -> Result<Bytes, Error> {
    let mut value = Vec::new();
    input.take(RECORD_BYTES_MAX as u64).read_to_end(&mut value).await?;
    if value.is_empty() {
        let words = "put command needs 1 argument and input from stdin or 2 arguments";
        return Err(Error::Usage(words.to_owned()));
    }
    Ok(value.into())
}
