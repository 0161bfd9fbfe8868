//! Labels, annotations and other names shared by the controllers and by machines that join or leave.

pub use api::identity::{
    CERTIFIED_ADDRESSES, JOIN_KEY, LEAVING, LEFT_NAMESPACE, NODE_TOKENS, SERVER_LEASE, SERVER_TOKENS,
};

/// The control plane label, which allows a node's serving certificate to include a server's address. A node
/// cannot set this label on itself.
pub const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
