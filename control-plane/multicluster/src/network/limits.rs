//! Bounds of the network between clusters. The CRD repeats those of one object.

use std::time::Duration;

/// Nodes that one cluster publishes; the oldest come first.
pub const CLUSTER_NODES_MAX: usize = 1000;
/// Nodes of all other clusters together. One takes at most 340 bytes of a ConfigMap's MiB.
pub const REMOTE_NODES_MAX: usize = 3000;
/// Endpoints of one node. Each is tried for ten seconds.
pub const ENDPOINTS_MAX: usize = 3;
/// Nodes of one cluster with the same key. The true holder must not be pushed out by one copy, and many copies would take for ever to try.
pub const KEY_CLAIMS_MAX: usize = 2;
/// How long changes are collected. A member that writes all the time causes one write in this time in each of the others.
pub const BATCH_DELAY: Duration = Duration::from_secs(1);
