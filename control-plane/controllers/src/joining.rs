//! The names by which machines that join or leave, and the controllers that let them, understand each other.

pub use api::identity::{CERTIFIED_ADDRESSES, JOIN_KEY, LEAVING, LEFT_NAMESPACE};

/// Group of the bootstrap tokens that nodes join with.
pub const NODE_TOKENS: &str = "system:bootstrappers:kontiki:nodes";
/// Group of the bootstrap tokens that servers join with.
pub const SERVER_TOKENS: &str = "system:bootstrappers:kontiki:servers";
/// Label of the Lease that each server keeps in `kube-system`.
pub const SERVER_LEASE: &str = "kontiki.io/server";
/// Label of nodes that may have the address of a server. A node cannot give it to itself.
pub const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
