//! Limits for requests to Prometheus.

use std::time::Duration;

/// Timeout for a complete response. Kept short because a user is waiting.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum response size: enough for tens of thousands of alerts.
pub(super) const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum concurrent queries per server. Further queries wait, subject to their timeout.
pub(super) const QUERIES_MAX: usize = 8;

/// Maximum alerts returned to a user. Firing alerts come first.
pub(super) const ALERTS_MAX: usize = 500;
