//! Creates snapshots and backups, and restores them into a new cluster.
//!
//! ```text
//!   of a running member (Maintenance.Snapshot) ──► export ────┐
//!   of a member that has stopped ────────────────► stopped ───┤
//!   scheduled backups (--backup-dir) ────────────► directory ─┼──► image ──► restore ──► data directories of a new cluster
//!   snapshots of an etcd ────────────────────────► etcd::read ┘
//!
//!   of a running member, for etcd's tools ───────► etcd::write
//! ```
//!
//! An image is a file with all database entries at one point in time. It holds plain keys and values rather
//! than RocksDB files, so any later version can read it, verify it without opening a database, and restore
//! any revision that it contains. It is compressed once the cluster's [level](crate::level) rules out a
//! rollback to a version that cannot read that. An etcd snapshot is converted to an image before it is restored.
//!
//! As in etcd, a restored cluster is a new cluster. Its IDs are derived from the image, so members restored
//! from different images cannot form a cluster. Its revisions start above any that the old cluster served,
//! and all earlier ones are compacted. A watch or cache from the old cluster therefore gets a compaction
//! error instead of events from a different history.
//!
//! This module deals with database tables and files. Its only dependency on Raft is the initial position of a
//! new cluster.

pub mod bolt;
pub mod directory;
pub mod error;
pub mod etcd;
pub mod export;
pub mod file;
pub mod image;
pub mod restore;
pub mod source;
pub mod stopped;

pub use error::Error;
pub use image::Header;

/// The gRPC metadata key with which a client requests an [image] instead of an etcd snapshot.
pub const WANTS_IMAGE: &str = "kontiki-image";

/// The value of [`WANTS_IMAGE`] from a client that can read compressed images. Older clients send `true`.
pub const ACCEPTS_COMPRESSED: &str = "zstd";
