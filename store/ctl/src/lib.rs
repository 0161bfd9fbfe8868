//! The command lines of a store: etcd's flags, which start a member, and the commands of etcdctl and etcdutl, which
//! ask one.
//!
//! This crate is for programs that people run, `kontiki` and `kontiki-store`. A service that embeds a member needs
//! only [`store`], and one that talks to members only [`store_client`]; neither of them knows this crate.
//!
//! Scripts, unit files and habits that were made for etcd go on working. Flags, environment variables, configuration
//! files, printed answers and exit codes are those of etcd 3.6. There is one difference: commands on keys stand
//! behind the word `kv`, so `etcdctl get a` is `kontiki kv get a`.
//!
//! ```text
//!   kontiki kv get a --prefix -w json
//!
//!     parse         accepts flags as Go programs do, and returns a Command
//!     commands      turn it into a request of the etcd v3 API
//!     connection    picks an endpoint, sets up TLS, logs in and sends the request
//!     output        prints the answer as text, JSON, fields, protobuf or a table
//!
//!   kontiki-store --name a --data-dir /var/lib/a
//!
//!     parse         returns serve::Flags
//!     serve         turns them, or a configuration file, into store::Options and runs the member until it is told to stop
//! ```
//!
//! A few commands need no member: `snapshot status`, `restore`, `list` and `verify` work on files.

mod commands;
mod connection;
mod error;
mod go_flags;
mod go_strings;
mod limits;
mod output;
pub mod serve;
mod table;

pub use commands::{Command, run, run_with, version};
pub use error::Error;
pub use go_flags::parse;
pub use table::Table;
