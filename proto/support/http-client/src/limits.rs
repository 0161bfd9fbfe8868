//! Connection limits.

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

/// Maximum number of canceled HTTP/2 streams that wait to be accepted on one connection. It covers all
/// streams of an API server connection.
pub const RESETS_PENDING_MAX: usize = 1024;

/// The number of such streams that every listener tolerates. Go clients open this many streams before they
/// know the server's limit.
pub const RESETS_PENDING_MIN: usize = 100;

/// Maximum number of streams per connection that are reset because of client errors. Exceeding it closes the
/// connection.
pub const RESETS_SENT_MAX: usize = 1024;

/// Maximum headers in the response of [`exchange`](crate::exchange). hyper's default is 100.
pub const RESPONSE_HEADERS_MAX: usize = 1000;
