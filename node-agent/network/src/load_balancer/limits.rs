//! Load balancer limits and intervals, with units and rationale.

use std::time::Duration;

/// Debounce delay before planning, because object changes arrive in bursts.
pub const PLAN_DELAY: Duration = Duration::from_millis(100);
/// Number of probe intervals between periodic announcements of a load balancer address. They correct neighbor
/// caches after two nodes have held the same address.
pub const ANNOUNCEMENT_ROUNDS: u32 = 20;
