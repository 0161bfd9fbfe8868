//! Cluster DNS: part of the node agent, so that names resolve before any pod runs.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! ```text
//!   pod --UDP/TCP 53--> cluster DNS address (on this node) --> zone (pure) over the table <-- Feed <-- informers
//!                                                       \--> forward: everything outside the cluster's domain
//! ```
//!
//! | name | answers |
//! |---|---|
//! | `<service>.<namespace>.svc.<domain>` | A, AAAA: cluster IPs, or the ready endpoints of a headless service; CNAME of an external name |
//! | `<host>.<service>.<namespace>.svc.<domain>` | A, AAAA: the endpoint with that host name, or dashed address |
//! | `_<port>._<protocol>.<service>.<namespace>.svc.<domain>` | SRV, with the addresses as additional records |
//! | `<a-b-c-d>.<namespace>.pod.<domain>` | A: a.b.c.d; AAAA likewise, with dashes for colons |
//! | `<d.c.b.a>.in-addr.arpa`, and below `ip6.arpa` | PTR of cluster IPs and of endpoints |
//! | `<node>` | A, AAAA: the internal addresses of a node whose name has no dot |
//! | `dns-version.<domain>` | TXT: the version of the specification, 1.1.0 |
//!
//! The server implements the Kubernetes DNS specification 1.1.0. A name without records of the requested type
//! gets an empty NOERROR response, and a nonexistent name gets NXDOMAIN. Both include the zone's SOA.
//!
//! Imported Services use the same naming scheme under `clusterset.local`, with endpoints named
//! `<host>.<cluster>`.
//!
//! The [`Feed`] runs in the agent. The [`Server`] can run in a separate process, which keeps serving while
//! the agent is down.
//!
//! The ConfigMap `kube-system/kube-dns` configures stub domains, upstream servers and autopath.
//!
//! Limits: forwarded queries beyond [`limits::FORWARDS_MAX`] in flight are refused, and idle TCP connections
//! are closed after [`limits::TCP_IDLE`].

mod autopath;
mod cache;
mod cluster_set;
mod config;
mod feed;
mod forward;
mod handler;
pub mod limits;
mod listen;
mod metrics;
mod reply;
mod server;
mod table;
#[cfg(test)]
mod tests;
mod upstream;
pub mod zone;

pub use feed::Feed;
pub use listen::Sockets;
pub use server::{Error, Options, Server};
