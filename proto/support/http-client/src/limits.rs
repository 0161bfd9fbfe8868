//! Limits of connection pools and relays.

use std::time::Duration;

/// Maximum number of idle connections per host. Matches client-go.
pub const IDLE_CONNECTIONS_MAX: usize = 25;

/// How long an idle connection stays open. Matches client-go.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// How long a finished stream stays open for a peer that may still be reading. kubectl sends a ping every
/// five seconds.
pub const LINGER: Duration = Duration::from_secs(60);

/// How long a peer can keep a finished stream open by sending data. At 10 kB/s, this empties the largest
/// socket buffers of several hops.
pub const LINGER_MAX: Duration = Duration::from_secs(3600);

/// Buffer size for discarded input, which consists mostly of pings.
pub const DISCARD_BUFFER_BYTES: usize = 4 << 10;
