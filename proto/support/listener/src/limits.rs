//! The limits that a server chooses, and the constants that all servers share.

use std::time::Duration;

/// Delay after refusing a reserved file descriptor, in which evicted connections can close.
pub const REFUSAL_PAUSE: Duration = Duration::from_millis(50);

/// How long a new connection waits for an evicted one to close before it evicts another.
pub const EVICTION_TIMEOUT: Duration = Duration::from_millis(250);

/// Minimum interval between a listener's warnings about refused connections.
pub const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// File descriptors that connections leave to the rest of the process, or a quarter of a smaller limit. The
/// store stops if it cannot open a file.
pub const FILES_RESERVED: u64 = 512;

/// The capacity for established connections is divided by this value to give the administrators' reserve.
pub const RESERVE_DIVISOR: usize = 32;

/// Idle time before TCP keepalive probes start.
pub const TCP_KEEPALIVE_IDLE: Duration = Duration::from_secs(60);

/// Interval between TCP keepalive probes. By default, Linux closes the connection after nine unanswered ones.
pub const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The limits of a [`Pool`](crate::Pool).
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum open connections, including evicted ones that are still closing.
    pub connections_max: usize,
    /// Maximum pending connections. With 0, connections are established from the start.
    pub pending_max: usize,
    /// What happens at `connections_max` if no connection can be evicted.
    pub when_full: WhenFull,
    /// Whether to refuse connections that would take the last file descriptors of the process.
    pub reserves_files: bool,
}

/// What happens to a new connection if there is no room for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhenFull {
    /// It waits until another connection closes. Further ones wait in the kernel's backlog.
    Wait,
    /// It is closed, so that the client can try another server.
    Refuse,
}

impl Limits {
    /// Returns limits under which connections are never evicted, and additional ones wait.
    pub const fn queueing(connections_max: usize) -> Self {
        Self { connections_max, pending_max: 0, when_full: WhenFull::Wait, reserves_files: false }
    }

    /// Returns limits under which an additional connection evicts a pending one, or waits if there is none.
    pub const fn evicting(connections_max: usize) -> Self {
        Self { pending_max: connections_max, ..Self::queueing(connections_max) }
    }
}
