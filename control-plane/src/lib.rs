//! A Kubernetes-compatible control plane as a library.
//!
//! ```
//! use kontiki::{ControlPlane, k8s_openapi::api::core::v1::Namespace};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let server = ControlPlane::builder().in_memory().start().await?;
//!     for namespace in server.client().list::<Namespace>("", "").await? {
//!         println!("{}", namespace.metadata.name.unwrap_or_default());
//!     }
//!     println!("kubectl can connect to {} with:\n{}", server.url(), server.kubeconfig()?);
//!     Ok(server.stop().await?)
//! }
//! ```
//!
//! A [`ControlPlane`] runs a member of the replicated [`store`], an API server, a scheduler and controllers
//! in one process. Use its [`Builder`] to add your own components, and to disable or replace the built-in
//! ones:
//!
//! | to | call | with |
//! |---|---|---|
//! | keep state, and replicate it | [`data_dir`](Builder::data_dir), [`create_cluster`](Builder::create_cluster), [`join`](Builder::join), [`replicas`](Builder::replicas) | |
//! | add a kind | [`crd`](Builder::crd) | a [`Crd`], or anything that serializes to a CustomResourceDefinition |
//! | run a controller | [`plugin`](Builder::plugin) | a [`Plugin`] |
//! | validate or mutate writes | [`admission`](Builder::admission) | an [`AdmissionPlugin`] |
//! | place pods | [`scheduler_plugin`](Builder::scheduler_plugin) | a [`SchedulerPlugin`] |
//! | run without pod and node APIs | [`generic`](Builder::generic) | |
//!
//! The scheduler and the controllers are plugins too. Each plugin reaches the API server over an in-memory
//! channel under its own identity. It is authenticated, authorized and audited like a network client
//! (invariant C1), and every write that it makes as the leader carries its election's fencing token
//! (invariant C4).
//!
//! [`ControlPlane::admin`] manages join tokens, members and backups. Key rotation and upgrades are in
//! [`operations`].
//!
//! # Cargo features
//!
//! | feature | adds | compiles |
//! |---|---|---|
//! | `rocksdb` (default) | servers with a data directory | RocksDB, which is C++ |
//! | `kube` | `ControlPlane::kube_client` | kube |
//! | `testing` | `kontiki::testing`: a cluster for tests, with simulated nodes | kube, the node agent |
//! | `node` | `Agent`: a node that runs containers; Linux only | container runtime, pod network, DNS, ingress |
//! | `virtual-ip` | [`Options::virtual_ip`]; Linux only | netlink |
//! | `history` | object history, point-in-time diffs, undelete and rollback | |
//! | `monitoring` | object metrics, one day of chart data, log search | |
//! | `console` | the web console | |
//! | `multicluster` | cluster sets: Services and workloads across clusters | |
//! | `pod-logs` | `node`, plus log retention, search and forwarding | |
//! | `full` | all of the above | |
//! | `simulation` | `kontiki::simulation`: seeded fault tests in virtual time; Linux only | kube, the node agent |

mod builder;
#[cfg(feature = "multicluster")]
mod clusterset;
mod control_plane;
mod crds;
pub mod data_format;
mod error;
mod host;
#[cfg(test)]
mod hosting_tests;
#[cfg(feature = "kube")]
mod kube_client;
mod limits;
mod options;
mod plugins;
pub mod roles;
#[cfg(all(feature = "simulation", target_os = "linux"))]
pub mod simulation;
mod start;
mod tasks;
#[cfg(feature = "testing")]
pub mod testing;
#[cfg(test)]
mod tests;

/// A node that runs containers.
#[cfg(all(feature = "node", target_os = "linux"))]
pub mod agent {
    pub use node::{
        Agent, Error, MOUNT_DIRS, Options, check_data_format, clean_up, last_options, leave, prepare,
        run_subprocess,
    };
}

#[cfg(all(feature = "node", target_os = "linux"))]
pub use agent::Agent;
pub use builder::Builder;
pub use control_plane::ControlPlane;
pub use crds::Crd;
pub use error::Error;
pub use host::Host;
#[cfg(feature = "kube")]
pub use kube_client::{KubeContext, NotInProcess};
pub use options::Options;
pub use start::progress::StartStage;

// Re-export the crates and types that appear in the public API.
pub use api::{self, Cidrs, Status};
pub use apiserver::{self, ApiService, Authenticator, Pem};
pub use async_trait::async_trait;
pub use client::{self, Client, Context, Identity, Leadership, Permissions, Plugin, PluginError, Supervisor};
#[cfg(feature = "console")]
pub use console;
pub use controllers;
pub use k8s_openapi;
#[cfg(feature = "kube")]
pub use kube;
#[cfg(feature = "monitoring")]
pub use monitoring;
#[cfg(feature = "multicluster")]
pub use multicluster;
pub use operations::{
    self, ClusterAdmin, Peer, PodEncryption,
    files::FileError,
    join::replicas::Replicas,
    presence::Connect,
    settings::{CloudProvider, Component, InvalidSetting},
};
pub use registry::{
    Apis, Caller, Encoded, Resource,
    admission::{self, AdmissionPlugin},
    past, pod_security,
};
pub use scheduler::{self, SchedulerPlugin};
pub use serde_json;
pub use store;
pub use tokio_util::sync::CancellationToken;
