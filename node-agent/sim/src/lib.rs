//! Simulated nodes that run the real node agent on an in-memory machine. One process can host thousands.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! ```no_run
//! # async fn example(objects: std::sync::Arc<dyn api::objects::Objects>) -> Result<(), kontiki_node_sim::Error> {
//! use kontiki_node_sim::{Machine, Options, Watches};
//!
//! let machine = Machine::new(Options::new("n1", [198, 18, 0, 1].into()));
//! machine.observe(|event| println!("{}: {:?}", event.pod.name, event.kind));
//! machine.run_agent(objects, Watches::Own, Default::default()).await
//! # }
//! ```
//!
//! ```text
//!   API <--> node_agent::Agent: Node, Lease, pod workers, plans, probes, ConfigMaps, Secrets, tokens, events
//!                 | CRI                   | node_agent::host::Host
//!                 v                       v
//!              Machine: sandboxes, containers, addresses, checkpoints ---> observers
//! ```
//!
//! A [`Machine`] owns no task, thread, file or socket, and outlives its agents: containers keep running when
//! an agent is dropped, and the next agent adopts them. Containers run no processes. The pod's
//! [`annotations`] define their behavior.
//!
//! # Non-goals
//!
//! No packets are sent, so there is no service proxy, DNS, ingress or network policy. [`Watches`] can
//! reproduce the load that those components put on the API server. Logs, `exec`, metrics, static pods,
//! evictions, and storage and device plugins are not simulated. Image pulls succeed immediately, and every
//! PVC can be mounted unless the machine has a [`Disk`].

mod agent;
pub mod annotations;
mod host;
mod limits;
mod machine;
mod runtime;
mod state;
#[cfg(test)]
mod tests;
mod trim;

pub use agent::Watches;
pub use client::nodes::SIMULATED;
pub use machine::{Disk, Machine, Options};
pub use node_agent::{self, Error, sys::Clock};
pub use state::{Event, EventKind, PodRef};
