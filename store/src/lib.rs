//! A revisioned, replicated key-value store with watch streams and the etcd v3 API.
//!
//! A service that needs small, critical state, replicated across machines and watched by many clients,
//! usually has to run a separate database. This crate provides that database as a library. Start a [`Server`]
//! in each process, then read, write and watch through a [`Handle`], which implements [`Kv`].
//! The same server exposes the etcd v3 gRPC API to external clients.
//!
//! Run this on three machines, in any order, with the same random secret. The [`Replicas`] form a cluster over
//! mutual TLS, tolerate the loss of any one, and replace a member that has lost its data:
//!
//! ```no_run
//! # async fn replica(name: String, secret: String) -> Result<(), Box<dyn std::error::Error>> {
//! use kontiki_store::{Options, Peer, Replicas};
//!
//! let peers = ["a", "b", "c"].map(|name| Peer::new(name, format!("https://{name}.example:2380")));
//! let server = Replicas::new(peers, secret).start(Options::replica(&name, "/var/lib/example")).await?;
//! let store = server.handle();
//! store.put("greeting", "hello").await?;
//! # Ok(()) }
//! ```
//!
//! [`Handle::backup`] and [`Restore`] protect against the loss of a majority. A test needs only one member:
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
//! The [`typed`] module stores serde values, updates them atomically, and caches them locally.
//!
//! A member with a data directory uses one of two equally durable [engines](StorageEngine). The default is
//! RocksDB, which needs a C++ compiler and libclang. With `default-features = false`, a member keeps up to 1 GiB
//! of data in memory, and its directory holds the Raft log and a checkpoint.
//!
//! ```text
//!   clients ──► server (listeners) ──► service (etcd v3 gRPC) ──┐
//!                                                               ▼
//!   a process that embeds the store ──────────────────────► member::Handle ──► raft (log, quorum)
//!                                                               │                   │ committed commands
//!                                                               │ reads             ▼
//!                                                               └─────────────► machine ──► watch, lease
//!                                                                                   │
//!                                                                             mvcc, engine (RocksDB or memory)
//! ```
//!
//! To read the code, start with `member`, which assembles a running member. `machine` applies committed
//! Raft entries, and `mvcc` defines how keys and revisions are stored.
//!
//! **A write** is validated, encoded as a command, committed durably on a quorum, and applied in log order in
//! one engine batch with adjacent commands. The response carries its revision. **A read** obtains a read
//! index from the quorum (concurrent reads share one round), waits until this member has applied it, and
//! reads the local engine. **A watch** receives changes as they are applied locally, and catches up from
//! history.
//!
//! # Guarantees
//!
//! | tag | guarantee | enforced by |
//! |---|---|---|
//! | S1 | a revision is assigned once, in log order, one for each mutating transaction | `mvcc::WriteTxn` |
//! | S2 | an acknowledged write survives the crash of every member at once | the Raft log; `machine` |
//! | S3 | a watcher sees every change from its start revision exactly once and in order, or gets a compaction error | `watch` |
//! | S4 | a linearizable read is never older than any write acknowledged before it began | [`Handle`] |
//! | S5 | applying is deterministic; members at the same revision have the same hash, which is checked | `mvcc`, `mvcc::hash`, `member` |
//! | S7 | an I/O error stops the member, nothing is retried; a damaged member does not start again | `engine`, `member` |
//! | S8 | all resource use is bounded | `limits`, `store_client::limits` |
//! | S11 | a member answers only from a state that is current enough for the request, and authorizes against that same state | [`Handle::ready`], `service::authentication` |
//!
//! The Raft log makes votes and entries durable, in order, before they are acknowledged (invariant S6).
//!
//! # Limits and non-goals
//!
//! Memory use does not grow with the data, except up to the [quota](Options::in_memory_quota_bytes) of the
//! memory engine. There is no defragmentation, because compaction reclaims space automatically. The
//! embedding process is trusted: users and roles apply only to API clients.

#![doc(html_root_url = "https://docs.rs/kontiki-store/latest")]

// The hidden modules are public for the simulations, the fuzzers and the commands of this project. They may
// change in any release.
#[doc(hidden)]
pub mod auth;
#[doc(hidden)]
pub mod backup;
#[doc(hidden)]
pub mod clock;
mod codec;
mod data_dir;
#[doc(hidden)]
pub mod engine;
mod error;
#[doc(hidden)]
pub mod fuzzing;
#[doc(hidden)]
pub mod history;
mod in_memory;
#[doc(hidden)]
pub mod lease;
#[doc(hidden)]
pub mod level;
#[doc(hidden)]
pub mod limits;
#[doc(hidden)]
pub mod machine;
#[doc(hidden)]
pub mod member;
#[doc(hidden)]
pub mod metrics;
#[doc(hidden)]
pub mod mvcc;
mod options;
mod private_files;
mod process;
mod replicas;
mod restore;
mod server;
#[doc(hidden)]
pub mod service;
pub mod typed;
#[doc(hidden)]
pub mod watch;
mod x509;

pub use auth::jwt::Settings as JwtSettings;
pub use backup::{Error as BackupError, directory::Retention as BackupRetention};
pub use data_dir::UnsupportedFormat;
pub use engine::StorageEngine;
pub use error::Error;
pub use member::{ChangeStream, Handle, Lock, LockError, MemberStatus, Members, MembershipError, Session};
pub use options::{AllowedClients, ClusterState, Options, Tls, TlsFiles, TlsVersion, TlsVersions, TokenKind};
pub use raft::{LOG_FILTER as RAFT_LOG_FILTER, Leadership, Member, MemberId, Term};
pub use replicas::{InvalidReplicas, Peer, Replicas};
pub use restore::Restore;
pub use server::{Listeners, Server};

#[doc(hidden)]
pub use self::{
    data_dir::{Layout, check_format},
    in_memory::Memory,
    member::{Dependencies, Sizes},
    process::{run_to_completion, runtime, shutdown_token, stderr},
    replicas::{Arrival, Welcome},
};
#[doc(no_inline)]
pub use {
    bytes::Bytes,
    client::{Change, ChangeKind, KeyRange, KeyValue, Kv, Op, Revision, Txn, Watch, WatchMessage},
    tokio_util::sync::CancellationToken,
    tonic::service::Routes,
};

/// The requests, responses and errors of a [`Handle`]. They follow the etcd v3 API.
///
/// This transaction creates a key unless it exists:
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = kontiki_store::Server::start(kontiki_store::Options::in_memory()).await?;
/// use kontiki_store::client::{Compare, Kv, Op, Revision, Txn};
///
/// let is_absent = Compare::mod_revision("owner", Revision(0));
/// let create = Txn { compare: vec![is_absent], success: vec![Op::put("owner", "ann")], failure: vec![] };
/// assert!(server.handle().txn(create.clone()).await?.succeeded);
/// assert!(!server.handle().txn(create).await?.succeeded);
/// # Ok(()) }
/// ```
pub mod client {
    pub use store_client::{
        Change, ChangeKind, Compare, Denial, Error, KeyRange, KeyValue, Kv, Lease, LeaseId, Op, OpResult,
        Order, Outage, Range, RangeResult, Revision, Target, Txn, TxnResult, Watch, WatchMessage,
        WatchStream,
    };

    /// A [`Kv`] for processes that are not members. It uses the etcd v3 API, so it also works with etcd.
    ///
    /// ```no_run
    /// # async fn greet() -> Result<(), Box<dyn std::error::Error>> {
    /// use kontiki_store::client::remote::{Options, RemoteKv};
    /// use kontiki_store::client::{KeyRange, Kv, Range};
    ///
    /// let store = RemoteKv::new(Options::new(["http://127.0.0.1:2379"]))?;
    /// let first_ten = Range::new(KeyRange::prefix("jobs/")).configure(|it| it.limit = 10);
    /// println!("{:?}", store.range(first_ten).await?.kvs);
    /// # Ok(()) }
    /// ```
    pub mod remote {
        pub use store_client::remote::{Login, Options, RemoteKv, Tls};
    }

    /// Compacted revisions and their authors; see [`Kv::past`].
    pub mod past {
        pub use store_client::past::{Author, ChangePage, Changes, Oldest, Past, Record, Retention, Rule};
    }
}
