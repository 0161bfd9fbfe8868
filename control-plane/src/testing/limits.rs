//! The bounds of a test cluster.

use std::time::Duration;

/// Most simulated nodes. Each takes a /24 of the default cluster CIDR, which is a /16.
pub(super) const NODES_MAX: u32 = 250;
/// Longest wait for something that takes moments on an idle machine. Test machines are seldom idle.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(60);
/// Time between two checks of such a wait; short, because each test pays it.
pub(super) const POLL: Duration = Duration::from_millis(5);
