//! A Kubernetes-compatible control plane as a library.
//!
//! ```
//! use kontiki::{ControlPlane, k8s_openapi::api::core::v1::Namespace};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let server = ControlPlane::builder().in_memory().start().await?;
//!     for namespace in server.client().all::<Namespace>().list().await? {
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
//! [`ControlPlane::admin`] manages join tokens, members and backups. Only the items in this documentation are
//! covered by the compatibility policy.
//!
//! # Cargo features
//!
//! | feature | adds | compiles |
//! |---|---|---|
//! | `rocksdb` (default) | servers with a data directory, and backups | RocksDB, which is C++ |
//! | `kube` | `ControlPlane::kube_client` | kube |
//! | `testing` | `kontiki::testing`: a cluster for tests, with simulated nodes | kube, the node agent |
//! | `node` | `Agent`: a node that runs containers; Linux only | container runtime, pod network, DNS, ingress |
//! | `virtual-ip` | [`Options::virtual_ip`]; Linux only | netlink |
//! | `history` | object history, point-in-time diffs, undelete and rollback | |
//! | `monitoring` | object metrics, one day of chart data, log search | |
//! | `console` | the web console | |
//! | `multicluster` | cluster sets: Services and workloads across clusters | |
//! | `volume-backups` | `rocksdb`, plus backups, snapshots, moves and recovery of local volumes | |
//! | `pod-logs` | `node`, plus log retention, search and forwarding | |
//! | `full` | all of the above | |
//! | `simulation` | `kontiki::simulation`: seeded fault tests in virtual time; Linux only | kube, the node agent |

mod builder;
#[cfg(feature = "multicluster")]
mod clusterset;
mod control_plane;
mod crds;
#[doc(hidden)]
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
#[cfg(feature = "program")]
#[doc(hidden)]
pub mod program;
#[doc(hidden)]
pub mod roles;
#[cfg(all(feature = "simulation", target_os = "linux"))]
pub mod simulation;
mod start;
#[cfg(feature = "testing")]
pub mod testing;
#[cfg(test)]
mod tests;
mod threads;

/// A node that runs containers.
#[cfg(all(feature = "node", target_os = "linux"))]
pub mod agent {
    pub use node::{
        Agent, CpuManagerPolicy, CrashLoopBackOff, Encapsulation, Error, ImageVerificationPolicy, MemorySwap,
        Options, ShutdownPeriod, SwapBehavior, clean_up, join, run_subprocess,
    };
}

#[cfg(all(feature = "node", target_os = "linux"))]
#[doc(no_inline)]
pub use agent::Agent;
pub use builder::Builder;
pub use control_plane::ControlPlane;
pub use crds::Crd;
pub use error::Error;
#[doc(hidden)]
pub use host::Host;
#[cfg(feature = "kube")]
pub use kube_client::{KubeContext, NotInProcess};
pub use options::Options;
pub use start::progress::StartStage;

pub use ::api::{Cidrs, Status};
pub use controllers::NodeEviction;
pub use operations::{
    Peer, PodEncryption,
    files::{FileError, write_private},
    lineage::Error as LineageError,
    settings::{CloudProvider, Component, InvalidSetting},
};
pub use registry::{Apis, Caller};
pub use store::Replicas;

#[cfg(feature = "kube")]
pub use kube;
#[doc(no_inline)]
pub use {
    self::apiserver::{ApiService, Authenticator, Pem},
    self::{admin::ClusterAdmin, admission::AdmissionPlugin, scheduler::SchedulerPlugin},
    async_trait::async_trait,
    client::{self, Client, Context, Identity, Leadership, Permissions, Plugin, PluginError, Supervisor},
    k8s_openapi, serde_json, store,
    tokio_util::sync::CancellationToken,
};

/// Join tokens and cluster membership.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let dir = tempfile::tempdir()?;
/// let server = kontiki::ControlPlane::builder().data_dir(dir.path()).create_cluster().start().await?;
/// let token = server.admin()?.create_token(kontiki::admin::Role::Server, None, "second server").await?;
/// assert_eq!(server.admin()?.members().await?.servers.len(), 1);
/// # server.stop().await?;
/// # Ok(()) }
/// ```
pub mod admin {
    pub use operations::ClusterAdmin;
    pub use operations::join::{
        Error, Token,
        server::{ServerSummary, Servers},
        tokens::{Role, TokenSummary},
    };
    pub use store::InvalidReplicas;
}

/// Plugins that mutate or reject writes. They run after the built-in plugins, and before policies and webhooks.
///
/// ```
/// use kontiki::{AdmissionPlugin, Status, admission::{Operation, Request}, serde_json::Value};
///
/// struct RequireOwner;
///
/// #[kontiki::async_trait]
/// impl AdmissionPlugin for RequireOwner {
///     fn name(&self) -> &str {
///         "RequireOwner"
///     }
///
///     fn handles(&self, request: &Request<'_>) -> bool {
///         request.operation() == Operation::Create && request.is_for("apps", "deployments")
///     }
///
///     async fn validate(&self, request: &Request<'_>, object: &Value) -> Result<(), Status> {
///         match object.pointer("/metadata/labels/owner") {
///             Some(_) => Ok(()),
///             None => Err(request.forbid("the label `owner` is required")),
///         }
///     }
/// }
///
/// let builder = kontiki::ControlPlane::builder().admission(RequireOwner);
/// ```
pub mod admission {
    pub use api::GroupVersionResource;
    pub use registry::Resource;
    pub use registry::admission::{AdmissionPlugin, Operation, Request};
}

/// The errors of the Kubernetes API.
pub mod api {
    #[doc(no_inline)]
    pub use api::{Reason, Status};
}

/// The API server, and its integration with your HTTP server and users.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use std::error::Error;
/// use kontiki::{Authenticator, Caller, ControlPlane};
///
/// struct Sessions(std::collections::HashMap<String, Caller>);
///
/// #[kontiki::async_trait]
/// impl Authenticator for Sessions {
///     async fn authenticate(&self, token: &str) -> Result<Option<Caller>, Box<dyn Error + Send + Sync>> {
///         Ok(self.0.get(token).cloned())
///     }
/// }
///
/// let server = ControlPlane::builder().in_memory().authenticator(Sessions([].into())).start().await?;
/// let routes = tonic::service::Routes::new(server.api().service());
/// # Ok(()) }
/// ```
pub mod apiserver {
    pub use apiserver::{
        ApiService, AuditOptions, Authenticator, DelegatedAuthenticationOptions, Error, Handle, Pem,
    };
}

/// Encrypted backups of the store and the cluster keys.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let (old, new) = (tempfile::tempdir()?, tempfile::tempdir()?);
/// let builder = kontiki::ControlPlane::builder().backups(kontiki::backup::Options::default());
/// let server = builder.clone().data_dir(old.path()).create_cluster().start().await?;
/// let (backup, key) = (server.admin()?.backup().await?, server.admin()?.backup_key()?);
/// server.stop().await?;
/// builder.data_dir(new.path()).restore(&backup.location, &key, false).await?;
/// # Ok(()) }
/// ```
#[cfg(feature = "rocksdb")]
pub mod backup {
    pub use operations::backup::{CompletedBackup, Error, Key, Options};
}

/// The cluster's keys and certificates; see [`ControlPlane::pki`].
pub mod pki {
    pub use apiserver::pki::Issued;
    pub use operations::pki::{Error, Pki};
}

/// The types of [`Options::pod_security`].
pub mod pod_security {
    pub use registry::pod_security::{
        Level, PodSecurityConfiguration, PodSecurityDefaults, PodSecurityExemptions, Version,
    };
}

/// Plugins that filter and score nodes.
///
/// `queue_sort` and `reserve` receive a [`PodInfo`](crate::scheduler::PodInfo), which rustdoc shows as `Pod`.
///
/// ```
/// use kontiki::k8s_openapi::api::core::v1::{Node, Pod};
/// use kontiki::scheduler::{Reason, SchedulerPlugin, View};
///
/// /// A pod that names a data set runs on a node that has it.
/// struct NearData;
///
/// impl SchedulerPlugin for NearData {
///     fn name(&self) -> &str {
///         "NearData"
///     }
///
///     fn filter(&self, pod: &Pod, node: &Node, _view: &View<'_>) -> Result<(), Reason> {
///         let wanted = pod.metadata.annotations.as_ref().and_then(|all| all.get("example.com/data"));
///         let present = node.metadata.labels.as_ref().and_then(|all| all.get("example.com/data"));
///         if wanted.is_none() || wanted == present {
///             return Ok(());
///         }
///         Err(Reason::unresolvable("node(s) didn't have the data set"))
///     }
/// }
///
/// let builder = kontiki::ControlPlane::builder().scheduler_plugin(NearData);
/// ```
pub mod scheduler {
    pub use scheduler::{Reason, Reserved, SchedulerPlugin, View, Watches, framework::PodInfo};
}

/// Exports request traces to an OpenTelemetry collector.
#[cfg(feature = "monitoring")]
pub mod traces {
    pub use api::Invalid;
    pub use monitoring::traces::{Options, layer};
}
