//! Every bound and every default.

use std::time::Duration;

/// Time to connect to a pod, as in ingress-nginx.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Time a pod has until its answer begins, as in ingress-nginx.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// Longest timeout. Longer ones are cut to it, so that adding one to the present time cannot overflow.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Times that a request is sent again when its route does not say how often.
pub const RETRIES: usize = 2;

/// Times that a request is sent again at most, so that a route cannot multiply its load without end.
pub const RETRIES_MAX: usize = 10;

/// Wait before a request is sent again when its route names none, as in Envoy.
pub const RETRY_BACKOFF: Duration = Duration::from_millis(25);

/// Bytes of one compiled regular expression. Every node compiles what any namespace writes.
pub const REGEX_BYTES_MAX: usize = 1024 * 1024;

/// Ports of TCP by which the nodes themselves are reached. Who gave them away would be locked out.
pub const RESERVED_PORTS: [(i32, &str); 6] = [
    (22, "remote shells"),
    (2379, "the store"),
    (2380, "the store"),
    (6443, "the API"),
    (10250, "the node agent"),
    (10256, "the health of the service proxy"),
];
