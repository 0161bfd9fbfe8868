//! Limits of the inter-cluster network. The CRD schema repeats the per-object limits.

use std::time::Duration;

/// Maximum number of nodes that a cluster publishes to the cluster set. The oldest nodes take priority.
pub const CLUSTER_NODES_MAX: usize = 1000;
/// Maximum nodes across all other clusters. Each uses at most 340 bytes of a ConfigMap's 1 MiB.
pub const REMOTE_NODES_MAX: usize = 3000;
/// Maximum WireGuard endpoints per node. Peers try each endpoint for ten seconds.
pub const ENDPOINTS_MAX: usize = 3;
/// Maximum number of nodes in a cluster that may publish the same public key. Two are allowed so that a node
/// that copies a key cannot displace its real owner. Trying more candidates would take too long.
pub const KEY_CLAIMS_MAX: usize = 2;
/// How long changes are batched. A constantly writing member causes at most one write per interval in each
/// other member.
pub const BATCH_DELAY: Duration = Duration::from_secs(1);
