//! Requests from outside find the pods of a Service: Ingress and the Gateway API, on every node.
//!
//! ```text
//!   agent:   informers, Secrets --routes::Plan (pure)--> events, and a snapshot of the objects that the plan read
//!                                                                    | Unix socket
//!   proxy:   routes::Plan again --> listeners and rules of each port <-/
//!                                                  |
//!   client --listen: TCP, TLS by server name, UDP--+--> bytes as they are -------------------> pod
//!                                                   \-> proxy: host, path --guards--upstream--> pod
//! ```
//!
//! The proxy parses what strangers send, so it is a [`process`] without root and without credentials. It outlives the agent.
//!
//! A change of objects makes a new plan, which the next request uses: no connection ends. Pods are called directly, not
//! through the Service's address. Ports are listened on while there is an Ingress or Gateway of ours that wants them.
//!
//! Bounds: [`limits`]. Bodies are passed on as they come; only a small one is held, if its route asks for retries.

mod budget;
mod capacity;
mod channel;
mod followed;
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
mod unreachable;
mod upstream;
mod worker;

pub use metrics::Metrics;
pub use proxy::TrustedProxies;
pub use server::{Options, PortsHandler, Server};
pub use upstream::IDENTITY_PRIORITY;
