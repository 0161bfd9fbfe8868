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
/// Health checks that one port answers at once; further ones wait in the kernel's backlog.
pub const HEALTH_CHECKS_MAX: usize = 64;
/// Time that one health check may take.
pub const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes that are read of its request.
pub const HEALTH_CHECK_BYTES_MAX: u64 = 8 * 1024;
/// Wait before a port that is taken, or has failed, is tried again.
pub const LISTEN_RETRY: Duration = Duration::from_secs(1);
