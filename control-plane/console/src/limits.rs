//! The limits that bound the console's resource use (invariant S8).

use std::time::Duration;

/// Maximum unauthenticated connections. At the limit, a new connection evicts the oldest one from the address
/// with the most connections.
pub const UNAUTHENTICATED_CONNECTIONS_MAX: usize = 256;
/// Maximum authenticated connections, shared among tenants. A browser needs one, plus one per shell.
pub const USER_CONNECTIONS_MAX: usize = 512;
/// Timeout for a TLS handshake and for reading a sign-in request body.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The HTTP/1.1 header read timeout and the HTTP/2 ping interval.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum concurrent requests per connection.
pub const STREAMS_MAX: u32 = 100;
/// Maximum size of the request headers, which include cookies of other applications on the same host.
pub const HEAD_BYTES_MAX: u32 = 32 * 1024;

/// How long a sign-in code is valid.
pub const CODE_LIFETIME: Duration = Duration::from_secs(60);
/// Maximum session lifetime, long enough for a working day or a night shift.
pub const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// Per-tenant limit that applies separately to unexpired sign-in codes and to sessions. At the limit, a new
/// code is rejected, and a new session evicts the oldest session.
pub const RECORDS_PER_TENANT_MAX: usize = 32;
/// Timeout for one store operation.
pub const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between session checks for an open stream or shell.
pub const SESSION_CHECK: Duration = Duration::from_secs(4);
/// Maximum number of consecutive session checks that may fail to give an answer, for example during a store
/// outage, before an open stream is closed.
pub const SESSION_CHECK_FAILURES_MAX: u32 = 5;
/// Maximum size of a sign-in request body.
pub const SIGN_IN_BYTES_MAX: usize = 16 * 1024;

/// Maximum concurrent code exchanges with the OpenID provider. Additional sign-ins get 429.
pub const EXCHANGES_MAX: usize = 8;
/// Timeout for one request to the OpenID provider.
pub const PROVIDER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response from the OpenID provider.
pub const PROVIDER_RESPONSE_BYTES_MAX: usize = 256 * 1024;
/// How long the OpenID discovery result, including a failure, is cached. Caching is needed because
/// unauthenticated clients can trigger discovery.
pub const DISCOVERY_LIFETIME: Duration = Duration::from_secs(15);

/// Default number of rows per page.
pub const ROWS_DEFAULT: usize = 100;
/// Maximum rows per page, and maximum results per search.
pub const ROWS_MAX: usize = 500;
/// Maximum size of a table cell in a response.
pub const CELL_BYTES_MAX: usize = 1024;
/// Maximum size of a table cell in the sort and search index.
pub const INDEXED_CELL_BYTES_MAX: usize = 256;
/// Maximum words in a search query.
pub const WORDS_MAX: usize = 8;
/// Maximum size of a search query.
pub const SEARCH_BYTES_MAX: usize = 512;
/// Maximum time that one table request spends adding objects to the sort and search index. The next request
/// continues the work.
pub const READ_TIME_MAX: Duration = Duration::from_millis(400);
/// Maximum size of the index of live objects. The same limit applies separately to the total size of all
/// historical tables. A pod takes about 150 bytes in the index and 300 bytes in a historical table.
pub const INDEX_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Memory overhead of one entry in the console's sort and search index, excluding its text.
pub const ENTRY_BYTES: usize = 96;
/// Unused entries in the console's sort and search index are evicted after one to two times this duration.
pub const INDEX_IDLE: Duration = Duration::from_secs(30);
/// Maximum cached historical tables. The least recently used one is evicted.
pub const PAST_TABLES_MAX: usize = 8;
/// Page size, in objects, for historical list requests.
pub const PAST_PAGE: usize = 500;
/// Maximum threads that sort, search and render tables concurrently.
pub const THREADS_MAX: usize = 2;
/// Concurrency limit that applies separately to table requests, searches and YAML conversions. This bounds the
/// queue for the worker threads.
pub const CALLS_MAX: usize = 8;
/// Maximum size of the JSON from a YAML conversion. The server holds it until the client has read it, and
/// aliases and escapes can expand a request of a few kilobytes to 24 MiB.
pub const CONVERTED_BYTES_MAX: usize = 4 << 20;
/// Maximum YAML conversions whose responses are unread. Together they hold at most 128 MiB.
pub const CONVERTED_RESPONSES_MAX: usize = 32;
/// Maximum size of a piece of such a response. A connection buffers whole pieces, outside the budget.
pub const CONVERTED_PIECE_BYTES_MAX: usize = 16 << 10;

/// Average interval between searches that the per-tenant rate limit allows. Searches are rate limited because
/// each one scans all object names, regardless of the user's permissions.
pub const SEARCH_INTERVAL: Duration = Duration::from_millis(250);
/// Search burst size per tenant, enough for one search per keystroke of a long name.
pub const SEARCH_BURST: u32 = 40;
/// Default number of search results.
pub const RESULTS_DEFAULT: usize = 50;
/// Maximum per-namespace authorization checks in one search, across all resources.
pub const AUTHORIZATIONS_MAX: usize = 20_000;
/// Maximum time that a historical search spends reading additional pages, across all resources.
pub const PAST_SEARCH_TIME_MAX: Duration = Duration::from_secs(3);
