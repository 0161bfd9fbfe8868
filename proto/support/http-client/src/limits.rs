//! Bounds of the connection pool.

use std::time::Duration;

/// Idle connections that are kept for one host; client-go's figure.
pub const IDLE_CONNECTIONS_MAX: usize = 25;

/// How long an idle connection is kept; client-go's figure.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
