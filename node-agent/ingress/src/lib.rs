//! Requests from outside find the pods of a Service: Ingress and the Gateway API. Part of the node agent, on every node.
//!
//! ```text
//!   informers, Secrets --routes::Plan (pure)--> listeners and rules of each port
//!                                                  |
//!   client --listen: TCP, TLS by server name, UDP--+--> bytes as they are -------------------> pod
//!                                                   \-> proxy: host, path --guards--upstream--> pod
//! ```
//!
//! A change of objects makes a new plan, which the next request uses: no connection ends. Pods are called directly, not
//! through the Service's address. Ports are listened on while there is an Ingress or Gateway of ours that wants them.
//!
//! Bounds: [`limits`]. Bodies are passed on as they come; only a small one is held, if its route asks for retries.

mod followed;
mod guards;
pub mod limits;
mod listen;
mod materials;
mod metrics;
mod proxy;
mod reply;
mod request_body;
mod server;
#[cfg(test)]
mod tests;
mod upstream;

pub use metrics::Metrics;
pub use proxy::TrustedProxies;
pub use server::{Options, Server};
