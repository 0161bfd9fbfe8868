//! The node agent: runs the pods bound to its node, as a kubelet does.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! # Overview
//!
//! The API server specifies which pods a node should run, and the container runtime reports which containers
//! are running. The agent reconciles the two, and tolerates crashes of the API server, the runtime and the
//! agent itself.
//!
//! # Guarantees
//!
//! - Pods bound to the node run. Deleted pods are stopped gracefully and cleaned up before they are removed
//!   from the API.
//! - **N1**: losing the agent, the runtime or the API server never stops a running container. A restarted
//!   agent recovers its state from container labels and annotations ([`cri::labels`]) and adopts containers
//!   without restarting them.
//! - Pod status reflects the observed state and uses upstream's wording. The phase never regresses.
//! - Pods that are missing from the API are removed, but only after the initial pod list is complete.
//!
//! # Architecture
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
//!   plugin_watcher, device, dra: node plugins           pod_resources: device assignments
//! ```
//!
//! To start a pod, the agent sets up volumes, creates a sandbox with its network, runs init containers in
//! order, starts the regular containers, and probes for readiness. Each step is an action in a plan that is
//! recomputed after every change ([`pod::plan`]). Progress is recorded only in the runtime.
//!
//! # Limits
//!
//! All limits are defined in [`limits`]. A pod worker runs its actions as background tasks instead of waiting
//! for them. The number of tasks per pod is bounded by its number of containers, sandboxes and probes.
//!
//! # Non-goals
//!
//! The agent does not depend on a particular runtime or network implementation. All other per-pod operations
//! on the machine go through [`host::Host`], so simulated nodes run the same logic.

#![cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "only simulated nodes run there"))]

pub mod agent;
#[cfg(target_os = "linux")]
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
mod image_options;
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
pub mod pull_queue;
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
pub use gc::logs::LogRotation;
pub use image_options::{ImageGc, ImagePulls, ImageVerificationPolicy};
pub use log_archive::LogArchive;
pub use node::neighbors::{Neighbor, Prober, TcpProber};
pub use options::{MemorySwap, Options, ServerTls, ShutdownPeriod, SwapBehavior};
pub use plugin::AgentPlugin;
pub use server::{LocalListener, StreamHandler};
pub use shared::{HealthCheck, Isolate, WriteMetrics};
