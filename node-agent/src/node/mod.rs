//! The node itself: its Node object, its status, its Lease.
//!
//! | module | is |
//! |---|---|
//! | [`status`] | pure: what the Node says, from facts |
//! | [`register`] | creating the Node, writing its status |
//! | `cloud` | pure: what is left to the controller of a cloud |
//! | [`lease`] | the heartbeat |
//! | [`neighbors`] | probes of a few other nodes |
//! | [`shutdown`] | ending pods before the machine ends |

mod cloud;
pub mod lease;
pub mod neighbors;
pub mod register;
pub mod shutdown;
pub mod status;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

/// The reference that makes a Node an owner of an object.
pub(crate) fn owner_reference(name: &str, uid: &str) -> OwnerReference {
    let (name, uid) = (name.to_owned(), uid.to_owned());
    OwnerReference { api_version: "v1".into(), kind: "Node".into(), name, uid, ..OwnerReference::default() }
}
