//! A CRI v1 container runtime on libcontainer with a shim process per pod.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! # Purpose
//!
//! The node agent runs containers through CRI. This crate is the built-in implementation, and needs no
//! containerd, runc, pause image or CNI plugins.
//!
//! # Guarantees
//!
//! Containers survive a crash of the runtime or of the agent that embeds it (invariant N1). After `kill -9`
//! and a restart with the same directories, every container keeps its process, and its log has no gap.
//!
//! ```text
//! agent, crictl ──CRI, unix socket──▶ Server ──┬─▶ shim of pod A ──▶ containers of A
//!                                      │       └─▶ shim of pod B ──▶ containers of B
//!                                      ├─ image::Store   layers for overlayfs
//!                                      ├─ network::pod   addresses, veths, routes
//! kubectl exec ──HTTP upgrade──▶ streaming
//! ```
//!
//! # Pod lifecycle
//!
//! `RunPodSandbox` creates the state files, cgroup, namespaces (pinned by bind mounts instead of a process),
//! network and shim. `CreateContainer` computes the OCI spec (in `spec`, pure) and saves it. The shim then
//! mounts the root file system and creates the process with libcontainer. `StartContainer` makes the shim
//! start it. When it exits, the shim writes `state.json` and notifies the runtime, if connected.
//! `StopPodSandbox` releases all kernel resources and stops the shim, and `RemovePodSandbox` deletes the
//! state.
//!
//! # Timeouts
//!
//! A timeout is an unknown outcome. The runtime therefore waits for a creation or start until it completes,
//! and keeps the name reserved, even if the client's deadline passes. A client that has stopped waiting must
//! remove the container before replacing it. Where the runtime itself gives up, as on a CNI plugin, it kills
//! the process and then undoes the operation.
//!
//! # Usage
//!
//! ```no_run
//! # async fn example() -> kontiki_runtime::Result<()> {
//! use kontiki_runtime::{Options, Server};
//! // When started with these arguments, the binary must call `shim::main` before spawning any thread.
//! let command = vec!["/usr/bin/kontiki".into(), "shim".into()];
//! let options = Options::in_dir("/var/lib/kontiki".as_ref(), "node-1", command);
//! let server = Server::start(options).await?;
//! let network = server.pod_network(); // for routes to other nodes: set_peers
//! server.serve(Default::default()).await
//! # }
//! ```
//!
//! All processes of a node must share a mount namespace. To start an agent in another network namespace, use
//! `setns` or `nsenter --net`, not `ip netns exec`, which creates a new mount namespace each time.
//!
//! # Limits and non-goals
//!
//! All limits are defined in [`limits`]. Checkpointing is not supported. Requests for settings that cannot be
//! enforced are rejected.

mod cdi;
mod cdi_file;
pub mod confine;
pub mod error;
pub mod image;
pub mod limits;
mod lsm;
pub mod options;
pub mod remove;
mod seccomp;
mod server;
pub mod shim;
mod spec;
pub mod streaming;
mod sys;

pub use error::{Error, Result};
pub use options::{Options, Proxies};
pub use server::Server;
