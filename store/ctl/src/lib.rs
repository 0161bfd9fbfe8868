//! The store's command-line interface: etcd's server flags, and the etcdctl and etcdutl commands.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! This crate is for the `kontiki` and `kontiki-store` binaries. Embedding a store member in another program
//! requires only [`store`], and a client requires only [`store_client`]. Neither depends on this crate.
//!
//! Scripts and unit files written for etcd keep working: flags, environment variables, configuration files,
//! output and exit codes match etcd 3.6. `etcdctl get a` becomes `kontiki store get a` or
//! `kontiki-store get a`.
//!
//! ```text
//!   kontiki store get a --prefix -o json
//!
//!     parse         accepts flags as Go programs do, and returns a Command
//!     commands      turn it into a request of the etcd v3 API
//!     connection    picks an endpoint, sets up TLS, logs in and sends the request
//!     output        prints the response as text, JSON, fields, protobuf or a table
//!
//!   kontiki-store --name a --data-dir /var/lib/a
//!
//!     parse         returns serve::Flags
//!     serve         turns them, or a configuration file, into store::Options and runs the member until shutdown
//! ```
//!
//! `snapshot status`, `restore`, `list` and `verify` operate on files and need no running member.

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
