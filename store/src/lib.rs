//! A revisioned, replicated key-value store with watch streams and the etcd v3 API.
//!
//! A service that wants small and precious state, agreed on by several machines and observed by many, has to run a
//! database beside itself. This is that database as a library: start a [`Server`] in each process, and every one of
//! them reads, writes and watches through a [`Handle`], which implements [`store_client::Kv`]. The same server
//! speaks the etcd v3 gRPC API to everybody else.
//!
//! ```
//! use kontiki_store::{Options, Server};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let server = Server::start(Options::in_memory()).await?;
//!     let revision = server.handle().put("greeting", "hello").await?;
//!     println!("written at revision {}", revision.0);
//!     Ok(server.stop().await?)
//! }
//! ```
//!
//! A data directory needs the default feature `rocksdb`. Without it no C++ is compiled.
//!
//! ```text
//!   clients ──► server (listeners) ──► service (etcd v3 gRPC) ──┐
//!                                                               ▼
//!   a process that embeds the store ──────────────────────► member::Handle ──► raft (log, quorum)
//!                                                               │                   │ committed commands
//!                                                               │ reads             ▼
//!                                                               └─────────────► machine ──► watch, lease
//!                                                                                   │
//!                                                                             mvcc, engine (RocksDB)
//! ```
//!
//! To read the code, begin with [`member`], which is what a running member consists of. [`machine`] applies what Raft
//! has committed, and [`mvcc`] says how keys and their revisions are stored.
//!
//! A member is a process on a machine of its own; three of them go on without any one:
//!
//! ```no_run
//! # async fn member(name: &str) -> Result<(), Box<dyn std::error::Error>> {
//! use std::collections::BTreeMap;
//! use kontiki_store::{CancellationToken, Options, Server};
//!
//! let url = |name| (format!("{name}"), format!("http://{name}.example:2380"));
//! let members = BTreeMap::from(["a", "b", "c"].map(url));
//! let server = Server::start(Options {
//!     listen_peer: vec!["0.0.0.0:2380".parse()?],
//!     ..Options::member(name, "/var/lib/example", members)
//! })
//! .await?;
//! let state = server.handle();
//! state.put("greeting", "hello").await?;
//! // Returns when the member has stopped, or had to because its disk failed: then the process ends, too.
//! let stop = CancellationToken::new();
//! server.run(stop).await?;
//! # Ok(())
//! # }
//! ```
//!
//! **A write** is checked, encoded as a command, agreed on and durable on a quorum, applied in log order together with
//! its neighbours as one engine batch, and answered with its revision. **A read** asks the quorum which index it
//! must not be older than (a burst shares one round), waits until this member has applied it, and reads this
//! member's engine. **A watch** is fed by what is applied here, and by history for what it missed.
//!
//! # Promises
//!
//! | tag | promise | kept by |
//! |---|---|---|
//! | S1 | a revision is assigned once, in log order, one for each mutating transaction | `mvcc::Draft` |
//! | S2 | an acknowledged write survives the crash of every member at once | the Raft log; [`machine`] |
//! | S3 | a watcher sees every change from its start exactly once and in order, or is told what was compacted | [`watch`] |
//! | S4 | a linearizable read is never older than any write acknowledged before it began | [`Handle`] |
//! | S5 | applying is deterministic; members at the same revision have the same hash, and are asked for it | [`mvcc`], [`mvcc::hash`], [`member`] |
//! | S7 | an I/O error stops the member, nothing is retried; a damaged member does not start again | [`engine`], [`member`] |
//! | S8 | everything has a bound | [`limits`], [`store_client::limits`] |
//!
//! (S6, the order of what is durable, is the promise of the Raft log.)
//!
//! # Limits and what is left out on purpose
//!
//! Memory does not grow with the data. There is no defragmentation, because compaction gives space back by itself.
//! Whoever embeds the store is trusted: users and roles are for clients of the API.

// The hidden modules are public for the simulations, the fuzzers and the commands of this project. They may change in any release.
#[doc(hidden)]
pub mod auth;
pub mod backup;
pub mod clock;
mod codec;
mod data_dir;
pub mod engine;
mod error;
#[doc(hidden)]
pub mod fuzzing;
pub mod history;
mod in_memory;
#[doc(hidden)]
pub mod lease;
pub mod level;
pub mod limits;
#[doc(hidden)]
pub mod machine;
pub mod member;
pub mod metrics;
#[doc(hidden)]
pub mod mvcc;
mod options;
mod private_files;
mod process;
mod server;
#[doc(hidden)]
pub mod service;
#[doc(hidden)]
pub mod watch;
mod x509;

pub use auth::jwt::Settings as JwtSettings;
pub use data_dir::{UnsupportedFormat, check_format};
pub use error::Error;
pub use in_memory::Memory;
pub use member::{
    ChangeStream, Handle, Lock, LockError, MemberStatus, MembershipError, Seams, Session, Sizes,
};
pub use options::{AllowedClients, ClusterState, Options, Tls, TlsFiles, TlsVersion, TlsVersions, TokenKind};
pub use process::{run_to_end, runtime, stderr, until_asked_to_stop};
pub use raft::LOG_FILTER as RAFT_LOG_FILTER;
pub use server::{Listeners, Server};

// What the signatures above name, so that this crate is the only dependency.
pub use bytes::Bytes;
pub use raft;
pub use store_client::{
    self as client, Change, ChangeKind, KeyRange, KeyValue, Kv, Op, Revision, Txn, Watch, WatchMessage,
};
pub use tokio_util::sync::CancellationToken;
pub use tonic::service::Routes;
