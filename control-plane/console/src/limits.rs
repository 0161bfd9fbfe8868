//! The bounds of the console (invariant S8).

use std::time::Duration;

/// Connections on which nobody has signed in. A further one takes the place of the oldest of the address that has most.
pub const STRANGERS_MAX: usize = 256;
/// Connections of users, divided among tenants. A browser needs one, and one for each shell.
pub const USER_CONNECTIONS_MAX: usize = 512;
/// Sockets, with those that have lost their place and are being closed.
pub const SOCKETS_MAX: usize = STRANGERS_MAX + USER_CONNECTIONS_MAX + 64;
/// For a TLS handshake, and for the body of a sign-in.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// For the head of the next request on HTTP/1.1, and between the pings of HTTP/2.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Requests at once on one connection.
pub const STREAMS_MAX: u32 = 100;
/// The head of a request. Cookies of other programs on the same host are part of it.
pub const HEAD_BYTES_MAX: u32 = 32 * 1024;
/// Between two attempts to listen on a port that is taken, and after a failure to accept.
pub const LISTEN_RETRY: Duration = Duration::from_millis(250);

/// How long a code can be redeemed.
pub const CODE_LIFETIME: Duration = Duration::from_secs(60);
/// How long a session lasts at most: a working day, or a night.
pub const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// Codes of one tenant within their lifetime, and sessions of one tenant. A further code is refused; a further session ends the oldest.
pub const RECORDS_PER_TENANT_MAX: usize = 32;
/// For one operation of the store.
pub const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the session of a stream or a shell is checked.
pub const SESSION_CHECK: Duration = Duration::from_secs(4);
/// How many of these checks in a row may have no answer before the stream is ended.
pub const SESSION_CHECKS_UNANSWERED_MAX: u32 = 5;
/// The body of a sign-in.
pub const SIGN_IN_BYTES_MAX: usize = 16 * 1024;

/// Codes that are exchanged with the OpenID provider at once. Further sign-ins get 429.
pub const EXCHANGES_MAX: usize = 8;
/// For one request to the provider.
pub const PROVIDER_TIMEOUT: Duration = Duration::from_secs(10);
/// An answer of the provider.
pub const PROVIDER_ANSWER_BYTES_MAX: usize = 256 * 1024;
/// How long its discovery document, or the failure to get it, is remembered. Anybody can ask for it.
pub const DISCOVERY_LIFETIME: Duration = Duration::from_secs(15);

/// Rows of a page unless the request says otherwise.
pub const ROWS_DEFAULT: usize = 100;
/// Rows of a page, and results of a search.
pub const ROWS_MAX: usize = 500;
/// A cell as it is sent.
pub const CELL_BYTES_MAX: usize = 1024;
/// A cell as it is sorted and searched.
pub const INDEXED_CELL_BYTES_MAX: usize = 256;
/// Words of a search.
pub const WORDS_MAX: usize = 8;
/// The text of a search.
pub const SEARCH_BYTES_MAX: usize = 512;
/// How long one request reads objects that the index does not have. The next request goes on.
pub const READ_TIME_MAX: Duration = Duration::from_millis(400);
/// The index of the present; the same again for all tables of the past. A pod takes about 150 and 300 bytes.
pub const INDEX_BYTES_MAX: usize = 64 * 1024 * 1024;
/// What an entry takes besides its text.
pub const ENTRY_BYTES: usize = 96;
/// How long the index keeps what nobody has asked for, at least; at most twice that.
pub const INDEX_IDLE: Duration = Duration::from_secs(30);
/// Tables of the past that are kept; a further one replaces the one that was not asked for the longest.
pub const PAST_TABLES_MAX: usize = 8;
/// Objects of one read of the past.
pub const PAST_PAGE: usize = 500;
/// Threads that sort, search and print at once.
pub const THREADS_MAX: usize = 2;
/// Concurrent table requests, and concurrent searches. This bounds the queue that a tenant finds at those threads.
pub const CALLS_MAX: usize = 8;

/// The sustained interval between searches of one tenant. A search reads the names of all objects, whatever the caller's permissions.
pub const SEARCH_INTERVAL: Duration = Duration::from_millis(250);
/// Searches of one tenant in a burst: one for each keystroke of a long name.
pub const SEARCH_BURST: u32 = 40;
/// Results of a search unless the request says otherwise.
pub const RESULTS_DEFAULT: usize = 50;
/// Namespaces for which one search asks the authorizer, over all resources.
pub const AUTHORIZATIONS_MAX: usize = 20_000;
/// How long a search reads further pages of the past, over all resources.
pub const PAST_SEARCH_TIME_MAX: Duration = Duration::from_secs(3);
