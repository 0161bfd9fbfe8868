//! Bounds and waits of load balancers, with unit, value and reason.

use std::time::Duration;

/// Wait after a change of objects before planning: changes come in crowds.
pub const PLAN_DELAY: Duration = Duration::from_millis(100);
/// Time between two looks at the nodes that come first, and the time that each has to answer.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Probes in a row that a node has to miss. One lost packet moves no address; a dead node loses it within three seconds.
pub const PROBES_MISSED_MAX: u32 = 3;
/// Time after which the kernel removes an address that is not renewed, as when the agent was killed.
pub const ADDRESS_LIFETIME: Duration = Duration::from_secs(3);
/// Rounds in which a new address is announced, since a packet may be lost. They outlast the lifetime of its old copy.
pub const ANNOUNCEMENTS: u32 = 8;
/// Rounds between later announcements. They mend what neighbours learned while two nodes had the address.
pub const ANNOUNCEMENT_ROUNDS: u32 = 20;
