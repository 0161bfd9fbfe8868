//! The node agent: runs the pods bound to its node, as a kubelet does.
//!
//! # The problem
//!
//! The API says which pods a node is to run; a container runtime knows which containers run. The agent makes
//! the second follow the first, for as long as both live, whoever of them (or the agent itself) dies meanwhile.
//!
//! # The promise
//!
//! - What the API wants runs; what it no longer wants is stopped with its grace, cleaned up, and only then
//!   deleted from the API.
//! - **N1**: losing the agent, the runtime or the API stops no running container. A new agent finds everything
//!   it needs on the labels and annotations of what runs ([`cri::labels`]) and adopts it without a restart.
//! - A pod's status is what was observed, in upstream's words, and its phase never goes back.
//! - Pods the API does not have are removed, but never before the API's list was complete.
//!
//! # The picture
//!
//! ```text
//!        API (trait Objects, through the client)                    CRI v1 (a unix socket)
//!   pods of this node      ConfigMaps, Secrets held by pods         sandboxes, containers, images, events
//!          |                          |                                    ^          |
//!          v                          v                                    |          v
//!   pod::supervisor --> pod::worker (one per pod): observe -> plan -> act -+   probe, volume, env
//!          ^                          |
//!          |                          +--> pod::report --> pods/status, in batches
//!   node::register, node::lease --> Node, Lease         server: logs, exec, attach, port-forward, stats
//!   plugin_watcher, device, dra: plugins of the node    pod_resources: who has which device
//! ```
//!
//! The life of a pod: volumes are set up, a sandbox gives it its network, init containers run in turn, its
//! containers start, probes say when it is ready. Each step is an action of a plan that is made anew after
//! everything that happens ([`pod::plan`]); no step is remembered but in the runtime.
//!
//! # Limits
//!
//! Every bound is in [`limits`]. Workers never wait for their actions, so the number of tasks of a pod is
//! bounded by its containers, sandboxes and probes.
//!
//! # What is deliberately not done
//!
//! The agent does not know which runtime it speaks to, nor how the network is made. All else that it does to its machine for a pod goes
//! through [`host::Host`], so that a simulated node runs the same logic.

pub mod agent;
pub mod backup;
pub mod budget;
pub mod checkpoint;
pub mod cpu;
pub mod credential_provider;
pub mod cri;
pub mod device;
pub mod dra;
pub mod env;
pub mod error;
pub mod events;
pub mod eviction;
pub mod gc;
pub mod host;
pub mod host_paths;
pub mod keyed_mutex;
pub mod limits;
mod log_archive;
pub mod manifest;
pub mod measurements;
pub mod node;
pub mod options;
mod plugin;
pub mod plugin_watcher;
pub mod pod;
pub mod pod_resources;
pub mod probe;
pub mod pull_records;
pub mod references;
pub mod resources;
pub mod server;
pub mod shared;
pub mod spec;
pub mod sys;
mod throttle;
pub mod volume;

pub use volume::csi;

pub use agent::{Agent, Handle};
pub use error::Error;
pub use log_archive::LogArchive;
pub use node::neighbors::{Neighbor, Prober, TcpProber};
pub use options::{MemorySwap, Options, ServerTls};
pub use plugin::AgentPlugin;
pub use shared::{HealthCheck, Isolate, WriteMetrics};
