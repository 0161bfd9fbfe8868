//! The names by which machines that join or leave, and the controllers that let them, understand each other.

pub use api::identity::{
    CERTIFIED_ADDRESSES, JOIN_KEY, LEAVING, LEFT_NAMESPACE, NODE_TOKENS, SERVER_LEASE, SERVER_TOKENS,
};

/// Label of nodes that may have the address of a server. A node cannot give it to itself.
pub const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
