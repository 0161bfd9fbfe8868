//! Every bound and every wait.

use std::time::Duration;

/// Connections of clients to one port at once; further ones wait in the kernel's backlog.
pub const CONNECTIONS_MAX: usize = 16_384;

/// Time a client has for its TLS handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time a client has to send the head of a request, from the first byte.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(60);

/// Requests of one HTTP/2 connection at once, as nginx.
pub const STREAMS_MAX: u32 = 128;

/// Pods that are tried for one request, as nginx-ingress.
pub const TRIES_MAX: usize = 3;

/// Unused connections kept to one pod, as nginx-ingress keeps in all.
pub const IDLE_PER_POD_MAX: usize = 320;

/// How long an unused connection is kept: less than servers usually do, which end them after 60 s or more.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Open requests have so long to end after shutdown began.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Wait before a port that is taken is tried again.
pub const LISTEN_RETRY: Duration = Duration::from_secs(1);

/// Wait after a socket failed, so that a lack of file descriptors does not spin a core.
pub const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// Wait after a change of objects before planning: changes come in crowds.
pub const PLAN_DELAY: Duration = Duration::from_millis(10);

/// Longest wait for Secrets that a new plan names. Meanwhile the old plan is served, so that a listener that changes its
/// Secret is never without a certificate.
pub const MATERIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Bytes that a client may send until its ClientHello is whole; the largest message that rustls takes, with its records.
pub const HELLO_BYTES_MAX: usize = 80 * 1024;

/// A silent client of HTTP/2 is sent a ping after this time, so that dead ones give their place back.
pub const PING_INTERVAL: Duration = Duration::from_secs(60);

/// Bytes of a body that are held so that its request can be sent again. Requests with more are sent once.
pub const RETRY_BODY_BYTES_MAX: u64 = 64 * 1024;

/// Time a client has to send such a body.
pub const RETRY_BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// Mirrored requests under way at once; further copies are not sent.
pub const MIRRORS_MAX: usize = 256;

/// Pieces of a body that a mirror may lag behind. Then its copy is broken off: a mirror never slows the real request.
pub const MIRROR_FRAMES_MAX: usize = 32;

/// Time a mirrored request may take in all.
pub const MIRROR_TIMEOUT: Duration = Duration::from_secs(60);

/// Clients whose rate is remembered, of all Ingresses. Further ones share one allowance per Ingress.
pub const RATE_CLIENTS_MAX: usize = 65_536;

/// Passwords that are hashed at once. Hashing is slow by design, and must leave cores for everything else.
pub const PASSWORD_CHECKS_MAX: usize = 2;

/// Right passwords that are remembered, so that not every request is hashed. When it is full all are forgotten.
pub const PASSWORDS_REMEMBERED_MAX: usize = 4096;

/// Bytes of a password.
pub const PASSWORD_BYTES_MAX: usize = 256;

/// Highest cost of bcrypt, which takes about a second. With a higher one a namespace could keep all checks busy for days.
pub const BCRYPT_COST_MAX: u32 = 14;

/// Time an external server has to authenticate a request.
pub const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Bytes of that server's answer that are read to keep the connection.
pub const AUTHENTICATION_BODY_BYTES_MAX: usize = 64 * 1024;

/// Clients of one port of UDP at once; each takes a socket. Datagrams of further ones are dropped.
pub const UDP_SESSIONS_MAX: usize = 4096;

/// A client of UDP that was silent for so long is forgotten, as by the kernel's connection tracking.
pub const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Bytes of the largest datagram.
pub const DATAGRAM_BYTES_MAX: usize = 65_535;

/// Bytes of the addresses and extensions in a header of the PROXY protocol. Balancers send about a hundred.
pub const PROXY_HEADER_BYTES_MAX: usize = 4096;
