//! Maintains this node's Node object, status and Lease.
//!
//! | module | purpose |
//! |---|---|
//! | [`status`] | pure: computes Node status |
//! | [`register`] | creating the Node, writing its status |
//! | [`runtime`] | the runtime's last responses |
//! | `cloud` | pure: external cloud provider support |
//! | `events` | pure: events about changes of the Node |
//! | [`lease`] | the heartbeat |
//! | [`neighbors`] | probes of a few other nodes |
//! | [`oom`] | events for system OOM kills |
//! | [`shutdown`] | graceful node shutdown |
//! | `last_shutdown` | the times of the last graceful shutdown |

pub(crate) mod cloud;
mod events;
pub(crate) mod last_shutdown;
pub mod lease;
pub mod neighbors;
#[cfg(target_os = "linux")]
pub mod oom;
pub mod register;
pub mod runtime;
#[cfg(target_os = "linux")]
pub mod shutdown;
pub mod status;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

/// Returns an owner reference to a Node.
pub(crate) fn owner_reference(name: &str, uid: &str) -> OwnerReference {
    let (name, uid) = (name.to_owned(), uid.to_owned());
    OwnerReference { api_version: "v1".into(), kind: "Node".into(), name, uid, ..OwnerReference::default() }
}
