//! Cluster DNS: part of the node agent, so that names resolve before any pod runs.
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
//! It follows the Kubernetes DNS specification 1.1.0. A name that exists without records of the type asked for is
//! answered empty (NOERROR), one that does not exist with NXDOMAIN, both with the zone's SOA.
//!
//! Imported Services have the same names below `clusterset.local`, where an endpoint is `<host>.<cluster>`.
//!
//! The [`Feed`] runs in the agent and the [`Server`] may run in another process, which goes on answering while the agent is away.
//!
//! The ConfigMap `kube-system/kube-dns` names stub domains and upstream servers, and switches autopath on.
//!
//! Bounds: at most [`limits::FORWARDS_MAX`] forwarded queries are under way, further ones are refused; an idle TCP
//! connection is closed after [`limits::TCP_IDLE`].

mod autopath;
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
pub mod zone;

pub use feed::Feed;
pub use listen::Sockets;
pub use server::{Error, Options, Server};
