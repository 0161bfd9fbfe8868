//! `check perf` and `check datascale` test a store's performance and memory use. The parameters match
//! etcdctl's.

mod datascale;
mod load;
mod perf;

use std::io::Write;
use std::time::Duration;

use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::kv_client::KvClient;
use store_client::KeyRange;

use super::defrag::NOTHING_TO_DO;
use crate::Error;
use crate::connection::{AuthenticatedChannel, ConnectionFlags};
use load::Load;

/// Minimum number of random digits in a key, enough to avoid collisions.
const RANDOM_DIGITS: usize = 16;

/// Check the performance and memory use of a store.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// Write at a steady rate and check throughput and latency; exits with 1 if the store is too slow
    Perf {
        #[command(flatten)]
        check: Check,
        /// Prefix of the keys that are written.
        #[arg(long, default_value = "/etcdctl-check-perf/")]
        prefix: String,
        /// Duration of the check.
        #[arg(long, default_value = "60s", value_parser = go_duration::parse_with_days)]
        duration: Duration,
    },
    /// Write many keys and report the resulting memory usage on the first endpoint
    Datascale {
        #[command(flatten)]
        check: Check,
        /// Prefix of the keys that are written.
        #[arg(long, default_value = "/etcdctl-check-datascale/")]
        prefix: String,
        /// Number of keys. [default: depends on --load]
        #[arg(long)]
        keys: Option<usize>,
    },
}

/// Flags shared by both checks. The test keys are deleted afterward.
#[derive(Clone, Debug, clap::Args)]
pub struct Check {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Workload: s (small), m (medium), l (large), xl (xLarge).
    #[arg(long, value_enum, ignore_case = true, default_value = "s")]
    load: Load,
    /// Compact afterwards. This also discards all earlier history.
    #[arg(long)]
    auto_compact: bool,
    /// Accepted for compatibility: this store needs no defragmentation.
    #[arg(long)]
    auto_defrag: bool,
}

/// Runs a command.
#[boxed]
pub async fn run(command: Command, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    match command {
        Command::Perf { check, prefix, duration } => perf::run(&check, &prefix, duration, out).await,
        Command::Datascale { check, prefix, keys } => {
            let keys = keys.unwrap_or(check.load.keys());
            datascale::run(&check, &prefix, keys, out).await
        }
    }
}

impl Check {
    /// Opens a connection for each client.
    async fn clients(&self, count: usize) -> Result<Vec<KvClient<AuthenticatedChannel>>, Error> {
        let mut clients = Vec::with_capacity(count);
        for _ in 0..count {
            clients.push(KvClient::new(self.connection.connect().await?));
        }
        Ok(clients)
    }

    /// Fails if there are keys with the prefix, because [`clean_up`](Self::clean_up) would delete them.
    async fn check_prefix_is_empty(
        &self,
        client: &mut KvClient<AuthenticatedChannel>,
        prefix: &str,
    ) -> Result<(), Error> {
        let (key, range_end) = keys(prefix)?;
        let request = pb::RangeRequest { key, range_end, limit: 1, keys_only: true, ..Default::default() };
        if client.range(request).await?.into_inner().kvs.is_empty() {
            return Ok(());
        }
        Err(Error::Input(format!(
            "prefix {prefix:?} has keys: choose another --prefix. If an interrupted check left them, erase them \
             with `kontiki store del --prefix {prefix}`"
        )))
    }

    /// Deletes the test keys. Runs without a timeout so that no keys are left behind.
    async fn clean_up(&self, prefix: &str, out: &mut (dyn Write + Send)) -> Result<(), Error> {
        let mut client = KvClient::new(self.connection.connect_without_timeout().await?);
        let (key, range_end) = keys(prefix)?;
        let deleted = client
            .delete_range(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
            .await?
            .into_inner();
        if self.auto_compact {
            let revision = deleted.header.map_or(0, |header| header.revision);
            writeln!(out, "Compacting with revision {revision}")?;
            client.compact(pb::CompactionRequest { revision, physical: true }).await?;
            writeln!(out, "Compacted with revision {revision}")?;
        }
        if self.auto_defrag {
            writeln!(out, "{NOTHING_TO_DO}")?;
        }
        Ok(())
    }
}

fn keys(prefix: &str) -> Result<(Bytes, Bytes), Error> {
    match KeyRange::prefix(Bytes::from(prefix.to_owned())) {
        KeyRange::Interval { start, end } => Ok((start, end)),
        KeyRange::Key(_) | KeyRange::From(_) => {
            Err(Error::Usage("--prefix must not be empty: its keys are deleted after the check".to_owned()))
        }
    }
}

/// A request that writes a new random key.
fn put(prefix: &str, key_bytes: usize, value: &Bytes) -> pb::PutRequest {
    let digits = key_bytes.max(RANDOM_DIGITS);
    let random: u64 = rand::random();
    let key = format!("{prefix}{random:0digits$x}").into();
    pb::PutRequest { key, value: value.clone(), ..Default::default() }
}
