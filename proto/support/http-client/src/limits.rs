//! Connection pool limits.

use std::time::Duration;

/// Maximum number of idle connections per host. Matches client-go.
pub const IDLE_CONNECTIONS_MAX: usize = 25;

/// How long an idle connection stays open. Matches client-go.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
