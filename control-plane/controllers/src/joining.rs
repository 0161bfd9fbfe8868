//! The names by which machines that join or leave, and the controllers that let them, understand each other.

/// Group of the bootstrap tokens that nodes join with.
pub const NODE_TOKENS: &str = "system:bootstrappers:kontiki:nodes";
/// Group of the bootstrap tokens that servers join with.
pub const SERVER_TOKENS: &str = "system:bootstrappers:kontiki:servers";
/// Label of the Lease that each server keeps in `kube-system`.
pub const SERVER_LEASE: &str = "kontiki.dev/server";
/// Annotation of that Lease: the addresses in the server's certificate, separated by commas.
pub const CERTIFIED_ADDRESSES: &str = "kontiki.dev/certified-addresses";
/// Annotation of a Node: the public key of the machine that joined under this name.
pub const JOIN_KEY: &str = "kontiki.dev/join-key";
/// Annotation by which a node asks that its Node be deleted.
pub const LEAVING: &str = "kontiki.dev/leaving";
/// Namespace in which a ConfigMap with the name of a node records that it has left.
pub const LEFT_NAMESPACE: &str = "kube-node-lease";
/// Label of nodes that may have the address of a server. A node cannot give it to itself.
pub const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
