//! The etcdctl and etcdutl commands, plus Kontiki's history and backup commands.
//!
//! Each command group has one file, which declares the flags, builds etcd v3 requests, and converts the
//! responses to an [`Output`](crate::output::Output) that can be printed in any format.

mod alarm;
mod auth;
mod check;
mod defrag;
mod downgrade;
mod elect;
mod endpoint;
mod global_flags;
mod key_flags;
mod kv;
mod kv_history;
mod kv_requests;
mod lease;
mod lock;
mod make_mirror;
mod member;
mod point_in_time;
mod role;
mod session;
mod snapshot;
mod standard_input;
mod txn;
mod user;
mod watch;

use std::io::Write;

use async_recursion::async_recursion as boxed;
use store::service::ETCD_CLUSTER_VERSION;
use tokio::io::AsyncBufRead;

use crate::Error;
pub use global_flags::GlobalFlags;

/// A store command.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// The commands for keys, such as `get` and `put`.
    #[command(flatten)]
    Kv(kv::Command),
    /// Run a transaction that is read from standard input
    Txn(txn::Txn),
    /// Acquire a lock, and hold it until a command ends or until interrupted
    Lock(lock::Lock),
    /// Campaign in a leader election until interrupted, or observe it
    Elect(elect::Elect),
    /// Grant, renew, revoke and list leases
    #[command(subcommand)]
    Lease(lease::Command),
    /// List, add, promote, update and remove members of a store
    #[command(subcommand)]
    Member(member::Command),
    /// Show the status, health and hash of members, or transfer leadership
    Endpoint(endpoint::Endpoint),
    /// List and disarm alarms
    #[command(subcommand)]
    Alarm(alarm::Command),
    /// Enable or disable authentication
    #[command(subcommand)]
    Auth(auth::Command),
    /// Manage users, their passwords and their roles
    #[command(subcommand)]
    User(user::Command),
    /// Manage roles and their permissions
    #[command(subcommand)]
    Role(role::Command),
    /// Save, verify and restore snapshots and backups
    #[command(subcommand)]
    Snapshot(snapshot::Command),
    /// Mirror keys to another cluster until interrupted; leases are not copied
    MakeMirror(Box<make_mirror::MakeMirror>),
    /// Check the performance and memory use of a store
    #[command(subcommand)]
    Check(check::Command),
    /// Accepted for compatibility: this store needs no defragmentation
    Defrag(defrag::Defrag),
    /// Downgrade an etcd cluster; not supported by Kontiki members
    #[command(subcommand)]
    Downgrade(downgrade::Command),
}

impl Command {
    /// Returns the output path if this is a `snapshot save` with the default endpoint, so that the caller can
    /// use a local member instead.
    pub fn local_snapshot(&self) -> Option<&std::path::Path> {
        match self {
            Self::Snapshot(snapshot::Command::Save { connection, file, etcd: false, data_dir: None })
                if connection.endpoints == ["http://127.0.0.1:2379"]
                    && connection.discovery_srv.is_none() =>
            {
                Some(file)
            }
            _ => None,
        }
    }
}

/// Formats the binary and API versions like `etcdctl version`.
pub fn version(program: &str, version: &str) -> String {
    format!("{program} version: {version}\nAPI version: {ETCD_CLUSTER_VERSION}\n")
}

/// Runs a command. It may read standard input, and prints to `out`.
#[boxed]
pub async fn run(command: Command, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    run_with(command, &mut standard_input::open(), out).await
}

/// Runs a command that reads from `input` instead of standard input.
#[boxed]
pub async fn run_with(
    command: Command,
    input: &mut (dyn AsyncBufRead + Send + Unpin),
    out: &mut (dyn Write + Send),
) -> Result<(), Error> {
    match command {
        Command::Kv(command) => kv::run(command, input, out).await,
        Command::Txn(command) => txn::run(command, input, out).await,
        Command::Lock(command) => lock::run(command, out).await,
        Command::Elect(command) => elect::run(command, out).await,
        Command::Lease(command) => lease::run(command, out).await,
        Command::Member(command) => member::run(command, out).await,
        Command::Endpoint(command) => endpoint::run(command, out).await,
        Command::Alarm(command) => alarm::run(command, out).await,
        Command::Auth(command) => auth::run(command, out).await,
        Command::User(command) => user::run(command, out).await,
        Command::Role(command) => role::run(command, out).await,
        Command::Snapshot(command) => snapshot::run(command, out).await,
        Command::MakeMirror(mirror) => make_mirror::run(*mirror, out).await,
        Command::Check(command) => check::run(command, out).await,
        Command::Defrag(_) => Ok(writeln!(out, "{}", defrag::NOTHING_TO_DO)?),
        Command::Downgrade(command) => downgrade::run(command, out).await,
    }
}
