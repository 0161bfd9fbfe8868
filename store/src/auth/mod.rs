//! etcd-compatible users, roles, permissions and auth tokens.
//!
//! ```text
//! request -> Credentials -> Caller --------------------> Command + Caller -> log -> apply: State::check, then run
//!             (token, common name)   \                                               (same command for both)
//!                                     +-> read: ticket, State::check, read, ticket still valid? else retry
//! ```
//!
//! Users, roles and tokens are part of the replicated state. They are modified by commands in the Raft log
//! ([`Change`]), stored in the database alongside the keys, and included in every snapshot and backup. Each
//! member also holds them in memory as an immutable [`State`], which every change replaces.
//!
//! # Guarantees
//!
//! | tag | guarantee | enforced by |
//! |---|---|---|
//! | C2 | authorization checks the exact command that is executed, at the time of execution | [`authorization`], [`machine`](crate::machine) |
//! | A1 | a read is authorized against the same state that it returns: readers see users and keys change atomically | [`Current`] |
//! | A2 | passwords and tokens are never stored or logged, only their hashes | [`password`], [`token`] |
//! | S5 | applying a change needs no clock, no randomness and no slow hash: those are in the command | [`Change`] |
//!
//! # Intentional differences from etcd
//!
//! Simple tokens are replicated like leases, so a token is valid on all members and across restarts. (In
//! etcd, each member keeps its own tokens.) A watch is canceled when its user loses read permission. A range
//! that ends before it starts requires permission on its start key. Deleting and recreating a user
//! invalidates the user's old tokens.
//!
//! This module deals with names, key ranges and commands. It must not depend on gRPC.

pub mod authorization;
pub mod caller;
pub mod change;
pub mod current;
pub mod draft;
mod es512;
pub mod jwt;
pub mod key_set;
pub mod password;
pub mod record;
pub mod state;
pub mod token;

pub use caller::{Caller, Credentials, Identity};
pub use change::Change;
pub use current::{Current, Ticket};
pub use draft::Draft;
pub use state::{Permission, PermissionKind, Role, State, User};

/// The name of the user required to enable auth, and of the role with full access.
pub const ROOT: &str = "root";
