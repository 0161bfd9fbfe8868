//! Routes external traffic to the pods of a Service. Implements Ingress and the Gateway API on every node.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! ```text
//!   agent:   informers, Secrets --routes::Plan (pure)--> events, and a snapshot of the objects that the plan read
//!                                                                    | Unix socket
//!   proxy:   routes::Plan again --> listeners and rules of each port <-/
//!                                                  |
//!   client --listen: TCP, TLS by server name, UDP--+--> passthrough -------------------------> pod
//!                                                   \-> proxy: host, path --guards--upstream--> pod
//! ```
//!
//! The proxy parses untrusted input, so it runs as an unprivileged [`process`] without credentials. It
//! outlives the agent.
//!
//! Object changes produce a new routing plan, which applies to the next request without closing any
//! connection. The proxy connects directly to pods, bypassing the Service IP. It listens on a port only while
//! one of its Ingresses or Gateways needs it.
//!
//! See [`limits`] for resource limits. Bodies are streamed, except that a small body is buffered if its route
//! enables retries.

mod budget;
mod capacity;
mod channel;
mod guards;
pub mod limits;
mod listen;
mod materials;
mod metrics;
pub mod process;
mod proxy;
mod reply;
mod request_body;
mod server;
mod snapshot;
#[cfg(test)]
mod tests;
mod threads;
mod unreachable;
mod upstream;
mod watched_objects;
mod worker;

pub use metrics::Metrics;
pub use proxy::TrustedProxies;
pub use server::{Options, PortsHandler, Server};
pub use upstream::IDENTITY_PRIORITY;
