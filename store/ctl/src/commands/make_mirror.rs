//! `make-mirror`: mirrors keys to another cluster until interrupted. Tolerates member restarts in either
//! cluster.
//!
//! ```text
//! source at revision R, in pages ──► puts in transactions ──► changes after R, a transaction for each revision ──► ...
//! ```
//!
//! As with etcdctl, leases are not copied, and keys that only the destination has are not deleted.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::kv_client::KvClient;
use proto::etcd::etcdserverpb::request_op::Request as Operation;
use proto::etcd::etcdserverpb::watch_request::RequestUnion;
use proto::etcd::mvccpb;
use tokio::time::MissedTickBehavior;
use tonic::Status;

use super::key_flags::prefix_range;
use super::session::interrupted;
use super::watch::Stream;
use crate::Error;
use crate::connection::{AuthenticatedChannel, ConnectionFlags};
use crate::limits::RETRY;

/// The page size for reading keys from the source.
const PAGE_KEYS: i64 = 1000;

/// A transaction is sent once its keys and values reach this many bytes. etcd rejects requests above 1.5 MiB.
const TXN_BYTES: usize = 1 << 20;

/// The interval for printing the number of copied keys. Matches etcdctl.
const COUNT_INTERVAL: Duration = Duration::from_secs(30);

/// Mirror keys to another cluster until interrupted; leases are not copied
#[derive(Clone, Debug, clap::Args)]
pub struct MakeMirror {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Endpoints of the destination cluster, separated by commas.
    destination: String,
    /// Mirror only keys with this prefix.
    #[arg(long, default_value = "")]
    prefix: String,
    /// Prefix of the keys in the destination. [default: --prefix]
    #[arg(long, conflicts_with = "no_dest_prefix")]
    dest_prefix: Option<String>,
    /// Remove the prefix in the destination.
    #[arg(long)]
    no_dest_prefix: bool,
    /// Mirror only changes from this revision on, without the initial copy.
    #[arg(long, default_value_t = 0)]
    rev: i64,
    /// Maximum number of operations in one transaction.
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u32).range(1..))]
    max_txn_ops: u32,
    /// CA certificate of the destination (PEM file).
    #[arg(long)]
    dest_cacert: Option<PathBuf>,
    /// Client certificate for the destination (PEM file).
    #[arg(long, requires = "dest_key")]
    dest_cert: Option<PathBuf>,
    /// Private key for --dest-cert (PEM file).
    #[arg(long)]
    dest_key: Option<PathBuf>,
    /// Disable TLS for a destination without http:// or https://. [default: true unless --dest-cacert is set]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    dest_insecure_transport: Option<bool>,
    /// User in the destination, as NAME or NAME:PASSWORD.
    #[arg(long)]
    dest_user: Option<String>,
    /// Password of --dest-user.
    #[arg(long, requires = "dest_user")]
    dest_password: Option<String>,
}

/// Runs the command.
#[boxed]
pub async fn run(mirror: MakeMirror, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    tokio::select! {
        outcome = copy(&mirror, out) => outcome,
        stop = interrupted() => stop,
    }
}

async fn copy(mirror: &MakeMirror, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    let mut source_flags = mirror.connection.resolved().await?;
    let source = source_flags.kv_client().await?;
    let destination = mirror.destination().resolved().await?;
    let mut copy = Copy {
        keys: destination.kv_client().await?,
        destination,
        renaming: mirror.renaming(),
        ops_max: usize::try_from(mirror.max_txn_ops).unwrap_or(usize::MAX),
        batch: Batch::default(),
        copied: 0,
    };
    let revision = match mirror.rev {
        rev if rev > 0 => rev - 1,
        _ => copy.copy_existing(source, &mirror.prefix).await?,
    };
    let mut next = revision + 1;
    let mut backoff = RETRY.backoff();
    loop {
        match copy.copy_changes(&source_flags, &mirror.prefix, &mut next, out).await {
            Err(error) if error.is_transient() => {
                tracing::warn!(from = next, %error, "lost connection to a member; retrying");
                // The last transaction's outcome is unknown. Replaying all changes from revision `next` gives
                // the same result whether or not it was applied.
                copy.batch = Batch::default();
                copy.destination.try_next_endpoint();
                source_flags.try_next_endpoint();
                backoff.wait().await;
            }
            ended => return ended,
        }
    }
}

impl MakeMirror {
    fn destination(&self) -> ConnectionFlags {
        ConnectionFlags {
            endpoints: vec![self.destination.clone()],
            discovery_srv: None,
            tls_server_name: None,
            cacert: self.dest_cacert.clone(),
            cert: self.dest_cert.clone(),
            key_file: self.dest_key.clone(),
            insecure_transport: self.dest_insecure_transport,
            insecure_skip_tls_verify: false,
            login: self.dest_user.clone(),
            login_password: self.dest_password.clone(),
            ..self.connection.clone()
        }
    }

    fn renaming(&self) -> Renaming {
        let to = match (&self.dest_prefix, self.no_dest_prefix) {
            (_, true) => "",
            (Some(prefix), false) => prefix,
            (None, false) => &self.prefix,
        };
        Renaming { stripped: self.prefix.len(), prefix: Bytes::from(to.to_owned()) }
    }
}

/// Maps source keys to destination keys by replacing the prefix.
struct Renaming {
    stripped: usize,
    prefix: Bytes,
}

impl Renaming {
    fn key(&self, key: &Bytes) -> Bytes {
        let rest = key.get(self.stripped..).unwrap_or_default();
        [&self.prefix[..], rest].concat().into()
    }
}

/// Operations that will be sent as one transaction.
#[derive(Default)]
struct Batch {
    ops: Vec<pb::RequestOp>,
    keys: BTreeSet<Bytes>,
    bytes: usize,
    revision: i64,
}

impl Batch {
    /// Whether a change must start a new transaction. A transaction may change a key only once, so it never
    /// mixes revisions or repeats a key. One revision's changes stay together if they fit.
    fn is_full(&self, key: &Bytes, revision: i64, bytes: usize, ops_max: usize) -> bool {
        let other = self.revision != revision || self.keys.contains(key);
        !self.ops.is_empty() && (other || self.ops.len() >= ops_max || self.bytes + bytes > TXN_BYTES)
    }

    fn push(&mut self, op: Operation, key: Bytes, revision: i64, bytes: usize) {
        self.ops.push(pb::RequestOp { request: Some(op) });
        self.keys.insert(key);
        self.bytes += bytes;
        self.revision = revision;
    }
}

struct Copy {
    destination: ConnectionFlags,
    keys: KvClient<AuthenticatedChannel>,
    renaming: Renaming,
    ops_max: usize,
    batch: Batch,
    copied: u64,
}

impl Copy {
    /// Copies the keys that exist now, and returns the revision at which they were read.
    async fn copy_existing(
        &mut self,
        mut source: KvClient<AuthenticatedChannel>,
        prefix: &str,
    ) -> Result<i64, Error> {
        let (mut key, range_end) = prefix_range(prefix);
        let mut revision = 0;
        loop {
            let request = pb::RangeRequest {
                key: key.clone(),
                range_end: range_end.clone(),
                limit: PAGE_KEYS,
                revision,
                ..Default::default()
            };
            let page = source.range(request).await?.into_inner();
            if revision == 0 {
                revision = page.header.map_or(0, |header| header.revision);
            }
            let Some(last) = page.kvs.last() else { break };
            key = [&last.key[..], &[0]].concat().into();
            for kv in page.kvs {
                // All pages are read at the same revision, so keys from different pages can be batched in one
                // transaction.
                self.put(kv, revision).await?;
            }
            if !page.more {
                break;
            }
        }
        self.flush().await?;
        Ok(revision)
    }

    /// Mirrors changes continuously, updating `next` with the revision to resume from.
    async fn copy_changes(
        &mut self,
        source: &ConnectionFlags,
        prefix: &str,
        next: &mut i64,
        out: &mut (dyn Write + Send),
    ) -> Result<(), Error> {
        let (key, range_end) = prefix_range(prefix);
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: *next,
            // Progress notifications advance `next` while idle, so that the watch does not resume from a
            // compacted revision.
            progress_notify: true,
            ..Default::default()
        };
        // Reconnect to both clusters, because an earlier error does not identify which one failed.
        self.keys = self.destination.kv_client().await?;
        let mut stream = Stream::open(source, RequestUnion::CreateRequest(create)).await?;
        let mut count = tokio::time::interval(COUNT_INTERVAL);
        count.set_missed_tick_behavior(MissedTickBehavior::Delay);
        count.reset();
        loop {
            let response = tokio::select! {
                response = stream.responses.message() => response?,
                _ = count.tick() => {
                    writeln!(out, "{}", self.copied)?;
                    out.flush()?;
                    continue;
                }
            };
            let Some(response) = response else {
                return Err(Status::unavailable("the member closed the watch stream").into());
            };
            match (response.canceled, response.compact_revision) {
                (false, _) => {}
                (true, 0) => return Err(Error::Canceled(response.cancel_reason)),
                (true, _) => {
                    let reason = "etcdserver: mvcc: required revision has been compacted";
                    return Err(Error::Canceled(reason.to_owned()));
                }
            }
            let mut copied_to = match response.header {
                Some(header) if !response.created && response.events.is_empty() => {
                    header.revision.max(*next - 1)
                }
                _ => *next - 1,
            };
            for event in response.events {
                let deleted = event.r#type == i32::from(mvccpb::event::EventType::Delete);
                let kv = event.kv.unwrap_or_default();
                let revision = kv.mod_revision;
                if deleted {
                    self.delete(kv, revision).await?
                } else {
                    self.put(kv, revision).await?
                }
                copied_to = revision;
            }
            self.flush().await?;
            *next = copied_to + 1;
        }
    }

    async fn put(&mut self, kv: mvccpb::KeyValue, revision: i64) -> Result<(), Error> {
        let bytes = kv.key.len() + kv.value.len();
        let key = self.renaming.key(&kv.key);
        let put = pb::PutRequest { key: key.clone(), value: kv.value, ..Default::default() };
        self.add(Operation::RequestPut(put), key, revision, bytes).await
    }

    async fn delete(&mut self, kv: mvccpb::KeyValue, revision: i64) -> Result<(), Error> {
        let key = self.renaming.key(&kv.key);
        let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
        self.add(Operation::RequestDeleteRange(delete), key, revision, kv.key.len()).await
    }

    async fn add(&mut self, op: Operation, key: Bytes, revision: i64, bytes: usize) -> Result<(), Error> {
        if self.batch.is_full(&key, revision, bytes, self.ops_max) {
            self.flush().await?;
        }
        self.batch.push(op, key, revision, bytes);
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), Error> {
        let Batch { ops, .. } = std::mem::take(&mut self.batch);
        if ops.is_empty() {
            return Ok(());
        }
        let count = ops.len() as u64;
        let request = pb::TxnRequest { success: ops, ..Default::default() };
        self.keys.txn(self.destination.within_size_limit(request)?).await?;
        self.copied += count;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_renamed() {
        for (stripped, prefix, key, expected) in [
            ("a/", "a/", "a/k", "a/k"),
            ("a/", "b/", "a/k", "b/k"),
            ("a/", "", "a/k", "k"),
            ("", "m/", "k", "m/k"),
        ] {
            let renaming = Renaming { stripped: stripped.len(), prefix: prefix.into() };
            assert_eq!(renaming.key(&key.into()), expected);
        }
    }

    #[test]
    fn a_transaction_is_bounded_and_covers_one_revision() {
        let mut batch = Batch::default();
        let is_full = |batch: &Batch, key: &'static str, revision, bytes| {
            batch.is_full(&Bytes::from_static(key.as_bytes()), revision, bytes, 2)
        };
        let put = || Operation::RequestPut(pb::PutRequest::default());
        assert!(!is_full(&batch, "a", 7, 2 * TXN_BYTES), "one always fits");
        batch.push(put(), "a".into(), 7, 10);
        assert!(!is_full(&batch, "b", 7, 10));
        assert!(is_full(&batch, "a", 7, 10), "a key can be put and deleted at one revision");
        assert!(is_full(&batch, "b", 8, 10));
        assert!(is_full(&batch, "b", 7, TXN_BYTES));
        batch.push(put(), "b".into(), 7, 10);
        assert!(is_full(&batch, "c", 7, 10));
    }

    #[test]
    fn an_empty_prefix_is_the_range_of_all_keys() {
        assert_eq!(prefix_range(""), (Bytes::from_static(&[0]), Bytes::from_static(&[0])));
        assert_eq!(prefix_range("a"), ("a".into(), "b".into()));
    }
}
